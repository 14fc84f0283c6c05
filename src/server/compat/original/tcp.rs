//! What clients of the original protocol mean by the same messages, and what they are told. Each of these was seen with those clients as they
//! are; `docs/PROTOCOL.md` lists them.

use std::sync::Arc;
use std::time::Duration;

use boomerang_service::api;
use boomerang_service::problem::Problem;
use boomerang_task::InstantMs;
use boomerang_task::locks::Mutex;
use boomerang_wire::operations::answer_mut;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{CancellationResponse, ClientDeregistrationResponse, RetryPolicy, Status};

/// They take what comes after five seconds for the answer to their next request.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// Times below are spans from now, as they always are with the original server; those above can only be instants.
const SPAN_MS_MAX: u64 = 100_000_000_000;

/// A request, as it is to be understood.
pub(crate) fn meant(payload: &mut Payload, now_ms: InstantMs) {
    match payload {
        // They cannot be asked.
        Payload::ClientDeregistration(request) if request.tasks() == Tasks::Ask => request.set_tasks(Tasks::Keep),
        // They count what follows the first attempt.
        Payload::ClientRegistration(request) => {
            if let Some(RetryPolicy { max_attempts, .. }) = &mut request.retry {
                *max_attempts = max_attempts.saturating_add(1);
            }
        }
        Payload::ListTasksRequest(request) => {
            for time in [&mut request.scheduled_after, &mut request.scheduled_before] {
                if (1..SPAN_MS_MAX).contains(time) {
                    *time += now_ms;
                }
            }
        }
        _ => {}
    }
}

/// An answer, in the words that they know: five statuses, and what was to be ended is ended.
pub(crate) fn told(answer: &mut Payload) {
    let is_gone = |status: i32| status == Status::NotFound as i32;
    match answer {
        Payload::CancellationResponse(answer)
            if is_gone(answer.status)
                || answer.status == Status::TooLate as i32
                // What they were given by another server is no id of ours.
                || answer.status == Status::InvalidRequest as i32 =>
        {
            *answer = CancellationResponse::default();
        }
        Payload::ClientDeregistrationResponse(answer) if is_gone(answer.status) => {
            *answer = ClientDeregistrationResponse::default();
        }
        Payload::GetTaskResponse(answer)
            if is_gone(answer.status) || answer.status == Status::InvalidRequest as i32 =>
        {
            answer.status = Status::Error.into();
            answer.error_message = format!("Task not found: {}", answer.error_message);
        }
        Payload::RegistrationBatchResponse(batch) => batch.responses.iter_mut().for_each(|one| old(&mut one.status)),
        Payload::CancellationBatchResponse(batch) => batch.responses.iter_mut().for_each(|one| old(&mut one.status)),
        _ => {}
    }
    if let Some(answer) = answer_mut(answer) {
        old(answer.status_mut());
    }
}

fn old(status: &mut i32) {
    if *status >= Status::NotLeader as i32 {
        *status = Status::Error as i32;
    }
}

/// Answers before they give up, whatever becomes of the request.
pub(crate) fn in_time(
    request: &Payload,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> impl FnOnce(Box<Payload>) + Send + 'static {
    let text = "no answer within four seconds; it may have been done, or may be done yet";
    let late = Box::new(api::refused(request, Problem::maybe_done(text)));
    let waiting = Arc::new(Mutex::new(Some(respond)));
    let given_up = waiting.clone();
    let clock = tokio::spawn(async move {
        tokio::time::sleep(ANSWER_WITHIN).await;
        let respond = given_up.lock().take();
        if let Some(respond) = respond {
            respond(late);
        }
    });
    move |answer| {
        let respond = waiting.lock().take();
        if let Some(respond) = respond {
            clock.abort();
            respond(answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::answers::{Answer, Verdict};
    use boomerang_wire::proto;
    use boomerang_wire::proto::{
        CancellationRequest, ClientRegistrationRequest, GetTaskResponse, ListTasksRequest, RegistrationResponse,
    };

    use super::*;

    #[test]
    fn they_know_five_statuses() {
        let answer = |status: Status| RegistrationResponse { status: status.into(), ..Default::default() };
        let mut batch = proto::RegistrationBatchResponse { status: Status::NotLeader.into(), ..Default::default() };
        batch.responses = vec![answer(Status::TooLate), answer(Status::SessionExpired)];
        let mut payload = Payload::RegistrationBatchResponse(batch);
        told(&mut payload);
        let Payload::RegistrationBatchResponse(batch) = payload else { unreachable!("it is the same answer") };
        let statuses: Vec<Status> = batch.responses.iter().map(RegistrationResponse::status).collect();
        assert_eq!((batch.status(), statuses), (Status::Error, vec![Status::Error, Status::SessionExpired]));
    }

    #[test]
    fn what_is_gone_is_cancelled_and_not_found() {
        let refused = |code| Problem::new(code, "why");
        use boomerang_wire::problems::Code::{InvalidRequest, NotFound, Overloaded, TooLate};
        for (code, status) in
            [(NotFound, Status::Ok), (TooLate, Status::Ok), (InvalidRequest, Status::Ok), (Overloaded, Status::Error)]
        {
            let mut answer = Payload::CancellationResponse(CancellationResponse::refusing(refused(code)));
            told(&mut answer);
            assert_eq!(Verdict::of(&answer).unwrap().status, i32::from(status), "{code:?}");
        }
        let mut answer = Payload::GetTaskResponse(GetTaskResponse::refusing(refused(NotFound)));
        told(&mut answer);
        let verdict = Verdict::of(&answer).unwrap();
        assert_eq!((verdict.status, verdict.text), (Status::Error.into(), "Task not found: why"));
    }

    #[test]
    fn they_count_retries_and_say_how_long_from_now() {
        let retry = Some(RetryPolicy { max_attempts: 3, ..Default::default() });
        let mut register = Payload::ClientRegistration(ClientRegistrationRequest { retry, ..Default::default() });
        meant(&mut register, 0);
        let Payload::ClientRegistration(request) = register else { unreachable!() };
        assert_eq!(request.retry.unwrap().max_attempts, 4);
        let (now_ms, instant_ms) = (1_800_000_000_000, 1_800_000_900_000);
        for (said, expected) in [(0, 0), (900_000, instant_ms), (instant_ms, instant_ms)] {
            let mut list = Payload::ListTasksRequest(ListTasksRequest { scheduled_after: said, ..Default::default() });
            meant(&mut list, now_ms);
            let Payload::ListTasksRequest(request) = list else { unreachable!() };
            assert_eq!(request.scheduled_after, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn they_are_answered_once_and_before_they_give_up() {
        let request = Payload::CancellationRequest(CancellationRequest::default());
        for (answers_after_s, expected) in [(1, Status::Ok), (6, Status::Error)] {
            let (out, mut answers) = tokio::sync::mpsc::unbounded_channel();
            let respond = in_time(&request, move |answer| out.send(answer).unwrap());
            let begun = tokio::time::Instant::now();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(answers_after_s)).await;
                respond(Box::new(Payload::CancellationResponse(CancellationResponse::default())));
            });
            let answer = answers.recv().await.unwrap();
            assert_eq!(Verdict::of(&answer).unwrap().status, i32::from(expected));
            assert!(begun.elapsed() < Duration::from_secs(5));
            assert!(answers.recv().await.is_none(), "a second answer would be taken for that to another request");
        }
    }
}
