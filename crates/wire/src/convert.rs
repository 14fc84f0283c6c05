//! From messages to the vocabulary, with checks, and back.

mod timetable;

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use super::proto::{self, callback_config, recurrence, retry_policy};
use boomerang_task::{
    Backoff, Callback, CallbackOptions, Delivery, Failure, FailureClass, Headers, InstantMs, Invalid, Missed, Policy,
    Protocol, Recurrence, Retry, Secret,
};

pub use timetable::{preview_count, preview_to, timetable_from, timetable_of, timetable_to};

/// Content type of a task whose payload is an encoded [`proto::NewJob`].
pub const JOB_CONTENT_TYPE: &str = "application/vnd.boomerang.job+protobuf";
/// The cap of an exponential policy that names none.
const INTERVAL_MAX_MS_DEFAULT: u64 = 3_600_000;
/// As long as a callback's endpoint may be. It travels in each log entry that names its policy.
const DESTINATION_BYTES_MAX: usize = 2048;

/// Refuses what no callback can be, by the name of the field.
pub fn callback_from(message: &proto::CallbackConfig) -> Result<Callback, Invalid> {
    let protocol = match callback_config::Protocol::try_from(message.protocol) {
        Ok(callback_config::Protocol::Tcp) => Protocol::Tcp,
        Ok(callback_config::Protocol::Grpc) => Protocol::Grpc,
        Ok(callback_config::Protocol::Http) => Protocol::Http,
        Ok(callback_config::Protocol::Udp) => Protocol::Udp,
        Ok(callback_config::Protocol::Queue) => Protocol::Queue,
        Ok(callback_config::Protocol::Workflow) => Protocol::Workflow,
        Err(_) => return Err(Invalid::new(format!("callback.protocol: {} is unknown", message.protocol))),
    };
    let options = CallbackOptions {
        secret: (!message.secret.is_empty()).then(|| Secret::new(&message.secret)).transpose()?,
        timeout_ms: (message.timeout_ms > 0).then_some(message.timeout_ms),
        acknowledge: message.acknowledge,
        http2: message.http2,
        follow_redirects: message.follow_redirects,
    };
    Callback::new(protocol, &message.endpoint)?.with(options)
}

/// With its secrets, for whoever sets it.
pub fn callback_to(callback: &Callback) -> proto::CallbackConfig {
    let secret = callback.options.secret.as_ref().map_or_else(String::new, |secret| secret.expose().to_owned());
    proto::CallbackConfig { secret, endpoint: callback.endpoint.to_string(), ..callback_shown(callback) }
}

/// Without its secrets, for whoever looks.
pub fn callback_shown(callback: &Callback) -> proto::CallbackConfig {
    let protocol = match callback.protocol {
        Protocol::Tcp => callback_config::Protocol::Tcp,
        Protocol::Grpc => callback_config::Protocol::Grpc,
        Protocol::Http => callback_config::Protocol::Http,
        Protocol::Udp => callback_config::Protocol::Udp,
        Protocol::Queue => callback_config::Protocol::Queue,
        Protocol::Workflow => callback_config::Protocol::Workflow,
    };
    let CallbackOptions { secret: _, timeout_ms, acknowledge, http2, follow_redirects } = callback.options;
    proto::CallbackConfig {
        protocol: protocol.into(),
        endpoint: endpoint_shown(callback),
        secret: String::new(),
        timeout_ms: timeout_ms.unwrap_or(0),
        acknowledge,
        http2,
        follow_redirects,
    }
}

/// Where a callback goes, as a URL without its secrets; empty while its client has said nothing.
pub fn url_shown(callback: &Callback) -> String {
    let endpoint = endpoint_shown(callback);
    match endpoint.contains("://") || callback.is_of_client() {
        true => endpoint,
        false => format!("{}://{endpoint}", callback.protocol),
    }
}

/// The endpoint without secrets. An `@` in the name of a queue marks none.
fn endpoint_shown(callback: &Callback) -> String {
    if callback.is_long() { callback.endpoint.to_string() } else { without_password(callback.endpoint.as_str()) }
}

/// An address without the name and the password that may stand in it.
fn without_password(address: &str) -> String {
    let (scheme, rest) = address.split_at(address.find("://").map_or(0, |at| at + "://".len()));
    let authority = &rest[..rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len())];
    let host_at = authority.rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}{}", &rest[host_at..])
}

