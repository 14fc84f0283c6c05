//! `boomtool backup`: creates, lists and verifies backups.

use std::path::Path;
use std::time::Duration;

use boomerang_backup::{
    Backup, BackupError, Entry, Kind, PublicKeys, Repository, Source, SourceError, State, Summary,
    format_size,
};
use boomerang_cli::Progress;
use boomerang_client::{Client, ClientError, Options};
use boomerang_core::Invalid;
use boomerang_core::time_format::format_instant;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{BackupRequest, BackupResponse};
use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::args::backup::{BackupCommand, BackupUrl};
use super::display::{non_empty, row};
use super::output::{merged, note};
use super::{Context, ToolError, interrupted};

/// Lower bound for `--request-timeout`, because a snapshot involves every shard.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(60);

pub(super) async fn run(command: BackupCommand, context: &Context) -> Result<(), ToolError> {
    let open_url = |args: BackupUrl| open("URL", &args.url.or(args.from).unwrap_or_default());
    match command {
        BackupCommand::Create { to, keep, encrypt_to } => {
            let keys = PublicKeys::parse(&encrypt_to)
                .map_err(|error| Invalid::new("--encrypt-to", error))?;
            create(&open("--to", &to)?, keep, &keys, context).await
        }
        BackupCommand::List(args) => list(&open_url(args)?, context).await,
        BackupCommand::Verify { url, private_key_file } => {
            verify(&open_url(url)?, private_key_file.as_deref(), context).await
        }
    }
}

fn open(argument: &str, url: &str) -> Result<Repository, ToolError> {
    Repository::open(url).map_err(|error| Invalid::new(argument, error).into())
}

impl From<BackupError> for ToolError {
    fn from(error: BackupError) -> Self {
        match &error {
            // Keep a rejection's code and hint.
            BackupError::Source(source) => match source.downcast_ref::<ClientError>() {
                Some(rejection) => ToolError::Client(rejection.clone()),
                None => ToolError::Failed(error.to_string()),
            },
            _ => ToolError::Failed(error.to_string()),
        }
    }
}

/// A client that has only one node's address, so that it reconnects to the node with the snapshot.
struct SnapshotNode(Client);

impl SnapshotNode {
    /// Connects to the first node in `--addr` that is reachable.
    async fn connect(context: &Context) -> Result<Self, ToolError> {
        let mut options = context.global.options()?;
        options.request_timeout = options.request_timeout.max(REQUEST_TIMEOUT_MIN);
        let mut result = Err(ClientError::Closed);
        for address in &options.addresses {
            let one_node = Options { addresses: vec![address.clone()], ..options.clone() };
            result = Box::pin(Client::connect(one_node)).await;
            if matches!(result, Ok(_) | Err(ClientError::Server { code: Code::Unauthorized, .. })) {
                break;
            }
        }
        Ok(Self(result?))
    }
}

impl Source for SnapshotNode {
    fn step(&self, request: BackupRequest) -> BoxFuture<'_, Result<BackupResponse, SourceError>> {
        Box::pin(async move { self.0.call_unrouted(request).await.map_err(source_error) })
    }
}

fn source_error(error: ClientError) -> SourceError {
    let transient = |text: String| SourceError { error: text.into(), is_transient: true };
    // The client's own messages for these errors are about create requests.
    match &error {
        ClientError::Timeout { after } => transient(format!("no response within {after:?}")),
        ClientError::ConnectionLost { address, reason } => {
            transient(format!("the connection to {address} was lost: {reason}"))
        }
        _ => {
            let is_transient = matches!(error, ClientError::Connect { .. })
                || error.code().is_some_and(Code::is_transient);
            SourceError { error: Box::new(error), is_transient }
        }
    }
}

/// Shows a backup's progress until the returned function is dropped.
fn reporter(action: &str) -> impl Fn(boomerang_backup::Progress) + Sync + use<> {
    let line = Progress::new(action);
    move |backup| line.update(backup.done, Some(backup.total), format_size(backup.bytes))
}

