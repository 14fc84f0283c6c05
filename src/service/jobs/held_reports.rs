//! Puts a worker's reports and its next claim into one log entry, so that they need one sync.
//!
//! Reports and claims are authorized, routed and answered as separate requests. But while
//! [`report_and_claim`] runs them, a report for a shard that this node leads is not proposed at
//! once. It is held in a task-local list, which the poll takes to the matcher. The matcher proposes
//! the reports together with the claim, and ahead of it.
//!
//! The reports are proposed on their own as soon as the claim finds no job, fails, is cancelled or
//! goes to another node. A held report has no permit, so it cannot block other claims. Its memory
//! is charged only as a part of the request, so it must not outlive the request without a permit.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_schema::rows::jobs::Report;
use boomerang_shard::jobs::{JobRequest, Lease};
use tokio_util::sync::CancellationToken;

use super::state::{JobProposal, propose_together};
use crate::Service;
use crate::node::Node;

/// How long reports may wait for a matcher that is loading its jobs or committing earlier claims.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(50);

tokio::task_local! {
    pub(super) static HELD_REPORTS: Option<Arc<HeldReports>>;
}

pub(super) struct HeldReports {
    node: Arc<Node>,
    /// `None` once they have been proposed. Later reports are not held.
    reports: Mutex<Option<Vec<JobProposal>>>,
    request_ended: CancellationToken,
}

/// Runs a worker's reports and its claim concurrently, and returns the result of the claim. Both
/// futures must make their requests in the calling Tokio task.
pub async fn report_and_claim<T>(
    service: &Service,
    reports: impl Future<Output = ()> + Unpin,
    mut claim: impl Future<Output = T> + Unpin,
) -> T {
    let held = Arc::new(HeldReports {
        node: service.node.clone(),
        reports: Mutex::new(Some(Vec::new())),
        request_ended: CancellationToken::new(),
    });
    let _guard = RequestGuard(&held);
    let claim = async {
        let response = tokio::time::timeout(HOLD_MAX, &mut claim).await;
        held.release();
        match response {
            Ok(response) => response,
            Err(_) => claim.await,
        }
    };
    // `join` polls the reports first, so they are held before the claim starts.
    HELD_REPORTS.scope(Some(held.clone()), futures::future::join(reports, claim)).await.1
}

pub(super) fn current() -> Option<Arc<HeldReports>> {
    HELD_REPORTS.try_with(Option::clone).ok().flatten()
}

/// Returns what to propose in place of `proposals`: nothing if they are reports that are now held,
/// and otherwise the held reports followed by `proposals`.
pub(super) fn combine(proposals: Vec<JobProposal>) -> Vec<JobProposal> {
    let Some(held) = current() else { return proposals };
    let mut reports = held.reports.lock();
    if let Some(reports) = reports.as_mut()
        && proposals.iter().all(|proposal| matches!(*proposal.request, JobRequest::Finish(..)))
    {
        reports.extend(proposals);
        return Vec::new();
    }
    reports.take().into_iter().flatten().chain(proposals).collect()
}

impl HeldReports {
    /// Proposes the reports without a claim. Drops those that still wait for a permit when the
    /// request ends.
    pub fn release(&self) {
        let reports = self.reports.lock().take().unwrap_or_default();
        if !reports.is_empty() {
            let node = self.node.clone();
            let request_ended = self.request_ended.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = propose_together(&node, reports) => {}
                    () = request_ended.cancelled() => {}
                }
            });
        }
    }

    /// The leases of the jobs that are reported as complete.
    pub fn completed(&self) -> Vec<Lease> {
        let reports = self.reports.lock();
        let lease = |proposal: &JobProposal| match &*proposal.request {
            JobRequest::Finish(lease, finish) if finish.report == Report::Complete => Some(*lease),
            _ => None,
        };
        reports.iter().flatten().filter_map(lease).collect()
    }
}

/// Takes the reports back when the request ends, because a busy matcher may keep its poll longer.
struct RequestGuard<'a>(&'a HeldReports);

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.0.release();
        self.0.request_ended.cancel();
    }
}
