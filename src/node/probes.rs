//! Answers health checks and metrics requests from the moment that the HTTP port is bound.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use boomerang_base::metrics::{Metrics, to_gauge};
use boomerang_callback::Callbacks;
use boomerang_cluster::{Cluster, health};
use boomerang_core::locks::Mutex;
use boomerang_dispatch::propose::DiskState;
use boomerang_server::http::NodeMonitor;
use boomerang_service::Service;
use boomerang_store::Store;
use boomerang_store::writer::Writer;
use futures::future::BoxFuture;
use tokio::sync::watch;

use crate::process_metrics;

pub(crate) struct Probes {
    /// What the node is doing while it starts.
    phase: Mutex<&'static str>,
    /// Set once the node has started.
    monitor: OnceLock<Monitor>,
    metrics: Arc<Metrics>,
}

impl Probes {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self { phase: Mutex::new("opening the store"), monitor: OnceLock::new(), metrics }
    }

    pub fn set_phase(&self, phase: &'static str) {
        *self.phase.lock() = phase;
    }

    pub fn set_started(&self, monitor: Monitor) {
        self.monitor.get_or_init(|| monitor);
    }
}

impl NodeMonitor for Probes {
    fn not_ready(&self) -> Option<String> {
        match self.monitor.get() {
            None => Some(format!("the node is starting: {}", *self.phase.lock())),
            Some(monitor) => health::not_ready(&monitor.cluster),
        }
    }

    fn needs_restart(&self) -> Option<String> {
        let stall = self.monitor.get()?.cluster.progress().stall?;
        stall.needs_restart().then(|| stall.to_string())
    }

    fn survey_store(&self) -> BoxFuture<'static, ()> {
        match self.monitor.get() {
            Some(monitor) => monitor.service.survey_store(),
            None => Box::pin(async {}),
        }
    }

    fn refresh_metrics(&self) {
        process_metrics::refresh(&self.metrics);
        if let Some(monitor) = self.monitor.get() {
            monitor.refresh_metrics(&self.metrics);
        }
    }

    fn metrics(&self) -> String {
        self.metrics.text()
    }
}

/// The components that [`Probes`] reads once the node has started.
pub(crate) struct Monitor {
    pub cluster: Cluster,
    pub callbacks: Callbacks,
    pub store: Store,
    pub writer: Writer,
    pub disk: watch::Receiver<DiskState>,
    pub service: Arc<Service>,
    pub metrics_names_max: usize,
}

impl Monitor {
    fn refresh_metrics(&self, metrics: &Metrics) {
        let counts = self.cluster.leader_state().counts();
        metrics.ready.set(i64::from(health::not_ready(&self.cluster).is_none()));
        let is_low = matches!(*self.disk.borrow(), DiskState::Low(_) | DiskState::Full(_));
        metrics.disk_low.set(i64::from(is_low));
        metrics.wheel_timers.set(to_gauge(counts.timers));
        metrics.wheel_bytes.set(to_gauge(counts.wheel_bytes));
        metrics.attempts_in_flight.set(to_gauge(counts.in_flight));
        metrics.attempts_waiting.set(to_gauge(counts.waiting));
        metrics
            .dead_letters_limit_usage_ratio
            .set(counts.dead_letters_limit_percent as f64 / 100.0);
        metrics
            .dead_letters_retention_usage_ratio
            .set(counts.dead_letters_retention_percent as f64 / 100.0);
        metrics.history_limit_usage_ratio.set(counts.history_limit_percent as f64 / 100.0);
        let destinations = self.callbacks.counts();
        metrics.destinations_down.set(to_gauge(destinations.breakers_open));
        metrics.shards_led.set(to_gauge(counts.led));
        metrics.shards_suspended.set(to_gauge(counts.suspended));
        metrics.shards_paused.set(to_gauge(self.cluster.leader_state().paused_shards()));
        metrics.sessions.set(to_gauge(self.service.sessions().count()));
        let (syncs, appends) = self.writer.counts();
        // `fetch_max` keeps the counters monotonic when scrapes overlap.
        metrics.occurrences_missed.inner().fetch_max(counts.missed, Ordering::Relaxed);
        metrics.dead_letters_expired.inner().fetch_max(counts.expired, Ordering::Relaxed);
        metrics.log_syncs.inner().fetch_max(syncs, Ordering::Relaxed);
        metrics.log_appends.inner().fetch_max(appends, Ordering::Relaxed);
        if self.store.latent_corruption().reason().is_some() {
            metrics.store_corrupt.set(1);
        }
        let messages = self.cluster.network().messages();
        metrics.peer_messages.inner().fetch_max(messages, Ordering::Relaxed);
        metrics.leader_lease_age_seconds.set(self.cluster.groups().lease_age().as_secs_f64());
        self.service.refresh_metrics(self.metrics_names_max);
    }
}
