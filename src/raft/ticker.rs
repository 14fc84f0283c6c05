//! Drives the heartbeats, lease requests and elections of all groups on a node from one Tokio task.
//!
//! openraft's own per-group timers are disabled. On each tick, this task triggers any heartbeats
//! that are due in the groups that the node leads. It also triggers an election in every group
//! whose leader has been silent for a full lease. All groups send their heartbeats at the same
//! time, so the heartbeats for one node can share a message (see [`crate::network`]).
//!
//! ```text
//!   last heartbeat                lease expires          election
//!        |<---------- lease ---------->|<--- 0..JITTER --->|
//! ```
//!
//! A follower grants no vote until its lease grant expires, so campaigning earlier would be
//! pointless. After that, each voter waits for a different delay, to avoid split votes. Retries use
//! a random delay. A voter with many unapplied entries waits one extra election round. If it won,
//! the group would stall until those entries were applied.
//!
//! If a lease expires while this node is paused, the silence may be its own, or the leader may have
//! been paused too. The leader then gets as long as the pause, up to a lease, to be heard again.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::GroupId;
use boomerang_wire::peer;
use openraft::ServerState;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{Instant, MissedTickBehavior};

use crate::FailoverTimeout;
use crate::group::Group;
use crate::groups::WeakGroups;
use crate::leadership_log::LeadershipLog;
use crate::lease::{LEASE_RENEW_INTERVAL, QuorumLease};
use crate::network::PeerNetwork;

/// Interval between ticks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A longer interval between two ticks counts as a pause.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Upper bound of the extra delay before a follower's first campaign and before each retry. Like
/// [`ELECTION_TIMEOUT`], it is [scaled](FailoverTimeout::scale).
const JITTER: Duration = Duration::from_millis(140);
/// Minimum time between two campaigns of a replica.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(150);

/// The heartbeat and election timers of one group.
struct GroupTimers {
    /// The incarnation of the group that these timers belong to. A restart resets them.
    incarnation: u64,
    next_heartbeat: Instant,
    /// Delay between lease expiry and the first campaign. See [`stagger`].
    stagger: Duration,
    /// Random delay added to [`ELECTION_TIMEOUT`] before a retry.
    jitter: Duration,
    last_campaign: Option<Instant>,
    /// No campaign starts before this time, because of a pause.
    excused_until: Instant,
    leadership_log: LeadershipLog,
}

/// Runs until the groups are dropped.
pub(crate) async fn run(groups: WeakGroups, network: PeerNetwork) {
    let mut group_timers: BTreeMap<GroupId, GroupTimers> = BTreeMap::new();
    let failover = network.failover_timeout();
    let mut clock = TickerClock { started_at: Instant::now(), random: random::new_rng(), failover };
    let mut next_renewal = Instant::now();
    let mut last_tick = Instant::now();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(hosted_groups) = groups.all() else { return };
        group_timers
            .retain(|id, _| hosted_groups.binary_search_by_key(id, |group| group.id).is_ok());
        let now = Instant::now();
        let previous_tick = std::mem::replace(&mut last_tick, now);
        if now >= next_renewal {
            hosted_groups.iter().for_each(|group| group.check_links(&network));
            next_renewal = now + LEASE_RENEW_INTERVAL;
            let mut lease_requests = LeaseRequests::new(&network, &hosted_groups);
            let mut is_isolated = !hosted_groups.is_empty();
            for group in hosted_groups.iter().filter(|group| !group.is_cut_off(&network)) {
                lease_requests.add(group, &network);
                is_isolated = false;
            }
            lease_requests.send(&network);
            groups.set_isolated(is_isolated);
        }
        // A lease that has not been renewed recently is a sign of overload, and makes this node
        // reject new work. Ignore leases that have expired or are meant to, because other nodes
        // take over those groups.
        let ages = hosted_groups
            .iter()
            .filter_map(|group| group.lease_age().filter(|_| !group.lets_lease_expire(&network)));
        groups.set_lease_age(ages.filter(|age| *age < failover.lease()).max().unwrap_or_default());
        for group in hosted_groups {
            let timers = group_timers
                .entry(group.id)
                .or_insert_with(|| GroupTimers::new(&group, now, &mut clock));
            if timers.incarnation != group.incarnation {
                *timers = GroupTimers::new(&group, now, &mut clock);
            }
            // Only a pause that begins before the campaign is due counts, so that frequent pauses
            // cannot prevent an election.
            let pause = now - previous_tick;
            if pause >= PAUSE_MIN && previous_tick < timers.first_campaign(&group) {
                timers.excused_until = now + failover.lease().min(pause);
            }
            // Errors from a stopped group are ignored here. [`crate::Groups::supervise`] handles
            // them.
            match timers.poll(&group, now, &mut clock) {
                // A leader that can send but not receive must not keep its followers from electing
                // another one. It requests no leases either.
                Some(DueAction::Heartbeat) if group.is_cut_off(&network) => {}
                // A heartbeat also renews the lease.
                Some(DueAction::Heartbeat) if group.lets_lease_expire(&network) => {}
                Some(DueAction::Heartbeat) => {
                    network
                        .spawn_urgent(async move { drop(group.raft.trigger().heartbeat().await) });
                }
                Some(DueAction::Election) if group.grant.try_request_campaign() => {
                    tracing::debug!(shard = %group.id, "no contact with leader, starting election");
                    network.spawn_urgent(async move {
                        let _ = group.raft.trigger().elect(true).await;
                        record_campaign_when_started(group);
                    });
                }
                Some(DueAction::Election) | None => {}
            }
        }
    }
}

