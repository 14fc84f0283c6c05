//! The ways in which a handler returns a response that is not ready yet.

use boomerang_dispatch::propose::ProposeError;
use boomerang_wire::proto::boomerang_envelope::Payload;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use crate::problem::Problem;

/// Receives the response to a request. Called once, on any thread.
pub(crate) type Respond<A> = Box<dyn FnOnce(Result<A, Problem>) + Send>;

/// A response that is not ready yet.
pub(crate) type Pending<A> = BoxFuture<'static, Result<A, Problem>>;

/// The response to a request of any type.
pub(crate) type AnyResponse = Result<Box<Payload>, Problem>;

/// Returns a response callback and a future that resolves to the response passed to it.
pub(crate) fn response_channel<A: Send + 'static>()
-> (Respond<A>, impl Future<Output = Result<A, Problem>> + Send) {
    let (sender, response) = oneshot::channel();
    let respond = Box::new(move |response| {
        // The caller may have stopped waiting.
        let _ = sender.send(response);
    });
    (respond, async { response.await.unwrap_or_else(|_| Err(ProposeError::Stopping.into())) })
}
