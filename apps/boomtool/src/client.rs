//! `boomtool client`, `namespace` and `audit`: administrator commands for clients, API keys,
//! namespaces and the audit log.

use std::io::{self, BufRead};
use std::path::Path;

use serde_json::{Value, json};

use super::args::client::{
    AuditArgs, ClientAdd, ClientCommand, NamespaceCommand, RemovedTasksArg, WorkKind,
};
use super::args::millis;
use super::display::{due_text, retry_text};
use super::output::{merged, note, progress};
use super::{Context, ToolError};
use boomerang_client::{
    ApiKey, ApiKeyDetails, AuditEntry, ClientAccount, ClientError, ClientSettings, Namespace,
    TaskDisposition,
};
use boomerang_core::{ClientId, ClientNumber, Invalid, Role, RoleScope, ScopedRole};
use boomerang_model::auth as model;
use boomerang_model::times::Instant;
use boomerang_wire::convert::retry_to;
use boomerang_wire::proto::{FeedSettings, PutNamespaceRequest, Status};

/// Limits how much is read if a large file is piped in by mistake.
const PASSWORD_BYTES_MAX: u64 = 4096;

pub(super) async fn run(command: ClientCommand, context: &Context) -> Result<(), ToolError> {
    let output = &context.output;
    match command {
        ClientCommand::Add(args) => {
            let settings = settings(*args, context)?;
            let client_id = settings.client_id.to_string();
            let client = context.connect().await?;
            client.register_client(settings).await?;
            context.release(client).await;
            output.line(
                || format!("{client_id}  registered"),
                || json!({ "name": client_id, "result": "registered" }),
            )
        }
        ClientCommand::List => {
            let client = context.connect().await?;
            let entries = fetch_all_pages(async |token| client.clients(&token).await).await?;
            context.release(client).await;
            let row = |client: &ClientAccount| {
                let keys = client.api_keys.to_string();
                vec![
                    client.client_id.clone(),
                    client.roles.join(" "),
                    keys,
                    due_text(client.since_ms),
                ]
            };
            let object = |client: &ClientAccount| model::ClientAccount::from(client.clone());
            output.rows(&["CLIENT", "ROLES", "KEYS", "SINCE"], &entries, row, object)
        }
        ClientCommand::Remove { client_id, tasks } => remove(&client_id, tasks, context).await,
        ClientCommand::Key { client_id, label, valid_for } => {
            let client = context.connect().await?;
            let api_key = client.create_api_key(&client_id, &label, valid_for).await?;
            context.release(client).await;
            print_key(&api_key, json!({ "client": client_id.to_string() }), context)
        }
        ClientCommand::Keys { client_id } => {
            let client = context.connect().await?;
            let entries =
                fetch_all_pages(async |token| client.api_keys(client_id.as_ref(), &token).await)
                    .await?;
            context.release(client).await;
            let time_or = |at_ms: u64, default: &str| {
                if at_ms == 0 { default.to_owned() } else { due_text(at_ms) }
            };
            let row = |key: &ApiKeyDetails| {
                let expires = time_or(key.expires_at_ms, "never");
                let last_used = time_or(key.used_at_ms, "never");
                vec![
                    key.key_id.clone(),
                    key.client_id.clone(),
                    expires,
                    last_used,
                    key.label.clone(),
                ]
            };
            let object = |key: &ApiKeyDetails| model::ApiKey::from(key.clone());
            output.rows(&["KEY", "CLIENT", "EXPIRES", "LAST USED", "LABEL"], &entries, row, object)
        }
        ClientCommand::RotateKey { key_id, overlap, valid_for } => {
            let client = context.connect().await?;
            let api_key = client.replace_api_key(&key_id, overlap, valid_for).await?;
            context.release(client).await;
            print_key(&api_key, json!({ "replaces": key_id }), context)
        }
        ClientCommand::RevokeKey { key_id } => {
            let client = context.connect().await?;
            client.revoke_api_key(&key_id).await?;
            context.release(client).await;
            output.line(
                || format!("{key_id}  revoked"),
                || json!({ "id": key_id, "result": "revoked" }),
            )
        }
    }
}

