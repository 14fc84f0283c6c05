//! The requests that routing can take to a shard's leader. A client's request is *erased* to a
//! boxed [`Payload`], so that the routing code is compiled once instead of once per request type.

use std::sync::Arc;

use boomerang_core::{GroupId, IdempotencyHash, Partition, SLOTS, Slot};
use boomerang_wire::operations::{self, Request, jobs_effect, keyed_effect, operation};
use boomerang_wire::peer::forward_request::Request as Sent;
use boomerang_wire::peer::forward_response::Result as Received;
use boomerang_wire::peer::{self, partition_request, place_run_request};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::{ResponseMessage, ResponseStatus};
use boomerang_wire::routing::{Effect, RoutingContext, Target};
use boomerang_wire::{decode_envelope, encode_envelope};
use futures::future::BoxFuture;

use super::once::{self, Recording};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::node::executor::Executor;
use crate::problem::Problem;
use crate::response::{AnyResponse, Pending};

/// An authorized request that this node can execute, or send to another in a `ForwardRequest`.
pub(crate) trait Forwardable: Clone + Send + Sync + 'static {
    type Response: Send + 'static;

    fn effect(&self) -> Effect;

    /// The shard that has the request's data according to this node's slot map, if the request
    /// itself determines one.
    fn shard(&self, node: &Node, session: &Session) -> Option<GroupId>;

    /// `Some` if the request is executed through [`once`].
    fn recording(&self, node: &Node, session: &Session) -> Option<Recording>;

    /// Executes the request on this node without checking leadership; the proposer rejects writes
    /// to shards that this node does not lead.
    fn execute<'a>(
        self,
        node: &'a Arc<Node>,
        session: &'a Arc<Session>,
    ) -> BoxFuture<'a, Result<Self::Response, Problem>>;

    fn to_message(&self) -> Sent;

    /// The inverse of [`Self::parse`].
    fn to_response(&self, response: &Result<Self::Response, Problem>) -> Option<Received>;

    /// Parses another node's response. Returns `None` if it is malformed or has the wrong type.
    fn parse(&self, response: Received) -> Option<Result<Self::Response, Problem>>;
}

impl Forwardable for Box<Payload> {
    type Response = Self;

    fn effect(&self) -> Effect {
        operations::effect(self)
    }

    fn shard(&self, node: &Node, session: &Session) -> Option<GroupId> {
        let context = RoutingContext { owner: Some(session.caller.owner), slots: &node.slots() };
        match operations::target(self, &context) {
            Target::Leader(group, _) => Some(group),
            _ => None,
        }
    }

    fn recording(&self, node: &Node, session: &Session) -> Option<Recording> {
        Recording::of(node, session, self)
    }

    fn execute<'a>(
        self,
        node: &'a Arc<Node>,
        session: &'a Arc<Session>,
    ) -> BoxFuture<'a, AnyResponse> {
        if let Some(recording) = self.recording(node, session) {
            return once::execute(node, session, self, recording);
        }
        with_executor(node, |executor| executor.run(session.clone(), self))
    }

    fn to_message(&self) -> Sent {
        Sent::Envelope(encode_envelope(self))
    }

    fn to_response(&self, response: &AnyResponse) -> Option<Received> {
        Some(Received::Envelope(match response {
            Ok(response) => encode_envelope(response),
            Err(problem) => encode_envelope(&(operation(self)?.reject)(problem.clone().into())),
        }))
    }

    fn parse(&self, response: Received) -> Option<AnyResponse> {
        let Received::Envelope(bytes) = response else { return None };
        let response = Box::new(decode_envelope(bytes).ok()?.payload?);
        match Problem::from_status(&ResponseStatus::from_payload(&response)?) {
            Some(problem) => Some(Err(problem)),
            None => (operation(self)?.is_response)(&response).then_some(Ok(response)),
        }
    }
}

/// Declares the requests that only nodes can send: their variant in `ForwardRequest` and
/// `ForwardResponse`, their messages, their method of [`Executor`], their effect, their slot
/// and their recording.
macro_rules! peer_requests {
    ($($variant:ident($request:ident) => $response:ident, $handler:ident, $effect:path, $slot:path, $recording:path;)*) => {
        $(impl Forwardable for peer::$request {
            type Response = peer::$response;

            fn effect(&self) -> Effect {
                $effect(self)
            }

            fn shard(&self, node: &Node, session: &Session) -> Option<GroupId> {
                $slot(session, self).map(|slot| node.slots().group_of(slot))
            }

            fn recording(&self, node: &Node, session: &Session) -> Option<Recording> {
                $recording(node, session, self)
            }

            fn execute<'a>(
                self,
                node: &'a Arc<Node>,
                session: &'a Arc<Session>,
            ) -> BoxFuture<'a, Result<Self::Response, Problem>> {
                match self.recording(node, session) {
                    Some(recording) => once::execute(node, session, self, recording),
                    None => with_executor(node, |executor| executor.$handler(session.clone(), self)),
                }
            }

            fn to_message(&self) -> Sent {
                Sent::$variant(self.clone())
            }

            fn to_response(&self, response: &Result<Self::Response, Problem>) -> Option<Received> {
                Some(match response.clone() {
                    Ok(response) => Received::$variant(response),
                    Err(problem) => Received::Rejection(peer::Rejection::rejecting(problem)),
                })
            }

            fn parse(&self, response: Received) -> Option<Result<Self::Response, Problem>> {
                match response {
                    Received::$variant(response) => Some(Ok(response)),
                    Received::Rejection(error) => Problem::check_response(error).err().map(Err),
                    _ => None,
                }
            }
        })*
    };
}