/// Spawns a Tokio task that waits until openraft has processed the campaign request, and then
/// records that the campaign has started.
pub(crate) fn record_campaign_when_started(group: Group) {
    tokio::spawn(async move {
        // openraft processes requests in order, so this call returns only after the campaign
        // request has been processed. An error means that the group has stopped and will not vote
        // again.
        let _ = group.raft.with_raft_state(|_| ()).await;
        group.grant.record_campaign_started();
    });
}

/// The lease requests of all groups that this node leads, batched by destination node.
struct LeaseRequests {
    by_node: BTreeMap<u64, Vec<(peer::LeaseRequest, QuorumLease)>>,
}

impl LeaseRequests {
    /// Starts with an empty batch for each peer whose [link](crate::link) must be judged. The voters
    /// of the system shard judge all their links, because the best connected one should lead it.
    fn new(network: &PeerNetwork, groups: &[Group]) -> Self {
        let watches_all =
            groups.iter().any(|group| group.id == GroupId::SYSTEM && group.is_voter());
        let peers = network.peer_ids().into_iter();
        let watched = peers.filter(|node| watches_all || network.is_watched(*node));
        Self { by_node: watched.map(|node| (node, Vec::new())).collect() }
    }

    fn add(&mut self, group: &Group, network: &PeerNetwork) {
        let targets = group.lease_request_targets().filter(|_| !group.lets_lease_expire(network));
        let Some((term, others)) = targets else {
            // Without a leader, an empty request to each voter shows whether this node is cut off.
            if !group.has_leader() {
                for node_id in group.voter_nodes() {
                    self.by_node.entry(node_id).or_default();
                }
            }
            return;
        };
        for (replica, node_id) in others {
            let request = peer::LeaseRequest { group: group.id.0.into(), replica, term };
            self.by_node.entry(node_id).or_default().push((request, group.quorum_lease.clone()));
        }
    }

    fn send(self, network: &PeerNetwork) {
        for (node_id, requests) in self.by_node {
            let sender = network.clone();
            network.spawn_urgent(async move {
                let batch = requests.iter().map(|(request, _)| *request).collect();
                let sent_at = Instant::now();
                let Some(response) = sender.request_leases(node_id, batch).await else { return };
                let duration = Duration::from_millis(response.lease_ms.into());
                for ((request, lease), granted) in requests.into_iter().zip(response.granted) {
                    if granted {
                        lease.record_grant(request.term, request.replica, sent_at, duration);
                    }
                }
            });
        }
    }
}

enum DueAction {
    Heartbeat,
    Election,
}

/// State shared by all groups on a node: the time from which heartbeat intervals are counted, and
/// the source of jitter.
struct TickerClock {
    started_at: Instant,
    random: SmallRng,
    failover: FailoverTimeout,
}