/// Follows page tokens to the last page and returns all items.
async fn fetch_all_pages<T>(
    mut fetch_page: impl AsyncFnMut(String) -> Result<(Vec<T>, String), ClientError>,
) -> Result<Vec<T>, ClientError> {
    let (mut items, mut next_token) = fetch_page(String::new()).await?;
    while !next_token.is_empty() {
        let page_items;
        (page_items, next_token) = fetch_page(next_token).await?;
        items.extend(page_items);
    }
    Ok(items)
}

async fn remove(
    client_id: &ClientId,
    tasks: Option<RemovedTasksArg>,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let task_policy = tasks.map_or(TaskDisposition::Reject, TaskDisposition::from);
    let bar = progress("cancelling", None);
    let mut count = 0;
    let removed = loop {
        let removed = match client.deregister_client(client_id, task_policy).await {
            Err(error) if error.status() == Some(Status::Conflict) => {
                let advice = "use --tasks keep to keep delivering its tasks, or --tasks cancel to \
                              cancel them";
                return Err(ToolError::Failed(format!("{error}; {advice}")));
            }
            removed => removed?,
        };
        count += removed.tasks;
        bar.set_position(count);
        if tasks != Some(RemovedTasksArg::Cancel) || !removed.more {
            break removed;
        }
    };
    bar.finish_and_clear();
    context.release(client).await;
    let number = removed.number.to_string();
    let removal = model::ClientDeleted { tasks: count, more: removed.more };
    let at_least = if removed.more { "at least " } else { "" };
    context.output.line(
        || match tasks {
            Some(RemovedTasksArg::Keep) if count > 0 => {
                format!(
                    "{client_id}  removed; {at_least}{count} tasks remain, see 'task list \
                     --client-id {number}'"
                )
            }
            Some(RemovedTasksArg::Cancel) if count > 0 => {
                format!("{client_id}  removed, and {count} tasks cancelled")
            }
            _ => format!("{client_id}  removed"),
        },
        || {
            merged(
                removal,
                json!({ "name": client_id.to_string(), "result": "removed", "number": number }),
            )
        },
    )
}

fn print_key(api_key: &ApiKey, extra: Value, context: &Context) -> Result<(), ToolError> {
    note("save this key now: it is not stored and cannot be shown again");
    let key = model::ApiKeyCreated {
        id: api_key.key_id.clone(),
        key: api_key.key.clone(),
        expires: api_key.expires_at_ms.map(Instant),
    };
    context.output.line(|| format!("{}  {}", api_key.key_id, api_key.key), || merged(key, extra))
}

pub(super) async fn run_namespace(
    command: NamespaceCommand,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        NamespaceCommand::Add {
            name,
            note,
            history_feed,
            history_feed_max_bytes,
            no_history_feed,
        } => {
            client.put_namespace(&name, &note).await?;
            let name = name.to_string();
            if history_feed.is_some() || no_history_feed {
                let history_feed = Some(FeedSettings {
                    retention_ms: history_feed.map_or(0, millis),
                    max_bytes: history_feed_max_bytes.unwrap_or(0),
                });
                let name = name.clone();
                client
                    .call(PutNamespaceRequest { name, note, history_feed, ..Default::default() })
                    .await?;
            }
            context.release(client).await;
            context
                .output
                .line(|| format!("{name}  stored"), || json!({ "name": name, "result": "stored" }))
        }
        NamespaceCommand::Retry { name, kind, retry } => {
            // The request replaces the note and both policies, so start from the stored ones.
            let name = name.to_string();
            let stored = client.namespaces().await?.into_iter().find(|stored| stored.name == name);
            let stored = stored.ok_or_else(|| {
                ToolError::Failed(format!(
                    "namespace '{name}' not found; see 'boomtool namespace list'"
                ))
            })?;
            let mut defaults = stored.retry.unwrap_or_default();
            let (field, policy) = match kind {
                WorkKind::Callbacks => (&mut defaults.callbacks, retry.callback_retry()?),
                WorkKind::Jobs => (&mut defaults.jobs, retry.retry()?),
            };
            *field = policy.as_ref().map(retry_to);
            let note = stored.note;
            let retry = Some(defaults);
            client
                .call(PutNamespaceRequest { name: name.clone(), note, retry, ..Default::default() })
                .await?;
            context.release(client).await;
            let text = policy.as_ref().map_or("the server's default".into(), retry_text);
            let defaults = model::RetryDefaults::from_message(&defaults);
            context.output.line(
                || format!("{name}  {text}"),
                || json!({ "name": name, "retry": defaults, "result": "stored" }),
            )
        }
        NamespaceCommand::List => {
            let details = client.namespaces().await?;
            context.release(client).await;
            let row = |details: &Namespace| {
                vec![details.name.clone(), details.roles.join(" "), details.note.clone()]
            };
            let object = |details: &Namespace| model::Namespace::from(details.clone());
            context.output.rows(&["NAMESPACE", "ROLES", "NOTE"], &details, row, object)
        }
    }
}

