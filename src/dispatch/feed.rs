//! Maintains a shard's history feeds: trims them, records rollbacks, and updates the shard's copy
//! of the settings if it has missed a change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_schema::keys::feed::FeedKey;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::rows::feed::{FeedRow, FeedSettingsRow};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Request;
use boomerang_shard::feed::{FeedRequest, FeedRows, find_trim};
use futures::future::join_all;

use crate::DispatchDeps;
use crate::propose::{Proposal, shard_share};

/// A feed can exceed its size limit by the records appended in this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Applies until the first feed is enabled.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs while this node leads the shard.
pub(crate) async fn run(
    group: GroupId,
    deps: &Arc<DispatchDeps>,
) -> Result<Infallible, StoreError> {
    if group == GroupId::SYSTEM {
        return std::future::pending().await;
    }
    loop {
        let Some(settings) = get_row(&deps.store, &Key::feed_settings(GroupId::SYSTEM))? else {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
            continue;
        };
        // The search can take long, and must not block the dispatcher, which shares this task.
        let search_deps = deps.clone();
        let requests = blocking::spawn(move || find_requests(group, &search_deps, settings)).await;
        let mut proposals = Vec::new();
        for request in requests.expect("a scan does not panic")? {
            let proposal = Proposal::Plain(Request::Feed(Box::new(request)));
            proposals.push(deps.proposer.submit_and_wait(group, proposal));
        }
        // A failed request is found again in the next round.
        let _ = join_all(proposals).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `settings` come from this node's replica of the system shard, and may be outdated.
fn find_requests(
    group: GroupId,
    deps: &DispatchDeps,
    settings: FeedSettingsRow,
) -> Result<Vec<FeedRequest>, StoreError> {
    let store = &deps.store;
    let mut requests = Vec::new();
    let copy: FeedSettingsRow = get_row(store, &Key::feed_settings(group))?.unwrap_or_default();
    if settings.version > copy.version {
        requests.push(FeedRequest::Configure(settings));
    }
    let meta: ShardMetaRow = get_row(store, &Key::shard_meta(group))?.unwrap_or_default();
    // Nothing expires while the operator inspects a restored cluster.
    let now_ms = if meta.is_paused() { 0 } else { deps.clock.now_ms() };
    let owned = deps.proposer.slots().owned(group)?;
    let scan = |from: &Key, until: &Key, limit: usize| store.scan_state(from, until, limit);
    let (from, until) = Key::feed_range(group);
    for (key, value) in store.scan_state(&from, &until, usize::MAX)? {
        let Some((_, Parsed::Feed(FeedKey::Feed(namespace)))) = parse_state(&key) else {
            return Err(StoreError::corrupt("a history feed", "unexpected key type"));
        };
        let feed: FeedRow = codec::decode(&value)?;
        if feed.rollback_ms != meta.rollback_ms {
            requests.push(FeedRequest::MarkRollback(namespace));
        }
        let rows = FeedRows { group, namespace, rows: store, scan: &scan };
        let bytes_max = shard_share(feed.limits.bytes_max, &owned);
        requests.extend(find_trim(&rows, &feed, bytes_max, now_ms)?.map(FeedRequest::Trim));
    }
    Ok(requests)
}
