//! The RocksDB handle, and the reads that the engine and its background work share.

use std::sync::Arc;

use rocksdb::{BoundColumnFamily, DBWithThreadMode, MultiThreaded, ReadOptions};

pub(crate) const STATE_FAMILY: &str = "state";

pub(crate) type Db = DBWithThreadMode<MultiThreaded>;

pub(crate) fn state_family(db: &Db) -> Arc<BoundColumnFamily<'_>> {
    db.cf_handle(STATE_FAMILY).expect("column family exists")
}

/// A numeric property of the state, or 0 if it is unavailable.
pub(crate) fn state_property(db: &Db, property: &str) -> u64 {
    db.property_int_value_cf(&state_family(db), property).ok().flatten().unwrap_or(0)
}

/// Options for iterators, which must see every row in a range regardless of the prefix Bloom
/// filters.
pub(crate) fn scan_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options
}

pub(crate) fn scan_options_until(until: &[u8]) -> ReadOptions {
    let mut options = scan_options();
    options.set_iterate_upper_bound(until);
    options
}
