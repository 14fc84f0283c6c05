//! Leader leases: the grants that a follower makes, and the leader's record of them.
//!
//! A leader acts only while it holds unexpired lease grants from a quorum of voters. A
//! *lease grant* is a commitment to vote for no other candidate. openraft has its own leases, but
//! they are renewed by log entries and heartbeats, which each group's Tokio task must process. On a
//! busy node, those messages wait while other entries are stored and applied. Nodes therefore also
//! request grants directly, using a dedicated connection and dedicated threads (see
//! [`boomerang_base::threads`]). One `RequestLeases` call lists every group that the sender leads,
//! and the receiver responds from the state in this module, without waiting for openraft.
//!
//! ```text
//!   leader                                                 follower
//!     sent at t  ------ group 3 term 5, group 7 term 2 -----> LeaseGrant::try_grant: no votes
//!     QuorumLease::record_grant(t) <-------- granted -------- in these groups for a lease
//! ```
//!
//! Invariants:
//!
//! 1. A replica that has granted a lease casts no vote until the lease expires.
//!    [`LeaseGrant::try_begin_vote`] rejects vote requests from other replicas, and
//!    [`LeaseGrant::try_request_campaign`] prevents the replica's own campaigns.
//! 2. A replica that may be about to vote grants no lease. [`LeaseGrant::try_grant`] fails while a
//!    vote request is being processed and while the replica campaigns. Afterwards, it still fails
//!    for terms before that of the vote. The vote's term is recorded
//!    ([`LeaseGrant::record_vote_term`]) before the vote is stored, which is before another node
//!    can learn of the vote.
//! 3. A restarted replica acts as if it had just granted the longest lease that its previous run
//!    could have granted ([`stored_lease`], [`LeaseGrant::resume`]).
//! 4. A leader counts itself in the quorum, so these invariants apply to the leader too. It grants
//!    no vote while it leads ([`crate::peer_service`]), and it stops leading as soon as it votes in
//!    a later term, even if openraft's metrics still show it as leader.
//! 5. The leader measures a lease from when it sent the request, so the lease never expires later
//!    on the leader than on its followers.
//! 6. The follower chooses the duration, by its own [`FailoverTimeout`], and states it in its
//!    response. An acknowledgement of an append, heartbeat or snapshot states none, so the leader
//!    counts it for only [`LEASE_MIN`]. openraft enforces that grant too, from the moment that it
//!    accepts the message.
//! 7. Only [`crate::ticker`] and leader transfers start a campaign against other voters. openraft's
//!    own election timer knows nothing of these grants, so it is disabled.
//!
//! A leader transfer ignores active lease grants. That is safe because the old leader stops acting
//! as leader before it requests the transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_store::{LogWrite, Store};
use tokio::time::Instant;

use crate::types::ReplicaId;
use crate::{FailoverTimeout, LEASE_MIN};

/// Interval between lease requests. Short enough for the shortest lease to survive three lost
/// requests in a row. It must not grow with the failover timeout, because these requests keep a
/// follower with a shorter timeout from campaigning between two heartbeats.
pub(crate) const LEASE_RENEW_INTERVAL: Duration = Duration::from_millis(100);

/// The longest lease that an earlier run of this node may have granted.
pub fn stored_lease(store: &Store) -> Result<Duration, StoreError> {
    Ok(store.read_log(&Key::log_lease())?.map_or(LEASE_MIN, Duration::from_millis))
}

/// Sets the [`stored_lease`]. It must be raised before a longer lease is granted, and may be
/// lowered once the longer grants have expired.
pub fn stored_lease_write(failover: FailoverTimeout) -> LogWrite {
    let lease_ms = u64::from(failover.lease_ms());
    LogWrite::put(Key::log_lease(), Format::OLDEST, &lease_ms)
}

/// One replica's lease grant to its leader. Clones share the same state.
#[derive(Debug, Clone)]
pub struct LeaseGrant {
    state: Arc<Mutex<GrantState>>,
}

