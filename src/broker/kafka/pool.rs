//! One queue and one task per broker address. The task connects on demand, and sends the records
//! that were queued during its previous request as the next request. The same connection serves
//! *lookups*, which are requests for a topic's metadata.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{io, iter};

use boomerang_core::KafkaCompression;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::connection::Connection;
use super::oauth::TokenCache;
use super::protocol::{self, Batches, Encoding, ErrorCode, ErrorKind, METADATA, Metadata};
use super::{Leaders, Topic};
use crate::connect::compute;
use crate::{Address, Message, PublishError, Settings};

pub const MAX_CONNECTIONS: usize = 128;
/// How many advertised brokers to ask for metadata if the configured servers fail.
const MAX_FALLBACK_SERVERS: usize = 8;
/// How long to wait for one server's metadata before also asking the next.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The capacity of a broker's queues, and also the maximum number of records in a request.
const QUEUE_LENGTH: usize = 1024;
/// A request takes no more records once it has this size.
const REQUEST_BYTES: usize = 256 << 10;
/// The longest pause that a broker can ask for.
const MAX_THROTTLE: Duration = Duration::from_secs(60);

type Reply<T> = oneshot::Sender<Result<T, PublishError>>;

pub struct Record {
    pub topic: Arc<Topic>,
    pub partition: i32,
    pub message: Arc<Message>,
}

pub fn stopped() -> PublishError {
    PublishError::ConnectionLost("a task of the Kafka producer stopped".into())
}

pub struct Pool {
    settings: Arc<Settings>,
    tokens: Arc<TokenCache>,
    /// With the time of last use.
    brokers: Mutex<HashMap<Address, (Arc<Broker>, Instant)>>,
    /// In the order to try: the last server that responded, the configured ones, advertised ones.
    metadata_servers: Mutex<Vec<Address>>,
}

struct Broker {
    lookups: mpsc::Sender<(String, Reply<Metadata>)>,
    /// The caller owns the record, so that the queue does not keep abandoned messages in memory.
    records: mpsc::Sender<(Weak<Record>, Reply<()>)>,
    _task: AbortOnDropHandle<()>,
}

impl Pool {
    pub fn new(settings: Settings) -> Self {
        let metadata_servers = Mutex::new(settings.servers());
        Self {
            settings: Arc::new(settings),
            tokens: Arc::default(),
            brokers: Mutex::default(),
            metadata_servers,
        }
    }

    pub async fn produce(&self, leader: &Address, record: Record) -> Result<(), PublishError> {
        let broker = self.broker(leader)?;
        let record = Arc::new(record);
        call(&broker.records, Arc::downgrade(&record)).await
    }

    /// Gets a topic's metadata from the first server that responds.
    pub async fn leaders(&self, topic: &str) -> Result<Leaders, PublishError> {
        let servers = self.metadata_servers.lock().unwrap().clone();
        let mut untried = servers.iter().enumerate();
        let mut attempts = FuturesUnordered::new();
        let mut errors = Vec::new();
        let (server, metadata) = loop {
            if let Some((index, server)) = untried.next() {
                attempts.push(async move { (index, server, self.metadata(server, topic).await) });
            }
            tokio::select! {
                attempt = attempts.next() => match attempt {
                    Some((_, server, Ok(metadata))) => break (server, metadata),
                    Some((index, _, Err(error))) => errors.push((index, error)),
                    None => {
                        // The error of a reachable server is the most useful one.
                        errors.sort_by_key(|(index, error)| {
                            (matches!(error, PublishError::Connect { .. }), *index)
                        });
                        return Err(errors.into_iter().next().map_or_else(stopped, |first| first.1));
                    }
                },
                () = sleep(HEDGE_DELAY), if untried.len() > 0 => {}
            }
        };
        let advertised = metadata.brokers.iter().take(MAX_FALLBACK_SERVERS).map(Arc::as_ref);
        let mut servers = vec![server.clone()];
        for server in self.settings.servers().iter().chain(advertised) {
            if !servers.contains(server) {
                servers.push(server.clone());
            }
        }
        *self.metadata_servers.lock().unwrap() = servers;
        metadata.leaders.map_err(|code| match code {
            ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => PublishError::Rejected(format!(
                "topic {topic:?} does not exist; create it in Kafka"
            )),
            _ => code.to_error(topic),
        })
    }

    pub async fn metadata(&self, server: &Address, topic: &str) -> Result<Metadata, PublishError> {
        let broker = self.broker(server)?;
        let mut result = call(&broker.lookups, topic.to_owned()).await;
        if let Err(PublishError::ConnectionLost(_)) = result {
            // The broker may have closed an idle connection just as we used it.
            result = call(&broker.lookups, topic.to_owned()).await;
        }
        result.map_err(|error| match error {
            PublishError::ConnectionLost(cause) => PublishError::Unavailable(format!(
                "cannot get the metadata of topic {topic:?} from {cause}"
            )),
            error => error,
        })
    }

