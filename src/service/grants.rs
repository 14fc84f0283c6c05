//! Carries the demands and grants of [destination limits](boomerang_dispatch::limits) between each
//! node and the coordinator, which runs on the system shard's leader.
//!
//! A node's *gates* hold back the attempts to each limited destination. The node reports what they
//! need as *demands*, and the coordinator responds with *grants*: tokens for the rate limit, and
//! permits for the concurrency limit.
//!
//! Limits fail closed: without a coordinator, the tasks of a destination with limits stay parked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, Invalid, NamespaceId};
use boomerang_dispatch::limits::coordinator::{Claim, Coordinator, is_slow};
use boomerang_dispatch::limits::{
    Demand, DestinationLimits, Grant, REQUEST_INTERVAL, read_destination,
};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::rows::destinations::TokenRequest;
use boomerang_shard::{Request, WaitRequest};
use boomerang_wire::peer;
use boomerang_wire::routing::Access;
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::node::Node;
use crate::node::router::Route;
use crate::routing::forward;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between requests, however often a new demand arises.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// How often a node without demands checks for a new coordinator.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// Both ends of the protocol on one node.
pub(crate) struct GrantService {
    node: Arc<Node>,
    term: Mutex<Option<CoordinatorTerm>>,
    /// Set from the start of this node's request until its grants have reached the gates.
    is_requesting: AtomicBool,
}

/// The coordinator of the last term in which this node led the system shard.
struct CoordinatorTerm {
    term: u64,
    began: Instant,
    coordinator: Coordinator,
}

impl GrantService {
    pub fn new(node: Arc<Node>) -> Self {
        Self { node, term: Mutex::default(), is_requesting: AtomicBool::new(false) }
    }

    /// On a single node, the time until the destination's rate limit allows another attempt. Zero
    /// if an attempt may be about to start.
    pub fn time_until_token(&self, destination: &DestinationId, interval: Duration) -> Duration {
        // A token moves from the coordinator through the request to the gate. Check them in that
        // order, so that a moving token is not missed.
        let now = self.node.rate_limit_time(Instant::now());
        let wait = self.term.lock().as_ref().map_or(Duration::ZERO, |current| {
            current.coordinator.time_until_token(now - current.began, destination, interval)
        });
        let has_token = self.is_requesting.load(Ordering::SeqCst)
            || self.node.cluster.leader_state().gates().has_tokens(destination);
        if has_token { Duration::ZERO } else { wait }
    }

    /// Requests grants for this node's gates until the node stops.
    pub async fn run(self: Arc<Self>) {
        let node = &*self.node;
        let gates = node.cluster.leader_state().gates();
        // The term of the coordinator that knows that this node holds nothing.
        let mut idle_term = None;
        let mut sequence = 0_u64;
        loop {
            let term = node.cluster.leader(GroupId::SYSTEM).map(|leader| leader.term);
            let requested = Instant::now();
            let demands = gates.demands(requested);
            // A new coordinator needs a report from every node, even an empty one.
            if !demands.is_empty() || idle_term != term {
                sequence = (sequence + 1).max(node.clock.now_us());
                self.is_requesting.store(true, Ordering::SeqCst);
                let grants = timeout(REQUEST_TIMEOUT, self.request(sequence, &demands)).await;
                let grants = grants.ok().flatten();
                idle_term = term.filter(|_| demands.is_empty() && grants.is_some());
                if grants.is_none() && !demands.is_empty() {
                    node.metrics.destination_grant_failures.inc();
                }
                for ((destination, _), grant) in demands.iter().zip(grants.unwrap_or_default()) {
                    gates.apply_grant(destination, grant, requested);
                }
                self.is_requesting.store(false, Ordering::SeqCst);
            }
            let interval = if demands.is_empty() { IDLE_INTERVAL } else { REQUEST_INTERVAL };
            sleep(REQUEST_INTERVAL_MIN).await;
            let _ = tokio::time::timeout_at(requested + interval, gates.new_demand()).await;
        }
    }

