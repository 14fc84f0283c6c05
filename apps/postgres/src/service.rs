//! What the long-running commands share: their flags, reconnection, and the metrics endpoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use crate::api::{Api, ApiFlags};
use crate::database::{Connection, Database, DatabaseFlags};
use crate::error::{Error, Result};
use crate::migrate;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(clap::Args)]
pub struct ServiceFlags {
    #[command(flatten)]
    database: DatabaseFlags,
    #[command(flatten)]
    api: ApiFlags,
    /// Serve Prometheus metrics at /metrics on this address, without authentication
    #[arg(long, env = "BOOMERANG_POSTGRES_METRICS_ADDR", value_name = "IP:PORT")]
    metrics_addr: Option<SocketAddr>,
}

pub struct Service {
    pub api: Api,
    database: Database,
    connections: Gauge,
    errors: Counter,
}

/// A registry whose metric names start with `boomerang_postgres_`.
pub fn registry() -> Registry {
    Registry::with_prefix("boomerang_postgres")
}

impl Service {
    /// Validates the flags, and starts serving the metrics in `registry`.
    pub async fn start(flags: ServiceFlags, mut registry: Registry) -> Result<Self> {
        let database = Database::new(&flags.database)?;
        let api = Api::new(flags.api)?;
        let connections = Gauge::default();
        let errors = Counter::default();
        registry.register("connections", "Open connections to PostgreSQL", connections.clone());
        registry.register("errors", "Failures that were followed by a retry", errors.clone());
        if let Some(address) = flags.metrics_addr {
            serve_metrics(address, registry).await?;
        }
        Ok(Self { api, database, connections, errors })
    }

    /// Connects, checks the schema, and calls `session`. Starts again after an
    /// [`Error::Transient`], and returns any other result.
    pub async fn reconnect(
        &self,
        mut session: impl AsyncFnMut(&Connection) -> Result<()>,
    ) -> Result<()> {
        let mut backoff = Backoff::default();
        let mut has_connected = false;
        loop {
            let result = match self.database.connect().await {
                Ok(connection) => {
                    has_connected = true;
                    tracing::info!("connected to PostgreSQL");
                    let started = Instant::now();
                    self.connections.inc();
                    let work = async {
                        migrate::check(&connection.client).await?;
                        session(&connection).await
                    };
                    let result = tokio::select! {
                        biased;
                        result = work => result,
                        error = connection.wait_until_silent() => Err(error),
                    };
                    self.connections.dec();
                    if started.elapsed() > BACKOFF_MAX {
                        backoff.reset();
                    }
                    result
                }
                // At startup, this is a wrong setting. Later, it may be a passing change of roles.
                Err(error) if error.is_rejected && !has_connected => Err(Error::Fatal(error.text)),
                Err(error) => Err(Error::Transient(error.text)),
            };
            let Err(error) = result else { return Ok(()) };
            self.retry_after(error, &mut backoff).await?;
        }
    }

    /// Logs and counts an [`Error::Transient`], and waits. Returns any other error.
    pub async fn retry_after(&self, error: Error, backoff: &mut Backoff) -> Result<()> {
        let Error::Transient(error) = error else { return Err(error) };
        self.errors.inc();
        tracing::warn!(error, "retrying after an error");
        backoff.wait().await;
        Ok(())
    }
}

/// A delay that doubles with each use, from [`BACKOFF_MIN`] to [`BACKOFF_MAX`].
#[derive(Default)]
pub struct Backoff(Duration);

impl Backoff {
    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        tokio::time::sleep(self.0).await;
    }

    pub fn reset(&mut self) {
        self.0 = Duration::ZERO;
    }
}

async fn serve_metrics(address: SocketAddr, registry: Registry) -> Result<()> {
    let listener = tokio::net::TcpListener::bind(address).await.map_err(|error| {
        Error::Fatal(format!("--metrics-addr: cannot listen on {address}: {error}"))
    })?;
    let registry = Arc::new(registry);
    let metrics = axum::routing::get(move || {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        std::future::ready(([(CONTENT_TYPE, OPENMETRICS)], text))
    });
    let router = axum::Router::new().route("/metrics", metrics);
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(())
}
