//! Formats a timetable as text.

use boomerang_core::Missed;
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_core::timetable::{DstGap, DstOverlap, Every, Overlap, Timetable};

/// A one-line summary of the due times and time zone.
pub fn summary(timetable: &Timetable) -> String {
    let every = |every: &Every| {
        let phase = every.phase_ms.map(|phase_ms| format!("+{}", format_duration(phase_ms)));
        format!("{}{}", format_duration(every.interval_ms), phase.unwrap_or_default())
    };
    let mut parts = timetable.cron.clone();
    parts.extend(timetable.every.iter().map(every));
    parts.extend(
        (!timetable.at_ms.is_empty()).then(|| format!("{} fixed times", timetable.at_ms.len())),
    );
    format!("{} ({})", parts.join("; "), timetable.zone_name())
}

/// Name-value rows for the settings that [`summary`] omits.
pub fn rows(timetable: &Timetable) -> Vec<(&'static str, String)> {
    let Timetable { except_cron, except_schedules, except_dates, spread_ms, .. } = timetable;
    let mut rows = Vec::new();
    for (name, values) in [
        ("except cron", except_cron),
        ("except schedule", except_schedules),
        ("except dates", except_dates),
    ] {
        rows.extend(values.iter().map(|value| (name, value.clone())));
    }
    let (gap, overlap) = dst_rules(timetable);
    let optional_rows = [
        ("DST", Some(format!("gap: {gap}, overlap: {overlap}"))),
        ("spread", (*spread_ms > 0).then(|| format_duration(*spread_ms))),
        ("start", timetable.start_ms.map(format_instant)),
        ("until", timetable.end_ms.map(format_instant)),
        ("count", timetable.count.map(|count| count.to_string())),
        ("missed", Some(missed_text(timetable.missed))),
        ("grace", timetable.grace_ms.map(format_duration)),
        ("overlap", Some(overlap_text(timetable.overlap))),
    ];
    rows.extend(optional_rows.into_iter().filter_map(|(name, text)| Some((name, text?))));
    rows
}

pub fn missed_text(missed: Missed) -> String {
    match missed {
        Missed::Skip => "skip".to_owned(),
        Missed::Once => "once".to_owned(),
        Missed::All { max } => format!("all (at most {max})"),
    }
}

fn dst_rules(timetable: &Timetable) -> (&'static str, &'static str) {
    let gap = if timetable.dst_gap == DstGap::Skip { "skip" } else { "shift" };
    (gap, if timetable.dst_overlap == DstOverlap::Both { "both" } else { "first" })
}

fn overlap_text(overlap: Overlap) -> String {
    match overlap {
        Overlap::Skip => "skip".to_owned(),
        Overlap::BufferOne => "buffer-one".to_owned(),
        Overlap::BufferAll { max } => format!("buffer-all (at most {max})"),
        Overlap::Allow => "allow".to_owned(),
        Overlap::CancelPrevious => "cancel-previous".to_owned(),
    }
}
