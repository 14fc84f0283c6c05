//! An operation of any kind behind one type, so that the dispatcher and routing are compiled once and move pointers.
//!
//! What is generic here is compiled for every operation: it converts and boxes, and does nothing else.

use std::marker::PhantomData;
use std::sync::Arc;

use boomerang_task::Right;
use boomerang_wire::answers::Answer;
use boomerang_wire::operations::Request;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{Asker, Effect, Target};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{AnyAnswer, answered};
use crate::problem::Problem;

/// A request of any kind; made by [`erase`].
pub(crate) type AnyRequest = Box<dyn ErasedRequest>;

/// [`Request`] as a trait object; methods of the same name have the same contract.
pub(crate) trait ErasedRequest: Send + Sync {
    fn right(&self) -> Right;
    fn effect(&self) -> Effect;
    fn target(&self, asker: &Asker<'_>) -> Target;
    fn copy(&self) -> AnyRequest;
    fn into_payload(self: Box<Self>) -> Payload;

    /// The function that makes a refusal of this kind of request.
    fn refuser(&self) -> fn(Problem) -> Box<Payload>;

    /// The function that reads another node's answer to it, and gives `None` for one of the wrong kind.
    fn reader(&self) -> fn(Payload) -> Option<AnyAnswer>;
}

/// `C` is the component that handles the request. Only the dispatcher sets it.
pub(crate) struct Erased<O, C = ()>(pub O, pub PhantomData<fn(C)>);

pub(crate) fn erase<O: Request>(request: O) -> AnyRequest {
    Box::new(Erased::<O>(request, PhantomData))
}

/// The answer to a request that was an `O` before it was erased.
pub(crate) fn typed<O: Request>(answer: AnyAnswer) -> Result<O::Answer, Problem> {
    Ok(O::answer_in(*answer?).expect("an answer is of the kind of its request"))
}

pub(crate) fn erase_answer<O: Request>(answer: Result<O::Answer, Problem>) -> AnyAnswer {
    Ok(Box::new(answer?.into()))
}

impl<O: Request, C> ErasedRequest for Erased<O, C> {
    fn right(&self) -> Right {
        O::RIGHT
    }

    fn effect(&self) -> Effect {
        self.0.effect()
    }

    fn target(&self, asker: &Asker<'_>) -> Target {
        self.0.target(asker)
    }

    fn copy(&self) -> AnyRequest {
        erase(self.0.clone())
    }

    fn into_payload(self: Box<Self>) -> Payload {
        self.0.into()
    }

    fn refuser(&self) -> fn(Problem) -> Box<Payload> {
        |problem| Box::new(O::Answer::refusing(problem).into())
    }

    fn reader(&self) -> fn(Payload) -> Option<AnyAnswer> {
        |payload| Some(erase_answer::<O>(Problem::unless_done(O::answer_in(payload)?)))
    }
}

/// Executes an authorized request on this node and waits for the response.
pub(crate) async fn done_here(node: &Node, session: Arc<Session>, request: AnyRequest) -> AnyAnswer {
    let (respond, answer) = answered();
    node.dispatcher()?.execute(session, request.into_payload(), respond).await;
    answer.await
}

/// Authorizes, routes and executes a request that this node makes on behalf of `session`.
pub(crate) async fn call<O: Request>(node: &Node, session: Arc<Session>, request: O) -> Result<O::Answer, Problem> {
    typed::<O>(node.dispatcher()?.call(session, request.into()).await)
}