/// A field that is 0 was not set: proto3 cannot tell the two apart, and the original's clients leave fields out.
pub fn retry_from(message: &proto::RetryPolicy) -> Result<Retry, Invalid> {
    let backoff = match retry_policy::Strategy::try_from(message.strategy) {
        Ok(retry_policy::Strategy::Fixed) => Backoff::Fixed,
        Ok(retry_policy::Strategy::Exponential) => Backoff::Exponential,
        Err(_) => return Err(Invalid::new(format!("retry.strategy: {} is unknown", message.strategy))),
    };
    let interval_max_ms = match (backoff, message.max_interval_ms) {
        (Backoff::Fixed, 0) => message.interval_ms,
        (Backoff::Exponential, 0) => message.interval_ms.max(INTERVAL_MAX_MS_DEFAULT),
        // A fixed pause needs no cap; one that is smaller by mistake must not make the policy unusable.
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

/// The message of a retry policy.
pub fn retry_to(retry: &Retry) -> proto::RetryPolicy {
    let strategy = match retry.backoff {
        Backoff::Fixed => retry_policy::Strategy::Fixed,
        Backoff::Exponential => retry_policy::Strategy::Exponential,
    };
    proto::RetryPolicy {
        max_attempts: retry.attempts_max,
        strategy: strategy.into(),
        interval_ms: retry.interval_ms,
        max_interval_ms: retry.interval_max_ms,
        jitter_percent: retry.jitter_percent.into(),
    }
}

/// The message of a destination of dead letters, for whoever sets it.
pub fn dead_letter_to(destination: &str) -> proto::DlqPolicy {
    proto::DlqPolicy { destination: destination.to_owned() }
}

/// Without a password, for whoever looks.
pub fn dead_letter_shown(destination: &str) -> proto::DlqPolicy {
    if destination.starts_with("queue://") || destination.starts_with("workflow://") {
        return dead_letter_to(destination);
    }
    proto::DlqPolicy { destination: without_password(destination) }
}

/// The message of a failure at `at_ms`.
pub fn failure_to(failure: &Failure, at_ms: InstantMs) -> proto::Failure {
    proto::Failure { class: failure_class_to(failure.class).into(), text: failure.text.clone(), at_ms }
}

/// The number of a class on the wire.
pub fn failure_class_to(class: FailureClass) -> proto::FailureClass {
    match class {
        FailureClass::Refused => proto::FailureClass::Refused,
        FailureClass::Timeout => proto::FailureClass::Timeout,
        FailureClass::BadStatus => proto::FailureClass::BadStatus,
        FailureClass::BadAnswer => proto::FailureClass::BadAnswer,
        FailureClass::Broken => proto::FailureClass::Broken,
        FailureClass::Unreachable => proto::FailureClass::Unreachable,
        FailureClass::TooLarge => proto::FailureClass::TooLarge,
        FailureClass::CircuitOpen => proto::FailureClass::CircuitOpen,
        FailureClass::Forbidden => proto::FailureClass::Forbidden,
    }
}

/// `None` is any: the number 0.
pub fn failure_class_from(number: i32) -> Result<Option<FailureClass>, Invalid> {
    let class = proto::FailureClass::try_from(number)
        .map_err(|_| Invalid::new(format!("failure_class: {number} is unknown")))?;
    Ok(Some(match class {
        proto::FailureClass::UnknownFailure => return Ok(None),
        proto::FailureClass::Refused => FailureClass::Refused,
        proto::FailureClass::Timeout => FailureClass::Timeout,
        proto::FailureClass::BadStatus => FailureClass::BadStatus,
        proto::FailureClass::BadAnswer => FailureClass::BadAnswer,
        proto::FailureClass::Broken => FailureClass::Broken,
        proto::FailureClass::Unreachable => FailureClass::Unreachable,
        proto::FailureClass::TooLarge => FailureClass::TooLarge,
        proto::FailureClass::CircuitOpen => FailureClass::CircuitOpen,
        proto::FailureClass::Forbidden => FailureClass::Forbidden,
    }))
}

/// `None` when the task is due once; a recurrence without an interval is refused.
pub fn recurrence_from(interval_ms: u64, message: Option<&proto::Recurrence>) -> Result<Option<Recurrence>, Invalid> {
    let Some(message) = message else { return Ok((interval_ms > 0).then(|| Recurrence::every(interval_ms))) };
    let missed = match recurrence::Missed::try_from(message.missed) {
        Ok(recurrence::Missed::Once) => Missed::Once,
        Ok(recurrence::Missed::Skip) => Missed::Skip,
        Ok(recurrence::Missed::All) if message.missed_max == 0 => Missed::All { max: Missed::MAX_DEFAULT },
        Ok(recurrence::Missed::All) => Missed::All { max: message.missed_max },
        Err(_) => return Err(Invalid::new(format!("recurrence.missed: {} is unknown", message.missed))),
    };
    let recurrence = Recurrence {
        interval_ms,
        missed,
        overlap: message.overlap,
        count: (message.count > 0).then_some(message.count),
        until_ms: (message.until_ms > 0).then_some(message.until_ms),
    };
    recurrence.validate(None)?;
    Ok(Some(recurrence))
}

/// The message of a recurrence.
pub fn recurrence_to(recurrence: &Recurrence) -> proto::Recurrence {
    let (missed, missed_max) = match recurrence.missed {
        Missed::Once => (recurrence::Missed::Once, 0),
        Missed::Skip => (recurrence::Missed::Skip, 0),
        Missed::All { max } => (recurrence::Missed::All, max),
    };
    proto::Recurrence {
        missed: missed.into(),
        missed_max,
        overlap: recurrence.overlap,
        count: recurrence.count.unwrap_or(0),
        until_ms: recurrence.until_ms.unwrap_or(0),
    }
}

/// `None` when nothing is said.
pub fn headers_from(message: Option<&proto::Headers>) -> Result<Option<Box<Headers>>, Invalid> {
    let Some(proto::Headers { content_type, correlation_id, traceparent }) = message else { return Ok(None) };
    Headers::new(content_type, correlation_id, traceparent)
}

/// The message of what is said about a payload.
pub fn headers_to(headers: &Headers) -> proto::Headers {
    let text = |header: Option<&str>| header.unwrap_or_default().to_owned();
    proto::Headers {
        content_type: text(headers.content_type()),
        correlation_id: text(headers.correlation_id()),
        traceparent: text(headers.traceparent()),
    }
}

/// What a receiver is sent, over TCP, gRPC and UDP alike.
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
            failure_class: failure_class_to(notice.failure.class).into(),
            error: notice.failure.text.clone(),
            died_ms: notice.id.died_ms,
        }),
        headers: delivery.headers.as_deref().map(headers_to),
    }
}