async fn create(
    repository: &Repository,
    keep: Option<u16>,
    encrypt_to: &PublicKeys,
    context: &Context,
) -> Result<(), ToolError> {
    let node = SnapshotNode::connect(context).await?;
    let report = reporter("backing up");
    let creating =
        repository.create(&node, Kind::Manual, encrypt_to, &report, Box::pin(interrupted()));
    let created = Box::pin(creating).await;
    drop(report);
    node.0.disconnect();
    let backup = created?;
    print_backup(&backup, "created", context)?;
    let Some(keep) = keep else { return Ok(()) };
    // `interrupted` has replaced the default signal handlers.
    let pruning = repository.prune(&backup, keep.into());
    let pruned = tokio::select! {
        pruned = pruning => pruned.map_err(|error| error.to_string()),
        () = interrupted() => Err("interrupted".to_owned()),
    };
    let deleted = pruned.map_err(|error| {
        ToolError::Failed(format!("the backup is complete, but --keep failed: {error}"))
    })?;
    for url in deleted {
        note(&format!("deleted {url}"));
    }
    Ok(())
}

async fn verify(
    repository: &Repository,
    key_file: Option<&Path>,
    context: &Context,
) -> Result<(), ToolError> {
    let mut backup = repository.find().await?;
    if key_file.is_some() {
        if !backup.manifest.is_encrypted() {
            return Err(ToolError::Failed(format!("backup {} is not encrypted", backup.url())));
        }
        backup.unlock(key_file)?;
    }
    warn_of_future_backups(repository).await;
    let report = reporter("verifying");
    let verified = backup.verify(&report).await;
    drop(report);
    verified?;
    if backup.is_locked() {
        note("the backup is encrypted; to check its rows as well, pass --private-key-file");
    }
    print_backup(
        &backup,
        if backup.is_locked() { "checksums verified" } else { "verified" },
        context,
    )
}

fn print_backup(backup: &Backup, result: &str, context: &Context) -> Result<(), ToolError> {
    let url = backup.url();
    let summary = backup.manifest.summary();
    if let Some(key) = non_empty(&summary.secrets_key) {
        note(&format!(
            "restoring needs the --secrets-key-file key with fingerprint {key}, which is not in \
             the backup"
        ));
    }
    let encrypted = if backup.manifest.is_encrypted() { "  encrypted" } else { "" };
    context.output.line(
        || {
            format!(
                "{url}  {result}  {}  {}{encrypted}",
                summary.contents,
                format_size(summary.bytes)
            )
        },
        || merged(summary_object(&summary), json!({ "url": url, "result": result })),
    )
}

fn summary_object(summary: &Summary) -> Value {
    let object = json!({
        "taken": format_instant(summary.taken_ms),
        "cluster": summary.cluster,
        "origin": summary.origin,
        "secrets_key": non_empty(&summary.secrets_key),
        "encrypted_to": summary.encrypted_to,
        "rows": summary.rows,
        "bytes": summary.bytes,
    });
    json!(merged(summary.contents, object))
}

async fn list(repository: &Repository, context: &Context) -> Result<(), ToolError> {
    let entries = repository.list().await?;
    let header = [
        "STATE",
        "CLUSTER",
        "ORIGIN",
        "TASKS",
        "JOBS",
        "SCHEDULES",
        "RUNS",
        "SIZE",
        "ENCRYPTED",
        "URL",
    ];
    context.output.page(
        &header,
        true,
        entries.iter().map(entry_row),
        entries.iter().map(entry_object),
    )?;
    for entry in &entries {
        if let State::Unreadable(reason) = &entry.state {
            note(&format!("{} is unreadable: {reason}", entry.id));
        }
    }
    warn_of_future_backups(repository).await;
    Ok(())
}

