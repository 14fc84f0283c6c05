//! `boomtool dlq`: list, get, replay, purge.

use serde_json::json;

use super::args::dlq::{DlqCommand, DlqList, DlqSelection};
use super::display::{DEAD_LETTER_TITLES, dead_letter_object, dead_letter_row, dead_letter_text};
use super::output::{note, progress};
use super::{Context, ToolError, pages};
use crate::output::merged;
use boomerang_client::DeadLetterSelection;
use boomerang_core::DeadLetterId;
use boomerang_model::dead_letters::{DeadLettersPurged, ReplayedDeadLetter};

/// Maximum number of IDs in one request.
const PAGE_SIZE: usize = 100;

pub(super) async fn run(command: DlqCommand, context: &Context) -> Result<(), ToolError> {
    match command {
        DlqCommand::List(args) => list(args, context).await,
        DlqCommand::Get { id } => get(id, context).await,
        DlqCommand::Replay(selection) => replay(selection, context).await,
        DlqCommand::Purge { selection, yes } => purge(selection, yes, context).await,
    }
}

async fn list(args: DlqList, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let filter = args.filter.filter();
    let fetch = async |limit: u32, token: String| {
        let page = client.dead_letter_page(&filter, limit, &token).await;
        page.map(|page| (page.dead_letters, page.next_token.unwrap_or_default()))
    };
    let output = &context.output;
    let titles = &DEAD_LETTER_TITLES;
    pages::print(output, args.length, fetch, titles, dead_letter_row, dead_letter_object).await?;
    context.release(client).await;
    Ok(())
}

async fn get(id: DeadLetterId, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let dead_letter = client.dead_letter(id).await?;
    context.release(client).await;
    match dead_letter {
        Some(dead_letter) => context
            .output
            .line(|| dead_letter_text(&dead_letter), || dead_letter_object(&dead_letter)),
        None => Err(ToolError::Failed(format!(
            "dead letter {id} not found: it never existed, was replayed or purged, or belongs to \
             another client"
        ))),
    }
}

/// Splits a list of IDs into batches that each fit in one protocol frame. A filter is not split.
fn batches(selection: DeadLetterSelection) -> Vec<DeadLetterSelection> {
    match selection {
        DeadLetterSelection::Ids(ids) => {
            ids.chunks(PAGE_SIZE).map(|batch| DeadLetterSelection::Ids(batch.to_vec())).collect()
        }
        filter => vec![filter],
    }
}

/// The number of IDs given, or `None` for a filter.
fn id_count(selection: &DeadLetterSelection) -> Option<u64> {
    match selection {
        DeadLetterSelection::Ids(ids) => Some(ids.len() as u64),
        DeadLetterSelection::Filter(_) => None,
    }
}

async fn replay(args: DlqSelection, context: &Context) -> Result<(), ToolError> {
    let selection = args.selection()?;
    let total = id_count(&selection);
    let client = context.connect().await?;
    let bar = progress("replaying", total);
    let mut replayed_count = 0u64;
    let mut missing_count = 0u64;
    for batch in batches(selection) {
        let mut token = String::new();
        loop {
            let page = client.replay_dead_letter_page(&batch, 0, &token).await?;
            for replayed in page.replayed {
                let id = replayed.id.to_string();
                let dead_letter = ReplayedDeadLetter {
                    id: id.clone(),
                    task: replayed.task_id.map(|task| task.to_string()),
                };
                bar.inc(1);
                bar.suspend(|| match replayed.task_id {
                    Some(task_id) => {
                        replayed_count += 1;
                        let object = merged(dead_letter, json!({ "result": "replayed" }));
                        context.output.line(|| format!("{id}  replayed as {task_id}"), || object)
                    }
                    None => {
                        missing_count += 1;
                        let object = merged(dead_letter, json!({ "result": "not_found" }));
                        context.output.line(|| format!("{id}  not found"), || object)
                    }
                })?;
            }
            match page.next_token {
                Some(next) => token = next,
                None => break,
            }
        }
    }
    bar.finish_and_clear();
    context.release(client).await;
    note(&format!("{replayed_count} dead letters replayed"));
    match total {
        Some(total) if missing_count > 0 => Err(ToolError::Failed(format!(
            "{missing_count} of {total} dead letters were not found"
        ))),
        _ => Ok(()),
    }
}

