//! Every metric of a node: names, meanings and units in one place. Everything counts from the start of the process.

use std::sync::atomic::AtomicU64;

use boomerang_task::Protocol;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::events::Events;

/// From a tenth of a millisecond to a minute: the promise is a few milliseconds, the tail is what one looks for.
const LATENESS_SECONDS: [f64; 15] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 15.0, 60.0];

pub struct Metrics {
    registry: Registry,
    /// What is told of single tasks, and not only counted.
    pub events: Events,
    /// From the due instant to the moment the attempt leaves for its receiver.
    pub lateness: Histogram,
    /// From a request's arrival to its answer.
    pub registration_latency: Histogram,
    pub registrations: Counter,
    pub refusals: Counter,
    /// Times that room was decided on without a full count, so that a quota may have been exceeded.
    pub quota_guesses: Counter,
    pub cancellations: Counter,
    /// Sent on to the node that leads.
    pub forwarded: Counter,
    /// Answered with where to go instead.
    pub redirected: Counter,
    pub dispatches: Counter,
    acknowledged: Counter,
    failed_attempts: Counter,
    ended: Family<[(&'static str, &'static str); 2], Counter>,
    pub leases_lost: Counter,
    pub jobs_submitted: Counter,
    pub jobs_claimed: Counter,
    pub jobs_succeeded: Counter,
    pub jobs_failed: Counter,
    pub job_leases_expired: Counter,
    pub runs_started: Counter,
    pub runs_succeeded: Counter,
    pub runs_failed: Counter,
    pub runs_cancelled: Counter,
    pub dead_letters: Gauge,
    pub pending: Gauge,
    pub wheel_timers: Gauge,
    pub wheel_bytes: Gauge,
    pub in_flight: Gauge,
    pub waiting: Gauge,
    pub missed: Gauge,
    pub dead_letters_expired: Gauge,
    pub dead_letters_fullest: Gauge,
    pub dead_letters_oldest: Gauge,
    pub history_fullest: Gauge,
    pub destinations_down: Gauge,
    pub groups_led: Gauge,
    pub groups_suspended: Gauge,
    pub sessions: Gauge,
    pub connections: Gauge,
    pub log_syncs: Gauge,
    pub log_appends: Gauge,
    pub memtable_bytes: Gauge,
    pub cache_bytes: Gauge,
    pub peer_messages: Gauge,
    pub lease_age_seconds: Gauge<f64, AtomicU64>,
    pub disk_free_bytes: Gauge,
    pub clock_offset_seconds: Gauge<f64, AtomicU64>,
    pub store_damaged: Gauge,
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
        let help = "Tasks waiting in the shards that this node leads, by namespace; at most 100 of these";
        r.register("namespace_tasks", help, namespace_tasks.clone());
        let help = "Dead letters in the shards that this node leads, by namespace";
        r.register("namespace_dead_letters", help, namespace_dead_letters.clone());
        let clock_offset_seconds = Gauge::<f64, AtomicU64>::default();
        r.register("clock_offset_seconds", "How far the wall clock is ahead", clock_offset_seconds.clone());
        let (ended, lease_age_seconds) = (Family::default(), Gauge::<f64, AtomicU64>::default());
        r.register(
            "attempts_ended",
            "Attempts by the protocol of their receivers, and by how they ended",
            ended.clone(),
        );
        let help = "How long ago the others were heard by whose promises this node leads";
        r.register("lease_age_seconds", help, lease_age_seconds.clone());
        let help = "When the certificate in use for clients or peers expires, seconds since 1970";
        r.register("certificate_expires_seconds", help, certificate_expires.clone());
        Self {
            events: Events::default(),
            lateness: histogram(r, "lateness", "From due to on its way to the receiver"),
            registration_latency: histogram(r, "registration_latency", "From a registration's arrival to its answer"),
            registrations: counter(r, "registrations", "Tasks accepted"),
            refusals: counter(r, "refusals", "Registrations refused, without those sent to another node"),
            quota_guesses: counter(
                r,
                "quota_guesses",
                "Times that quotas were applied without a full count, or not at all",
            ),
            cancellations: counter(r, "cancellations", "Tasks cancelled before any dispatch"),
            forwarded: counter(r, "forwarded", "Requests sent on to the node that leads"),
            redirected: counter(r, "redirected", "Requests answered with the node that leads"),
            dispatches: counter(r, "dispatches", "Attempts sent to receivers"),
            acknowledged: counter(r, "acknowledged", "Attempts acknowledged by receivers"),
            failed_attempts: counter(r, "failed_attempts", "Attempts that failed"),
            leases_lost: counter(r, "leases_lost", "Times that a lease ran out which nobody had given away"),
            jobs_submitted: counter(r, "jobs_submitted", "Jobs put into queues"),
            jobs_claimed: counter(r, "jobs_claimed", "Leases given to workers"),
            jobs_succeeded: counter(r, "jobs_succeeded", "Jobs that a worker has completed"),
            jobs_failed: counter(r, "jobs_failed", "Jobs whose last attempt has failed"),
            job_leases_expired: counter(r, "job_leases_expired", "Leases of workers that ran out"),
            runs_started: counter(r, "workflow_runs_started", "Workflow runs that were started"),
            runs_succeeded: counter(r, "workflow_runs_succeeded", "Workflow runs that have succeeded"),
            runs_failed: counter(r, "workflow_runs_failed", "Workflow runs that have failed"),
            runs_cancelled: counter(r, "workflow_runs_cancelled", "Workflow runs that were cancelled"),
            dead_letters: gauge(r, "dead_letters", "Dead letters stored"),
            dead_letters_expired: gauge(
                r,
                "dead_letters_expired",
                "Dead letters removed because they were too old or too many, ever",
            ),
            dead_letters_fullest: gauge(
                r,
                "dead_letters_fullest",
                "Of the dead letters that a shard keeps of one client, how many the fullest has, percent; the oldest go beyond 100",
            ),
            dead_letters_oldest: gauge(
                r,
                "dead_letters_oldest",
                "Of the age up to which dead letters are kept, how much the oldest has, percent; they go beyond 100",
            ),
            history_fullest: gauge(
                r,
                "history_fullest",
                "Of the tasks whose end a shard records of one client within an hour, how many have ended of the busiest, percent; none are recorded beyond 100",
            ),
            pending: gauge(r, "pending", "Tasks waiting, on disk"),
            wheel_timers: gauge(r, "wheel_timers", "Timers in the wheels: the tasks of the window"),
            wheel_bytes: gauge(r, "wheel_bytes", "Memory the wheels hold"),
            in_flight: gauge(r, "in_flight", "Attempts sent and not yet settled"),
            waiting: gauge(r, "waiting", "Attempts that are due and wait for their destinations"),
            missed: gauge(r, "missed", "Due instants of recurring tasks that were left out or merged, ever"),
            destinations_down: gauge(r, "destinations_down", "Destinations that get no attempts but probes"),
            groups_led: gauge(r, "groups_led", "Groups this node leads"),
            groups_suspended: gauge(r, "groups_suspended", "Groups this node led and is not sure of: nothing leaves"),
            sessions: gauge(r, "sessions", "Sessions open"),
            connections: gauge(r, "connections", "Client connections open"),
            log_syncs: gauge(r, "log_syncs", "Times the log was synced to disk"),
            log_appends: gauge(r, "log_appends", "Writes to the log that waited for a sync"),
            cache_bytes: gauge(r, "cache_bytes", "Memory of the store for what is read again"),
            peer_messages: gauge(r, "peer_messages", "Messages of Raft sent to other nodes since the start"),
            ended,
            lease_age_seconds,
            memtable_bytes: gauge(r, "memtable_bytes", "Memory of the store for what is not flushed"),
            disk_free_bytes: gauge(r, "disk_free_bytes", "Free space on the disk of the data folder"),
            clock_offset_seconds,
            store_damaged: gauge(
                r,
                "store_damaged",
                "1 if something that had been on disk was missing when the node started",
            ),
            certificate_expires,
            namespace_tasks,
            namespace_dead_letters,
            registry,
        }
    }

    /// What there is in a namespace.
    pub fn set_namespace(&self, name: &str, tasks: i64, dead_letters: i64) {
        let label = [("namespace", name.to_owned())];
        self.namespace_tasks.get_or_create(&label).set(tasks);
        self.namespace_dead_letters.get_or_create(&label).set(dead_letters);
    }

    /// How an attempt has ended.
    pub fn attempt_ended(&self, protocol: Protocol, is_acknowledged: bool) {
        let (all, outcome) = match is_acknowledged {
            true => (&self.acknowledged, "acknowledged"),
            false => (&self.failed_attempts, "failed"),
        };
        all.inc();
        self.ended.get_or_create(&[("protocol", protocol.name()), ("outcome", outcome)]).inc();
    }

    /// `used_for`: `clients` or `peers`. Shown from when it is asked for.
    pub fn certificate_expires(&self, used_for: &'static str) -> Gauge {
        self.certificate_expires.get_or_create_owned(&[("use", used_for)])
    }

    /// What `/metrics` answers.
    pub fn text(&self) -> String {
        let mut out = String::new();
        encode(&mut out, &self.registry).expect("a string takes everything");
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

fn histogram(registry: &mut Registry, name: &str, help: &str) -> Histogram {
    let metric = Histogram::new(LATENESS_SECONDS);
    registry.register_with_unit(name, help, Unit::Seconds, metric.clone());
    metric
}
