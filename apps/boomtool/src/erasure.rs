//! `boomtool namespace erase` and `erasures`.

use boomerang_client::Client;
use boomerang_model as model;
use boomerang_wire::proto::erasure::State;
use boomerang_wire::proto::{ErasedCounts, Erasure, StartErasure};

use super::args::client::EraseArgs;
use super::cluster::{Remaining, pluralize, poll_until_done};
use super::display::{due_text, or_dash, printable, row};
use super::watch::with_retries;
use super::{Context, ToolError};

pub(super) async fn erase(
    args: EraseArgs,
    client: &Client,
    context: &Context,
) -> Result<(), ToolError> {
    let EraseArgs { name, label, all, dry_run, yes, no_wait } = args;
    let request = StartErasure { namespace: name, label: label.unwrap_or_default(), all, dry_run };
    if !dry_run && !yes {
        // Without a terminal, the prompt fails anyway.
        let counts = match context.interactive {
            true => {
                let preview = StartErasure { dry_run: true, ..request.clone() };
                wait(client, client.start_erasure(preview).await?).await?.counts
            }
            false => None,
        };
        let name = &request.namespace;
        let extent = if all { "the namespace" } else { "this label in" };
        let counts = counts_text(counts);
        context
            .confirm("erase", &format!("Erasing {extent} '{name}' cannot be undone ({counts})"))?;
    }
    let mut erasure = client.start_erasure(request).await?;
    if !no_wait {
        erasure = wait(client, erasure).await?;
    }
    let counts = counts_text(erasure.counts);
    let result = match erasure.state() {
        State::Done if dry_run => format!("would erase {counts}"),
        State::Done => format!("erased {counts}; the data is gone from the disks of all nodes"),
        _ => "started; see 'boomtool namespace erasures'".to_owned(),
    };
    let text = format!("{}  {}  {result}", erasure.id, erasure.namespace);
    context.output.print(text, model::Erasure::from(erasure))
}

async fn wait(client: &Client, erasure: Erasure) -> Result<Erasure, ToolError> {
    let find = async || Ok(client.erasures().await?.into_iter().find(|it| it.id == erasure.id));
    poll_until_done(if erasure.dry_run { "counting" } else { "erasing" }, async || {
        Ok(find().await?.filter(|erasure| erasure.state() != State::Done).map(remaining))
    })
    .await?;
    let gone = || ToolError::Failed("the cluster no longer lists the erasure; repeat it".into());
    with_retries(find).await?.ok_or_else(gone)
}

fn remaining(erasure: Erasure) -> Remaining {
    let detail = match (erasure.waiting_for.as_str(), erasure.state()) {
        ("", State::Cleaning) => "cleaning the disks".to_owned(),
        ("", _) => counts_text(erasure.counts),
        (obstacle, _) => format!("waiting for {}", printable(obstacle)),
    };
    // Cleaning the disks counts as one more shard.
    let steps = erasure.shards + u32::from(!erasure.dry_run);
    Remaining { work: Some(steps.saturating_sub(erasure.shards_done).into()), detail }
}

pub(super) async fn list(client: &Client, context: &Context) -> Result<(), ToolError> {
    let erasures = client.erasures().await?;
    let titles = ["ID", "NAMESPACE", "WHAT", "STATE", "STARTED", "COUNTS", "WAITING FOR"];
    let rows = erasures.iter().map(|erasure| {
        let extent = if erasure.all { "all" } else { "label" };
        row![
            erasure.id,
            erasure.namespace,
            format!("{extent}{}", if erasure.dry_run { " (dry run)" } else { "" }),
            erasure.state().as_str_name().to_lowercase(),
            due_text(erasure.started_ms),
            counts_text(erasure.counts),
            or_dash(&printable(&erasure.waiting_for)),
        ]
    });
    let objects = Vec::from_iter(erasures.iter().cloned().map(model::Erasure::from));
    context.output.page(&titles, true, rows, &objects)
}

fn counts_text(counts: Option<ErasedCounts>) -> String {
    let counts = counts.unwrap_or_default();
    let counts = [
        (counts.tasks, "task"),
        (counts.jobs, "job"),
        (counts.runs, "run"),
        (counts.dead_letters, "dead letter"),
        (counts.history_entries, "history record"),
        (counts.idempotency_keys, "idempotency key"),
        (counts.clients, "client"),
        (counts.definitions, "definition"),
    ];
    let found = counts.into_iter().filter(|(count, _)| *count > 0);
    let texts = Vec::from_iter(found.map(|(count, noun)| pluralize(count, noun)));
    if texts.is_empty() { "no items".to_owned() } else { texts.join(", ") }
}
