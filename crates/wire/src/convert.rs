//! Conversions between protobuf messages and domain types. Conversions from messages validate their
//! input. `x_from` parses a message, `x_to` builds one, and `redacted_x` omits secrets.
//!
//! A task that submits a job stores the encoded job as its payload. The functions from
//! [`task_for_job`] on convert to and from that form.

mod enums;
mod timetable;

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::proto::{self, callback_config};
use boomerang_core::{
    Backoff, Callback, CallbackOptions, Delivery, Failure, FailureClass, Headers, HttpHeaders,
    HttpMethod, InstantMs, Invalid, Policy, Protocol, Recurrence, Retry, Secret, UrlParts,
    check_limit,
};

pub use enums::Mirrored;
use enums::{missed_from, missed_to};
pub use timetable::{preview_count, preview_to, task_timetable, timetable_from, timetable_to};

/// Maximum length of a dead-letter URL, the same as for a callback endpoint. It is limited
/// because every Raft log entry that contains a policy includes the URL.
const DEAD_LETTER_URL_BYTES_MAX: usize = 2048;

/// Parses and validates a callback. Errors name the invalid field.
pub fn callback_from(message: &proto::CallbackConfig) -> Result<Callback, Invalid> {
    let protocol = Protocol::parse("callback.protocol", message.protocol)?;
    let options = CallbackOptions {
        secret: (!message.secret.is_empty()).then(|| Secret::new(&message.secret)).transpose()?,
        timeout_ms: (message.timeout_ms > 0).then_some(message.timeout_ms),
        acknowledge: message.acknowledge,
        http2: message.http2,
        follow_redirects: message.follow_redirects,
        method: method_from(&message.method)?,
        headers: HttpHeaders::new(&message.headers)?,
        ..CallbackOptions::default()
    };
    reject_sealed_credentials("callback.endpoint", &message.endpoint)?;
    Callback::new(protocol, &message.endpoint)?.with_options(options)
}

/// Parses an HTTP method. Returns `None` for an empty string.
pub fn method_from(text: &str) -> Result<Option<HttpMethod>, Invalid> {
    (!text.is_empty()).then(|| text.parse()).transpose()
}

/// Encodes a callback including its secrets, for requests that set it.
pub fn callback_to(callback: &Callback) -> proto::CallbackConfig {
    let secret = callback
        .options
        .secret
        .as_ref()
        .map_or_else(String::new, |secret| secret.expose().to_owned());
    let headers = callback.options.headers.iter();
    proto::CallbackConfig {
        secret,
        headers: headers
            .map(|(name, value)| (name.to_owned(), value.expose().to_owned()))
            .collect(),
        header_names: Vec::new(),
        endpoint: callback.endpoint.to_string(),
        ..redacted_callback(callback)
    }
}

/// Encodes a callback without its secrets, for display.
pub fn redacted_callback(callback: &Callback) -> proto::CallbackConfig {
    let CallbackOptions { timeout_ms, acknowledge, http2, follow_redirects, method, .. } =
        callback.options;
    proto::CallbackConfig {
        protocol: callback.protocol.to_number(),
        endpoint: redacted_endpoint(callback),
        secret: String::new(),
        timeout_ms: timeout_ms.unwrap_or(0),
        acknowledge,
        http2,
        follow_redirects,
        method: method.map_or("", HttpMethod::as_str).to_owned(),
        headers: Default::default(),
        header_names: callback.options.headers.names().map(str::to_owned).collect(),
    }
}

/// The callback's URL without secrets. Empty if the callback is still a placeholder for the
/// client's default callback.
pub fn redacted_url(callback: &Callback) -> String {
    let endpoint = redacted_endpoint(callback);
    // A destination's path or query can contain "://" too.
    let has_scheme = endpoint.contains("://") && callback.protocol != Protocol::Destination;
    match has_scheme || callback.is_client_default() {
        true => endpoint,
        false => format!("{}://{endpoint}", callback.protocol),
    }
}

/// The endpoint without credentials. Queue, workflow and destination endpoints are returned
/// unchanged, because an `@` in them is part of the name or path.
fn redacted_endpoint(callback: &Callback) -> String {
    if callback.is_long_running() || callback.protocol == Protocol::Destination {
        callback.endpoint.to_string()
    } else {
        UrlParts::new(callback.endpoint.as_str()).without_credentials()
    }
}

