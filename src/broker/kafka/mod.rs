//! A Kafka producer, for Kafka 2.0 and newer.
//!
//! A publish looks up the topic's partition leaders, chooses a partition, and queues the record on
//! the [connection to its leader](pool). It succeeds once all in-sync replicas have the record
//! (`acks=all`). The producer never creates topics.
//!
//! If the leader has moved or the connection fails, the producer refreshes the metadata and tries
//! once more. It is not an idempotent producer, so a record can be stored twice.

mod connection;
mod pool;
mod protocol;
mod scram;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::pool::{Pool, Record};
use crate::{Address, Message, PublishError, Publisher, Settings};

/// How long it can take to notice new partitions, or a partition that has a leader again.
const METADATA_MAX_AGE: Duration = Duration::from_secs(60);
/// Minimum time between two lookups of one topic, and therefore the backoff after a failure.
const LOOKUP_BACKOFF: Duration = Duration::from_millis(100);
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

/// The latest lookup of each topic. None while it is in flight.
type Lookups = HashMap<String, watch::Receiver<Option<Lookup>>>;

fn cached_bytes(lookups: &Lookups) -> usize {
    let bytes = |lookup: &Lookup| lookup.result.as_ref().map_or(0, |topic| topic.bytes);
    lookups.values().filter_map(|receiver| receiver.borrow().as_ref().map(bytes)).sum()
}

struct Lookup {
    finished: Instant,
    result: Result<Arc<Topic>, PublishError>,
}

impl Lookup {
    fn is_valid(&self) -> bool {
        self.finished.elapsed() < METADATA_MAX_AGE
            && self.result.as_ref().is_ok_and(|topic| !topic.is_stale())
    }
}

impl Publisher for Producer {
    fn publish(&self, message: Message) -> BoxFuture<'_, Result<(), PublishError>> {
        use PublishError::{Connect, ConnectionLost, Handshake, Rejected, Unavailable};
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
            let topic = self.topic(&message.topic).await?;
            let first = match self.send(&topic, &message).await {
                Err(error) if topic.is_stale() && !matches!(error, Rejected(_)) => error,
                result => return result,
            };
            let retry = async { self.send(&self.topic(&message.topic).await?, &message).await };
            retry.await.map_err(|second| match (&first, &second) {
                // The second error would claim that the message was not sent.
                (ConnectionLost(_) | Unavailable(_), Connect { .. } | Handshake(_)) => first,
                _ => second,
            })
        })
    }

    fn check(
        &self,
        topic: String,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<String, PublishError>> {
        Box::pin(async move {
            let leaders = self.pool.leaders(&topic).await?;
            let Some(leader) = leaders.iter().flatten().next() else {
                return Err(PublishError::Unavailable(format!("topic {topic:?} has no leader")));
            };
            // Records go to an advertised address, which may be unreachable or blocked.
            self.pool.metadata(leader, &topic).await?;
            Ok(format!("the topic {topic:?} exists, and one of its leaders, {leader}, responds"))
        })
    }
}

impl Producer {
    async fn send(&self, topic: &Arc<Topic>, message: &Arc<Message>) -> Result<(), PublishError> {
        let partition = topic.partition(message.key.as_deref());
        let Some(leader) = &topic.leaders[partition] else {
            topic.mark_stale();
            let name = &message.topic;
            return Err(PublishError::Unavailable(format!(
                "partition {partition} of topic {name:?} has no leader"
            )));
        };
        let record =
            Record { topic: topic.clone(), partition: partition as i32, message: message.clone() };
        self.pool.produce(leader, record).await
    }

    async fn topic(&self, name: &str) -> Result<Arc<Topic>, PublishError> {
        match self.lookup(name).wait_for(Option::is_some).await.as_deref() {
            Ok(Some(lookup)) => lookup.result.clone(),
            _ => Err(pool::stopped()),
        }
    }

    /// Returns the cached or in-flight lookup of a topic, or starts one. A lookup is a task, so
    /// that it gets past unresponsive servers even if each caller gives up sooner.
    fn lookup(&self, name: &str) -> watch::Receiver<Option<Lookup>> {
        let mut lookups = self.lookups.lock().unwrap();
        let mut start = None;
        if let Some(receiver) = lookups.get(name) {
            let is_running = receiver.has_changed().is_ok();
            match &*receiver.borrow() {
                None if is_running => return receiver.clone(),
                Some(lookup) if lookup.is_valid() => return receiver.clone(),
                previous => {
                    start = previous.as_ref().map(|lookup| lookup.finished + LOOKUP_BACKOFF)
                }
            }
        } else if lookups.len() >= MAX_CACHED_TOPICS {
            lookups.clear();
        }
        let (sender, receiver) = watch::channel(None);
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

    fn partition(&self, key: Option<&str>) -> usize {
        match key {
            Some(key) => (murmur2(key.as_bytes()) & 0x7fff_ffff) as usize % self.leaders.len(),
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
