//! The interfaces between the request dispatcher ([`crate::api`]) and the request handlers.

use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_dispatch::propose::ProposeError;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::scan::Part;

/// Callback that receives the response to a request. Called once, on any thread.
pub(crate) type Respond<R> = RespondWith<<R as Request>::Response>;

type RespondWith<A> = Box<dyn FnOnce(Result<A, Problem>) + Send>;

/// The pending response to a long poll.
pub(crate) type LongPoll<R> = BoxFuture<'static, Result<<R as Request>::Response, Problem>>;

/// One node's pending partial result, with its items encoded for the node that merges the results.
pub(crate) type PartFuture = BoxFuture<'static, Result<Part<Bytes>, Problem>>;

/// The handler of a request of `proto/client.proto`. `C` is the service component that the handler
/// needs, such as `Node` or `JobService`.
///
/// The dispatcher has checked the role of the caller and chosen the node. The handler validates
/// the request and checks access to individual resources.
pub(crate) trait Operation<C>: Request {
    /// Executes the request on this node without checking leadership; the proposer rejects writes
    /// to shards that this node does not lead.
    ///
    /// Calls `respond` with the response, possibly after the returned future has completed. That
    /// future completes once the connection may read its next request. For a write, this is as soon
    /// as the write's order among other writes is fixed, which is before the response is ready.
    fn execute_local(
        self,
        service: &Arc<C>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) -> impl Future<Output = ()> + Send;

    /// If the request is a long poll, returns the future of its response. That future routes the
    /// request itself, and is dropped when the client disconnects. Any other request is returned
    /// unchanged in `Err`.
    fn long_poll(self, _service: &Arc<C>, _session: &Arc<Session>) -> Result<LongPoll<Self>, Self> {
        Err(self)
    }

    /// Executes the request in a multi-node cluster, if it has no single target shard. Such a
    /// request either needs responses from several leaders, or can be served by any leader.
    fn execute_distributed(
        self,
        service: &Arc<C>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) -> impl Future<Output = ()> + Send {
        self.execute_local(service, session, respond)
    }

    /// Reads the data in `groups`, which is this node's partial result for a scatter-gather
    /// request.
    fn read_part(
        self,
        _service: &Arc<C>,
        _session: Arc<Session>,
        _groups: Vec<GroupId>,
    ) -> PartFuture {
        Box::pin(async { Err(Problem::invalid("this request does not support partial reads")) })
    }

    /// Upper bound on the size of the response, or 0 if it is always small.
    fn response_bytes_max(&self, _frame_bytes_max: usize) -> usize {
        0
    }
}

/// Returns a response callback and a future that resolves to the response passed to it.
pub(crate) fn response_channel<A: Send + 'static>()
-> (RespondWith<A>, impl Future<Output = Result<A, Problem>> + Send) {
    let (sender, response) = oneshot::channel();
    let respond = Box::new(move |response| {
        // The caller may have stopped waiting.
        let _ = sender.send(response);
    });
    (respond, async { response.await.unwrap_or_else(|_| Err(ProposeError::Stopping.into())) })
}

/// The response to a request of any type.
pub(crate) type AnyResponse = Result<Box<Payload>, Problem>;

/// Receives an [`AnyResponse`]. Called once, on any thread.
pub(crate) type AnyRespond = Box<dyn FnOnce(AnyResponse) + Send>;

/// Lets the routing code and the feature modules run any request without depending on its handler.
pub(crate) trait Dispatcher: Send + Sync {
    /// Authorizes a request, routes it and waits for the response.
    fn call(&self, session: Arc<Session>, request: Payload) -> BoxFuture<'_, AnyResponse>;

    /// Calls [`Operation::execute_local`] for an authorized request.
    fn execute(
        &self,
        session: Arc<Session>,
        request: Payload,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()>;

    /// Calls [`Operation::read_part`] for an authorized request.
    fn read_part(
        &self,
        session: Arc<Session>,
        request: Payload,
        groups: Vec<GroupId>,
    ) -> PartFuture;
}
