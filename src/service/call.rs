//! The ways to run a request handler. [`crate::handlers`] assigns one to each request.

use std::sync::Arc;

use boomerang_wire::proto::boomerang_envelope::Payload;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;
use crate::response::{Pending, Respond};
use crate::routing::leader::respond_in_background;

/// What a connection must await, if anything, before it reads its next request. For a write, that
/// is as soon as its order among other writes is fixed, which can be before its response is ready.
pub(crate) type Turn<'a> = Option<BoxFuture<'a, ()>>;

/// Where a request comes from, which decides whether its handler needs a Tokio task.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// A connection that carries other requests. The token is cancelled when it closes.
    Connection(&'a CancellationToken),
    /// A future that waits only for this request, and is dropped if the client disconnects.
    Future,
    /// Routing. The request delays no connection, and may already hold a permit.
    Routed,
}

/// The context of one request. Each method runs `work`, the handler's future, and responds with its
/// result.
pub(crate) struct Call<'a> {
    pub service: &'a Arc<Service>,
    pub session: Arc<Session>,
    pub source: Source<'a>,
    pub respond: Respond<Box<Payload>>,
}

impl<'a> Call<'a> {
    /// The connection's next request waits for the response, which keeps changes in order.
    pub fn in_order(self, work: Pending<Box<Payload>>) -> Turn<'a> {
        Some(Box::pin(async { (self.respond)(work.await) }))
    }

    /// For slow work that must not delay the connection's next request, such as calling the shard
    /// leaders.
    pub fn spawned(self, request_bytes: usize, work: Pending<Box<Payload>>) -> Turn<'a> {
        if matches!(self.source, Source::Routed) {
            return self.in_order(work);
        }
        let holder = self.session.caller.holder();
        Some(respond_in_background(&self.service.node, holder, request_bytes, self.respond, work))
    }

    /// Like [`Self::spawned`], but drops `work` when the client disconnects or the node becomes
    /// isolated. The handler calls the shard leaders itself.
    pub fn long_poll(self, work: Pending<Box<Payload>>) -> Turn<'a> {
        let node = &self.service.node;
        if let Err(problem) = node.router.check_quorum() {
            (self.respond)(Err(problem));
            return None;
        }
        let mut isolated = node.cluster.groups().isolated();
        let work = Box::pin(async move {
            tokio::select! {
                biased;
                response = work => response,
                Ok(_) = isolated.wait_for(|is_isolated| *is_isolated) => Err(Problem::maybe_done(
                    "this node can no longer reach a quorum, and has abandoned the request; try \
                     another node",
                )),
            }
        });
        let Source::Connection(disconnected) = self.source else { return self.in_order(work) };
        let disconnected = disconnected.clone();
        let closing = || {
            Err(Problem::maybe_done(
                "the connection is closing; the request was abandoned and its outcome is unknown",
            ))
        };
        tokio::spawn(async move {
            (self.respond)(disconnected.run_until_cancelled(work).await.unwrap_or_else(closing));
        });
        None
    }
}
