//! Reads and configures a namespace's history feed. See [`boomerang_shard::feed`].
//!
//! A read takes two rounds of requests to the shards' leaders. The first finds each shard's
//! backlog, and the second divides the page among the shards that have one. Unlike a list, a page
//! does not fail if a shard is unavailable: that shard keeps its place in the cursor.

pub(crate) mod shard;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{
    AccessScope, GroupId, InstantMs, Invalid, NamespaceId, Permission, SHARDS_MAX,
};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::{FeedLimits, FeedSettingsRow};
use boomerang_shard::feed::Cursor;
use boomerang_wire::peer::ShardFeedRequest;
use boomerang_wire::proto::{
    FeedSettings, FeedShard, ReadHistoryFeedRequest, ReadHistoryFeedResponse,
};
use boomerang_wire::routing::Access;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use futures::future::join_all;
use prost::Message;
use tokio::time::{Instant, timeout_at};

use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::leader::{read_without_waiting, route_to_leader};
use crate::routing::pages::page_bytes;

const RETENTION_MS_MIN: u64 = 1_000;
const RETENTION_MS_MAX: u64 = 365 * 24 * 3_600_000;
const SIZE_LIMIT_MIN: u64 = 64 * 1024;
const SIZE_LIMIT_DEFAULT: u64 = 4 << 30;

const PAGE_RECORDS_MAX: u32 = 1_000;
/// Upper bound on the size of a record in a response.
const RECORD_BYTES_MAX: u64 = 8 * 1024;
/// Upper bound on a shard's share of a cursor.
const CURSOR_BYTES_PER_SHARD: usize = 40;
/// Upper bound on a shard's share of a response's cursor and shard list.
const OVERHEAD_BYTES_PER_SHARD: usize = 80;
/// A shard that has not responded within this time is reported as unavailable.
const SHARD_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_REQUESTS_MAX: usize = 64;

/// Validates the settings. `None` disables the feed.
pub(crate) fn limits_from(settings: FeedSettings) -> Result<Option<FeedLimits>, Invalid> {
    let FeedSettings { retention_ms, max_bytes } = settings;
    if (retention_ms, max_bytes) == (0, 0) {
        return Ok(None);
    }
    if !(RETENTION_MS_MIN..=RETENTION_MS_MAX).contains(&retention_ms) {
        return Err(Invalid::new("history_feed.retention", "must be from 1s to 365d"));
    }
    if (1..SIZE_LIMIT_MIN).contains(&max_bytes) {
        let reason = format!("must be at least {SIZE_LIMIT_MIN}");
        return Err(Invalid::new("history_feed.max_bytes", reason));
    }
    let bytes_max = if max_bytes == 0 { SIZE_LIMIT_DEFAULT } else { max_bytes };
    Ok(Some(FeedLimits { retention_ms, bytes_max }))
}

/// The settings in this node's replica of the system shard.
pub(crate) fn settings(node: &Node) -> Result<FeedSettingsRow, Problem> {
    Ok(Key::feed_settings(GroupId::SYSTEM).read(&node.store)?.unwrap_or_default())
}

/// Sends the settings to every shard, and waits until all have stored them.
pub(crate) async fn distribute_settings(
    node: &Arc<Node>,
    session: &Arc<Session>,
) -> Result<(), Problem> {
    let encoded: Bytes =
        codec::encode(node.store.formats().write_format(), &settings(node)?).into();
    let groups: Vec<GroupId> = node.router.all_shards().collect();
    let mut calls = Vec::new();
    for &group in &groups {
        let settings = encoded.clone();
        let request = ShardFeedRequest { group: group.0.into(), settings, ..Default::default() };
        calls.push(route_to_leader(node, session, request, group, Access::Write));
    }
    let responses = join_all(calls).await;
    for (group, response) in groups.into_iter().zip(responses) {
        response.map_err(|problem| {
            Problem::maybe_done(format!(
                "history_feed: the setting is stored, but is not in effect in shard {group} yet \
                 ({}); repeat the request",
                problem.text
            ))
        })?;
    }
    Ok(())
}

/// What a read has learned about one shard.
#[derive(Debug, Clone, Copy)]
struct ShardProgress {
    group: GroupId,
    cursor: Cursor,
    is_available: bool,
    backlog: u64,
    /// The time of the oldest unread entry, if there is a backlog.
    unread_ms: InstantMs,
}

/// A shard's part of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Share {
    shard: usize,
    limit: u32,
    bytes_max: u64,
}

