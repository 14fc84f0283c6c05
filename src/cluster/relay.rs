//! Carries relayed attempts between nodes. A leader that cannot connect to a receiver hands the
//! attempt to a peer ([`PeerRelay`]), which sends it and returns the outcome ([`RelayService`]).
//! [`boomerang_callback::relay`] decides when to do so.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_base::random;
use boomerang_callback::relay::{ProbeTarget, Relay, RelayResult, START_TIMEOUT};
use boomerang_callback::{Attempt, Callbacks};
use boomerang_core::causes::find_cause;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    Callback, ClientId, DeadLetterId, DeadLetterNotice, Delivery, DeliveryId, Failure, Fence,
    GroupId, Headers, InstantMs, ItemId, NamespaceId, Outcome, Policy, Retry,
};
use boomerang_raft::identity::PeerChannel;
use boomerang_raft::peer_service::internal;
use boomerang_schema::format::Format;
use boomerang_schema::{StoreError, codec};
use boomerang_wire::peer::relays_client::RelaysClient;
use boomerang_wire::peer::relays_server::{Relays, RelaysServer};
use boomerang_wire::peer::{
    RelayProbeRequest, RelayProbeResponse, RelayRequest, RelayResponse, relay_response,
};
use futures::future::BoxFuture;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::Cluster;
use crate::error::invalid_argument;
use crate::status::STATUS_AGE_MAX;

/// Larger than a request with the largest payload that `--payload-max` can allow.
const MESSAGE_BYTES_MAX: usize = 72 * 1024 * 1024;

/// A [`Delivery`] without its payload, and without the parts of its policy that only the leader
/// needs.
#[derive(Serialize, Deserialize)]
struct RelayedDelivery {
    task: ItemId,
    client: ClientId,
    name: Option<String>,
    headers: Option<Box<Headers>>,
    occurrence: u64,
    attempt: u32,
    due_ms: InstantMs,
    fence: Fence,
    /// As stored, so sealed secrets and header values stay sealed.
    callback: Callback,
    /// The fields of [`DeadLetterNotice`].
    dead_letter: Option<(DeadLetterId, u32, Failure, Option<String>)>,
    id: DeliveryId,
}

#[derive(Serialize, Deserialize)]
struct RelayedOutcome(Outcome);

fn to_request(format: Format, attempt: &Attempt, start_by_us: u64) -> RelayRequest {
    let Delivery {
        id,
        task,
        client,
        name,
        payload,
        headers,
        occurrence,
        attempt: number,
        due_ms,
        fence,
        policy,
        dead_letter,
    } = attempt.delivery.clone();
    let delivery = RelayedDelivery {
        task,
        client,
        name,
        headers,
        occurrence,
        attempt: number,
        due_ms,
        fence,
        callback: policy.callback.clone(),
        dead_letter: dead_letter
            .map(|notice| (notice.id, notice.attempts, notice.failure, notice.handler)),
        id,
    };
    RelayRequest {
        namespace: attempt.namespace.0,
        delivery: codec::encode(format, &delivery).into(),
        payload,
        time_limit_ms: u32::try_from(attempt.time_limit.as_millis()).unwrap_or(u32::MAX),
        wants_output: attempt.wants_output,
        start_by_us,
    }
}

fn from_request(request: RelayRequest) -> Result<Attempt, StoreError> {
    let relayed: RelayedDelivery = codec::decode(&request.delivery)?;
    let policy = Policy { callback: relayed.callback, retry: Retry::default(), dead_letter: None };
    let to_notice =
        |(id, attempts, failure, handler)| DeadLetterNotice { id, attempts, failure, handler };
    let delivery = Delivery {
        id: relayed.id,
        task: relayed.task,
        client: relayed.client,
        name: relayed.name,
        payload: request.payload,
        headers: relayed.headers,
        occurrence: relayed.occurrence,
        attempt: relayed.attempt,
        due_ms: relayed.due_ms,
        fence: relayed.fence,
        policy: Arc::new(policy),
        dead_letter: relayed.dead_letter.map(to_notice),
    };
    Ok(Attempt {
        namespace: NamespaceId(request.namespace),
        delivery,
        time_limit: Duration::from_millis(request.time_limit_ms.into()),
        wants_output: request.wants_output,
        // The leader records the lateness.
        lateness: Default::default(),
    })
}

