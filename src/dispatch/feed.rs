//! Maintains a shard's history feeds: trims them, records rollbacks, and updates the shard's copy
//! of the settings if it has missed a change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::FeedSettingsRow;
use boomerang_schema::table;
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
        let Some(settings) = Key::feed_settings(GroupId::SYSTEM).read(&deps.store)? else {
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
    let copy = Key::feed_settings(group).read(store)?.unwrap_or_default();
    if settings.version > copy.version {
        requests.push(FeedRequest::Configure(settings));
    }
    let meta = Key::shard_meta(group).read(store)?.unwrap_or_default();
    // Nothing expires while the operator inspects a restored cluster.
    let now_ms = if meta.is_paused() { 0 } else { deps.clock.now_ms() };
    let owned = deps.proposer.slots().owned(group)?;
    for (table::Feed { namespace }, feed) in table::Feed::range(group).all_rows(store)? {
        if feed.rollback_ms != meta.rollback_ms {
            requests.push(FeedRequest::MarkRollback(namespace));
        }
        let rows = FeedRows { group, namespace, rows: store };
        let bytes_max = shard_share(feed.limits.bytes_max, &owned);
        requests.extend(find_trim(&rows, &feed, bytes_max, now_ms)?.map(FeedRequest::Trim));
    }
    Ok(requests)
}
