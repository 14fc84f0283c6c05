//! Tests against slow, broken and hostile peers. `tests/integrations/test_kafka.py` tests
//! compatibility with a real broker.

use std::net::SocketAddr;

use boomerang_core::{BrokerCredentials, SaslMechanism, Secret};
use bytes::BufMut;
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use super::pool::MAX_CONNECTIONS;
use super::protocol::{Reader, put_sized, put_string};
use super::scram::{SHA_256, Scram};
use super::*;
use crate::{BoxError, Connector, Stream};

const LATENCY: Duration = Duration::from_millis(10);
const NO_LEADER: i32 = -1;
const TOKEN_PORT: u16 = 8080;
const PRODUCE_KEY: i16 = protocol::PRODUCE.key;
const METADATA_KEY: i16 = protocol::METADATA.key;
const SASL_HANDSHAKE_KEY: i16 = protocol::SASL_HANDSHAKE.key;
const API_VERSIONS_KEY: i16 = protocol::API_VERSIONS.key;
const NOT_LEADER_CODE: i16 = 6;
const INVALID_RECORD_CODE: i16 = 87;
/// The position of the record count in a record batch.
const RECORD_COUNT_OFFSET: usize = 57;

enum Fault {
    Close,
    Hang,
    /// Responds with this body.
    Body(Vec<u8>),
    /// Responds with these bytes, without a frame.
    Raw(&'static [u8]),
}

/// The brokers' script and what they have seen. A broker's port is its ID.
#[derive(Default)]
struct State {
    /// The broker that leads each partition.
    leaders: Vec<i32>,
    refused: Vec<u16>,
    unresponsive: Vec<u16>,
    /// Each applies to the next request with its API key.
    faults: Vec<(i16, Fault)>,
    idle_timeout: Option<Duration>,
    session_lifetime_ms: i64,
    /// Added to the latency of each Produce request.
    produce_delay: Duration,
    throttle_ms: i32,
    /// The token endpoint's status and body.
    token_response: (u16, String),
    token_requests: Vec<String>,
    sasl_messages: Vec<String>,
    connects: usize,
    open_connections: usize,
    lookups: usize,
    /// The number of records in each Produce request.
    requests: Vec<i32>,
    /// The partition of each stored record.
    stored: Vec<i32>,
}

#[derive(Clone)]
struct Cluster(Arc<Mutex<State>>);

impl Connector for Cluster {
    fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>> {
        Box::pin(async move {
            self.state().connects += 1;
            if self.state().refused.contains(&address.port) {
                return Err("refused".into());
            }
            let (client, server) = tokio::io::duplex(1 << 16);
            let cluster = self.clone();
            let id = address.port;
            self.state().open_connections += 1;
            tokio::spawn(async move {
                match id {
                    TOKEN_PORT => cluster.serve_token(server).await,
                    _ => cluster.serve(id, server).await,
                };
                cluster.state().open_connections -= 1;
            });
            Ok(Box::new(client) as Stream)
        })
    }

    fn resolve<'a>(&'a self, _: &'a Address) -> BoxFuture<'a, Result<Vec<SocketAddr>, BoxError>> {
        panic!("the Kafka client must not open its own sockets")
    }
}

impl Cluster {
    fn new(leaders: &[i32]) -> Self {
        Self(Arc::new(Mutex::new(State { leaders: leaders.to_vec(), ..State::default() })))
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn settings(&self, servers: &[u16], credentials: BrokerCredentials) -> Settings {
        let servers: Vec<_> = servers.iter().map(|port| format!("broker:{port}")).collect();
        Settings {
            url: format!("kafka://{}/orders", servers.join(",")).parse().unwrap(),
            credentials,
            tls: None,
            token_tls: None,
            connector: Arc::new(self.clone()),
            cpu: Arc::default(),
        }
    }

    fn producer(&self, servers: &[u16], credentials: BrokerCredentials) -> Producer {
        let pool = Arc::new(Pool::new(self.settings(servers, credentials)));
        Producer { pool, lookups: Arc::default() }
    }

    fn oauth_producer(&self, servers: &[u16]) -> Box<dyn Publisher> {
        let mut settings = self.settings(servers, password(SaslMechanism::OauthBearer));
        settings.url.token_url = Some("http://issuer:8080/token?realm=a".into());
        settings.url.scope = Some("read write".into());
        settings.url.extensions = vec![("cluster".into(), "c-1".into())];
        publisher(settings)
    }

    async fn serve_token(&self, mut stream: DuplexStream) -> Option<()> {
        sleep(LATENCY).await;
        let mut request = Vec::with_capacity(4096);
        stream.read_buf(&mut request).await.ok()?;
        self.state().token_requests.push(String::from_utf8(request).unwrap());
        let (status, body) = self.state().token_response.clone();
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status} pencil\r\nlocation: /\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(response.as_bytes()).await.ok()
    }