fn from_response(response: Result<RelayResponse, Status>) -> RelayResult {
    match response.map(|response| response.result) {
        Ok(Some(relay_response::Result::Outcome(bytes))) => match codec::decode(&bytes) {
            Ok(RelayedOutcome(outcome)) => RelayResult::Finished(outcome),
            Err(error) => RelayResult::Unknown(error.to_string()),
        },
        Ok(Some(relay_response::Result::Busy(_))) => RelayResult::Busy,
        Ok(Some(relay_response::Result::Unavailable(_))) => RelayResult::Unavailable,
        Ok(None) => RelayResult::Unknown("the response is empty".to_owned()),
        Err(status) if was_not_executed(&status) => RelayResult::Unavailable,
        Err(status) => RelayResult::Unknown(status.message().to_owned()),
    }
}

/// Whether a failed call provably sent no attempt: the peer rejected the request, or no connection
/// to the peer could be opened.
fn was_not_executed(status: &Status) -> bool {
    find_cause::<ConnectError>(status).is_some()
        || matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument)
}

/// The leader's side.
pub struct PeerRelay {
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    /// The number of relayed destinations of each namespace that has any.
    relayed: Mutex<BTreeMap<NamespaceId, u32>>,
}

/// The number of relayed destinations that indicate a fault in this node's network. A tenant can
/// make its own receivers reject one node, so one namespace alone counts only if it is the default
/// namespace.
fn reported_destinations(relayed: &BTreeMap<NamespaceId, u32>) -> u32 {
    let is_evidence = relayed.len() > 1 || relayed.contains_key(&NamespaceId::DEFAULT);
    if is_evidence { relayed.values().sum() } else { 0 }
}

impl PeerRelay {
    pub fn new(cluster: Cluster, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> Self {
        Self { cluster, clock, metrics, relayed: Mutex::default() }
    }

    /// Returns `None` if the node is unresponsive, starting or stopping.
    fn client(&self, node: u64) -> Option<RelaysClient<PeerChannel>> {
        if !self.cluster.is_responsive(node, STATUS_AGE_MAX) {
            return None;
        }
        self.cluster.network().requests_to(node).ok().map(RelaysClient::new)
    }
}

impl Relay for PeerRelay {
    /// Prefers other zones, because a network failure often affects a whole zone. The order is
    /// otherwise random, so that repeated searches in a large cluster try different nodes.
    fn candidates(&self) -> Vec<u64> {
        let cluster = &self.cluster;
        let own_zone = cluster.node(cluster.node_id()).map(|node| node.zone);
        let mut peers = cluster.nodes();
        peers.retain(|peer| {
            peer.node_id != cluster.node_id() && cluster.is_responsive(peer.node_id, STATUS_AGE_MAX)
        });
        peers.shuffle(&mut random::new_rng());
        peers.sort_by_key(|peer| Some(&peer.zone) == own_zone.as_ref());
        peers.into_iter().map(|peer| peer.node_id).collect()
    }

    fn has_lease(&self, group: GroupId, term: u64) -> bool {
        self.cluster.groups().get(group).and_then(|group| group.leads(Duration::ZERO)) == Some(term)
    }

