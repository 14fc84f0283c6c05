//! A task as it is registered.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::timetable::Overlap;
use boomerang_wire::proto::{Headers, Task};
use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::policy::{Callback, Retry, dead_letters_to};
use crate::rest::error::Failure;
use crate::rest::json::object_if_any;
use crate::rest::schedules::spec::{Missed, Timetable, short_or_full};
use crate::rest::times::{Instant, Span};

/// A payload, when it is due, and where it goes
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({
    "payload": {"order": 7},
    "delay": "1s",
    "callback": {"url": "http://127.0.0.1:9000/due", "secret": "whsec_c2VjcmV0IG9mIHRoZSBzaG9w"}
}))]
pub(crate) struct NewTask {
    /// What comes back: a text as it is, anything else as JSON. With a `content_type` of JSON, a text is JSON, too
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// The same, of any bytes
    #[schema(content_encoding = "base64")]
    pub payload_base64: Option<String>,
    /// Of the payload; its receiver is told. By itself it is `text/plain; charset=utf-8`, `application/json` or
    /// `application/octet-stream`, by how the payload is given. Neither this nor `correlation_id` is kept by a cluster whose nodes were given
    /// a newer release, before `boomtool cluster upgrade`
    #[schema(max_length = 128)]
    pub content_type: Option<String>,
    /// By which you know what the task belongs to; its receiver is told
    #[schema(max_length = 128)]
    pub correlation_id: Option<String>,
    /// Due so long from now; at once, if nothing says when
    pub delay: Option<Span>,
    /// Due then, instead of `delay`
    pub due: Option<Instant>,
    /// Comes back again and again, so far apart; the first time is one interval from now, unless `delay` or `due` says when
    pub every: Option<Span>,
    /// A cron line of five fields, or six with seconds first, instead of `delay`, `due` and `every`
    #[schema(max_length = 512)]
    pub cron: Option<String>,
    /// The zone of `cron`, like `Europe/Berlin`; UTC by default
    #[schema(max_length = 64)]
    pub zone: Option<String>,
    /// Several lines, exclusions, a spread and more, instead of all other fields that say when it is due
    #[serde(default, deserialize_with = "object_if_any")]
    pub timetable: Option<Box<Timetable>>,
    /// What becomes of due instants at which it could not start; `once` unless it is said
    pub missed: Option<Missed>,
    /// With `missed` of `all`: the latest so many of them; 100 unless it is said
    pub missed_max: Option<u32>,
    /// An occurrence starts even if the one before is still out or being retried
    #[serde(default)]
    pub overlap: bool,
    /// Ends after so many due instants
    #[schema(minimum = 1, format = "uint64")]
    pub count: Option<u64>,
    /// No occurrence is due later
    pub until: Option<Instant>,
    /// Where it goes; what the client is registered with, unless it is said
    pub callback: Option<Callback>,
    /// Default: the client's policy, else the server's (24 hours for a callback, less if it recurs)
    pub retry: Option<Retry>,
    /// A URL that gets a copy when every attempt has failed
    pub dead_letters: Option<String>,
    /// For people, and to find it again; need not be unique
    #[schema(max_length = 128)]
    pub name: Option<String>,
    /// To find it again
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The same key gives the same task, however often it is sent; as the header `Idempotency-Key`
    #[schema(max_length = 256)]
    pub idempotency_key: Option<String>,
    /// How long the key is remembered; a day unless it is said
    pub idempotency_ttl: Option<Span>,
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const OCTETS: &str = "application/octet-stream";

/// `application/json`, or what is made of it, such as `application/cloudevents+json`.
pub(crate) fn is_json(content_type: &str) -> bool {
    let full = content_type.split(';').next().unwrap_or_default().trim();
    full.eq_ignore_ascii_case(JSON) || full.to_ascii_lowercase().ends_with("+json")
}

/// Also `null`, which is something in JSON.
pub(crate) fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

/// The bytes of a payload, and of which type it is by how it is given.
pub(crate) fn payload(
    value: Option<Box<RawValue>>,
    base64: Option<String>,
    content_type: Option<&str>,
) -> Result<(Bytes, &'static str), Failure> {
    match (value, base64) {
        (Some(_), Some(_)) => Err(Failure::invalid("payload, payload_base64: only one of them can be given")),
        (Some(value), None) => match serde_json::from_str::<String>(value.get()) {
            Ok(text) if !content_type.is_some_and(is_json) => Ok((text.into(), TEXT)),
            // As it was written: numbers of any length, and whatever somebody has signed.
            _ => Ok((String::from(Box::<str>::from(value)).into(), JSON)),
        },
        (None, Some(text)) => {
            let bytes = BASE64.decode(text).map_err(|error| Failure::invalid(format!("payload_base64: {error}")))?;
            Ok((bytes.into(), OCTETS))
        }
        (None, None) => Ok((Bytes::new(), "")),
    }
}

impl NewTask {
    /// `traceparent`: that of the request.
    pub fn into_message(self, traceparent: String) -> Result<Task, Failure> {
        let (payload, content_type) = payload(self.payload, self.payload_base64, self.content_type.as_deref())?;
        let (delay, due) = match (self.delay, self.due) {
            (Some(_), Some(_)) => return Err(Failure::invalid("delay, due: only one of them can be given")),
            (None, None) => (self.every, None),
            given => given,
        };
        let every_ms = self.every.map_or(0, |every| every.0);
        let says_more = self.missed.is_some() || self.missed_max.is_some() || self.overlap || self.count.is_some();
        let says_more = says_more || self.until.is_some();
        if says_more && self.every.is_none() && self.cron.is_none() {
            return Err(Failure::invalid(
                "missed, missed_max, overlap, count, until: say more about 'every', which is missing, or about 'cron'",
            ));
        }
        if self.every.is_some_and(|every| every.0 == 0) {
            return Err(Failure::invalid("every: must be longer than nothing"));
        }
        if self.idempotency_ttl.is_some() && self.idempotency_key.is_none() {
            return Err(Failure::invalid("idempotency_ttl: says more about the key, which is missing"));
        }
        let recurrence = proto::Recurrence {
            missed: self.missed.map_or(0, Missed::number),
            missed_max: self.missed_max.unwrap_or(0),
            overlap: self.overlap,
            count: self.count.unwrap_or(0),
            until_ms: self.until.map_or(0, |until| until.0),
        };
        let mut timetable = short_or_full(self.cron, self.zone, self.timetable)?;
        if timetable.is_some() && (delay.is_some() || due.is_some()) {
            return Err(Failure::invalid("delay, due, every: cannot be given with 'cron' or 'timetable'"));
        }
        if says_more {
            let proto::Recurrence { missed, missed_max, overlap, count, until_ms: end_ms } = recurrence;
            let overlap = i32::from(if overlap { Overlap::Allow } else { Overlap::BufferOne });
            timetable = timetable.map(|line| proto::Timetable { missed, missed_max, overlap, count, end_ms, ..line });
        }
        Ok(Task {
            payload,
            delay_ms: delay.map_or(0, |delay| delay.0),
            // 0 would mean that it is not given.
            due_ms: due.map_or(0, |due| due.0.max(1)),
            repeat_interval_ms: every_ms,
            recurrence: self.every.map(|_| recurrence),
            timetable: timetable.map(Box::new),
            dedup_key: self.idempotency_key.unwrap_or_default(),
            dedup_ttl_ms: self.idempotency_ttl.map_or(0, |ttl| ttl.0),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            retry: self.retry.map(|retry| retry.into_message_for(self.callback.as_ref())).transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
            dlq: dead_letters_to(self.dead_letters),
            origin: None,
            schedule: false,
            headers: Some(Headers {
                content_type: self.content_type.unwrap_or_else(|| content_type.to_owned()),
                correlation_id: self.correlation_id.unwrap_or_default(),
                traceparent,
            }),
        })
    }
}
