//! Entry points of the fuzz targets. Each publishes one message to a broker that replies with the
//! input. Whatever the input, the client must not panic, spin or allocate without a limit.
//!
//! The input is a series of replies, separated by [`SEPARATOR`]. The broker sends the next one
//! whenever the client has written something, and closes the connection after the last.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::{
    Address, BoxError, Connector, Credentials, Mechanism, Message, Publisher, Settings, Stream,
};

const SEPARATOR: &[u8] = b"<next>";
/// Stands for the reply subject of the last NATS message, which the client chooses at random.
const REPLY_SUBJECT: &[u8] = b"<reply>";
const BUFFER_BYTES: usize = 64 * 1024;

/// Returns whether the message was acknowledged, as do [`kafka`] and [`amqp`].
pub fn nats(input: &[u8]) -> bool {
    publish(input, true, crate::nats::publisher)
}

pub fn kafka(input: &[u8]) -> bool {
    publish(input, false, crate::kafka::publisher)
}

pub fn amqp(input: &[u8]) -> bool {
    publish(input, false, |settings| crate::amqp::publisher(settings, "/".to_owned()))
}

fn publish(input: &[u8], greets: bool, publisher: fn(Settings) -> Box<dyn Publisher>) -> bool {
    let replies = split(input, SEPARATOR).into_iter().map(<[u8]>::to_vec).collect();
    let settings = Settings {
        servers: vec![Address { host: "broker".to_owned(), port: 1 }],
        tls: None,
        // SCRAM is slow by design, and a fuzzer cannot guess its nonce.
        credentials: Credentials::Password {
            username: "user".to_owned(),
            password: "secret".to_owned(),
            mechanism: Mechanism::Plain,
        },
        connector: Arc::new(Broker { greets, replies: Arc::new(Mutex::new(replies)) }),
        quota: Arc::default(),
    };
    let message = Message {
        id: "id".to_owned(),
        topic: "topic".to_owned(),
        key: None,
        content_type: None,
        headers: Vec::new(),
        body: "body".into(),
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
        let publisher = publisher(settings);
        let result =
            tokio::time::timeout(Duration::from_secs(60), publisher.publish(message)).await;
        matches!(result, Ok(Ok(())))
    })
}

fn split<'a>(mut bytes: &'a [u8], separator: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    while let Some(at) = bytes.windows(separator.len()).position(|window| window == separator) {
        parts.push(&bytes[..at]);
        bytes = &bytes[at + separator.len()..];
    }
    parts.push(bytes);
    parts
}

#[derive(Clone)]
struct Broker {
    /// Whether the broker sends first on a new connection.
    greets: bool,
    /// Shared by all connections.
    replies: Arc<Mutex<VecDeque<Vec<u8>>>>,
}

impl Broker {
    async fn serve(self, mut stream: DuplexStream) -> io::Result<()> {
        let mut request = Vec::with_capacity(BUFFER_BYTES);
        let mut is_due = self.greets;
        while std::mem::take(&mut is_due) || stream.read_buf(&mut request).await? > 0 {
            let Some(reply) = self.replies.lock().unwrap().pop_front() else { break };
            let words = request.strip_prefix(b"HPUB ").unwrap_or_default();
            let subject = words.split(u8::is_ascii_whitespace).nth(1).unwrap_or_default();
            let reply = split(&reply, REPLY_SUBJECT).join(subject);
            stream.write_all(&reply).await?;
            request.clear();
        }
        Ok(())
    }
}

impl Connector for Broker {
    fn connect<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>> {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(self.clone().serve(server));
        Box::pin(async { Ok(Box::new(client) as Stream) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed that fails early would leave the rest of the exchange unfuzzed.
    #[test]
    fn seeds_are_acknowledged_and_truncated_seeds_are_not() {
        let check = |name: &str, publish: fn(&[u8]) -> bool, seed: &[u8]| {
            assert!(publish(seed), "the {name} seed should be acknowledged");
            for length in 0..seed.len() - 2 {
                assert!(!publish(&seed[..length]), "{name} should fail with {length} bytes");
            }
        };
        check("NATS", nats, include_bytes!("../../fuzz/seeds/nats/acknowledged"));
        check("Kafka", kafka, include_bytes!("../../fuzz/seeds/kafka/acknowledged"));
        check("AMQP", amqp, include_bytes!("../../fuzz/seeds/amqp/acknowledged"));
    }
}
