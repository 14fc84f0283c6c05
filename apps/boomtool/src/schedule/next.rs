//! `boomtool schedule next` and `explain`. Both run locally, unless the preview needs a stored
//! schedule or date list.

use serde_json::json;

use crate::args::schedule::Next;
use crate::display::{join, non_empty, or_dash};
use crate::{Context, ToolError, now_ms};
use boomerang_client::api::{DstEffect, PreviewedTime};
use boomerang_core::timetable::{self, Zone};
use boomerang_wire::convert::{preview_to, timetable_from};
use boomerang_wire::proto::PreviewScheduleRequest;

pub(super) async fn run(args: Next, context: &Context) -> Result<(), ToolError> {
    let Next { schedule, name, from, count, viewer_zone, timing } = args;
    let mut request = PreviewScheduleRequest {
        name: name.unwrap_or_default(),
        from_ms: from.map_or(0, |from| from.0),
        count,
        viewer_zone: viewer_zone.unwrap_or_else(local_zone),
        ..Default::default()
    };
    match schedule {
        Some(name) => request.task_id = format!("@{name}"),
        None => request.timetable = Some(timing.into_schedule().take_timetable().into_message()?),
    }
    let instants = match request.timetable.as_ref().map(timetable_from).transpose()? {
        Some(rules) if rules.except_dates.is_empty() && rules.except_schedules.is_empty() => {
            let zone = Zone::bundled(rules.zone_name())?;
            let from_ms = from.map_or_else(now_ms, |from| from.0);
            let seed = seed(&request.name, context);
            let compiled = rules.compile(&timetable::Context::new(zone, seed, from_ms))?;
            // Like the server, reject a timetable that is never due.
            compiled.first(from_ms)?;
            let viewer_zone = Zone::bundled(&request.viewer_zone)?;
            preview_to(&compiled, from_ms, count as usize, Some(&viewer_zone))
        }
        _ => context.connect().await?.call(request).await?.instants,
    };
    let instants = Vec::from_iter(instants.into_iter().map(PreviewedTime::from));
    context.output.rows(&["DUE", "ZONE", "YOUR TIME", "NOTE"], &instants, row)
}

pub(super) fn explain(expression: &str, name: &str, context: &Context) -> Result<(), ToolError> {
    let explanation = timetable::explain(expression, seed(name, context))?;
    context
        .output
        .line(|| explanation.clone(), || json!({ "cron": expression, "explanation": explanation }))
}

/// The hash that determines a schedule's spread and the values of `H` and `~` in its cron
/// expressions.
fn seed(name: &str, context: &Context) -> u64 {
    timetable::seed(context.global.namespace.clone().unwrap_or_default().as_str(), name)
}

/// The name of this machine's time zone, or UTC if it is not a bundled zone.
fn local_zone() -> String {
    let localtime_target = || Some(std::fs::read_link("/etc/localtime").ok()?.to_str()?.to_owned());
    let setting = std::env::var("TZ").ok().or_else(localtime_target).unwrap_or_default();
    let name = setting.rsplit("zoneinfo/").next().unwrap_or_default().trim_start_matches(':');
    String::from(if Zone::bundled(name).is_ok() { name } else { "UTC" })
}

fn row(instant: &PreviewedTime) -> Vec<String> {
    let dst = instant.dst.as_ref().map(|dst| match dst {
        DstEffect::Shifted => "shifted to the end of the DST gap",
        DstEffect::First => "repeated local time, first instance",
        DstEffect::Second => "repeated local time, second instance",
        DstEffect::OffsetChanged => "UTC offset changed",
    });
    let notes = [
        non_empty(&instant.excluded_by).map(|by| format!("EXCLUDED by {by}")),
        dst.map(str::to_owned),
        instant.spread.map(|spread| format!("starts {spread} later")),
    ];
    vec![
        instant.local.clone(),
        or_dash(&instant.abbreviation),
        or_dash(&instant.viewer_local),
        join(notes, "; "),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use crate::tests::boomtool;

    async fn next(flags: &str) -> Vec<String> {
        let line = format!(
            "schedule next --zone America/New_York --count 2 --json --addr 127.0.0.1:1 {flags}"
        );
        let (printed, result) = boomtool(&line).await;
        result.unwrap();
        let due = |line: &str| {
            serde_json::from_str::<Value>(line).unwrap()["local"].as_str().unwrap().to_owned()
        };
        printed.lines().map(due).collect()
    }

    #[tokio::test]
    async fn previews_offline_strictly_after_from() {
        let spring = "--cron '30 2 * * *' --from 2026-03-07T02:30:00-05:00";
        let autumn = "--cron '30 1 * * *' --from 2026-10-31T01:30:00-04:00";
        for (flags, extra_flags, expected) in [
            (spring, "", ["2026-03-08T03:00:00-04:00", "2026-03-09T02:30:00-04:00"]),
            (spring, "--dst-gap skip", ["2026-03-09T02:30:00-04:00", "2026-03-10T02:30:00-04:00"]),
            (
                spring,
                "--every 1h --phase 15m",
                ["2026-03-07T03:15:00-05:00", "2026-03-07T04:15:00-05:00"],
            ),
            (autumn, "", ["2026-11-01T01:30:00-04:00", "2026-11-02T01:30:00-05:00"]),
            (
                autumn,
                "--dst-overlap both",
                ["2026-11-01T01:30:00-04:00", "2026-11-01T01:30:00-05:00"],
            ),
        ] {
            assert_eq!(
                next(&format!("{flags} {extra_flags}")).await,
                expected,
                "{flags} {extra_flags}"
            );
        }
    }

    #[tokio::test]
    async fn hashed_cron_depends_on_name_and_namespace() {
        let due_times = async |flags: &str| {
            next(&format!("--cron 'H H * * *' --from 2030-01-01T00:00:00Z {flags}")).await
        };
        let first = due_times("--name a").await;
        assert_eq!(first, due_times("--name a --namespace default").await);
        assert_ne!(first, due_times("--name b").await);
        assert_ne!(first, due_times("--name a --namespace shop").await);
    }

    #[tokio::test]
    async fn invalid_or_never_due_timetable_is_usage_error() {
        for flags in
            ["", "--cron '0 0 30 2 *'", "--cron '61 * * * *'", "--cron @daily --zone Mars/Olympus"]
        {
            let (printed, result) = boomtool(&format!("schedule next {flags}")).await;
            assert_eq!((printed.as_str(), result.unwrap_err().exit_code()), ("", 2), "{flags}");
        }
    }
}
