//! Keeps a node with a skewed clock from dispatching a whole shard early.
//!
//! A leader assigns timestamps and dispatches by its own clock. Every node therefore compares its
//! clock with those of its peers, which it polls about once a second. A newly started node does not
//! trust its clock until a comparison confirms it (but see [`CONFIRMATION_TIMEOUT`]). A clock more
//! than [`SKEW_MAX`] from the median of all clocks is skewed, and is not trusted either. A node
//! with an untrusted clock does not assign timestamps, dispatch or campaign. A node with a skewed
//! clock also transfers its leaderships away.
//!
//! With fewer than three clocks, there is no way to tell which one is skewed. A clock that was
//! already trusted stays trusted, because a node's clock never jumps (see
//! [`clock`](boomerang_base::clock)).
//!
//! If two newly started nodes disagree by up to [`PAIR_SKEW_US_MAX`], the one whose clock is behind
//! may lead. If they disagree by more, neither may. The clock that is behind is the safer choice,
//! because one that is ahead fires tasks early. It is not harmless, though: a delay or key lifetime
//! that starts from a time in the past ends too soon.
//!
//! The same samples also confirm a forward step of this node's wall clock, if a majority of the
//! nodes agree with it. The node's clock then follows the step ([`Clock::confirm_wall`]).

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_faults::Fault;
use boomerang_raft::Groups;
use tokio::time::{Instant, timeout};

use crate::Cluster;
use crate::status::PeerStatus;

/// Maximum tolerated skew. Clocks with any kind of synchronization agree far more closely.
pub const SKEW_MAX: Duration = Duration::from_millis(500);
/// Clock samples older than this are ignored.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5);
/// Clock samples whose round trip took longer than this are ignored, because the measurement error
/// is up to half the round-trip time. It is [scaled](boomerang_raft::FailoverTimeout::scale), and
/// [`discount_slow_sample`] allows for the additional error.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);
/// The number of clocks, including ours, needed to identify a skewed one.
const CLOCKS_MIN: usize = 3;
/// How long a newly started node waits for a peer to confirm its clock. After that, the node uses
/// the unconfirmed clock, unless a peer's clock differs from it by more than [`PAIR_SKEW_US_MAX`].
///
/// The timeout applies even if a peer is reachable. Otherwise the node would keep deferring to a
/// peer whose clock is slightly behind, even if that peer cannot lead this node's groups.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);
/// If two clocks differ by more than this, neither is trusted unless it was confirmed earlier.
const PAIR_SKEW_US_MAX: u64 = 10_000_000;
/// How often a node with an unconfirmed clock checks whether it has any peers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How far this node's clock is trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trust {
    /// Not yet confirmed by a comparison.
    Unknown,
    /// Still unconfirmed after [`CONFIRMATION_TIMEOUT`]. The clock is used until a peer's clock is
    /// found to be far from it.
    Assumed,
    Confirmed,
    Skewed,
}

impl Trust {
    /// The next state, given how far the recently sampled peer clocks are ahead of ours.
    fn updated(self, peer_offsets_us: &[i64]) -> Self {
        let skew_max = i64::try_from(SKEW_MAX.as_micros()).expect("the skew limit fits in i64");
        let median_us = median_ahead_us(peer_offsets_us.to_vec());
        match (median_us, peer_offsets_us) {
            (Some(ahead_us), _) if ahead_us.abs() <= skew_max => Self::Confirmed,
            (Some(_), _) => Self::Skewed,
            // With only one peer, ours is confirmed if the clocks agree or ours is slightly behind.
            (None, [ahead_us]) if ahead_us.abs() <= skew_max => Self::Confirmed,
            (None, [ahead_us]) if ahead_us.unsigned_abs() > PAIR_SKEW_US_MAX => self,
            (None, [ahead_us]) if *ahead_us > 0 => Self::Confirmed,
            (None, _) => self,
        }
    }