async fn warn_of_future_backups(repository: &Repository) {
    if let Some(warning) = repository.future_backups_warning().await {
        note(&format!("warning: {warning}"));
    }
}

fn state_name(state: &State) -> &'static str {
    match state {
        State::Complete(_) => "complete",
        State::Incomplete => "incomplete",
        State::Unreadable(_) => "unreadable",
    }
}

fn entry_row(entry: &Entry) -> Vec<String> {
    let details = match &entry.state {
        State::Complete(Summary { cluster, origin, contents, bytes, encrypted_to, .. }) => row![
            cluster,
            origin,
            contents.tasks,
            contents.jobs,
            contents.schedules,
            contents.runs,
            format_size(*bytes),
            if encrypted_to.is_empty() { "no" } else { "yes" },
        ],
        State::Incomplete | State::Unreadable(_) => vec!["-".to_owned(); 8],
    };
    [row![state_name(&entry.state)], details, row![entry.url]].concat()
}

fn entry_object(entry: &Entry) -> Value {
    let taken = format_instant(entry.taken_ms);
    let mut object = match &entry.state {
        State::Complete(summary) => summary_object(summary),
        State::Incomplete => json!({ "taken": taken }),
        State::Unreadable(reason) => json!({ "taken": taken, "error": reason }),
    };
    object["url"] = json!(entry.url);
    object["state"] = json!(state_name(&entry.state));
    object
}

#[cfg(test)]
mod tests {
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::backup_request::Step;
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{BackupPage, BackupShard, BackupSnapshot};

    use super::*;
    use crate::tests::boomtool;

    fn response(request: Option<Payload>) -> Payload {
        let Some(Payload::BackupRequest(BackupRequest { step: Some(step) })) = request else {
            panic!("expected a backup request, got {request:?}")
        };
        let mut response = BackupResponse::default();
        match step {
            Step::Begin(_) => {
                let shard = |group| BackupShard { group, tasks: 1, runs: 2, ..Default::default() };
                response.snapshot = Some(BackupSnapshot {
                    taken_ms: 1_896_076_800_000,
                    cluster: "prod".into(),
                    origin: "0123".into(),
                    initial_shards: 1,
                    shards: vec![shard(0), shard(1)],
                    ..Default::default()
                });
            }
            Step::Read(_) => {
                let row: Vec<u8> = vec![0, 0, 0, 1, b'k', 0, 0, 0, 1, b'v'];
                response.page = Some(BackupPage {
                    rows: row.into(),
                    jobs: 3,
                    schedules: 4,
                    ..Default::default()
                });
            }
            Step::End(_) => {}
        }
        Payload::BackupResponse(response)
    }

    #[tokio::test]
    async fn backup_survives_a_lost_connection_and_is_listed_and_verified() {
        let node = FakeNode::start().await;
        let temp = tempfile::tempdir().unwrap();
        let addresses = format!("{},{}", fake::dead_address(), node.address());
        tokio::spawn(async move {
            // The first connection breaks instead of responding to the first read.
            for responses in [1, usize::MAX] {
                let mut peer = node.accept().await;
                peer.accept_handshake("session", 0).await;
                for _ in 0..responses {
                    let Some(request) = peer.next().await else { return };
                    peer.send(request.request_id, response(request.payload)).await;
                }
                peer.next().await;
            }
        });
        let dir = temp.path().display();
        for (line, expected) in [
            (format!("backup create --to {dir} --addr {addresses}"), "created  2 tasks"),
            (format!("backup list {dir}"), "complete  prod     manual-0123  2"),
            (format!("backup verify --from {dir} --json"), r#""rows":2"#),
        ] {
            let (printed, result) = boomtool(&line).await;
            result.unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(printed.contains(expected), "{line}: {printed}");
        }
    }

    #[tokio::test]
    async fn invalid_url_is_usage_error() {
        let error = boomtool("backup create --to ftp://host/dir").await.1.unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().starts_with("--to: must be a path"), "{error}");
    }
}
