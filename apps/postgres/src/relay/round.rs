//! A *round* sends the outbox rows of one claim to the cluster, and decides the outcome of each. No
//! two of the rows share a key, so they may be applied in any order. The claim leases the rows for
//! [`LEASE`], after which another relay may send them.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::time_format::{format_duration, parse_duration};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::Instant;

use super::Settings;
use super::outbox::{LEASE, Outcome, Row, RowOutcome};
use super::request::{self, Create, IDEMPOTENCY_TTL, Request, Resource, encode};
use crate::api::{Api, Content, Problem, ServerIndex};

/// A round starts a request only if it would time out within the lease.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUESTS_MAX: usize = 32;
/// Bytes reserved for the JSON around the items of a batch.
const BATCH_ENVELOPE_BYTES: usize = 256;
const DETAIL_CHARS_MAX: usize = 1000;

#[derive(Default)]
pub struct Report {
    pub outcomes: Vec<RowOutcome>,
    /// The node did not respond, or rejected the API key.
    pub is_outage: bool,
    pub is_overloaded: bool,
}

pub struct Round<'a> {
    api: &'a Api,
    server: ServerIndex,
    settings: Settings,
    /// No later than the start of the lease.
    started: Instant,
    report: Mutex<Report>,
}

/// Why a request, or one item of a batch, did not succeed.
#[derive(Clone)]
enum Failure {
    /// Sending it again would not help.
    Invalid {
        code: String,
        detail: String,
    },
    Transient {
        detail: String,
        maybe_applied: bool,
    },
}

type Item = (Row, Create);

#[derive(Deserialize)]
struct BatchResponse {
    results: Vec<ItemResult>,
}

#[derive(Deserialize)]
struct ItemResult {
    problem: Option<Problem>,
}

/// A task, job or run.
#[derive(Deserialize)]
struct Stored {
    #[serde(rename = "id")]
    _id: IgnoredAny,
}

#[derive(Deserialize)]
struct Queue {
    settings: QueueSettings,
}

#[derive(Deserialize)]
struct QueueSettings {
    keep: String,
}

impl<'a> Round<'a> {
    pub fn new(api: &'a Api, settings: Settings, started: Instant) -> Self {
        Self { api, server: api.current_server(), settings, started, report: Mutex::default() }
    }

    pub async fn send(self, rows: Vec<Row>) -> Report {
        let mut in_flight = FuturesUnordered::new();
        for call in self.plan(rows) {
            if in_flight.len() == REQUESTS_MAX {
                in_flight.next().await;
            }
            in_flight.push(call);
        }
        while in_flight.next().await.is_some() {}
        drop(in_flight);
        self.report.into_inner()
    }