/// A destination that looks like a URL of ours must be one: a copy that can never be sent is refused here.
pub fn dead_letter_from(message: &proto::DlqPolicy) -> Result<Option<String>, Invalid> {
    let bytes = message.destination.len();
    if bytes > DESTINATION_BYTES_MAX {
        return Err(Invalid::new(format!("dlq.destination: {bytes} bytes, the limit is {DESTINATION_BYTES_MAX}")));
    }
    let copy = Callback::from_url(&message.destination).transpose();
    let copy = copy.map_err(|error| Invalid::new(format!("dlq.destination: {error}")))?;
    if copy.is_some_and(|copy| copy.protocol == Protocol::Udp && copy.endpoint.wants_envelope()) {
        return Err(Invalid::new("dlq.destination: a copy over UDP cannot have #envelope"));
    }
    Ok((bytes > 0).then(|| message.destination.clone()))
}

/// The settings a message carries, each over the default that was there before it.
/// The retry policy is [`Retry::UNSET`] if neither has one.
pub fn policy_over(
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
        // Without a receiver there is nothing the other settings could apply to.
        (None, None) => return Ok(None),
    };
    let retry = retry.or_else(|| defaults.map(|defaults| defaults.retry)).unwrap_or(Retry::UNSET);
    let dead_letter = dead_letter.unwrap_or_else(|| defaults.and_then(|defaults| defaults.dead_letter.clone()));
    Ok(Some(Policy { callback, retry, dead_letter }))
}

/// A task that submits `job` to `queue` when it is due; the caller adds a recurrence. Name, labels, due instant, deduplication key, retry
/// policy, correlation id and trace become the task's. Equal jobs give equal payloads, so a repeated registration is recognized.
pub fn task_of_job(queue: &str, job: &proto::NewJob) -> proto::Task {
    use std::mem::take;

    let mut job = job.clone();
    let mut headers = job.headers.take().unwrap_or_default();
    let content_type = std::mem::replace(&mut headers.content_type, JOB_CONTENT_TYPE.to_owned());
    job.headers = Some(proto::Headers { content_type, ..Default::default() });
    let protocol = callback_config::Protocol::Queue.into();
    proto::Task {
        callback: Some(proto::CallbackConfig { protocol, endpoint: queue.to_owned(), ..Default::default() }),
        headers: Some(headers),
        name: take(&mut job.name),
        labels: take(&mut job.labels),
        delay_ms: take(&mut job.delay_ms),
        due_ms: take(&mut job.due_ms),
        dedup_key: take(&mut job.dedup_key),
        retry: job.retry.take(),
        payload: encode_in_order(job),
        ..Default::default()
    }
}

/// The encoding of a job without labels, with its maps sorted: each entry is appended as a message of its own, which decoding merges.
fn encode_in_order(mut job: proto::NewJob) -> Bytes {
    let command = job.work.as_mut().and_then(|work| work.command.as_mut());
    let env: BTreeMap<_, _> = command.into_iter().flat_map(|command| command.env.drain()).collect();
    let labels: BTreeMap<_, _> = job.needs.iter_mut().flat_map(|needs| needs.labels.drain()).collect();
    let mut bytes = job.encode_to_vec();
    for entry in env {
        let command = Some(proto::Command { env: [entry].into(), ..Default::default() });
        let work = Some(proto::Work { command, ..Default::default() });
        bytes.extend(proto::NewJob { work, ..Default::default() }.encode_to_vec());
    }
    for entry in labels {
        let needs = Some(proto::Resources { labels: [entry].into(), ..Default::default() });
        bytes.extend(proto::NewJob { needs, ..Default::default() }.encode_to_vec());
    }
    bytes.into()
}

