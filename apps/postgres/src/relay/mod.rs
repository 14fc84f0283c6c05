//! The `relay` command, which sends the rows of `boomerang.outbox` to the cluster.
//!
//! A round *claims* rows for the length of a lease, sends them, and *settles* them: each row is
//! deleted, postponed or moved to the error table. Several rounds overlap, in any number of
//! processes. A relay can stall at any point and continue after its lease has ended, so leases only
//! avoid repeated work. These rules make each row take effect once, and in order:
//!
//! - A request is a function of its row and has an idempotency key, so a repeat is harmless. For a
//!   cancel, the cluster remembers which item it has found, so a repeat cannot hit a newer one.
//! - Only the first row of a key can be claimed. The next one waits until the first is deleted.
//! - A claim is durable. If it expires, or a response is lost, its rows are marked as sent. A
//!   marked row is not sent again if its idempotency key may have expired.
//!
//! The relay polls. `NOTIFY` would make the application's commits wait for a global lock.

mod outbox;
mod request;
mod round;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::time_format::DurationMs;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use self::outbox::{Claim, LEASE, Outcome, Scan, Scanned};
use self::round::{Report, Round};
use crate::error::{Error, Result};
use crate::service::{self, Backoff, Service, ServiceFlags};

const ROUNDS_MAX: usize = 4;
const ROUND_ROWS_MIN: u16 = 50;
/// The most items that a batch request may have.
const ROUND_ROWS_MAX: u16 = 1000;
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);

/// Send the tasks, jobs and runs that transactions have enqueued; several relays may run at once
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  boomerang postgres relay --url postgres://relay@db.example.com/shop --token-file relay.key")]
pub struct Flags {
    #[command(flatten)]
    service: ServiceFlags,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Clone, Copy, clap::Args)]
struct Settings {
    /// Time between two queries while the outbox is empty
    #[arg(long, env = "BOOMERANG_POSTGRES_POLL_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "10ms")]
    poll_interval: DurationMs,
    /// Largest request to send; set it to the nodes' --frame-max
    #[arg(
        long,
        env = "BOOMERANG_POSTGRES_FRAME_MAX",
        value_name = "BYTES",
        hide_short_help = true
    )]
    #[arg(default_value_t = 1 << 20, value_parser = clap::value_parser!(u32).range(1024..))]
    frame_max: u32,
}

#[derive(Default)]
struct Metrics {
    backlog: Gauge,
    oldest_age: Gauge,
    error_rows: Gauge,
    relayed: Counter,
    retried: Counter,
    failed: Counter,
}

impl Metrics {
    fn registry(&self) -> Registry {
        let mut registry = service::registry();
        for (name, help, gauge) in [
            ("relay_backlog_rows", "Rows in the outbox", &self.backlog),
            ("relay_oldest_row_age_seconds", "Age of the outbox's oldest row", &self.oldest_age),
            ("relay_error_rows", "Rows in the error table", &self.error_rows),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            ("relay_relayed_rows", "Rows that took effect", &self.relayed),
            ("relay_retried_rows", "Times that a row was postponed", &self.retried),
            ("relay_failed_rows", "Rows moved to the error table", &self.failed),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry
    }

    /// Updates the gauges until a query fails.
    async fn measure(&self, client: &Client) -> Result<()> {
        loop {
            let started = Instant::now();
            let totals = outbox::totals(client).await?;
            self.backlog.set(totals.rows);
            self.oldest_age.set(totals.oldest_age_seconds);
            self.error_rows.set(totals.error_rows);
            // Counting a huge backlog must not take much time from draining it.
            tokio::time::sleep(MEASURE_INTERVAL.max(started.elapsed() * 20)).await;
        }
    }
}

pub async fn run(flags: Flags) -> Result<()> {
    if !(1..=60_000).contains(&flags.settings.poll_interval.0) {
        return Err(Error::Invalid("--poll-interval: must be from 1ms to 1m".into()));
    }
    let metrics = Metrics::default();
    let stop = CancellationToken::new();
    let service = Arc::new(Service::start(flags.service, metrics.registry()).await?);
    let mut relay = Relay {
        service: &service,
        settings: flags.settings,
        metrics: &metrics,
        stop: &stop,
        rounds: JoinSet::new(),
        unsettled: None,
        is_cluster_usable: false,
        backoff: Backoff::default(),
        round_rows: ROUND_ROWS_MAX,
        include_rejected: true,
    };
    let mut work = pin!(service.reconnect(async |connection| {
        connection.client.batch_execute(outbox::SESSION_SETTINGS).await?;
        outbox::check_encoding(&connection.client).await?;
        tokio::select! {
            result = relay.run(&connection.client) => result,
            result = metrics.measure(&connection.client) => result,
        }
    }));
    crate::until_signal(&mut work).await?;
    // Settle the rounds in flight, so that their rows need not wait for their leases to end.
    stop.cancel();
    tokio::time::timeout(LEASE, work).await.unwrap_or(Ok(()))
}

/// Outlives a connection, so that outcomes are not lost while PostgreSQL is down.
struct Relay<'a> {
    service: &'a Arc<Service>,
    settings: Settings,
    metrics: &'a Metrics,
    stop: &'a CancellationToken,
    rounds: JoinSet<(Claim, Report)>,
    /// A finished round whose outcomes are not stored yet.
    unsettled: Option<(Claim, Report)>,
    /// Nothing is claimed while this is false, so an outage does not mark the backlog as sent.
    is_cluster_usable: bool,
    backoff: Backoff,
    /// Shrinks while the cluster is overloaded, so that fewer rows must be sent twice.
    round_rows: u16,
    /// False from a round whose rows were mostly postponed until the next periodic full scan. This
    /// limits the retries to a few batches per second, however many rows wait for a full queue.
    include_rejected: bool,
}

