//! The history feed: per shard and namespace, an append-only sequence of the things that finished.
//!
//! Invariants:
//!
//! 1. A record is stored in the same write as the change that it describes. It stays in this shard
//!    when its slot migrates.
//! 2. A position is never reused for another entry. After a *rollback* (a restore, or a recovery
//!    from a lost quorum), the entries get a higher epoch.
//! 3. A reader either gets a record, or a gap that covers the record's time. Disabled periods and
//!    rollbacks are stored as entries, and [`read`] derives the gaps of deleted entries. Only an
//!    erased record leaves no trace.
//!
//! Each shard has its own copy of the settings, so that no leader can miss records because its
//! replica of the system shard lags. Readers store nothing here.
//!
//! Rows changed: feed settings, feed, feed entry.

mod reader;
mod records;

use std::collections::BTreeMap;

use boomerang_core::{GroupId, InstantMs, NamespaceId};
use boomerang_faults::Fault;
use boomerang_schema::keys::{Key, KeyRange};
use boomerang_schema::overlay::Overlay;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::feed::{
    FeedContent, FeedEntryRow, FeedLimits, FeedPosition, FeedRecord, FeedRow, FeedSetting,
    FeedSettingsRow, GapReason,
};
use boomerang_schema::{StoreError, table};
pub use reader::{Cursor, FeedRows, Gap, Page, Query, find_trim, read};
use serde::{Deserialize, Serialize};

use crate::{Reply, Shard};

/// More changes of the settings than the lost log entries of a system shard can have made.
const SKIPPED_VERSIONS: u64 = 1_000_000;

/// Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedRequest {
    /// Replaces the shard's copy of the settings, unless the copy is at least as new.
    Configure(FeedSettingsRow),
    /// Appends the gap of a rollback, without waiting for the namespace's next record.
    MarkRollback(NamespaceId),
    Trim(Trim),
}

/// Deletes the oldest entries of a feed. Ignored unless the feed still starts at `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    pub namespace: NamespaceId,
    pub from: FeedPosition,
    /// Exclusive.
    pub until: FeedPosition,
    /// The total size of the entries.
    pub bytes: u64,
    /// The time of the last entry.
    pub last_ms: InstantMs,
}

/// The records of the current batch that are not stored yet. Has a key for each namespace whose
/// feed is enabled.
pub(crate) type PendingRecords = BTreeMap<NamespaceId, Vec<FeedRecord>>;

pub(crate) fn enabled_feeds(
    group: GroupId,
    rows: &Overlay<'_>,
    meta: &ShardMetaRow,
) -> Result<PendingRecords, StoreError> {
    if !meta.has_feeds {
        return Ok(PendingRecords::new());
    }
    let settings = rows.get(&Key::feed_settings(group))?.unwrap_or_default();
    Ok(settings.feeds.into_keys().map(|namespace| (namespace, Vec::new())).collect())
}

fn entry_range(
    group: GroupId,
    namespace: NamespaceId,
    from: FeedPosition,
    until: FeedPosition,
) -> KeyRange<table::FeedEntry> {
    let key = |position| Key::feed_entry(group, namespace, position);
    table::FeedEntry::range(group).start_at(key(from)).end_before(key(until))
}

impl Shard<'_, '_> {
    fn feed_settings(&self) -> Result<FeedSettingsRow, StoreError> {
        Ok(self.rows.get(&Key::feed_settings(self.group))?.unwrap_or_default())
    }

    /// Changes a namespace's setting in the system shard. `None` disables its feed.
    pub(crate) fn put_feed_setting(
        &mut self,
        namespace: NamespaceId,
        limits: Option<FeedLimits>,
    ) -> Result<Reply, StoreError> {
        let mut settings = self.feed_settings()?;
        let previous = settings.feeds.remove(&namespace);
        if let Some(limits) = limits {
            let since_ms = previous.map_or(self.meta.now_ms, |previous| previous.since_ms);
            settings.feeds.insert(namespace, FeedSetting { limits, since_ms });
        }
        settings.version += 1;
        self.rows.put(Key::feed_settings(self.group), &settings);
        Ok(Reply::Done)
    }

    /// Skips the versions that lost log entries of the system shard may have assigned. The other
    /// shards may have copies with those versions, and would ignore later changes.
    pub(crate) fn skip_feed_versions(&mut self) -> Result<(), StoreError> {
        let mut settings = self.feed_settings()?;
        settings.version += SKIPPED_VERSIONS;
        self.rows.put(Key::feed_settings(self.group), &settings);
        Ok(())
    }

    pub(crate) fn apply_feed_request(&mut self, request: FeedRequest) -> Result<Reply, StoreError> {
        match request {
            FeedRequest::Configure(settings) => self.configure_feeds(settings)?,
            FeedRequest::MarkRollback(namespace) => self.update_feed(namespace, |_, _| {})?,
            FeedRequest::Trim(trim) => self.trim_feed(trim)?,
        }
        Ok(Reply::Done)
    }