/// A node would decrypt such credentials, and send the result to the caller's receiver.
fn reject_sealed_credentials(field: &str, url: &str) -> Result<(), Invalid> {
    match UrlParts::new(url).sealed_credentials() {
        Some(_) => Err(Invalid::new(field, "the user name 'boomerang-sealed' is reserved")),
        None => Ok(()),
    }
}

/// Parses and validates a retry policy. A zero field counts as unset, because proto3 cannot
/// distinguish the two and clients of the original Boomerang protocol omit fields.
pub fn retry_from(message: &proto::RetryPolicy) -> Result<Retry, Invalid> {
    let backoff = Backoff::parse("retry.strategy", message.strategy)?;
    let interval_max_ms = match (backoff, message.max_interval_ms) {
        (Backoff::Fixed, 0) => message.interval_ms,
        (Backoff::Exponential, 0) => Retry::default_interval_max_ms(message.interval_ms),
        // A fixed interval needs no cap, so ignore one that is too small instead of failing.
        (Backoff::Fixed, cap) => cap.max(message.interval_ms),
        (Backoff::Exponential, cap) => cap,
    };
    let retry = Retry {
        attempts_max: message.max_attempts.max(1),
        backoff,
        interval_ms: message.interval_ms,
        interval_max_ms,
        jitter_percent: u8::try_from(message.jitter_percent).unwrap_or(u8::MAX),
    };
    retry.validate()?;
    Ok(retry)
}

/// Encodes a retry policy.
pub fn retry_to(retry: &Retry) -> proto::RetryPolicy {
    proto::RetryPolicy {
        max_attempts: retry.attempts_max,
        strategy: retry.backoff.to_number(),
        interval_ms: retry.interval_ms,
        max_interval_ms: retry.interval_max_ms,
        jitter_percent: retry.jitter_percent.into(),
    }
}

/// Encodes a retry policy, unless it is [`Retry::UNSET`].
pub fn optional_retry_to(retry: &Retry) -> Option<proto::RetryPolicy> {
    (*retry != Retry::UNSET).then(|| retry_to(retry))
}

/// Encodes a dead-letter URL including its credentials, for requests that set it.
pub fn dead_letter_to(destination: &str) -> proto::DlqPolicy {
    proto::DlqPolicy { destination: destination.to_owned() }
}

/// Encodes a dead-letter URL without its credentials, for display.
pub fn redacted_dead_letter(destination: &str) -> proto::DlqPolicy {
    let url = UrlParts::new(Callback::dead_letter_url(destination));
    proto::DlqPolicy { destination: url.without_credentials() }
}

/// Encodes a failure that occurred at `at_ms`.
pub fn failure_to(failure: &Failure, at_ms: InstantMs) -> proto::AttemptFailure {
    let response = failure.response.as_deref();
    proto::AttemptFailure {
        class: failure.class.to_number(),
        text: failure.text.clone(),
        at_ms,
        http_status: response.map_or(0, |response| response.status.into()),
        response_body: response.map(|response| response.body.clone()).unwrap_or_default(),
    }
}

/// Parses a failure class. Returns `None` for 0, which in a filter means any class.
pub fn failure_class_from(number: i32) -> Result<Option<FailureClass>, Invalid> {
    (number != 0).then(|| FailureClass::parse("failure_class", number)).transpose()
}

/// Parses a recurrence. Returns `None` for a one-shot task, and rejects a recurrence without an
/// interval.
pub fn recurrence_from(
    interval_ms: u64,
    message: Option<&proto::Recurrence>,
) -> Result<Option<Recurrence>, Invalid> {
    let Some(message) = message else {
        return Ok((interval_ms > 0).then(|| Recurrence::every(interval_ms)));
    };
    let recurrence = Recurrence {
        interval_ms,
        missed: missed_from("recurrence.missed", message.missed, message.missed_max)?,
        overlap: message.overlap,
        count: (message.count > 0).then_some(message.count),
        until_ms: (message.until_ms > 0).then_some(message.until_ms),
    };
    recurrence.validate(None)?;
    Ok(Some(recurrence))
}

/// Encodes a recurrence.
pub fn recurrence_to(recurrence: &Recurrence) -> proto::Recurrence {
    let (missed, missed_max) = missed_to(recurrence.missed);
    proto::Recurrence {
        missed,
        missed_max,
        overlap: recurrence.overlap,
        count: recurrence.count.unwrap_or(0),
        until_ms: recurrence.until_ms.unwrap_or(0),
    }
}

