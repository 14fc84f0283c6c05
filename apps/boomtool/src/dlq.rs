//! `boomtool dlq`: list, get, replay, purge.

use data_encoding::BASE64;
use serde_json::json;

use super::args::dlq::{DlqCommand, DlqSelection, FilterArgs, Replay};
use super::bulk::{self, ItemResult};
use super::display::{DEAD_LETTER_TITLES, dead_letter_row, optional};
use super::{Context, ToolError, payload};
use boomerang_client::api::DeadLetterReplay;
use boomerang_client::{Client, ClientError, found};
use boomerang_core::Invalid;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;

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
        DlqCommand::Purge(selection) => {
            let purge_one = async |id: &str| {
                client.delete_dead_letter(id).await?;
                Ok(ItemResult::success("purged", "purged", json!({})))
            };
            change(&client, selection, Action::Purge, purge_one, context).await
        }
    }
}

async fn replay(client: &Client, args: Replay, context: &Context) -> Result<(), ToolError> {
    let Replay { payload, file, selection } = args;
    let payload = payload::read_bytes(payload.as_deref(), file.as_deref(), context)?;
    if payload.is_some() && selection.ids.len() != 1 {
        return Err(Invalid::without_field("--payload and --file require exactly one ID").into());
    }
    let payload_base64 = payload.map(|payload| BASE64.encode(&payload));
    let replay_one = async |id: &str| {
        let replay = DeadLetterReplay { payload: None, payload_base64: payload_base64.clone() };
        let replayed = client.replay_dead_letter(id, replay).await?;
        let item = optional(replayed.task.as_ref().or(replayed.job.as_ref()));
        Ok(ItemResult::success("replayed", format!("replayed as {item}"), replayed))
    };
    change(client, selection, Action::Replay, replay_one, context).await
}

/// Starts a bulk change for a filter, or else calls `change_one` for each ID.
async fn change(
    client: &Client,
    DlqSelection { ids, bulk: args, filter }: DlqSelection,
    action: Action,
    change_one: impl AsyncFn(&str) -> Result<ItemResult, ClientError>,
    context: &Context,
) -> Result<(), ToolError> {
    if args.selects_by_filter(!ids.is_empty(), filter != FilterArgs::default())? {
        let filter = Filter::DeadLetters(filter.into_filter().into_list_request()?);
        return bulk::change_matching(client, action, filter, args, context).await;
    }
    bulk::change_each(&ids, "dead letters", action, change_one, context).await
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
    /// empty. A replay or deletion finds only the first one, and a bulk change ends at once.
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
        let is_first = |id: &str| id == fake::dead_letter_id(1).to_string();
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
                Payload::ReplayDeadLetterRequest(request) if is_first(&request.dead_letter_id) => {
                    let task_id = fake::task_id(101).to_string();
                    proto::ReplayDeadLetterResponse { task_id, ..Default::default() }.into()
                }
                Payload::DeleteDeadLetterRequest(request) if is_first(&request.dead_letter_id) => {
                    proto::DeleteDeadLetterResponse::default().into()
                }
                Payload::ReplayDeadLetterRequest(_) | Payload::DeleteDeadLetterRequest(_) => {
                    fake::rejection(Status::NotFound, "not found")
                }
                Payload::StartBulkChangeRequest(request) => {
                    let change = Some(proto::BulkChange {
                        state: proto::bulk_change::State::Done.into(),
                        dry_run: request.dry_run,
                        found: 5,
                        done: 5,
                        ..Default::default()
                    });
                    proto::StartBulkChangeResponse { change, ..Default::default() }.into()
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
    async fn replay_by_filter_starts_a_bulk_change() {
        let (address, requests) = fake_node().await;
        for (flags, expected) in [
            ("--name-prefix n", "5 of 5 dead letters replayed\n"),
            ("--name-prefix n --dry-run", "5 dead letters would be replayed\n"),
        ] {
            let (printed, result) = boomtool(&format!("dlq replay {flags} --addr {address}")).await;
            result.unwrap();
            assert_eq!(printed, expected);
        }
        let Payload::StartBulkChangeRequest(request) = &requests.lock()[0] else { panic!() };
        let Some(Filter::DeadLetters(list)) = &request.filter else { panic!("{request:?}") };
        assert_eq!(request.action(), Action::Replay);
        assert_eq!(list.filter.as_ref().unwrap().name_prefix, "n");
    }

    #[tokio::test]
    async fn replay_by_id_reports_each_result() {
        let (address, _) = fake_node().await;
        let ids = [fake::dead_letter_id(1), fake::dead_letter_id(2)];
        let (printed, result) =
            boomtool(&format!("dlq replay {} {} --json --addr {address}", ids[0], ids[1])).await;
        assert_eq!(result.unwrap_err().to_string(), "1 of 2 dead letters were not replayed");
        let results: Vec<Value> = printed
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap()["result"].clone())
            .collect();
        assert_eq!(results, [json!("replayed"), json!("not_found")]);
    }

    #[tokio::test]
    async fn replay_sends_payload_for_one_id() {
        let (address, requests) = fake_node().await;
        let id = fake::dead_letter_id(1);
        let (_, result) =
            boomtool(&format!("dlq replay {id} {id} --payload new --addr {address}")).await;
        assert_eq!(result.unwrap_err().exit_code(), 2);
        let (printed, result) =
            boomtool(&format!("dlq replay {id} --payload new --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, format!("{id}  replayed as {}\n", fake::task_id(101)));
        let Payload::ReplayDeadLetterRequest(request) = &requests.lock()[0] else { panic!() };
        assert_eq!(request.payload.as_deref(), Some(&b"new"[..]));
    }

    #[tokio::test]
    async fn purge_all_requires_confirmation() {
        let (address, requests) = fake_node().await;
        let error = boomtool(&format!("dlq purge --all --addr {address}")).await.1.unwrap_err();
        assert_eq!(error.exit_code(), 2, "--yes should be required without a terminal: {error}");
        let id = fake::dead_letter_id(1);
        for flags in ["--class refused", "--all"] {
            let (_, result) = boomtool(&format!("dlq purge {id} {flags} --addr {address}")).await;
            assert_eq!(result.unwrap_err().exit_code(), 2, "{flags}");
        }
        assert!(requests.lock().is_empty(), "a usage error should not purge anything");

        let (printed, result) = boomtool(&format!("dlq purge --all --yes --addr {address}")).await;
        result.unwrap();
        assert_eq!(printed, "5 of 5 dead letters purged\n");
        let missing = fake::dead_letter_id(2);
        let (printed, result) =
            boomtool(&format!("dlq purge {id} {missing} --addr {address}")).await;
        assert_eq!(printed, format!("{id}  purged\n{missing}  not found\n"));
        assert_eq!(result.unwrap_err().exit_code(), 1);
    }
}
