//! Counts dead letters by failure class, callback and error. Each node scans a bounded number of
//! rows, so the counts may be incomplete.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{GroupId, Permission};
use boomerang_wire::convert::{failure_to, redacted_url};
use boomerang_wire::proto::{DeadLetterGroup, GroupDeadLettersRequest, GroupDeadLettersResponse};
use prost::Message;

use super::{Filter, scan};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, aggregate_part, collect, page_bytes};
use crate::scan::{PageBudget, Part};

/// A group here is a set of similar dead letters, not a Raft group.
const RETURNED_GROUPS_MAX: usize = 100;
/// A node stops counting once it has this many groups in memory.
const COUNTED_GROUPS_MAX: usize = 1_000;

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
    let mut totals = GroupCounts::default();
    parts.into_iter().flat_map(|part| part.groups).for_each(|group| totals.add(group));
    Ok(totals.largest(node, count, complete))
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &GroupDeadLettersRequest,
    groups: &[GroupId],
) -> Result<Part<GroupDeadLettersResponse>, Problem> {
    let filter = Filter::new(node, session, request.filter.as_ref(), Permission::Read)?;
    let mut counts = GroupCounts::default();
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
        Ok(counts.0.len() < COUNTED_GROUPS_MAX)
    })?;
    Ok(aggregate_part(groups, counts.largest(node, count, resume_after.is_none())))
}

/// Removes the path and the query, which often differ for each task of one receiver.
pub(super) fn without_path(url: &str) -> &str {
    let host = url.find("://").map_or(0, |scheme| scheme + "://".len());
    url[host..].find(['/', '?']).map_or(url, |path| &url[..host + path])
}

/// Replaces each word that contains a digit with `#`, so that errors that differ only in an ID, a
/// time or an amount are equal. Status and exit codes stay, because they identify the error.
pub(super) fn error_pattern(text: &str) -> String {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
    let mut pattern = String::new();
    let mut previous = "";
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let is_code =
            word.len() <= 3 && matches!(previous, "returned" | "code" | "status" | "HTTP");
        let is_variable = !is_code && word.contains(|c: char| c.is_ascii_digit());
        pattern.push_str(if is_variable { "#" } else { word });
        pattern.push_str(&piece[word.len()..]);
        if !word.is_empty() {
            previous = word;
        }
    }
    pattern
}

/// Dead letter counts, keyed by failure class, callback URL and [`error_pattern`].
#[derive(Default)]
struct GroupCounts(BTreeMap<(i32, String, String), DeadLetterGroup>);

impl GroupCounts {
    fn add(&mut self, addition: DeadLetterGroup) {
        let failure = addition.failure.as_ref();
        let (class, text) =
            failure.map_or((0, ""), |failure| (failure.class, failure.text.as_str()));
        let key = (class, addition.callback.clone(), error_pattern(text));
        let entry = self.0.entry(key).and_modify(|group| {
            group.count += addition.count;
            group.first_died_ms = group.first_died_ms.min(addition.first_died_ms);
            group.last_died_ms = group.last_died_ms.max(addition.last_died_ms);
        });
        entry.or_insert(addition);
    }

    fn largest(self, node: &Node, count: u64, complete: bool) -> GroupDeadLettersResponse {
        let mut groups: Vec<_> = self.0.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.count));
        let total_groups = groups.len();
        let mut bytes = 0;
        groups.truncate(RETURNED_GROUPS_MAX);
        groups.retain(|group| {
            bytes += ITEM_OVERHEAD_BYTES + group.encoded_len();
            bytes <= page_bytes(node)
        });
        GroupDeadLettersResponse {
            complete: complete && groups.len() == total_groups,
            groups,
            count,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::AttemptFailure;

    use super::*;

    #[test]
    fn urls_of_one_receiver_share_a_group() {
        for (url, expected) in [
            ("destination://crm/orders/17", "destination://crm"),
            ("destination://crm?next=http://a/b", "destination://crm"),
            ("https://shop.example:8443/orders/17", "https://shop.example:8443"),
            ("queue://mail", "queue://mail"),
            ("", ""),
        ] {
            assert_eq!(without_path(url), expected);
        }
    }

    #[test]
    fn errors_share_a_group_only_if_they_differ_in_ids() {
        for (first, second, groups) in [
            ("order 17 not found", "order 2048 not found", 1),
            ("run 01a2-7f failed: no stock", "run 9bc3-e0 failed: no stock", 1),
            ("KeyError: 'a'", "card declined", 2),
            ("the receiver returned 500", "the receiver returned 404", 2),
            ("exit code 1", "exit code 2", 2),
        ] {
            let mut counts = GroupCounts::default();
            for text in [first, second] {
                let failure = Some(AttemptFailure { text: text.into(), ..Default::default() });
                counts.add(DeadLetterGroup { failure, count: 1, ..Default::default() });
            }
            assert_eq!(counts.0.len(), groups, "{first} and {second}");
        }
    }
}
