//! Definitions of all of a node's metrics. Counters start at zero when the process starts.
//!
//! Only a shard's leader reports the shard's data, so that sums across nodes are true totals. The
//! help text of a gauge that must not be summed says how to combine it. No label takes an unbounded
//! set of values.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use boomerang_core::Protocol;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry, Unit};

use crate::events::Events;
use crate::metric_types::{
    Histogram, LabeledCounter, LabeledGauge, Labels, RequestDurations, Requests,
};
use crate::trace::Tracer;

/// The label value of a series that combines several names. It is not a valid name.
pub const OTHER: &str = "(other)";
/// The labels whose values belong to a tenant. See [`without_names`].
const NAME_LABELS: [&str; 4] = ["namespace", "queue", "client", "destination"];

type FloatGauge = Gauge<f64, AtomicU64>;

/// Defines [`Metrics`] from a table. A field's name is the metric's name, and its doc comment is
/// the help text.
macro_rules! metrics {
    ($($(#[doc = $help:literal])+ $visibility:vis $name:ident: $kind:ty,)+) => {
        #[derive(Default)]
        pub struct Metrics {
            /// Individual events, as opposed to aggregate counts.
            pub events: Events,
            pub tracer: Tracer,
            $($(#[doc = $help])+ $visibility $name: $kind,)+
        }

        impl Metrics {
            fn register_table(&self, registry: &mut Registry) {
                $(register(registry, stringify!($name), concat!($($help),+), self.$name.clone());)+
            }
        }
    };
}

metrics! {
    /// User and system CPU time
    pub process_cpu_seconds: Counter<f64, AtomicU64>,
    /// Resident memory
    pub process_resident_memory_bytes: Gauge,
    /// Open file descriptors
    pub process_open_fds: Gauge,
    /// Limit on open file descriptors
    pub process_max_fds: Gauge,
    /// Start time, in Unix seconds
    pub process_start_time_seconds: Gauge,
    /// Responses to authenticated clients that called this node, over any protocol
    pub requests: Requests,
    /// Completed attempts, by callback protocol and outcome
    attempts_ended: Family<[(&'static str, &'static str); 2], Counter>,
    /// Expiry time of the certificate in use for clients or peers, in Unix seconds
    certificate_expiry_timestamp_seconds: Family<[(&'static str, &'static str); 1], Gauge>,
    // Recorded through `LatenessTimer`.
    /// Time from a task's due time until its first attempt is sent to the receiver
    pub lateness: Histogram,
    /// Logins and HTTP requests rejected for a wrong password, API key, token or certificate name,
    /// or after too many failures
    pub logins_rejected: Counter,
    /// Tasks created
    pub tasks_created: Counter,
    /// New tasks rejected, excluding those sent to another node
    pub tasks_rejected: Counter,
    // Such a check may let a quota be exceeded.
    /// Quota checks that used incomplete usage counts or were skipped
    pub quota_checks_incomplete: Counter,
    /// Tasks cancelled before any dispatch
    pub cancellations: Counter,
    /// Requests forwarded to the shard's leader
    pub requests_forwarded: Counter,
    /// Requests redirected to the shard's leader
    pub requests_redirected: Counter,
    /// Attempts sent to receivers
    pub dispatches: Counter,
    /// Attempts acknowledged by receivers
    attempts_acknowledged: Counter,
    /// Attempts that failed
    attempts_failed: Counter,
    /// Attempts sent through another node, because this node cannot connect
    pub attempts_relayed: Counter,
    /// Leader leases that expired, excluding leader transfers
    pub leader_leases_lost: Counter,
    /// Jobs submitted to queues
    pub jobs_submitted: Counter,
    /// Job leases granted to workers
    pub jobs_claimed: Counter,
    /// Jobs completed successfully
    pub jobs_succeeded: Counter,
    /// Jobs whose final attempt failed
    pub jobs_failed: Counter,
    /// Job leases that expired
    pub job_leases_expired: Counter,
    /// Workflow runs started
    pub workflow_runs_started: Counter,
    /// Workflow runs that succeeded
    pub workflow_runs_succeeded: Counter,
    /// Workflow runs that failed
    pub workflow_runs_failed: Counter,
    /// Workflow runs cancelled
    pub workflow_runs_cancelled: Counter,
    /// Failed attempts to list, take or delete scheduled backups
    pub backup_failures: Counter,
    // Also raises the alarm.
    /// 1 if the scheduled backup has failed or is an hour overdue
    pub backup_failing: Gauge,
    /// Time of the cluster's newest backup in --backup-to, in Unix seconds, or 0. Use max() across
    /// nodes
    pub backup_last_success_timestamp_seconds: Gauge,
    /// Dead letters in the shards that this node leads
    pub dead_letters: Gauge,
    /// Dead letters whose copy has not reached the dead-letter URL yet, in the shards that
    /// this node leads
    pub dead_letter_copies_pending: Gauge,
    /// Dead letters removed by the age or count limits
    pub dead_letters_expired: Counter,
    /// Highest usage of --dead-letters-per-namespace-max by any namespace; above 1 the oldest are
    /// removed
    pub dead_letters_limit_usage_ratio: FloatGauge,
    /// Age of the oldest dead letter divided by --dead-letters-retention; above 1 it is removed
    pub dead_letters_retention_usage_ratio: FloatGauge,
    /// Highest usage of --history-per-namespace-max by any namespace; above 1 history has gaps
    pub history_limit_usage_ratio: FloatGauge,
    /// Pending tasks in the shards that this node leads, including those that drive workflow runs
    pub tasks_pending: Gauge,
    /// Timers in the timing wheels: tasks due within the timer window
    pub wheel_timers: Gauge,
    /// Memory used by the timing wheels
    pub wheel_bytes: Gauge,
    /// Attempts sent and not yet settled
    pub attempts_in_flight: Gauge,
    /// Due attempts waiting for capacity at their callback's origin
    pub attempts_waiting: Gauge,
    /// Occurrences of recurring tasks skipped or merged
    pub occurrences_missed: Counter,
    /// Times that a quota has postponed an occurrence of a recurring task
    pub occurrences_postponed: Counter,
    /// Callback origins with an open circuit breaker, which receive only probes
    pub destinations_down: Gauge,
    /// Callback origins that this node reaches only through another node; 0 if all belong to one
    /// namespace other than the default
    pub destinations_relayed: Gauge,
    /// Shards this node leads, excluding the system shard
    pub shards_led: Gauge,
    /// Shards this node leads without a valid lease; their dispatch is suspended
    pub shards_suspended: Gauge,
    /// Shards this node leads whose delivery is paused, until 'boomtool cluster resume'
    pub shards_paused: Gauge,
    /// Open sessions
    pub sessions: Gauge,
    /// Open client connections
    pub connections: Gauge,
    /// Syncs of the Raft log to disk
    pub log_syncs: Counter,
    /// Raft log writes that waited for a sync
    pub log_appends: Counter,
    /// Memory used by the store's read cache
    pub cache_bytes: Gauge,
    /// Raft messages sent to other nodes
    pub peer_messages: Counter,
    /// Seconds since a quorum renewed this node's oldest leader lease
    pub leader_lease_age_seconds: FloatGauge,
    /// Memory that the node may use (`--memory-max`)
    pub memory_max_bytes: Gauge,
    /// Memory used by the store's memtables (unflushed writes)
    pub memtable_bytes: Gauge,
    /// 1 while the node's disk is hung or its dispatcher is stuck, and until it has recovered
    pub stalled: Gauge,
    /// How long the store's current write has been running, in steps of 0.1 s
    pub disk_write_age_seconds: FloatGauge,
    /// How long the current sync of the Raft log has been running, in steps of 0.1 s
    pub disk_sync_age_seconds: FloatGauge,
    /// Free space on the data directory's disk
    pub disk_free_bytes: Gauge,
    /// Free disk space beyond the level at which the node rejects new tasks
    pub disk_headroom_bytes: Gauge,
    /// How far the wall clock is ahead of the node's clock
    pub clock_offset_seconds: FloatGauge,
    /// 1 if the node has found corrupt data, or if data was missing or corrupt when it started
    pub store_corrupt: Gauge,
    /// Bytes that the scrub has verified
    pub scrubbed_bytes: Counter,
    /// When the scrub last finished reading all stored data, in Unix seconds, or 0
    pub scrub_last_pass_timestamp_seconds: Gauge,
    /// Pending tasks and unfinished jobs in the shards that this node leads
    pub namespace_tasks: LabeledGauge,
    /// Dead letters in the shards that this node leads
    pub namespace_dead_letters: LabeledGauge,
    /// Size of a namespace's data before compression, in the shards that this node leads
    pub namespace_stored_bytes: LabeledGauge,
    /// Responses to a namespace's clients that called this node. A batch counts once
    pub namespace_requests: LabeledCounter,
    /// Those responses that were an error other than `not_found` or `not_leader`
    pub namespace_rejections: LabeledCounter,
    /// Attempts of a namespace's tasks and jobs that this node started
    pub namespace_deliveries: LabeledCounter,
    /// Attempts of a namespace's tasks and jobs that failed
    pub namespace_failures: LabeledCounter,
    /// Due tasks that wait for a destination's pause or limits, in the shards that this node leads
    pub tasks_parked: Gauge,
    /// Failed requests for a share of the destinations' limits. Their tasks wait meanwhile
    pub destination_grant_failures: Counter,
    /// Tasks not sent a second after their due time, in the shards that this node leads. Counts at
    /// most 200,000
    pub tasks_overdue: Gauge,
    /// Time since the oldest overdue task was due, or 0. Use max() across nodes
    pub oldest_overdue_task_age_seconds: FloatGauge,
    /// Age of the metrics that are read from the store; grows while reads hang
    pub store_metrics_age_seconds: FloatGauge,
    /// Jobs in the shards that this node leads, by namespace, queue and state. Waiting jobs include
    /// delayed ones, and finished jobs count until they are removed
    pub queue_jobs: LabeledGauge,
    /// Time since the oldest waiting job became due, or 0, by namespace and queue. Use max() across
    /// nodes
    pub queue_oldest_ready_job_age_seconds: LabeledGauge<f64>,
    /// Handlers that jobs have waited more than a minute for and that no active worker has, by
    /// namespace and queue. Use max() across nodes
    pub queue_missing_handlers: LabeledGauge,
    /// Registered workers; 0 unless this node leads the system shard
    pub workers: LabeledGauge,
    /// Jobs that the active workers can run at once; 0 unless this node leads the system shard
    pub worker_slots: Gauge,
    /// Workflow runs that have not ended, in the shards that this node leads
    pub workflow_runs_active: Gauge,
    /// Highest usage of any client or namespace quota; 0 unless this node leads the system shard
    pub quota_usage_ratio: LabeledGauge<f64>,
    /// Capacity of a budget, in bytes or items
    pub budget_capacity: LabeledGauge,
    /// Amount of a budget that is in use, in the unit of its capacity
    pub budget_held: LabeledGauge,
    /// Requests for a part of a budget that are waiting
    pub budget_waiters: LabeledGauge,
    /// Requests for a part of a budget that had to wait
    pub budget_waits: Family<Labels, Counter>,
    /// Requests for a part of a budget that were rejected or timed out
    pub budget_rejections: Family<Labels, Counter>,
    /// Namespaces that have the `budget_exhausted` alarm for a resource
    pub budget_exhausted: LabeledGauge,
    /// The value of --backup-interval, or 0 if scheduled backups are off
    pub backup_interval_seconds: Gauge,
    /// Shards in the cluster, including the system shard. Use max() across nodes
    pub shards: Gauge,
    /// Shards without a leader that this node can reach. Use max() across nodes
    pub shards_leaderless: Gauge,
    /// Shards with a leader but too few working replicas. Use max() across nodes
    pub shards_under_replicated: Gauge,
    /// Shards that lost the data of too many replicas to elect a leader. Use max() across nodes
    pub shards_quorum_lost: Gauge,
    /// Zones without which a shard would have no quorum; 0 if there is only one. Use max() across
    /// nodes
    pub zones_needed_for_quorum: Gauge,
    /// Shards whose replicas were found to have different data. Use max() across nodes
    pub shards_diverged: Gauge,
    /// Replicas on this node that have stopped at a log entry that they cannot apply
    pub replicas_stopped: Gauge,
    /// Nodes that a cluster with etcd lacks for --replicas copies of each shard. Use max() across
    /// nodes
    pub nodes_missing: Gauge,
    /// 1 if this node uses etcd, and has seen no controller of its cluster for 10 s
    pub controller_missing: Gauge,
    /// Times that this node became a shard's leader, excluding the system shard
    pub leader_changes: Counter,
    /// Most log entries that a peer lacks in any shard that this node leads, by peer. Use max()
    /// across nodes
    pub replication_lag_entries: LabeledGauge,
    /// 1 if a peer has responded in the last 3 s and log entries can reach it, by peer. Omits
    /// drained nodes
    pub peer_up: LabeledGauge,
    /// How far a reachable peer's clock is ahead of this node's, by peer
    pub peer_clock_offset_seconds: LabeledGauge<f64>,
    // Has one series without labels, or none.
    /// 1 if this node is connected to an etcd member that has a leader. Absent without --etcd
    pub etcd_up: LabeledGauge,
    /// 1 while the node rejects new tasks for lack of space
    pub disk_low: Gauge,
    /// 1 while the node rejects new tasks because compaction cannot keep up
    pub compaction_behind: Gauge,
    /// Duration of syncs of the Raft log to disk
    pub disk_sync_duration: Histogram,
    /// 1 if /readyz succeeds
    pub ready: Gauge,
    /// Always 1. Identifies the node
    pub build_info: LabeledGauge,
}

impl Metrics {
    pub fn new() -> Self {
        Self::default()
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
        self.certificate_expiry_timestamp_seconds.get_or_create_owned(&[("use", used_for)])
    }

    /// Encodes all metrics in the OpenMetrics text format, for `/metrics`.
    pub fn text(&self) -> String {
        let mut registry = Registry::default();
        self.register_table(&mut registry);
        // These metrics are parts of other fields.
        let help = "Time to respond to a request, by operation. Excludes long polls";
        register(&mut registry, "request_duration", help, RequestDurations(self.requests.clone()));
        let help = "Trace spans sent to the OTLP collector";
        register(&mut registry, "spans_exported", help, self.tracer.exported.clone());
        let help = "Trace spans lost to a full queue or a failed export";
        register(&mut registry, "spans_dropped", help, self.tracer.dropped.clone());
        let mut out = String::new();
        encode(&mut out, &registry).expect("writing to a String cannot fail");
        out
    }
}

/// Replaces the tenants' names in [`Metrics::text`] with [`OTHER`], and combines the series that
/// become equal: durations and ratios by their maximum, and all others by their sum.
pub fn without_names(text: &str) -> String {
    let mut out = String::new();
    let mut combined: BTreeMap<String, f64> = BTreeMap::new();
    for line in text.lines() {
        if let Some((series, value)) = sample_without_names(line) {
            let is_maximum = series.contains("_seconds{") || series.contains("_ratio{");
            let total = combined.entry(series).or_default();
            *total = if is_maximum { total.max(value) } else { *total + value };
            continue;
        }
        // A comment follows the samples of each metric, including the last.
        for (series, total) in std::mem::take(&mut combined) {
            out += &format!("{series} {total}\n");
        }
        out += line;
        out.push('\n');
    }
    out
}

/// Returns the series and its value, or `None` unless the line is a sample with names.
fn sample_without_names(line: &str) -> Option<(String, f64)> {
    let (metric, rest) = line.split_once('{')?;
    let (labels, value) = rest.rsplit_once("} ")?;
    let mut has_names = false;
    let hide = |label: &str| match label.split_once('=') {
        Some((key, _)) if NAME_LABELS.contains(&key) => {
            has_names = true;
            format!("{key}=\"{OTHER}\"")
        }
        _ => label.to_owned(),
    };
    let labels = labels.split(',').map(hide).collect::<Vec<_>>().join(",");
    has_names.then(|| (format!("{metric}{{{labels}}}"), value.parse().unwrap_or_default()))
}

/// Converts a count to a gauge's value, saturating.
pub fn to_gauge(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn register(registry: &mut Registry, name: &str, help: &str, metric: impl Metric) {
    // The standard metrics of Prometheus clients have no prefix.
    let prefix = if name.starts_with("process_") { "" } else { "boomerang_" };
    let name = format!("{prefix}{name}");
    match metric.metric_type() {
        MetricType::Histogram => {
            registry.register_with_unit(name, help.trim(), Unit::Seconds, metric);
        }
        _ => registry.register(name, help.trim(), metric),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_with_names_are_combined() {
        let metrics = Metrics::new();
        let queue = |name: &str| vec![("namespace", name.to_owned()), ("queue", name.to_owned())];
        let jobs = |name: &str, state: &str| [queue(name), vec![("state", state.into())]].concat();
        metrics.queue_jobs.replace([
            (jobs("alpha", "waiting"), 1),
            (jobs("alpha", "running"), 2),
            (jobs("beta", "waiting"), 4),
        ]);
        let ages = [(queue("alpha"), 1.5), (queue("beta"), 7.5)];
        metrics.queue_oldest_ready_job_age_seconds.replace(ages);
        metrics.budget_waits.get_or_create(&vec![("namespace", "alpha".to_owned())]).inc();
        metrics.peer_up.replace([(vec![("peer", "2".to_owned())], 1)]);
        let text = without_names(&metrics.text());
        for sample in [
            r#"queue_jobs{namespace="(other)",queue="(other)",state="waiting"} 5"#,
            r#"queue_jobs{namespace="(other)",queue="(other)",state="running"} 2"#,
            r#"queue_oldest_ready_job_age_seconds{namespace="(other)",queue="(other)"} 7.5"#,
            r#"budget_waits_total{namespace="(other)"} 1"#,
            r#"peer_up{peer="2"} 1"#,
        ] {
            assert!(text.contains(&format!("\nboomerang_{sample}\n")), "no {sample} in {text}");
        }
        assert!(!text.contains("alpha") && !text.contains("beta"), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }
}
