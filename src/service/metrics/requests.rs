//! Counts and times the requests of clients, on the node that the client called. Forwarded requests
//! and the node's own requests do not pass through here, so each request counts once.

use boomerang_base::metrics::Metrics;
use boomerang_core::NamespaceId;
use boomerang_wire::operations::{OPERATIONS, Operation, operation, wait_ms};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::{ResponseMessage, ResponseStatus};
use tokio::time::Instant;

use crate::response::AnyResponse;

/// Sets the label values of the request metrics.
pub(crate) fn define(metrics: &Metrics) {
    let operations = OPERATIONS.iter().map(operation_label).collect();
    let codes = std::iter::once("ok").chain(Code::ALL.iter().map(|code| code.name())).collect();
    metrics.requests.define(operations, codes);
}

/// Converts `ListTasks` to `list_tasks`.
fn operation_label(operation: &Operation) -> String {
    let mut label = String::new();
    for letter in operation.name().chars() {
        if letter.is_ascii_uppercase() && !label.is_empty() {
            label.push('_');
        }
        label.push(letter.to_ascii_lowercase());
    }
    label
}

/// A request that awaits its response.
pub(crate) struct RequestTimer {
    /// `None` if the payload is not a request.
    operation: Option<usize>,
    /// `None` for a long poll, whose duration says nothing about the server.
    started: Option<Instant>,
    /// The number of tasks that the request creates.
    new_tasks: usize,
    namespace: NamespaceId,
}

impl RequestTimer {
    pub fn start(request: &Payload, namespace: NamespaceId) -> Self {
        let started = if wait_ms(request) == 0 { Some(Instant::now()) } else { None };
        let new_tasks = match request {
            Payload::RegistrationRequest(_) => 1,
            Payload::CreateTasksRequest(batch) => batch.tasks.len(),
            _ => 0,
        };
        Self {
            operation: operation(request).map(|operation| operation.index),
            started,
            new_tasks,
            namespace,
        }
    }

    pub fn is_long_poll(&self) -> bool {
        self.started.is_none()
    }

    pub fn finish(self, metrics: &Metrics, response: &AnyResponse) {
        let Some(operation) = self.operation else { return };
        let code = match response {
            Ok(payload) => {
                ResponseStatus::from_payload(payload).and_then(|status| Code::from_status(&status))
            }
            Err(problem) => Some(problem.code),
        };
        let mut is_rejected = !matches!(code, None | Some(Code::NotFound | Code::NotLeader));
        if self.new_tasks > 0 {
            let rejected = count_rejected(self.new_tasks, code, response);
            metrics.tasks_rejected.inc_by(rejected as u64);
            is_rejected |= rejected > 0;
        }
        metrics.events.count_request(self.namespace, is_rejected);
        // The index among the labels from `define`, where "ok" comes first.
        let code = code.map_or(0, |code| code as usize + 1);
        metrics.requests.count(operation, code, self.started.map(|started| started.elapsed()));
    }
}

/// How many of a request's `new_tasks` were rejected. `code` is the error of the whole request.
/// Redirects to the leader do not count.
fn count_rejected(new_tasks: usize, code: Option<Code>, response: &AnyResponse) -> usize {
    let is_rejected = |code: Option<Code>| code.is_some_and(|code| code != Code::NotLeader);
    match response.as_deref() {
        _ if is_rejected(code) => new_tasks,
        Ok(Payload::CreateTasksResponse(batch)) => batch
            .responses
            .iter()
            .filter(|task| is_rejected(Code::from_status(&task.response_status())))
            .count(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{CreateTasksResponse, RegistrationResponse, Status};

    use super::*;
    use crate::problem::Problem;

    #[test]
    fn counts_each_rejected_creation() {
        for (code, tasks, expected) in
            [(Code::Overloaded, 1, 1), (Code::Overloaded, 1_000, 1_000), (Code::NotLeader, 1, 0)]
        {
            let response = Err(Problem::new(code, ""));
            assert_eq!(count_rejected(tasks, Some(code), &response), expected, "{code:?}");
        }
        let stored = Ok(Box::new(RegistrationResponse::default().into()));
        assert_eq!(count_rejected(1, None, &stored), 0, "stored");
        let responses = [Status::Ok, Status::InvalidRequest, Status::NotLeader]
            .map(|status| RegistrationResponse { status: status.into(), ..Default::default() });
        let batch = CreateTasksResponse { responses: responses.into(), ..Default::default() };
        let response = Ok(Box::new(batch.into()));
        assert_eq!(count_rejected(3, None, &response), 1, "a partly rejected batch");
    }
}