impl Relay<'_> {
    /// Returns `Ok` once `stop` is cancelled and all rounds are settled.
    async fn run(&mut self, client: &Client) -> Result<()> {
        let mut next_full_scan = Instant::now();
        let mut since = None;
        let mut more = false;
        loop {
            self.settle(client).await?;
            let may_claim = self.is_cluster_usable && !self.stop.is_cancelled();
            if !may_claim && self.rounds.is_empty() {
                let stop = self.stop;
                match stop.run_until_cancelled(self.wait_for_cluster()).await {
                    Some(result) if !stop.is_cancelled() => result?,
                    _ => return Ok(()),
                }
                continue;
            }
            let can_start = may_claim && self.rounds.len() < ROUNDS_MAX;
            if can_start {
                let is_scan_due = Instant::now() >= next_full_scan;
                self.include_rejected |= is_scan_due;
                let scan = Scan {
                    rows_max: self.round_rows,
                    since: since.filter(|_| !is_scan_due),
                    include_rejected: self.include_rejected,
                };
                Scanned { more, next_since: since, .. } = self.start_round(client, scan).await?;
                if is_scan_due {
                    next_full_scan = Instant::now() + FULL_SCAN_INTERVAL;
                }
            }
            let pause = Duration::from_millis(self.settings.poll_interval.0);
            tokio::select! {
                biased;
                Some(round) = self.rounds.join_next() => {
                    let panicked = |error| Error::Fatal(format!("internal error: {error}"));
                    self.unsettled = Some(round.map_err(panicked)?);
                }
                () = std::future::ready(()), if can_start && more => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn start_round(&mut self, client: &Client, scan: Scan) -> Result<Scanned> {
        // Taken before the claim, so that the lease cannot end earlier than the round expects.
        let started = Instant::now();
        let scanned = outbox::claim(client, scan).await?;
        if let Some(claim) = scanned.claim {
            let rows = outbox::read(client, claim, self.settings.frame_max).await?;
            let service = self.service.clone();
            let settings = self.settings;
            self.rounds.spawn(async move {
                (claim, Round::new(&service.api, settings, started).send(rows).await)
            });
        }
        Ok(scanned)
    }

    async fn settle(&mut self, client: &Client) -> Result<()> {
        let Some((claim, report)) = &self.unsettled else { return Ok(()) };
        outbox::settle(client, *claim, &report.outcomes).await?;
        let mut postponed = 0;
        let mut first_reason = None;
        for row in &report.outcomes {
            match &row.outcome {
                Outcome::Done => drop(self.metrics.relayed.inc()),
                Outcome::Retry { detail } => {
                    self.metrics.retried.inc();
                    postponed += 1;
                    first_reason.get_or_insert(detail.as_str());
                }
                Outcome::Failed { code, .. } => {
                    self.metrics.failed.inc();
                    // The detail can quote the request, which may contain secrets.
                    tracing::warn!(seq = row.seq, code, "row moved to boomerang.outbox_errors");
                }
            }
        }
        if let Some(reason) = first_reason {
            tracing::warn!(rows = postponed, reason, "rows postponed");
        }
        let is_mostly_postponed = postponed * 2 > report.outcomes.len();
        // Shrink the rounds quickly under overload, and grow them slowly otherwise.
        if report.is_overloaded && self.round_rows > ROUND_ROWS_MIN {
            self.round_rows = (self.round_rows * 3 / 4).max(ROUND_ROWS_MIN);
        } else if is_mostly_postponed {
            self.include_rejected = false;
        } else if !report.is_overloaded {
            self.round_rows = (self.round_rows + 10).min(ROUND_ROWS_MAX);
        }
        self.is_cluster_usable &= !report.is_outage;
        if !report.is_outage {
            self.backoff.reset();
        }
        self.unsettled = None;
        Ok(())
    }

    async fn wait_for_cluster(&mut self) -> Result<()> {
        self.backoff.wait().await;
        let api = &self.service.api;
        while let Err(error) = round::check_access(api, api.current_server()).await {
            self.service.retry_after(Error::Transient(error), &mut self.backoff).await?;
        }
        tracing::info!("connected to the cluster");
        self.is_cluster_usable = true;
        Ok(())
    }
}
