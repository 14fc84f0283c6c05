//! Links the RocksDB library that `build.rs` compiles. A crate that depends on `rocksdb` must also
//! contain `use boomerang_rocksdb_build as _;`.

// Places LZ4 and the C++ library after RocksDB on the linker's command line.
use librocksdb_sys as _;
use lz4_sys as _;