    /// Groups the rows into requests of at most `--frame-max` bytes. Invalid rows fail at once.
    fn plan(&self, rows: Vec<Row>) -> Vec<BoxFuture<'_, ()>> {
        let frame_max = self.settings.frame_max as usize;
        let mut calls = Vec::new();
        // For each resource and queue, the batch that is being filled and its size in bytes.
        let mut batches = BTreeMap::<(Resource, String), (Vec<Item>, usize)>::new();
        for mut row in rows {
            let too_large = || {
                format!(
                    "the request exceeds the relay's --frame-max of {frame_max} bytes; make the \
                     payload smaller"
                )
            };
            let json = row.request.take().ok_or_else(too_large);
            match json.and_then(|json| request::build(&row, &json)) {
                Err(detail) => self.record(&row, Err(invalid("invalid_request", &detail))),
                Ok(Request::Cancel { path }) => calls.push(self.cancel(row, path).boxed()),
                Ok(Request::Create(create)) if create.body.len() > frame_max => {
                    self.record(&row, Err(invalid("invalid_request", &too_large())));
                }
                // Runs have no batch endpoint.
                Ok(Request::Create(create)) if create.resource == Resource::Run => {
                    calls.push(self.create(vec![(row, create)]).boxed());
                }
                Ok(Request::Create(create)) => {
                    let (batch, bytes) =
                        batches.entry((create.resource, create.queue.clone())).or_default();
                    let item_bytes = create.body.len() + 1;
                    if !batch.is_empty() && *bytes + item_bytes + BATCH_ENVELOPE_BYTES > frame_max {
                        calls.push(self.create(std::mem::take(batch)).boxed());
                        *bytes = 0;
                    }
                    *bytes += item_bytes;
                    batch.push((row, create));
                }
            }
        }
        // Batches go first, so that slow single requests cannot use up their time.
        let batches = batches.into_values().map(|(batch, _)| self.create(batch).boxed());
        batches.chain(calls).collect()
    }

    /// One invalid item can make a whole batch fail. Such a batch is split until the item is alone.
    async fn create(&self, mut items: Vec<Item>) {
        self.remove_expired(&mut items).await;
        if items.is_empty() {
            return;
        }
        let mut parts = vec![items.as_slice()];
        while let Some(part) = parts.pop() {
            let results = match self.post(part).await {
                Ok(results) => results,
                Err(Failure::Invalid { .. }) if part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                    continue;
                }
                Err(failure) => vec![Err(failure); part.len()],
            };
            for ((row, create), result) in part.iter().zip(results) {
                let is_repeat = matches!(&result, Err(Failure::Invalid { code, detail })
                    if create.conflict_is_repeat
                        && create.resource == Resource::Task
                        && code == "conflict"
                        && detail.starts_with("idempotency_key:"));
                self.record(row, if is_repeat { Ok(()) } else { result }.map(|()| Outcome::Done));
            }
        }
    }

    /// Returns one result for each of `items`, which have the same resource and queue.
    async fn post(&self, items: &[Item]) -> Result<Vec<Result<(), Failure>>, Failure> {
        let first = &items[0].1;
        let plural = first.resource.plural();
        if items.len() == 1 {
            let path = format!("/v1/{plural}");
            self.call::<Stored>(Method::POST, &path, Content::Json(first.body.clone())).await?;
            return Ok(vec![Ok(())]);
        }
        let queue = match first.resource {
            Resource::Job => format!(r#""queue":{},"#, serde_json::json!(first.queue)),
            Resource::Task | Resource::Run => String::new(),
        };
        let bodies: Vec<&str> = items.iter().map(|(_, create)| create.body.as_str()).collect();
        let body = format!(r#"{{{queue}"{plural}":[{}]}}"#, bodies.join(","));
        let path = format!("/v1/{plural}/batch");
        let BatchResponse { results } = self.call(Method::POST, &path, Content::Json(body)).await?;
        if results.len() != items.len() {
            return Err(self.outage("the batch response has the wrong length", true));
        }
        let check = |result: ItemResult| match result.problem {
            Some(problem) => Err(self.rejected(&problem)),
            None => Ok(()),
        };
        Ok(results.into_iter().map(check).collect())
    }

    /// Removes the rows that are unsafe to send again, and records their outcomes. A row is unsafe
    /// if an earlier attempt may have taken effect, and its idempotency key may be forgotten by
    /// the end of the lease.
    async fn remove_expired(&self, items: &mut Vec<Item>) {
        let is_old = |(row, create): &&Item| may_outlive(row, create.remembered_for);
        let Some((_, old)) = items.iter().find(is_old) else { return };
        let retention = match old.resource {
            Resource::Job => self.retention(&old.queue).await,
            Resource::Task | Resource::Run => Ok(Duration::ZERO),
        };
        items.retain(|(row, create)| {
            let failure = match &retention {
                _ if !may_outlive(row, create.remembered_for) => return true,
                Ok(retention) if !may_outlive(row, *retention) => return true,
                Ok(retention) => outcome_unknown(create.remembered_for.max(*retention)),
                Err(failure) => failure.clone(),
            };
            self.record(row, Err(failure));
            false
        });
    }

    /// How long `queue` retains a finished job, and with it the job's idempotency key.
    async fn retention(&self, queue: &str) -> Result<Duration, Failure> {
        match self.call(Method::GET, &format!("/v1/queues/{}", encode(queue)), Content::None).await
        {
            Ok(Queue { settings }) => Ok(parse_duration(&settings.keep).unwrap_or_default()),
            // The first job creates its queue, so no earlier attempt has taken effect.
            Err(Failure::Invalid { code, .. }) if code == "not_found" => Ok(Duration::MAX),
            Err(failure) => Err(failure),
        }
    }

    /// The idempotency key makes the cluster remember which item the row has found, if any.
    async fn cancel(&self, row: Row, path: String) {
        if may_outlive(&row, IDEMPOTENCY_TTL) {
            return self.record(&row, Err(outcome_unknown(IDEMPOTENCY_TTL)));
        }
        let key = format!("outbox-{}", row.id);
        let result = self.call(Method::POST, &path, Content::IdempotencyKey(key)).await;
        let result = result.map(|IgnoredAny| Outcome::Done);
        let is_nothing_to_cancel = matches!(&result, Err(Failure::Invalid { code, .. })
            if code == "not_found" || code == "too_late");
        if matches!(&result, Err(Failure::Invalid { code, .. }) if code == "not_found") {
            // Keys belong to one client, so the application may have created the work itself.
            tracing::warn!(seq = row.seq, "cancellation matched no key of the relay's client");
        }
        self.record(&row, if is_nothing_to_cancel { Ok(Outcome::Done) } else { result });
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        content: Content,
    ) -> Result<T, Failure> {
        if self.report.lock().is_outage {
            return Err(transient("not sent, because the cluster is unavailable", false));
        }
        if self.started.elapsed() + REQUEST_TIMEOUT > LEASE {
            return Err(transient("not sent, because earlier requests took too long", false));
        }
        let is_cancel = matches!(content, Content::IdempotencyKey(_));
        let response =
            self.api.send_once(self.server, method, path, content, REQUEST_TIMEOUT).await;
        let response = response.map_err(|error| self.outage(&error.text, error.was_sent))?;
        let status = response.status;
        if status.is_success() {
            return response.json().map_err(|error| self.outage(&error.to_string(), true));
        }
        let problem = response.problem();
        Err(match status {
            StatusCode::PAYLOAD_TOO_LARGE if problem.code.is_empty() => {
                invalid("invalid_request", "a proxy rejected the request as too large")
            }
            // A proxy may refuse a key in a path, such as one that looks like a path traversal.
            StatusCode::BAD_REQUEST if problem.code.is_empty() && is_cancel => {
                match check_access(self.api, self.server).await {
                    Ok(()) => invalid("invalid_request", "a proxy rejected the key"),
                    Err(error) => self.outage(&error, false),
                }
            }
            _ if problem.code.is_empty() => {
                self.outage(&format!("a proxy responded {status}"), !status.is_client_error())
            }
            StatusCode::UNAUTHORIZED => self.outage(&problem.detail, false),
            // The row is at fault only if the client may still create work in general.
            StatusCode::FORBIDDEN => match check_access(self.api, self.server).await {
                Ok(()) => self.rejected(&problem),
                Err(error) => self.outage(&error, false),
            },
            _ => self.rejected(&problem),
        })
    }

    fn rejected(&self, Problem { code, detail }: &Problem) -> Failure {
        let maybe_applied = match code.as_str() {
            "invalid_request" | "unauthorized" | "not_found" | "conflict" | "too_late" => {
                return invalid(code, detail);
            }
            "limit_reached" => false,
            "overloaded" => {
                self.report.lock().is_overloaded = true;
                false
            }
            // The node may be cut off from the others.
            other => {
                self.api.avoid(self.server);
                !matches!(other, "not_leader" | "session_expired")
            }
        };
        transient(&format!("{code}: {detail}"), maybe_applied)
    }

    fn outage(&self, detail: &str, maybe_applied: bool) -> Failure {
        self.report.lock().is_outage = true;
        self.api.avoid(self.server);
        transient(detail, maybe_applied)
    }

    fn record(&self, row: &Row, result: Result<Outcome, Failure>) {
        let (outcome, maybe_applied) = match result {
            Ok(outcome) => (outcome, false),
            Err(Failure::Invalid { code, detail }) => (Outcome::Failed { code, detail }, false),
            Err(Failure::Transient { detail, maybe_applied }) => {
                (Outcome::Retry { detail }, maybe_applied)
            }
        };
        let maybe_applied = maybe_applied || row.resend_age.is_some();
        self.report.lock().outcomes.push(RowOutcome {
            seq: row.seq,
            id: row.id.clone(),
            maybe_applied,
            outcome,
        });
    }
}

/// Checks that the node responds, and that the API key may create work. Otherwise the next request
/// goes to another node.
pub async fn check_access(api: &Api, server: ServerIndex) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Session {
        client: String,
        rights: Rights,
    }
    #[derive(Deserialize)]
    struct Rights {
        create: bool,
    }
    let response =
        api.send_once(server, Method::GET, "/v1/session", Content::None, REQUEST_TIMEOUT).await;
    let error = match response.map(|response| response.json::<Session>()) {
        Ok(Ok(session)) if session.rights.create => return Ok(()),
        Ok(Ok(Session { client, .. })) => {
            format!("the client '{client}' may not create work; give it the role 'producer'")
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.text,
    };
    api.avoid(server);
    Err(error)
}

/// Whether an earlier attempt may have taken effect more than `limit` before the end of the lease.
fn may_outlive(row: &Row, limit: Duration) -> bool {
    row.resend_age.is_some_and(|age| age + LEASE > limit)
}

fn invalid(code: &str, detail: &str) -> Failure {
    Failure::Invalid { code: code.to_owned(), detail: storable(detail) }
}

fn outcome_unknown(remembered_for: Duration) -> Failure {
    let detail = format!(
        "an earlier attempt may have taken effect, and the cluster may forget its idempotency key \
         after {}; delete this row if the work was done, and resubmit it otherwise",
        format_duration(remembered_for.as_millis().try_into().unwrap_or(u64::MAX))
    );
    invalid("outcome_unknown", &detail)
}

fn transient(detail: &str, maybe_applied: bool) -> Failure {
    Failure::Transient { detail: storable(detail), maybe_applied }
}

/// PostgreSQL rejects text with a NUL character, which would fail the whole round.
fn storable(detail: &str) -> String {
    detail.chars().filter(|char| *char != '\0').take(DETAIL_CHARS_MAX).collect()
}