peer_requests! {
    Partition(PartitionRequest) => PartitionResponse, partition, partition_effect,
        partition_slot, partition_recording;
    PlaceRun(PlaceRunRequest) => PlaceRunResponse, place_run, place_run_effect, run_slot,
        unrecorded;
    ShardFeed(ShardFeedRequest) => ShardFeedResponse, shard_feed, idempotent, no_slot, unrecorded;
    EraseShard(EraseShardRequest) => EraseShardResponse, erase_shard, idempotent, no_slot,
        unrecorded;
    WorkerBatch(WorkerBatchRequest) => WorkerBatchResponse, worker_batch, idempotent, leased_slot,
        unrecorded;
    Notify(NotifyRequest) => NotifyResponse, notify, idempotent, notified_slot, unrecorded;
    RecordOutcome(RecordOutcomeRequest) => RecordOutcomeResponse, record_outcome, idempotent,
        no_slot, unrecorded;
    RememberTarget(RememberTargetRequest) => RememberTargetResponse, remember_target, idempotent,
        hash_slot, unrecorded;
}

/// Starts a handler, unless the node has shut down.
fn with_executor<A: Send + 'static>(
    node: &Node,
    start: impl FnOnce(Arc<dyn Executor>) -> Pending<A>,
) -> Pending<A> {
    match node.executor() {
        Ok(executor) => start(executor),
        Err(problem) => Box::pin(async { Err(problem) }),
    }
}

fn partition_slot(session: &Session, request: &peer::PartitionRequest) -> Option<Slot> {
    use partition_request::Action;
    match request.action.as_ref()? {
        // These go to the system shard.
        Action::Put(_) | Action::Pause(_) | Action::Create(_) | Action::Renew(_) => None,
        Action::Submit(_)
        | Action::Claim(_)
        | Action::CloseClaim(_)
        | Action::Count(_)
        | Action::FindKey(_)
        | Action::History(_)
        | Action::PutKey(_)
        | Action::ListKeys(_)
        | Action::Purge(_)
        | Action::Close(_) => {
            let queue = request.queue.parse().ok()?;
            let number = u8::try_from(request.partition).ok()?;
            Some(Partition::new(session.caller.owner.namespace, &queue, number).slot)
        }
    }
}

fn run_slot(_: &Session, request: &peer::PlaceRunRequest) -> Option<Slot> {
    parse_slot(request.slot).filter(|_| request.action() != place_run_request::Action::Catalog)
}

fn notified_slot(_: &Session, request: &peer::NotifyRequest) -> Option<Slot> {
    parse_slot(request.slot)
}

fn leased_slot(_: &Session, request: &peer::WorkerBatchRequest) -> Option<Slot> {
    parse_slot(request.slot?)
}

fn hash_slot(_: &Session, request: &peer::RememberTargetRequest) -> Option<Slot> {
    Some(IdempotencyHash(request.hash[..].try_into().ok()?).slot())
}

fn no_slot<R>(_: &Session, _: &R) -> Option<Slot> {
    None
}

fn parse_slot(number: u32) -> Option<Slot> {
    u16::try_from(number).ok().filter(|slot| *slot < SLOTS).map(Slot)
}

fn partition_effect(request: &peer::PartitionRequest) -> Effect {
    use partition_request::Action;
    match &request.action {
        Some(Action::Submit(submit)) => jobs_effect(&submit.jobs),
        Some(Action::Claim(claim)) if claim.slots > 0 => Effect::NonIdempotent,
        Some(Action::Purge(_)) => Effect::NonIdempotent,
        Some(
            Action::Put(_)
            | Action::Pause(_)
            | Action::Create(_)
            | Action::Close(_)
            | Action::CloseClaim(_)
            | Action::Renew(_)
            | Action::PutKey(_),
        ) => Effect::Idempotent,
        Some(
            Action::Claim(_)
            | Action::Count(_)
            | Action::FindKey(_)
            | Action::History(_)
            | Action::ListKeys(_),
        )
        | None => Effect::ReadOnly,
    }
}

fn partition_recording(
    node: &Node,
    session: &Session,
    request: &peer::PartitionRequest,
) -> Option<Recording> {
    let id = session.request_id?.hash;
    let group = match request.action.as_ref()? {
        partition_request::Action::Put(_) | partition_request::Action::Pause(_) => GroupId::SYSTEM,
        partition_request::Action::PutKey(_) => {
            let number = u8::try_from(request.partition).ok()?;
            let namespace = session.caller.owner.namespace;
            let partition = Partition::new(namespace, &request.queue.parse().ok()?, number);
            node.slots().group_of(partition.slot)
        }
        _ => return None,
    };
    Some(Recording { id, group, may_restart: true })
}

fn unrecorded<R>(_: &Node, _: &Session, _: &R) -> Option<Recording> {
    None
}

fn place_run_effect(request: &peer::PlaceRunRequest) -> Effect {
    match request.action() {
        place_run_request::Action::Catalog => Effect::ReadOnly,
        _ => keyed_effect(&request.idempotency_key),
    }
}

fn idempotent<R>(_: &R) -> Effect {
    Effect::Idempotent
}

pub(crate) fn erase(request: impl Request) -> Box<Payload> {
    Box::new(request.into())
}

/// Restores the type of the response to an erased request. Panics if the request was not an `O`.
pub(crate) fn typed<O: Request>(response: AnyResponse) -> Result<O::Response, Problem> {
    Ok(O::response_in(*response?).expect("the response type matches the request type"))
}

/// Authorizes, routes and executes a request that this node makes on behalf of `session`.
pub(crate) async fn call<O: Request>(
    node: &Node,
    session: Arc<Session>,
    request: O,
) -> Result<O::Response, Problem> {
    typed::<O>(node.executor()?.call(session, erase(request)).await)
}
