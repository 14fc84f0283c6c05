//! Routes each item of a batch to the leader of its shard, with one message per node.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_wire::operations::Request;
use boomerang_wire::responses::{Execution, ResponseMessage};
use boomerang_wire::routing::{Effect, final_response};
use futures::future::join_all;

use super::erased::{Forwardable, erase, typed};
use super::forward;
use super::forward::Forwarded;
use super::leader::lost_response;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::node::router::{RetryDeadline, Route};
use crate::problem::Problem;

/// A request that consists of several items of one type, each with its own response.
pub(crate) trait Batch: Request {
    type Item: Clone + Send + Sync + 'static;
    type ItemResponse: ResponseMessage + Default + Send + 'static;

    fn from_items(items: Vec<Self::Item>) -> Self;

    /// The responses in item order. If the whole batch was rejected, there are fewer responses than
    /// items.
    fn item_responses(response: Self::Response) -> Vec<Self::ItemResponse>;

    /// Updates an item before each try.
    fn prepare(_node: &Node, _item: &mut Self::Item) {}

    /// The shard that an item belongs to, or `None` to execute the item on this node.
    fn group(node: &Node, session: &Session, item: &Self::Item) -> Option<GroupId>;

    /// Whether an item is read-only, idempotent or neither, which determines whether it can be
    /// resent.
    fn item_effect(item: &Self::Item) -> Effect;
}

/// The progress of a batch. All maps are keyed by the item's index in the batch.
struct BatchProgress<B: Batch> {
    pending: BTreeMap<usize, B::Item>,
    /// Items whose response was lost, so that they may already have been executed. The value is the
    /// error to return unless a retry succeeds.
    unknown: BTreeMap<usize, Problem>,
    completed: BTreeMap<usize, B::ItemResponse>,
}

/// Sends each item to its leader, and returns each item's response under the item's index. An item
/// is retried if it is idempotent or is known not to have been executed. Retries continue until a
/// leader handles the item or the deadline passes.
pub(crate) async fn send_items<B: Batch>(
    node: &Arc<Node>,
    session: &Arc<Session>,
    items: BTreeMap<usize, B::Item>,
) -> BTreeMap<usize, B::ItemResponse> {
    let mut progress: BatchProgress<B> =
        BatchProgress { pending: items, unknown: BTreeMap::new(), completed: BTreeMap::new() };
    let mut deadline = RetryDeadline::new();
    let mut failed_node = None;
    loop {
        let (by_node, leaderless) = progress.group_by_node(node, session, failed_node.take());
        let calls = by_node.into_iter().map(|(node_id, indexes)| {
            let request = erase(B::from_items(
                indexes.iter().map(|index| progress.pending[index].clone()).collect(),
            ));
            async move {
                let response = match node_id {
                    None => Forwarded::Response(request.execute(node, session).await),
                    // The receiver routes each item by itself, so it ignores the group.
                    Some(node_id) => {
                        forward::send(node, node_id, session, &request, GroupId::SYSTEM).await
                    }
                };
                (node_id, indexes, response)
            }
        });
        for (node_id, indexes, response) in join_all(calls).await {
            match response {
                Forwarded::Response(response) => {
                    progress.record_response(&indexes, typed::<B>(response))
                }
                Forwarded::NotLeader => {}
                Forwarded::NotSent => failed_node = node_id,
                Forwarded::Unknown(reason) => {
                    failed_node = node_id;
                    progress.record_lost_response(
                        &indexes,
                        &lost_response(node_id.unwrap_or_default(), &reason),
                    );
                }
            }
        }
        let Some(item) = progress.pending.values().next() else { break };
        // Wait for a change in a shard that a pending item needs, or else in the first shard.
        let group = leaderless.or_else(|| B::group(node, session, item)).unwrap_or(GroupId(1));
        if !deadline.wait(&node.router, group).await {
            progress.reject_pending(node, session, group);
            break;
        }
    }
    progress.into_responses()
}