/// The job in a task's payload, with the task's headers: decoded if they say [`JOB_CONTENT_TYPE`], otherwise with the payload as its input.
pub fn job_in_payload(payload: Bytes, headers: Option<&Headers>) -> Result<proto::NewJob, Invalid> {
    let Some(headers) = headers.filter(|headers| headers.content_type() == Some(JOB_CONTENT_TYPE)) else {
        let work = Some(proto::Work { payload, ..Default::default() });
        return Ok(proto::NewJob { work, headers: headers.map(headers_to), ..Default::default() });
    };
    let mut job = proto::NewJob::decode(payload)
        .map_err(|error| Invalid::new(format!("payload: is not the job that its content type announces: {error}")))?;
    if job.delay_ms > 0 || job.due_ms > 0 || !job.dedup_key.is_empty() || job.retry.is_some() {
        return Err(Invalid::new("payload: delay_ms, due_ms, dedup_key and retry belong to the task, not to its job"));
    }
    let own = job.headers.take().unwrap_or_default();
    job.headers = Some(proto::Headers {
        content_type: own.content_type,
        correlation_id: headers.correlation_id().map_or(own.correlation_id, str::to_owned),
        traceparent: headers.traceparent().map_or(own.traceparent, str::to_owned),
    });
    Ok(job)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_old_client_leaves_out_gets_a_sane_value() {
        let retry = retry_from(&proto::RetryPolicy::default()).unwrap();
        assert_eq!((retry.attempts_max, retry.interval_ms), (1, 0));
        let message = proto::RetryPolicy { max_attempts: 3, interval_ms: 500, strategy: 1, ..Default::default() };
        assert_eq!(retry_from(&message).unwrap().interval_max_ms, INTERVAL_MAX_MS_DEFAULT);
        assert!(retry_from(&proto::RetryPolicy { strategy: 9, ..message }).is_err());
        assert!(retry_from(&proto::RetryPolicy { max_interval_ms: 1, ..message }).is_err());
    }

    #[test]
    fn a_session_overrides_only_what_it_names() {
        let callback = proto::CallbackConfig { endpoint: "tcp://h:1".into(), ..Default::default() };
        let base = policy_over(None, Some(&callback), None, None).unwrap().unwrap();
        let retry = proto::RetryPolicy { max_attempts: 9, ..Default::default() };
        let over = policy_over(Some(&base), None, Some(&retry), None).unwrap().unwrap();
        assert_eq!(over.callback, base.callback);
        assert_eq!(over.retry.attempts_max, 9);
        assert_eq!(policy_over(None, None, Some(&retry), None).unwrap(), None);
        assert_eq!(callback_to(&base.callback).endpoint, "h:1");
    }

    #[test]
    fn a_copy_over_udp_has_no_envelope() {
        for (url, is_taken) in [("udp://h:1", true), ("udp://h:1#envelope", false), ("http://h/#envelope", true)] {
            assert_eq!(dead_letter_from(&proto::DlqPolicy { destination: url.into() }).is_ok(), is_taken, "{url}");
        }
    }

    #[test]
    fn a_job_comes_back_from_its_task_and_is_always_encoded_alike() {
        let job = || {
            let map = || (0..20).map(|n| (format!("k{n}"), n.to_string())).collect();
            let command = Some(proto::Command { shell: "date".into(), env: map(), ..Default::default() });
            proto::NewJob {
                work: Some(proto::Work { command, ..Default::default() }),
                needs: Some(proto::Resources { cpu_millis: 5, labels: map(), ..Default::default() }),
                headers: Some(proto::Headers {
                    content_type: "text/plain".into(),
                    correlation_id: "order-7".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let task = task_of_job("mail@eu", &proto::NewJob { delay_ms: 9, dedup_key: "k".into(), ..job() });
        assert_eq!((task.delay_ms, task.dedup_key.as_str()), (9, "k"));
        assert_eq!(url_shown(&callback_from(task.callback.as_ref().unwrap()).unwrap()), "queue://mail@eu");
        assert_eq!(task.payload, task_of_job("mail@eu", &job()).payload, "the order of a map must not show");
        let headers = headers_from(task.headers.as_ref()).unwrap();
        assert_eq!(job_in_payload(task.payload, headers.as_deref()).unwrap(), job());
    }
}
