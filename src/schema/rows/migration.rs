//! The state of a slot migration on its source and target shards.

use std::collections::BTreeMap;

use boomerang_core::{Owner, SlotSet};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::UsageRow;

/// A migration for which the source shard logs the keys that change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    pub number: u64,
    pub slots: SlotSet,
    /// Differs between two histories of the source shard, such as before and after a restore. Rows
    /// that were copied from one must not be mixed with those of the other.
    pub copy_id: u64,
    /// How many keys have been logged.
    pub changes: u64,
}

/// How far a copy has come. It scans the rows first, and then follows the logged changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPosition {
    /// See [`Outgoing::copy_id`].
    pub copy_id: u64,
    /// Where the scan continues, as a key without its group. `None` once the scan is complete.
    pub scan_from: Option<Bytes>,
    /// How many of the logged keys have been copied.
    pub changes: u64,
}

impl CopyPosition {
    pub fn start(copy_id: u64) -> Self {
        Self { copy_id, scan_from: Some(Bytes::new()), changes: 0 }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRow {
    pub position: CopyPosition,
    pub totals: ImportTotals,
}

/// What the imported rows add to a shard's counters. The target adds this when it acquires the
/// slots, and the source then subtracts it, so that no row counts twice while it is copied.
///
/// Idempotency keys are the exception: they expire in any slot, so each shard counts its own rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportTotals {
    pub usage: BTreeMap<Owner, UsageRow>,
    pub pending: u64,
    pub parked: u64,
    pub dead_letters: u64,
    pub active_runs: u64,
}
