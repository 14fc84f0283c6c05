//! Reads a shard's history feed from outside the state machine.

use boomerang_core::{GroupId, InstantMs, NamespaceId};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, ScanRows};
use boomerang_schema::rows::feed::{
    FeedContent, FeedEntryRow, FeedPosition, FeedRecord, FeedRow, GapReason,
};
use serde::{Deserialize, Serialize};

use super::{Trim, entry_range};

/// How much larger an entry can be in a response than [`FeedEntryRow::bytes`] says.
const RESPONSE_OVERHEAD_BYTES: u64 = 250;
/// A feed is trimmed once it exceeds its retention by this fraction, and to this fraction below its
/// size limit. Each trim adds a range tombstone, so trims should be rare.
const TRIM_SLACK_DIVISOR: u64 = 16;
/// More than a shard can append between two trims.
const TRIM_ENTRIES_MAX: u64 = 500_000;
const ENTRIES_PER_SCAN: usize = 500;

/// One namespace's feed in one shard.
pub struct FeedRows<'a> {
    pub group: GroupId,
    pub namespace: NamespaceId,
    pub rows: &'a dyn ScanRows,
}

impl FeedRows<'_> {
    fn feed(&self) -> Result<Option<FeedRow>, StoreError> {
        Key::feed(self.group, self.namespace).read(self.rows)
    }

    fn entries(
        &self,
        from: FeedPosition,
        until: FeedPosition,
        limit: usize,
    ) -> Result<Vec<(FeedPosition, FeedEntryRow)>, StoreError> {
        let entries =
            entry_range(self.group, self.namespace, from, until).scan(self.rows, limit)?;
        Ok(entries.into_iter().map(|(key, entry)| (key.position, entry)).collect())
    }
}

/// A reader's progress in one shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The reader has seen all entries before this position.
    pub position: FeedPosition,
    /// The reader has seen all records and gaps before this time.
    pub read_until_ms: InstantMs,
}

#[derive(Debug, Clone, Copy)]
pub struct Query {
    pub cursor: Cursor,
    /// The maximum number of entries. May be 0.
    pub limit: usize,
    /// The page ends with the first entry that reaches this size.
    pub bytes_max: u64,
    pub now_ms: InstantMs,
    /// See [`boomerang_schema::rows::ShardMetaRow::rollback_ms`].
    pub rollback_ms: InstantMs,
}

#[derive(Debug, Default)]
pub struct Page {
    /// Each record with its position and time.
    pub records: Vec<(FeedPosition, InstantMs, FeedRecord)>,
    pub gaps: Vec<Gap>,
    /// Where the next page starts.
    pub cursor: Cursor,
    /// The number of entries after this page.
    pub backlog: u64,
    /// The time of the first entry after this page, or 0 if there is none.
    pub unread_ms: InstantMs,
    pub is_enabled: bool,
}

/// A period whose records the reader may have missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// Identifies the gap, together with `reason`.
    pub position: FeedPosition,
    pub reason: GapReason,
    /// The number of deleted entries. 0 unless the reason is [`GapReason::Expired`].
    pub count: u64,
    pub from_ms: InstantMs,
    pub until_ms: InstantMs,
}

/// Reads the entries that follow the query's cursor. The shard may apply entries meanwhile.
pub fn read(rows: &FeedRows<'_>, query: Query) -> Result<Page, StoreError> {
    let Some(mut feed) = rows.feed()? else {
        // If the cursor has a position, a rollback has lost the feed. That is reported once the
        // feed exists again.
        let mut cursor = query.cursor;
        if cursor.position == FeedPosition::default() {
            cursor.read_until_ms = query.now_ms;
        }
        return Ok(Page { cursor, ..Page::default() });
    };
    loop {
        let page = read_page(rows, &feed, query)?;
        match rows.feed()? {
            // The scan may have missed entries that were deleted just before it.
            Some(current) if current.first != feed.first => feed = current,
            _ => return Ok(page),
        }
    }
}