#[derive(Debug)]
struct GrantState {
    /// When the replica last heard from the leader or granted a vote. It does not campaign until
    /// a lease after this.
    last_contact: Instant,
    /// Whether a leader has reached the replica since it started.
    has_heard_leader: bool,
    /// The replica casts no vote before this time.
    expires_at: Instant,
    /// The highest term in which the replica has voted or granted a lease.
    term: u64,
    /// Number of vote requests being processed.
    votes_in_progress: usize,
    /// Set when the replica decides to campaign, and cleared when it follows a leader again.
    campaigning: bool,
    /// Number of requested campaigns that openraft has not started yet.
    campaigns_pending: usize,
    /// Total number of campaigns that openraft has started.
    campaigns_started: u64,
}

impl GrantState {
    fn renew(&mut self, lease: Duration) {
        self.last_contact = Instant::now();
        self.expires_at = self.expires_at.max(self.last_contact + lease);
    }

    fn is_active(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

impl LeaseGrant {
    /// Sets the last contact to now, so that a starting replica waits for a leader before it
    /// campaigns.
    pub fn starting_now() -> Self {
        let state = GrantState {
            last_contact: Instant::now(),
            has_heard_leader: false,
            expires_at: Instant::now(),
            term: 0,
            votes_in_progress: 0,
            campaigning: false,
            campaigns_pending: 0,
            campaigns_started: 0,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    fn lock(&self) -> MutexGuard<'_, GrantState> {
        self.state.lock()
    }

    /// Honors a grant of up to `remaining` that the replica may have made before it restarted.
    pub fn resume(&self, remaining: Duration) {
        self.lock().renew(remaining);
    }

    /// Records that a vote was granted. This delays the replica's own campaign, so that the
    /// candidate has time to win.
    pub fn record_vote_granted(&self) {
        self.lock().last_contact = Instant::now();
    }

    /// Returns the number of campaigns started so far. Call this before passing a leader's message
    /// to openraft. Afterwards, pass the count to [`LeaseGrant::record_leader_contact`], which uses
    /// it to detect a campaign that started in between.
    pub fn campaign_count(&self) -> CampaignCount {
        CampaignCount(self.lock().campaigns_started)
    }

    /// Renews the grant after openraft has accepted a leader's message.
    ///
    /// This also marks the replica as no longer campaigning, unless a campaign is pending or has
    /// started since `before` was read. In those two cases the campaign may be newer than the
    /// leader's message, so it may still be running.
    pub fn record_leader_contact(&self, before: CampaignCount) {
        let mut state = self.lock();
        state.renew(LEASE_MIN);
        state.has_heard_leader = true;
        if state.campaigns_pending == 0 && state.campaigns_started == before.0 {
            state.campaigning = false;
        }
    }

    pub fn has_heard_leader(&self) -> bool {
        self.lock().has_heard_leader
    }

    pub fn last_contact(&self) -> Instant {
        self.lock().last_contact
    }

    /// When the leader will have been silent for `lease`, and no grant is active any more.
    ///
    /// A vote request counts as granted while it is processed, which includes a write to the disk.
    /// A campaign during that write would use the next term, and depose the winner of this one.
    pub fn earliest_campaign(&self, lease: Duration) -> Instant {
        let state = self.lock();
        let is_voting = state.votes_in_progress > 0;
        let last_contact = if is_voting { Instant::now() } else { state.last_contact };
        state.expires_at.max(last_contact + lease)
    }

    /// The highest term in which the replica has voted or granted a lease.
    pub fn term(&self) -> u64 {
        self.lock().term
    }

    /// Grants the leader of `term` a lease for `lease` from now. Returns false if the replica may
    /// be about to vote, or has voted or granted a lease in a later term.
    pub fn try_grant(&self, term: u64, lease: Duration) -> bool {
        let mut state = self.lock();
        if state.votes_in_progress > 0 || state.campaigning || term < state.term {
            return false;
        }
        state.term = term;
        state.has_heard_leader = true;
        state.renew(lease);
        true
    }

    /// Blocks lease grants while a vote request is processed. Call this first, and hold the guard
    /// until openraft has responded. Returns `None` while a lease grant is active, in which case
    /// the vote must be denied.
    pub fn try_begin_vote(&self) -> Option<VoteGuard> {
        let mut state = self.lock();
        if state.is_active() {
            return None;
        }
        state.votes_in_progress += 1;
        Some(VoteGuard { grant: self.clone() })
    }

    /// Like [`LeaseGrant::try_begin_vote`], but ignores an active grant. For votes in a leader
    /// transfer.
    pub fn begin_transfer_vote(&self) -> VoteGuard {
        self.lock().votes_in_progress += 1;
        VoteGuard { grant: self.clone() }
    }

    /// Marks this replica as campaigning, which blocks lease grants. Call this before each
    /// campaign. Returns false while a lease grant is active, in which case the replica must not
    /// campaign.
    pub fn try_request_campaign(&self) -> bool {
        let mut state = self.lock();
        if state.is_active() {
            return false;
        }
        state.campaigning = true;
        state.campaigns_pending += 1;
        true
    }

    /// Like [`LeaseGrant::try_request_campaign`], but ignores an active grant. For the target of a
    /// leader transfer.
    pub fn request_transfer_campaign(&self) {
        let mut state = self.lock();
        state.campaigning = true;
        state.campaigns_pending += 1;
    }

    /// Records that openraft has started a requested campaign, or has found it unnecessary.
    pub fn record_campaign_started(&self) {
        let mut state = self.lock();
        state.campaigns_pending -= 1;
        state.campaigns_started += 1;
    }

    /// Blocks lease grants for terms before `term`. Call this before storing a vote in `term`,
    /// whichever candidate the vote is for.
    pub fn record_vote_term(&self, term: u64) {
        let mut state = self.lock();
        state.term = state.term.max(term);
    }
}

/// The number of campaigns that had started at some point in time.
#[derive(Debug, Clone, Copy)]
pub struct CampaignCount(u64);

/// Blocks lease grants until dropped.
pub struct VoteGuard {
    grant: LeaseGrant,
}

impl Drop for VoteGuard {
    fn drop(&mut self) {
        self.grant.lock().votes_in_progress -= 1;
    }
}

/// The lease grants that a leader has received from its followers. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct QuorumLease {
    grants: Arc<Mutex<ReceivedGrants>>,
}

#[derive(Debug, Default)]
struct ReceivedGrants {
    term: u64,
    by_replica: BTreeMap<ReplicaId, LeasePeriod>,
}

/// A lease, as measured by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeasePeriod {
    /// The send time of the latest request that was granted.
    pub renewed_at: Instant,
    pub expires_at: Instant,
}

impl QuorumLease {
    /// Records that `replica` granted a lease of `duration` in `term`, in response to a request
    /// sent at `sent_at`.
    pub fn record_grant(
        &self,
        term: u64,
        replica: ReplicaId,
        sent_at: Instant,
        duration: Duration,
    ) {
        let mut grants = self.grants.lock();
        if term > grants.term {
            *grants = ReceivedGrants { term, by_replica: BTreeMap::new() };
        }
        if term == grants.term {
            let granted = LeasePeriod { renewed_at: sent_at, expires_at: sent_at + duration };
            let period = grants.by_replica.entry(replica).or_insert(granted);
            period.renewed_at = period.renewed_at.max(granted.renewed_at);
            period.expires_at = period.expires_at.max(granted.expires_at);
        }
    }