impl TickerClock {
    /// The time of the next heartbeat, which is the same for all groups.
    fn next_heartbeat(&self, now: Instant) -> Instant {
        let interval = self.failover.heartbeat_interval();
        let elapsed_intervals =
            now.duration_since(self.started_at).as_nanos() / interval.as_nanos();
        self.started_at + interval * u32::try_from(elapsed_intervals + 1).unwrap_or(u32::MAX)
    }

    fn jitter(&mut self) -> Duration {
        self.random.random_range(Duration::ZERO..self.failover.scale(JITTER))
    }
}

impl GroupTimers {
    fn new(group: &Group, now: Instant, clock: &mut TickerClock) -> Self {
        let jitter = clock.jitter();
        Self {
            incarnation: group.incarnation,
            next_heartbeat: now,
            stagger: jitter,
            jitter,
            last_campaign: None,
            excused_until: now,
            leadership_log: LeadershipLog::default(),
        }
    }

    fn first_campaign(&self, group: &Group) -> Instant {
        group.grant.earliest_campaign(group.failover.lease()) + self.stagger
    }

    fn poll(&mut self, group: &Group, now: Instant, clock: &mut TickerClock) -> Option<DueAction> {
        let failover = clock.failover;
        // Fast path for most ticks: neither timer is due, so the Raft metrics are not needed.
        let first_campaign = self.first_campaign(group).max(self.excused_until + self.stagger);
        let next_campaign = self.last_campaign.map_or(first_campaign, |last| {
            first_campaign.max(last + failover.scale(ELECTION_TIMEOUT) + self.jitter)
        });
        if now < self.next_heartbeat && now < next_campaign {
            return None;
        }
        self.leadership_log.observe(group);
        let backlog_delay =
            if group.has_backlog() { JITTER + ELECTION_TIMEOUT } else { Duration::ZERO };
        let metrics = group.metrics();
        let voter_delay = stagger(group.id, group.replica, metrics.membership_config.voter_ids());
        self.stagger = failover.scale(backlog_delay + voter_delay);
        match metrics.state {
            ServerState::Leader => {
                // A sole replica has no followers to send heartbeats to.
                let is_sole_replica = metrics.membership_config.membership().nodes().count() == 1;
                // A node that must not lead stops sending heartbeats, so the others elect a new
                // leader.
                if is_sole_replica || now < self.next_heartbeat || !group.may_lead() {
                    return None;
                }
                self.next_heartbeat = clock.next_heartbeat(now);
                Some(DueAction::Heartbeat)
            }
            ServerState::Follower | ServerState::Candidate
                if now >= next_campaign && group.may_lead() =>
            {
                drop(metrics);
                self.last_campaign = Some(now);
                self.jitter = clock.jitter();
                group.is_voter().then_some(DueAction::Election)
            }
            _ => {
                self.next_heartbeat = clock.next_heartbeat(now);
                None
            }
        }
    }
}

/// Returns how long a replica waits after lease expiry before its first campaign. The voters are
/// spread evenly over [`JITTER`]. Their order varies by group, so that no single node takes over
/// all the groups of a failed node.
fn stagger(group: GroupId, replica: u64, voters: impl Iterator<Item = u64>) -> Duration {
    let (rank, count) =
        voters.fold((0, 0), |(rank, count), voter| (rank + u32::from(voter < replica), count + 1));
    let count = u32::max(count, 1);
    // Rotate the voters' order by `group / count`, not by `group`. Leaders are placed round-robin
    // by group ID, so one node may lead groups 1, 4 and 7, for example. With three voters, rotating
    // by `group` would give those groups the same order, and all would fail over to the same node.
    JITTER * ((rank + u32::from(group.0) / count) % count) / count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_first_campaign_on_different_ticks() {
        for voters in [&[1, 2, 3][..], &[2, 5, 8, 11, 14]] {
            for group in (0..64).map(GroupId) {
                let mut delays: Vec<_> = voters
                    .iter()
                    .map(|voter| stagger(group, *voter, voters.iter().copied()))
                    .collect();
                delays.sort();
                assert!(
                    delays
                        .windows(2)
                        .all(|pair| pair[1] - pair[0] > POLL_INTERVAL && pair[1] < JITTER),
                    "{group}: {delays:?}"
                );
            }
        }
    }
}
