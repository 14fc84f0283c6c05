//! The `export` command, which copies a namespace's history feed into tables.
//!
//! One statement stores a page and moves the cursor, provided that the stored cursor is still the
//! one that the exporter last saw. So each record is stored once, however many exporters run and
//! wherever they are killed. No lock is held between statements, so an exporter that hangs does not
//! block the others. The statements are unnamed and rely on no session state, which suits a
//! connection pooler.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::api::Response;
use crate::error::{Error, Result};
use crate::service::{self, Backoff, Service, ServiceFlags};

/// The pause after reaching the end of the feed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an empty page is stored, which updates `complete_until` and tests the connection.
const IDLE_STORE_INTERVAL: Duration = Duration::from_secs(5);

/// For each kind of record, its table and the columns that it has besides [`COMMON_COLUMNS`].
const TABLES: [(&str, &str, &str); 6] = [
    ("task", "history_tasks", "task_id, occurrence, count, recurring, error_class, http_status"),
    ("task_attempt", "history_task_attempts", "task_id, occurrence, error_class, http_status"),
    (
        "dead_letter",
        "history_dead_letters",
        "dead_letter_id, task_id, job_id, occurrence, error_class, http_status",
    ),
    ("job", "history_jobs", JOB_COLUMNS),
    ("job_attempt", "history_job_attempts", JOB_COLUMNS),
    ("run", "history_runs", "run_id, workflow, workflow_version"),
];
const COMMON_COLUMNS: &str =
    "id, client, name, key, labels, outcome, attempt, created, due, started, finished, error";
const JOB_COLUMNS: &str = "job_id, queue, priority, task_id, run_id, worker, exit_code";

/// Copy finished tasks, jobs, attempts, runs and dead letters into tables for SQL reporting
#[derive(clap::Args)]
#[command(after_help = "\
Exports one namespace, whose history feed must be enabled. The API key needs the viewer role.
Several exporters may run at once.

Examples:
  boomtool namespace add default --history-feed 24h
  boomerang postgres export --url postgres://export@db.example.com/reports --token-file export.key")]
pub struct Flags {
    #[command(flatten)]
    service: ServiceFlags,
}

/// Records stay untyped, because PostgreSQL maps their fields to columns.
#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    records: Vec<Map<String, Value>>,
    #[serde(default)]
    gaps: Vec<Gap>,
    cursor: String,
    more: bool,
    enabled: bool,
    backlog: i64,
    lag_ms: u64,
}

/// A period whose records are missing from the feed.
#[derive(Deserialize, Serialize)]
struct Gap {
    id: String,
    shard: u32,
    reason: String,
    count: Option<u64>,
    from: String,
    until: String,
}

pub async fn run(flags: Flags) -> Result<()> {
    let mut registry = service::registry();
    let metrics = Metrics::register(&mut registry);
    let service = Service::start(flags.service, registry).await?;
    let namespace = find_namespace(&service).await?;
    tracing::info!(namespace, "exporting history");
    let mut exporter =
        Exporter { service: &service, namespace, metrics, has_read: false, is_enabled: true };
    service.reconnect(async |connection| exporter.export(&connection.client).await).await
}

/// Without `--namespace`, the namespace depends on the API key.
async fn find_namespace(service: &Service) -> Result<String> {
    #[derive(Deserialize)]
    struct Session {
        namespace: String,
    }
    let mut backoff = Backoff::default();
    loop {
        let response = service.api.send(Method::GET, "/v1/session", |request| request).await;
        let error = match response.and_then(|response| parse_at_startup::<Session>(&response)) {
            Ok(Session { namespace }) if !namespace.is_empty() => return Ok(namespace),
            Ok(_) => Error::Transient("the node does not know the namespace yet".into()),
            Err(error) => error,
        };
        service.retry_after(error, &mut backoff).await?;
    }
}

/// Like [`Response::json`], but at startup a rejection means that a setting is wrong.
fn parse_at_startup<T: DeserializeOwned>(response: &Response) -> Result<T> {
    response.json().map_err(|error| match response.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => Error::Fatal(
            format!("{error}; check --server and --namespace, and use a key with the viewer role"),
        ),
        _ => error,
    })
}

struct Exporter<'a> {
    service: &'a Service,
    namespace: String,
    metrics: Metrics,
    has_read: bool,
    /// Whether the feed was enabled at the last read.
    is_enabled: bool,
}

