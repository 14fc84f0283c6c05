//! Definitions of all of a node's metrics. Counters start at zero when the process starts.
//!
//! Only a shard's leader reports the shard's data, so that sums across nodes are true totals. The
//! help text of a gauge that must not be summed says how to combine it. No label takes an unbounded
//! set of values.

use std::fmt::Debug;
use std::sync::atomic::AtomicU64;

use boomerang_core::Protocol;
use prometheus_client::encoding::EncodeGaugeValue;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::events::Events;
use crate::metric_types::{Histogram, LabeledGauge, RequestDurations, Requests};
use crate::trace::Tracer;

/// Bucket bounds from 0.1 ms to an hour. Lateness and fsyncs normally take a few milliseconds; the
/// upper buckets show failovers and outages.
const BOUNDS_US: &[u64] = &[
    100,
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    15_000_000,
    60_000_000,
    300_000_000,
    3_600_000_000,
];

pub struct Metrics {
    registry: Registry,
    /// Individual events, as opposed to aggregate counts.
    pub events: Events,
    pub tracer: Tracer,
    /// Recorded through [`LatenessTimer`](crate::metric_types::LatenessTimer).
    pub lateness: Histogram,
    pub requests: Requests,
    pub logins_rejected: Counter,
    pub tasks_created: Counter,
    pub tasks_rejected: Counter,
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
    pub leader_changes: Counter,
    pub jobs_submitted: Counter,
    pub jobs_claimed: Counter,
    pub jobs_succeeded: Counter,
    pub jobs_failed: Counter,
    pub job_leases_expired: Counter,
    pub runs_started: Counter,
    pub runs_succeeded: Counter,
    pub runs_failed: Counter,
    pub runs_cancelled: Counter,
    pub runs_active: Gauge,
    pub backup_failures: Counter,
    /// Also raises the alarm.
    pub backup_failing: Gauge,
    pub backup_last_success_timestamp_seconds: Gauge,
    pub backup_interval_seconds: Gauge,
    pub dead_letters: Gauge,
    pub dead_letter_copies_pending: Gauge,
    pub tasks_pending: Gauge,
    pub tasks_parked: Gauge,
    pub destination_grant_failures: Counter,
    pub tasks_overdue: Gauge,
    pub oldest_overdue_task_age_seconds: Gauge<f64, AtomicU64>,
    pub store_metrics_age_seconds: Gauge<f64, AtomicU64>,
    pub wheel_timers: Gauge,
    pub wheel_bytes: Gauge,
    pub attempts_in_flight: Gauge,
    pub attempts_waiting: Gauge,
    pub occurrences_missed: Counter,
    pub dead_letters_expired: Counter,
    pub dead_letters_limit_usage_ratio: Gauge<f64, AtomicU64>,
    pub dead_letters_retention_usage_ratio: Gauge<f64, AtomicU64>,
    pub history_limit_usage_ratio: Gauge<f64, AtomicU64>,
    pub destinations_down: Gauge,
    pub destinations_relayed: Gauge,
    pub shards: Gauge,
    pub shards_leaderless: Gauge,
    pub shards_under_replicated: Gauge,
    pub shards_quorum_lost: Gauge,
    pub shards_diverged: Gauge,
    pub nodes_missing: Gauge,
    pub controller_missing: Gauge,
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
    pub disk_headroom_bytes: Gauge,
    pub disk_low: Gauge,
    pub compaction_behind: Gauge,
    pub disk_sync_duration: Histogram,
    pub clock_offset_seconds: Gauge<f64, AtomicU64>,
    pub store_corrupt: Gauge,
    pub scrubbed_bytes: Counter,
    pub scrub_last_pass_timestamp_seconds: Gauge,
    pub stalled: Gauge,
    pub disk_write_age_seconds: Gauge<f64, AtomicU64>,
    pub disk_sync_age_seconds: Gauge<f64, AtomicU64>,
    certificate_expires: Family<[(&'static str, &'static str); 1], Gauge>,
    pub namespace_tasks: LabeledGauge,
    pub namespace_dead_letters: LabeledGauge,
    pub queue_jobs: LabeledGauge,
    pub queue_oldest_ready_job_age_seconds: LabeledGauge<f64>,
    pub workers: LabeledGauge,
    pub worker_slots: Gauge,
    pub quota_usage_ratio: LabeledGauge<f64>,
    pub replication_lag_entries: LabeledGauge,
    pub peer_up: LabeledGauge,
    pub peer_clock_offset_seconds: LabeledGauge<f64>,
    /// Has one series without labels, or none on a node that does not use etcd.
    pub etcd_up: LabeledGauge,
    pub ready: Gauge,
    pub build_info: LabeledGauge,
    pub process: ProcessMetrics,
}