    fn probe<'a>(
        &'a self,
        node: u64,
        namespace: NamespaceId,
        target: &'a ProbeTarget,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(mut client) = self.client(node) else { return false };
            let request = RelayProbeRequest {
                namespace: namespace.0,
                address: target.address.clone(),
                udp: target.is_udp,
            };
            client.probe(request).await.is_ok_and(|response| response.into_inner().connected)
        })
    }

    fn send<'a>(&'a self, node: u64, attempt: &'a Attempt) -> BoxFuture<'a, RelayResult> {
        Box::pin(async move {
            let (Some(mut client), Some(peer)) = (self.client(node), self.cluster.status(node))
            else {
                return RelayResult::Unavailable;
            };
            // Use the peer's clock, so that clock skew does not move the deadline.
            let peer_now_us = self.clock.now_us().saturating_add_signed(peer.clock_ahead_us);
            let start_by_us = peer_now_us.saturating_add(START_TIMEOUT.as_micros() as u64);
            let format = self.cluster.groups().formats().write_format();
            let request = to_request(format, attempt, start_by_us);
            let result = from_response(client.deliver(request).await.map(Response::into_inner));
            if matches!(result, RelayResult::Finished(_) | RelayResult::Unknown(_)) {
                self.metrics.attempts_relayed.inc();
            }
            result
        })
    }

    fn on_route_changed(&self, namespace: NamespaceId, is_relayed: bool) {
        let mut relayed = self.relayed.lock();
        let count = relayed.entry(namespace).or_default();
        *count = if is_relayed { *count + 1 } else { *count - 1 };
        relayed.retain(|_, count| *count > 0);
        let reported = reported_destinations(&relayed);
        self.cluster.destinations_relayed().store(reported, Ordering::Relaxed);
        self.metrics.destinations_relayed.set(reported.into());
    }
}

/// The relay node's side. Cheap to clone.
#[derive(Clone)]
pub struct RelayService {
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    /// Set during startup.
    callbacks: Arc<OnceLock<Callbacks>>,
}

impl RelayService {
    /// Attempts and probes run on `runtime`. That keeps them off the peer listener's threads, which
    /// handle Raft heartbeats and leases.
    pub fn new(cluster: Cluster, clock: Arc<dyn Clock>, runtime: Handle) -> Self {
        Self { cluster, clock, runtime, callbacks: Arc::default() }
    }

    /// Returns the tonic service to register on the peer port.
    pub fn server(&self) -> RelaysServer<Self> {
        RelaysServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub fn set_callbacks(&self, callbacks: Callbacks) {
        let _ = self.callbacks.set(callbacks);
    }

    /// Fails if this node is starting or stopping.
    fn accept(&self) -> Result<Callbacks, Status> {
        let callbacks = self.callbacks.get().filter(|_| self.cluster.accepts_leadership());
        callbacks
            .cloned()
            .ok_or_else(|| Status::failed_precondition("this node is starting or stopping"))
    }

    /// Aborts `work` if the leader cancels its request.
    async fn run<T: Send + 'static>(&self, work: BoxFuture<'static, T>) -> Result<T, Status> {
        let groups = self.cluster.groups().clone();
        let guarded = async move {
            let _panic_guard = groups.panic_guard("delivery");
            work.await
        };
        let result = AbortOnDropHandle::new(self.runtime.spawn(guarded)).await;
        result.map_err(internal)
    }
}

#[tonic::async_trait]
impl Relays for RelayService {
    async fn probe(
        &self,
        request: Request<RelayProbeRequest>,
    ) -> Result<Response<RelayProbeResponse>, Status> {
        let RelayProbeRequest { namespace, address, udp } = request.into_inner();
        let callbacks = self.accept()?;
        let target = ProbeTarget { address, is_udp: udp };
        let probe = async move { callbacks.probe_for_peer(NamespaceId(namespace), &target).await };
        let connected = self.run(Box::pin(probe)).await?;
        Ok(Response::new(RelayProbeResponse { connected }))
    }