    fn request<'a>(
        &'a self,
        sequence: u64,
        demands: &'a [(DestinationId, Demand)],
    ) -> BoxFuture<'a, Option<Vec<Grant>>> {
        Box::pin(async move {
            let node = &*self.node;
            let node_id = node.cluster.node_id();
            let leader_id = match node.router.route(GroupId::SYSTEM, None) {
                Route::Local => return self.grant(node_id, sequence, demands).await,
                Route::Remote(leader_id) => leader_id,
                Route::NoLeader => return None,
            };
            let request = peer::GrantAttemptsRequest {
                node_id,
                sequence,
                demands: demands.iter().map(demand_to_proto).collect(),
            };
            let mut client = forward::client(node, leader_id).ok()?;
            let response = client.grant_attempts(request).await.ok()?.into_inner();
            response.granted.then(|| response.grants.into_iter().map(grant_from_proto).collect())
        })
    }

    /// Handles another node's request.
    pub async fn serve(
        &self,
        request: peer::GrantAttemptsRequest,
    ) -> Result<peer::GrantAttemptsResponse, Invalid> {
        let demands =
            request.demands.iter().map(demand_from_proto).collect::<Result<Vec<_>, Invalid>>()?;
        let grants = self.grant(request.node_id, request.sequence, &demands).await;
        Ok(peer::GrantAttemptsResponse {
            granted: grants.is_some(),
            grants: grants.into_iter().flatten().map(grant_to_proto).collect(),
        })
    }

    /// Returns one grant per demand, or `None` if this node does not lead the system shard.
    fn grant<'a>(
        &'a self,
        node_id: u64,
        sequence: u64,
        demands: &'a [(DestinationId, Demand)],
    ) -> BoxFuture<'a, Option<Vec<Grant>>> {
        Box::pin(async move {
            let router = &self.node.router;
            // The grants that earlier coordinators have stored must be applied first.
            let term = router.leads(GroupId::SYSTEM)?;
            if !router.can_serve(GroupId::SYSTEM, Access::Read).await {
                return None;
            }
            // A storage error can be ignored here, because the unparker hits it too and stops the
            // node.
            let mut claims = Vec::with_capacity(demands.len());
            for (destination, demand) in demands {
                claims.push(self.claim(destination, *demand).ok()?);
            }
            let grants = self.coordinate(term, node_id, sequence, &claims)?;
            let stored: Vec<_> = claims
                .iter()
                .zip(grants)
                .map(|(claim, grant)| self.store(claim, sequence, grant))
                .collect();
            Some(join_all(stored).await)
        })
    }

    fn claim(&self, destination: &DestinationId, demand: Demand) -> Result<Claim, StoreError> {
        let Node { store, clock, .. } = &*self.node;
        let row = read_destination(store, destination)?;
        let limits = row.as_ref().map(DestinationLimits::of).unwrap_or_default();
        let stored = if is_slow(limits) { Key::rate_grant(destination).read(store)? } else { None };
        let age = |at_ms| Duration::from_millis(clock.now_ms().saturating_sub(at_ms));
        let last_grant = stored.map(|(at_ms, request)| (age(at_ms), request));
        Ok(Claim { destination: destination.clone(), demand, limits, last_grant })
    }

    fn coordinate(
        &self,
        term: u64,
        node_id: u64,
        sequence: u64,
        claims: &[Claim],
    ) -> Option<Vec<Grant>> {
        let nodes: Vec<u64> = self.node.cluster.nodes().iter().map(|node| node.node_id).collect();
        // Check the lease after the request has arrived. Any later coordinator then begins after
        // the time from which the requester measures the grant.
        if self.node.router.leads(GroupId::SYSTEM) != Some(term) {
            return None;
        }
        let mut current = self.term.lock();
        current.take_if(|current| current.term < term);
        let now = self.node.rate_limit_time(Instant::now());
        let current = current.get_or_insert_with(|| CoordinatorTerm {
            term,
            began: now,
            coordinator: Coordinator::default(),
        });
        current.coordinator.grant(now - current.began, &nodes, node_id, sequence, claims)
    }

    /// If the rate is slow, stores the time of the grant, so that the next coordinator knows it.
    /// Withholds the token if that fails.
    async fn store(&self, claim: &Claim, sequence: u64, grant: Grant) -> Grant {
        if grant.tokens == 0 || !is_slow(claim.limits) {
            return grant;
        }
        let token = TokenRequest { id: claim.demand.token_id, sequence };
        let request = WaitRequest::RecordGrant(claim.destination.clone(), token);
        let proposal = Proposal::Plain(Request::Wait(Box::new(request)));
        match self.node.proposer.submit_and_wait(GroupId::SYSTEM, proposal).await {
            Ok(_) => grant,
            Err(_) => Grant { tokens: 0, ..grant },
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn demand_to_proto((destination, demand): &(DestinationId, Demand)) -> peer::AttemptDemand {
    let Demand { waiting, in_flight, tokens, held, attempt_timeout, token_id } = *demand;
    peer::AttemptDemand {
        namespace: destination.namespace.0,
        destination: destination.name.to_string(),
        waiting,
        in_flight,
        tokens,
        held,
        attempt_timeout_ms: millis(attempt_timeout),
        token_id,
    }
}

fn demand_from_proto(demand: &peer::AttemptDemand) -> Result<(DestinationId, Demand), Invalid> {
    let peer::AttemptDemand { waiting, in_flight, tokens, held, token_id, .. } = *demand;
    let namespace = NamespaceId(demand.namespace);
    let name = demand.destination.parse()?;
    let attempt_timeout = Duration::from_millis(demand.attempt_timeout_ms);
    Ok((
        DestinationId { namespace, name },
        Demand { waiting, in_flight, tokens, held, attempt_timeout, token_id },
    ))
}

fn grant_to_proto(Grant { tokens, token_lifetime, permits }: Grant) -> peer::AttemptGrant {
    peer::AttemptGrant { tokens, token_lifetime_ms: millis(token_lifetime), permits }
}

fn grant_from_proto(grant: peer::AttemptGrant) -> Grant {
    let peer::AttemptGrant { tokens, token_lifetime_ms, permits } = grant;
    Grant { tokens, token_lifetime: Duration::from_millis(token_lifetime_ms), permits }
}

#[cfg(test)]
mod tests {
    use boomerang_dispatch::DispatchSettings;
    use boomerang_schema::rows::restore::{OverdueAction, Resume};
    use boomerang_wire::proto;
    use boomerang_wire::proto::callback_config::Protocol;

    use super::*;
    use crate::test_util::{LOCAL_SHARD, ReceiverBehavior, TestNode, local_task};
    use boomerang_wire::proto::AlarmKind;

    const SECOND: Duration = Duration::from_secs(1);

    async fn start(rate_limit: u32, rate_period_ms: u64, concurrency: u32) -> TestNode {
        let fixture = start_without_requests(rate_limit, rate_period_ms, concurrency).await;
        tokio::spawn(fixture.service.grants.clone().run());
        fixture
    }

    async fn start_without_requests(
        rate_limit: u32,
        rate_period_ms: u64,
        concurrency: u32,
    ) -> TestNode {
        let fixture = TestNode::start().await.with_all_shards().await;
        let settings = proto::DestinationSettings {
            url: "tcp://crm.example:1".into(),
            rate_limit,
            rate_period_ms,
            concurrency,
            allowed_clients: vec!["*".into()],
            ..Default::default()
        };
        let name = "crm".to_owned();
        let settings = Some(settings);
        let request = proto::PutDestinationRequest { name, settings, ..Default::default() };
        fixture.call(&fixture.admin(), request).await.unwrap();
        fixture
    }

    async fn set_paused(fixture: &TestNode, paused: bool) {
        let request = proto::PauseDestinationRequest { name: "crm".into(), paused };
        fixture.call(&fixture.admin(), request).await.unwrap();
    }

    /// Creates tasks for the destination that are due at once, and returns their IDs.
    async fn create(fixture: &TestNode, count: usize) -> Vec<String> {
        let mut ids = Vec::new();
        for _ in 0..count {
            let callback = proto::CallbackConfig {
                protocol: Protocol::Destination.into(),
                endpoint: "crm".into(),
                ..Default::default()
            };
            let task = proto::Task { delay_ms: 1, callback: Some(callback), ..local_task() };
            ids.push(fixture.call(&fixture.client(), task).await.unwrap().task_id);
        }
        ids
    }

    fn attempts(fixture: &TestNode) -> u64 {
        fixture.service.metrics().dispatches.get()
    }

    #[tokio::test(start_paused = true)]
    async fn paused_tasks_use_no_memory_and_are_not_overdue() {
        let fixture = start(0, 0, 0).await;
        set_paused(&fixture, true).await;
        create(&fixture, 100).await;
        sleep(70 * SECOND).await;
        let counts = fixture.leader_state().counts();
        assert_eq!((counts.timers, counts.in_flight, counts.waiting), (0, 0, 0));
        assert_eq!(attempts(&fixture), 0);
        fixture.service.survey_store().await;
        fixture.service.refresh_metrics(1);
        let metrics = fixture.service.metrics();
        assert_eq!((metrics.tasks_parked.get(), metrics.tasks_overdue.get()), (100, 0));
        let alarms = fixture.service.alarms(&fixture.admin()).await.unwrap();
        assert!(alarms.iter().all(|alarm| !matches!(alarm.kind, AlarmKind::Overdue)));

        set_paused(&fixture, false).await;
        sleep(SECOND).await;
        assert_eq!(attempts(&fixture), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_follow_the_rate_limit() {
        let fixture = start(10, 1_000, 0).await;
        create(&fixture, 150).await;
        let before = attempts(&fixture);
        sleep(10 * SECOND).await;
        let count = attempts(&fixture) - before;
        assert!((90..=110).contains(&count), "{count} attempts in 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_follow_the_concurrency_limit() {
        let fixture = start(0, 0, 2).await;
        fixture.set_receiver_behavior(ReceiverBehavior::Wait);
        create(&fixture, 20).await;
        sleep(5 * SECOND).await;
        assert_eq!(attempts(&fixture), 2);
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        sleep(SECOND).await;
        assert_eq!(attempts(&fixture), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn restored_node_finds_parked_tasks_and_the_last_slow_grant() {
        let fixture = start(1, 60_000, 0).await;
        let ids = create(&fixture, 3).await;
        sleep(10 * SECOND).await;
        assert_eq!(attempts(&fixture), 1);
        let group = GroupId::of_shard(LOCAL_SHARD);
        let exists = |id: &&String| {
            let task = boomerang_shard::read_task(&fixture.node.store, group, id.parse().unwrap());
            task.unwrap().is_some()
        };
        let task_id = ids.iter().find(exists).unwrap().clone();

        let fixture = fixture.restore_after(1_000, DispatchSettings::default()).await;
        tokio::spawn(fixture.service.grants.clone().run());
        let resume = Resume { at_ms: fixture.service.now_ms(), overdue: OverdueAction::Fire };
        let resume = Proposal::Plain(Request::ResumeDelivery(resume));
        fixture.proposer().submit_and_wait(group, resume).await.unwrap();
        let cancel = Proposal::Cancel {
            id: task_id.parse().unwrap(),
            access_scope: boomerang_core::AccessScope::Namespace(NamespaceId::DEFAULT),
            by: None,
        };
        let reply = fixture.proposer().submit_and_wait(group, cancel).await;
        let too_late = boomerang_shard::Reply::TooLate { occurrence: 0, attempt: 1 };
        assert_eq!(reply, Ok(too_late), "the old cluster may have delivered the task");
        sleep(30 * SECOND).await;
        assert_eq!(attempts(&fixture), 0, "the last attempt was less than a minute ago");
        sleep(30 * SECOND).await;
        assert_eq!(attempts(&fixture), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn new_coordinator_refunds_a_stored_grant_whose_response_was_lost() {
        let fixture = start_without_requests(1, 3_600_000, 0).await;
        create(&fixture, 3).await;
        sleep(SECOND).await;
        let demands = fixture.leader_state().gates().demands(Instant::now());
        let old_coordinator = GrantService::new(fixture.node.clone());
        assert_eq!(old_coordinator.request(1, &demands).await.unwrap()[0].tokens, 1);

        tokio::spawn(fixture.service.grants.clone().run());
        sleep(SECOND).await;
        assert_eq!(attempts(&fixture), 1);
        sleep(60 * SECOND).await;
        assert_eq!(attempts(&fixture), 1);
    }
}