/// The standard metrics of Prometheus clients, which have no `boomerang` prefix.
pub struct ProcessMetrics {
    pub cpu_seconds: Counter<f64, AtomicU64>,
    pub resident_memory_bytes: Gauge,
    pub open_fds: Gauge,
    pub max_fds: Gauge,
    pub start_time_seconds: Gauge,
}

impl ProcessMetrics {
    fn new(r: &mut Registry) -> Self {
        let cpu_seconds = Counter::<f64, AtomicU64>::default();
        r.register("process_cpu_seconds", "User and system CPU time", cpu_seconds.clone());
        Self {
            cpu_seconds,
            resident_memory_bytes: gauge(r, "process_resident_memory_bytes", "Resident memory"),
            open_fds: gauge(r, "process_open_fds", "Open file descriptors"),
            max_fds: gauge(r, "process_max_fds", "Limit on open file descriptors"),
            start_time_seconds: gauge(
                r,
                "process_start_time_seconds",
                "Start time, in Unix seconds",
            ),
        }
    }
}

impl Metrics {
    #[allow(clippy::new_without_default, reason = "a registry is not a default")]
    pub fn new() -> Self {
        let mut registry = Registry::default();
        let process = ProcessMetrics::new(&mut registry);
        let r = registry.sub_registry_with_prefix("boomerang");
        let certificate_expires = Family::default();
        let requests = Requests::default();
        let help = "Responses to authenticated clients that called this node, over any protocol";
        r.register("requests", help, requests.clone());
        let help = "Time to respond to a request, by operation. Excludes long polls";
        let durations = RequestDurations(requests.clone());
        r.register_with_unit("request_duration", help, Unit::Seconds, durations);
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
            lateness: histogram(
                r,
                "lateness",
                "Time from a task's due time until its first attempt is sent to the receiver",
            ),
            logins_rejected: counter(
                r,
                "logins_rejected",
                "Logins and HTTP requests rejected for a wrong password, API key, token or \
                 certificate name, or after too many failures",
            ),
            tasks_created: counter(r, "tasks_created", "Tasks created"),
            tasks_rejected: counter(
                r,
                "tasks_rejected",
                "New tasks rejected, excluding those sent to another node",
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
                "Time of the cluster's newest backup in --backup-to, in Unix seconds, or 0. Use \
                 max() across nodes",
            ),
            dead_letters: gauge(
                r,
                "dead_letters",
                "Dead letters in the shards that this node leads",
            ),
            dead_letter_copies_pending: gauge(
                r,
                "dead_letter_copies_pending",
                "Dead letters whose copy has not reached the dead-letter destination yet, in the \
                 shards that this node leads",
            ),
            dead_letters_expired: counter(
                r,
                "dead_letters_expired",
                "Dead letters removed by the age or count limits",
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
            tasks_pending: gauge(
                r,
                "tasks_pending",
                "Pending tasks in the shards that this node leads, including those that drive \
                 workflow runs",
            ),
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
                "Due attempts waiting for capacity at their callback's origin",
            ),
            occurrences_missed: counter(
                r,
                "occurrences_missed",
                "Occurrences of recurring tasks skipped or merged",
            ),
            destinations_down: gauge(
                r,
                "destinations_down",
                "Callback origins with an open circuit breaker, which receive only probes",
            ),
            destinations_relayed: gauge(
                r,
                "destinations_relayed",
                "Callback origins that this node reaches only through another node",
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
                "Shards this node leads whose delivery is paused, until 'boomtool \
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
            disk_headroom_bytes: gauge(
                r,
                "disk_headroom_bytes",
                "Free disk space beyond the level at which the node rejects new tasks",
            ),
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
            namespace_tasks: labeled_gauge(
                r,
                "namespace_tasks",
                "Pending tasks and unfinished jobs in the shards that this node leads",
            ),
            namespace_dead_letters: labeled_gauge(
                r,
                "namespace_dead_letters",
                "Dead letters in the shards that this node leads",
            ),
            tasks_parked: gauge(
                r,
                "tasks_parked",
                "Due tasks that wait for a destination's pause or limits, in the shards that this \
                 node leads",
            ),
            destination_grant_failures: counter(
                r,
                "destination_grant_failures",
                "Failed requests for a share of the destinations' limits. Their tasks wait \
                 meanwhile",
            ),
            tasks_overdue: gauge(
                r,
                "tasks_overdue",
                "Tasks not sent a second after their due time, in the shards that this node leads. \
                 Counts at most 200,000",
            ),
            oldest_overdue_task_age_seconds: float_gauge(
                r,
                "oldest_overdue_task_age_seconds",
                "Time since the oldest overdue task was due, or 0. Use max() across nodes",
            ),
            store_metrics_age_seconds: float_gauge(
                r,
                "store_metrics_age_seconds",
                "Age of the metrics that are read from the store; grows while reads hang",
            ),
            queue_jobs: labeled_gauge(
                r,
                "queue_jobs",
                "Jobs in the shards that this node leads, by namespace, queue and state. Waiting \
                 jobs include delayed ones, and finished jobs count until they are removed",
            ),
            queue_oldest_ready_job_age_seconds: labeled_gauge(
                r,
                "queue_oldest_ready_job_age_seconds",
                "Time since the oldest waiting job became due, or 0, by namespace and queue. Use \
                 max() across nodes",
            ),
            workers: labeled_gauge(
                r,
                "workers",
                "Registered workers; 0 unless this node leads the system shard",
            ),
            worker_slots: gauge(
                r,
                "worker_slots",
                "Jobs that the active workers can run at once; 0 unless this node leads the \
                 system shard",
            ),
            runs_active: gauge(
                r,
                "workflow_runs_active",
                "Workflow runs that have not ended, in the shards that this node leads",
            ),
            quota_usage_ratio: labeled_gauge(
                r,
                "quota_usage_ratio",
                "Highest usage of any client or namespace quota; 0 unless this node leads the \
                 system shard",
            ),
            backup_interval_seconds: gauge(
                r,
                "backup_interval_seconds",
                "The value of --backup-interval, or 0 if scheduled backups are off",
            ),
            shards: gauge(
                r,
                "shards",
                "Shards in the cluster, including the system shard. Use max() across nodes",
            ),
            shards_leaderless: gauge(
                r,
                "shards_leaderless",
                "Shards without a leader that this node can reach. Use max() across nodes",
            ),
            shards_under_replicated: gauge(
                r,
                "shards_under_replicated",
                "Shards with a leader but too few working replicas. Use max() across nodes",
            ),
            shards_quorum_lost: gauge(
                r,
                "shards_quorum_lost",
                "Shards that lost the data of too many replicas to elect a leader. Use max() \
                 across nodes",
            ),
            shards_diverged: gauge(
                r,
                "shards_diverged",
                "Shards whose replicas were found to have different data. Use max() across nodes",
            ),
            nodes_missing: gauge(
                r,
                "nodes_missing",
                "Nodes that a cluster with etcd lacks for --replicas copies of each shard. Use \
                 max() across nodes",
            ),
            controller_missing: gauge(
                r,
                "controller_missing",
                "1 if this node uses etcd, and has seen no controller of its cluster for 10 s",
            ),
            leader_changes: counter(
                r,
                "leader_changes",
                "Times that this node became a shard's leader, excluding the system shard",
            ),
            replication_lag_entries: labeled_gauge(
                r,
                "replication_lag_entries",
                "Most log entries that a peer lacks in any shard that this node leads, by peer. \
                 Use max() across nodes",
            ),
            peer_up: labeled_gauge(
                r,
                "peer_up",
                "1 if a peer has responded in the last 3 s, by peer. Omits drained nodes",
            ),
            peer_clock_offset_seconds: labeled_gauge(
                r,
                "peer_clock_offset_seconds",
                "How far a reachable peer's clock is ahead of this node's, by peer",
            ),
            etcd_up: labeled_gauge(
                r,
                "etcd_up",
                "1 if this node is connected to an etcd member that has a leader. Absent without \
                 --etcd",
            ),
            disk_low: gauge(r, "disk_low", "1 while the node rejects new tasks for lack of space"),
            compaction_behind: gauge(
                r,
                "compaction_behind",
                "1 while the node rejects new tasks because compaction cannot keep up",
            ),
            disk_sync_duration: histogram(
                r,
                "disk_sync_duration",
                "Duration of syncs of the Raft log to disk",
            ),
            ready: gauge(r, "ready", "1 if /readyz succeeds"),
            build_info: labeled_gauge(r, "build_info", "Always 1. Identifies the node"),
            requests,
            process,
            registry,
        }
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

/// Converts a count to a gauge's value, saturating.
pub fn to_gauge(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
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

fn labeled_gauge<V>(registry: &mut Registry, name: &str, help: &str) -> LabeledGauge<V>
where
    V: EncodeGaugeValue + Clone + Debug + Default + Send + Sync + 'static,
{
    let metric = LabeledGauge::<V>::default();
    registry.register(name, help, metric.clone());
    metric
}

fn histogram(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let metric = Histogram::new(BOUNDS_US);
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}
