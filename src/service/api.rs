//! What can be asked for: one file per operation, and the dispatcher that finds it.
//!
//! Which operations there are is one table, [`boomerang_wire::for_each_operation!`]. A new one is a line there, its messages in
//! `proto/client.proto`, and a file here with what it does, named below.
//!
//! - [`operation`]: what an operation is
//! - tasks: [`register_task`], [`register_tasks`], [`cancel_task`], [`cancel_tasks`], [`update_task`], [`pause_task`],
//!   [`trigger_task`], [`backfill_task`], [`get_task`], [`list_tasks`]; what they share: [`tasks`], [`gathered`]
//! - timetables: [`preview_schedule`], [`zones`], [`list_zone_changes`], [`date_lists`]; what they share: [`timetables`]; the ledger:
//!   [`history`]
//! - all tasks that a filter names: [`start_bulk`], [`list_bulk`], [`stop_bulk`]; what they share: [`bulk_changes`]
//! - the logs of jobs: [`append_log`], [`read_log`]
//! - for an overview: [`count_tasks`], [`activity`], [`group_dead_letters`]; for browsers: [`log_out`]
//! - [`list_labels`]: how many tasks have which
//! - [`list_events`]: what has happened lately; which labels are meant there and in lists: [`labels`]
//! - dead letters: [`list_dead_letters`], [`get_dead_letter`], [`replay_dead_letters`], [`purge_dead_letters`]; what they
//!   share: [`dead_letters`]
//! - for administrators: [`register_client`], [`remove_client`], [`list_clients`], [`create_key`], [`revoke_key`], [`list_keys`],
//!   [`put_namespace`], [`list_namespaces`], [`put_quota`], [`list_audit`], [`cluster`] with [`repair_clock`], [`upgrade`]; what they share: [`administration`]
//! - jobs: [`submit_jobs`], [`get_job`], [`list_jobs`], [`cancel_job`], [`retry_job`]; for workers: [`poll`], [`heartbeat`],
//!   [`finish_job`], [`worker_beat`]; for operators: [`put_queue`], [`list_queues`], [`purge_queue`], [`list_workers`],
//!   [`drain_worker`]; between nodes: [`partition`]; what they share: [`crate::jobs`]
//! - [`workflows`] and their runs, with [`list_runs`]
//! - [`usage`]: how much somebody has; [`shard_map`]: who leads what

use std::sync::Arc;

use boomerang_task::GroupId;
use boomerang_wire::answers::Answer;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::routing::{Asker, Target};
use boomerang_wire::{for_each_operation, operations, proto};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::Service;
use crate::auth::sessions::Session;
use crate::operation::{Operation, PartRead, answered};
use crate::problem::Problem;
use crate::routing::erased::{AnyAnswer, AnyRequest, AnyRespond, done_here, erase, typed};
use crate::routing::leader;

/// What is no request, and why; in words for whoever sent it.
fn no_request(payload: &Payload) -> Problem {
    Problem::invalid(match payload {
        Payload::AuthHandshake(_) | Payload::SessionRefresh(_) => "a session belongs to the node it was opened on",
        Payload::CallbackRequest(_) | Payload::CallbackResponse(_) => {
            "a callback is sent by the server, to the receiver's own address"
        }
        _ => "the envelope holds an answer where a request was expected",
    })
}

macro_rules! dispatch {
    ($($request:ident: $message:ident => $answer:ident $(($mark:ident))?, $effect:expr, $right:ident, $target:expr;)*) => {
        fn request_in(payload: Payload) -> Result<AnyRequest, Problem> {
            match payload {
                $(Payload::$request(request) => Ok(erase(request)),)*
                // Named one by one, so that the compiler asks for the line of a new request.
                Payload::AuthHandshake(_)
                | Payload::AuthResponse(_)
                | Payload::SessionRefresh(_)
                | Payload::SessionRefreshResponse(_)
                | Payload::CallbackRequest(_)
                | Payload::CallbackResponse(_)
                | Payload::ErrorResponse(_)
                $(| Payload::$answer(_))* => Err(no_request(&payload)),
            }
        }

        /// How many bytes the answer to a request may have; 0 for those that are always small.
        pub fn answer_bytes_max(payload: &Payload, frame_bytes_max: usize) -> usize {
            match payload {
                $(Payload::$request(request) => request.answer_bytes_max(frame_bytes_max),)*
                _ => 0,
            }
        }
    };
}

for_each_operation!(dispatch);

/// Answers a request, wherever in the cluster it belongs. The next one may be read when the future, if there is one, has ended.
/// `gone` ends the requests that wait for long.
#[must_use]
pub fn answer<'a>(
    service: &'a Arc<Service>,
    session: Arc<Session>,
    payload: Payload,
    gone: &CancellationToken,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> Option<BoxFuture<'a, ()>> {
    match request_in(payload) {
        Ok(request) => {
            let refuse = request.refuser();
            let respond = Box::new(move |answer: AnyAnswer| respond(answer.unwrap_or_else(refuse)));
            ask_until(service, session, request, gone, respond)
        }
        Err(problem) => {
            respond(Box::new(misunderstood(problem)));
            None
        }
    }
}

/// Answers a request of another node's client on this node.
pub async fn answer_here(service: &Arc<Service>, session: Arc<Session>, payload: Payload) -> Payload {
    match request_in(payload) {
        Ok(request) => {
            let refuse = request.refuser();
            *done_here(service, session, request).await.unwrap_or_else(refuse)
        }
        Err(problem) => misunderstood(problem),
    }
}

