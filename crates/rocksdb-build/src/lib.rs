//! Links the RocksDB library that `build.rs` compiles. Each executable that uses RocksDB needs
//! `use boomerang_rocksdb_build as _;` in one of its crates.
//!
//! The libraries between the store and the server have this crate only as a dev-dependency, so that
//! Cargo compiles them at the same time as RocksDB instead of after it.

// Places LZ4 and the C++ library after RocksDB on the linker's command line.
use librocksdb_sys as _;
use lz4_sys as _;
