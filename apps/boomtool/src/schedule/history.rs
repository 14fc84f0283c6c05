//! `boomtool schedule history`: prints a schedule's task history, with the outcome of each
//! occurrence.

use crate::display::{failure_text, join, name_of, optional, range_text, row};
use crate::output::note;
use crate::{Context, ToolError};
use boomerang_client::api::{Occurrence, OccurrenceOutcome, Span};
use boomerang_core::timetable::BACKFILL_BASE;

const TITLES: &[&str] = &["OCCURRENCE", "DUE", "SPREAD", "FIRED", "ATTEMPTS", "OUTCOME", "REASON"];
/// Maximum records per response.
const PAGE_SIZE: u32 = 1_000;

pub(super) async fn run(name: &str, limit: u32, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let mut history = client.get_schedule_history(name).page_size(limit.min(PAGE_SIZE));
    let mut records = history.take(limit as usize).await?;
    if !history.is_finished() {
        note("there may be older records: --limit N shows more");
    }
    records.reverse();
    records.sort_by_key(|record| record.occurrence >= BACKFILL_BASE);
    context.output.rows(TITLES, &records, record_row)
}

fn record_row(past: &Occurrence) -> Vec<String> {
    let numbers =
        if past.occurrence < BACKFILL_BASE { range_text(past) } else { "backfill".into() };
    if matches!(past.outcome, OccurrenceOutcome::Unknown) {
        return row![numbers, "", "", "", "", "NO RECORD", "not recorded, or no longer retained"];
    }
    let details = [
        (!past.task.is_empty()).then(|| "earlier definition".to_owned()),
        past.reason.as_ref().map(name_of),
        past.last_due.map(|last| format!("until {last}")),
        past.failure.as_ref().map(failure_text),
    ];
    row![
        numbers,
        optional(past.due),
        past.spread.unwrap_or(Span(0)),
        optional(past.fired.or(past.dispatched)),
        past.attempts,
        name_of(past.outcome),
        join(details, ", "),
    ]
}

#[cfg(test)]
mod tests {
    use crate::tests::boomtool;
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::proto::{self, boomerang_envelope::Payload, occurrence::Outcome};

    #[tokio::test]
    async fn shows_gap_on_later_page() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        fake.serve(|request| {
            let Payload::GetTaskRequest(request) = request else { panic!("{request:?}") };
            let (occurrence, outcome, next) = if request.history_token.is_empty() {
                (9, Outcome::Skipped, "older")
            } else {
                (7, Outcome::Unknown, "")
            };
            let history = vec![proto::Occurrence {
                occurrence,
                count: 2,
                outcome: outcome.into(),
                ..Default::default()
            }];
            let next_history_token = next.to_owned();
            Payload::GetTaskResponse(proto::GetTaskResponse {
                history,
                next_history_token,
                ..Default::default()
            })
        });
        let (printed, result) =
            boomtool(&format!("schedule history nightly --addr {address}")).await;
        result.unwrap();
        let gaps: Vec<&str> = printed.lines().filter(|line| line.contains("NO RECORD")).collect();
        assert!(matches!(gaps[..], [gap] if gap.starts_with("7-8 ")), "{printed}");
    }
}