fn read_page(rows: &FeedRows<'_>, feed: &FeedRow, query: Query) -> Result<Page, StoreError> {
    let Query { cursor, limit, bytes_max, now_ms, rollback_ms } = query;
    let mut page = Page { cursor, is_enabled: feed.disabled_ms.is_none(), ..Page::default() };
    // The shard was rolled back, and is about to append the gap under a new epoch.
    let is_gap_pending = feed.rollback_ms != rollback_ms;
    let is_outside_feed =
        cursor.position < feed.first || (cursor.position > feed.next && !is_gap_pending);
    if is_outside_feed {
        page.gaps.extend(gap_before_first(feed, cursor, now_ms));
        page.cursor.position = feed.first;
    }
    let mut bytes = 0;
    let entries = rows.entries(page.cursor.position, feed.next, limit + 1)?;
    for (index, (position, entry)) in entries.into_iter().enumerate() {
        let at_ms = entry.at_ms;
        if index == limit || (index > 0 && bytes >= bytes_max) {
            page.backlog = feed.next.number.saturating_sub(position.number);
            page.unread_ms = at_ms;
            page.cursor.read_until_ms = match entry.content {
                FeedContent::Record(_) => at_ms,
                FeedContent::Gap { from_ms, .. } => from_ms,
            };
            return Ok(page);
        }
        bytes += entry.bytes() + RESPONSE_OVERHEAD_BYTES;
        page.cursor.position = position.successor();
        match entry.content {
            FeedContent::Record(record) => page.records.push((position, at_ms, *record)),
            FeedContent::Gap { reason, from_ms } => {
                let from_ms = from_ms.min(at_ms);
                page.gaps.push(Gap { position, reason, count: 0, from_ms, until_ms: at_ms });
            }
        }
    }
    // Do not pass the start of a gap that is yet to be appended, because that entry could expire
    // before it is read.
    let pending_gap_ms = if is_gap_pending { Some(feed.appended_ms) } else { feed.disabled_ms };
    page.cursor.read_until_ms = pending_gap_ms.unwrap_or(now_ms);
    Ok(page)
}

/// What a reader misses by moving from `cursor`, which is outside the feed, to its first entry.
fn gap_before_first(feed: &FeedRow, cursor: Cursor, now_ms: InstantMs) -> Option<Gap> {
    let Cursor { position, read_until_ms } = cursor;
    let (reason, count, from_ms, until_ms) = if position == FeedPosition::default() {
        (GapReason::Expired, feed.first.number, feed.since_ms, feed.deleted_ms)
    } else if position > feed.next {
        // The cursor is from another cluster, or the data directory was replaced with an old copy.
        (GapReason::Rollback, 0, read_until_ms, now_ms)
    } else if position.epoch == feed.first.epoch {
        (GapReason::Expired, feed.first.number - position.number, read_until_ms, feed.deleted_ms)
    } else {
        (GapReason::Rollback, 0, read_until_ms, feed.deleted_ms.max(read_until_ms))
    };
    let is_empty =
        reason == GapReason::Expired && (count == 0 || Fault::HideExpiredRecords.is_on());
    (!is_empty).then_some(Gap { position, reason, count, from_ms: from_ms.min(until_ms), until_ms })
}

/// Finds the oldest entries of `feed` that exceed its retention at `now_ms`, or the shard's size
/// limit `bytes_max`. If there are very many, finds only the first of them.
pub fn find_trim(
    rows: &FeedRows<'_>,
    feed: &FeedRow,
    bytes_max: u64,
    now_ms: InstantMs,
) -> Result<Option<Trim>, StoreError> {
    let retention_ms = feed.limits.retention_ms;
    let age_ms = |entry: &FeedEntryRow| now_ms.saturating_sub(entry.at_ms);
    let excess_bytes = match feed.bytes > bytes_max {
        true => feed.bytes - bytes_max + bytes_max / TRIM_SLACK_DIVISOR,
        false => 0,
    };
    let Some((_, oldest)) = rows.entries(feed.first, feed.next, 1)?.pop() else { return Ok(None) };
    if excess_bytes == 0 && age_ms(&oldest) < retention_ms + retention_ms / TRIM_SLACK_DIVISOR {
        return Ok(None);
    }
    let namespace = rows.namespace;
    let mut trim = Trim { namespace, from: feed.first, until: feed.first, bytes: 0, last_ms: 0 };
    while trim.until.number - trim.from.number < TRIM_ENTRIES_MAX {
        let entries = rows.entries(trim.until, feed.next, ENTRIES_PER_SCAN)?;
        let mut trimmed = 0;
        for (position, entry) in entries {
            if trim.bytes >= excess_bytes && age_ms(&entry) < retention_ms {
                break;
            }
            trim.until = position.successor();
            trim.last_ms = entry.at_ms;
            trim.bytes += entry.bytes();
            trimmed += 1;
        }
        if trimmed < ENTRIES_PER_SCAN {
            break;
        }
    }
    Ok(Some(trim))
}
