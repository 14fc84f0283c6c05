//! Keeps one connection to any of the URL's servers, for NATS and AMQP.
//!
//! A connection that has failed is replaced, even if its library has reconnected, so that the
//! address is checked again and the waiting attempts learn of the outage.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use boomerang_core::BrokerUrl;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio_util::task::AbortOnDropHandle;

use crate::{Address, Message, PublishError, Publisher, Settings};

/// Closes when it is dropped. The methods are those of [`Publisher`].
pub trait Connection: Sized + Send + Sync + 'static {
    fn open(
        settings: &Settings,
        address: &Address,
    ) -> impl Future<Output = Result<Self, PublishError>> + Send;

    fn is_open(&self) -> bool;

    fn publish(&self, message: Message) -> impl Future<Output = Result<(), PublishError>> + Send;

    fn check(&self, url: &BrokerUrl) -> impl Future<Output = Result<String, PublishError>> + Send;
}

type Opening<C> = Shared<BoxFuture<'static, Result<Arc<C>, PublishError>>>;

pub struct Reconnecting<C> {
    servers: Arc<Servers>,
    latest: Mutex<Option<Opening<C>>>,
}

impl<C: Connection> Reconnecting<C> {
    pub fn new(settings: Settings) -> Self {
        let servers = Arc::new(Servers { settings, next: AtomicUsize::new(0) });
        Self { servers, latest: Mutex::new(None) }
    }

    /// Concurrent callers share one attempt to connect. It is a task, so that it gets past
    /// unresponsive servers even if each caller gives up sooner.
    fn connection(&self) -> Opening<C> {
        let mut latest = self.latest.lock().unwrap();
        // Discard an attempt that has failed, or whose connection has closed.
        latest.take_if(|opening| {
            let result = opening.clone().now_or_never();
            result.is_some_and(|result| !result.is_ok_and(|connection| connection.is_open()))
        });
        let opening = latest.get_or_insert_with(|| {
            let task = AbortOnDropHandle::new(tokio::spawn(self.servers.clone().open_any()));
            let stopped = |_| Err(PublishError::Unavailable("the client stopped".to_owned()));
            task.map(move |result| result.unwrap_or_else(stopped)).boxed().shared()
        });
        opening.clone()
    }
}

impl<C: Connection> Publisher for Reconnecting<C> {
    fn publish(&self, message: Message) -> BoxFuture<'_, Result<(), PublishError>> {
        Box::pin(async move { self.connection().await?.publish(message).await })
    }

    fn check<'a>(&'a self, url: &'a BrokerUrl) -> BoxFuture<'a, Result<String, PublishError>> {
        Box::pin(async move { self.connection().await?.check(url).await })
    }
}

struct Servers {
    settings: Settings,
    /// Rotates through the servers, so that the one whose connection has failed is tried last.
    next: AtomicUsize,
}

impl Servers {
    async fn open_any<C: Connection>(self: Arc<Self>) -> Result<Arc<C>, PublishError> {
        let addresses = self.settings.servers();
        let mut failure = PublishError::Unavailable("no server is configured".to_owned());
        for _ in &addresses {
            let index = self.next.fetch_add(1, Ordering::Relaxed) % addresses.len();
            match C::open(&self.settings, &addresses[index]).await {
                Ok(connection) => return Ok(Arc::new(connection)),
                // A server's response explains more than another server's absence.
                Err(_) if matches!(failure, PublishError::Handshake(_)) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::connect::cannot_connect;
    use crate::connect::tests::settings;

    /// Takes a second to connect. Its host name says what happens then.
    struct Fake {
        host: String,
        is_open: AtomicBool,
    }

    impl Connection for Fake {
        async fn open(_: &Settings, address: &Address) -> Result<Self, PublishError> {
            sleep(Duration::from_secs(1)).await;
            match address.host.as_str() {
                "down" => Err(cannot_connect(address, "refused".into())),
                "denies" => Err(PublishError::Handshake("wrong password".to_owned())),
                host => Ok(Self { host: host.to_owned(), is_open: AtomicBool::new(true) }),
            }
        }

        fn is_open(&self) -> bool {
            self.is_open.load(Ordering::Relaxed)
        }

        async fn publish(&self, _: Message) -> Result<(), PublishError> {
            Ok(())
        }

        async fn check(&self, _: &BrokerUrl) -> Result<String, PublishError> {
            Ok(self.host.clone())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_connection_until_it_closes() {
        let client = Reconnecting::<Fake>::new(settings("nats://a,down,b/s"));
        let (first, second) = tokio::join!(client.connection(), client.connection());
        let first = first.unwrap();
        assert!(Arc::ptr_eq(&first, &second.unwrap()));
        assert_eq!(client.check(&client.servers.settings.url).await.unwrap(), "a");
        first.is_open.store(false, Ordering::Relaxed);
        assert_eq!(client.check(&client.servers.settings.url).await.unwrap(), "b");
    }

    #[tokio::test(start_paused = true)]
    async fn connecting_continues_after_the_caller_gives_up() {
        let client = Reconnecting::<Fake>::new(settings("nats://down,down,a/s"));
        let check =
            || timeout(Duration::from_millis(100), client.check(&client.servers.settings.url));
        check().await.unwrap_err();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(check().await.unwrap().unwrap(), "a");
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_is_reported_rather_than_a_missing_server() {
        let client = Reconnecting::<Fake>::new(settings("nats://denies,down/s"));
        assert_eq!(
            client.check(&client.servers.settings.url).await.unwrap_err().to_string(),
            "wrong password"
        );
    }
}
