//! `boomtool schedule ledger`: what became of each due instant. Numbers without a record get a row of their own.

use serde_json::{Value, json};

use crate::output::note;
use crate::show::{due_text, failure_text, numbers_text, or_dash, outcome_name, past_object, reason_name};
use crate::{Context, ToolError};
use boomerang_client::PastOccurrence;
use boomerang_task::TaskRef;
use boomerang_task::when::format_duration;

const TITLES: [&str; 7] = ["OCCURRENCE", "DUE", "SPREAD", "FIRED", "ATTEMPTS", "OUTCOME", "WHY"];
/// Most records in one answer.
const PAGE: usize = 1_000;

enum Entry {
    Record(PastOccurrence),
    Gap { first: u64, count: u64 },
}

pub(super) async fn run(name: String, limit: usize, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let (mut past, mut next) = (Vec::new(), Some(String::new()));
    while let Some(token) = next {
        if past.len() >= limit {
            note("there may be older records: --limit N shows more");
            break;
        }
        let page = client.ledger(TaskRef::Schedule(name.clone()), PAGE.min(limit - past.len()) as u32, &token).await?;
        past.extend(page.past);
        next = page.next_token;
    }
    context.hang_up(client).await;
    context.output.rows(&TITLES, &with_gaps(past), row, object)
}

/// The oldest first. After a backfill, several records cover one number.
fn with_gaps(mut past: Vec<PastOccurrence>) -> Vec<Entry> {
    past.sort_by_key(|record| (record.occurrence, record.ended_ms));
    let mut expected = past.first().map_or(0, |record| record.occurrence);
    let mut entries = Vec::new();
    for record in past {
        if record.occurrence > expected {
            entries.push(Entry::Gap { first: expected, count: record.occurrence - expected });
        }
        expected = expected.max(record.occurrence.saturating_add(record.count));
        entries.push(Entry::Record(record));
    }
    entries
}

fn row(entry: &Entry) -> Vec<String> {
    match entry {
        Entry::Gap { first, count } => {
            let (numbers, why) = (numbers_text(*first, *count), "not ended yet, or no longer kept");
            [numbers.as_str(), "-", "-", "-", "-", "NO RECORD", why].map(str::to_owned).to_vec()
        }
        Entry::Record(past) => {
            let until = past.last_due_ms.map(|last_ms| format!("until {}", due_text(last_ms)));
            let why = [reason_name(past), until, past.failure.as_ref().map(failure_text)];
            vec![
                numbers_text(past.occurrence, past.count),
                due_text(past.due_ms),
                format_duration(past.spread_ms),
                due_text(past.fired_ms.or(past.dispatched_ms).unwrap_or(0)),
                past.attempts.to_string(),
                outcome_name(past.outcome).to_owned(),
                or_dash(&why.into_iter().flatten().collect::<Vec<_>>().join(", ")),
            ]
        }
    }
}

fn object(entry: &Entry) -> Value {
    match entry {
        Entry::Gap { first, count } => json!({ "occurrence": first, "count": count, "outcome": "no_record" }),
        Entry::Record(past) => past_object(past),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::boomtool;
    use boomerang_client::fake::Fake;
    use boomerang_wire::proto::{self, boomerang_envelope::Payload};

    #[tokio::test]
    async fn a_gap_is_shown_even_between_pages() {
        let fake = Fake::start().await;
        let address = fake.address();
        fake.serve(|request| {
            let Payload::GetTaskRequest(request) = request else { panic!("{request:?}") };
            let (records, next) =
                if request.history_token.is_empty() { ([(10, 1), (9, 1)], "older") } else { ([(4, 1), (3, 4)], "") };
            let history =
                records.map(|(occurrence, count)| proto::Occurrence { occurrence, count, ..Default::default() });
            let (history, next_history_token) = (history.to_vec(), next.to_owned());
            Payload::GetTaskResponse(proto::GetTaskResponse { history, next_history_token, ..Default::default() })
        });
        let (printed, result) = boomtool(&format!("schedule ledger nightly --addr {address}")).await;
        result.unwrap();
        let gaps: Vec<&str> = printed.lines().filter(|line| line.contains("NO RECORD")).collect();
        assert!(matches!(gaps[..], [gap] if gap.starts_with("7-8 ")), "{printed}");
    }
}
