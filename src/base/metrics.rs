//! Definitions of all of a node's metrics. Counters start at zero when the process starts.

use std::sync::atomic::AtomicU64;

use boomerang_task::Protocol;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::events::Events;
use crate::trace::Tracer;

/// Histogram buckets from 0.1 ms to a minute. The lateness target is a few milliseconds; the upper
/// buckets show the tail.
const LATENESS_SECONDS: [f64; 15] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 15.0,
    60.0,
];

pub struct Metrics {
    registry: Registry,
    /// Individual events, as opposed to aggregate counts.
    pub events: Events,
    pub tracer: Tracer,
    /// Time from an attempt's due time to its dispatch.
    pub lateness: Histogram,
    /// Time from a registration request's arrival to its response.
    pub registration_latency: Histogram,
    pub registrations: Counter,
    pub registrations_rejected: Counter,
    /// Quota checks made with incomplete usage counts, which may let a quota be exceeded.
    pub quota_checks_incomplete: Counter,
    pub cancellations: Counter,
    /// Requests forwarded to the shard's leader.
    pub requests_forwarded: Counter,
    /// Requests that got a redirect to the shard's leader.
    pub requests_redirected: Counter,
    pub dispatches: Counter,
    attempts_acknowledged: Counter,
    attempts_failed: Counter,
    attempts_ended: Family<[(&'static str, &'static str); 2], Counter>,
    pub attempts_relayed: Counter,
    pub leader_leases_lost: Counter,
    pub jobs_submitted: Counter,
    pub jobs_claimed: Counter,
    pub jobs_succeeded: Counter,
    pub jobs_failed: Counter,
    pub job_leases_expired: Counter,
    pub runs_started: Counter,
    pub runs_succeeded: Counter,
    pub runs_failed: Counter,
    pub runs_cancelled: Counter,
    pub backup_failures: Counter,
    /// Also raises the alarm.
    pub backup_failing: Gauge,
    pub backup_last_success_timestamp_seconds: Gauge,
    pub dead_letters: Gauge,
    pub tasks_pending: Gauge,
    pub wheel_timers: Gauge,
    pub wheel_bytes: Gauge,
    pub attempts_in_flight: Gauge,
    pub attempts_waiting: Gauge,
    pub occurrences_missed: Gauge,
    pub dead_letters_expired: Gauge,
    pub dead_letters_limit_usage_ratio: Gauge<f64, AtomicU64>,
    pub dead_letters_retention_usage_ratio: Gauge<f64, AtomicU64>,
    pub history_limit_usage_ratio: Gauge<f64, AtomicU64>,
    pub destinations_down: Gauge,
    pub destinations_relayed: Gauge,
    pub shards_led: Gauge,
    pub shards_suspended: Gauge,
    pub shards_paused: Gauge,
    pub sessions: Gauge,
    pub connections: Gauge,
    pub log_syncs: Counter,
    pub log_appends: Counter,
    pub memtable_bytes: Gauge,
    pub cache_bytes: Gauge,
    pub peer_messages: Counter,
    pub leader_lease_age_seconds: Gauge<f64, AtomicU64>,
    pub disk_free_bytes: Gauge,
    pub clock_offset_seconds: Gauge<f64, AtomicU64>,
    pub store_corrupt: Gauge,
    pub scrubbed_bytes: Counter,
    pub scrub_last_pass_timestamp_seconds: Gauge,
    pub stalled: Gauge,
    pub disk_write_age_seconds: Gauge<f64, AtomicU64>,
    pub disk_sync_age_seconds: Gauge<f64, AtomicU64>,
    certificate_expires: Family<[(&'static str, &'static str); 1], Gauge>,
    namespace_tasks: Family<[(&'static str, String); 1], Gauge>,
    namespace_dead_letters: Family<[(&'static str, String); 1], Gauge>,
}

impl Metrics {
    #[allow(clippy::new_without_default, reason = "a registry is not a default")]
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("boomerang");
        let r = &mut registry;
        let certificate_expires = Family::default();
        let (namespace_tasks, namespace_dead_letters) = (Family::default(), Family::default());
        let help = "Pending tasks in the shards that this node leads, for at most 100 namespaces";
        r.register("namespace_tasks", help, namespace_tasks.clone());
        let help = "Dead letters in the shards that this node leads, by namespace";
        r.register("namespace_dead_letters", help, namespace_dead_letters.clone());
        let attempts_ended = Family::default();
        r.register(
            "attempts_ended",
            "Completed attempts, by callback protocol and outcome",
            attempts_ended.clone(),
        );
        let help = "Expiry time of the certificate in use for clients or peers, in Unix seconds";
        r.register("certificate_expiry_timestamp_seconds", help, certificate_expires.clone());
        Self {
            events: Events::default(),
            tracer: Tracer::new(
                counter(r, "spans_exported", "Trace spans sent to the OTLP collector"),
                counter(r, "spans_dropped", "Trace spans lost to a full queue or a failed export"),
            ),
            lateness: histogram(r, "lateness", "Time from an attempt's due time to its dispatch"),
            registration_latency: histogram(
                r,
                "registration_latency",
                "Time from a registration's arrival to its response",
            ),
            registrations: counter(r, "registrations", "Tasks accepted"),
            registrations_rejected: counter(
                r,
                "registrations_rejected",
                "Registrations rejected, excluding those sent to another node",
            ),
            quota_checks_incomplete: counter(
                r,
                "quota_checks_incomplete",
                "Quota checks that used incomplete usage counts or were skipped",
            ),
            cancellations: counter(r, "cancellations", "Tasks cancelled before any dispatch"),
            requests_forwarded: counter(
                r,
                "requests_forwarded",
                "Requests forwarded to the shard's leader",
            ),
            requests_redirected: counter(
                r,
                "requests_redirected",
                "Requests redirected to the shard's leader",
            ),
            dispatches: counter(r, "dispatches", "Attempts sent to receivers"),
            attempts_acknowledged: counter(
                r,
                "attempts_acknowledged",
                "Attempts acknowledged by receivers",
            ),
            attempts_failed: counter(r, "attempts_failed", "Attempts that failed"),
            attempts_relayed: counter(
                r,
                "attempts_relayed",
                "Attempts sent through another node, because this node cannot connect",
            ),
            leader_leases_lost: counter(
                r,
                "leader_leases_lost",
                "Leader leases that expired, excluding leader transfers",
            ),
            jobs_submitted: counter(r, "jobs_submitted", "Jobs submitted to queues"),
            jobs_claimed: counter(r, "jobs_claimed", "Job leases granted to workers"),
            jobs_succeeded: counter(r, "jobs_succeeded", "Jobs completed successfully"),
            jobs_failed: counter(r, "jobs_failed", "Jobs whose final attempt failed"),
            job_leases_expired: counter(r, "job_leases_expired", "Job leases that expired"),
            runs_started: counter(r, "workflow_runs_started", "Workflow runs started"),
            runs_succeeded: counter(r, "workflow_runs_succeeded", "Workflow runs that succeeded"),
            runs_failed: counter(r, "workflow_runs_failed", "Workflow runs that failed"),
            runs_cancelled: counter(r, "workflow_runs_cancelled", "Workflow runs cancelled"),
            backup_failures: counter(
                r,
                "backup_failures",
                "Failed attempts to list, take or delete scheduled backups",
            ),
            backup_failing: gauge(
                r,
                "backup_failing",
                "1 if the scheduled backup has failed or is an hour overdue",
            ),
            backup_last_success_timestamp_seconds: gauge(
                r,
                "backup_last_success_timestamp_seconds",
                "Time of the cluster's newest backup in --backup-to, in Unix seconds, or 0",
            ),
            dead_letters: gauge(r, "dead_letters", "Dead letters stored"),
            dead_letters_expired: gauge(
                r,
                "dead_letters_expired",
                "Dead letters removed by the age or count limits, over the lifetime of this \
                 node's shards",
            ),
            dead_letters_limit_usage_ratio: float_gauge(
                r,
                "dead_letters_limit_usage_ratio",
                "Highest usage of --dead-letters-per-client-max by any client; above 1 the oldest \
                 are removed",
            ),
            dead_letters_retention_usage_ratio: float_gauge(
                r,
                "dead_letters_retention_usage_ratio",
                "Age of the oldest dead letter divided by --dead-letters-retention; above 1 it is \
                 removed",
            ),
            history_limit_usage_ratio: float_gauge(
                r,
                "history_limit_usage_ratio",
                "Highest usage of --history-per-client-max by any client; above 1 history is not \
                 recorded",
            ),
            tasks_pending: gauge(r, "tasks_pending", "Pending tasks stored on disk"),
            wheel_timers: gauge(
                r,
                "wheel_timers",
                "Timers in the timing wheels: tasks due within the look-ahead window",
            ),
            wheel_bytes: gauge(r, "wheel_bytes", "Memory used by the timing wheels"),
            attempts_in_flight: gauge(r, "attempts_in_flight", "Attempts sent and not yet settled"),
            attempts_waiting: gauge(
                r,
                "attempts_waiting",
                "Due attempts waiting for their destination",
            ),
            occurrences_missed: gauge(
                r,
                "occurrences_missed",
                "Occurrences of recurring tasks skipped or merged, over the lifetime of this \
                 node's shards",
            ),
            destinations_down: gauge(
                r,
                "destinations_down",
                "Destinations with an open circuit breaker, which receive only probes",
            ),
            destinations_relayed: gauge(
                r,
                "destinations_relayed",
                "Destinations that this node reaches only through another node",
            ),
            shards_led: gauge(
                r,
                "shards_led",
                "Shards this node leads, excluding the system shard",
            ),
            shards_suspended: gauge(
                r,
                "shards_suspended",
                "Shards this node leads without a valid lease; their dispatch is suspended",
            ),
            shards_paused: gauge(
                r,
                "shards_paused",
                "Shards this node leads whose delivery is paused after a restore, until 'boomtool \
                 cluster resume'",
            ),
            sessions: gauge(r, "sessions", "Open sessions"),
            connections: gauge(r, "connections", "Open client connections"),
            log_syncs: counter(r, "log_syncs", "Syncs of the Raft log to disk"),
            log_appends: counter(r, "log_appends", "Raft log writes that waited for a sync"),
            cache_bytes: gauge(r, "cache_bytes", "Memory used by the store's read cache"),
            peer_messages: counter(r, "peer_messages", "Raft messages sent to other nodes"),
            attempts_ended,
            leader_lease_age_seconds: float_gauge(
                r,
                "leader_lease_age_seconds",
                "Seconds since a quorum renewed this node's oldest leader lease",
            ),
            memtable_bytes: gauge(
                r,
                "memtable_bytes",
                "Memory used by the store's memtables (unflushed writes)",
            ),
            stalled: gauge(
                r,
                "stalled",
                "1 while the node's disk is hung or its dispatcher is stuck, and until it has \
                 recovered",
            ),
            disk_write_age_seconds: float_gauge(
                r,
                "disk_write_age_seconds",
                "How long the store's current write has been running, in steps of 0.1 s",
            ),
            disk_sync_age_seconds: float_gauge(
                r,
                "disk_sync_age_seconds",
                "How long the current sync of the Raft log has been running, in steps of 0.1 s",
            ),
            disk_free_bytes: gauge(r, "disk_free_bytes", "Free space on the data directory's disk"),
            clock_offset_seconds: float_gauge(
                r,
                "clock_offset_seconds",
                "How far the wall clock is ahead of the node's clock",
            ),
            store_corrupt: gauge(
                r,
                "store_corrupt",
                "1 if the node has found corrupt data, or if data was missing or corrupt when it \
                 started",
            ),
            scrubbed_bytes: counter(r, "scrubbed_bytes", "Bytes that the scrub has verified"),
            scrub_last_pass_timestamp_seconds: gauge(
                r,
                "scrub_last_pass_timestamp_seconds",
                "When the scrub last finished reading all stored data, in Unix seconds, or 0",
            ),
            certificate_expires,
            namespace_tasks,
            namespace_dead_letters,
            registry,
        }
    }

    /// Sets the gauges of one namespace.
    pub fn set_namespace(&self, name: &str, tasks: i64, dead_letters: i64) {
        let label = [("namespace", name.to_owned())];
        self.namespace_tasks.get_or_create(&label).set(tasks);
        self.namespace_dead_letters.get_or_create(&label).set(dead_letters);
    }

    /// Counts a completed attempt.
    pub fn attempt_ended(&self, protocol: Protocol, is_acknowledged: bool) {
        let (total, outcome) = match is_acknowledged {
            true => (&self.attempts_acknowledged, "acknowledged"),
            false => (&self.attempts_failed, "failed"),
        };
        total.inc();
        self.attempts_ended
            .get_or_create(&[("protocol", protocol.name()), ("outcome", outcome)])
            .inc();
    }

    /// Returns the expiry gauge for `used_for`, which is "clients" or "peers". The series is
    /// exported only after the first call.
    pub fn certificate_expires(&self, used_for: &'static str) -> Gauge {
        self.certificate_expires.get_or_create_owned(&[("use", used_for)])
    }

    /// Encodes all metrics in the OpenMetrics text format, for `/metrics`.
    pub fn text(&self) -> String {
        let mut out = String::new();
        encode(&mut out, &self.registry).expect("writing to a String cannot fail");
        out
    }
}

fn counter(registry: &mut Registry, name: &str, help: &str) -> Counter {
    let metric = Counter::default();
    registry.register(name, help, metric.clone());
    metric
}

fn gauge(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    let metric = Gauge::default();
    registry.register(name, help, metric.clone());
    metric
}

fn float_gauge(registry: &mut Registry, name: &str, help: &str) -> Gauge<f64, AtomicU64> {
    let metric = Gauge::<f64, AtomicU64>::default();
    registry.register(name, help, metric.clone());
    metric
}

fn histogram(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let metric = Histogram::new(LATENESS_SECONDS);
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}
