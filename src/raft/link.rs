//! Judges the link to one peer by what crosses it. Elections, leader transfers, forwarding,
//! readiness and alarms all use this verdict.
//!
//! A failed machine or link closes no socket, and HTTP/2 pings take seconds to notice. But the
//! [ticker](crate::ticker) sends lease requests on a short interval, also to the peers that this
//! node only forwards to. They are small and have their own connection, so they can get through
//! where log entries cannot. A *probe* therefore crosses the connection for entries, and fills a
//! packet in each direction. It needs no disk, so a slow follower is not taken for a broken link.
//!
//! Time is counted in requests and timer wakeups, and not by the clock, so a node that was paused
//! does not blame its peers.

use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_wire::peer::LeaseBatchResponse;
use tokio::time::Instant;
use tonic::Status;

use crate::FailoverTimeout;
use crate::forwarding::RESPONSE_TIMEOUT;
use crate::lease::LEASE_RENEW_INTERVAL;

/// How long the connection for entries may owe a response. It tolerates two retransmissions in a
/// row. [Extended](FailoverTimeout::extend).
pub(crate) const BLOCKED_AFTER: Duration = Duration::from_millis(700);
/// A leader stops renewing its lease when its links have owed a response for this long. A
/// default lease then expires just after [`BLOCKED_AFTER`], and not a whole lease later.
/// [Extended](FailoverTimeout::extend).
const FAILING_AFTER: Duration = Duration::from_millis(400);
/// A pending probe is counted in ticks of this length.
pub(crate) const PROBE_TICK: Duration = Duration::from_millis(100);
/// Minimum interval between probes on a link that is in use or faulty.
const PROBE_INTERVAL: Duration = Duration::from_millis(150);
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node keeps reporting a link that has recovered. When a peer returns, the other nodes
/// reach it at different times, and the first must not seem better connected than the rest.
const FAULT_MEMORY: Duration = Duration::from_secs(2);
/// A node reports a link that has owed a response for this long. That is sooner than any fault, so
/// when a peer fails, the node does not seem better connected than the first one to notice.
const DOUBTFUL_AFTER: Duration = Duration::from_millis(300);
/// More than an Ethernet frame holds.
const PROBE_BYTES: usize = 1_600;
/// More than a jumbo frame holds. Only a probe of this size ends [`LinkFault::Blocked`].
pub(crate) const LARGE_PROBE_BYTES: usize = 10_000;

/// Whether the call failed in the transport, in which case the peer may or may not have received
/// it. A status sent by the peer itself has no source error.
pub(crate) fn connection_failed(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Why a peer cannot work with this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// The peer has responded to no lease request for a lease.
    Silent,
    /// The peer responds to lease requests, but nothing crosses the connection for entries, as with
    /// a wrong MTU.
    Blocked,
    /// This node reaches the peer, but the peer reports one of the other faults for its own link.
    OneWay,
}

#[derive(Default)]
pub(crate) struct Link {
    /// The intervals of the lease requests that were sent since the last response, added up.
    unanswered: Duration,
    is_silent: bool,
    /// How long probes have been pending since the last response on the connection for entries.
    stalled: Duration,
    is_blocked: bool,
    is_one_way: bool,
    is_probing: bool,
    last_probe: Option<Instant>,
    last_used: Option<Instant>,
    /// The last lease request that was made while the peer could not be reached.
    last_unreachable: Option<Instant>,
    /// From the peer's last response.
    peer_broken_links: Option<u32>,
    /// The durations of the latest lease requests, newest first.
    round_trips: [Duration; 8],
}

impl Link {
    pub fn fault(&self) -> Option<LinkFault> {
        let faults = [
            (self.is_silent, LinkFault::Silent),
            (self.is_blocked, LinkFault::Blocked),
            (self.is_one_way, LinkFault::OneWay),
        ];
        let fault = faults.into_iter().find_map(|(applies, fault)| applies.then_some(fault));
        fault.filter(|_| !Fault::HoldRequests.is_on())
    }

    /// Whether this node's requests get through to the peer.
    pub fn reaches_peer(&self) -> bool {
        matches!(self.fault(), None | Some(LinkFault::OneWay))
    }

    /// Whether the link has a fault, or will soon count as blocked.
    pub fn is_failing(&self, failover: FailoverTimeout) -> bool {
        self.fault().is_some()
            || (self.stalled >= failover.extend(FAILING_AFTER) && !Fault::HoldRequests.is_on())
    }

    /// Whether the link is not known to work: it is new, slow to respond, broken, or just repaired.
    pub fn is_doubtful(&self) -> bool {
        self.peer_broken_links.is_none()
            || self.unanswered.max(self.stalled) >= DOUBTFUL_AFTER
            || !self.reaches_peer()
            || self.last_unreachable.is_some_and(|at| at.elapsed() < FAULT_MEMORY)
    }

    /// How many nodes the peer reports that it cannot reach. `None` if there is no current report.
    pub fn peer_broken_links(&self) -> Option<u32> {
        self.peer_broken_links.filter(|_| self.fault().is_none())
    }

    /// Whether the peer gets lease requests even if they are empty. Sending none on unused links
    /// keeps a large cluster quiet when it is idle.
    pub fn is_watched(&self) -> bool {
        !self.unanswered.is_zero() || self.is_active()
    }

    fn is_active(&self) -> bool {
        !self.stalled.is_zero()
            || self.fault().is_some()
            || self.last_used.is_some_and(|at| at.elapsed() < RESPONSE_TIMEOUT)
    }

    pub fn record_use(&mut self) {
        self.last_used = Some(Instant::now());
    }

