//! Turns an outbox row into a REST request. The result depends only on the row, because the cluster
//! recognizes a repeated task by its content. Validation is left to the SQL functions and
//! the cluster.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use boomerang_core::Slot;
use boomerang_core::time_format::parse_duration;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::value::RawValue;

use super::outbox::Row;

/// More than any valid key and name need, and less than proxies accept.
const CANCEL_PATH_BYTES_MAX: usize = 4096;
/// The default `idempotency_ttl` of a task, and that of a cancel. Runs are retained for longer.
pub const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3600);
/// The lowest `keep` that a queue can have.
const JOB_RETENTION_MIN: Duration = Duration::from_secs(60);
/// More than any node allows. A longer delay is left for the node to reject.
const DELAY_MAX: Duration = Duration::from_secs(1000 * 366 * 24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Task,
    Job,
    Run,
}

impl Resource {
    /// The name in paths, and of the array in a batch request.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Task => "tasks",
            Self::Job => "jobs",
            Self::Run => "runs",
        }
    }
}

pub enum Request {
    Create(Create),
    Cancel { path: String },
}

pub struct Create {
    pub resource: Resource,
    /// Empty unless this is a job.
    pub queue: String,
    pub body: String,
    /// How long the cluster remembers the idempotency key, at least. A queue may do so for longer.
    pub remembered_for: Duration,
    /// A conflict on the idempotency key means that the work already exists. That is so if the key
    /// was derived from the row's ID, or if `due` was computed, which differs between two calls.
    pub conflict_is_repeat: bool,
}

/// The values stay unparsed, so a payload is passed on unchanged.
type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

pub fn build(row: &Row, json: &str) -> Result<Request, String> {
    // The JSON is a valid object, so this fails only if a name has an escape sequence.
    let fields: Fields<'_> =
        serde_json::from_str(json).map_err(|error| format!("unknown field: {error}"))?;
    let create = |resource| Request::Create(create(row, resource, &fields, json.len()));
    let cancel = |resource: Resource, scope: Option<&str>| {
        let value = |name| encode(&text(&fields, name).unwrap_or_default());
        let query = scope.map(|name| format!("?{name}={}", value(name))).unwrap_or_default();
        let path = format!("/v1/{}/key:{}/cancel{query}", resource.plural(), value("key"));
        match path.len() <= CANCEL_PATH_BYTES_MAX {
            true => Ok(Request::Cancel { path }),
            false => Err("the key, queue or workflow name is too long".to_owned()),
        }
    };
    Ok(match row.operation.as_str() {
        "create_task" => create(Resource::Task),
        "create_job" => create(Resource::Job),
        "start_workflow" => create(Resource::Run),
        "cancel_task" => cancel(Resource::Task, None)?,
        "cancel_job" => cancel(Resource::Job, Some("queue"))?,
        "cancel_run" => cancel(Resource::Run, Some("workflow"))?,
        other => return Err(format!("unknown operation '{other}'; upgrade the relay")),
    })
}

fn create(row: &Row, resource: Resource, fields: &Fields<'_>, json_bytes: usize) -> Create {
    let is_set = |name| fields.get(name).is_some_and(|value| value.get() != "null");
    let duration = |name| parse_duration(&text(fields, name)?).ok();

    // Turn a delay into a due time, so that it counts from the row's creation.
    // Without a due time, a recurring task is first due after one interval.
    let delay = duration(if is_set("delay") { "delay" } else { "every" });
    let due = delay.filter(|delay| !is_set("due") && *delay < DELAY_MAX);
    let due = due.map(|delay| u128::from(row.created_ms) + delay.as_millis());
    let has_user_key = is_set("idempotency_key") && fields["idempotency_key"].get() != r#""""#;

    let (queue, remembered_for) = match resource {
        Resource::Task => {
            let ttl = duration("idempotency_ttl").filter(|ttl| !ttl.is_zero());
            (String::new(), ttl.unwrap_or(IDEMPOTENCY_TTL))
        }
        Resource::Job => (text(fields, "queue").unwrap_or("default".into()), JOB_RETENTION_MIN),
        Resource::Run => (String::new(), IDEMPOTENCY_TTL),
    };

    let mut body = String::with_capacity(json_bytes + 100);
    body.push('{');
    if let Some(due) = due {
        let _ = write!(body, r#""due":{due},"#);
    }
    if !has_user_key {
        let key = Slot::for_time(row.created_ms).idempotency_key(format_args!("outbox-{}", row.id));
        body.extend([r#""idempotency_key":""#, &key, r#"","#]);
    }
    for (&name, value) in fields {
        match name {
            "delay" | "due" if due.is_some() => {}
            "idempotency_key" if !has_user_key => {}
            _ => body.extend(["\"", name, "\":", value.get(), ","]),
        }
    }
    // The last comma. There is one, because the body has an idempotency key.
    body.pop();
    body.push('}');
    let conflict_is_repeat = !has_user_key || due.is_some();
    Create { resource, queue, body, remembered_for, conflict_is_repeat }
}

fn text(fields: &Fields<'_>, name: &str) -> Option<String> {
    serde_json::from_str(fields.get(name)?.get()).ok()
}

pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(operation: &str, json: &str) -> Request {
        let row = Row {
            seq: 1,
            id: "7".into(),
            operation: operation.into(),
            request: None,
            created_ms: 1_000_000,
            resend_age: None,
        };
        build(&row, json).unwrap()
    }

    #[test]
    fn adds_only_the_due_time_and_the_idempotency_key() {
        for (json, expected) in [
            (r#"{"payload": [1.10, 2]}"#, r#"{KEY,"payload":[1.10, 2]}"#),
            (r#"{"delay": "2s"}"#, r#"{"due":1002000,KEY}"#),
            (r#"{"delay": "2s", "due": null}"#, r#"{"due":1002000,KEY}"#),
            (r#"{"every": "3s"}"#, r#"{"due":1003000,KEY,"every":"3s"}"#),
            (r#"{"every": "3s", "due": 5}"#, r#"{KEY,"due":5,"every":"3s"}"#),
            (r#"{"idempotency_key": "mine"}"#, r#"{"idempotency_key":"mine"}"#),
            (r#"{"idempotency_key": ""}"#, "{KEY}"),
            (r#"{"idempotency_key": null}"#, "{KEY}"),
            // The cluster rejects these.
            (r#"{"idempotency_key": 5}"#, r#"{"idempotency_key":5}"#),
            (r#"{"delay": "2s", "due": 5}"#, r#"{KEY,"delay":"2s","due":5}"#),
            (r#"{"delay": 2, "every": "3s"}"#, r#"{KEY,"delay":2,"every":"3s"}"#),
            (r#"{"delay": "9999999w"}"#, r#"{KEY,"delay":"9999999w"}"#),
        ] {
            let Request::Create(create) = request("create_task", json) else { panic!("{json}") };
            let key = r#""idempotency_key":"~2784~outbox-7""#;
            assert_eq!(create.body, expected.replace("KEY", key));
        }
    }

    #[test]
    fn key_cannot_change_the_path_or_the_query() {
        let json = r#"{"key": "../a?b", "queue": "q&namespace=x"}"#;
        let Request::Cancel { path } = request("cancel_job", json) else { panic!() };
        assert_eq!(path, "/v1/jobs/key:%2E%2E%2Fa%3Fb/cancel?queue=q%26namespace%3Dx");
    }
}