impl<B: Batch> BatchProgress<B> {
    /// Groups the pending items by destination node. Also returns a shard that has no leader, if
    /// there is one.
    fn group_by_node(
        &mut self,
        node: &Node,
        session: &Session,
        failed_node: Option<u64>,
    ) -> (ByNode, Option<GroupId>) {
        let mut by_node = ByNode::new();
        let mut leaderless = None;
        let mut routes: BTreeMap<GroupId, Route> = BTreeMap::new();
        for (index, item) in &mut self.pending {
            B::prepare(node, item);
            let route = match B::group(node, session, item) {
                Some(group) => {
                    let route = *routes
                        .entry(group)
                        .or_insert_with(|| node.router.route(group, failed_node));
                    if route == Route::NoLeader {
                        leaderless = Some(group);
                    }
                    route
                }
                None => Route::Local,
            };
            match route {
                Route::Local => by_node.entry(None).or_default().push(*index),
                Route::Remote(node_id) => by_node.entry(Some(node_id)).or_default().push(*index),
                Route::NoLeader => {}
            }
        }
        (by_node, leaderless)
    }

    /// Records one node's response. Items that got a not-leader error stay pending.
    fn record_response(&mut self, indexes: &[usize], response: Result<B::Response, Problem>) {
        let (mut responses, batch_error) = match response {
            Ok(response) => (B::item_responses(response), None),
            Err(problem) if problem.is_not_leader() => return,
            Err(problem) => (Vec::new(), Some(problem)),
        };
        let mut responses = responses.drain(..);
        for index in indexes {
            let response = match (&batch_error, responses.next()) {
                (Some(problem), _) => B::ItemResponse::rejecting(problem.clone()),
                (None, Some(response)) => response,
                // The node returned fewer responses than items, so the outcome of the remaining
                // items is unknown.
                (None, None) => B::ItemResponse::rejecting(Problem::maybe_done(
                    "another node responded to only part of the batch; the outcome of this item \
                     is unknown",
                )),
            };
            if !is_not_leader(&response) {
                self.pending.remove(index);
                self.completed.insert(*index, response);
            }
        }
    }

    /// Handles a lost response. Idempotent items stay pending, and the others fail with an unknown
    /// outcome.
    fn record_lost_response(&mut self, indexes: &[usize], problem: &Problem) {
        for index in indexes {
            if B::item_effect(&self.pending[index]).is_idempotent() {
                self.unknown.insert(*index, problem.clone());
            } else {
                self.pending.remove(index);
                self.completed.insert(*index, B::ItemResponse::rejecting(problem.clone()));
            }
        }
    }

    /// Rejects all pending items, after the deadline has passed.
    fn reject_pending(&mut self, node: &Node, session: &Session, leaderless: GroupId) {
        for (index, item) in std::mem::take(&mut self.pending) {
            let group = B::group(node, session, &item).unwrap_or(leaderless);
            self.completed.insert(index, B::ItemResponse::rejecting(node.router.not_leader(group)));
        }
    }

    fn into_responses(mut self) -> BTreeMap<usize, B::ItemResponse> {
        let succeeded = |response: &B::ItemResponse| {
            response.response_status().execution() == Execution::Executed
        };
        for (index, problem) in self.unknown {
            let last = self.completed.remove(&index).expect("every item has a response by now");
            self.completed.insert(
                index,
                final_response(last, succeeded, Some(B::ItemResponse::rejecting(problem))),
            );
        }
        self.completed
    }
}

/// Item indexes by destination node. `None` is this node.
type ByNode = BTreeMap<Option<u64>, Vec<usize>>;

pub(crate) fn is_not_leader(response: &impl ResponseMessage) -> bool {
    response.response_status().is_not_leader()
}

