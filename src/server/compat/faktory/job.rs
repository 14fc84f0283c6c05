//! Converts between Faktory jobs and Boomerang jobs. Arguments stay raw JSON, so numbers are never
//! rounded.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::time_format::{format_instant, parse_instant};
use boomerang_core::{Headers, InstantMs, Invalid};
use boomerang_service::DISCARD_LABEL;
use boomerang_service::problem::Problem;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

pub(super) const DEFAULT_QUEUE: &str = "default";
/// Content type of a payload that is a [`Body`].
const CONTENT_TYPE: &str = "application/vnd.faktory+json";
const DAY_SECONDS: u64 = 24 * 3_600;
const RESERVE_DEFAULT_SECONDS: u64 = 1_800;
const RETRIES_DEFAULT: i64 = 25;
const RETRIES_MAX: i64 = 999;
const PRIORITY_DEFAULT: u32 = 5;
/// Keys of `custom` that request Faktory Enterprise features. A job with one of these keys is
/// rejected, because ignoring the key would silently break a guarantee that the producer relies on.
const ENTERPRISE_KEYS: [&str; 3] = ["bid", "unique_for", "expires_at"];

type Custom = BTreeMap<String, Box<RawValue>>;

/// A job as sent by a producer.
#[derive(Debug, Deserialize)]
pub(super) struct PushedJob {
    pub jid: String,
    jobtype: Option<String>,
    args: Option<Box<RawValue>>,
    queue: Option<String>,
    priority: Option<u32>,
    reserve_for: Option<u64>,
    at: Option<String>,
    retry: Option<i64>,
    backtrace: Option<u32>,
    custom: Option<Custom>,
}

/// The stored payload of a pushed job: the fields that only the Faktory worker needs.
#[derive(Serialize, Deserialize)]
struct Body {
    args: Box<RawValue>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    custom: Custom,
    #[serde(skip_serializing_if = "Option::is_none")]
    backtrace: Option<u32>,
}

/// A job as returned to a worker.
#[derive(Serialize)]
struct FetchedJob<'a> {
    jid: &'a str,
    jobtype: &'a str,
    queue: &'a str,
    priority: u32,
    reserve_for: u64,
    retry: u32,
    created_at: String,
    enqueued_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Value>,
    #[serde(flatten)]
    body: Body,
}

/// The error for an unsupported Faktory Enterprise feature.
pub(super) fn enterprise_only(feature: &str) -> Problem {
    Problem::malformed(format!("{feature} is a Faktory Enterprise feature and is not supported"))
}

impl PushedJob {
    pub fn queue(&self) -> &str {
        self.queue.as_deref().filter(|queue| !queue.is_empty()).unwrap_or(DEFAULT_QUEUE)
    }

    /// Converts to a Boomerang job for a queue that has `priorities` priority levels.
    pub fn translate(self, priorities: u8, now_ms: InstantMs) -> Result<proto::NewJob, Problem> {
        let jobtype = self.jobtype.unwrap_or_default();
        if self.jid.is_empty() || jobtype.is_empty() {
            return Err(Invalid::among(&["jid", "jobtype"], "both are required").into());
        }
        let args = self
            .args
            .filter(|args| is_array(args))
            .ok_or_else(|| Problem::invalid("args", "must be an array"))?;
        let custom = self.custom.unwrap_or_default();
        if let Some(key) = ENTERPRISE_KEYS
            .iter()
            .find(|key| custom.get(**key).is_some_and(|value| value.get() != "null"))
        {
            return Err(enterprise_only(&format!("custom.{key}")));
        }
        let at = self.at.as_deref().filter(|at| !at.is_empty()).map(parse_instant).transpose();
        let at_ms = at.map_err(|error| Problem::invalid("at", error))?;
        let reserve_for =
            self.reserve_for.filter(|seconds| *seconds > 0).unwrap_or(RESERVE_DEFAULT_SECONDS);
        let priority = self.priority.filter(|priority| *priority > 0).unwrap_or(PRIORITY_DEFAULT);
        let headers = headers(&custom);
        let payload = serde_json::to_vec(&Body { args, custom, backtrace: self.backtrace })
            .expect("all map keys are strings");
        let discard =
            (self.retry == Some(0)).then(|| (DISCARD_LABEL.to_owned(), "true".to_owned()));
        Ok(proto::NewJob {
            name: jobtype.clone(),
            labels: discard.into_iter().collect(),
            input: Some(proto::JobInput {
                payload: payload.into(),
                handler: jobtype,
                ..Default::default()
            }),
            due_ms: at_ms.filter(|at_ms| *at_ms > now_ms).unwrap_or(0),
            priority: priority.min(u32::from(priorities) - 1),
            retry: Some(proto::RetryPolicy {
                max_attempts: self.retry.unwrap_or(RETRIES_DEFAULT).clamp(0, RETRIES_MAX) as u32
                    + 1,
                strategy: proto::retry_policy::Strategy::Exponential.into(),
                interval_ms: 15_000,
                max_interval_ms: DAY_SECONDS * 1_000,
                jitter_percent: 50,
            }),
            lease_ms: reserve_for.min(DAY_SECONDS) * 1_000,
            idempotency_key: self.jid,
            headers: Some(headers),
            ..Default::default()
        })
    }
}

