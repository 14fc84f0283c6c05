//! Conversions for timetables and their previews.

use boomerang_core::timetable::{
    CompiledTimetable, Dst, DstGap, DstOverlap, Every, Overlap, PreviewEntry, Zone,
};
use boomerang_core::{InstantMs, Invalid, Timetable};

use super::enums::{Mirrored, max_or_default, missed_from, missed_to, parse_enum};
use crate::proto::{self, previewed_time, timetable};

/// Parses a task's timetable, which cannot be combined with any other way to set the due time.
pub fn task_timetable(task: &proto::Task) -> Result<Option<Timetable>, Invalid> {
    let Some(message) = &task.timetable else { return Ok(None) };
    if task.delay_ms > 0
        || task.due_ms > 0
        || task.repeat_interval_ms > 0
        || task.recurrence.is_some()
    {
        return Err(Invalid::new(
            "timetable",
            "cannot be given with delay_ms, due_ms, repeat_interval_ms or recurrence",
        ));
    }
    timetable_from(message).map(Some)
}

/// Parses and validates a timetable. Does not check that the time zone, date lists and schedules
/// that it names exist.
pub fn timetable_from(message: &proto::Timetable) -> Result<Timetable, Invalid> {
    let nonzero = |number: u64| (number > 0).then_some(number);
    let every = |every: &timetable::Every| Every {
        interval_ms: every.interval_ms,
        phase_ms: every.phase_ms,
    };
    let parsed = Timetable {
        every: message.every.iter().map(every).collect(),
        cron: message.cron.clone(),
        at_ms: message.at_ms.clone(),
        except_cron: message.except_cron.clone(),
        except_schedules: message.except_schedules.clone(),
        except_dates: message.except_dates.clone(),
        zone: (!message.zone.is_empty()).then(|| message.zone.clone()),
        dst_gap: DstGap::parse("timetable.dst_gap", message.dst_gap)?,
        dst_overlap: DstOverlap::parse("timetable.dst_overlap", message.dst_overlap)?,
        spread_ms: message.spread_ms,
        start_ms: nonzero(message.start_ms),
        end_ms: nonzero(message.until_ms),
        count: nonzero(message.count),
        missed: missed_from("timetable.missed", message.missed, message.missed_max)?,
        grace_ms: nonzero(message.grace_ms),
        overlap: match parse_enum("timetable.overlap", message.overlap)? {
            timetable::Overlap::BufferOne => Overlap::BufferOne,
            timetable::Overlap::Skip => Overlap::Skip,
            timetable::Overlap::BufferAll => {
                Overlap::BufferAll { max: max_or_default(message.buffer_max) }
            }
            timetable::Overlap::Allow => Overlap::Allow,
            timetable::Overlap::CancelPrevious => Overlap::CancelPrevious,
        },
    };
    parsed.validate()?;
    Ok(parsed)
}

/// Encodes a timetable.
pub fn timetable_to(source: &Timetable) -> proto::Timetable {
    let (missed, missed_max) = missed_to(source.missed);
    let (overlap, buffer_max) = match source.overlap {
        Overlap::BufferOne => (timetable::Overlap::BufferOne, 0),
        Overlap::Skip => (timetable::Overlap::Skip, 0),
        Overlap::BufferAll { max } => (timetable::Overlap::BufferAll, max),
        Overlap::Allow => (timetable::Overlap::Allow, 0),
        Overlap::CancelPrevious => (timetable::Overlap::CancelPrevious, 0),
    };
    let every = |every: &Every| timetable::Every {
        interval_ms: every.interval_ms,
        phase_ms: every.phase_ms,
    };
    // 0 means unset on the wire, so `Some(0)` is encoded as 1.
    let number = |number: Option<u64>| number.map_or(0, |number| number.max(1));
    proto::Timetable {
        every: source.every.first().map(every),
        cron: source.cron.clone(),
        at_ms: source.at_ms.clone(),
        except_cron: source.except_cron.clone(),
        except_schedules: source.except_schedules.clone(),
        except_dates: source.except_dates.clone(),
        zone: source.zone.clone().unwrap_or_default(),
        dst_gap: source.dst_gap.to_number(),
        dst_overlap: source.dst_overlap.to_number(),
        spread_ms: source.spread_ms,
        start_ms: number(source.start_ms),
        until_ms: number(source.end_ms),
        count: number(source.count),
        missed,
        missed_max,
        grace_ms: number(source.grace_ms),
        overlap: overlap.into(),
        buffer_max,
    }
}

/// Validates the number of due times requested in a preview: 1 to 1,000, or 0 for the default of
/// 10.
pub fn preview_count(count: u32) -> Result<usize, Invalid> {
    match count {
        0 => Ok(10),
        1..=1_000 => Ok(count as usize),
        _ => Err(Invalid::new("count", "must be from 1 to 1000")),
    }
}

/// Encodes the result of [`CompiledTimetable::preview`].
pub fn preview_to(
    compiled: &CompiledTimetable,
    after_ms: InstantMs,
    count: usize,
    viewer: Option<&Zone>,
) -> Vec<proto::PreviewedTime> {
    let message = |PreviewEntry { due_ms, spread_ms, dst, excluded_by }| proto::PreviewedTime {
        due_ms,
        local: compiled.zone().format(due_ms),
        viewer_local: viewer.map(|zone| zone.format(due_ms)).unwrap_or_default(),
        abbreviation: compiled.zone().abbreviation(due_ms),
        dst: i32::from(match dst {
            None => previewed_time::Dst::None,
            Some(Dst::Shifted) => previewed_time::Dst::Shifted,
            Some(Dst::First) => previewed_time::Dst::First,
            Some(Dst::Second) => previewed_time::Dst::Second,
            Some(Dst::OffsetChanged) => previewed_time::Dst::OffsetChanged,
        }),
        excluded_by: excluded_by.unwrap_or_default(),
        spread_ms,
    };
    compiled.preview(after_ms, count).into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use boomerang_core::Missed;

    use super::*;

    #[test]
    fn timetable_round_trips() {
        let plain = proto::Timetable { cron: vec!["@daily".into()], ..Default::default() };
        assert_eq!(
            timetable_from(&plain),
            Ok(Timetable::cron("@daily")),
            "the message and the domain type should have the same defaults"
        );
        let full = Timetable {
            every: vec![Every { interval_ms: 5, phase_ms: Some(0) }],
            cron: vec!["@daily".into()],
            at_ms: vec![9],
            except_cron: vec!["@weekly".into()],
            except_schedules: vec!["backup".into()],
            except_dates: vec!["holidays".into()],
            zone: Some("Europe/Berlin".into()),
            dst_gap: DstGap::Skip,
            dst_overlap: DstOverlap::Both,
            spread_ms: 1,
            start_ms: Some(2),
            end_ms: Some(3),
            count: Some(4),
            missed: Missed::All { max: 6 },
            grace_ms: Some(7),
            overlap: Overlap::BufferAll { max: 8 },
        };
        assert_eq!(timetable_from(&timetable_to(&full)), Ok(full));
        assert!(timetable_from(&proto::Timetable { overlap: 9, ..plain.clone() }).is_err());
        assert!(
            task_timetable(&proto::Task {
                timetable: Some(plain.into()),
                delay_ms: 1,
                ..Default::default()
            })
            .is_err()
        );
    }
}
