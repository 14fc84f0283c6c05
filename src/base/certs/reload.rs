//! What is made of certificates, and made anew when their files change, and at SIGHUP.
//!
//! Whoever connects from then on sees the new ones, and connections that are open stay. Files that cannot be used leave
//! what there was, and the log says so: half of a pair may be there, and the next look finds the rest. When a
//! certificate should have been renewed, the log says that, once a day.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use rustls::pki_types::UnixTime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;

use super::contents::Validity;
use super::files::{TlsFiles, TlsParts};
use crate::critical;
use crate::flags::WrongFlag;

/// How often the files are looked at. What replaces them may do so in several steps.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(DAY_SECONDS);
const DAY_SECONDS: u64 = 24 * 3_600;

/// What is made of the files as they are now. Cheap to clone.
pub struct Current<T>(watch::Receiver<Arc<T>>);

impl<T> Clone for Current<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

type Make<T> = fn(TlsParts) -> Result<T, Box<dyn Error>>;

impl<T: Send + Sync + 'static> Current<T> {
    /// Looks at the files until its last clone is gone, on the runtime that this is called on. `expires`: when the
    /// certificate in use does, in seconds since 1970.
    pub fn of(files: TlsFiles, expires: Gauge, make: Make<T>) -> Result<Self, WrongFlag> {
        let Made { value, digest, validity } = Made::of(&files, make, None)?.expect("nothing was made before");
        let (value, current) = watch::channel(Arc::new(value));
        expires.set(shown(validity.until));
        critical::spawn(
            "who renews certificates",
            Renewal { files, make, expires, digest, validity, warned: None, value }.run(),
        );
        Ok(Self(current))
    }

    pub fn get(&self) -> Arc<T> {
        self.0.borrow().clone()
    }
}

fn shown(seconds: u64) -> i64 {
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

struct Made<T> {
    value: T,
    digest: [u8; 32],
    /// Of the certificate that is shown.
    validity: Validity,
}

impl<T> Made<T> {
    /// `None` when the files are those of `before`.
    fn of(files: &TlsFiles, make: Make<T>, before: Option<[u8; 32]>) -> Result<Option<Self>, WrongFlag> {
        let parts = files.read()?;
        let digest = parts.digest;
        if before == Some(digest) {
            return Ok(None);
        }
        let validity = parts.chain.first().and_then(Validity::of);
        let validity = validity.ok_or_else(|| files.cert.unusable("does not say how long it is valid"))?;
        let value = make(parts).map_err(|error| files.cert.unusable(error))?;
        Ok(Some(Self { value, digest, validity }))
    }
}

struct Renewal<T> {
    files: TlsFiles,
    make: Make<T>,
    expires: Gauge,
    digest: [u8; 32],
    validity: Validity,
    warned: Option<Instant>,
    value: watch::Sender<Arc<T>>,
}

impl<T: Send + Sync + 'static> Renewal<T> {
    async fn run(mut self) {
        let mut hangups = signal(SignalKind::hangup()).expect("signals can be handled");
        let mut looks = tokio::time::interval(LOOK_EVERY);
        // Why the files cannot be used, as it was said last.
        let mut told = None;
        loop {
            let asked = tokio::select! {
                () = self.value.closed() => return,
                _ = looks.tick() => false,
                _ = hangups.recv() => true,
            };
            let (files, make, before) = (self.files.clone(), self.make, (!asked).then_some(self.digest));
            let made = tokio::task::spawn_blocking(move || Made::of(&files, make, before));
            let made = match made.await {
                // The runtime ends.
                Err(error) if error.is_cancelled() => return,
                made => made.expect("reading certificates does not panic"),
            };
            match made {
                Ok(made) => {
                    told = None;
                    if let Some(made) = made {
                        self.renew(made);
                    }
                }
                Err(error) => {
                    let text = error.to_string();
                    if asked || told.as_ref() != Some(&text) {
                        tracing::warn!(%error, "the certificates stay as they were");
                        told = Some(text);
                    }
                }
            }
            self.warn();
        }
    }

    fn renew(&mut self, Made { value, digest, validity }: Made<T>) {
        self.expires.set(shown(validity.until));
        (self.digest, self.validity, self.warned) = (digest, validity, None);
        self.value.send_replace(Arc::new(value));
        tracing::info!(cert = %self.files.cert, "certificates were read again");
    }

    fn warn(&mut self) {
        let now = UnixTime::now().as_secs();
        if !self.validity.is_late(now) || self.warned.is_some_and(|at| at.elapsed() < WARN_EVERY) {
            return;
        }
        self.warned = Some(Instant::now());
        let (cert, key) = (&self.files.cert, &self.files.key);
        let when = match self.validity.until.checked_sub(now) {
            Some(left) => format!("expires in {} days", left / DAY_SECONDS),
            None => "has expired, and whoever looks refuses it".to_owned(),
        };
        tracing::warn!("the certificate {cert} {when}: replace it and its key, {key}; no restart is needed");
    }
}
