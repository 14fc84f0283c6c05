//! The relay's calls to the functions in `migrations/0001_outbox.sql`.
//!
//! Each call is one unnamed statement and its own transaction, which suits a connection pooler.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use crate::error::{Error, Result};

/// How long the rows of a relay that has crashed wait for another relay.
pub const LEASE: Duration = Duration::from_secs(15);
const LEASE_MS: i64 = LEASE.as_millis() as i64;
/// A claim ends with the row that reaches this size.
const CLAIM_BYTES_MAX: i64 = 4 << 20;
/// The TCP settings make PostgreSQL release our locks soon after this machine vanishes.
pub const SESSION_SETTINGS: &str = "
    SET default_transaction_isolation = 'read committed';
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 5;
    SET tcp_keepalives_count = 4;
    SET tcp_user_timeout = 30000";

/// Identifies a claim by the start of its lease, on the database's clock.
#[derive(Clone, Copy)]
pub struct Claim(SystemTime);

pub struct Scan {
    pub rows_max: u16,
    /// Skips the rows that became available earlier. `None` is a full scan.
    pub since: Option<SystemTime>,
    /// Also retry rows that the cluster has not executed.
    pub include_rejected: bool,
}

pub struct Scanned {
    /// `None` if no row was available.
    pub claim: Option<Claim>,
    /// More rows may be available.
    pub more: bool,
    pub next_since: Option<SystemTime>,
}

pub struct Row {
    pub seq: i64,
    pub id: String,
    pub operation: String,
    /// `None` if it exceeds `--frame-max`.
    pub request: Option<String>,
    pub created_ms: u64,
    /// The time from the first attempt that may have taken effect to this claim.
    pub resend_age: Option<Duration>,
}

#[derive(Serialize)]
pub struct RowOutcome {
    pub seq: i64,
    #[serde(skip)]
    pub id: String,
    /// Whether this or an earlier attempt may have taken effect.
    pub maybe_applied: bool,
    #[serde(flatten)]
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    Done,
    Retry { detail: String },
    Failed { code: String, detail: String },
}

pub struct Totals {
    pub rows: i64,
    pub oldest_age_seconds: i64,
    pub error_rows: i64,
}

/// In another encoding, one request or error message that cannot be converted would fail its whole
/// claim, each time that it is tried.
pub async fn check_encoding(client: &Client) -> Result<()> {
    match client.query_typed_one("SELECT getdatabaseencoding()::text", &[]).await?.get(0) {
        "UTF8" => Ok(()),
        other => Err(Error::Fatal(format!(
            "the database in --url has the encoding {other}, but the relay requires UTF8"
        ))),
    }
}

pub async fn claim(client: &Client, scan: Scan) -> Result<Scanned> {
    let row = client
        .query_typed_one(
            "SELECT claim, more, next_since FROM boomerang.outbox_claim($1, $2, $3, $4, $5)",
            &[
                (&i32::from(scan.rows_max), Type::INT4),
                (&CLAIM_BYTES_MAX, Type::INT8),
                (&LEASE_MS, Type::INT8),
                (&scan.since, Type::TIMESTAMPTZ),
                (&scan.include_rejected, Type::BOOL),
            ],
        )
        .await?;
    let claim = row.get::<_, Option<SystemTime>>(0).map(Claim);
    Ok(Scanned { claim, more: row.get(1), next_since: row.get(2) })
}

pub async fn read(client: &Client, claim: Claim, bytes_max: u32) -> Result<Vec<Row>> {
    let rows = client
        .query_typed(
            "SELECT * FROM boomerang.outbox_read($1, $2)",
            &[(&claim.0, Type::TIMESTAMPTZ), (&i64::from(bytes_max), Type::INT8)],
        )
        .await?;
    let unsigned = |ms: i64| u64::try_from(ms).unwrap_or(0);
    let convert = |row: &tokio_postgres::Row| Row {
        seq: row.get(0),
        id: row.get(1),
        operation: row.get(2),
        request: row.get(3),
        created_ms: unsigned(row.get(4)),
        resend_age: row.get::<_, Option<i64>>(5).map(unsigned).map(Duration::from_millis),
    };
    Ok(rows.iter().map(convert).collect())
}

pub async fn settle(client: &Client, claim: Claim, outcomes: &[RowOutcome]) -> Result<()> {
    let (done, others): (Vec<_>, Vec<_>) =
        outcomes.iter().partition(|row| row.outcome == Outcome::Done);
    let (done, ids): (Vec<i64>, Vec<&str>) = done.iter().map(|row| (row.seq, &*row.id)).unzip();
    let others = serde_json::to_string(&others).expect("outcomes are valid JSON");
    client
        .query_typed(
            "SELECT FROM boomerang.outbox_settle($1, $2, $3, $4::jsonb)",
            &[
                (&claim.0, Type::TIMESTAMPTZ),
                (&done, Type::INT8_ARRAY),
                (&ids, Type::TEXT_ARRAY),
                (&others, Type::TEXT),
            ],
        )
        .await?;
    Ok(())
}

pub async fn totals(client: &Client) -> Result<Totals> {
    // The condition lets the planner use an index if the table is large but mostly free space.
    let sql = "
        SELECT count(*), coalesce(date_part('epoch', now() - min(created_at)), 0)::bigint,
            (SELECT count(*) FROM boomerang.outbox_errors)
        FROM boomerang.outbox WHERE seq > 0";
    let row = client.query_typed_one(sql, &[]).await?;
    Ok(Totals { rows: row.get(0), oldest_age_seconds: row.get(1), error_rows: row.get(2) })
}