pub(crate) async fn read(
    service: &Service,
    session: &Arc<Session>,
    request: ReadHistoryFeedRequest,
) -> Result<ReadHistoryFeedResponse, Problem> {
    let node = &service.node;
    let caller = &session.caller;
    let AccessScope::Namespace(namespace) = caller.access_scope(Permission::Read) else {
        return Err(Problem::unauthorized(format!(
            "client '{}' may not read the history feed, which covers all clients: it needs one of \
             viewer, operator, admin",
            caller.client
        )));
    };
    let limit = match request.limit {
        0 => PAGE_RECORDS_MAX,
        1..=PAGE_RECORDS_MAX => request.limit,
        _ => return Err(Problem::invalid("limit", format!("must be at most {PAGE_RECORDS_MAX}"))),
    };
    // The cursor can have more shards than this node knows of yet. They are passed on unchanged.
    let mut cursors = decode_cursor(&request.cursor, namespace)?;
    let since_ms = settings(node)?.feeds.get(&namespace).map(|feed| feed.since_ms);
    // The cursor lacks a shard on the first read, or if the shard was added after the last read.
    // While such a shard is unavailable, its lag is measured from this time.
    let last_read_ms = cursors.iter().map(|cursor| cursor.read_until_ms).min();
    let read_until_ms = last_read_ms.or(since_ms).unwrap_or_else(|| node.clock.now_ms());
    let start = Cursor { read_until_ms, ..Cursor::default() };
    let mut shards = Vec::new();
    // Empty shares, for the first round.
    let mut probes = Vec::new();
    for (shard, group) in node.router.all_shards().enumerate() {
        if shard == cursors.len() {
            cursors.push(start);
        }
        let cursor = cursors[shard];
        shards.push(ShardProgress { group, cursor, is_available: false, backlog: 0, unread_ms: 0 });
        probes.push(Share { shard, limit: 0, bytes_max: 0 });
    }

    let mut page = ReadHistoryFeedResponse { enabled: since_ms.is_some(), ..Default::default() };
    read_shards(node, session, &probes, &mut shards, &mut page).await;
    let used_bytes = page.encoded_len() + cursors.len() * OVERHEAD_BYTES_PER_SHARD;
    let shares = divide_page(&shards, limit, page_bytes(node).saturating_sub(used_bytes) as u64);
    read_shards(node, session, &shares, &mut shards, &mut page).await;

    let now_ms = node.clock.now_ms();
    for (index, shard) in shards.into_iter().enumerate() {
        let ShardProgress { cursor, is_available, backlog, unread_ms, .. } = shard;
        cursors[index] = cursor;
        if backlog > 0 || !is_available {
            let since_ms = if backlog > 0 { unread_ms } else { cursor.read_until_ms };
            let shard = index as u32;
            let lag_ms = now_ms.saturating_sub(since_ms);
            page.shards.push(FeedShard { shard, available: is_available, backlog, lag_ms });
        }
    }
    page.cursor = encode_cursor(namespace, cursors);
    Ok(page)
}

/// Gives the shards that have a backlog equal shares of a page, except that none gets more than it
/// needs. If the page is too small for all of them, it goes to those with the oldest entries.
fn divide_page(shards: &[ShardProgress], limit: u32, bytes_max: u64) -> Vec<Share> {
    let mut chosen: Vec<usize> = (0..shards.len()).filter(|&i| shards[i].backlog > 0).collect();
    chosen.sort_by_key(|&i| shards[i].unread_ms);
    // A shard can exceed its size by one record. At most half of the page is reserved for that.
    chosen.truncate((bytes_max / (2 * RECORD_BYTES_MAX)).clamp(1, limit.into()) as usize);
    let bytes_max = bytes_max.saturating_sub(chosen.len() as u64 * RECORD_BYTES_MAX);
    chosen.sort_by_key(|&i| shards[i].backlog);
    let mut shares = Vec::new();
    let mut total = 0_u32;
    for (done, &shard) in chosen.iter().enumerate() {
        let equal_share = (limit - total) / (chosen.len() - done) as u32;
        let limit = shards[shard].backlog.min(equal_share.into()) as u32;
        shares.push(Share { shard, limit, bytes_max: 0 });
        total += limit;
    }
    for share in &mut shares {
        share.bytes_max = bytes_max * u64::from(share.limit) / u64::from(total);
    }
    shares
}

/// Reads the shares into `page`, and updates the progress of their shards.
async fn read_shards(
    node: &Arc<Node>,
    session: &Arc<Session>,
    shares: &[Share],
    shards: &mut [ShardProgress],
    page: &mut ReadHistoryFeedResponse,
) {
    for chunk in shares.chunks(CONCURRENT_REQUESTS_MAX) {
        let mut calls = Vec::new();
        for &Share { shard: index, limit, bytes_max } in chunk {
            let ShardProgress { group, cursor, .. } = shards[index];
            let request = ShardFeedRequest {
                group: group.0.into(),
                settings: Bytes::new(),
                cursor: Some(shard::cursor_to(cursor)),
                limit,
                bytes_max,
            };
            let node = node.clone();
            let session = session.clone();
            // Spawn the call, so that the timeout does not cancel it. A peer closes a connection
            // on which many requests are cancelled.
            let call = async move { read_without_waiting(&node, &session, request, group).await };
            calls.push((index, tokio::spawn(call)));
        }
        let deadline = Instant::now() + SHARD_TIMEOUT;
        for (index, call) in calls {
            let result = timeout_at(deadline, call).await;
            let progress = &mut shards[index];
            let Ok(Ok(Ok(response))) = result else {
                progress.is_available = false;
                continue;
            };
            progress.is_available = true;
            progress.cursor = response.cursor.map_or(progress.cursor, shard::cursor_from);
            progress.backlog = response.backlog;
            progress.unread_ms = response.unread_ms;
            page.enabled |= response.enabled;
            page.records.extend(response.records);
            page.gaps.extend(response.gaps);
        }
    }
}

fn encode_cursor(namespace: NamespaceId, shards: Vec<Cursor>) -> String {
    let mut bytes = Vec::new();
    codec::write_fields(&(namespace, shards), &mut bytes);
    BASE64URL_NOPAD.encode(&bytes)
}

/// Returns the reader's progress, indexed by shard.
fn decode_cursor(text: &str, namespace: NamespaceId) -> Result<Vec<Cursor>, Problem> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let shards_max = usize::from(SHARDS_MAX);
    let decoded = Some(text)
        .filter(|text| text.len() <= shards_max * CURSOR_BYTES_PER_SHARD)
        .and_then(|text| BASE64URL_NOPAD.decode(text.as_bytes()).ok())
        .and_then(|bytes| codec::read_fields::<(NamespaceId, Vec<Cursor>)>(&bytes).ok());
    match decoded {
        Some((id, shards)) if id == namespace && shards.len() <= shards_max => Ok(shards),
        _ => Err(Problem::invalid(
            "cursor",
            "must come from an earlier read of this namespace's history feed",
        )),
    }
}