    /// Returns the latest lease that a quorum has granted in `term`, or `None` if there is none.
    /// `configs` holds one set of voters, or two during a membership change. Each set needs its own
    /// quorum. `leader` is the leader's own replica ID. It counts without a request, and supports
    /// the lease for as long as any follower does.
    pub fn period(
        &self,
        term: u64,
        leader: ReplicaId,
        configs: &[BTreeSet<ReplicaId>],
    ) -> Option<LeasePeriod> {
        let grants = self.grants.lock();
        if grants.term != term {
            return None;
        }
        let quorum_time = |time_of: fn(&LeasePeriod) -> Instant| {
            let own = grants.by_replica.values().map(time_of).max();
            let in_config = |voters: &BTreeSet<ReplicaId>| {
                let mut times: Vec<Instant> = voters
                    .iter()
                    .filter_map(|voter| match *voter == leader {
                        true => own,
                        false => grants.by_replica.get(voter).map(time_of),
                    })
                    .collect();
                times.sort_unstable_by(|a, b| b.cmp(a));
                times.get(voters.len() / 2).copied()
            };
            // `None` is less than any time, so a set without a quorum decides the result.
            configs.iter().map(in_config).min().flatten()
        };
        Some(LeasePeriod {
            renewed_at: quorum_time(|period| period.renewed_at)?,
            expires_at: quorum_time(|period| period.expires_at)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advance(millis: u64) -> impl Future<Output = ()> {
        tokio::time::advance(Duration::from_millis(millis))
    }

    #[tokio::test(start_paused = true)]
    async fn grant_blocks_votes_until_lease_expires() {
        let grant = LeaseGrant::starting_now();
        assert!(grant.try_begin_vote().is_some(), "voting should be allowed before any grant");
        assert!(grant.try_grant(3, LEASE_MIN));
        advance(449).await;
        assert!(grant.try_begin_vote().is_none() && !grant.try_request_campaign());
        advance(1).await;
        assert!(grant.try_begin_vote().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn campaign_waits_for_the_outcome_of_a_vote() {
        for is_granted in [false, true] {
            let grant = LeaseGrant::starting_now();
            let is_due = || grant.earliest_campaign(LEASE_MIN) <= Instant::now();
            advance(450).await;
            assert!(is_due());
            let vote = grant.try_begin_vote();
            advance(1_000).await;
            assert!(!is_due(), "the vote may still be granted");
            if is_granted {
                grant.record_vote_granted();
            }
            drop(vote);
            assert_eq!(is_due(), !is_granted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn possible_vote_blocks_grants() {
        let grant = LeaseGrant::starting_now();
        grant.record_vote_granted();
        let first = grant.try_begin_vote().unwrap();
        let second = grant.try_begin_vote().unwrap();
        drop(first);
        assert!(
            !grant.try_grant(3, LEASE_MIN),
            "the second vote request should still block grants"
        );
        grant.record_vote_term(4);
        drop(second);
        assert!(!grant.try_grant(3, LEASE_MIN), "a vote in a later term should block the grant");
        assert!(grant.try_grant(4, LEASE_MIN), "the leader of the later term should get a grant");
        assert!(!grant.try_grant(3, LEASE_MIN));
        advance(450).await;
        assert!(grant.try_request_campaign());
        assert!(!grant.try_grant(5, LEASE_MIN), "a requested campaign should block grants");
        let before = grant.campaign_count();
        grant.record_leader_contact(before);
        assert!(
            !grant.try_grant(5, LEASE_MIN),
            "a pending campaign should block grants despite leader contact"
        );
        grant.record_campaign_started();
        grant.record_leader_contact(before);
        assert!(
            !grant.try_grant(5, LEASE_MIN),
            "a campaign that may be newer than the leader's message should block grants"
        );
        grant.record_leader_contact(grant.campaign_count());
        assert!(
            grant.try_grant(5, LEASE_MIN),
            "leader contact after the campaign should allow grants"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn leader_transfer_bypasses_and_ends_grant() {
        let grant = LeaseGrant::starting_now();
        assert!(grant.try_grant(3, LEASE_MIN) && grant.try_begin_vote().is_none());
        let transfer = grant.begin_transfer_vote();
        assert!(!grant.try_grant(3, LEASE_MIN));
        grant.record_vote_term(4);
        drop(transfer);
        assert!(!grant.try_grant(3, LEASE_MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn lease_starts_at_oldest_grant_in_quorum() {
        let lease = QuorumLease::default();
        let start = Instant::now();
        let config = |voters: &[u64]| voters.iter().copied().collect::<BTreeSet<ReplicaId>>();
        let granted_since = |term: u64, leader: ReplicaId, configs: &[BTreeSet<ReplicaId>]| {
            lease.period(term, leader, configs).map(|period| period.renewed_at)
        };
        let three_voters = [config(&[1, 2, 3])];
        assert_eq!(granted_since(5, 1, &three_voters), None);
        lease.record_grant(5, 2, start, LEASE_MIN);
        assert_eq!(
            granted_since(5, 1, &three_voters),
            Some(start),
            "one follower's grant should be enough with three voters"
        );
        advance(100).await;
        lease.record_grant(5, 3, start + Duration::from_millis(100), LEASE_MIN);
        assert_eq!(
            granted_since(5, 1, &three_voters),
            Some(start + Duration::from_millis(100)),
            "the latest grant should start the lease"
        );
        assert_eq!(
            granted_since(5, 1, &[config(&[1, 2, 3, 4, 5])]),
            Some(start),
            "five voters should need grants from two followers"
        );
        assert_eq!(
            granted_since(5, 1, &[config(&[1, 2, 3]), config(&[1, 4, 5])]),
            None,
            "a joint config should need both quorums"
        );
        assert_eq!(
            granted_since(5, 9, &three_voters),
            Some(start),
            "a non-voting leader should need grants from two followers"
        );
        lease.record_grant(5, 2, start - Duration::from_millis(1), LEASE_MIN);
        assert_eq!(
            granted_since(5, 9, &three_voters),
            Some(start),
            "a late response should not shorten the lease"
        );
        assert_eq!(
            granted_since(6, 1, &three_voters),
            None,
            "grants should not carry over to another term"
        );
        lease.record_grant(6, 2, start, LEASE_MIN);
        lease.record_grant(5, 3, start, LEASE_MIN);
        assert_eq!(
            (granted_since(5, 1, &three_voters), granted_since(6, 9, &three_voters)),
            (None, None)
        );
        assert_eq!(
            granted_since(7, 1, &[config(&[1])]),
            None,
            "a sole voter should have no lease here, because the caller handles that case"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lease_lasts_as_long_as_a_quorum_has_promised() {
        let lease = QuorumLease::default();
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let expiry = |voters: &[u64]| {
            let config = BTreeSet::from_iter(voters.iter().copied());
            lease.period(5, 1, &[config]).map(|period| period.expires_at - start)
        };
        lease.record_grant(5, 2, start + seconds(1), LEASE_MIN);
        assert_eq!(expiry(&[1, 2, 3]), Some(seconds(1) + LEASE_MIN));
        lease.record_grant(5, 3, start, seconds(5));
        assert_eq!(expiry(&[1, 2, 3]), Some(seconds(5)), "an older grant may last longer");
        assert_eq!(
            expiry(&[1, 2, 3, 4, 5]),
            Some(seconds(1) + LEASE_MIN),
            "the shortest grant in the quorum should end the lease"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn shorter_grant_does_not_end_a_longer_one() {
        let grant = LeaseGrant::starting_now();
        grant.resume(Duration::from_secs(2));
        assert!(grant.try_grant(3, LEASE_MIN));
        grant.record_leader_contact(grant.campaign_count());
        advance(1_999).await;
        assert!(grant.try_begin_vote().is_none() && !grant.try_request_campaign());
        advance(1).await;
        assert_eq!(grant.earliest_campaign(LEASE_MIN), Instant::now());
        assert!(grant.try_begin_vote().is_some());
    }
}
