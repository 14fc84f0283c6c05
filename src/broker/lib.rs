//! Publishes messages to [NATS JetStream](nats), [Kafka](kafka) and [AMQP 0-9-1](amqp) brokers.
//!
//! NATS uses async-nats, and AMQP uses lapin. They trust their broker, for example with the size of
//! a message, so a namespace may use only the brokers that an administrator has allowed. Every
//! address is also checked by the node's [`Connector`]. The [Kafka](kafka) client is our own.

mod amqp;
mod connect;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzz;
pub mod kafka;
mod nats;
mod reconnect;

pub use boomerang_callback::broker::client::*;
use boomerang_core::{BrokerCredentials, Invalid, Protocol};

use self::reconnect::Reconnecting;

pub struct BrokerClients;

impl Clients for BrokerClients {
    fn validate(&self, credentials: &BrokerCredentials) -> Result<(), Invalid> {
        nats::login_options(credentials).map(drop)
    }

    fn publisher(&self, settings: Settings) -> Box<dyn Publisher> {
        match settings.url.protocol {
            Protocol::Nats => Box::new(Reconnecting::<nats::Nats>::new(settings)),
            Protocol::Kafka => kafka::publisher(settings),
            _ => Box::new(Reconnecting::<amqp::Amqp>::new(settings)),
        }
    }
}
