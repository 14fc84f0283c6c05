//! Settles an attempt whose job or workflow run has ended, on the leader of the waiting task.

use boomerang_base::metrics::Metrics;
use boomerang_core::{GroupId, InstantMs};
use boomerang_schema::StoreError;
use boomerang_schema::rows::Notification;
use boomerang_shard::{Reply, Request};
use boomerang_store::Store;
use bytes::Bytes;

use crate::pipeline::AttemptEvents;
use crate::propose::{Proposal, ProposeError, Proposer};

/// Proposes the notification, and reports the attempt's outcome to the metrics and the event stream
/// unless it was settled before. Succeeds only if `group` owns the waiter's slot.
pub async fn settle<E: From<StoreError> + From<ProposeError>>(
    proposer: &Proposer,
    store: &Store,
    metrics: &Metrics,
    now_ms: InstantMs,
    group: GroupId,
    notification: Notification,
    output: Bytes,
) -> Result<(), E> {
    let Notification { waiter, protocol, retries, .. } = notification;
    let events = &metrics.events;
    // Read the task first, because the notification may remove it.
    let mut attempt_events = None;
    if let Some((task, cursor)) = boomerang_shard::read_task(store, group, waiter.task)?
        && !task.kind.is_internal()
        && let Some(policy) = boomerang_shard::read_policy(store, group, &task)?
    {
        attempt_events =
            AttemptEvents::for_attempt(waiter.task, &task, &cursor, &policy, now_ms, events);
    }
    let is_acknowledged = notification.failure.is_none();
    let outcome = notification.clone().outcome(Bytes::new());
    let request = Request::Notify(Box::new(notification), output);
    if proposer.submit_and_wait(group, Proposal::Plain(request)).await? == Reply::Settled {
        metrics.attempt_ended(protocol, is_acknowledged);
        if let Some(attempt_events) = attempt_events {
            attempt_events.emit_outcome(now_ms, &outcome, retries, events);
        }
    }
    Ok(())
}
