//! A Kafka producer, for Kafka 2.0 and newer.
//!
//! A publish looks up the topic's partition leaders, chooses a partition, and queues the record on
//! the [connection to its leader](pool). It succeeds once all in-sync replicas have the record
//! (`acks=all`). The producer never creates topics.
//!
//! If the leader has moved or the connection fails, the producer refreshes the metadata and tries
//! once more. It is not an idempotent producer, so a record can be stored twice.
//!
//! A frozen broker keeps its connections open. So while a record is unacknowledged for over a
//! second, the producer polls the metadata, and sends the record again if its leader has changed.
//!
//! # Why not a library
//!
//! - rskafka 0.6 sends a stored batch again whenever the response has a throttle time. Given 20
//!   records under a quota of 10 kB/s, it stored 31 in Kafka 4.4, one of them seven times. It also
//!   has no request timeout, and opened 101 connections for 100 partitions.
//! - rdkafka 0.40 exposes neither librdkafka's connect callback nor its certificate callback. So it
//!   connects to any address that a broker advertises, and cannot verify another server name.

mod connection;
mod oauth;
mod pool;
mod protocol;
mod scram;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use boomerang_core::BrokerUrl;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use self::pool::{Pool, Record};
use crate::{Address, Message, PublishError, Publisher, Settings};

/// How long it can take to notice new partitions, or a partition that has a leader again.
const METADATA_MAX_AGE: Duration = Duration::from_secs(60);
/// Minimum time between two lookups of one topic, and therefore the backoff after a failure.
const LOOKUP_BACKOFF: Duration = Duration::from_millis(100);
/// How long a record waits for its acknowledgement before the producer checks the leader.
const SLOW_RESPONSE: Duration = Duration::from_secs(1);
/// The time between these checks. All records of a topic share them.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CACHED_TOPICS: usize = 1024;
/// Enough for about 100,000 partitions. A hostile broker can report half of that for each topic.
const MAX_CACHED_BYTES: usize = 2 << 20;
const MAX_TOPIC_LENGTH: usize = 249;
/// Below the default `socket.request.max.bytes`, above which a broker closes the connection.
const MAX_RECORD_BYTES: usize = 64 << 20;

pub fn publisher(settings: Settings) -> Box<dyn Publisher> {
    Box::new(Producer { pool: Arc::new(Pool::new(settings)), lookups: Arc::default() })
}

struct Producer {
    pool: Arc<Pool>,
    lookups: Arc<Mutex<Lookups>>,
}

/// The latest finished lookup (metadata request) of each topic. The channel is open only while a
/// newer lookup is in flight, so waiting for it to close waits for that lookup.
type Lookups = HashMap<String, watch::Receiver<Option<Lookup>>>;

fn cached_bytes(lookups: &Lookups) -> usize {
    let bytes = |lookup: &Lookup| lookup.result.as_ref().map_or(0, |topic| topic.bytes);
    lookups.values().filter_map(|receiver| receiver.borrow().as_ref().map(bytes)).sum()
}

#[derive(Clone)]
struct Lookup {
    finished: Instant,
    result: Result<Arc<Topic>, PublishError>,
}

impl Lookup {
    fn is_valid(&self, max_age: Duration) -> bool {
        self.finished.elapsed() < max_age
            && self.result.as_ref().is_ok_and(|topic| !topic.is_stale())
    }
}

impl Publisher for Producer {
    fn publish(&self, message: Message) -> BoxFuture<'_, Result<(), PublishError>> {
        use PublishError::Rejected;
        Box::pin(async move {
            if !(1..=MAX_TOPIC_LENGTH).contains(&message.topic.len()) {
                return Err(Rejected(format!(
                    "a Kafka topic name must have 1 to {MAX_TOPIC_LENGTH} characters"
                )));
            }
            if protocol::max_record_size(&message) > MAX_RECORD_BYTES {
                return Err(Rejected(format!(
                    "a Kafka record must not exceed {MAX_RECORD_BYTES} bytes"
                )));
            }
            let message = Arc::new(message);
            let mut topic = self.topic(&message.topic, METADATA_MAX_AGE).await?;
            let first_error = match self.send(&mut topic, &message).await {
                Err(error) if topic.is_stale() && !matches!(error, Rejected(_)) => error,
                result => return result,
            };
            let retry = async {
                let mut topic = self.topic(&message.topic, LOOKUP_BACKOFF).await?;
                self.send(&mut topic, &message).await
            };
            retry.await.map_err(|error| error_to_report(Some(first_error), error))
        })
    }

    fn check<'a>(&'a self, url: &'a BrokerUrl) -> BoxFuture<'a, Result<String, PublishError>> {
        Box::pin(async move {
            let topic = &url.topic;
            let leaders = self.pool.leaders(topic).await?;
            let Some(leader) = leaders.iter().flatten().next() else {
                return Err(PublishError::Unavailable(format!("topic {topic:?} has no leader")));
            };
            // Records go to an advertised address, which may be unreachable or blocked.
            self.pool.metadata(leader, topic).await?;
            Ok(format!("the topic {topic:?} exists, and one of its leaders, {leader}, responds"))
        })
    }
}

/// The latest error, unless it would wrongly claim that the message was not sent.
fn error_to_report(earlier: Option<PublishError>, latest: PublishError) -> PublishError {
    use PublishError::{Connect, ConnectionLost, Handshake, Unavailable};
    match (earlier, &latest) {
        (Some(earlier @ (ConnectionLost(_) | Unavailable(_))), Connect { .. } | Handshake(_)) => {
            earlier
        }
        _ => latest,
    }
}

