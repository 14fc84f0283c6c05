//! `boomtool schedule history`: prints a schedule's task history, with the outcome of each
//! occurrence.

use crate::display::{
    due_text, failure_text, occurrence_object, or_dash, outcome_name, range_text, reason_name,
};
use crate::output::note;
use crate::{Context, ToolError};
use boomerang_client::{Outcome, PastOccurrence};
use boomerang_core::TaskRef;
use boomerang_core::time_format::format_duration;
use boomerang_core::timetable::BACKFILL_BASE;

const TITLES: [&str; 7] = ["OCCURRENCE", "DUE", "SPREAD", "FIRED", "ATTEMPTS", "OUTCOME", "REASON"];
/// Maximum records per response.
const PAGE_SIZE: usize = 1_000;

pub(super) async fn run(name: String, limit: usize, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let mut records = Vec::new();
    let mut next_token = Some(String::new());
    while let Some(token) = next_token {
        if records.len() >= limit {
            note("there may be older records: --limit N shows more");
            break;
        }
        let page = client
            .history(
                TaskRef::Schedule(name.clone()),
                PAGE_SIZE.min(limit - records.len()) as u32,
                &token,
            )
            .await?;
        records.extend(page.past);
        next_token = page.next_token;
    }
    context.release(client).await;
    records.sort_by_key(|record| record.occurrence);
    context.output.rows(&TITLES, &records, row, occurrence_object)
}

fn row(past: &PastOccurrence) -> Vec<String> {
    let numbers = if past.occurrence < BACKFILL_BASE {
        range_text(past.occurrence, past.count)
    } else {
        "backfill".into()
    };
    if past.outcome == Outcome::Unknown {
        return [
            numbers.as_str(),
            "-",
            "-",
            "-",
            "-",
            "NO RECORD",
            "not recorded, or no longer retained",
        ]
        .map(str::to_owned)
        .to_vec();
    }
    let until = past.last_due_ms.map(|last_ms| format!("until {}", due_text(last_ms)));
    let details = [reason_name(past), until, past.failure.as_ref().map(failure_text)];
    vec![
        numbers,
        due_text(past.due_ms),
        format_duration(past.spread_ms),
        due_text(past.fired_ms.or(past.dispatched_ms).unwrap_or(0)),
        past.attempts.to_string(),
        outcome_name(past.outcome).to_owned(),
        or_dash(&details.into_iter().flatten().collect::<Vec<_>>().join(", ")),
    ]
}

#[cfg(test)]
mod tests {
    use super::Outcome;
    use crate::tests::boomtool;
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::proto::{self, boomerang_envelope::Payload};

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
