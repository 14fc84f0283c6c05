//! `boomtool dlq`: list, get, replay, purge.

use data_encoding::BASE64;
use serde_json::json;

use super::args::dlq::{DlqCommand, DlqSelection, FilterArgs, Replay};
use super::display::{DEAD_LETTER_TITLES, dead_letter_row};
use super::output::{merged, note, progress};
use super::{Context, ToolError, payload};
use boomerang_client::api::{DeadLetterReplay, DeadLetterSelection};
use boomerang_client::{Client, found};

pub(super) async fn run(command: DlqCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        DlqCommand::List { length, filter } => {
            let listing = client.list_dead_letters(filter.into_filter());
            output.list(DEAD_LETTER_TITLES, listing, length.items_max(), dead_letter_row).await
        }
        DlqCommand::Get { id } => match found(client.get_dead_letter(&id).await)? {
            Some(dead_letter) => output.details(&dead_letter),
            None => Err(ToolError::Failed(format!(
                "dead letter {id} not found: it never existed, was replayed or purged, or belongs \
                 to another client"
            ))),
        },
        DlqCommand::Replay(args) => replay(&client, args, context).await,
        DlqCommand::Purge { selection, yes } => purge(&client, selection, yes, context).await,
    }
}

async fn replay(client: &Client, args: Replay, context: &Context) -> Result<(), ToolError> {
    let Replay { dry_run, payload, file, selection } = args;
    let payload = payload::read_bytes(payload.as_deref(), file.as_deref(), context)?;
    let verb = if dry_run { "would be replayed" } else { "replayed" };
    let bar = progress("replaying", id_count(&selection));
    let mut count = 0;
    let mut rejected = 0;
    for DeadLetterSelection { ids, filter, all } in selection.batches()? {
        let mut listing = client.replay_dead_letters_lazily(DeadLetterReplay {
            ids,
            filter,
            all,
            dry_run: Some(dry_run),
            payload: None,
            payload_base64: payload.as_ref().map(|payload| BASE64.encode(payload)),
        })?;
        while let Some(replayed) = listing.next().await? {
            let item = replayed.task.as_ref().or(replayed.job.as_ref());
            let (result, text) = match (item, &replayed.error) {
                (Some(item), _) => ("replayed", format!("replayed as {item}")),
                (None, Some(error)) => ("rejected", format!("not replayed: {error}")),
                (None, None) if dry_run => ("found", verb.to_owned()),
                (None, None) => ("not_found", "not found".to_owned()),
            };
            count += u64::from(item.is_some() || dry_run);
            rejected += u64::from(replayed.error.is_some());
            let text = format!("{}  {text}", replayed.id);
            let object = merged(replayed, json!({ "result": result }));
            bar.suspend(|| context.output.print(text, object))?;
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    note(&format!("{count} dead letters {verb}"));
    if rejected > 0 {
        return Err(ToolError::Failed(format!("{rejected} dead letters could not be replayed")));
    }
    check_all_found(&selection, count)
}

async fn purge(
    client: &Client,
    selection: DlqSelection,
    yes: bool,
    context: &Context,
) -> Result<(), ToolError> {
    let batches = selection.batches()?;
    if selection.ids.is_empty() && !yes {
        let is_unfiltered = selection.filter == FilterArgs::default();
        let scope = if is_unfiltered { "" } else { " that match the filters" };
        let warning = format!("all dead letters{scope} will be permanently deleted");
        context.confirm("a purge by filter", &warning)?;
    }
    let bar = progress("purging", id_count(&selection));
    let mut purged = 0;
    for batch in batches {
        purged += client.purge_dead_letters(batch).await?;
        bar.set_position(purged);
    }
    bar.finish_and_clear();
    context.output.print(format!("{purged} dead letters purged"), json!({ "purged": purged }))?;
    check_all_found(&selection, purged)
}

/// The number of IDs given, or `None` for a filter.
fn id_count(selection: &DlqSelection) -> Option<u64> {
    Some(selection.ids.len() as u64).filter(|count| *count > 0)
}

fn check_all_found(selection: &DlqSelection, count: u64) -> Result<(), ToolError> {
    match id_count(selection) {
        Some(total) if count < total => Err(ToolError::Failed(format!(
            "{} of {total} dead letters were not found",
            total - count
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
                        task_id: if request.dry_run || (by_id && n > 1) {
                            String::new()
                        } else {
                            fake::task_id(n + 100).to_string()
                        },
                        ..Default::default()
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
            "\nattempts    5\n",
            "port is closed",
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
    async fn replay_sends_dry_run_and_payload() {
        let (address, requests) = fake_node().await;
        let id = fake::dead_letter_id(1);
        let (printed, result) =
            boomtool(&format!("dlq replay {id} --dry-run --payload new --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, format!("{id}  would be replayed\n"));
        let Payload::ReplayDeadLettersRequest(request) = &requests.lock()[0] else { panic!() };
        assert_eq!((request.dry_run, request.payload.as_deref()), (true, Some(&b"new"[..])));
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
