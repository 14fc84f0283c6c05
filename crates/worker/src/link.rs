//! A client that connects when it is needed, and starts afresh when a node has fallen silent.

use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{Client, ClientError, Options};
use boomerang_task::Pauses;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use tokio::sync::Mutex;

pub(crate) struct Link {
    options: Options,
    client: Mutex<Option<Arc<Client>>>,
}

impl Link {
    pub fn new(options: &Options) -> Self {
        Self { options: options.clone(), client: Mutex::default() }
    }

    pub async fn call<R: Request>(&self, request: R) -> Result<R::Answer, ClientError> {
        let client = match &mut *self.client.lock().await {
            Some(client) => client.clone(),
            none => none.insert(Arc::new(Box::pin(Client::connect(self.options.clone())).await?)).clone(),
        };
        let answer = Box::pin(client.call(request)).await;
        // The connection to a machine that has lost its power stays open for many minutes.
        if matches!(answer, Err(ClientError::Timeout { .. })) {
            self.client.lock().await.take_if(|current| Arc::ptr_eq(current, &client));
        }
        answer
    }

    /// Repeats a request until it is done or refused for good. The caller bounds the time.
    pub async fn insist<R: Request>(&self, request: R) -> Result<R::Answer, ClientError> {
        let mut backoff = Backoff::up_to(Duration::from_secs(1));
        loop {
            match self.call(request.clone()).await {
                Err(error) if !is_final(&error) => tracing::debug!(%error, "a request is repeated"),
                answer => return answer,
            }
            backoff.pause().await;
        }
    }

    pub async fn disconnect(&self) {
        if let Some(client) = self.client.lock().await.take() {
            client.disconnect();
        }
    }
}

/// Whether the same request would be refused again.
pub(crate) fn is_final(error: &ClientError) -> bool {
    matches!(error, ClientError::Invalid(_) | ClientError::TooLarge { .. })
        || matches!(error.code(), Some(Code::InvalidRequest | Code::Unauthorized | Code::NotFound | Code::StaleLease))
}

/// Growing random pauses between tries.
pub(crate) struct Backoff(Pauses);

impl Backoff {
    pub fn up_to(max: Duration) -> Self {
        Self(Pauses::new(max.min(Duration::from_millis(100)), max))
    }

    pub async fn pause(&mut self) {
        tokio::time::sleep(self.0.next(rand::random())).await;
    }
}