/// This node's part of what several nodes answer together.
pub fn part_here(service: &Arc<Service>, session: Arc<Session>, payload: Payload, groups: Vec<GroupId>) -> PartRead {
    match request_in(payload) {
        Ok(request) => request.part(service, session, groups),
        Err(problem) => Box::pin(async { Err(problem) }),
    }
}

/// The answer to what is no request.
pub fn misunderstood(problem: Problem) -> Payload {
    Payload::ErrorResponse(proto::ErrorResponse::refusing(problem))
}

/// The answer to a request that is refused before it is looked at.
pub fn refused(payload: &Payload, problem: Problem) -> Payload {
    match operations::refused(payload, problem) {
        Payload::ErrorResponse(_) => misunderstood(no_request(payload)),
        answer => answer,
    }
}

/// Asks as whoever brings a request, and waits for the answer.
pub fn asked<O: Operation>(
    service: &Arc<Service>,
    session: Arc<Session>,
    request: O,
) -> impl Future<Output = Result<O::Answer, Problem>> + Send {
    let answer = asked_any(service, session, erase(request));
    async { typed::<O>(answer.await) }
}

fn asked_any(service: &Arc<Service>, session: Arc<Session>, request: AnyRequest) -> BoxFuture<'_, AnyAnswer> {
    Box::pin(async move {
        let (respond, answer) = answered();
        let gone = CancellationToken::new();
        let _given_up = gone.drop_guard_ref();
        if let Some(work) = ask_until(service, session, request, &gone, respond) {
            work.await;
        }
        answer.await
    })
}

/// Where it is found out whether somebody may ask for this: other nodes trust that it was.
fn ask_until<'a>(
    service: &'a Arc<Service>,
    session: Arc<Session>,
    request: AnyRequest,
    gone: &CancellationToken,
    respond: AnyRespond,
) -> Option<BoxFuture<'a, ()>> {
    if let Err(error) = session.caller.check(request.right()) {
        respond(Err(error.into()));
        return None;
    }
    let request = match request.attended(service, &session) {
        Err(request) => request,
        Ok(answer) => {
            let closing = || Err(Problem::maybe_done("the connection is closing; the request was given up"));
            let answer = gone.clone().run_until_cancelled_owned(answer);
            tokio::spawn(answer.map(move |answer| respond(answer.unwrap_or_else(closing))).boxed());
            return None;
        }
    };
    if service.router.is_alone() {
        return Some(request.here(service, session, respond));
    }
    match request.target(&Asker { owner: Some(session.caller.owner), slots: &service.slots() }) {
        Target::Any => Some(request.here(service, session, respond)),
        Target::Leader(group, access) => leader::ask(service, session, request, group, access, respond),
        Target::AnyLeader | Target::Batch | Target::Cancellations | Target::Page | Target::DeadLetters => {
            Some(request.among_nodes(service, session, respond))
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_faults::Fault;
    use boomerang_task::{Right, Role};
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::TestNode;

    /// Who has which right: an administrator of one namespace is `admin`, one of all of them `admin@*`.
    const ROLES: [(Right, &str); 8] = [
        (Right::Connect, "viewer operator producer worker admin admin@*"),
        (Right::See, "viewer operator producer admin admin@*"),
        (Right::Register, "producer admin admin@*"),
        (Right::Change, "operator producer admin admin@*"),
        (Right::Work, "worker admin admin@*"),
        (Right::Operate, "operator admin admin@*"),
        (Right::Administer, "admin admin@*"),
        (Right::Steer, "admin@*"),
    ];

    macro_rules! walk {
        ($($request:ident: $message:ident => $answer:ident $(($mark:ident))?, $effect:expr, $right:ident, $target:expr;)*) => {
            /// Asks for everything, and returns what is refused for want of a role, and what is not.
            async fn ask_for_all(rig: &TestNode, session: &Arc<Session>) -> Vec<(&'static str, Right, bool)> {
                let mut asked = Vec::new();
                $(
                    let answer = rig.ask(session, proto::$message::default()).await;
                    let is_allowed = !answer.is_err_and(|problem| problem.code == Code::Unauthorized);
                    asked.push((stringify!($request), Right::$right, is_allowed));
                )*
                asked
            }
        };
    }

    for_each_operation!(walk);

    /// Operations that are for others than [`ROLES`] says, and how many were tried.
    async fn wrong(rig: &TestNode) -> (Vec<String>, usize) {
        let (mut wrong, mut tried) = (Vec::new(), 0);
        let sessions = Role::ALL.map(|role| (role.to_string(), rig.with_role(role)));
        for (name, session) in sessions.into_iter().chain([("admin@*".to_owned(), rig.admin())]) {
            for (request, right, is_allowed) in ask_for_all(rig, &session).await {
                let (_, roles) = ROLES.iter().find(|(known, _)| *known == right).expect("each right is somebody's");
                if roles.split(' ').any(|role| role == name) != is_allowed {
                    wrong.push(format!("{name} and {request}, which takes {right:?}"));
                }
                tried += 1;
            }
        }
        (wrong, tried)
    }

    #[tokio::test(start_paused = true)]
    async fn each_operation_is_for_those_who_have_its_right() {
        let rig = TestNode::start().await;
        let (found, tried) = wrong(&rig).await;
        assert!(found.is_empty() && tried > 100, "of {tried}: {found:#?}");
        boomerang_faults::on_this_thread(&[Fault::IgnoreRoles]);
        let (found, _) = wrong(&rig).await;
        boomerang_faults::on_this_thread(&[]);
        assert!(!found.is_empty(), "this test finds that everybody may do everything");
    }
}
