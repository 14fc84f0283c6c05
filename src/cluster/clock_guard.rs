//! One clock that is wrong must not fire a whole shard early.
//!
//! A node that leads stamps with its own clock and fires by it. So every node compares its clock with those of the
//! others, which it hears about once a second. One that is further from the median than [`OFF_BY_MAX`], or that nobody has
//! confirmed since the node was started, neither stamps nor dispatches, and asks for no votes; what it leads it gives away.
//!
//! With fewer than three clocks nobody can say which of them is wrong. One that was right goes on then, since none of ours ever
//! steps (see [`clock`](boomerang_base::clock)). Of two nodes that have just been started, the one whose clock is behind leads, unless they
//! differ by more than [`APART_US_MAX`]: then neither does. A clock that is ahead fires early, and one that is behind makes delays
//! and the lifetimes of keys too short.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::Clock;
use boomerang_faults::Fault;
use boomerang_raft::Groups;
use openraft::rt::WatchReceiver as _;
use tokio::time::{Instant, timeout};

use crate::Cluster;
use crate::state::Heard;

/// Clocks that are kept by anything at all agree far better.
const OFF_BY_MAX: Duration = Duration::from_millis(500);
/// What was heard longer ago says nothing about now.
const HEARD_WITHIN: Duration = Duration::from_secs(5);
/// Half of this is how wrong the comparison may be.
const TOOK_MAX: Duration = Duration::from_millis(300);
const CLOCKS_MIN: usize = 3;
/// After so long without any other node, one that was just started goes by its own clock; or with one that differs by no more than
/// [`APART_US_MAX`], for that one may not be able to lead what this one has.
const ALONE_AFTER: Duration = Duration::from_secs(30);
/// Two clocks that differ by more are both in doubt, unless one of them was confirmed before.
const APART_US_MAX: u64 = 10_000_000;
/// How often a node that was just started looks whether it has others at all.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What is known of this node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trust {
    /// It was not compared yet.
    Unknown,
    /// Nobody has confirmed it for [`ALONE_AFTER`]. It is used until another one is far from it.
    Assumed,
    Right,
    Wrong,
}

impl Trust {
    /// By how much the clocks of others are ahead of ours, those that were heard of late.
    fn after(self, others_us: &[i64]) -> Self {
        let off_by_max = i64::try_from(OFF_BY_MAX.as_micros()).expect("half a second");
        let by_median = median_ahead_us(others_us.to_vec());
        match (by_median, others_us, self) {
            (Some(behind_us), ..) if behind_us.abs() <= off_by_max => Self::Right,
            (Some(_), ..) => Self::Wrong,
            (None, [behind_us], _) if behind_us.abs() <= off_by_max => Self::Right,
            (None, [behind_us], _) if behind_us.unsigned_abs() > APART_US_MAX => self,
            (None, [behind_us], _) if *behind_us > 0 => Self::Right,
            (None, _, known) => known,
        }
    }

    /// The same from [`ALONE_AFTER`] on, of all other clocks, however slowly they were told: that cannot confirm ours, but it can put it in doubt.
    fn after_waiting(self, others_us: &[i64]) -> Self {
        let are_near = others_us.iter().all(|other_us| other_us.unsigned_abs() <= APART_US_MAX);
        match self {
            Self::Unknown if are_near => Self::Assumed,
            Self::Assumed if !are_near => Self::Unknown,
            known => known,
        }
    }

    fn may_lead(self) -> bool {
        matches!(self, Self::Assumed | Self::Right)
    }
}

