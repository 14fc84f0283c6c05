//! An operation of any kind behind one type, so that the dispatcher and routing are compiled once and move pointers.
//!
//! What is generic here is compiled for every operation: it converts and boxes, and does nothing else.

use std::sync::Arc;

use boomerang_task::{GroupId, Right};
use boomerang_wire::answers::Answer;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{Asker, Effect, Target};
use futures::future::BoxFuture;

use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::{Operation, PartRead, Respond, answered};
use crate::problem::Problem;

/// A request of any kind; made by [`erase`].
pub(crate) type AnyRequest = Box<dyn AnyOperation>;

/// The answer to an [`AnyRequest`], always of the kind that belongs to it.
pub(crate) type AnyAnswer = Result<Box<Payload>, Problem>;

/// Takes that answer; called once, on any thread.
pub(crate) type AnyRespond = Box<dyn FnOnce(AnyAnswer) + Send>;

/// [`Operation`] and its supertrait as a trait object; methods of the same name have the same contract.
pub(crate) trait AnyOperation: Send + Sync {
    fn right(&self) -> Right;
    fn effect(&self) -> Effect;
    fn target(&self, asker: &Asker<'_>) -> Target;
    fn here(self: Box<Self>, service: &Arc<Service>, session: Arc<Session>, respond: AnyRespond) -> BoxFuture<'_, ()>;
    fn among_nodes(
        self: Box<Self>,
        service: &Arc<Service>,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()>;
    fn attended(
        self: Box<Self>,
        service: &Arc<Service>,
        session: &Arc<Session>,
    ) -> Result<BoxFuture<'static, AnyAnswer>, AnyRequest>;
    fn part(self: Box<Self>, service: &Arc<Service>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead;
    fn copy(&self) -> AnyRequest;
    fn into_payload(self: Box<Self>) -> Payload;

    /// The function that makes a refusal of this kind of request.
    fn refuser(&self) -> fn(Problem) -> Box<Payload>;

    /// The function that reads another node's answer to it, and gives `None` for one of the wrong kind.
    fn reader(&self) -> fn(Payload) -> Option<AnyAnswer>;
}

struct Erased<O>(O);

pub(crate) fn erase<O: Operation>(request: O) -> AnyRequest {
    Box::new(Erased(request))
}

/// The answer to a request that was an `O` before it was erased.
pub(crate) fn typed<O: Operation>(answer: AnyAnswer) -> Result<O::Answer, Problem> {
    Ok(O::answer_in(*answer?).expect("an answer is of the kind of its request"))
}

fn erase_answer<O: Operation>(answer: Result<O::Answer, Problem>) -> AnyAnswer {
    Ok(Box::new(answer?.into()))
}

fn typed_respond<O: Operation>(respond: AnyRespond) -> Respond<O> {
    Box::new(move |answer| respond(erase_answer::<O>(answer)))
}

impl<O: Operation> AnyOperation for Erased<O> {
    fn right(&self) -> Right {
        O::RIGHT
    }

    fn effect(&self) -> Effect {
        self.0.effect()
    }

    fn target(&self, asker: &Asker<'_>) -> Target {
        self.0.target(asker)
    }

    fn here(self: Box<Self>, service: &Arc<Service>, session: Arc<Session>, respond: AnyRespond) -> BoxFuture<'_, ()> {
        Box::pin(self.0.here(service, session, typed_respond::<O>(respond)))
    }

    fn among_nodes(
        self: Box<Self>,
        service: &Arc<Service>,
        session: Arc<Session>,
        respond: AnyRespond,
    ) -> BoxFuture<'_, ()> {
        Box::pin(self.0.among_nodes(service, session, typed_respond::<O>(respond)))
    }

    fn attended(
        mut self: Box<Self>,
        service: &Arc<Service>,
        session: &Arc<Session>,
    ) -> Result<BoxFuture<'static, AnyAnswer>, AnyRequest> {
        match self.0.attended(service, session) {
            Ok(answer) => Ok(Box::pin(async { erase_answer::<O>(answer.await) })),
            Err(request) => {
                self.0 = request;
                Err(self)
            }
        }
    }

    fn part(self: Box<Self>, service: &Arc<Service>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        self.0.part(service, session, groups)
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

/// Does a request on this node, and waits for the answer.
pub(crate) async fn done_here(service: &Arc<Service>, session: Arc<Session>, request: AnyRequest) -> AnyAnswer {
    let (respond, answer) = answered();
    request.here(service, session, respond).await;
    answer.await
}
