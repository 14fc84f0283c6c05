//! The fields of a cron expression as bit sets, where bit `n` represents the value `n`.

use super::calendar::Month;

pub(super) const ALL_60: u64 = (1 << 60) - 1;
pub(super) const ALL_HOURS: u64 = (1 << 24) - 1;
// Days and months start at 1, so these two sets lack bit 0.
pub(super) const ALL_DAYS: u64 = (1 << 32) - 2;
pub(super) const ALL_MONTHS: u64 = (1 << 13) - 2;
pub(super) const ALL_WEEKDAYS: u64 = (1 << 7) - 1;

pub(super) fn has(set: u64, value: u32) -> bool {
    (set >> value) & 1 == 1
}

/// Iterates over the members of a bit set in ascending order.
pub(super) fn values(set: u64) -> impl Iterator<Item = u32> {
    (0..64 - set.leading_zeros()).filter(move |value| has(set, *value))
}

/// The local times that a cron expression matches.
#[derive(Debug, Clone, Default)]
pub(super) struct Pattern {
    pub seconds: u64,
    pub minutes: u64,
    pub hours: u64,
    pub months: u64,
    pub days: u64,
    /// `L-n`: n days before the last day of the month. Bit 0 is `L`.
    pub days_before_last: u64,
    /// `nW`: the workday (Monday to Friday) nearest to day n.
    pub workdays_near: u64,
    /// `LW`: the last workday of the month.
    pub last_workday: bool,
    /// Bit 0 is Sunday.
    pub weekdays: u64,
    /// `d#1` to `d#5`: the first to fifth weekday d of the month.
    pub nth_weekdays: [u64; 5],
    /// `dL`: the last weekday d of the month.
    pub last_weekdays: u64,
    /// Whether a day must match both the day of month and the day of week, instead of either. As in
    /// Debian's cron, this is set if one of the two fields starts with `*`.
    pub needs_both_days: bool,
    /// Whether the second, minute or hour field has a wildcard or step. If so, the DST gap and
    /// overlap rules for fixed times do not apply.
    pub is_interval: bool,
    /// Whether the expression has six fields.
    pub has_seconds: bool,
}

impl Pattern {
    /// Matches every second.
    pub const ALWAYS: Self = Self {
        seconds: ALL_60,
        minutes: ALL_60,
        hours: ALL_HOURS,
        months: ALL_MONTHS,
        days: ALL_DAYS,
        days_before_last: 0,
        workdays_near: 0,
        last_workday: false,
        weekdays: ALL_WEEKDAYS,
        nth_weekdays: [0; 5],
        last_weekdays: 0,
        needs_both_days: true,
        is_interval: true,
        has_seconds: true,
    };

    /// The shortest gap between two values of the first field that has several, checking seconds,
    /// then minutes, then hours. `None` if the pattern matches only one time of day.
    pub fn step_ms(&self) -> Option<u64> {
        [(self.seconds, 1_000), (self.minutes, 60_000), (self.hours, 3_600_000)]
            .into_iter()
            .find_map(|(set, unit_ms)| {
                (1..60u64).find(|step| set & (set >> *step) != 0).map(|step| step * unit_ms)
            })
    }

    /// Returns the matching days of `month` as a bit set, in constant time.
    pub fn days_in(&self, month: Month) -> u64 {
        if !has(self.months, month.number) {
            return 0;
        }
        let first_day = 1 << 1;
        let last_day = 1u64 << month.days;
        let all_days = (last_day << 1) - first_day;
        // The days that fall on `weekdays`. The multiplication repeats the 7-bit set for six weeks,
        // and the shifts align it with the 1st.
        let days_on = |weekdays: u64| ((weekdays * 0x8_1020_4081) >> month.first_weekday) << 1;

        let workday_targets =
            (self.workdays_near & all_days) | if self.last_workday { last_day } else { 0 };
        // A target on a Saturday moves to Friday, and one on a Sunday moves to Monday. If that
        // would leave the month, it moves two days in the other direction.
        let saturdays = workday_targets & days_on(1 << 6);
        let sundays = workday_targets & days_on(1);
        let fridays = ((saturdays & !first_day) >> 1) | ((sundays & last_day) >> 2);
        let mondays = ((sundays & !last_day) << 1) | ((saturdays & first_day) << 2);
        let from_end = self.days_before_last.reverse_bits() >> (63 - month.days);
        let by_number =
            self.days | from_end | (workday_targets & !saturdays & !sundays) | fridays | mondays;

        // Shifted left by n, `ALL_WEEKDAYS` selects the seven days that start on day n.
        let mut by_weekday = days_on(self.weekdays)
            | (days_on(self.last_weekdays) & (ALL_WEEKDAYS << (month.days - 6)));
        for (week, weekdays) in self.nth_weekdays.iter().enumerate() {
            by_weekday |= days_on(*weekdays) & (ALL_WEEKDAYS << (7 * week + 1));
        }
        all_days
            & if self.needs_both_days { by_number & by_weekday } else { by_number | by_weekday }
    }
}