/// Runs until it is dropped.
pub async fn watch(cluster: Cluster, clock: Arc<dyn Clock>) {
    let mut hearings = cluster.hearings();
    let started = Instant::now();
    let (mut trust, mut was_told) = (Trust::Unknown, false);
    loop {
        cluster.groups().set_clock_wrong(!trust.may_lead());
        if trust == Trust::Wrong {
            // Each time: who was not there to take it may be now.
            give_away(cluster.groups()).await;
        }
        // It is not told when a group has begun.
        let patience = if trust == Trust::Unknown { LOOK_EVERY } else { Duration::MAX };
        if let Ok(Err(_)) = timeout(patience, hearings.changed()).await {
            return;
        }
        let usable = |heard: &Heard| heard.at.elapsed() < HEARD_WITHIN && heard.took < TOOK_MAX;
        let heard: Vec<Heard> = cluster.statuses().into_values().filter(usable).collect();
        let walls_us: Vec<i64> = heard.iter().map(|heard| heard.wall_ahead_us).collect();
        let wall_ahead_us = clock.wall_ahead_us();
        if is_confirmed(wall_ahead_us, &walls_us, cluster.nodes().len()) {
            clock.confirm_wall(wall_ahead_us);
        }
        let others_us: Vec<i64> = heard.iter().map(|heard| heard.clock_ahead_us).collect();
        let before = trust;
        trust = trust.after(&others_us);
        if trust == Trust::Unknown && has_no_others(cluster.groups()) || Fault::TrustClock.is_on() {
            trust = Trust::Right;
        }
        if started.elapsed() >= ALONE_AFTER {
            let others = cluster.statuses().into_values().filter(|heard| heard.at.elapsed() < ALONE_AFTER);
            let others_us: Vec<i64> = others.map(|heard| heard.clock_ahead_us).collect();
            trust = trust.after_waiting(&others_us);
            if (before, trust) == (Trust::Unknown, Trust::Assumed) {
                tracing::warn!("no other node has confirmed this one's clock; it goes by that all the same");
                was_told = false;
            } else if trust == Trust::Unknown && !was_told {
                tracing::error!(
                    ?others_us,
                    "this node's clock is far from the only other one; it leads nothing until they agree, or a third is heard"
                );
                was_told = true;
            }
        }
        match (before, trust) {
            (Trust::Unknown | Trust::Assumed | Trust::Right, Trust::Wrong) => {
                tracing::error!(?others_us, "this node's clock is not that of the others; it leads nothing");
            }
            (Trust::Wrong, Trust::Right) => tracing::info!("this node's clock agrees with the others again"),
            _ => {}
        }
    }
}

/// Whether a majority of `nodes` have the same wall clock as we have. All by how much they are ahead of our time.
fn is_confirmed(wall_ahead_us: i64, others_us: &[i64], nodes: usize) -> bool {
    let off_by_max = OFF_BY_MAX.as_micros();
    let same = others_us.iter().filter(|other| u128::from(other.abs_diff(wall_ahead_us)) <= off_by_max);
    // With ours.
    nodes >= CLOCKS_MIN && same.count() + 1 > nodes / 2
}

/// Whether there are groups here, and none of them is anywhere else.
fn has_no_others(groups: &Groups) -> bool {
    let hosted = groups.all();
    let is_only_here = |group: &boomerang_raft::Group| {
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow_watched();
        // None before the group has begun.
        let mut members = metrics.membership_config.nodes().peekable();
        members.peek().is_some() && members.all(|(_, member)| member.node_id == groups.node_id())
    };
    !hosted.is_empty() && hosted.iter().all(is_only_here)
}

/// By how much the median of all clocks is ahead of ours, which is one of them; `None` when they are too few.
fn median_ahead_us(mut others_us: Vec<i64>) -> Option<i64> {
    others_us.push(0);
    if others_us.len() < CLOCKS_MIN {
        return None;
    }
    others_us.sort_unstable();
    let middle = others_us.len() / 2;
    // With an even number the two in the middle may be far apart: the one that is nearer to ours gives us the benefit.
    Some(if others_us.len() % 2 == 1 || others_us[middle - 1].abs() > others_us[middle].abs() {
        others_us[middle]
    } else {
        others_us[middle - 1]
    })
}

