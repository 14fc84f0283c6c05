//! Rebuilds TLS configuration when the certificate files change, and on SIGHUP.
//!
//! New connections use the new certificates; open connections are unaffected. If the files are
//! invalid, the previous configuration stays in use and a warning is logged. That can be temporary:
//! a poll may see a new certificate before its key is written. While a certificate is due for
//! renewal, a warning is logged once a day.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use rustls::pki_types::UnixTime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;

use super::contents::Validity;
use super::files::{TlsFiles, TlsMaterial};
use super::revocation::RevocationList;
use crate::critical;
use crate::flags::InvalidFlag;
use crate::metrics::to_gauge;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const WARN_INTERVAL: Duration = Duration::from_secs(DAY_SECONDS);
const DAY_SECONDS: u64 = 24 * 3_600;

/// A value built from the latest valid certificate files. Cheap to clone.
pub struct Reloading<T> {
    current: watch::Receiver<Arc<T>>,
    pub revoked: RevocationList,
}

impl<T> Clone for Reloading<T> {
    fn clone(&self) -> Self {
        Self { current: self.current.clone(), revoked: self.revoked.clone() }
    }
}

type BuildFn<T> = Arc<dyn Fn(TlsMaterial) -> Result<T, Box<dyn Error>> + Send + Sync>;

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Builds the initial value, then polls the files on the current runtime until the last clone
    /// is dropped. The `expires` gauge tracks the active chain's expiry, in Unix seconds.
    pub fn start(
        files: TlsFiles,
        expires: Gauge,
        build: impl Fn(TlsMaterial) -> Result<T, Box<dyn Error>> + Send + Sync + 'static,
    ) -> Result<Self, InvalidFlag> {
        let build: BuildFn<T> = Arc::new(build);
        let revoked = RevocationList::default();
        let Loaded { value, digest, validity } = Loaded::load(&files, &revoked, &build, None)?
            .expect("the first load has no previous digest");
        let (value, current) = watch::channel(Arc::new(value));
        expires.set(to_gauge(validity.not_after));
        critical::spawn(
            "certificate reloader",
            Reloader { files, build, expires, digest, validity, warned_at: None, value }
                .run(revoked.clone()),
        );
        Ok(Self { current, revoked })
    }

    pub fn get(&self) -> Arc<T> {
        self.current.borrow().clone()
    }
}

struct Loaded<T> {
    value: T,
    digest: [u8; 32],
    validity: Validity,
}

impl<T> Loaded<T> {
    /// Returns `None` if the files still have the digest `previous_digest`. Updates `revoked`
    /// first, so that a revocation takes effect even if the other files are invalid.
    fn load(
        files: &TlsFiles,
        revoked: &RevocationList,
        build: &BuildFn<T>,
        previous_digest: Option<[u8; 32]>,
    ) -> Result<Option<Self>, InvalidFlag> {
        if let Some(file) = &files.revoked {
            revoked.load(file)?;
        }
        let material = files.read()?;
        let digest = material.digest;
        if previous_digest == Some(digest) {
            return Ok(None);
        }
        let validity = Validity::from_chain(&material.chain);
        let validity =
            validity.ok_or_else(|| files.cert.error("cannot parse the validity period"))?;
        let value = build(material).map_err(|error| files.cert.error(error))?;
        Ok(Some(Self { value, digest, validity }))
    }
}

struct Reloader<T> {
    files: TlsFiles,
    build: BuildFn<T>,
    expires: Gauge,
    digest: [u8; 32],
    validity: Validity,
    warned_at: Option<Instant>,
    value: watch::Sender<Arc<T>>,
}

impl<T: Send + Sync + 'static> Reloader<T> {
    async fn run(mut self, revoked: RevocationList) {
        let mut hangups =
            signal(SignalKind::hangup()).expect("failed to install the SIGHUP handler");
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        // Avoids logging the same error on every poll.
        let mut last_error = None;
        loop {
            let is_forced = tokio::select! {
                () = self.value.closed() => return,
                _ = polls.tick() => false,
                _ = hangups.recv() => true,
            };
            let files = self.files.clone();
            let revoked = revoked.clone();
            let build = self.build.clone();
            let previous_digest = (!is_forced).then_some(self.digest);
            let loaded = tokio::task::spawn_blocking(move || {
                Loaded::load(&files, &revoked, &build, previous_digest)
            });
            let loaded = match loaded.await {
                // The runtime is shutting down.
                Err(error) if error.is_cancelled() => return,
                loaded => loaded.expect("certificate loading panicked"),
            };
            match loaded {
                Ok(loaded) => {
                    last_error = None;
                    if let Some(loaded) = loaded {
                        self.install(loaded);
                    }
                }
                Err(error) => {
                    let text = error.to_string();
                    if is_forced || last_error.as_ref() != Some(&text) {
                        tracing::warn!(%error, "certificate reload failed; keeping the current certificates");
                        last_error = Some(text);
                    }
                }
            }
            self.warn_if_expiring();
        }
    }

    fn install(&mut self, Loaded { value, digest, validity }: Loaded<T>) {
        self.expires.set(to_gauge(validity.not_after));
        self.digest = digest;
        self.validity = validity;
        self.warned_at = None;
        self.value.send_replace(Arc::new(value));
        tracing::info!(cert = %self.files.cert, "certificates reloaded");
    }

    fn warn_if_expiring(&mut self) {
        let now = UnixTime::now().as_secs();
        if !self.validity.needs_renewal(now)
            || self.warned_at.is_some_and(|at| at.elapsed() < WARN_INTERVAL)
        {
            return;
        }
        self.warned_at = Some(Instant::now());
        let cert = &self.files.cert;
        let key = &self.files.key;
        match self.validity.not_after.checked_sub(now) {
            Some(remaining) => tracing::warn!(
                %cert,
                %key,
                days_left = remaining / DAY_SECONDS,
                "certificate expires soon; replace it and its key (no restart needed)"
            ),
            None => tracing::error!(
                %cert,
                %key,
                "certificate has expired; replace it and its key (no restart needed)"
            ),
        }
    }
}