    /// Returns the broker's queues, and starts its task if necessary. At [`MAX_CONNECTIONS`], the
    /// least recently used idle broker is disconnected first.
    fn broker(&self, address: &Address) -> Result<Arc<Broker>, PublishError> {
        let mut brokers = self.brokers.lock().unwrap();
        match brokers.get_mut(address) {
            Some((broker, last_used)) if !broker.records.is_closed() => {
                *last_used = Instant::now();
                return Ok(broker.clone());
            }
            _ => brokers.remove(address),
        };
        if brokers.len() >= MAX_CONNECTIONS {
            let unused = brokers.iter().filter(|(_, (broker, _))| Arc::strong_count(broker) == 1);
            let oldest = unused
                .min_by_key(|(_, (_, last_used))| *last_used)
                .map(|(address, _)| address.clone());
            let error = || {
                PublishError::Unavailable(format!(
                    "connections to {MAX_CONNECTIONS} brokers are in use"
                ))
            };
            brokers.remove(&oldest.ok_or_else(error)?);
        }
        let (lookups, lookup_queue) = mpsc::channel(QUEUE_LENGTH);
        let (records, record_queue) = mpsc::channel(QUEUE_LENGTH);
        let task = BrokerTask {
            settings: self.settings.clone(),
            tokens: self.tokens.clone(),
            address: address.clone(),
            connection: None,
            lookups: lookup_queue,
            records: record_queue,
        };
        let broker = Arc::new(Broker {
            lookups,
            records,
            _task: AbortOnDropHandle::new(tokio::spawn(task.run())),
        });
        brokers.insert(address.clone(), (broker.clone(), Instant::now()));
        Ok(broker)
    }
}

async fn call<R, T>(queue: &mpsc::Sender<(R, Reply<T>)>, request: R) -> Result<T, PublishError> {
    let (reply, response) = oneshot::channel();
    queue.send((request, reply)).await.map_err(|_| stopped())?;
    response.await.map_err(|_| stopped())?
}

/// A record that has left the queue.
struct Pending {
    record: Arc<Record>,
    reply: Reply<()>,
}

impl Pending {
    /// None if the caller has gone.
    fn new((record, reply): (Weak<Record>, Reply<()>)) -> Option<Self> {
        Some(Self { record: record.upgrade()?, reply })
    }
}

struct BrokerTask {
    settings: Arc<Settings>,
    tokens: Arc<TokenCache>,
    address: Address,
    connection: Option<Connection>,
    lookups: mpsc::Receiver<(String, Reply<Metadata>)>,
    records: mpsc::Receiver<(Weak<Record>, Reply<()>)>,
}

impl BrokerTask {
    /// Serves lookups and records until the queues close. Drops a connection as soon as the broker
    /// closes it.
    async fn run(mut self) {
        loop {
            let first = tokio::select! {
                biased;
                Some(()) = async {
                    self.connection.as_mut()?.closed().await;
                    Some(())
                } => {
                    self.connection = None;
                    continue;
                }
                Some((topic, reply)) = self.lookups.recv() => {
                    if reply.is_closed() {
                        continue;
                    }
                    let result = self.look_up(&topic).await;
                    let _ = reply.send(result.inspect_err(|error| self.fail(error, Vec::new())));
                    // Waiting records cause lookups, so lookups must not starve them.
                    let Ok(first) = self.records.try_recv() else { continue };
                    first
                }
                Some(first) = self.records.recv() => first,
                else => return,
            };
            let mut requests = vec![self.fill_request(first)];
            if let Err(error) = self.produce(&mut requests).await {
                self.fail(&error, requests.into_iter().flatten().collect());
            }
        }
    }

    async fn connect(&mut self) -> Result<&mut Connection, PublishError> {
        let connection = match self.connection.take().filter(|connection| !connection.is_expired())
        {
            Some(connection) => connection,
            None => Connection::open(&self.settings, &self.tokens, &self.address).await?,
        };
        Ok(self.connection.insert(connection))
    }

    fn connection_lost(&self, error: &io::Error) -> PublishError {
        PublishError::ConnectionLost(format!("{}: {error}", self.address))
    }

    /// Drops the connection, and fails `records` and everything queued, so that callers do not wait
    /// for a broker that may no longer be their leader.
    fn fail(&mut self, error: &PublishError, mut records: Vec<Pending>) {
        self.connection = None;
        // Empty the queues before replying, because callers retry at once.
        let lookups: Vec<_> =
            iter::from_fn(|| self.lookups.try_recv().ok()).take(QUEUE_LENGTH).collect();
        records.extend(
            iter::from_fn(|| self.records.try_recv().ok())
                .take(QUEUE_LENGTH)
                .filter_map(Pending::new),
        );
        for (_, reply) in lookups {
            let _ = reply.send(Err(error.clone()));
        }
        for pending in records {
            pending.record.topic.mark_stale();
            let _ = pending.reply.send(Err(error.clone()));
        }
    }

