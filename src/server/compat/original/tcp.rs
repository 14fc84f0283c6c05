//! Adapts requests and responses for clients of the original protocol, which use the same messages
//! with slightly different semantics. Each difference was observed with unmodified clients and is
//! listed in `docs/reference/protocol.md`.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::InstantMs;
use boomerang_core::locks::Mutex;
use boomerang_service::api;
use boomerang_service::problem::Problem;
use boomerang_wire::operations::response_mut;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    AuthResponse, CancellationResponse, ClientDeregistrationResponse, RetryPolicy, Status,
};

use super::finished_task_error;

/// How long a request may take before the node responds with an error. Original clients time out
/// after five seconds. If a response arrived after that, they would mistake it for the response to
/// their next request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// In a request to list tasks, a time filter below this value (about three years) is a duration
/// from now, as in the original server. A larger value is a Unix timestamp.
const RELATIVE_MS_MAX: u64 = 100_000_000_000;

/// Rewrites an original client's request to the current semantics.
pub(crate) fn adapt_request(payload: &mut Payload, now_ms: InstantMs) {
    match payload {
        // Original clients cannot choose what happens to a removed client's tasks, so keep the
        // tasks.
        Payload::ClientDeregistration(request) if request.tasks() == Tasks::Reject => {
            request.set_tasks(Tasks::Keep)
        }
        // For original clients, `max_attempts` counts only the retries, not the first attempt.
        Payload::ClientRegistration(request) => {
            if let Some(RetryPolicy { max_attempts, .. }) = &mut request.retry {
                *max_attempts = max_attempts.saturating_add(1);
            }
        }
        Payload::ListTasksRequest(request) => {
            request.finished.get_or_insert(false);
            for time in [&mut request.scheduled_after, &mut request.scheduled_before] {
                if (1..RELATIVE_MS_MAX).contains(time) {
                    *time += now_ms;
                }
            }
        }
        _ => {}
    }
}

/// Rewrites a response for an original client. These clients know only five statuses, expect a
/// finished task to no longer exist, and expect success when they cancel or remove something that
/// does not exist.
pub(crate) fn adapt_response(response: &mut Payload) {
    let is_not_found = |status: i32| status == Status::NotFound as i32;
    match response {
        Payload::AuthResponse(response) if response.status == Status::Ok as i32 => {
            *response = AuthResponse {
                session_id: std::mem::take(&mut response.session_id),
                expires_at_ms: response.expires_at_ms,
                ..Default::default()
            };
        }
        Payload::CancellationResponse(response)
            if response.status == Status::Ok as i32
                || is_not_found(response.status)
                || response.status == Status::TooLate as i32
                // A task ID issued by the original server is not a valid ID here.
                || response.status == Status::InvalidRequest as i32 =>
        {
            *response = CancellationResponse::default();
        }
        Payload::ClientDeregistrationResponse(response) if is_not_found(response.status) => {
            *response = ClientDeregistrationResponse::default();
        }
        Payload::GetTaskResponse(response)
            if is_not_found(response.status)
                || response.status == Status::InvalidRequest as i32 =>
        {
            response.status = Status::Error.into();
            response.error_message = format!("Task not found: {}", response.error_message);
        }
        Payload::GetTaskResponse(response) => {
            if let Some(task) = response.task.take_if(|task| task.ended_ms > 0)
                && response.history.is_empty()
            {
                response.status = Status::Error.into();
                response.error_message = finished_task_error(&task);
            }
        }
        Payload::ListTasksResponse(response) => response.previous_token.clear(),
        Payload::CreateTasksResponse(batch) => {
            batch.responses.iter_mut().for_each(|item| downgrade_status(&mut item.status))
        }
        Payload::CancelTasksResponse(batch) => {
            batch.responses.iter_mut().for_each(|item| downgrade_status(&mut item.status))
        }
        _ => {}
    }
    if let Some(response) = response_mut(response) {
        downgrade_status(response.status_mut());
    }
}

/// Replaces a status that original clients do not know: `NotLeader` and all later ones.
fn downgrade_status(status: &mut i32) {
    if *status >= Status::NotLeader as i32 {
        *status = Status::Error as i32;
    }
}

