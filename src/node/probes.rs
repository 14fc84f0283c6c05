//! Answers health checks and metrics requests from the moment that the HTTP port is bound.

use std::sync::{Arc, OnceLock};

use boomerang_base::metrics::Metrics;
use boomerang_cluster::Placement;
use boomerang_core::locks::Mutex;
use boomerang_server::http::NodeMonitor;
use futures::future::BoxFuture;

use crate::{Monitor, process_metrics};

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

/// Describes the startup phase that ends when the node hosts its replicas.
pub(crate) fn placement_phase(placement: &Placement) -> &'static str {
    match placement {
        Placement::SingleNode => "starting the shards",
        Placement::Static { .. } => "waiting for the other nodes in --peers",
        Placement::Etcd { .. } => "waiting for the placement from etcd",
    }
}

impl NodeMonitor for Probes {
    fn not_ready(&self) -> Option<String> {
        match self.monitor.get() {
            None => Some(format!("the node is starting: {}", *self.phase.lock())),
            Some(monitor) => monitor.not_ready(),
        }
    }

    fn needs_restart(&self) -> Option<String> {
        let stall = self.monitor.get()?.service.router().cluster().progress().stall?;
        stall.needs_restart().then(|| stall.to_string())
    }

    fn survey_store(&self) -> BoxFuture<'static, ()> {
        match self.monitor.get() {
            Some(monitor) => monitor.service.survey_store(),
            None => Box::pin(async {}),
        }
    }

    fn refresh_metrics(&self) {
        process_metrics::refresh(&self.metrics.process);
        if let Some(monitor) = self.monitor.get() {
            monitor.refresh_metrics();
        }
    }

    fn metrics(&self) -> String {
        self.metrics.text()
    }
}
