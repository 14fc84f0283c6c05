//! Links the RocksDB library that `build.rs` compiles. Every executable that uses the store,
//! including a test executable, needs `use boomerang_rocksdb_build as _;` in one of its crates.
//!
//! `boomerang-store` does not depend on this crate. If it did, all crates above it would wait for
//! the C++ compiler, and then compile one after another while the other cores are idle.

// Places LZ4 and the C++ library after RocksDB on the linker's command line.
use librocksdb_sys as _;
use lz4_sys as _;