impl Producer {
    /// If the leader is replaced before it responds, updates `topic` and sends the record again.
    async fn send(
        &self,
        topic: &mut Arc<Topic>,
        message: &Arc<Message>,
    ) -> Result<(), PublishError> {
        let name = &message.topic;
        let mut earlier = None;
        loop {
            let partition = topic.partition(message.key.as_deref());
            let Some(leader) = topic.leaders[partition].clone() else {
                topic.mark_stale();
                return Err(PublishError::Unavailable(format!(
                    "partition {partition} of topic {name:?} has no leader"
                )));
            };
            let record = Record {
                topic: topic.clone(),
                partition: partition as i32,
                message: message.clone(),
            };
            *topic = tokio::select! {
                biased;
                result = self.pool.produce(&leader, record) => {
                    return result.map_err(|error| error_to_report(earlier, error));
                }
                changed = self.leader_change(name, partition, &leader) => changed,
            };
            earlier = Some(PublishError::ConnectionLost(format!("{leader}: no response")));
        }
    }

    /// Returns the topic once the partition has a leader other than `old`.
    async fn leader_change(&self, name: &str, partition: usize, old: &Address) -> Arc<Topic> {
        sleep(SLOW_RESPONSE).await;
        loop {
            if let Ok(topic) = self.topic(name, LEADER_CHECK_INTERVAL).await
                && matches!(topic.leaders.get(partition), Some(Some(new)) if **new != *old)
            {
                return topic;
            }
            sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Waits for a lookup only if the cached one is too old for this caller.
    async fn topic(&self, name: &str, max_age: Duration) -> Result<Arc<Topic>, PublishError> {
        let mut receiver = self.lookup(name, max_age);
        let is_valid = receiver.borrow().as_ref().is_some_and(|lookup| lookup.is_valid(max_age));
        // Wait until the lookup in flight closes the channel.
        while !is_valid && receiver.changed().await.is_ok() {}
        let lookup = receiver.borrow().clone();
        lookup.ok_or_else(pool::stopped)?.result
    }

    /// Returns the cached or in-flight lookup of a topic, or starts one. A lookup is a task, so
    /// that it gets past unresponsive servers even if each caller gives up sooner.
    fn lookup(&self, name: &str, max_age: Duration) -> watch::Receiver<Option<Lookup>> {
        let mut lookups = self.lookups.lock().unwrap();
        let mut previous = None;
        if let Some(receiver) = lookups.get(name) {
            let is_running = receiver.has_changed().is_ok();
            previous = receiver.borrow().clone();
            if is_running || previous.as_ref().is_some_and(|lookup| lookup.is_valid(max_age)) {
                return receiver.clone();
            }
        } else if lookups.len() >= MAX_CACHED_TOPICS {
            lookups.clear();
        }
        let start = previous.as_ref().map(|lookup| lookup.finished + LOOKUP_BACKOFF);
        let (sender, receiver) = watch::channel(previous);
        lookups.insert(name.to_owned(), receiver.clone());
        let pool = self.pool.clone();
        let name = name.to_owned();
        let cache = Arc::downgrade(&self.lookups);
        tokio::spawn(async move {
            let look_up = async {
                if let Some(start) = start {
                    sleep_until(start).await;
                }
                let result = pool.leaders(&name).await.map(|leaders| Arc::new(Topic::new(leaders)));
                sender.send_replace(Some(Lookup { finished: Instant::now(), result }));
                let Some(cache) = cache.upgrade() else { return };
                let mut lookups = cache.lock().unwrap();
                if cached_bytes(&lookups) > MAX_CACHED_BYTES {
                    lookups.retain(|topic, _| *topic == name);
                }
            };
            tokio::select! {
                () = sender.closed() => {}
                () = look_up => {}
            }
        });
        receiver
    }
}

/// The leader of each partition, if it has one. Never empty.
type Leaders = Vec<Option<Arc<Address>>>;

struct Topic {
    leaders: Leaders,
    /// The partitions that have a leader.
    available: Vec<usize>,
    /// Round-robin position in `available`.
    next: AtomicUsize,
    stale: AtomicBool,
    /// Approximate memory use.
    bytes: usize,
}

impl Topic {
    fn new(leaders: Leaders) -> Self {
        let available =
            (0..leaders.len()).filter(|&partition| leaders[partition].is_some()).collect();
        // A random start, because a topic with little traffic gets one record per lookup.
        let start = ring::rand::generate(&ring::rand::SystemRandom::new())
            .map_or([0; 2], |bytes| bytes.expose());
        let next = AtomicUsize::new(u16::from_le_bytes(start).into());
        let mut seen = HashSet::new();
        let addresses = leaders.iter().flatten().filter(|leader| seen.insert(Arc::as_ptr(leader)));
        let address_bytes: usize = addresses.map(|address| 64 + address.host.len()).sum();
        let bytes = 16 * leaders.len() + address_bytes;
        Self { leaders, available, next, stale: AtomicBool::new(false), bytes }
    }

    /// Hashes a key as the Java client does. Records without a key go round-robin.
    fn partition(&self, key: Option<&[u8]>) -> usize {
        match key {
            Some(key) => (murmur2(key) & 0x7fff_ffff) as usize % self.leaders.len(),
            None if self.available.is_empty() => 0,
            None => {
                self.available[self.next.fetch_add(1, Ordering::Relaxed) % self.available.len()]
            }
        }
    }

    fn mark_stale(&self) {
        self.stale.store(true, Ordering::Relaxed);
    }

    fn is_stale(&self) -> bool {
        self.stale.load(Ordering::Relaxed)
    }
}

/// MurmurHash2 with the Java client's seed.
fn murmur2(data: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ data.len() as u32;
    let (words, tail) = data.as_chunks::<4>();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (word ^ (word >> 24)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rev().fold(0, |word, &byte| (word << 8) | u32::from(byte)))
            .wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}
