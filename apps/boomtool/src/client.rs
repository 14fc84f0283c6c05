//! `boomtool client`, `namespace` and `audit`: administrator commands for clients, API keys,
//! namespaces and the audit log.

use std::io::{self, BufRead};
use std::path::Path;

use serde_json::{Value, json};

use super::args::client::{
    AuditArgs, ClientAdd, ClientCommand, NamespaceCommand, RemovedTasksArg, WorkKind,
};
use super::display::{due_text, join, non_empty, retry_text, row};
use super::output::{merged, note};
use super::{Context, ToolError, erasure};
use boomerang_cli::Progress;
use boomerang_client::Code;
use boomerang_client::api::{Span, Timestamp};
use boomerang_core::{ClientNumber, Invalid};
use boomerang_model::{
    ApiKey, ApiKeyCreated, AuditEntry, ClientAccount, ClientDeleted, ClientLimits, ClientSettings,
    Namespace, NewApiKey, NewNamespace,
};
use boomerang_wire::proto::{self, client_deregistration_request::Tasks};

/// Limits how much is read if a large file is piped in by mistake.
const PASSWORD_BYTES_MAX: u64 = 4096;

pub(super) async fn run(command: ClientCommand, context: &Context) -> Result<(), ToolError> {
    let output = &context.output;
    match command {
        ClientCommand::Add(args) => {
            let name = args.client_id.clone();
            let mut request = settings(*args)?.into_message()?;
            request.client_id = name.clone();
            context.connect().await?.call(request).await?;
            output.done("name", &name, "registered")
        }
        ClientCommand::List => {
            let clients = context.connect().await?.listing(
                |limit, next_token| proto::ListClientsRequest { limit, next_token },
                |page| {
                    (page.clients.into_iter().map(ClientAccount::from).collect(), page.next_token)
                },
            );
            output.rows(&["CLIENT", "ROLES", "KEYS", "SINCE"], &clients.all().await?, |client| {
                row![client.name, client.roles.join(" "), client.api_keys, due_text(client.since.0)]
            })
        }
        ClientCommand::Remove { client_id, tasks } => remove(client_id, tasks, context).await,
        ClientCommand::Key { client_id, label, valid_for } => {
            let extra = json!({ "client": client_id });
            let client = Some(client_id);
            let key = NewApiKey { client, label: Some(label), valid_for, ..Default::default() };
            create_key(key, extra, context).await
        }
        ClientCommand::Keys { client_id } => {
            let keys = context.connect().await?.listing(
                move |limit, next_token| {
                    let client_id = client_id.clone().unwrap_or_default();
                    proto::ListApiKeysRequest { client_id, limit, next_token }
                },
                |page| (page.keys.into_iter().map(ApiKey::from).collect(), page.next_token),
            );
            let or_never = |at: Option<Timestamp>| at.map_or("never".into(), |at| at.to_string());
            let titles = ["KEY", "CLIENT", "EXPIRES", "LAST USED", "LABEL"];
            output.rows(&titles, &keys.all().await?, |key| {
                row![key.id, key.client, or_never(key.expires), or_never(key.used), key.label]
            })
        }
        ClientCommand::RotateKey { key_id, overlap, valid_for } => {
            let extra = json!({ "replaces": key_id });
            let replaces = Some(key_id);
            let key =
                NewApiKey { replaces, overlap: Some(overlap), valid_for, ..Default::default() };
            create_key(key, extra, context).await
        }
        ClientCommand::RevokeKey { key_id } => {
            let request = proto::RevokeApiKeyRequest { key_id: key_id.clone() };
            context.connect().await?.call(request).await?;
            output.done("id", &key_id, "revoked")
        }
    }
}

async fn remove(
    name: String,
    tasks: Option<RemovedTasksArg>,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let tasks = match tasks {
        None => Tasks::Reject,
        Some(RemovedTasksArg::Keep) => Tasks::Keep,
        Some(RemovedTasksArg::Cancel) => Tasks::Cancel,
    };
    let request =
        proto::ClientDeregistrationRequest { client_id: name.clone(), tasks: tasks.into() };
    let progress = Progress::new("cancelling");
    let mut count = 0;
    // One request cancels only some of the tasks, so repeat it while there are more.
    let removed = loop {
        let removed = match client.call(request.clone()).await {
            Err(error) if error.code() == Some(Code::Conflict) => {
                let advice = "use --tasks keep to keep delivering its tasks, or --tasks cancel to \
                              cancel them";
                return Err(ToolError::Failed(format!("{error}; {advice}")));
            }
            removed => removed?,
        };
        count += removed.tasks;
        progress.count(count, None, "tasks");
        if tasks != Tasks::Cancel || !removed.more {
            break removed;
        }
    };
    drop(progress);
    let number = ClientNumber(removed.client_number).to_string();
    let at_least = if removed.more { "at least " } else { "" };
    let text = match tasks {
        Tasks::Keep if count > 0 => format!(
            "{name}  removed; {at_least}{count} tasks remain, see 'task list --client-id {number}'"
        ),
        Tasks::Cancel if count > 0 => format!("{name}  removed, and {count} tasks cancelled"),
        _ => format!("{name}  removed"),
    };
    let extra = json!({ "name": name, "result": "removed", "number": number });
    context.output.print(text, merged(ClientDeleted { tasks: count, more: removed.more }, extra))
}

async fn create_key(key: NewApiKey, extra: Value, context: &Context) -> Result<(), ToolError> {
    let created = context.connect().await?.call(key.into_message()).await?;
    note("save this key now: it is not stored and cannot be shown again");
    let key = ApiKeyCreated::from(created);
    context.output.print(format!("{}  {}", key.id, key.key), merged(key, extra))
}