/// Wraps `respond` so that it is called only once: with the real response, or with an "outcome
/// unknown" error after [`RESPONSE_TIMEOUT`].
pub(crate) fn with_timeout(
    request: &Payload,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> impl FnOnce(Box<Payload>) + Send + 'static {
    let text =
        "no response within four seconds; the request may have been executed, or may still be";
    let timeout_response = Box::new(api::rejection(request, Problem::maybe_done(text)));
    let pending = Arc::new(Mutex::new(Some(respond)));
    let timer_pending = pending.clone();
    let timer = tokio::spawn(async move {
        tokio::time::sleep(RESPONSE_TIMEOUT).await;
        let respond = timer_pending.lock().take();
        if let Some(respond) = respond {
            respond(timeout_response);
        }
    });
    move |response| {
        let respond = pending.lock().take();
        if let Some(respond) = respond {
            timer.abort();
            respond(response);
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto;
    use boomerang_wire::proto::{
        CancellationRequest, ClientRegistrationRequest, GetTaskResponse, ListTasksRequest,
        RegistrationResponse,
    };
    use boomerang_wire::responses::{ResponseMessage, ResponseStatus};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_request_gets_one_response_before_the_client_times_out() {
        let (sender, mut responses) = tokio::sync::mpsc::unbounded_channel();
        let request = CancellationRequest::default().into();
        let respond = with_timeout(&request, move |response| sender.send(response).unwrap());
        let client_timeout = std::time::Duration::from_secs(5);
        let response = tokio::time::timeout(client_timeout, responses.recv()).await;
        let response = response.unwrap().unwrap();
        assert!(ResponseStatus::from_payload(&response).unwrap().text.contains("four seconds"));
        respond(Box::new(CancellationResponse::default().into()));
        assert!(responses.recv().await.is_none(), "the late response should be dropped");
    }

    #[test]
    fn newer_statuses_become_error() {
        let response =
            |status: Status| RegistrationResponse { status: status.into(), ..Default::default() };
        let mut batch =
            proto::CreateTasksResponse { status: Status::NotLeader.into(), ..Default::default() };
        batch.responses = vec![response(Status::TooLate), response(Status::SessionExpired)];
        let mut payload = Payload::CreateTasksResponse(batch);
        adapt_response(&mut payload);
        let Payload::CreateTasksResponse(batch) = payload else {
            unreachable!("the payload type should not change")
        };
        let statuses: Vec<Status> =
            batch.responses.iter().map(RegistrationResponse::status).collect();
        assert_eq!(
            (batch.status(), statuses),
            (Status::Error, vec![Status::Error, Status::SessionExpired])
        );
    }

    #[test]
    fn missing_task_succeeds_on_cancel_and_fails_on_get() {
        let problem = |code| Problem::new(code, "reason");
        use boomerang_wire::problems::Code::{InvalidRequest, NotFound, Overloaded, TooLate};
        for (code, status) in [
            (NotFound, Status::Ok),
            (TooLate, Status::Ok),
            (InvalidRequest, Status::Ok),
            (Overloaded, Status::Error),
        ] {
            let mut response =
                Payload::CancellationResponse(CancellationResponse::rejecting(problem(code)));
            adapt_response(&mut response);
            assert_eq!(
                ResponseStatus::from_payload(&response).unwrap().status,
                i32::from(status),
                "{code:?}"
            );
        }
        let mut response = Payload::GetTaskResponse(GetTaskResponse::rejecting(problem(NotFound)));
        adapt_response(&mut response);
        let actual = ResponseStatus::from_payload(&response).unwrap();
        assert_eq!((actual.status, actual.text), (Status::Error.into(), "Task not found: reason"));
    }

    #[test]
    fn converts_retry_counts_and_relative_times() {
        let retry = Some(RetryPolicy { max_attempts: 3, ..Default::default() });
        let mut register =
            Payload::ClientRegistration(ClientRegistrationRequest { retry, ..Default::default() });
        adapt_request(&mut register, 0);
        let Payload::ClientRegistration(request) = register else { unreachable!() };
        assert_eq!(request.retry.unwrap().max_attempts, 4);
        let now_ms = 1_800_000_000_000;
        let timestamp_ms = 1_800_000_900_000;
        for (input, expected) in [(0, 0), (900_000, timestamp_ms), (timestamp_ms, timestamp_ms)] {
            let mut list = Payload::ListTasksRequest(ListTasksRequest {
                scheduled_after: input,
                ..Default::default()
            });
            adapt_request(&mut list, now_ms);
            let Payload::ListTasksRequest(request) = list else { unreachable!() };
            assert_eq!(request.scheduled_after, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn responds_once_before_the_client_times_out() {
        let request = Payload::CancellationRequest(CancellationRequest::default());
        for (delay_s, expected) in [(1, Status::Ok), (6, Status::Error)] {
            let (sender, mut responses) = tokio::sync::mpsc::unbounded_channel();
            let respond = with_timeout(&request, move |response| sender.send(response).unwrap());
            let started = tokio::time::Instant::now();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(delay_s)).await;
                respond(Box::new(Payload::CancellationResponse(CancellationResponse::default())));
            });
            let response = responses.recv().await.unwrap();
            assert_eq!(
                ResponseStatus::from_payload(&response).unwrap().status,
                i32::from(expected)
            );
            assert!(started.elapsed() < Duration::from_secs(5));
            assert!(
                responses.recv().await.is_none(),
                "there should be no second response: the client would match it to its next request"
            );
        }
    }
}