impl Exporter<'_> {
    /// Runs until the database fails.
    async fn export(&mut self, client: &Client) -> Result<()> {
        let statement = store_sql();
        let is_utf8: bool =
            client.query_typed_one("SELECT getdatabaseencoding() = 'UTF8'", &[]).await?.get(0);
        let mut stored_cursor = self.load_cursor(client).await?;
        let mut stored_at = None::<Instant>;
        // Runs ahead of `stored_cursor` across empty pages.
        let mut cursor = stored_cursor.clone();
        let mut backoff = Backoff::default();
        loop {
            let read_at_ms = now_ms();
            let mut page = match self.read(&cursor).await {
                Ok(page) => page,
                Err(error) => {
                    self.service.retry_after(error, &mut backoff).await?;
                    // The operator may have deleted a cursor that the cluster rejects.
                    stored_cursor = self.load_cursor(client).await?;
                    cursor.clone_from(&stored_cursor);
                    continue;
                }
            };
            backoff.reset();
            // A disabled feed does not show that the export is complete.
            let complete_ms = page.enabled.then(|| read_at_ms.saturating_sub(page.lag_ms));
            let is_empty = page.records.is_empty() && page.gaps.is_empty();
            let is_idle_store_due = stored_at.is_none_or(|at| at.elapsed() >= IDLE_STORE_INTERVAL);
            // On a closed connection the store fails, which makes the caller reconnect.
            if !is_empty || is_idle_store_due || client.is_closed() {
                page.records.retain_mut(|record| prepare_record(record, is_utf8));
                if !self.store(client, &statement, &stored_cursor, &page, complete_ms).await? {
                    // Another exporter was faster. Leave it the work for a moment.
                    tokio::time::sleep(POLL_INTERVAL).await;
                    stored_cursor = self.load_cursor(client).await?;
                    cursor.clone_from(&stored_cursor);
                    continue;
                }
                stored_cursor.clone_from(&page.cursor);
                stored_at = Some(Instant::now());
                self.report(&page);
            }
            self.metrics.lag.set_complete_until(complete_ms);
            cursor = page.cursor;
            if !page.more {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn load_cursor(&self, client: &Client) -> Result<String> {
        let insert = "INSERT INTO boomerang.history_cursors (namespace) VALUES ($1) \
                      ON CONFLICT DO NOTHING";
        let select = "SELECT cursor, (extract(epoch FROM complete_until) * 1000)::bigint \
                      FROM boomerang.history_cursors WHERE namespace = $1";
        client.execute_typed(insert, &[(&self.namespace, Type::TEXT)]).await?;
        let row = client.query_typed_one(select, &[(&self.namespace, Type::TEXT)]).await?;
        self.metrics.lag.set_complete_until(row.get::<_, Option<i64>>(1).map(|ms| ms as u64));
        Ok(row.get(0))
    }

    async fn read(&mut self, cursor: &str) -> Result<Page> {
        let body = if cursor.is_empty() { json!({}) } else { json!({ "cursor": cursor }) };
        let send = self.service.api.send(Method::POST, "/v1/history-feed/read", |request| {
            let request = request.header("Boomerang-Namespace", &self.namespace);
            request.header(CONTENT_TYPE, "application/json").body(body.to_string())
        });
        let response = send.await?;
        let page: Page = match response.status {
            StatusCode::BAD_REQUEST if !cursor.is_empty() => {
                return Err(Error::Transient(format!(
                    "the cluster rejected the stored cursor ({}); to start over, delete the \
                     namespace's row in boomerang.history_cursors",
                    response.problem().detail
                )));
            }
            _ if self.has_read => response.json()?,
            _ => parse_at_startup(&response)?,
        };
        if self.is_enabled && !page.enabled {
            tracing::warn!(
                namespace = self.namespace,
                "history feed is disabled; enable it with 'boomtool namespace add --history-feed'"
            );
        }
        self.has_read = true;
        self.is_enabled = page.enabled;
        self.metrics.backlog.set(page.backlog);
        Ok(page)
    }

    /// Returns false, and stores nothing, if the stored cursor is no longer `expected`.
    async fn store(
        &self,
        client: &Client,
        statement: &str,
        expected: &str,
        page: &Page,
        complete_ms: Option<u64>,
    ) -> Result<bool> {
        let complete = complete_ms.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        let records = to_json(&page.records);
        let gaps = to_json(&page.gaps);
        let row = client
            .query_typed_opt(
                statement,
                &[
                    (&self.namespace, Type::TEXT),
                    (&expected, Type::TEXT),
                    (&page.cursor, Type::TEXT),
                    (&complete, Type::TIMESTAMPTZ),
                    (&records, Type::TEXT),
                    (&gaps, Type::TEXT),
                ],
            )
            .await?;
        Ok(row.is_some())
    }

    fn report(&self, stored: &Page) {
        self.metrics.records.inc_by(stored.records.len() as u64);
        self.metrics.gaps.inc_by(stored.gaps.len() as u64);
        for Gap { shard, reason, count, from, until, .. } in &stored.gaps {
            let namespace = &self.namespace;
            tracing::error!(namespace, shard, %reason, count, %from, %until, "history has a gap");
        }
    }
}

/// Parameters: the namespace, the expected and the new cursor, `complete_until`, the records and
/// the gaps. Returns a row if the cursor was as expected.
///
/// A record or gap conflicts with a stored one only after the cursor has been deleted.
fn store_sql() -> String {
    let mut sql = String::from(
        r#"
WITH moved AS (
    UPDATE boomerang.history_cursors
    SET cursor = $3, complete_until = coalesce($4, complete_until)
    WHERE namespace = $1 AND cursor = $2
    RETURNING namespace
), records AS (
    SELECT * FROM moved, json_to_recordset($5::json) AS record (
        kind text, id text, client text, name text, key text, labels jsonb, outcome text,
        attempt bigint, created timestamptz, due timestamptz, started timestamptz,
        finished timestamptz, error text, error_class text, http_status integer, task_id uuid,
        occurrence bigint, count bigint, recurring boolean, dead_letter_id text, job_id uuid,
        queue text, priority bigint, worker text, exit_code integer, run_id uuid, workflow text,
        workflow_version bigint
    )
), gaps AS (
    INSERT INTO boomerang.history_gaps (namespace, id, shard, reason, count, from_time, until_time)
    SELECT * FROM moved, json_to_recordset($6::json) AS gap (
        id text, shard integer, reason text, count bigint, "from" timestamptz, until timestamptz
    )
    ON CONFLICT (namespace, id) DO UPDATE
    SET count = excluded.count, from_time = excluded.from_time, until_time = excluded.until_time
)"#,
    );
    for (kind, table, columns) in TABLES {
        let _ = write!(
            sql,
            ", {table} AS (
    INSERT INTO boomerang.{table} (namespace, {COMMON_COLUMNS}, {columns})
    SELECT namespace, {COMMON_COLUMNS}, {columns} FROM records WHERE kind = '{kind}'
    ON CONFLICT DO NOTHING
)"
        );
    }
    sql + " SELECT FROM moved"
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all keys are strings")
}

/// Removes what PostgreSQL would reject, so that no client can block the export with what it
/// submits. Returns false for a kind of record that has no table.
fn prepare_record(record: &mut Map<String, Value>, is_utf8: bool) -> bool {
    record.entry("labels").or_insert_with(|| json!({}));
    record.values_mut().for_each(|value| replace_invalid_text(value, is_utf8));
    let kind = record.get("kind").and_then(Value::as_str);
    TABLES.iter().any(|(known, ..)| kind == Some(*known))
}

/// PostgreSQL rejects NUL, and any character that the database's encoding lacks.
fn replace_invalid_text(value: &mut Value, is_utf8: bool) {
    let is_invalid = |character: char| character == '\0' || !(is_utf8 || character.is_ascii());
    let replacement = if is_utf8 { "\u{fffd}" } else { "?" };
    match value {
        Value::String(text) if text.contains(is_invalid) => {
            *text = text.replace(is_invalid, replacement);
        }
        Value::Object(fields) => {
            for (name, mut value) in std::mem::take(fields) {
                replace_invalid_text(&mut value, is_utf8);
                fields.insert(name.replace(is_invalid, replacement), value);
            }
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|item| replace_invalid_text(item, is_utf8))
        }
        _ => {}
    }
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64)
}

