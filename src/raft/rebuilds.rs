//! When a group that has panicked is built again: at once the first time, and then after pauses that double. One that panics at the same
//! entry each time would otherwise replay its log every second, and disturb the elections of the other replicas as often.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_task::GroupId;
use tokio::time::Instant;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A group that has not had to be built again for so long begins with the shortest pause.
const FORGIVEN_AFTER: Duration = Duration::from_secs(600);

/// Of each group, when it was last built again, and the pause since then.
#[derive(Default)]
pub(crate) struct Rebuilds(BTreeMap<GroupId, (Instant, Duration)>);

impl Rebuilds {
    /// `None` while the group has to wait. Otherwise this counts as a try, and the pause before the next is returned.
    pub fn may_begin(&mut self, group: GroupId, now: Instant) -> Option<Duration> {
        let pause = match self.0.get(&group) {
            Some((last, pause)) if now < *last + *pause => return None,
            Some((last, pause)) if now < *last + FORGIVEN_AFTER => PAUSE_MAX.min(2 * *pause),
            _ => PAUSE_MIN,
        };
        self.0.insert(group, (now, pause));
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_keeps_panicking_waits_longer_and_no_other_does() {
        let (mut rebuilds, began) = (Rebuilds::default(), Instant::now());
        let at = |second| began + Duration::from_secs(second);
        let tries: Vec<u64> = (0..200).filter(|second| rebuilds.may_begin(GroupId(1), at(*second)).is_some()).collect();
        assert_eq!(tries, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert_eq!(rebuilds.may_begin(GroupId(2), at(200)), Some(PAUSE_MIN));
        assert_eq!(rebuilds.may_begin(GroupId(1), at(183) + FORGIVEN_AFTER), Some(PAUSE_MIN));
    }
}