    /// The additional transition that applies after [`CONFIRMATION_TIMEOUT`]. `peer_offsets_us`
    /// includes samples with a long round trip, which cannot confirm our clock but can cast doubt
    /// on it.
    fn updated_after_timeout(self, peer_offsets_us: &[i64]) -> Self {
        let are_near =
            peer_offsets_us.iter().all(|offset_us| offset_us.unsigned_abs() <= PAIR_SKEW_US_MAX);
        match self {
            Self::Unknown if are_near => Self::Assumed,
            Self::Assumed if !are_near => Self::Unknown,
            current => current,
        }
    }

    fn may_lead(self) -> bool {
        matches!(self, Self::Assumed | Self::Confirmed)
    }
}

/// Compares this node's clock with its peers' and blocks leadership while it is untrusted. Runs
/// until dropped.
pub async fn watch(cluster: Cluster, clock: Arc<dyn Clock>) {
    let mut status_updates = cluster.status_updates();
    let started = Instant::now();
    let round_trip_max = cluster.network().failover_timeout().scale(ROUND_TRIP_MAX);
    let mut trust = Trust::Unknown;
    let mut mismatch_logged = false;
    loop {
        cluster.groups().set_clock_skewed(!trust.may_lead());
        if trust == Trust::Skewed {
            // Retry on every iteration: a transfer target may have become available.
            transfer_all_leaderships(&cluster).await;
        }
        // Poll while unconfirmed. A node whose groups have no other members trusts its own clock,
        // but nothing notifies this loop when such a group bootstraps.
        let max_wait = if trust == Trust::Unknown { POLL_INTERVAL } else { Duration::MAX };
        if let Ok(Err(_)) = timeout(max_wait, status_updates.changed()).await {
            return;
        }
        let is_usable = |sample: &PeerStatus| {
            sample.received_at.elapsed() < SAMPLE_AGE_MAX && sample.round_trip < round_trip_max
        };
        let samples: Vec<PeerStatus> = cluster.statuses().into_values().filter(is_usable).collect();
        let wall_offsets_us: Vec<i64> = samples.iter().map(|sample| sample.wall_ahead_us).collect();
        let wall_ahead_us = clock.wall_ahead_us();
        if is_confirmed(wall_ahead_us, &wall_offsets_us, cluster.nodes().len()) {
            clock.confirm_wall(wall_ahead_us);
        }
        let peer_offsets_us: Vec<i64> = samples
            .iter()
            .map(|sample| discount_slow_sample(sample.clock_ahead_us, sample.round_trip))
            .collect();
        let previous_trust = trust;
        trust = trust.updated(&peer_offsets_us);
        if (trust == Trust::Unknown && has_only_local_groups(cluster.groups()))
            || Fault::TrustClock.is_on()
        {
            trust = Trust::Confirmed;
        }
        if started.elapsed() >= CONFIRMATION_TIMEOUT {
            let recent_samples = cluster
                .statuses()
                .into_values()
                .filter(|sample| sample.received_at.elapsed() < CONFIRMATION_TIMEOUT);
            let peer_offsets_us: Vec<i64> =
                recent_samples.map(|sample| sample.clock_ahead_us).collect();
            trust = trust.updated_after_timeout(&peer_offsets_us);
            if (previous_trust, trust) == (Trust::Unknown, Trust::Assumed) {
                tracing::warn!("no peer has confirmed this node's clock, using it anyway");
                mismatch_logged = false;
            } else if trust == Trust::Unknown && !mismatch_logged {
                tracing::error!(
                    ?peer_offsets_us,
                    "clock differs widely from the only reachable peer, not leading until they \
                     agree or a third node responds"
                );
                mismatch_logged = true;
            }
        }
        match (previous_trust, trust) {
            (Trust::Unknown | Trust::Assumed | Trust::Confirmed, Trust::Skewed) => {
                tracing::error!(
                    ?peer_offsets_us,
                    "clock skew detected, this node will not lead any shard"
                );
            }
            (Trust::Skewed, Trust::Confirmed) => tracing::info!("clock agrees with peers again"),
            _ => {}
        }
    }
}