/// Derives the job's headers from `custom`. The producer may put anything in `custom`, so values
/// that are not valid headers are ignored.
fn headers(custom: &Custom) -> proto::Headers {
    let text = |key: &str| serde_json::from_str::<String>(custom.get(key)?.get()).ok();
    proto::Headers {
        content_type: CONTENT_TYPE.to_owned(),
        correlation_id: text("correlation_id")
            .filter(|id| Headers::new("", id, "").is_ok())
            .unwrap_or_default(),
        traceparent: text("traceparent")
            .filter(|parent| Headers::new("", "", parent).is_ok())
            .unwrap_or_default(),
    }
}

fn is_array(json: &RawValue) -> bool {
    json.get().starts_with('[')
}

fn was_pushed(job: &proto::Job) -> bool {
    job.headers.as_ref().is_some_and(|headers| headers.content_type == CONTENT_TYPE)
}

/// The `jid` that Faktory workers see. A pushed job stores its `jid` as its idempotency key. For
/// any other job, the `jid` is the job ID. Its idempotency key would not work: that key is unique
/// only within one queue, and a `jid` must be unique across queues.
pub(super) fn jid(job: &proto::Job) -> &str {
    if was_pushed(job) && !job.idempotency_key.is_empty() {
        &job.idempotency_key
    } else {
        &job.job_id
    }
}

/// Encodes a claimed job as the JSON reply to `FETCH`. Returns `None` if the job has no handler,
/// because a Faktory worker cannot run it.
pub(super) fn encode_fetched(job: &proto::Job) -> Option<String> {
    let input = job.input.as_ref().filter(|input| !input.handler.is_empty())?;
    let pushed_body =
        if was_pushed(job) { serde_json::from_slice::<Body>(&input.payload).ok() } else { None };
    let fetched = FetchedJob {
        jid: jid(job),
        jobtype: &input.handler,
        queue: &job.queue,
        priority: job.priority.clamp(1, 9),
        reserve_for: job.lease_ms / 1_000,
        retry: job.attempts_max.saturating_sub(1),
        created_at: format_instant(job.created_ms),
        enqueued_at: format_instant(job.due_ms),
        failure: failure(job),
        body: pushed_body
            .filter(|body| is_array(&body.args))
            .unwrap_or_else(|| native_body(job, &input.payload)),
    };
    Some(serde_json::to_string(&fetched).expect("all map keys are strings"))
}

/// Builds the body of a job that was not submitted with `PUSH`. A JSON array payload becomes the
/// argument list. Any other non-empty payload becomes the only argument.
fn native_body(job: &proto::Job, payload: &[u8]) -> Body {
    let args =
        match (serde_json::from_slice::<Box<RawValue>>(payload), std::str::from_utf8(payload)) {
            (Ok(json), _) if is_array(&json) => json,
            (Ok(json), _) => raw(&[json]),
            (_, Ok("")) => raw(&json!([])),
            (_, Ok(text)) => raw(&[text]),
            _ => raw(&[BASE64.encode(payload)]),
        };
    let proto::Headers { correlation_id, traceparent, .. } =
        job.headers.clone().unwrap_or_default();
    let custom = [("correlation_id", correlation_id), ("traceparent", traceparent)].into_iter();
    let custom =
        custom.filter(|(_, text)| !text.is_empty()).map(|(key, text)| (key.to_owned(), raw(&text)));
    Body { args, custom: custom.collect(), backtrace: None }
}