    async fn serve(&self, id: u16, mut stream: DuplexStream) -> Option<()> {
        loop {
            let idle_timeout = self.state().idle_timeout.unwrap_or(Duration::from_secs(86_400));
            let mut request =
                vec![0; timeout(idle_timeout, stream.read_u32()).await.ok()?.ok()? as usize];
            stream.read_exact(&mut request).await.ok()?;
            sleep(LATENCY).await;
            let mut reader = Reader(&request);
            let key = reader.i16().ok()?;
            let _version = reader.i16().ok()?;
            let correlation_id = reader.i32().ok()?;
            reader.string().ok()?;
            if key == protocol::PRODUCE.key {
                let delay = self.state().produce_delay;
                if !delay.is_zero() {
                    sleep(delay).await;
                }
            }
            let fault = {
                let mut state = self.state();
                match state.faults.iter().position(|fault| fault.0 == key) {
                    Some(index) => state.faults.remove(index).1,
                    None if state.unresponsive.contains(&id) => Fault::Hang,
                    None => Fault::Body(state.respond(id, key, reader).unwrap()),
                }
            };
            let mut response = Vec::new();
            match fault {
                Fault::Close => return None,
                Fault::Hang => {}
                Fault::Raw(bytes) => response.put_slice(bytes),
                Fault::Body(body) => put_sized(&mut response, |out| {
                    out.put_i32(correlation_id);
                    out.put_slice(&body);
                }),
            }
            stream.write_all(&response).await.ok()?;
        }
    }
}

impl State {
    fn respond(&mut self, id: u16, key: i16, mut request: Reader<'_>) -> std::io::Result<Vec<u8>> {
        let mut out = Vec::new();
        match key {
            PRODUCE_KEY => {
                // The transactional ID, acks, timeout and topic count.
                request.take(12)?;
                out.put_i32(1);
                put_string(&mut out, request.string()?);
                let partitions = request.i32()?;
                let mut total = 0;
                out.put_i32(partitions);
                for _ in 0..partitions {
                    let partition = request.i32()?;
                    let length = request.length()?;
                    let batch = request.take(length)?;
                    let count = Reader(&batch[RECORD_COUNT_OFFSET..]).i32()?;
                    total += count;
                    out.put_i32(partition);
                    if self.leaders[partition as usize] != i32::from(id) {
                        out.put_i16(NOT_LEADER_CODE);
                    } else if batch.windows(7).any(|window| window == b"invalid") {
                        out.put_i16(INVALID_RECORD_CODE);
                    } else {
                        out.put_i16(0);
                        self.stored.extend(vec![partition; count as usize]);
                    }
                    out.put_bytes(0, 16);
                }
                out.put_i32(self.throttle_ms);
                self.requests.push(total);
            }
            // A request for no topics gets an empty response.
            METADATA_KEY if request.i32()? == 0 => {}
            METADATA_KEY => {
                self.lookups += 1;
                out = metadata(request.string()?, &self.leaders);
            }
            SASL_HANDSHAKE_KEY => out.put_bytes(0, 6),
            API_VERSIONS_KEY => {
                out = api_versions(&[(0, 3, 12), (3, 0, 12), (17, 0, 1), (36, 0, 2)])
            }
            // SaslAuthenticate.
            _ => {
                let length = request.length()?;
                self.sasl_messages.push(String::from_utf8_lossy(request.take(length)?).into());
                out.put_bytes(0, 8);
                out.put_i64(self.session_lifetime_ms);
            }
        }
        Ok(out)
    }
}

/// Each API is given as its key, and its lowest and highest version.
fn api_versions(apis: &[(i16, i16, i16)]) -> Vec<u8> {
    let mut out = vec![0, 0];
    out.put_i32(apis.len() as i32);
    apis.iter().flat_map(|&(key, min, max)| [key, min, max]).for_each(|number| out.put_i16(number));
    out
}

/// Lists the partitions in reverse order, since Kafka does not sort them.
fn metadata(topic: &str, leaders: &[i32]) -> Vec<u8> {
    let mut out = vec![0; 4];
    let brokers: Vec<_> = leaders.iter().filter(|&&id| id != NO_LEADER).collect();
    out.put_i32(brokers.len() as i32);
    for &id in brokers {
        out.put_i32(id);
        put_string(&mut out, "broker");
        out.put_i32(id);
        out.put_i16(-1);
    }
    out.put_bytes(0, 6);
    out.put_i32(1);
    out.put_i16(0);
    put_string(&mut out, topic);
    out.put_u8(0);
    out.put_i32(leaders.len() as i32);
    for (partition, &leader) in leaders.iter().enumerate().rev() {
        out.put_i16(0);
        out.put_i32(partition as i32);
        out.put_i32(leader);
        out.put_bytes(0, 8);
    }
    out
}

fn message(body: &'static str) -> Message {
    Message {
        id: "id".into(),
        topic: "orders".into(),
        key: None,
        content_type: None,
        headers: vec![],
        body: body.into(),
    }
}

fn password(mechanism: SaslMechanism) -> BrokerCredentials {
    BrokerCredentials {
        username: Some(Secret::from_plaintext("user".into())),
        password: Some(Secret::from_plaintext("pencil".into())),
        mechanism,
        ..BrokerCredentials::default()
    }
}

/// Returns a producer that has connected to broker 1 and stored one record.
async fn connected(leaders: &[i32]) -> (Cluster, Producer) {
    let cluster = Cluster::new(leaders);
    let producer = cluster.producer(&[1], BrokerCredentials::default());
    producer.publish(message("first")).await.unwrap();
    (cluster, producer)
}

async fn publish_many(producer: &dyn Publisher, count: usize) {
    join_all((0..count).map(|_| producer.publish(message("hello"))))
        .await
        .into_iter()
        .for_each(Result::unwrap);
}

#[test]
fn keys_have_same_partitions_as_in_java() {
    // Partitions without a leader count too.
    let topic = Topic::new(vec![None; 7]);
    for (key, partition) in
        [("1", 2), ("é", 4), ("日本語", 6), ("🦘", 3), ("cКлюч", 0), ("cué", 1), ("cu1", 2)]
    {
        assert_eq!(topic.partition(Some(key.as_bytes())), partition, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_keyed_records_need_a_leaderless_partition() {
    let (cluster, producer) = connected(&[1, 1, NO_LEADER, 1, 1, 1, 1]).await;
    publish_many(&producer, 11).await;
    cluster.state().stored.sort_unstable();
    assert_eq!(cluster.state().stored, [0, 0, 1, 1, 3, 3, 4, 4, 5, 5, 6, 6]);

    // This key belongs to partition 2.
    let keyed = Message { key: Some("1".into()), ..message("hello") };
    let result = producer.publish(keyed.clone()).await;
    assert!(matches!(result, Err(PublishError::Unavailable(_))), "{result:?}");
    cluster.state().leaders[2] = 1;
    producer.publish(keyed).await.unwrap();
    assert_eq!(cluster.state().stored.last(), Some(&2));
}

#[tokio::test(start_paused = true)]
async fn concurrent_publishes_share_connect_lookup_and_requests() {
    let cluster = Cluster::new(&[1, 1]);
    let producer = cluster.producer(&[1], BrokerCredentials::default());
    publish_many(&producer, 20).await;
    let start = Instant::now();
    publish_many(&producer, 1).await;
    assert_eq!(start.elapsed(), LATENCY, "a single record must not wait for a batch");
    let state = cluster.state();
    assert_eq!((state.connects, state.lookups, &state.requests[..]), (1, 1, &[20, 1][..]));
}

#[tokio::test(start_paused = true)]
async fn bad_record_does_not_fail_its_batch() {
    let (cluster, producer) = connected(&[1]).await;
    let messages = (0..32).map(|index| message(if index == 13 { "invalid" } else { "hello" }));
    let mut results = join_all(messages.map(|message| producer.publish(message))).await;
    assert!(
        matches!(results.remove(13), Err(PublishError::Rejected(text)) if text.contains("INVALID_RECORD"))
    );
    results.into_iter().for_each(Result::unwrap);
    let state = cluster.state();
    // After the record of `connected`, each rejected batch is halved until the bad record is alone.
    assert_eq!(
        (state.stored.len(), &state.requests[..]),
        (32, &[1, 32, 16, 8, 8, 4, 4, 2, 1, 1, 2, 16][..])
    );
}

#[tokio::test(start_paused = true)]
async fn abandoned_record_is_not_sent() {
    let (cluster, producer) = connected(&[1]).await;
    let abandon = || timeout(LATENCY / 2, producer.publish(message("abandoned")));
    let while_queued = async {
        sleep(LATENCY / 10).await;
        abandon().await.unwrap_err();
    };
    tokio::join!(publish_many(&producer, 1), while_queued);

    // And while reconnecting.
    cluster.state().idle_timeout = Some(LATENCY);
    publish_many(&producer, 1).await;
    sleep(LATENCY * 10).await;
    abandon().await.unwrap_err();
    sleep(LATENCY * 10).await;
    assert_eq!(cluster.state().requests, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn publish_follows_new_leader() {
    let (cluster, producer) = connected(&[1]).await;
    cluster.state().leaders = vec![2];
    publish_many(&producer, 5).await;
    assert_eq!(cluster.state().lookups, 2);
}

#[tokio::test(start_paused = true)]
async fn new_partitions_are_noticed() {
    let (cluster, producer) = connected(&[1]).await;
    cluster.state().leaders = vec![1, 1];
    sleep(METADATA_MAX_AGE).await;
    publish_many(&producer, 2).await;
    assert!(cluster.state().stored.contains(&1));
}

#[tokio::test(start_paused = true)]
async fn closed_idle_connection_is_replaced_before_use() {
    let (cluster, producer) = connected(&[1]).await;
    cluster.state().idle_timeout = Some(Duration::from_secs(1));
    publish_many(&producer, 1).await;
    sleep(Duration::from_secs(2)).await;
    publish_many(&producer, 1).await;
    let state = cluster.state();
    assert_eq!((state.connects, state.lookups), (2, 1));
}

#[tokio::test(start_paused = true)]
async fn connection_closed_on_use_is_retried() {
    for key in [protocol::PRODUCE.key, protocol::METADATA.key] {
        let (cluster, producer) = connected(&[1]).await;
        sleep(METADATA_MAX_AGE).await;
        cluster.state().faults.push((key, Fault::Close));
        publish_many(&producer, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_retry_reports_that_record_may_be_stored() {
    let (cluster, producer) = connected(&[1]).await;
    cluster.state().faults.push((protocol::PRODUCE.key, Fault::Close));
    cluster.state().refused.push(1);
    let result = producer.publish(message("hello")).await;
    assert!(matches!(result, Err(PublishError::ConnectionLost(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn record_follows_failover_of_frozen_leader() {
    for failover in [0, 3, 9, 25].map(Duration::from_secs) {
        // Broker 2 is not a configured server, so this also needs the advertised addresses.
        let (cluster, producer) = connected(&[1, 2]).await;
        cluster.state().unresponsive.push(1);
        let fail_over = async {
            sleep(failover).await;
            cluster.state().leaders = vec![2, 2];
        };
        let limit = failover + Duration::from_millis(2500);
        let (result, ()) = tokio::join!(timeout(limit, publish_many(&producer, 10)), fail_over);
        result.unwrap();
        assert_eq!(cluster.state().stored.len(), 11);
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_broker_does_not_delay_records_for_others() {
    let (cluster, producer) = connected(&[2, 2, 1, 2, 2, 2, 2]).await;
    // Key "1" belongs to partition 2 on broker 1, and "é" to partition 4 on broker 2.
    let publish = |key: &str| producer.publish(Message { key: Some(key.into()), ..message("a") });
    publish("é").await.unwrap();
    cluster.state().unresponsive.push(1);
    let others = async {
        for _ in 0..500 {
            timeout(LATENCY * 5, publish("é")).await.unwrap().unwrap();
        }
    };
    tokio::select! {
        result = publish("1") => panic!("the frozen broker responded: {result:?}"),
        () = others => {}
    }
}

#[tokio::test(start_paused = true)]
async fn slow_leader_causes_no_duplicates_and_few_lookups() {
    let (cluster, producer) = connected(&[1, 2]).await;
    cluster.state().produce_delay = Duration::from_secs(8);
    let producer = &producer;
    let publish = |number: u32| async move {
        sleep(LATENCY * number).await;
        producer.publish(Message { key: Some("key".into()), ..message("hello") }).await.unwrap();
    };
    join_all((0..100).map(publish)).await;
    let state = cluster.state();
    assert_eq!((state.stored.len(), state.connects), (101, 2));
    assert!(state.lookups <= 2 * 16 + 2, "{} lookups in 16 s", state.lookups);
}

#[tokio::test(start_paused = true)]
async fn record_abandoned_during_throttle_time_is_not_sent() {
    let (cluster, producer) = connected(&[1]).await;
    cluster.state().throttle_ms = 15_000;
    timeout(LATENCY * 2, publish_many(&producer, 1)).await.unwrap();
    timeout(Duration::from_secs(10), publish_many(&producer, 1)).await.unwrap_err();
    publish_many(&producer, 1).await;
    assert_eq!(cluster.state().requests, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn token_is_shared_and_replaced_before_it_expires() {
    let cluster = Cluster::new(&[1, 2, 3]);
    cluster.state().token_response = (200, r#"{"access_token":"a.b","expires_in":10}"#.into());
    cluster.state().session_lifetime_ms = 10_000;
    let producer = cluster.oauth_producer(&[1]);
    for fetches in [1, 2] {
        publish_many(&*producer, 3).await;
        assert_eq!(cluster.state().token_requests.len(), fetches);
        sleep(Duration::from_secs(9)).await;
    }
    let state = cluster.state();
    assert_eq!(state.sasl_messages, ["n,,\x01auth=Bearer a.b\x01cluster=c-1\x01\x01"; 6]);
    let request = &state.token_requests[0];
    assert!(request.starts_with("POST /token?realm=a HTTP/1.1\r\n"), "{request}");
    assert!(request.contains("authorization: Basic dXNlcjpwZW5jaWw=\r\n"), "{request}");
    assert!(request.ends_with("\ngrant_type=client_credentials&scope=read+write"), "{request}");
}

#[tokio::test(start_paused = true)]
async fn rejected_token_is_replaced() {
    let cluster = Cluster::new(&[1]);
    cluster.state().token_response = (200, r#"{"access_token":"a.b","expires_in":900}"#.into());
    let challenge = b"\0\0\0\0\0\0\0\x02{}\0\0\0\0\0\0\0\0".to_vec();
    cluster.state().faults.push((protocol::SASL_AUTHENTICATE.key, Fault::Body(challenge)));
    let producer = cluster.oauth_producer(&[1]);
    let error = producer.publish(message("hello")).await.unwrap_err().to_string();
    assert!(error.contains("authentication failed"), "{error}");
    sleep(Duration::from_secs(1)).await;
    publish_many(&*producer, 1).await;
    assert_eq!(cluster.state().token_requests.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn bad_token_response_is_neither_quoted_nor_fetched_for_each_server() {
    let oversized = format!(r#"{{"access_token":"{}"}}"#, "pencil".repeat(20_000));
    for (status, body, expected) in [
        (401, r#"{"error":"invalid_client","error_description":"pencil"}"#, "(invalid_client)"),
        (400, r#"{"error":"pencil"}"#, "400 Bad Request"),
        (307, r#"{"access_token":"pencil"}"#, "307 Temporary Redirect"),
        (200, "pencil", "no valid access_token"),
        (200, r#"{"access_token":"pencil\u0001a=b"}"#, "no valid access_token"),
        (200, oversized.as_str(), "length limit exceeded"),
    ] {
        let cluster = Cluster::new(&[1]);
        cluster.state().token_response = (status, body.into());
        let producer = cluster.oauth_producer(&[1, 2, 3]);
        let error = producer.publish(message("hello")).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("pencil"), "{error}");
        assert_eq!(cluster.state().connects, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn bootstrap_gets_past_dead_servers_despite_short_timeouts() {
    let cluster = Cluster::new(&[4]);
    cluster.state().refused.push(1);
    cluster.state().unresponsive.extend([2, 3]);
    let producer = cluster.producer(&[1, 2, 3, 4], BrokerCredentials::default());
    let publish = || timeout(Duration::from_millis(900), publish_many(&producer, 1));
    assert_eq!(
        [publish().await.is_ok(), publish().await.is_ok(), publish().await.is_ok()],
        [false, false, true]
    );
}

#[tokio::test(start_paused = true)]
async fn refused_advertised_address_is_a_connect_error() {
    let cluster = Cluster::new(&[2]);
    cluster.state().refused.push(2);
    let producer = cluster.producer(&[1], BrokerCredentials::default());
    let start = Instant::now();
    for _ in 0..10 {
        let result = producer.publish(message("hello")).await;
        assert!(
            matches!(&result, Err(PublishError::Connect { address, .. }) if address.port == 2),
            "{result:?}"
        );
    }
    assert!(start.elapsed() >= LOOKUP_BACKOFF * 10, "lookups must back off");
}

#[tokio::test(start_paused = true)]
async fn connection_is_replaced_before_its_session_expires() {
    for (lifetime_ms, connects) in
        [(0, 1), (-1, 1), (i64::MAX, 1), (20_000, 1), (10_000, 2), (1, 3)]
    {
        let cluster = Cluster::new(&[1]);
        cluster.state().session_lifetime_ms = lifetime_ms;
        let producer = cluster.producer(&[1], password(SaslMechanism::Plain));
        publish_many(&producer, 1).await;
        sleep(Duration::from_secs(9)).await;
        publish_many(&producer, 2).await;
        assert_eq!(cluster.state().connects, connects, "lifetime {lifetime_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn metadata_cache_is_bounded() {
    for (partitions, topics) in [(1, MAX_CACHED_TOPICS + 1), (50_000, 4)] {
        let cluster = Cluster::new(&vec![NO_LEADER; partitions]);
        let producer = cluster.producer(&[1], BrokerCredentials::default());
        for number in 0..topics {
            producer.topic(&number.to_string(), METADATA_MAX_AGE).await.unwrap();
        }
        let cached = producer.lookups.lock().unwrap().len();
        assert!((1..topics).contains(&cached), "{cached} of {topics} topics are cached");
    }
}

#[tokio::test(start_paused = true)]
async fn connections_are_bounded_and_released() {
    let (cluster, producer) = connected(&[1]).await;
    for id in 2..MAX_CONNECTIONS as i32 + 10 {
        cluster.state().leaders = vec![id];
        producer
            .publish(Message { topic: format!("topic-{id}"), ..message("hello") })
            .await
            .unwrap();
    }
    assert_eq!(cluster.state().open_connections, MAX_CONNECTIONS);

    cluster.state().faults.push((protocol::METADATA.key, Fault::Hang));
    let new_topic = Message { topic: "new".into(), ..message("hello") };
    timeout(LATENCY * 2, producer.publish(new_topic)).await.unwrap_err();
    drop(producer);
    sleep(LATENCY * 2).await;
    assert_eq!(cluster.state().open_connections, 0);
}

#[tokio::test(start_paused = true)]
async fn unsupported_peer_fails_the_handshake() {
    for (fault, expected) in [
        (Fault::Body(api_versions(&[(0, 0, 2), (3, 0, 2)])), "version 3 of the Produce API"),
        (Fault::Body(api_versions(&[(0, 3, 20), (3, 5, 20)])), "version 4 of the Metadata API"),
        (Fault::Raw(b"HTTP/1.1 400 Bad Request\r\n"), "exceeds 1048576 bytes"),
        (Fault::Raw(b"\0\0\0\0"), "invalid Kafka response"),
        (Fault::Raw(b"\0\0\0\x04\0\0\0\x09"), "invalid Kafka response"),
        (Fault::Hang, "timed out"),
    ] {
        let cluster = Cluster::new(&[1]);
        cluster.state().faults.push((protocol::API_VERSIONS.key, fault));
        let result =
            cluster.producer(&[1], BrokerCredentials::default()).publish(message("hello")).await;
        assert!(
            matches!(&result, Err(PublishError::Handshake(text)) if text.contains(expected)),
            "{result:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn response_without_the_partition_is_no_acknowledgement() {
    let (cluster, producer) = connected(&[1]).await;
    cluster
        .state()
        .faults
        .extend([(); 2].map(|()| (protocol::PRODUCE.key, Fault::Body(vec![0; 8]))));
    let result = producer.publish(message("hello")).await;
    assert!(matches!(result, Err(PublishError::ConnectionLost(_))), "{result:?}");
}

#[test]
fn corrupt_metadata_causes_no_panic() {
    let valid = metadata("orders", &[1, 2, NO_LEADER]);
    for position in 0..valid.len() {
        assert!(
            protocol::read_metadata(&valid[..position], "orders").is_err(),
            "truncated at {position}"
        );
        for byte in [0, 1, 0x7f, 0x80, 0xff] {
            let mut corrupt = valid.clone();
            corrupt[position] = byte;
            if let Ok(Ok(leaders)) =
                protocol::read_metadata(&corrupt, "orders").map(|metadata| metadata.leaders)
            {
                let topic = Topic::new(leaders);
                assert!(
                    topic.partition(None).max(topic.partition(Some(b"key"))) < topic.leaders.len()
                );
            }
        }
    }
    assert!(
        protocol::read_metadata(&metadata("orders", &[1; 5000]), "orders").is_err(),
        "too many brokers"
    );
}

fn rfc_7677_client() -> Scram {
    Scram::new(SHA_256, "user", "pencil", "rOprNGfwEbeRWgbNEkqO".into())
}

#[test]
fn scram_matches_rfc_7677_and_verifies_the_server() {
    let nonce = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    assert_eq!(rfc_7677_client().client_first(), "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
    let server_first = format!("{nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
    let (client_final, verifier) = rfc_7677_client().client_final(server_first.as_bytes()).unwrap();
    assert_eq!(
        client_final,
        format!("c=biws,{nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    );
    verifier.verify(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=").unwrap();
    for forged in ["v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", "v=", "e=other-error", ""] {
        verifier.verify(forged.as_bytes()).unwrap_err();
    }
    assert_eq!(Scram::new(SHA_256, "a=b,c", "", "n".into()).client_first(), "n,,n=a=3Db=2Cc,r=n");
}

#[test]
fn scram_rejects_hostile_challenges() {
    for challenge in [
        "r=rOprNGfwEbeRWgbNEkqOx,s=c2FsdA==,i=4000000000",
        "r=rOprNGfwEbeRWgbNEkqOx,s=c2FsdA==,i=1",
        "r=rOprNGfwEbeRWgbNEkqOx,s=c2FsdA==,i=0",
        "r=rOprNGfwEbeRWgbNEkqO,s=c2FsdA==,i=4096",
        "r=replayed,s=c2FsdA==,i=4096",
        "",
    ] {
        assert!(rfc_7677_client().client_final(challenge.as_bytes()).is_err(), "{challenge}");
    }
}