/// Adds the currently known leader to each not-leader response, for a client that follows
/// redirects.
pub(crate) fn add_leader_hints<A: ResponseMessage + Default>(node: &Node, responses: &mut [A]) {
    let mut has_redirects = false;
    for response in responses.iter_mut().filter(|response| is_not_leader(*response)) {
        let shard = response.response_status().detail.map_or(0, |detail| detail.shard);
        // Group 0 is the system shard, so shard N is group N + 1.
        let group = GroupId(u16::try_from(shard + 1).unwrap_or(1));
        *response = A::rejecting(node.router.not_leader(group));
        has_redirects = true;
    }
    if has_redirects {
        node.router.refresh_leaders();
        node.metrics.requests_redirected.inc();
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{
        CancelTasksRequest, CreateTasksRequest, CreateTasksResponse, RegistrationResponse,
    };
    use boomerang_wire::responses::ResponseMessage;

    use crate::problem::Problem;
    use crate::test_util::{
        REMOTE_SHARD, ScriptedResponse, TestNode, local_task, remote_task, unknown_id,
    };

    fn codes<A: ResponseMessage>(responses: &[A]) -> Vec<Option<Code>> {
        responses.iter().map(|response| Code::from_status(&response.response_status())).collect()
    }

    fn batch_response(responses: Vec<RegistrationResponse>) -> ScriptedResponse {
        ScriptedResponse::respond(Payload::CreateTasksResponse(CreateTasksResponse {
            responses,
            ..Default::default()
        }))
    }

    fn rejection(code: Code) -> RegistrationResponse {
        RegistrationResponse::rejecting(Problem::new(code, "error from the peer"))
    }

    #[tokio::test(start_paused = true)]
    async fn batch_items_are_retried_until_their_outcome_is_known() {
        let stored = RegistrationResponse::default;
        let batch_rejection = CreateTasksResponse::rejecting(Problem::new(
            Code::InvalidRequest,
            "whole batch rejected",
        ));
        let batch_rejection =
            || ScriptedResponse::respond(Payload::CreateTasksResponse(batch_rejection.clone()));
        let ok = None;
        let rejected = Some(Code::InvalidRequest);
        let unknown = Some(Code::MaybeDone);
        for (name, script, sent, expected) in [
            ("stored", vec![batch_response(vec![stored(), stored()])], vec![2], [ok, ok]),
            (
                "one rejected",
                vec![batch_response(vec![stored(), rejection(Code::InvalidRequest)])],
                vec![2],
                [ok, rejected],
            ),
            (
                "one retried after not-leader",
                vec![
                    batch_response(vec![stored(), rejection(Code::NotLeader)]),
                    batch_response(vec![stored()]),
                ],
                vec![2, 1],
                [ok, ok],
            ),
            ("whole batch rejected", vec![batch_rejection()], vec![2], [rejected, rejected]),
            (
                "fewer responses than tasks",
                vec![batch_response(vec![stored()])],
                vec![2],
                [ok, unknown],
            ),
            (
                "lost, then stored",
                vec![ScriptedResponse::Lost, batch_response(vec![stored(), stored()])],
                vec![2, 2],
                [ok, ok],
            ),
            (
                "lost, then one rejected",
                vec![
                    ScriptedResponse::Lost,
                    batch_response(vec![stored(), rejection(Code::InvalidRequest)]),
                ],
                vec![2, 2],
                [ok, unknown],
            ),
            (
                "lost, then whole batch rejected",
                vec![ScriptedResponse::Lost, batch_rejection()],
                vec![2, 2],
                [unknown, unknown],
            ),
            (
                "not the leader, then lost, then rejected",
                vec![ScriptedResponse::NotLeader, ScriptedResponse::Lost, batch_rejection()],
                vec![2; 3],
                [unknown; 2],
            ),
        ] {
            let (fixture, peer) = TestNode::start().await.with_scripted_leader(script);
            let tasks = vec![remote_task(), local_task(), remote_task()];
            let response = fixture
                .call(
                    &fixture.client_without_redirects(),
                    CreateTasksRequest { tasks, origin: None },
                )
                .await
                .unwrap();
            let item_codes = codes(&response.responses);
            assert_eq!([item_codes[0], item_codes[2]], expected, "{name}: {response:?}");
            assert_eq!(
                item_codes[1], None,
                "{name}: the task for the local shard should be stored"
            );
            let counts = peer.requests().into_iter().map(|request| match request {
                Payload::CreateTasksRequest(batch) => batch.tasks.len(),
                other => panic!("{name}: unexpected request {other:?}"),
            });
            assert_eq!(counts.collect::<Vec<_>>(), sent, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lost_cancellation_is_not_resent() {
        let (fixture, peer) =
            TestNode::start().await.with_scripted_leader([ScriptedResponse::Lost]);
        let task_ids = vec![fixture.create_task().await, unknown_id(REMOTE_SHARD)];
        let response = fixture
            .call(&fixture.client_without_redirects(), CancelTasksRequest { task_ids })
            .await
            .unwrap();
        assert_eq!(codes(&response.responses), [None, Some(Code::MaybeDone)]);
        assert_eq!(peer.requests().len(), 1);
    }
}