async fn purge(args: DlqSelection, yes: bool, context: &Context) -> Result<(), ToolError> {
    let selection = args.selection()?;
    let total = id_count(&selection);
    if total.is_none() && !yes {
        let is_unfiltered = selection == DeadLetterSelection::Filter(Default::default());
        let scope = if is_unfiltered {
            "all dead letters"
        } else {
            "all dead letters that match the filters"
        };
        context.confirm("a purge by filter", &format!("{scope} will be permanently deleted"))?;
    }
    let client = context.connect().await?;
    let bar = progress("purging", total);
    let mut purged = 0;
    for batch in batches(selection) {
        let mut token = String::new();
        loop {
            let page = client.purge_dead_letter_page(&batch, 0, &token).await?;
            purged += page.purged;
            bar.set_position(purged);
            match page.next_token {
                Some(next) => token = next,
                None => break,
            }
        }
    }
    bar.finish_and_clear();
    context.release(client).await;
    context.output.line(
        || format!("{purged} dead letters purged"),
        || DeadLettersPurged { purged, next: None },
    )?;
    match total {
        Some(total) if purged < total => Err(ToolError::Failed(format!(
            "{} of {total} dead letters were not found",
            total - purged
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use boomerang_core::locks::Mutex;
    use std::sync::Arc;

    use super::super::tests::boomtool;
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    /// Starts a fake node that returns five dead letters in four pages, the second of which is
    /// empty. If a replay or purge request lists IDs, the node finds only the first one.
    async fn fake_node() -> (String, Arc<Mutex<Vec<Payload>>>) {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let page = |token: &str| -> (Vec<u64>, String) {
            match token {
                "" => (vec![1, 2], "a".into()),
                "a" => (vec![], "b".into()),
                "b" => (vec![3, 4], "c".into()),
                _ => (vec![5], String::new()),
            }
        };
        fake.serve(move |request| {
            recorded.lock().push(request.clone());
            match request {
                Payload::ListDeadLettersRequest(request) => {
                    let (numbers, next_token) = page(&request.next_token);
                    Payload::ListDeadLettersResponse(proto::ListDeadLettersResponse {
                        dead_letters: numbers.into_iter().map(fake::dead_letter).collect(),
                        next_token,
                        ..Default::default()
                    })
                }
                Payload::GetDeadLetterRequest(request)
                    if request.dead_letter_id.ends_with("@5") =>
                {
                    Payload::GetDeadLetterResponse(proto::GetDeadLetterResponse {
                        status: Status::NotFound.into(),
                        ..Default::default()
                    })
                }
                Payload::GetDeadLetterRequest(_) => {
                    Payload::GetDeadLetterResponse(proto::GetDeadLetterResponse {
                        dead_letter: Some(fake::dead_letter(1)),
                        ..Default::default()
                    })
                }
                Payload::ReplayDeadLettersRequest(request) => {
                    let (numbers, next_token) = match request.dead_letter_ids.len() as u64 {
                        0 => page(&request.next_token),
                        count => ((1..=count).collect(), String::new()),
                    };
                    let by_id = !request.dead_letter_ids.is_empty();
                    let replayed = numbers.into_iter().map(|n| proto::ReplayedDeadLetter {
                        dead_letter_id: fake::dead_letter_id(n).to_string(),
                        task_id: if by_id && n > 1 {
                            String::new()
                        } else {
                            fake::task_id(n + 100).to_string()
                        },
                    });
                    Payload::ReplayDeadLettersResponse(proto::ReplayDeadLettersResponse {
                        replayed: replayed.collect(),
                        next_token,
                        ..Default::default()
                    })
                }
                Payload::PurgeDeadLettersRequest(request) => {
                    let (numbers, next_token) = match request.dead_letter_ids.len() {
                        0 => page(&request.next_token),
                        _ => (vec![1], String::new()),
                    };
                    let purged = numbers.len() as u64;
                    let response = proto::PurgeDeadLettersResponse {
                        purged,
                        next_token,
                        ..Default::default()
                    };
                    Payload::PurgeDeadLettersResponse(response)
                }
                other => panic!("{other:?}"),
            }
        });
        (address, requests)
    }

    #[tokio::test]
    async fn list_continues_past_empty_pages() {
        let (address, requests) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("dlq list --class refused --all --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed.lines().count(), 1 + 5, "{printed}");
        assert!(
            printed.starts_with("DEAD LETTER ") && printed.contains("refused: port is closed"),
            "{printed}"
        );
        let (printed, result) =
            boomtool(&format!("dlq list --limit 3 --json --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed.lines().count(), 3);
        let object: Value = serde_json::from_str(printed.lines().next().unwrap()).unwrap();
        assert_eq!(object["id"], fake::dead_letter_id(1).to_string());
        assert_eq!(
            (&object["payload"], &object["failure"]["class"]),
            (&json!("dead"), &json!("refused"))
        );
        let Payload::ListDeadLettersRequest(first) = &requests.lock()[0] else { panic!() };
        assert_eq!(first.filter.as_ref().unwrap().failure_class(), proto::FailureClass::Refused);
    }

    #[tokio::test]
    async fn get_prints_dead_letter_details() {
        let (address, _) = fake_node().await;
        let id = fake::dead_letter_id(1);
        let (printed, result) = boomtool(&format!("dlq get {id} --addr {address}")).await;
        result.unwrap();
        for part in [
            &id.to_string(),
            "orders",
            "tcp://h:1",
            "\"dead\"",
            "attempts     5",
            "refused: port is closed",
        ] {
            assert!(printed.contains(part), "{part}: {printed}");
        }
        let error = boomtool(&format!("dlq get {}@5 --addr {address}", fake::task_id(1)))
            .await
            .1
            .unwrap_err();
        assert!(error.to_string().contains("was replayed or purged"), "{error}");
    }

    #[tokio::test]
    async fn replay_follows_all_pages() {
        let (address, requests) = fake_node().await;
        let (printed, result) =
            boomtool(&format!("dlq replay --all --name-prefix n --addr {address}")).await;
        result.unwrap();
        let first = format!("{}  replayed as {}", fake::dead_letter_id(1), fake::task_id(101));
        assert_eq!((printed.lines().count(), printed.lines().next()), (5, Some(first.as_str())));
        let tokens = |requests: &[Payload]| -> Vec<String> {
            requests
                .iter()
                .map(|request| match request {
                    Payload::ReplayDeadLettersRequest(request) => request.next_token.clone(),
                    other => panic!("{other:?}"),
                })
                .collect()
        };
        assert_eq!(tokens(&requests.lock()), ["", "a", "b", "c"]);

        let ids = [fake::dead_letter_id(1), fake::dead_letter_id(2)];
        let (printed, result) =
            boomtool(&format!("dlq replay {} {} --json --addr {address}", ids[0], ids[1])).await;
        assert_eq!(result.unwrap_err().to_string(), "1 of 2 dead letters were not found");
        let results: Vec<Value> = printed
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["result"].clone())
            .collect();
        assert_eq!(results, [json!("replayed"), json!("not_found")]);
    }

    #[tokio::test]
    async fn purge_all_requires_confirmation() {
        let (address, requests) = fake_node().await;
        let error = boomtool(&format!("dlq purge --all --addr {address}")).await.1.unwrap_err();
        assert_eq!(error.exit_code(), 2, "--yes should be required without a terminal: {error}");
        let id = fake::dead_letter_id(1);
        let error = boomtool(&format!("dlq purge {id} --class refused --addr {address}"))
            .await
            .1
            .unwrap_err();
        assert_eq!(error.exit_code(), 2, "{error}");
        assert!(requests.lock().is_empty(), "a usage error should not purge anything");

        let (printed, result) = boomtool(&format!("dlq purge --all --yes --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, "5 dead letters purged\n");
        let (printed, result) =
            boomtool(&format!("dlq purge {id} {id} --json --addr {address}")).await;
        assert_eq!((printed.as_str(), result.unwrap_err().exit_code()), ("{\"purged\":1}\n", 1));
    }
}