pub(super) async fn run_namespace(
    command: NamespaceCommand,
    context: &Context,
) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    let list = async || {
        let response = client.call(proto::ListNamespacesRequest {}).await;
        response.map(|list| Vec::from_iter(list.namespaces.into_iter().map(Namespace::from)))
    };
    let find = async |name: &str| {
        list().await?.into_iter().find(|stored| stored.name == name).ok_or_else(|| {
            ToolError::Failed(format!(
                "namespace '{name}' not found; see 'boomtool namespace list'"
            ))
        })
    };
    let set_suspended = async |name: String, suspended, result| {
        find(&name).await?;
        let suspended = Some(suspended);
        let request =
            proto::PutNamespaceRequest { name: name.clone(), suspended, ..Default::default() };
        client.call(request).await?;
        output.done("name", &name, result)
    };
    match command {
        NamespaceCommand::Suspend { name } => set_suspended(name, true, "suspended").await,
        NamespaceCommand::Resume { name } => set_suspended(name, false, "resumed").await,
        NamespaceCommand::Erase(args) => erasure::erase(args, &client, context).await,
        NamespaceCommand::Erasures => erasure::list(&client, context).await,
        NamespaceCommand::Add {
            name,
            note,
            history_feed,
            history_feed_max_bytes,
            no_history_feed,
        } => {
            let history_feed =
                (history_feed.is_some() || no_history_feed).then(|| proto::FeedSettings {
                    retention_ms: history_feed.map_or(0, |Span(ms)| ms),
                    max_bytes: history_feed_max_bytes.unwrap_or(0),
                });
            let request = proto::PutNamespaceRequest {
                name: name.clone(),
                note,
                history_feed,
                ..Default::default()
            };
            client.call(request).await?;
            output.done("name", &name, "stored")
        }
        NamespaceCommand::Allow { name, networks, .. } => {
            // The request would create a namespace that does not exist.
            find(&name).await?;
            let request = proto::PutNamespaceRequest {
                name: name.clone(),
                callback_allow: Some(proto::put_namespace_request::Networks { values: networks }),
                ..Default::default()
            };
            client.call(request).await?;
            output.done("name", &name, "stored")
        }
        NamespaceCommand::Retry { name, kind, retry } => {
            // The request replaces the note and both policies, so start from the stored ones.
            let Namespace { note, retry: mut defaults, .. } = find(&name).await?;
            let policy = retry.policy()?;
            let text = policy.as_ref().map_or("the server's default".into(), retry_text);
            match kind {
                WorkKind::Callbacks => defaults.callbacks = policy,
                WorkKind::Jobs => defaults.jobs = policy,
            }
            let object = json!({ "name": name, "retry": defaults, "result": "stored" });
            let namespace = NewNamespace { note, retry: Some(defaults), ..Default::default() };
            let request = namespace.into_message()?;
            client.call(proto::PutNamespaceRequest { name: name.clone(), ..request }).await?;
            output.print(format!("{name}  {text}"), object)
        }
        NamespaceCommand::List => {
            output.rows(&["NAMESPACE", "ROLES", "NETWORKS", "NOTE"], &list().await?, |namespace| {
                let networks = namespace.callback_allow.join(" ");
                let state = if namespace.suspended { " (suspended)" } else { "" };
                row![
                    format!("{}{state}", namespace.name),
                    namespace.roles.join(" "),
                    networks,
                    namespace.note
                ]
            })
        }
    }
}

pub(super) async fn run_audit(args: AuditArgs, context: &Context) -> Result<(), ToolError> {
    let mut listing = context.connect().await?.listing(
        |limit, next_token| proto::ListAuditRequest { limit, next_token },
        |page| (page.entries, page.next_token),
    );
    let entries = listing.take(args.limit as usize).await?;
    let titles = ["TIME", "CLIENT", "ADDRESS", "ACTION", "DETAILS"];
    let objects = entries.iter().cloned().map(AuditEntry::from);
    context.output.page(&titles, true, entries.iter().map(audit_row), objects)
}

fn audit_row(entry: &proto::AuditEntry) -> Vec<String> {
    let times = if entry.count > 1 { format!("{} times", entry.count) } else { String::new() };
    let details = join([&entry.subject, &entry.note, &times].map(|text| non_empty(text)), "; ");
    let caller = match ClientNumber(entry.client_number) {
        ClientNumber(0) => entry.client_id.clone(),
        number if number.is_registered() => format!("{} {number}", entry.client_id),
        _ => format!("{} (not registered)", entry.client_id),
    };
    row![due_text(entry.at_ms), caller, entry.address, entry.action, details]
}

fn settings(args: ClientAdd) -> Result<ClientSettings, ToolError> {
    let password = match args.new_password.as_str() {
        "-" => read_password(io::stdin().lock())?,
        _ => args.new_password,
    };
    if password.is_empty() {
        return Err(Invalid::new("--new-password", "must not be empty").into());
    }
    let mut roles = args.roles;
    roles.extend(args.admin.then(|| "admin@*".to_owned()));
    Ok(ClientSettings {
        password,
        roles,
        limits: ClientLimits {
            delay_max: args.delay_max,
            payload_bytes_max: args.payload_max,
            interval_min: args.interval_min,
        },
        callback: args.policy.callback.into_callback()?,
        retry: args.policy.retry.policy()?,
        dead_letters: args.policy.dead_letters,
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
    use boomerang_wire::proto::{FeedSettings, Namespace, Status, boomerang_envelope::Payload};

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
