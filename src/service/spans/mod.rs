//! The span of an API request. Its context is written into the tasks, jobs and workflow runs that
//! the request creates, before the request is routed. It then reaches the leader and the replicated
//! state like any other field.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use boomerang_base::trace::{Span, SpanKey, SpanKind, TraceContext};
use boomerang_core::NamespaceId;
use boomerang_wire::operations::{Operation, operation};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseStatus;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::response::AnyResponse;

/// The span of a sampled request. It is recorded even if the request is abandoned, because the
/// request may have created work that refers to it.
pub(crate) struct RequestSpan {
    node: Arc<Node>,
    namespace: NamespaceId,
    /// `None` once recorded.
    span: Option<Span>,
}

impl RequestSpan {
    /// Returns `None` unless the request is sampled. `header` is the request's `traceparent`
    /// header, which is passed on to new work even if tracing is off.
    pub fn start(
        node: &Arc<Node>,
        session: &Session,
        request: &mut Payload,
        header: Option<TraceContext>,
    ) -> Option<Box<Self>> {
        let span = Self::sample(node, session, request, header);
        if let (None, Some(header)) = (&span, header) {
            replace_contexts(request, header, str::is_empty);
        }
        span
    }

    fn sample(
        node: &Arc<Node>,
        session: &Session,
        request: &mut Payload,
        header: Option<TraceContext>,
    ) -> Option<Box<Self>> {
        let sampler = node.metrics.tracer.sampler()?;
        let first = first_context(request);
        // Only a request that creates work starts a trace. Polls and heartbeats would be noise.
        if header.is_none() && first.is_none() {
            return None;
        }
        let parent = header.or_else(|| TraceContext::parse(first?));
        let key = SpanKey::random();
        let position =
            parent.map_or_else(|| sampler.root(key, None), |parent| sampler.child_of(parent));
        if !position.sampled {
            return None;
        }
        // A batch may combine unrelated work. The context of its first item applies only to items
        // with that same context.
        let covers_request = header.is_some() || parent.is_none();
        replace_contexts(request, position.context(key), |current| match current {
            "" => covers_request,
            _ => parent.is_some() && TraceContext::parse(current) == parent,
        });
        let method = operation(request).map_or("Unknown", Operation::name);
        let span = Span::new(position, key, method.into(), SpanKind::Server, node.clock.now_us())
            .with_text("rpc.system.name", "boomerang")
            .with_text("rpc.method", method)
            .with_text("client.address", session.caller.address)
            .with_text("boomerang.client", &session.caller.client);
        let namespace = session.caller.owner.namespace;
        Some(Box::new(Self { node: node.clone(), namespace, span: Some(span) }))
    }

    pub fn finish(&mut self, response: &AnyResponse) {
        let code = match response {
            Ok(payload) => {
                ResponseStatus::from_payload(payload).and_then(|status| Code::from_status(&status))
            }
            // A redirect is part of normal operation.
            Err(Problem { code: Code::NotLeader, detail: Some(detail), .. })
                if !detail.leader_address.is_empty() =>
            {
                None
            }
            Err(problem) => Some(problem.code),
        };
        self.record(code.map(Code::name));
    }

    fn record(&mut self, error: Option<&str>) {
        if let Some(span) = self.span.take() {
            let span = Span { error: error.map(str::to_owned), ..span };
            self.node.metrics.tracer.record(self.namespace, span, self.node.clock.now_us());
        }
    }
}

impl Drop for RequestSpan {
    fn drop(&mut self) {
        self.record(Some("abandoned"));
    }
}

fn context_in(headers: Option<&proto::Headers>) -> &str {
    headers.map_or("", |headers| headers.traceparent.as_str())
}

/// The trace context of the first task, job or run that `request` creates, which may be empty.
/// `None` if the request creates nothing.
fn first_context(request: &Payload) -> Option<&str> {
    Some(match request {
        Payload::RegistrationRequest(task) => context_in(task.headers.as_ref()),
        Payload::CreateTasksRequest(batch) => context_in(batch.tasks.first()?.headers.as_ref()),
        Payload::CreateJobsRequest(submit) => context_in(submit.jobs.first()?.headers.as_ref()),
        Payload::CreateRunRequest(start) => start.traceparent.as_str(),
        Payload::PublishWorkflowEventRequest(event) => event.traceparent.as_str(),
        _ => return None,
    })
}

/// Sets `context` on each task, job or run in `request` whose current context matches `applies`.
fn replace_contexts(request: &mut Payload, context: TraceContext, applies: impl Fn(&str) -> bool) {
    let in_headers = |headers: &mut Option<proto::Headers>| {
        if applies(context_in(headers.as_ref())) {
            headers.get_or_insert_default().traceparent = context.to_string();
        }
    };
    match request {
        Payload::RegistrationRequest(task) => in_headers(&mut task.headers),
        Payload::CreateTasksRequest(batch) => {
            batch.tasks.iter_mut().for_each(|task| in_headers(&mut task.headers));
        }
        Payload::CreateJobsRequest(submit) => {
            submit.jobs.iter_mut().for_each(|job| in_headers(&mut job.headers));
        }
        Payload::CreateRunRequest(proto::CreateRunRequest { traceparent, .. })
        | Payload::PublishWorkflowEventRequest(proto::PublishWorkflowEventRequest {
            traceparent,
            ..
        }) if applies(traceparent.as_str()) => {
            *traceparent = context.to_string();
        }
        _ => {}
    }
}
