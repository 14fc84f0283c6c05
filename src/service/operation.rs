//! The interfaces between the dispatcher and the request handlers.

use std::sync::Arc;

use boomerang_dispatch::propose::Refused;
use boomerang_task::GroupId;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::scan::Part;

/// Takes the answer to a request; called once, on any thread.
pub(crate) type Respond<R> = RespondWith<<R as Request>::Answer>;

type RespondWith<A> = Box<dyn FnOnce(Result<A, Problem>) + Send>;

/// The answer to a request that waits for long.
pub(crate) type Attended<R> = BoxFuture<'static, Result<<R as Request>::Answer, Problem>>;

/// What comes of reading one node's part of an answer: its items as they go to the node that puts the parts together.
pub(crate) type PartRead = BoxFuture<'static, Result<Part<Bytes>, Problem>>;

/// The handler of a request of `proto/client.proto`. `C` is the component that it needs.
///
/// The dispatcher has checked the role of the caller and chosen the node. The handler validates
/// the request and checks access to individual resources.
pub(crate) trait Operation<C>: Request {
    /// Does it on this node, whoever leads what it is about: the proposer refuses what this node does not lead. Calls
    /// `respond` with the answer, perhaps later. Returns when the next request of the same connection may be read: for what
    /// changes state that is before the answer, and after its place among other changes is certain.
    fn here(self, service: &Arc<C>, session: Arc<Session>, respond: Respond<Self>) -> impl Future<Output = ()> + Send;

    /// For a request that waits for long: its answer, which finds its own way to the leaders, and is dropped when the client goes
    /// away. Any other request is given back.
    fn attended(self, _service: &Arc<C>, _session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        Err(self)
    }

    /// Does it in a cluster, when it needs the answers of several leaders, or may have that of any.
    fn among_nodes(
        self,
        service: &Arc<C>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) -> impl Future<Output = ()> + Send {
        self.here(service, session, respond)
    }

    /// This node's part of an answer that is put together from those of several nodes: what lies in `groups`.
    fn part(self, _service: &Arc<C>, _session: Arc<Session>, _groups: Vec<GroupId>) -> PartRead {
        Box::pin(async { Err(Problem::invalid("no part can be made of this")) })
    }

    /// How many bytes its answer may have; 0 for those that are always small.
    fn answer_bytes_max(&self, _frame_bytes_max: usize) -> usize {
        0
    }
}

/// Takes the answer to one request, and has it for whoever waits.
pub(crate) fn answered<A: Send + 'static>() -> (RespondWith<A>, impl Future<Output = Result<A, Problem>> + Send) {
    let (out, answer) = oneshot::channel();
    let respond = Box::new(move |answer| {
        // Whoever asked may be gone.
        let _ = out.send(answer);
    });
    (respond, async { answer.await.unwrap_or_else(|_| Err(Refused::Stopping.into())) })
}

/// The response to a request of any type.
pub(crate) type AnyAnswer = Result<Box<Payload>, Problem>;

/// Receives an [`AnyAnswer`]. Called once, on any thread.
pub(crate) type AnyRespond = Box<dyn FnOnce(AnyAnswer) + Send>;

/// Lets routing and features run any request without depending on its handler.
pub(crate) trait Dispatcher: Send + Sync {
    /// Authorizes a request, routes it and waits for the response.
    fn call(&self, session: Arc<Session>, request: Payload) -> BoxFuture<'_, AnyAnswer>;

    /// Calls [`Operation::here`] for an authorized request.
    fn execute(&self, session: Arc<Session>, request: Payload, respond: AnyRespond) -> BoxFuture<'_, ()>;

    /// Calls [`Operation::part`] for an authorized request.
    fn read_part(&self, session: Arc<Session>, request: Payload, groups: Vec<GroupId>) -> PartRead;
}
