//! Type-erased requests. They let the request dispatcher and the routing code be compiled once
//! instead of once per request type. They are also boxed, which makes them cheap to move.
//!
//! Generic code in this module is still compiled once per request type, so limit it to converting
//! and boxing.

use std::marker::PhantomData;
use std::sync::Arc;

use boomerang_core::Permission;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{Effect, RoutingContext, Target};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{AnyResponse, response_channel};
use crate::problem::Problem;

/// A request of any type, created by [`erase`].
pub(crate) type AnyRequest = Box<dyn ErasedRequest>;

/// [`Request`] as a trait object; methods of the same name have the same contract.
pub(crate) trait ErasedRequest: Send + Sync {
    fn permission(&self) -> Permission;
    fn effect(&self) -> Effect;
    fn target(&self, context: &RoutingContext<'_>) -> Target;
    fn clone_box(&self) -> AnyRequest;
    fn into_payload(self: Box<Self>) -> Payload;

    /// Returns a function that builds the error response for this request type.
    fn rejection_builder(&self) -> fn(Problem) -> Box<Payload>;

    /// Returns a function that parses another node's response to this request type. That function
    /// returns `None` for a response of the wrong type.
    fn response_parser(&self) -> fn(Payload) -> Option<AnyResponse>;
}

/// Wraps a request of type `O` to implement [`ErasedRequest`]. `C` is the service component that
/// handles the request. Only the request dispatcher specifies `C`; other code uses `()`.
pub(crate) struct Erased<O, C = ()>(pub O, pub PhantomData<fn(C)>);

pub(crate) fn erase<O: Request>(request: O) -> AnyRequest {
    Box::new(Erased::<O>(request, PhantomData))
}

/// Restores the type of the response to an erased request. Panics if the request was not an `O`.
pub(crate) fn typed<O: Request>(response: AnyResponse) -> Result<O::Response, Problem> {
    Ok(O::response_in(*response?).expect("the response type matches the request type"))
}

pub(crate) fn erase_response<O: Request>(response: Result<O::Response, Problem>) -> AnyResponse {
    Ok(Box::new(response?.into()))
}

impl<O: Request, C> ErasedRequest for Erased<O, C> {
    fn permission(&self) -> Permission {
        O::PERMISSION
    }

    fn effect(&self) -> Effect {
        self.0.effect()
    }

    fn target(&self, context: &RoutingContext<'_>) -> Target {
        self.0.target(context)
    }

    fn clone_box(&self) -> AnyRequest {
        erase(self.0.clone())
    }

    fn into_payload(self: Box<Self>) -> Payload {
        self.0.into()
    }

    fn rejection_builder(&self) -> fn(Problem) -> Box<Payload> {
        |problem| Box::new(O::Response::rejecting(problem).into())
    }

    fn response_parser(&self) -> fn(Payload) -> Option<AnyResponse> {
        |payload| Some(erase_response::<O>(Problem::check_response(O::response_in(payload)?)))
    }
}

/// Executes an authorized request on this node and waits for the response.
pub(crate) async fn execute_local(
    node: &Node,
    session: Arc<Session>,
    request: AnyRequest,
) -> AnyResponse {
    let (respond, response) = response_channel();
    node.dispatcher()?.execute(session, request.into_payload(), respond).await;
    response.await
}

/// Authorizes, routes and executes a request that this node makes on behalf of `session`.
pub(crate) async fn call<O: Request>(
    node: &Node,
    session: Arc<Session>,
    request: O,
) -> Result<O::Response, Problem> {
    typed::<O>(node.dispatcher()?.call(session, request.into()).await)
}