/// Moves an offset toward zero by the error that a round trip beyond [`ROUND_TRIP_MAX`] can add, so
/// that a slow response does not make a correct clock look skewed.
fn discount_slow_sample(offset_us: i64, round_trip: Duration) -> i64 {
    let error = round_trip.saturating_sub(ROUND_TRIP_MAX) / 2;
    let error_us = i64::try_from(error.as_micros()).unwrap_or(i64::MAX);
    offset_us - offset_us.clamp(-error_us, error_us)
}

/// Whether the wall clocks of a majority of the cluster's nodes agree with our wall clock.
/// `wall_ahead_us` and `peer_offsets_us` are how far our wall clock and the peers' wall clocks are
/// ahead of this node's [`Clock`].
fn is_confirmed(wall_ahead_us: i64, peer_offsets_us: &[i64], node_count: usize) -> bool {
    let skew_max = SKEW_MAX.as_micros();
    let agreeing_peers = peer_offsets_us
        .iter()
        .filter(|offset_us| u128::from(offset_us.abs_diff(wall_ahead_us)) <= skew_max);
    // The + 1 counts our own clock.
    node_count >= CLOCKS_MIN && agreeing_peers.count() + 1 > node_count / 2
}

/// Whether this node hosts at least one group, and none of its groups has a member on another node.
pub fn has_only_local_groups(groups: &Groups) -> bool {
    let hosted = groups.all();
    let is_local_only = |group: &boomerang_raft::Group| {
        // The membership is empty until the group has bootstrapped.
        let members = group.members();
        !members.is_empty() && members.values().all(|member| member.node_id == groups.node_id())
    };
    !hosted.is_empty() && hosted.iter().all(is_local_only)
}

/// How far the median of all clocks, including ours, is ahead of ours. `None` if there are too few
/// clocks.
fn median_ahead_us(mut peer_offsets_us: Vec<i64>) -> Option<i64> {
    peer_offsets_us.push(0);
    if peer_offsets_us.len() < CLOCKS_MIN {
        return None;
    }
    peer_offsets_us.sort_unstable();
    let middle = peer_offsets_us.len() / 2;
    // With an even count, the two middle values may be far apart. Use the one closer to our clock.
    Some(
        if peer_offsets_us.len() % 2 == 1
            || peer_offsets_us[middle - 1].abs() > peer_offsets_us[middle].abs()
        {
            peer_offsets_us[middle]
        } else {
            peer_offsets_us[middle - 1]
        },
    )
}

