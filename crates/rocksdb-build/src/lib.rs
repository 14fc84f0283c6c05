//! Links the RocksDB library that `build.rs` compiles. A crate that depends on `rocksdb` must also
//! contain `use boomerang_rocksdb_build as _;`.

// Places LZ4 after RocksDB on the linker's command line.
use lz4_sys as _;