    async fn look_up(&mut self, topic: &str) -> Result<Metadata, PublishError> {
        let response = self
            .connect()
            .await?
            .call(METADATA, |out| protocol::put_metadata_request(out, &[topic]))
            .await;
        response
            .and_then(|response| protocol::read_metadata(&response, topic))
            .map_err(|error| self.connection_lost(&error))
    }

    fn fill_request(&mut self, first: (Weak<Record>, Reply<()>)) -> Vec<Pending> {
        let queued = iter::once(first).chain(iter::from_fn(|| self.records.try_recv().ok()));
        let mut request = Vec::new();
        let mut bytes = 0;
        for pending in queued.take(QUEUE_LENGTH).filter_map(Pending::new) {
            bytes += protocol::max_record_size(&pending.record.message);
            request.push(pending);
            if bytes >= REQUEST_BYTES {
                break;
            }
        }
        request
    }

    /// Sends a stack of requests. If the broker rejects a batch because of its records, sends each
    /// half separately, until only the bad records fail. On a connection error, `requests` keeps
    /// the records without a result.
    async fn produce(&mut self, requests: &mut Vec<Vec<Pending>>) -> Result<(), PublishError> {
        while let Some(request) = requests.last_mut() {
            if !request.is_empty() {
                self.connect().await?;
                request.retain(|pending| !pending.reply.is_closed());
            }
            // Skip a request that is empty, or whose callers have all gone.
            let (Some(connection), false) = (&mut self.connection, request.is_empty()) else {
                requests.pop();
                continue;
            };
            let response = send(&self.settings, connection, request).await;
            let (codes, throttle) = response.map_err(|error| self.connection_lost(&error))?;
            let mut rejected: BTreeMap<_, (ErrorCode, Vec<Pending>)> = BTreeMap::new();
            for (pending, code) in requests.pop().into_iter().flatten().zip(codes) {
                if code.kind() == ErrorKind::BadRecord {
                    let partition =
                        (pending.record.message.topic.clone(), pending.record.partition);
                    rejected.entry(partition).or_insert((code, Vec::new())).1.push(pending);
                } else {
                    finish(pending, code);
                }
            }
            let mut first_halves = Vec::new();
            let mut second_halves = Vec::new();
            for (code, mut batch) in rejected.into_values() {
                if batch.len() == 1 {
                    finish(batch.remove(0), code);
                } else {
                    second_halves.extend(batch.split_off(batch.len() / 2));
                    first_halves.extend(batch);
                }
            }
            requests.extend([second_halves, first_halves]);
            if !throttle.is_zero() {
                // The broker reads nothing meanwhile. A record that timed out in the socket would
                // be stored later, and again by its retry.
                sleep(throttle.min(MAX_THROTTLE)).await;
            }
        }
        Ok(())
    }
}

/// Sends one Produce request. Returns the result for each record, and the pause that the client's
/// quota requires.
async fn send(
    settings: &Settings,
    connection: &mut Connection,
    request: &[Pending],
) -> io::Result<(Vec<ErrorCode>, Duration)> {
    let encoding = Encoding::new(&settings.url);
    let records: Vec<_> = request.iter().map(|pending| pending.record.clone()).collect();
    let body = match encoding.compression {
        KafkaCompression::None => encode(&records, encoding)?,
        _ => compute(settings, move || encode(&records, encoding)).await??,
    };
    let response = connection.call(encoding.api(), move |out| out.extend(body)).await?;
    let (codes, throttle) = protocol::read_produce(&response, encoding.api())?;
    let code =
        |record: &Record| codes.get(&(record.message.topic.as_str(), record.partition)).copied();
    let codes: Option<_> = request.iter().map(|pending| code(&pending.record)).collect();
    Ok((codes.ok_or_else(protocol::malformed)?, throttle))
}

fn encode(records: &[Arc<Record>], encoding: Encoding) -> io::Result<Vec<u8>> {
    let mut batches = Batches::new();
    for record in records {
        let partitions = batches.entry(&record.message.topic).or_default();
        partitions.entry(record.partition).or_default().push(&record.message);
    }
    let now_ms =
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    protocol::produce_request(&batches, encoding, now_ms)
}

fn finish(Pending { record, reply }: Pending, code: ErrorCode) {
    if code.kind() == ErrorKind::StaleMetadata {
        record.topic.mark_stale();
    }
    let _ = reply.send(if code == ErrorCode::NONE {
        Ok(())
    } else {
        Err(code.to_error(&record.message.topic))
    });
}