    pub fn record_lease_request(&mut self, lease: Duration) {
        self.unanswered += LEASE_RENEW_INTERVAL;
        self.is_silent |= self.unanswered >= lease;
        if !self.reaches_peer() {
            self.last_unreachable = Some(Instant::now());
        }
    }

    /// Even an error from the peer counts as a response.
    pub fn record_lease_result(&mut self, result: Result<&LeaseBatchResponse, &Status>) {
        if !result.is_err_and(connection_failed) {
            self.unanswered = Duration::ZERO;
            self.is_silent = false;
            self.is_one_way = result.is_ok_and(|response| !response.reaches_caller);
            self.peer_broken_links = result.ok().map(|response| response.broken_links);
        }
    }

    pub fn record_round_trip(&mut self, duration: Duration) {
        self.round_trips.rotate_right(1);
        self.round_trips[0] = duration;
    }

    /// The shortest recent round trip, which has the least waiting for a CPU. Zero on a new link.
    pub fn round_trip(&self) -> Duration {
        self.round_trips.into_iter().min().unwrap_or_default()
    }

    /// Counts as progress, because on a slow link a probe can wait behind entries that do arrive.
    pub fn record_append_response(&mut self) {
        self.stalled = Duration::ZERO;
        self.record_use();
    }

    /// Returns the size of the probe to send, if one is due. The caller must end it with
    /// [`Self::end_probe`].
    pub fn start_probe(&mut self) -> Option<usize> {
        let interval = if self.is_active() { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        if self.is_probing || self.last_probe.is_some_and(|at| at.elapsed() < interval) {
            return None;
        }
        self.is_probing = true;
        self.last_probe = Some(Instant::now());
        Some(if self.is_blocked { LARGE_PROBE_BYTES } else { PROBE_BYTES })
    }

    /// Records that the probe has been pending for another [`PROBE_TICK`]. That says nothing about
    /// the link if the peer is silent anyway.
    pub fn record_probe_tick(&mut self, failover: FailoverTimeout) {
        if self.is_silent {
            return;
        }
        self.stalled += PROBE_TICK;
        self.is_blocked |= self.stalled >= failover.extend(BLOCKED_AFTER);
    }

    pub fn end_probe(&mut self, has_response: bool) {
        self.is_probing = false;
        if has_response {
            self.stalled = Duration::ZERO;
            self.is_blocked = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LEASE_MIN;

    #[test]
    fn peer_is_silent_from_a_lease_without_response_until_it_responds() {
        let refused = Status::from_error(Box::new(std::io::Error::other("connection refused")));
        let mut link = Link::default();
        for _ in 0..4 {
            link.record_lease_request(LEASE_MIN);
        }
        assert_eq!(link.fault(), None);
        link.record_lease_request(LEASE_MIN);
        link.record_lease_result(Err(&refused));
        assert_eq!(link.fault(), Some(LinkFault::Silent));
        link.record_lease_result(Ok(&LeaseBatchResponse::default()));
        assert_eq!(link.fault(), Some(LinkFault::OneWay));
        link.record_lease_result(Err(&Status::unavailable("the node is starting")));
        assert_eq!(link.fault(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn link_is_doubtful_before_during_and_after_a_fault() {
        let response =
            LeaseBatchResponse { reaches_caller: true, broken_links: 2, ..Default::default() };
        let state = |link: &Link| (link.is_doubtful(), link.peer_broken_links());
        let mut link = Link::default();
        assert_eq!(state(&link), (true, None));
        link.record_lease_result(Ok(&response));
        assert_eq!(state(&link), (false, Some(2)));
        (0..3).for_each(|_| link.record_lease_request(LEASE_MIN));
        assert_eq!(state(&link), (true, Some(2)));
        (0..2).for_each(|_| link.record_lease_request(LEASE_MIN));
        assert_eq!(state(&link), (true, None));
        link.record_lease_result(Ok(&response));
        assert_eq!(state(&link), (true, Some(2)));
        tokio::time::advance(FAULT_MEMORY).await;
        assert_eq!(state(&link), (false, Some(2)));
    }

    #[test]
    fn last_lease_before_a_link_fails_lasts_until_the_link_is_blocked() {
        for failover in [1, 2, 10].map(|factor| FailoverTimeout::new(LEASE_MIN * factor)) {
            let mut link = Link::default();
            while !link.is_failing(failover) {
                link.record_probe_tick(failover);
            }
            assert_eq!(link.fault(), None);
            let lease_left = failover.lease() - LEASE_RENEW_INTERVAL;
            for _ in 0..lease_left.div_duration_f32(PROBE_TICK) as u32 {
                link.record_probe_tick(failover);
            }
            assert_eq!(link.fault(), Some(LinkFault::Blocked));
            link.end_probe(true);
            assert!(!link.is_failing(failover));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn link_is_blocked_from_a_stall_until_a_large_probe_returns() {
        let wait = |link: &mut Link, ticks| {
            (0..ticks).for_each(|_| link.record_probe_tick(FailoverTimeout::default()));
            link.fault()
        };
        let mut link = Link::default();
        assert_eq!(link.start_probe(), Some(PROBE_BYTES));
        assert_eq!(wait(&mut link, 6), None);
        link.record_append_response();
        assert_eq!(wait(&mut link, 6), None, "entries are still arriving");
        assert_eq!(wait(&mut link, 1), Some(LinkFault::Blocked));

        link.end_probe(false);
        link.record_append_response();
        assert_eq!(link.fault(), Some(LinkFault::Blocked), "the entry may have been small");
        tokio::time::advance(PROBE_INTERVAL).await;
        assert_eq!(link.start_probe(), Some(LARGE_PROBE_BYTES));
        link.end_probe(true);
        assert_eq!(link.fault(), None);
    }
}