/// Without the courtesies of a hand-over: nothing is dispatched or stored here any more. Where it does not work, this
/// node falls silent as a leader (see `raft::ticker`), and the others elect one.
async fn give_away(groups: &Groups) {
    for group in groups.all() {
        if let Some(heir) = group.best_heir(&BTreeSet::new())
            && let Err(error) = group.transfer(group.term(), heir).await
        {
            tracing::warn!(group = %group.id, %error, "leadership was not given away");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_trusted_when_another_confirms_it_or_is_a_little_ahead_of_it() {
        use Trust::{Assumed, Right, Unknown, Wrong};
        let (hour, second) = (3_600_000_000, 1_000_000);
        for (known, others, then) in [
            (Unknown, vec![], Unknown),
            (Unknown, vec![300], Right),
            (Unknown, vec![-hour], Unknown),
            (Unknown, vec![hour], Unknown),
            (Unknown, vec![-second], Unknown),
            (Unknown, vec![second], Right),
            (Unknown, vec![-hour, -hour], Wrong),
            (Unknown, vec![-hour, 5], Right),
            (Assumed, vec![], Assumed),
            (Assumed, vec![5], Right),
            (Assumed, vec![-second], Assumed),
            (Assumed, vec![hour, hour], Wrong),
            (Right, vec![], Right),
            (Right, vec![hour], Right),
            (Right, vec![-hour], Right),
            (Right, vec![-hour, -hour], Wrong),
            (Wrong, vec![], Wrong),
            (Wrong, vec![-hour], Wrong),
            (Wrong, vec![hour], Wrong),
            (Wrong, vec![second], Right),
            (Wrong, vec![5], Right),
        ] {
            assert_eq!(known.after(&others), then, "{known:?}, and others are ahead by {others:?}");
        }
    }

    #[test]
    fn a_clock_that_nobody_confirms_is_used_while_no_other_is_far_from_it() {
        use Trust::{Assumed, Right, Unknown, Wrong};
        let (hour, second) = (3_600_000_000, 1_000_000);
        for (known, others, then) in [
            (Unknown, vec![], Assumed),
            (Unknown, vec![-second], Assumed),
            (Unknown, vec![hour], Unknown),
            (Assumed, vec![hour], Unknown),
            (Assumed, vec![-hour], Unknown),
            (Right, vec![hour], Right),
            (Wrong, vec![], Wrong),
        ] {
            for quick in [&others[..], &[]] {
                assert_eq!(known.after(quick).after_waiting(&others), then, "{known:?}: {others:?}, quickly {quick:?}");
            }
        }
    }

    #[test]
    fn a_wall_clock_that_most_have_is_right() {
        let hour = 3_600_000_000;
        assert!(is_confirmed(hour, &[hour + 1_000, 0], 3));
        assert!(!is_confirmed(hour, &[0, 0], 3), "only ours was set");
        assert!(!is_confirmed(hour, &[hour, 0], 5), "two of five");
        assert!(!is_confirmed(hour, &[hour], 2), "two can be wrong together");
    }

    #[test]
    fn the_clock_that_differs_is_the_wrong_one() {
        assert_eq!(median_ahead_us(vec![]), None);
        assert_eq!(median_ahead_us(vec![9_000_000]), None, "two clocks: nobody knows whose is wrong");
        assert_eq!(median_ahead_us(vec![10, 9_000_000]), Some(10), "it is another's");
        assert_eq!(median_ahead_us(vec![9_000_000, 9_000_100]), Some(9_000_000), "it is ours");
        assert_eq!(median_ahead_us(vec![-9_000_000, -9_000_100]), Some(-9_000_000));
        assert_eq!(median_ahead_us(vec![9_000_000, 9_000_100, 30]), Some(30), "half of them agree with ours");
        assert_eq!(median_ahead_us(vec![9_000_000, 9_000_100, 9_000_200, 1]), Some(9_000_000));
    }
}