/// Parses payload headers. Returns `None` if none is set.
pub fn headers_from(message: Option<&proto::Headers>) -> Result<Option<Box<Headers>>, Invalid> {
    let Some(proto::Headers { content_type, correlation_id, traceparent }) = message else {
        return Ok(None);
    };
    Headers::new(content_type, correlation_id, traceparent)
}

/// Encodes payload headers.
pub fn headers_to(headers: &Headers) -> proto::Headers {
    let text = |header: Option<&str>| header.unwrap_or_default().to_owned();
    proto::Headers {
        content_type: text(headers.content_type()),
        correlation_id: text(headers.correlation_id()),
        traceparent: text(headers.traceparent()),
    }
}

/// Builds the request sent to a receiver over TCP, gRPC or UDP.
pub fn callback_request(delivery: &Delivery) -> proto::CallbackRequest {
    proto::CallbackRequest {
        task_id: delivery.task.to_string(),
        payload: delivery.payload.clone(),
        client_id: delivery.client.to_string(),
        occurrence: delivery.occurrence,
        attempt: delivery.attempt,
        due_ms: delivery.due_ms,
        fence_term: delivery.fence.term,
        fence_seq: delivery.fence.seq,
        name: delivery.name.clone().unwrap_or_default(),
        dead_letter: delivery.dead_letter.as_ref().map(|notice| proto::DeadLetterNotice {
            dead_letter_id: notice.id.to_string(),
            attempts: notice.attempts,
            failure_class: notice.failure.class.to_number(),
            error: notice.failure.text.clone(),
            died_ms: notice.id.died_ms,
            job_id: notice.handler.as_ref().map(|_| notice.id.task.to_string()).unwrap_or_default(),
            handler: notice.handler.clone().unwrap_or_default(),
        }),
        headers: delivery.headers.as_deref().map(headers_to),
    }
}

/// Parses where copies of dead letters go, which can be any text. If it has the form of a callback
/// URL, it must be a valid one, so that a URL that cannot receive copies is rejected up front.
pub fn dead_letter_from(message: &proto::DlqPolicy) -> Result<Option<String>, Invalid> {
    let bytes = message.destination.len();
    check_limit("dlq.destination", bytes, DEAD_LETTER_URL_BYTES_MAX, "bytes")?;
    reject_sealed_credentials("dlq.destination", &message.destination)?;
    // The original protocol allows any identifier, so a broker's URL is stored like other text.
    let is_broker = boomerang_core::BrokerUrl::protocol_of(&message.destination).is_some();
    let callback = Callback::from_url(&message.destination).filter(|_| !is_broker).transpose();
    let callback = callback.map_err(|error| error.in_field("dlq.destination"))?;
    if callback.is_some_and(|callback| {
        callback.protocol == Protocol::Udp && callback.endpoint.wants_envelope()
    }) {
        return Err(Invalid::new("dlq.destination", "#envelope is not supported with UDP"));
    }
    Ok((bytes > 0).then(|| message.destination.clone()))
}

/// Builds a policy from `callback`, `retry` and `dlq`, taking the missing ones from `defaults`. The
/// retry policy is [`Retry::UNSET`] if neither source has one. Returns `None` if neither has a
/// callback.
pub fn merge_policy(
    defaults: Option<&Policy>,
    callback: Option<&proto::CallbackConfig>,
    retry: Option<&proto::RetryPolicy>,
    dlq: Option<&proto::DlqPolicy>,
) -> Result<Option<Policy>, Invalid> {
    let retry = retry.map(retry_from).transpose()?;
    let dead_letter = dlq.map(dead_letter_from).transpose()?;
    let callback = match (callback, defaults) {
        (Some(message), _) => callback_from(message)?,
        (None, Some(defaults)) => defaults.callback.clone(),
        // The other settings are meaningless without a callback.
        (None, None) => return Ok(None),
    };
    let retry = retry.or_else(|| defaults.map(|defaults| defaults.retry)).unwrap_or(Retry::UNSET);
    let dead_letter =
        dead_letter.unwrap_or_else(|| defaults.and_then(|defaults| defaults.dead_letter.clone()));
    Ok(Some(Policy { callback, retry, dead_letter }))
}

