//! Counts failed and retrying jobs by queue, handler and cause. Each node scans a bounded number of
//! them, so the counts may be incomplete.

use std::collections::BTreeSet;
use std::sync::Arc;

use boomerang_core::{GroupId, JobState};
use boomerang_wire::proto::{GroupJobFailuresRequest, GroupJobFailuresResponse, JobFailureGroup};

use super::list::{Found, scan};
use crate::Service;
use crate::auth::sessions::Session;
use crate::failure_groups::{FailureGroup, GroupCounts, cause_of};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{aggregate_part, collect};
use crate::scan::{PageBudget, Part};

/// Maximum number of jobs that one node examines.
const SCANNED_JOBS_MAX: usize = 10_000;

pub(crate) async fn group(
    service: &Service,
    session: &Arc<Session>,
    request: GroupJobFailuresRequest,
) -> Result<GroupJobFailuresResponse, Problem> {
    let node = &service.node;
    let parts =
        collect(node, session, &request, read_part, PageBudget::UNLIMITED).await?.into_items();
    let count = parts.iter().map(|part| part.count).sum();
    let complete = parts.iter().all(|part| part.complete);
    let mut groups: Vec<JobFailureGroup> = parts.into_iter().flat_map(|part| part.groups).collect();
    widen_groups_without_handler(&mut groups);
    let (groups, has_all) = GroupCounts::new(groups).largest(node);
    let complete = complete && has_all;
    Ok(GroupJobFailuresResponse { groups, count, complete, ..Default::default() })
}

/// A filter without a handler matches every handler. So that a group's fields select only its own
/// jobs, a group without a handler takes in the other groups of its queue and cause.
fn widen_groups_without_handler(groups: &mut [JobFailureGroup]) {
    let queue_and_cause = |group: &JobFailureGroup| (group.queue.clone(), group.cause.clone());
    let widened: BTreeSet<(String, String)> =
        groups.iter().filter(|group| group.handler.is_empty()).map(queue_and_cause).collect();
    for group in groups {
        if widened.contains(&queue_and_cause(group)) {
            group.handler.clear();
        }
    }
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &GroupJobFailuresRequest,
    groups: &[GroupId],
) -> Result<Part<GroupJobFailuresResponse>, Problem> {
    let mut filter = request.filter.clone().unwrap_or_default();
    filter.next_token.clear();
    // A nonzero `failed_after_ms` restricts the scan to failed and retrying jobs.
    filter.failed_after_ms = filter.failed_after_ms.max(1);
    let mut counts = GroupCounts::new([]);
    let mut count = 0;
    let visit = |Found { id, job, partition, .. }: Found<'_>| {
        let error = job.latest_failure().text;
        count += 1;
        counts.add(JobFailureGroup {
            queue: partition.queue.to_string(),
            handler: job.spec.handler.clone(),
            cause: cause_of(&error),
            error,
            example_id: id.to_string(),
            failed: u64::from(job.state == JobState::Failed),
            retrying: u64::from(job.state != JobState::Failed),
            failed_children: u64::from(
                job.state == JobState::Failed && job.spec.parent_retries().is_some(),
            ),
            first_failed_ms: job.failed_ms(),
            last_failed_ms: job.failed_ms(),
        });
        Ok(counts.has_capacity())
    };
    let resume_after = scan(node, session, &filter, groups, usize::MAX, SCANNED_JOBS_MAX, visit)?;
    let (largest, has_all) = counts.largest(node);
    let complete = resume_after.is_none() && has_all;
    let part = GroupJobFailuresResponse { groups: largest, count, complete, ..Default::default() };
    Ok(aggregate_part(groups, part))
}

impl FailureGroup for JobFailureGroup {
    type Key = [String; 3];

    fn key(&self) -> Self::Key {
        [self.queue.clone(), self.handler.clone(), self.cause.clone()]
    }

    fn size(&self) -> u64 {
        self.failed + self.retrying
    }

    fn absorb(&mut self, other: &Self) {
        self.failed += other.failed;
        self.retrying += other.retrying;
        self.failed_children += other.failed_children;
        self.first_failed_ms = self.first_failed_ms.min(other.first_failed_ms);
        self.last_failed_ms = self.last_failed_ms.max(other.last_failed_ms);
    }
}