    pub(crate) fn configure_feeds(&mut self, settings: FeedSettingsRow) -> Result<(), StoreError> {
        let old = self.feed_settings()?;
        if settings.version <= old.version {
            return Ok(());
        }
        self.store_feed_records()?;
        let now_ms = self.meta.now_ms;
        for &namespace in old.feeds.keys() {
            if !settings.feeds.contains_key(&namespace) {
                self.feed_records.remove(&namespace);
                self.update_feed(namespace, |_, feed| feed.disabled_ms = Some(now_ms))?;
            }
        }
        for (&namespace, &setting) in &settings.feeds {
            if old.feeds.get(&namespace) != Some(&setting) {
                self.enable_feed(namespace, setting)?;
            }
        }
        self.meta.has_feeds = !settings.feeds.is_empty();
        self.rows.put(Key::feed_settings(self.group), &settings);
        Ok(())
    }

    fn enable_feed(
        &mut self,
        namespace: NamespaceId,
        setting: FeedSetting,
    ) -> Result<(), StoreError> {
        let FeedSetting { limits, since_ms } = setting;
        let key = Key::feed(self.group, namespace);
        if !self.rows.contains(&key)? {
            let start = FeedPosition { epoch: self.meta.now_ms.max(1), number: 0 };
            // A rollback since the feed was enabled may have lost an earlier version of this row.
            // A `rollback_ms` of 0 then makes `update_feed` append the gap.
            let rollback_ms = self.meta.rollback_ms;
            let feed = FeedRow {
                limits,
                first: start,
                next: start,
                bytes: 0,
                since_ms,
                deleted_ms: since_ms,
                appended_ms: since_ms,
                disabled_ms: None,
                rollback_ms: if rollback_ms >= since_ms { 0 } else { rollback_ms },
            };
            self.rows.put(key, &feed);
        }
        self.feed_records.entry(namespace).or_default();
        self.update_feed(namespace, |shard, feed| {
            feed.limits = limits;
            if let Some(from_ms) = feed.disabled_ms.take() {
                let gap = FeedContent::Gap { reason: GapReason::Disabled, from_ms };
                shard.append_to_feed(namespace, feed, gap);
            }
        })
    }

    fn trim_feed(&mut self, trim: Trim) -> Result<(), StoreError> {
        let Trim { namespace, from, until, bytes, last_ms } = trim;
        self.update_feed(namespace, |shard, feed| {
            if feed.first == from && from < until && until <= feed.next {
                shard.rows.delete_range(entry_range(shard.group, namespace, from, until));
                feed.first = until;
                feed.bytes = feed.bytes.saturating_sub(bytes);
                feed.deleted_ms = last_ms;
            }
        })
    }

    pub(crate) fn erase_feed_entry(
        &mut self,
        key: &table::FeedEntry,
        entry: &FeedEntryRow,
    ) -> Result<(), StoreError> {
        self.rows.delete(Key::feed_entry(self.group, key.namespace, key.position));
        self.update_feed(key.namespace, |_, feed| {
            feed.bytes = feed.bytes.saturating_sub(entry.bytes())
        })
    }

    pub(crate) fn store_feed_records(&mut self) -> Result<(), StoreError> {
        let mut pending = std::mem::take(&mut self.feed_records);
        for (&namespace, records) in pending.iter_mut().filter(|(_, records)| !records.is_empty()) {
            self.update_feed(namespace, |shard, feed| {
                for record in records.drain(..) {
                    shard.append_to_feed(namespace, feed, FeedContent::Record(Box::new(record)));
                }
            })?;
        }
        self.feed_records = pending;
        Ok(())
    }

    /// Changes a feed's row, if it exists. Starts a new epoch first if the shard was rolled back.
    fn update_feed(
        &mut self,
        namespace: NamespaceId,
        update: impl FnOnce(&mut Self, &mut FeedRow),
    ) -> Result<(), StoreError> {
        let key = Key::feed(self.group, namespace);
        let Some(mut feed) = self.rows.get(&key)? else { return Ok(()) };
        if feed.rollback_ms != self.meta.rollback_ms {
            feed.rollback_ms = self.meta.rollback_ms;
            if !Fault::ReuseFeedPositions.is_on() {
                // The wall clock exceeds every lost epoch, as it does every lost fencing term.
                feed.next.epoch = feed.rollback_ms.max(feed.next.epoch + 1);
            }
            let gap = FeedContent::Gap { reason: GapReason::Rollback, from_ms: feed.appended_ms };
            self.append_to_feed(namespace, &mut feed, gap);
        }
        update(self, &mut feed);
        self.rows.put(key, &feed);
        Ok(())
    }

    fn append_to_feed(&mut self, namespace: NamespaceId, feed: &mut FeedRow, content: FeedContent) {
        let entry = FeedEntryRow { at_ms: self.meta.now_ms, content };
        self.rows.put(Key::feed_entry(self.group, namespace, feed.next), &entry);
        feed.next = feed.next.successor();
        feed.bytes += entry.bytes();
        feed.appended_ms = entry.at_ms;
    }
}
