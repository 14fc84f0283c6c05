//! A client wrapper that connects lazily and reconnects after a timeout.

use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{Client, ClientError, Credentials, Options};
use boomerang_core::JitteredBackoff;
use boomerang_core::causes::error_chain;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use tokio::sync::Mutex;

pub(crate) struct Connection {
    options: Options,
    client: Mutex<Option<Arc<Client>>>,
}

impl Connection {
    pub fn new(options: &Options) -> Self {
        Self { options: options.clone(), client: Mutex::default() }
    }

    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let client = match &mut *self.client.lock().await {
            Some(client) => client.clone(),
            none => none
                .insert(Arc::new(Box::pin(Client::connect(self.options.clone())).await?))
                .clone(),
        };
        let response = Box::pin(client.call(request)).await;
        // Reconnect, because a connection to a machine that lost power stays open for many minutes.
        if matches!(response, Err(ClientError::Timeout { .. })) {
            self.client.lock().await.take_if(|current| Arc::ptr_eq(current, &client));
        }
        response
    }

    /// Retries a request until it succeeds or fails permanently. The caller must apply a timeout.
    pub async fn retry_request<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let mut backoff = Backoff::up_to(Duration::from_secs(1));
        loop {
            match self.call(request.clone()).await {
                Err(error) if !is_permanent(&error) || self.may_get_new_token(&error) => {
                    tracing::debug!(error = %error_chain(&error), "retrying request");
                }
                response => return response,
            }
            backoff.wait().await;
        }
    }

    /// Whether a retry can succeed once the token file has been updated.
    fn may_get_new_token(&self, error: &ClientError) -> bool {
        error.code() == Some(Code::Unauthorized)
            && matches!(self.options.credentials, Credentials::TokenFile(_))
    }

    pub async fn disconnect(&self) {
        if let Some(client) = self.client.lock().await.take() {
            client.disconnect();
        }
    }
}

/// Whether a retry would fail in the same way.
pub(crate) fn is_permanent(error: &ClientError) -> bool {
    matches!(error, ClientError::Invalid(_) | ClientError::TooLarge { .. })
        || matches!(
            error.code(),
            Some(Code::InvalidRequest | Code::Unauthorized | Code::NotFound | Code::StaleLease)
        )
}

/// Exponential backoff with jitter.
pub(crate) struct Backoff(JitteredBackoff);

impl Backoff {
    pub fn up_to(max: Duration) -> Self {
        Self(JitteredBackoff::new(max.min(Duration::from_millis(100)), max))
    }

    pub async fn wait(&mut self) {
        tokio::time::sleep(self.0.next(rand::random())).await;
    }
}