pub(super) async fn run_audit(args: AuditArgs, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let limit = args.limit as usize;
    let mut entries = Vec::new();
    let mut token = String::new();
    loop {
        let page = client.audit(token, args.limit).await?;
        entries.extend(page.entries);
        token = page.next_token;
        if token.is_empty() || entries.len() >= limit {
            break;
        }
    }
    entries.truncate(limit);
    context.release(client).await;
    let row = |entry: &AuditEntry| {
        let times = if entry.count > 1 { format!("{} times", entry.count) } else { String::new() };
        let details = [&entry.subject, &entry.note, &times].map(String::as_str);
        let details: Vec<_> = details.into_iter().filter(|text| !text.is_empty()).collect();
        let caller = match ClientNumber(entry.client_number) {
            ClientNumber(0) => entry.client_id.clone(),
            number if number.is_registered() => format!("{} {number}", entry.client_id),
            _ => format!("{} (not registered)", entry.client_id),
        };
        vec![
            due_text(entry.at_ms),
            caller,
            entry.address.clone(),
            entry.action.clone(),
            details.join("; "),
        ]
    };
    let object = |entry: &AuditEntry| model::AuditEntry::from(entry.clone());
    context.output.rows(&["TIME", "CLIENT", "ADDRESS", "ACTION", "DETAILS"], &entries, row, object)
}

fn settings(args: ClientAdd, context: &Context) -> Result<ClientSettings, ToolError> {
    let policy = args.policy.settings()?;
    let limits = args.limits();
    let password = match args.new_password.as_str() {
        "-" => read_password(io::BufReader::new(context.open_input(Path::new("-"))?))?,
        _ => args.new_password,
    };
    if password.is_empty() {
        return Err(Invalid("--new-password: must not be empty".into()).into());
    }
    let mut roles = args.roles;
    if args.admin {
        roles.push(ScopedRole { role: Role::Admin, scope: RoleScope::AllNamespaces });
    }
    Ok(ClientSettings {
        roles,
        callback: policy.callback,
        retry: policy.retry,
        dead_letter: policy.dead_letters,
        limits,
        ..ClientSettings::new(args.client_id, password)
    })
}