    async fn deliver(
        &self,
        request: Request<RelayRequest>,
    ) -> Result<Response<RelayResponse>, Status> {
        let request = request.into_inner();
        let callbacks = self.accept()?;
        let remaining_us = request.start_by_us.saturating_sub(self.clock.now_us());
        let start_by = Instant::now() + Duration::from_micros(remaining_us).min(START_TIMEOUT);
        let attempt = from_request(request).map_err(invalid_argument)?;
        let send = async move { callbacks.send_for_peer(&attempt, start_by).await };
        let result = match self.run(Box::pin(send)).await? {
            RelayResult::Finished(outcome) => {
                let format = self.cluster.groups().formats().write_format();
                let encoded = codec::encode(format, &RelayedOutcome(outcome));
                relay_response::Result::Outcome(encoded.into())
            }
            RelayResult::Busy => relay_response::Result::Busy(true),
            RelayResult::Unavailable => relay_response::Result::Unavailable(true),
            RelayResult::Unknown(reason) => return Err(Status::internal(reason)),
        };
        Ok(Response::new(RelayResponse { result: Some(result) }))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{CallbackOptions, FailureClass, Secret, Slot};
    use boomerang_schema::codec::assert_fields_are;
    use bytes::Bytes;

    use super::*;

    fn attempt() -> Attempt {
        let task = ItemId::new(1, Slot(2), 3);
        let options =
            CallbackOptions { secret: Some(Secret::from_sealed("x")), ..Default::default() };
        let callback = Callback::from_url("http://h").unwrap().unwrap();
        let callback = callback.with_options(options).unwrap();
        let delivery = Delivery {
            id: DeliveryId { task, occurrence: 12, version: 13 },
            task,
            client: "shop".parse().unwrap(),
            name: Some("n".to_owned()),
            payload: Bytes::from_static(b"payload"),
            headers: Headers::new("", "c", "").unwrap(),
            occurrence: 4,
            attempt: 5,
            due_ms: 6,
            fence: Fence { term: 7, seq: 8 },
            policy: Arc::new(Policy { callback, retry: Retry::default(), dead_letter: None }),
            dead_letter: Some(DeadLetterNotice {
                id: DeadLetterId::first(task, 9),
                attempts: 10,
                failure: Failure::new(FailureClass::Timeout, "t"),
                handler: Some("h".into()),
            }),
        };
        let time_limit = Duration::from_secs(3_600);
        Attempt {
            namespace: NamespaceId(11),
            delivery,
            time_limit,
            wants_output: true,
            lateness: Default::default(),
        }
    }

    #[test]
    fn attempt_arrives_unchanged_with_its_secret_sealed() {
        let mut sent = attempt();
        let options = &mut Arc::make_mut(&mut sent.delivery.policy).callback.options;
        options.method = Some(boomerang_core::HttpMethod::Put);
        options.headers = boomerang_core::HttpHeaders::new([("x-key", "k")]).unwrap();
        options.extra_secrets = Box::new([Secret::from_sealed("y")]);
        let received = from_request(to_request(Format::OLDEST, &sent, 0)).unwrap();
        assert_eq!(format!("{received:?}"), format!("{sent:?}"));
        // The debug output omits the secret.
        assert_eq!(received.delivery.policy, sent.delivery.policy);
    }

    #[test]
    fn one_tenant_cannot_raise_the_relaying_alarm() {
        for (namespaces, expected) in [(&[7][..], 0), (&[0][..], 3), (&[7, 8][..], 6)] {
            let relayed = namespaces.iter().map(|number| (NamespaceId(*number), 3)).collect();
            assert_eq!(reported_destinations(&relayed), expected, "{namespaces:?}");
        }
    }

    #[test]
    fn relayed_delivery_encoding_is_stable() {
        const FIELDS: &str = "00000000000170028000000000000003\
                              0473686f7001016e010001016300000405060708\
                              0208687474703a2f2f68\
                              0112626f6f6d6572616e672d7365616c65643a78000000000000000000\
                              010900000000000001700280000000000000030a010174000000010168\
                              000000000001700280000000000000030c0d";
        let request = to_request(Format::OLDEST, &attempt(), 0);
        assert_fields_are(&codec::decode::<RelayedDelivery>(&request.delivery).unwrap(), FIELDS);
    }

    #[test]
    fn only_a_rejected_call_counts_as_not_sent() {
        let no_connection = ConnectError("refused".into());
        for status in
            [Status::failed_precondition("stopping"), Status::from_error(Box::new(no_connection))]
        {
            assert_eq!(from_response(Err(status)), RelayResult::Unavailable);
        }
        let undecodable = relay_response::Result::Outcome(Bytes::new());
        for response in [
            Err(Status::unavailable("connection reset")),
            Err(Status::cancelled("")),
            Err(Status::internal("")),
            Ok(RelayResponse { result: None }),
            Ok(RelayResponse { result: Some(undecodable) }),
        ] {
            let result = from_response(response);
            assert!(matches!(result, RelayResult::Unknown(_)), "{result:?}");
        }
    }
}
