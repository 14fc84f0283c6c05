//! Opens a connection for any protocol, within the handshake timeout.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::{Address, BoxError, PublishError, Settings, Stream};

/// Covers TLS and authentication, which take up to seven round trips. Less than an attempt's
/// default timeout, so that the attempt reports the cause or gets to the next server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(7);

/// The CPU time that all publishers of one tenant share.
#[derive(Default)]
pub struct Quota {
    cpu: Arc<Mutex<()>>,
}

impl Quota {
    /// Runs CPU-bound work on a blocking thread. A tenant gets one such thread at a time.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let guard = self.cpu.clone().lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            work()
        });
        Ok(task.await?)
    }
}

pub enum HandshakeError {
    /// Becomes [`PublishError::Connect`].
    Transport(BoxError),
    /// Becomes [`PublishError::Handshake`].
    Protocol(String),
}

impl From<BoxError> for HandshakeError {
    fn from(error: BoxError) -> Self {
        Self::Transport(error)
    }
}

impl From<String> for HandshakeError {
    fn from(text: String) -> Self {
        Self::Protocol(text)
    }
}

impl From<&str> for HandshakeError {
    fn from(text: &str) -> Self {
        Self::Protocol(text.to_owned())
    }
}

impl Settings {
    /// Connects and runs `handshake`.
    pub(crate) async fn connect<T, F: Future<Output = Result<T, HandshakeError>>>(
        &self,
        address: &Address,
        handshake: impl FnOnce(Stream) -> F,
    ) -> Result<T, PublishError> {
        let cannot_connect = |source: BoxError| PublishError::Connect {
            address: address.clone(),
            source: source.into(),
        };
        let stream = self.connector.connect(address).await.map_err(cannot_connect)?;
        match timeout(HANDSHAKE_TIMEOUT, handshake(stream)).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(HandshakeError::Transport(source))) => Err(cannot_connect(source)),
            Ok(Err(HandshakeError::Protocol(text))) => {
                Err(PublishError::Handshake(format!("{address}: {text}")))
            }
            Err(_) => Err(PublishError::Handshake(format!(
                "{address}: the handshake timed out; check the URL's scheme and port"
            ))),
        }
    }

    /// Upgrades a connection to `address` to TLS, if that is configured.
    pub(crate) async fn secure(
        &self,
        address: &Address,
        stream: Stream,
    ) -> Result<Stream, BoxError> {
        let Some(config) = &self.tls else { return Ok(stream) };
        let name = ServerName::try_from(address.host.clone())?;
        Ok(Box::new(TlsConnector::from(config.clone()).connect(name, stream).await?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn abandoned_computation_keeps_its_turn() {
        let quota = Quota::default();
        let (finish, finished) = mpsc::channel::<()>();
        assert!(quota.compute(move || finished.recv()).now_or_never().is_none());
        timeout(Duration::from_millis(50), quota.compute(|| ())).await.unwrap_err();
        drop(finish);
        quota.compute(|| ()).await.unwrap();
    }
}