/// Reads the first line, without its line ending.
pub(super) fn read_password(input: impl BufRead) -> Result<String, ToolError> {
    let mut line = String::new();
    input
        .take(PASSWORD_BYTES_MAX)
        .read_line(&mut line)
        .map_err(|source| ToolError::file(Path::new("-"), source))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::tests::boomtool;
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, boomerang_envelope::Payload};

    #[tokio::test]
    async fn client_add_key_revoke_and_remove() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        fake.serve(|request| match request {
            Payload::ClientRegistration(request) => {
                assert_eq!(
                    (request.client_id.as_str(), request.password.as_str()),
                    ("orders", "pw")
                );
                assert!(request.dlq.is_none() && request.retry.is_none());
                assert_eq!(request.roles, ["viewer@shop", "admin@*"]);
                assert_eq!(request.callback.unwrap().endpoint, "h:1");
                let limits = request.limits.unwrap();
                assert_eq!(
                    (limits.delay_max_ms, limits.payload_bytes_max),
                    (7 * 24 * 3_600_000, 4096)
                );
                Payload::ClientRegistrationResponse(Default::default())
            }
            Payload::CreateApiKeyRequest(request) => {
                Payload::CreateApiKeyResponse(proto::CreateApiKeyResponse {
                    key_id: request.label,
                    key: "secret".into(),
                    ..Default::default()
                })
            }
            Payload::RevokeApiKeyRequest(_) => Payload::RevokeApiKeyResponse(Default::default()),
            Payload::ClientDeregistration(_) => {
                fake::rejection(Status::Unauthorized, "needs an administrator")
            }
            other => panic!("{other:?}"),
        });
        let run = async |line: &str| boomtool(&format!("{line} --addr {address}")).await;
        let (printed, result) = run("client add orders --new-password pw --role viewer@shop \
                                     --admin --callback tcp://h:1 --delay-max 7d --payload-max \
                                     4KiB")
        .await;
        result.unwrap();
        assert_eq!(printed, "orders  registered\n");
        assert_eq!(run("client key orders --label ci").await.0, "ci  secret\n");
        let printed = run("client key orders --label ci --json").await.0;
        let object: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(object, json!({ "client": "orders", "id": "ci", "key": "secret" }));
        assert_eq!(run("client revoke-key ci").await.0, "ci  revoked\n");
        let (printed, result) = run("client remove orders").await;
        let error = result.unwrap_err();
        assert_eq!((printed.as_str(), error.exit_code()), ("", 1));
        assert!(error.hint().unwrap().contains("BOOMERANG_PASSWORD"));
    }

    #[tokio::test]
    async fn namespace_retry_keeps_the_note_and_the_other_policy() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let callbacks = Some(proto::RetryPolicy { max_attempts: 9, ..Default::default() });
        fake.serve(move |request| match request {
            Payload::PutNamespaceRequest(request) => {
                let retry = request.retry.unwrap();
                assert_eq!((request.note.as_str(), retry.callbacks), ("orders", callbacks));
                assert_eq!(retry.jobs.unwrap().max_attempts, 1);
                Payload::PutNamespaceResponse(Default::default())
            }
            _ => {
                let retry = Some(proto::RetryDefaults { callbacks, jobs: None });
                let name = "shop".to_owned();
                let note = "orders".to_owned();
                let namespaces = vec![Namespace { name, note, retry, ..Default::default() }];
                Payload::ListNamespacesResponse(proto::ListNamespacesResponse {
                    namespaces,
                    ..Default::default()
                })
            }
        });
        let line = format!("namespace retry shop jobs --attempts 1 --addr {address}");
        assert_eq!(boomtool(&line).await.0, "shop  one attempt\n");
    }

    #[tokio::test]
    async fn namespace_add_sets_the_history_feed() {
        for (flags, retention_ms, max_bytes) in [
            ("--history-feed 1h --history-feed-max-bytes 1MiB", 3_600_000, 1 << 20),
            ("--no-history-feed", 0, 0),
        ] {
            let fake = FakeNode::start().await;
            let address = fake.address();
            let (sender, received) = std::sync::mpsc::channel();
            fake.serve(move |request| {
                if let Payload::PutNamespaceRequest(request) = request {
                    sender.send(request.history_feed).unwrap();
                }
                Payload::PutNamespaceResponse(Default::default())
            });
            let line = format!("namespace add shop {flags} --addr {address}");
            assert_eq!(boomtool(&line).await.0, "shop  stored\n");
            let settings: Vec<FeedSettings> = received.try_iter().flatten().collect();
            assert_eq!(settings, [FeedSettings { retention_ms, max_bytes }], "{flags}");
        }
    }

    #[test]
    fn password_is_first_line_of_input() {
        assert_eq!(read_password(&b"pw one\r\nrest"[..]).unwrap(), "pw one");
        assert_eq!(read_password(&b""[..]).unwrap(), "");
    }

    #[tokio::test]
    async fn empty_password_is_rejected() {
        let outcome = boomtool("client add orders --new-password= --addr 127.0.0.1:1").await;
        assert_eq!(outcome.1.unwrap_err().exit_code(), 2);
    }
}