/// Transfers all leaderships immediately. No graceful transfer is needed, because this node has
/// already stopped dispatching and proposing. If a transfer fails, the node stops sending
/// heartbeats (see `raft::ticker`) and the followers elect a new leader.
async fn transfer_all_leaderships(cluster: &Cluster) {
    let unhealthy = cluster.unhealthy_nodes();
    for group in cluster.groups().all() {
        let Some(target) = group.best_transfer_target(&unhealthy) else { continue };
        group.log_transfer(target, "clock skew");
        if let Err(error) = group.transfer(group.term(), target).await {
            tracing::warn!(shard = %group.id, %error, "leader transfer failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_sample_is_discounted_by_its_additional_error() {
        for (offset_ms, round_trip_ms, expected_ms) in
            [(600, 300, 600), (600, 1_300, 100), (-600, 1_300, -100), (400, 1_300, 0)]
        {
            let round_trip = Duration::from_millis(round_trip_ms);
            assert_eq!(discount_slow_sample(offset_ms * 1_000, round_trip), expected_ms * 1_000);
        }
    }

    #[test]
    fn clock_is_trusted_when_peer_agrees_or_is_slightly_ahead() {
        use Trust::{Assumed, Confirmed, Skewed, Unknown};
        let hour = 3_600_000_000;
        let second = 1_000_000;
        for (current, peer_offsets_us, expected) in [
            (Unknown, vec![], Unknown),
            (Unknown, vec![300], Confirmed),
            (Unknown, vec![-hour], Unknown),
            (Unknown, vec![hour], Unknown),
            (Unknown, vec![-second], Unknown),
            (Unknown, vec![second], Confirmed),
            (Unknown, vec![-hour, -hour], Skewed),
            (Unknown, vec![-hour, 5], Confirmed),
            (Assumed, vec![], Assumed),
            (Assumed, vec![5], Confirmed),
            (Assumed, vec![-second], Assumed),
            (Assumed, vec![hour, hour], Skewed),
            (Confirmed, vec![], Confirmed),
            (Confirmed, vec![hour], Confirmed),
            (Confirmed, vec![-hour], Confirmed),
            (Confirmed, vec![-hour, -hour], Skewed),
            (Skewed, vec![], Skewed),
            (Skewed, vec![-hour], Skewed),
            (Skewed, vec![hour], Skewed),
            (Skewed, vec![second], Confirmed),
            (Skewed, vec![5], Confirmed),
        ] {
            assert_eq!(
                current.updated(&peer_offsets_us),
                expected,
                "{current:?}, peers ahead by {peer_offsets_us:?}"
            );
        }
    }

    #[test]
    fn unconfirmed_clock_is_used_unless_a_peer_is_far_off() {
        use Trust::{Assumed, Confirmed, Skewed, Unknown};
        let hour = 3_600_000_000;
        let second = 1_000_000;
        for (current, peer_offsets_us, expected) in [
            (Unknown, vec![], Assumed),
            (Unknown, vec![-second], Assumed),
            (Unknown, vec![hour], Unknown),
            (Assumed, vec![hour], Unknown),
            (Assumed, vec![-hour], Unknown),
            (Confirmed, vec![hour], Confirmed),
            (Skewed, vec![], Skewed),
        ] {
            for fast_samples in [&peer_offsets_us[..], &[]] {
                assert_eq!(
                    current.updated(fast_samples).updated_after_timeout(&peer_offsets_us),
                    expected,
                    "{current:?}: all samples {peer_offsets_us:?}, fast samples {fast_samples:?}"
                );
            }
        }
    }

    #[test]
    fn majority_confirms_wall_clock() {
        let hour = 3_600_000_000;
        assert!(is_confirmed(hour, &[hour + 1_000, 0], 3));
        assert!(
            !is_confirmed(hour, &[0, 0], 3),
            "a step of our wall clock alone should not be confirmed"
        );
        assert!(!is_confirmed(hour, &[hour, 0], 5), "two of five nodes should not be enough");
        assert!(
            !is_confirmed(hour, &[hour], 2),
            "two nodes should not be enough, because both clocks may be skewed"
        );
    }

    #[test]
    fn median_identifies_skewed_clock() {
        assert_eq!(median_ahead_us(vec![]), None);
        assert_eq!(
            median_ahead_us(vec![9_000_000]),
            None,
            "two clocks should not be enough to identify the skewed one"
        );
        assert_eq!(
            median_ahead_us(vec![10, 9_000_000]),
            Some(10),
            "one skewed peer should not move the median away from our clock"
        );
        assert_eq!(
            median_ahead_us(vec![9_000_000, 9_000_100]),
            Some(9_000_000),
            "the median should follow the two peers that agree"
        );
        assert_eq!(median_ahead_us(vec![-9_000_000, -9_000_100]), Some(-9_000_000));
        assert_eq!(
            median_ahead_us(vec![9_000_000, 9_000_100, 30]),
            Some(30),
            "in a tie, the median should be the value closer to our clock"
        );
        assert_eq!(median_ahead_us(vec![9_000_000, 9_000_100, 9_000_200, 1]), Some(9_000_000));
    }
}
