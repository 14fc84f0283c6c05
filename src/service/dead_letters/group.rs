//! Counts dead letters by failure class, callback and error. Each node scans a bounded number of
//! rows, so the counts may be incomplete.

use std::sync::Arc;

use boomerang_core::{GroupId, Permission};
use boomerang_wire::convert::{failure_to, redacted_url};
use boomerang_wire::proto::{DeadLetterGroup, GroupDeadLettersRequest, GroupDeadLettersResponse};

use super::{Filter, scan};
use crate::Service;
use crate::auth::sessions::Session;
use crate::failure_groups::{FailureGroup, GroupCounts, cause_of, without_path};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{aggregate_part, collect};
use crate::scan::{PageBudget, Part};

pub(crate) async fn group(
    service: &Service,
    session: &Arc<Session>,
    request: GroupDeadLettersRequest,
) -> Result<GroupDeadLettersResponse, Problem> {
    let node = &service.node;
    let parts =
        collect(node, session, &request, read_part, PageBudget::UNLIMITED).await?.into_items();
    let count = parts.iter().map(|part| part.count).sum();
    let complete = parts.iter().all(|part| part.complete);
    let (groups, has_all) =
        GroupCounts::new(parts.into_iter().flat_map(|part| part.groups)).largest(node);
    let complete = complete && has_all;
    Ok(GroupDeadLettersResponse { groups, count, complete, ..Default::default() })
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &GroupDeadLettersRequest,
    groups: &[GroupId],
) -> Result<Part<GroupDeadLettersResponse>, Problem> {
    let filter = Filter::new(node, session, request.filter.as_ref(), Permission::Read)?;
    let mut counts = GroupCounts::new([]);
    let mut count = 0;
    let resume_after = scan(node, &filter, "", groups, usize::MAX, |_, _, id, row| {
        count += 1;
        counts.add(DeadLetterGroup {
            callback: without_path(&redacted_url(&row.policy.callback)).to_owned(),
            count: 1,
            first_died_ms: id.died_ms,
            last_died_ms: id.died_ms,
            example_id: id.to_string(),
            failure: Some(failure_to(&row.failure, id.died_ms)),
        });
        Ok(counts.has_capacity())
    })?;
    let (largest, has_all) = counts.largest(node);
    let complete = resume_after.is_none() && has_all;
    let part = GroupDeadLettersResponse { groups: largest, count, complete, ..Default::default() };
    Ok(aggregate_part(groups, part))
}

impl FailureGroup for DeadLetterGroup {
    type Key = (Option<(i32, String)>, String);

    fn key(&self) -> Self::Key {
        let failure = self.failure.as_ref().map(|failure| (failure.class, cause_of(&failure.text)));
        (failure, self.callback.clone())
    }

    fn size(&self) -> u64 {
        self.count
    }

    fn absorb(&mut self, other: &Self) {
        self.count += other.count;
        self.first_died_ms = self.first_died_ms.min(other.first_died_ms);
        self.last_died_ms = self.last_died_ms.max(other.last_died_ms);
    }
}