fn raw(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).expect("strings and arrays always serialize")
}

/// Describes the previous attempt's failure. `None` on the first attempt.
fn failure(job: &proto::Job) -> Option<Value> {
    // Attempt 2 is the first retry, which Faktory counts as 0.
    let retry_count = job.attempt.checked_sub(2)?;
    let previous = job.attempts.iter().find(|earlier| earlier.attempt < job.attempt);
    let error = previous.map_or("", |previous| previous.error.as_str());
    let (errtype, message) = error.split_once(": ").unwrap_or(("unknown", error));
    Some(json!({
        "retry_count": retry_count,
        "remaining": job.attempts_max.saturating_sub(job.attempt - 1),
        "failed_at": format_instant(previous.map_or(job.due_ms, |previous| previous.ended_ms)),
        "errtype": errtype,
        "message": message,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(fields: &str) -> Result<proto::NewJob, Problem> {
        let json = format!(r#"{{"jid":"j","jobtype":"Mail",{fields}}}"#);
        serde_json::from_str::<PushedJob>(&json).unwrap().translate(8, 5_000)
    }

    #[test]
    fn translates_job_options() {
        for (options, expected) in [
            // Expected: (due time, lease, attempts, priority).
            (r#""at":"","custom":null,"reserve_for":0"#, (0, 1_800_000, 26, 5)),
            (
                r#""at":"1970-01-01T00:00:06Z","reserve_for":60,"retry":0,"priority":1"#,
                (6_000, 60_000, 1, 1),
            ),
            (r#""at":"1970-01-01T00:00:04Z","retry":-1"#, (0, 1_800_000, 1, 5)),
            (
                r#""reserve_for":18446744073709551615,"retry":5000,"priority":9"#,
                (0, 86_400_000, 1_000, 7),
            ),
        ] {
            let job = translated(&format!(r#""args":[],{options}"#)).unwrap();
            assert_eq!(
                (job.due_ms, job.lease_ms, job.retry.unwrap().max_attempts, job.priority),
                expected,
                "{options}"
            );
        }
        for (fields, expected) in [
            (r#""args":{}"#, "args:"),
            (r#""args":[],"at":"soon""#, "at:"),
            (
                r#""args":[],"custom":{"unique_for":60}"#,
                "custom.unique_for is a Faktory Enterprise feature",
            ),
        ] {
            let text = translated(fields).unwrap_err().text;
            assert!(text.starts_with(expected), "{fields}: {text}");
        }
    }

    #[test]
    fn only_job_with_zero_retries_is_discarded() {
        for retry in [-1, 0, 1] {
            let job = translated(&format!(r#""args":[],"retry":{retry}"#)).unwrap();
            assert_eq!(job.labels.contains_key(DISCARD_LABEL), retry == 0, "{retry}");
        }
    }

    #[test]
    fn numbers_round_trip_exactly() {
        let fields = r#""args":[123456789012345678901234567890,1.0],"custom":{"correlation_id":"c","traceparent":"no"}"#;
        let proto::NewJob { input, headers, idempotency_key, .. } = translated(fields).unwrap();
        assert_eq!(
            headers.as_ref().map(|stored| (&*stored.correlation_id, &*stored.traceparent)),
            Some(("c", ""))
        );
        let json =
            encode_fetched(&proto::Job { input, headers, idempotency_key, ..Default::default() })
                .unwrap();
        assert!(
            json.starts_with(r#"{"jid":"j","jobtype":"Mail""#) && json.contains(fields),
            "{json}"
        );
    }

    #[test]
    fn any_payload_converts_to_arguments() {
        for (payload, args) in [
            (&b" [1,2]"[..], "[1,2]"),
            (b"{\"a\":1}", "[{\"a\":1}]"),
            (b"", "[]"),
            (b"hello", "[\"hello\"]"),
            (b"\xff", "[\"/w==\"]"),
        ] {
            assert_eq!(native_body(&proto::Job::default(), payload).args.get(), args);
        }
    }
}