/// Builds a task that submits `job` to `queue` when it is due. The caller may add a recurrence.
///
/// The job's name, labels, due time, idempotency key, retry policy and dead-letter URL move
/// to the task.
pub fn task_for_job(queue: &str, job: &proto::NewJob) -> proto::Task {
    use std::mem::take;

    let mut job = job.clone();
    let protocol = callback_config::Protocol::Queue.into();
    proto::Task {
        callback: Some(proto::CallbackConfig {
            protocol,
            endpoint: queue.to_owned(),
            ..Default::default()
        }),
        name: take(&mut job.name),
        labels: take(&mut job.labels),
        delay_ms: take(&mut job.delay_ms),
        due_ms: take(&mut job.due_ms),
        expires_after_ms: take(&mut job.expires_after_ms),
        idempotency_key: take(&mut job.idempotency_key),
        retry: job.retry.take(),
        dlq: job.dlq.take(),
        job: Some(Box::new(job)),
        ..Default::default()
    }
}

/// Moves `task.job`, if set, into the task's payload, which is how it is stored. An empty `job`
/// remains, for [`task_headers`]. Equal jobs produce equal payloads, so that the server can
/// recognize a repeated create request. Leaves the task unchanged on an error.
///
/// The task also gets the job's labels, so that an erasure of one of them finds the payload.
pub fn move_job_to_payload(task: &mut proto::Task) -> Result<(), Invalid> {
    let Some(job) = &task.job else { return Ok(()) };
    let queue = i32::from(callback_config::Protocol::Queue);
    if task.callback.as_ref().is_none_or(|callback| callback.protocol != queue) {
        return Err(Invalid::new("job", "requires a callback that names a queue"));
    }
    if !task.payload.is_empty() {
        return Err(Invalid::new("payload", "cannot be given with job; use job.payload"));
    }
    check_job_of_task(job)?;
    // Only the job of a workflow step has its own expiry.
    if job.expires_after_ms > 0 {
        return Err(Invalid::new("job.expires_after_ms", "not allowed; set it on the task"));
    }
    for (key, value) in &job.labels {
        task.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let job = task.job.replace(Box::default()).unwrap_or_default();
    set_job_payload(task, *job);
    Ok(())
}

/// The headers to store for a task, after [`move_job_to_payload`].
pub fn task_headers(task: &proto::Task) -> Result<Option<Box<Headers>>, Invalid> {
    let headers = headers_from(task.headers.as_ref())?;
    Ok(if task.job.is_some() { Headers::for_job(headers) } else { headers })
}

/// Rejects the fields of a job that belong to the task that submits it.
fn check_job_of_task(job: &proto::NewJob) -> Result<(), Invalid> {
    for (field, is_set) in [
        ("delay_ms", job.delay_ms > 0),
        ("due_ms", job.due_ms > 0),
        ("retry", job.retry.is_some()),
        ("dlq", job.dlq.is_some()),
        ("idempotency_key", !job.idempotency_key.is_empty()),
        ("key", !job.key.is_empty()),
        ("on_conflict", job.on_conflict != 0),
    ] {
        if is_set {
            return Err(Invalid::new(
                format!("job.{field}"),
                "not allowed; the schedule or task decides when its jobs are submitted and how \
                 they are retried",
            ));
        }
    }
    Ok(())
}

/// Encodes `job` as the task's payload. The content type is stored in the job, and the correlation
/// ID and trace context in the task.
fn set_job_payload(task: &mut proto::Task, mut job: proto::NewJob) {
    let of_task = task.headers.take().unwrap_or_default();
    let of_job = job.headers.take().unwrap_or_default();
    let or = |first: String, second: String| if first.is_empty() { second } else { first };
    let content_type = or(of_job.content_type, of_task.content_type);
    job.headers = Some(proto::Headers { content_type, ..Default::default() });
    // The trace context differs on each request, so it must not be part of the payload.
    task.headers = Some(proto::Headers {
        content_type: String::new(),
        correlation_id: or(of_task.correlation_id, of_job.correlation_id),
        traceparent: or(of_task.traceparent, of_job.traceparent),
    });
    task.payload = encode_job(job);
}

/// The payload in an encoded [`proto::JobInput`].
pub fn job_input_payload(input: Bytes) -> Bytes {
    proto::JobInput::decode(input).unwrap_or_default().payload
}

/// Replaces the payload in an encoded [`proto::JobInput`].
pub fn job_input_with_payload(input: Bytes, payload: Bytes) -> Bytes {
    let input = proto::JobInput::decode(input).unwrap_or_default();
    proto::JobInput { payload, ..input }.encode_to_vec().into()
}

/// An encoded [`proto::JobInput`] that passes the payload of `input` to `handler`.
pub fn job_input_for_handler(input: Bytes, handler: String) -> Bytes {
    let payload = job_input_payload(input);
    proto::JobInput { payload, handler, ..Default::default() }.encode_to_vec().into()
}

/// Whether a task with these headers has an encoded job as its payload.
pub fn has_job_payload(headers: Option<&Headers>) -> bool {
    headers.is_some_and(Headers::is_job)
}

/// Encodes a stored payload and its headers for a response. If the payload is an encoded job,
/// returns that job and an empty payload.
pub fn content_to(
    payload: Bytes,
    headers: Option<&Headers>,
) -> (Bytes, Option<proto::Headers>, Option<proto::NewJob>) {
    let message = headers.map(headers_to);
    let job = has_job_payload(headers).then(|| job_from_payload(payload.clone(), headers));
    let Some(Ok(job)) = job else { return (payload, message, None) };
    let message = message.map(|message| proto::Headers { content_type: String::new(), ..message });
    (Bytes::new(), message, Some(job))
}

/// Encodes a job deterministically. Maps would be encoded in arbitrary order, so their entries are
/// removed, sorted, and appended as one message each. Protobuf merges concatenated messages when
/// decoding.
pub fn encode_job(mut job: proto::NewJob) -> Bytes {
    let command = job.input.as_mut().and_then(|input| input.command.as_mut());
    let env: BTreeMap<_, _> = command.into_iter().flat_map(|command| command.env.drain()).collect();
    let resource_labels: BTreeMap<_, _> =
        job.resources.iter_mut().flat_map(|resources| resources.labels.drain()).collect();
    let job_labels: BTreeMap<_, _> = job.labels.drain().collect();
    let mut bytes = job.encode_to_vec();
    for entry in job_labels {
        let labels = [entry].into();
        bytes.extend(proto::NewJob { labels, ..Default::default() }.encode_to_vec());
    }
    for entry in env {
        let command = Some(proto::JobCommand { env: [entry].into(), ..Default::default() });
        let input = Some(proto::JobInput { command, ..Default::default() });
        bytes.extend(proto::NewJob { input, ..Default::default() }.encode_to_vec());
    }
    for entry in resource_labels {
        let resources = Some(proto::Resources { labels: [entry].into(), ..Default::default() });
        bytes.extend(proto::NewJob { resources, ..Default::default() }.encode_to_vec());
    }
    bytes.into()
}

/// Builds a job from a task's payload and headers. Unless [`Headers::is_job`] says that the payload
/// is an encoded job, it becomes the job's input.
pub fn job_from_payload(
    payload: Bytes,
    headers: Option<&Headers>,
) -> Result<proto::NewJob, Invalid> {
    let Some(headers) = headers.filter(|_| has_job_payload(headers)) else {
        let input = Some(proto::JobInput { payload, ..Default::default() });
        return Ok(proto::NewJob { input, headers: headers.map(headers_to), ..Default::default() });
    };
    let mut job = proto::NewJob::decode(payload)
        .map_err(|error| Invalid::new("payload", format!("is not a valid job: {error}")))?;
    check_job_of_task(&job).map_err(|error| Invalid::new("payload", error))?;
    let job_headers = job.headers.take().unwrap_or_default();
    job.headers = Some(proto::Headers {
        content_type: job_headers.content_type,
        correlation_id: headers.correlation_id().map_or(job_headers.correlation_id, str::to_owned),
        traceparent: headers.traceparent().map_or(job_headers.traceparent, str::to_owned),
    });
    Ok(job)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_retry_fields_get_defaults() {
        let retry = retry_from(&proto::RetryPolicy::default()).unwrap();
        assert_eq!((retry.attempts_max, retry.interval_ms), (1, 0));
        let message = proto::RetryPolicy {
            max_attempts: 3,
            interval_ms: 500,
            strategy: 1,
            ..Default::default()
        };
        assert_eq!(retry_from(&message).unwrap().interval_max_ms, 3_600_000);
        let day_ms = 86_400_000;
        let daily = proto::RetryPolicy { max_attempts: 5, interval_ms: day_ms, ..message };
        let daily = retry_from(&daily).unwrap();
        let delays = [1, 2, 3, 4].map(|attempt| daily.next_due(attempt, 0, None, 0).unwrap());
        assert_eq!(delays.map(|delay_ms| delay_ms / day_ms), [1, 2, 4, 7]);
        assert!(retry_from(&proto::RetryPolicy { strategy: 9, ..message }).is_err());
        assert!(retry_from(&proto::RetryPolicy { max_interval_ms: 1, ..message }).is_err());
    }

    #[test]
    fn merge_overrides_only_given_settings() {
        let callback = proto::CallbackConfig { endpoint: "tcp://h:1".into(), ..Default::default() };
        let base = merge_policy(None, Some(&callback), None, None).unwrap().unwrap();
        let retry = proto::RetryPolicy { max_attempts: 9, ..Default::default() };
        let merged = merge_policy(Some(&base), None, Some(&retry), None).unwrap().unwrap();
        assert_eq!(merged.callback, base.callback);
        assert_eq!(merged.retry.attempts_max, 9);
        assert_eq!(merge_policy(None, None, Some(&retry), None).unwrap(), None);
        assert_eq!(callback_to(&base.callback).endpoint, "h:1");
    }

    #[test]
    fn udp_dead_letter_url_rejects_envelope() {
        for (url, is_valid) in
            [("udp://h:1", true), ("udp://h:1#envelope", false), ("http://h/#envelope", true)]
        {
            assert_eq!(
                dead_letter_from(&proto::DlqPolicy { destination: url.into() }).is_ok(),
                is_valid,
                "{url}"
            );
        }
    }

    #[test]
    fn job_round_trips_and_encodes_deterministically() {
        let job = || {
            let map = || (0..20).map(|n| (format!("k{n}"), n.to_string())).collect();
            let command =
                Some(proto::JobCommand { shell: "date".into(), env: map(), ..Default::default() });
            proto::NewJob {
                input: Some(proto::JobInput { command, ..Default::default() }),
                resources: Some(proto::Resources {
                    cpu_millis: 5,
                    labels: map(),
                    ..Default::default()
                }),
                headers: Some(proto::Headers {
                    content_type: "text/plain".into(),
                    correlation_id: "order-7".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let stored = |queue, job: &proto::NewJob| {
            let mut task = task_for_job(queue, job);
            move_job_to_payload(&mut task).unwrap();
            task
        };
        let task =
            stored("mail@eu", &proto::NewJob { delay_ms: 9, idempotency_key: "k".into(), ..job() });
        assert_eq!((task.delay_ms, task.idempotency_key.as_str()), (9, "k"));
        assert_eq!(
            redacted_url(&callback_from(task.callback.as_ref().unwrap()).unwrap()),
            "queue://mail@eu"
        );
        assert_eq!(
            task.payload,
            stored("mail@eu", &job()).payload,
            "map order should not affect the payload"
        );
        let headers = task_headers(&task).unwrap();
        assert_eq!(job_from_payload(task.payload.clone(), headers.as_deref()).unwrap(), job());

        // The same bytes and headers from a caller are only data.
        let sent = headers_from(headers.as_deref().map(headers_to).as_ref()).unwrap();
        let plain = job_from_payload(task.payload.clone(), sent.as_deref()).unwrap().input.unwrap();
        assert_eq!((plain.payload, plain.command), (task.payload, None));
    }

    #[test]
    fn request_cannot_contain_sealed_credentials() {
        let url = "http://boomerang-sealed:AAAA@h/";
        let protocol = callback_config::Protocol::Http.into();
        let message =
            proto::CallbackConfig { protocol, endpoint: url.into(), ..Default::default() };
        assert!(callback_from(&message).is_err());
        assert!(dead_letter_from(&dead_letter_to(url)).is_err());
    }

    #[test]
    fn header_values_are_sent_in_requests_but_never_displayed() {
        let message = proto::CallbackConfig {
            protocol: callback_config::Protocol::Destination.into(),
            endpoint: "crm?next=http://a@b".into(),
            method: "PUT".into(),
            headers: [("x-key".to_owned(), "hunter2".to_owned())].into(),
            ..Default::default()
        };
        let callback = callback_from(&message).unwrap();
        assert_eq!(callback_to(&callback), message);
        let headers = Default::default();
        let header_names = vec!["x-key".to_owned()];
        assert_eq!(
            redacted_callback(&callback),
            proto::CallbackConfig { headers, header_names, ..message }
        );
        assert_eq!(redacted_url(&callback), "destination://crm?next=http://a@b");
    }
}