#[derive(Default)]
struct Metrics {
    lag: Lag,
    backlog: Gauge,
    records: Counter,
    gaps: Counter,
}

impl Metrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        metrics.lag.set_complete_until(Some(now_ms()));
        let registry = registry.sub_registry_with_prefix("export");
        let help = "Time since the moment up to which all history is exported";
        registry.register("lag_seconds", help, metrics.lag.clone());
        registry.register("backlog", "Unread records at the last read", metrics.backlog.clone());
        registry.register("records", "Records stored by this process", metrics.records.clone());
        registry.register("gaps", "Gaps stored by this process", metrics.gaps.clone());
        metrics
    }
}

/// Computed at each scrape, so that it grows while the exporter is stuck. Holds a Unix time in
/// milliseconds.
#[derive(Debug, Default, Clone)]
struct Lag(Arc<AtomicU64>);

impl Lag {
    fn set_complete_until(&self, unix_ms: Option<u64>) {
        if let Some(unix_ms) = unix_ms {
            self.0.store(unix_ms, Ordering::Relaxed);
        }
    }
}

impl EncodeMetric for Lag {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let lag_ms = now_ms().saturating_sub(self.0.load(Ordering::Relaxed));
        encoder.encode_gauge(&(lag_ms as f64 / 1000.0))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared(record: Value, is_utf8: bool) -> Option<Value> {
        let Value::Object(mut record) = record else { unreachable!() };
        prepare_record(&mut record, is_utf8).then(|| record.into())
    }

    #[test]
    fn values_that_postgres_rejects_are_replaced() {
        let record = json!({"kind": "job", "name": "é\0\\u0000", "labels": {"\0": "\0"}});
        for (is_utf8, name, nul) in
            [(true, "é\u{fffd}\\u0000", "\u{fffd}"), (false, "??\\u0000", "?")]
        {
            let expected = json!({"kind": "job", "name": name, "labels": {nul: nul}});
            assert_eq!(prepared(record.clone(), is_utf8), Some(expected));
        }
    }

    #[test]
    fn unknown_kind_is_skipped() {
        assert_eq!(prepared(json!({"kind": "new", "count": "many"}), true), None);
    }
}
