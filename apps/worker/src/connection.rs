//! A client wrapper that connects lazily and reconnects after a timeout or an `unauthorized`
//! error. Also the worker's retry helpers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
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
    /// How often a request was unauthorized. It selects the address to dial first.
    rejections: AtomicUsize,
}

impl Connection {
    pub fn new(options: &Options) -> Self {
        Self { options: options.clone(), client: Mutex::default(), rejections: AtomicUsize::new(0) }
    }

    /// Fails with `unauthorized` only if a new connection, to the next address, gets that too.
    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let response = self.call_once(request.clone()).await;
        if !response.as_ref().is_err_and(is_unauthorized) {
            return response;
        }
        self.rejections.fetch_add(1, Ordering::Relaxed);
        self.call_once(request).await
    }

    async fn call_once<R: Request>(&self, request: R) -> Result<R::Response, ClientError> {
        let client = match &mut *self.client.lock().await {
            Some(client) => client.clone(),
            none => {
                let mut options = self.options.clone();
                let rejections = self.rejections.load(Ordering::Relaxed);
                let first = rejections.checked_rem(options.addresses.len()).unwrap_or(0);
                options.addresses.rotate_left(first);
                none.insert(Arc::new(Box::pin(Client::connect(options)).await?)).clone()
            }
        };
        let response = Box::pin(client.call(request)).await;
        // After a timeout, the machine may have lost power, and its connection would stay open for
        // many minutes.
        let needs_reconnect = |error: &ClientError| {
            matches!(error, ClientError::Timeout { .. }) || is_unauthorized(error)
        };
        if response.as_ref().is_err_and(needs_reconnect) {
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
        is_unauthorized(error) && matches!(self.options.credentials, Credentials::TokenFile(_))
    }

    pub async fn disconnect(&self) {
        if let Some(client) = self.client.lock().await.take() {
            client.disconnect();
        }
    }
}

fn is_unauthorized(error: &ClientError) -> bool {
    error.code() == Some(Code::Unauthorized)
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

#[cfg(test)]
mod tests {
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{HeartbeatWorkerRequest, Status};

    use super::*;

    #[tokio::test]
    async fn credentials_are_invalid_only_if_two_nodes_say_so() {
        for second_accepts in [true, false] {
            let nodes = [FakeNode::start().await, FakeNode::start().await];
            let addresses = nodes.iter().map(FakeNode::address).collect();
            let connection = Connection::new(&Options { addresses, ..nodes[0].options() });
            for (node, accepts) in nodes.into_iter().zip([false, second_accepts]) {
                tokio::spawn(async move {
                    loop {
                        let mut peer = node.accept().await;
                        while let Some(request) = peer.next().await {
                            let response = match request.payload {
                                _ if !accepts => {
                                    fake::handshake_rejection(Status::Unauthorized, "no")
                                }
                                Some(Payload::AuthHandshake(_)) => fake::handshake_response("a", 0),
                                _ => Payload::HeartbeatWorkerResponse(Default::default()),
                            };
                            peer.send(request.request_id, response).await;
                        }
                    }
                });
            }
            let result = connection.call(HeartbeatWorkerRequest::default()).await;
            let expected = (!second_accepts).then_some(Some(Code::Unauthorized));
            assert_eq!(result.err().map(|error| error.code()), expected);
        }
    }
}
