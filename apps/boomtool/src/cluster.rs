//! `boomtool cluster`: administrator commands that inspect and manage nodes, shards and slots.

use std::time::Duration;

use indicatif::HumanCount;
use serde_json::json;

use super::args::cluster::{ClusterCommand, MoveArgs, SkipEntryArgs};
use super::display::{due_text, optional, printable, row};
use super::output::{merged, note};
use super::watch::{is_transient, with_retries};
use super::{Context, ToolError, interrupted};
use boomerang_cli::Progress;
use boomerang_client::{Client, ClientError};
use boomerang_core::GroupId;
use boomerang_model as model;
use boomerang_wire::proto::cluster_nodes::Placement;
use boomerang_wire::proto::raft_group::State;
use boomerang_wire::proto::rebalance_status::State as RebalanceState;
use boomerang_wire::proto::{
    ClockRepair, ClusterNode, ClusterReplica, RaftGroup, RebalanceStatus, ReplicaComparison,
    ReplicaDigest, SkipEntry, StopCheck,
};

// The two results of `verdict_text` that mean that the replicas could be compared.
const EQUAL: &str = "equal";
const DIFFERENT: &str = "DIFFERENT";

/// How often to poll while waiting for a move, drain or rebalance.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(command: ClusterCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    match command {
        ClusterCommand::Status => status(&client, context).await,
        ClusterCommand::Shards => shards(&client, context).await,
        ClusterCommand::Slots => slots(&client, context).await,
        ClusterCommand::Verify => verify(&client, context).await,
        ClusterCommand::Move(args) => move_replica(&client, args, context).await,
        ClusterCommand::Drain { node, no_wait } => drain(&client, node, no_wait, context).await,
        ClusterCommand::OkToStop { node: Some(node), .. } => {
            print_stop_check(&client.ok_to_stop(node).await?, &format!("node {node}"), context)
        }
        ClusterCommand::OkToStop { node: None, zone } => {
            let zone = zone.unwrap_or_default();
            print_stop_check(
                &client.ok_to_stop_zone(&zone).await?,
                &format!("zone {zone}"),
                context,
            )
        }
        ClusterCommand::TransferLeaders { node, undo: true, .. } => {
            client.transfer_leaders(node, true).await?;
            print_node_result(context, node, "may lead again")
        }
        ClusterCommand::TransferLeaders { node, undo: false, no_wait } => {
            transfer_leaders(&client, node, no_wait, context).await
        }
        ClusterCommand::Compact { node } => compact(&client, node, context).await,
        ClusterCommand::Rebalance { shards, no_wait, cancel: _ } => {
            rebalance(&client, shards, no_wait, context).await
        }
        ClusterCommand::Upgrade { dry_run, lost } => upgrade(&client, dry_run, lost, context).await,
        ClusterCommand::RepairClock { dry_run } => repair_clock(&client, dry_run, context).await,
        ClusterCommand::RotateSecretsKey => rotate_secrets_key(&client, context).await,
        ClusterCommand::SkipEntry(args) => skip_entry(&client, args, context).await,
        ClusterCommand::Resume(args) => super::resume::run(&client, args, context).await,
        ClusterCommand::Undrain { node } => {
            client.undrain_node(node).await?;
            print_node_result(context, node, "undrained")
        }
        ClusterCommand::Forget { node } => {
            client.forget_node(node).await?;
            print_node_result(context, node, "forgotten")
        }
    }
}

fn print_node_result(context: &Context, node: u64, result: &str) -> Result<(), ToolError> {
    context
        .output
        .line(|| format!("node {node}  {result}"), || json!({ "id": node, "result": result }))
}

async fn status(client: &Client, context: &Context) -> Result<(), ToolError> {
    let status = client.cluster_nodes().await?;
    let titles =
        ["NODE", "STATE", "REPLICAS", "LEADS", "ZONE", "CLOCK", "VERSION", "TCP", "HTTP", "PEER"];
    let objects = status.nodes.iter().cloned().map(model::Node::from);
    context.output.page(&titles, true, status.nodes.iter().map(node_row), objects)?;
    if context.output.json {
        return Ok(());
    }
    for node in status.nodes.iter().filter(|node| !node.corruption.is_empty()) {
        let id = node.node_id;
        let corruption = &node.corruption;
        context
            .output
            .raw(&format!("node {id} has a CORRUPT store; see its log: {corruption}\n"))?;
    }
    let paused: u32 = status.nodes.iter().map(|node| node.paused_shards).sum();
    if paused > 0 {
        context.output.raw(&format!(
            "delivery is PAUSED in {}, after a restore or because the clock may be wrong; see \
             'boomtool cluster resume --help'\n",
            pluralize(paused.into(), "shard")
        ))?;
    }
    let placement = match status.placement() {
        Placement::Alone => "single node".to_owned(),
        Placement::Static => "static node list".to_owned(),
        Placement::Etcd if status.controller == 0 => "etcd, no controller at the moment".to_owned(),
        Placement::Etcd => format!("etcd, the controller is node {}", status.controller),
    };
    context.output.raw(&format!(
        "cluster {}; placement: {placement}; format {}\n",
        status.cluster, status.format
    ))
}

fn node_state(node: &ClusterNode) -> &'static str {
    match node {
        _ if !node.reachable => "unreachable",
        _ if !node.stall.is_empty() => "stalled",
        _ if !node.corruption.is_empty() => "corrupt",
        _ if node.stopping => "not ready",
        _ if node.draining => "draining",
        _ if node.disk_low => "disk low",
        _ if node.unusable_replicas > 0 => "under-replicated",
        _ if node.avoids_leadership => "avoids leadership",
        _ => "ok",
    }
}

fn node_row(node: &ClusterNode) -> Vec<String> {
    let mut state = node_state(node).to_owned();
    if !node.reachable && node.unreachable_since_ms > 0 {
        state = format!("unreachable since {}", due_text(node.unreachable_since_ms));
    }
    if !node.stall.is_empty() {
        state = format!("{state}: {}", node.stall);
    }
    if !node.reachable && node.draining {
        state.push_str(", draining");
    }
    row![
        node.node_id,
        state,
        node.replicas,
        node.leaders,
        node.zone,
        optional(node.reachable.then(|| clock_text(node.clock_ahead_us))),
        node.version,
        node.tcp,
        node.http,
        node.peer,
    ]
}

fn clock_text(ahead_us: i64) -> String {
    let sign = if ahead_us < 0 { '-' } else { '+' };
    let us = ahead_us.unsigned_abs();
    format!("{sign}{}.{} ms", us / 1000, us % 1000 / 100)
}

async fn shards(client: &Client, context: &Context) -> Result<(), ToolError> {
    let groups = client.cluster_groups().await?.groups;
    let titles = ["SHARD", "STATE", "LEADER", "TERM", "REPLICAS"];
    let objects = groups.iter().cloned().map(model::RaftGroup::from);
    context.output.page(&titles, true, groups.iter().map(group_row), objects)
}

async fn slots(client: &Client, context: &Context) -> Result<(), ToolError> {
    let slots = client.slots().await?;
    for (range, count) in slots.ranges_with_len() {
        let shard = range.shard.0;
        let first = range.first.0;
        let last = range.first.0 + count - 1;
        context.output.line(
            || format!("slots {first} to {last}  shard {shard}"),
            || json!({ "first": first, "last": last, "shard": shard }),
        )?;
    }
    Ok(())
}

/// Shard N is Raft group N + 1. Returns `None` for group 0, the system shard.
fn shard_number(group: &RaftGroup) -> Option<u32> {
    group.group.checked_sub(1)
}

/// Converts a Raft group number to the shard name used in the server's logs and errors.
pub(super) fn shard_name(group: u32) -> String {
    GroupId(u16::try_from(group).unwrap_or(u16::MAX)).to_string()
}

fn group_state(group: &RaftGroup) -> &'static str {
    match group.state() {
        State::Ok => "ok",
        State::Moving => "moving",
        State::UnderReplicated => "under-replicated",
        State::NoLeader => "no leader",
        State::Stopped => "STOPPED",
    }
}

fn group_row(group: &RaftGroup) -> Vec<String> {
    let replicas: Vec<String> =
        group.replicas.iter().map(|replica| replica_text(replica, group.leader_node)).collect();
    let leader = optional((group.leader_node > 0).then_some(group.leader_node));
    row![shard_name(group.group), group_state(group), leader, group.term, replicas.join(" ")]
}

/// The node ID, marked `*` for the leader, `?` for a non-voter, `+` if joining and `-` if leaving.
fn replica_text(replica: &ClusterReplica, leader_node: u64) -> String {
    let mut text = replica.node_id.to_string();
    text.push_str(if replica.node_id == leader_node { "*" } else { "" });
    text.push_str(if replica.voter { "" } else { "?" });
    text.push_str(if replica.coming { "+" } else { "" });
    text.push_str(if replica.leaving { "-" } else { "" });
    if replica.lost {
        text.push_str("(lost)");
    } else if replica.stuck {
        text.push_str("(stuck)");
    } else if let Some(lag) = replica.lag.filter(|lag| *lag > 0) {
        text.push_str(&format!("({lag} behind)"));
    }
    text
}

/// Summarizes whether the digests of a shard's replicas match.
fn verdict_text(verdict: &ReplicaComparison) -> String {
    let digests: Vec<&ReplicaDigest> =
        verdict.replicas.iter().filter(|replica| replica.failed.is_empty()).collect();
    let matches_first = |replica: &&ReplicaDigest| {
        (&replica.digest, replica.rows, replica.applied_index)
            == (&digests[0].digest, digests[0].rows, digests[0].applied_index)
    };
    match verdict.replicas.iter().find(|replica| !replica.failed.is_empty()) {
        _ if !verdict.failed.is_empty() => verdict.failed.clone(),
        _ if !digests.iter().all(matches_first) => DIFFERENT.to_owned(),
        Some(replica) => format!("no digest from node {}: {}", replica.node_id, replica.failed),
        None if digests.is_empty() => "no replicas".to_owned(),
        None => EQUAL.to_owned(),
    }
}

pub(super) fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Compares the range after `previous`, or else the first one. The result counts the rows of both.
async fn verify_range(
    client: &Client,
    group: u32,
    previous: Option<&ReplicaComparison>,
) -> Result<ReplicaComparison, ClientError> {
    const RETRIES_MAX: u32 = 10;
    let from = previous.map_or("", |previous| &previous.next);
    let mut verdict = client.verify_group(group, from).await?;
    for _ in 0..RETRIES_MAX {
        // Leadership also moves in a healthy cluster, and then no replica has been asked. A replica
        // that does not respond gets more time only if it has responded for earlier ranges.
        let is_compared = [EQUAL, DIFFERENT].contains(&verdict_text(&verdict).as_str());
        if is_compared || (previous.is_none() && verdict.failed.is_empty()) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        verdict = client.verify_group(group, from).await?;
    }
    let earlier_rows = previous.map_or(0, compared_rows);
    verdict.replicas.iter_mut().for_each(|replica| replica.rows += earlier_rows);
    Ok(verdict)
}

fn compared_rows(verdict: &ReplicaComparison) -> u64 {
    verdict.replicas.first().map_or(0, |replica| replica.rows)
}

/// Compares each group's ranges until one is not equal, and reports its last result.
async fn verify_groups(
    client: &Client,
    groups: &[RaftGroup],
    mut report: impl FnMut(&ReplicaComparison) -> Result<(), ToolError>,
) -> Result<(), ToolError> {
    let progress = Progress::new("verifying");
    // Start every group, because its first range tells how much follows.
    let mut verdicts = Vec::new();
    for group in groups {
        progress.count(verdicts.len() as u64, None, "shards started");
        verdicts.push(verify_range(client, group.group, None).await?);
    }
    let size_left = |verdicts: &[ReplicaComparison]| -> u64 {
        let unfinished = verdicts.iter().filter(|verdict| !verdict.next.is_empty());
        unfinished.map(|verdict| verdict.size_left).sum()
    };
    let total = size_left(&verdicts);
    for index in 0..verdicts.len() {
        while !verdicts[index].next.is_empty() {
            verdicts[index] =
                verify_range(client, groups[index].group, Some(&verdicts[index])).await?;
            let rows = HumanCount(verdicts.iter().map(compared_rows).sum());
            let done = total.saturating_sub(size_left(&verdicts));
            progress.update(done, Some(total), format_args!("{rows} rows"));
        }
        progress.suspend(|| report(&verdicts[index]))?;
    }
    Ok(())
}

async fn verify(client: &Client, context: &Context) -> Result<(), ToolError> {
    let groups = client.cluster_groups().await?.groups;
    let mut different_shards = 0;
    let mut uncompared_shards = 0;
    let report = |verdict: &ReplicaComparison| {
        let result = verdict_text(verdict);
        different_shards += u32::from(result == DIFFERENT);
        uncompared_shards += u32::from(result != EQUAL && result != DIFFERENT);
        let shard = shard_name(verdict.group);
        let replicas = pluralize(verdict.replicas.len() as u64, "replica");
        let rows = pluralize(compared_rows(verdict), "row");
        context.output.line(
            || format!("shard {shard}  {replicas}  {rows}  {result}"),
            || model::ReplicaComparison::from(verdict.clone()),
        )
    };
    verify_groups(client, &groups, report).await?;
    match (different_shards, uncompared_shards) {
        (0, 0) => Ok(()),
        (0, _) => Err(ToolError::Failed(format!(
            "{uncompared_shards} of {} shards could not be compared",
            groups.len()
        ))),
        _ => Err(ToolError::Failed(format!(
            "replicas differ in {different_shards} of {} shards",
            groups.len()
        ))),
    }
}

async fn move_replica(client: &Client, args: MoveArgs, context: &Context) -> Result<(), ToolError> {
    let MoveArgs { shard, from, to, no_wait } = args;
    client.move_replica(shard, from, to).await?;
    let print_result = |result: &'static str| {
        context.output.line(
            || format!("shard {shard}  node {from} to node {to}  {result}"),
            || json!({ "shard": shard, "from": from, "to": to, "result": result }),
        )
    };
    if no_wait {
        return print_result("decided");
    }
    poll_until_done("moving", async || {
        let groups = client.cluster_groups().await?.groups;
        let group = groups.into_iter().find(|group| shard_number(group) == Some(shard.into()));
        // Check the replicas as well as the state: the responding node may not have seen the new
        // placement yet, and would then not report the shard as moving.
        let is_moved = |group: &RaftGroup| {
            let is_new_voter = |replica: &ClusterReplica| {
                replica.node_id == to && replica.voter && !replica.coming
            };
            group.state() != State::Moving
                && group.replicas.iter().any(is_new_voter)
                && group.replicas.iter().all(|replica| replica.node_id != from)
        };
        let group = group.filter(|group| !is_moved(group));
        Ok(group.map(|group| Remaining { work: None, detail: group_row(&group).join("  ") }))
    })
    .await?;
    print_result("moved")
}

async fn upgrade(
    client: &Client,
    dry_run: bool,
    lost: Vec<u64>,
    context: &Context,
) -> Result<(), ToolError> {
    let (from, to) = client.upgrade_cluster(dry_run, lost).await?;
    let text = || match (from == to, dry_run) {
        (true, _) => format!("format {to}  already the newest format that all nodes support"),
        (false, true) => format!("format {from}  all nodes support {to}"),
        (false, false) => {
            format!("format {to}  releases that support only {from} can no longer start")
        }
    };
    context
        .output
        .line(text, || json!({ "from_format": from, "to_format": to, "dry_run": dry_run }))
}

async fn rotate_secrets_key(client: &Client, context: &Context) -> Result<(), ToolError> {
    poll_until_done("rotating", async || {
        let waiting_for = client.secrets_key_status().await?.waiting_for;
        let detail = format!("waiting for {}", printable(&waiting_for));
        Ok((!waiting_for.is_empty()).then_some(Remaining { work: None, detail }))
    })
    .await?;
    let status = with_retries(|| client.secrets_key_status()).await?;
    if status.key.is_empty() {
        return Err(ToolError::Failed("the nodes have no --secrets-key-file".into()));
    }
    if let Some(key) = status.unused_keys.first() {
        return Err(ToolError::Failed(format!(
            "key {key} was never used; put it on the first line of --secrets-key-file, or remove it"
        )));
    }
    // `poll_until_done` has replaced the default signal handlers.
    let rows = tokio::select! {
        rows = reseal_secrets(client) => rows?,
        () = interrupted() => return Err(ToolError::Failed("interrupted; repeat the command".into())),
    };
    let advice = match status.retired_keys.as_slice() {
        [] => "the nodes have no other key".to_owned(),
        keys => format!("you can remove {} from the nodes; older backups need it", keys.join(", ")),
    };
    context.output.line(
        || format!("key {}  {} encrypted again  {advice}", status.key, pluralize(rows, "row")),
        || json!({ "key": status.key, "rows": rows, "removable_keys": status.retired_keys }),
    )
}

/// Returns the number of rewritten rows. A secret can be copied to a row that has already been read,
/// so this repeats until it finds none under an earlier data key.
async fn reseal_secrets(client: &Client) -> Result<u64, ToolError> {
    const PASSES_MAX: u32 = 10;
    let mut rows = 0;
    for pass in 1..=PASSES_MAX {
        let groups = with_retries(|| client.cluster_groups()).await?.groups;
        let progress = Progress::new(format!("encrypting, pass {pass}"));
        let rows_before = rows;
        for (done, group) in (0..).zip(&groups) {
            let mut cursor = Vec::new();
            loop {
                progress.update(done, Some(groups.len() as u64), pluralize(rows, "row"));
                let resealed = with_retries(|| client.reseal_secrets(group.group, &cursor)).await?;
                rows += resealed.rows;
                cursor = resealed.next.into();
                if cursor.is_empty() {
                    break;
                }
            }
        }
        // A rebalance may have moved rows to a new shard meanwhile.
        let shards_now = with_retries(|| client.cluster_groups()).await?.groups.len();
        if rows == rows_before && shards_now == groups.len() {
            return Ok(rows);
        }
    }
    Err(ToolError::Failed("secrets under the old key keep appearing; repeat the command".into()))
}

async fn repair_clock(client: &Client, dry_run: bool, context: &Context) -> Result<(), ToolError> {
    let groups = client.cluster_groups().await?.groups;
    let total = groups.len() as u64;
    let progress = Progress::new("repairing");
    for (done, group) in (0..).zip(groups) {
        let shard = shard_name(group.group);
        let mut report = ClockRepair::default();
        for batch in 1_u64.. {
            progress.update(done, Some(total), format_args!("shard {shard}, batch {batch}"));
            let repair = || client.repair_clock(group.group, dry_run, &report.next);
            // A failover must not waste the earlier batches.
            report = if batch == 1 { repair().await? } else { with_retries(repair).await? };
            if report.next.is_empty() {
                break;
            }
        }
        let ClockRepair { ahead_ms, repaired, possibly_in_flight, .. } = report;
        let ahead = format!("{}.{:03} s ahead", ahead_ms / 1000, ahead_ms % 1000);
        let result = match (repaired, possibly_in_flight) {
            (false, _) => ahead,
            (true, 0) => format!("{ahead}  repaired"),
            (true, tasks) => format!(
                "{ahead}  repaired; {tasks} tasks may have been dispatched early and will be due \
                 again"
            ),
        };
        let object = || {
            json!({
                "shard": shard_number(&group),
                "group": group.group,
                "ahead_ms": ahead_ms,
                "repaired": repaired,
                "possibly_in_flight": possibly_in_flight,
            })
        };
        progress.suspend(|| context.output.line(|| format!("shard {shard}  {result}"), object))?;
    }
    Ok(())
}

async fn skip_entry(
    client: &Client,
    args: SkipEntryArgs,
    context: &Context,
) -> Result<(), ToolError> {
    let SkipEntryArgs { shard, index, dry_run, accept_loss, yes } = args;
    let request = SkipEntry { group: shard.0.into(), index, dry_run: true, accept_loss };
    let preview = client.skip_entry(request).await?;
    note(&format!("shard {shard} has stopped: {}", preview.reason));
    let requests = || preview.requests.iter();
    let rows = requests().map(|request| row![request.kind, request.namespace, request.object]);
    let objects = requests().map(|request| {
        json!({ "kind": request.kind, "namespace": request.namespace, "object": request.object })
    });
    context.output.page(&["REQUEST", "NAMESPACE", "OBJECT"], true, rows, objects)?;
    let count = pluralize(preview.requests.len() as u64, "request");
    match preview.risk.as_str() {
        "" => note("the entry was never acknowledged"),
        risk => note(&format!("the entry may have been acknowledged: {risk}")),
    }
    if dry_run {
        return Ok(());
    }
    // Do not prompt if the server will reject the request anyway. Its error says what to do.
    let is_permitted = preview.risk.is_empty() || accept_loss;
    if !yes && is_permitted {
        context.confirm("skip-entry", &format!("This drops {count} for good"))?;
    }
    client.skip_entry(SkipEntry { dry_run: false, ..request }).await?;
    note(&format!("dropped {count}; shard {shard} continues after entry {index}"));
    Ok(())
}

async fn drain(
    client: &Client,
    node: u64,
    no_wait: bool,
    context: &Context,
) -> Result<(), ToolError> {
    client.drain_node(node).await?;
    if no_wait {
        return print_node_result(context, node, "draining");
    }
    poll_until_done("draining", async || {
        let nodes = client.cluster_nodes().await?.nodes;
        let remaining = nodes
            .into_iter()
            .find(|candidate| candidate.node_id == node)
            .map_or(0, |candidate| candidate.replicas);
        let replicas = pluralize(remaining.into(), "replica");
        let detail = format!("node {node} still hosts {replicas}");
        Ok((remaining > 0).then(|| Remaining::of(remaining.into(), detail)))
    })
    .await?;
    print_node_result(context, node, "drained")
}

/// `subject` names the node or the zone.
fn print_stop_check(check: &StopCheck, subject: &str, context: &Context) -> Result<(), ToolError> {
    let text = || {
        let lines = check
            .blockers
            .iter()
            .map(|blocker| format!("shard {}  {}", shard_name(blocker.group), blocker.reason));
        match check.blockers.is_empty() {
            true => format!("{subject}  ok to stop"),
            false => lines.collect::<Vec<_>>().join("\n"),
        }
    };
    let printed = context.output.line(text, || model::StopCheck::from(check.clone()));
    // The result takes precedence, because a closed output pipe would count as success.
    match check.blockers.len() as u64 {
        0 => printed,
        shards => Err(ToolError::Failed(format!(
            "do not stop {subject}: it is needed by {}",
            pluralize(shards, "shard")
        ))),
    }
}

async fn transfer_leaders(
    client: &Client,
    node: u64,
    no_wait: bool,
    context: &Context,
) -> Result<(), ToolError> {
    client.transfer_leaders(node, false).await?;
    if no_wait {
        return print_node_result(context, node, "transferring leadership");
    }
    poll_until_done("transferring leadership", async || {
        let nodes = client.cluster_nodes().await?.nodes;
        Ok(match nodes.into_iter().find(|status| status.node_id == node && status.reachable) {
            None => Some(Remaining { work: None, detail: format!("node {node} is unreachable") }),
            Some(status) if status.leaders == 0 => None,
            Some(status) => {
                let shards = pluralize(status.leaders.into(), "shard");
                Some(Remaining::of(
                    status.leaders.into(),
                    format!("node {node} still leads {shards}"),
                ))
            }
        })
    })
    .await?;
    print_node_result(context, node, "leads no shard")
}

async fn compact(client: &Client, node: Option<u64>, context: &Context) -> Result<(), ToolError> {
    let nodes: Vec<u64> = match node {
        Some(node) => vec![node],
        None => client.cluster_nodes().await?.nodes.iter().map(|node| node.node_id).collect(),
    };
    let nodes_count = nodes.len();
    let mut failures = Vec::new();
    for node in nodes {
        // `true` starts a compaction, and `false` only reads its progress.
        if let Err(error) = client.compact_node(node, true).await {
            if nodes_count == 1 {
                return Err(error.into());
            }
            failures.push(format!("cannot compact node {node}: {error}"));
            continue;
        }
        poll_until_done("compacting", async || {
            let progress = client.compact_node(node, false).await?;
            let total_mib = progress.bytes_before >> 20;
            // The count includes preallocated space.
            let written_mib = (progress.written_bytes >> 20).min(total_mib);
            let detail = format!("node {node} has written {written_mib} of up to {total_mib} MiB");
            Ok(progress.running.then(|| Remaining::of(total_mib - written_mib, detail)))
        })
        .await?;
        let result = client.compact_node(node, false).await?;
        if !result.failed.is_empty() {
            failures.push(format!("cannot compact node {node}: {}", result.failed));
            continue;
        }
        let before = result.bytes_before;
        let after = result.bytes_after;
        context.output.line(
            || format!("node {node}  compacted from {} MiB to {} MiB", before >> 20, after >> 20),
            || {
                json!({
                    "id": node,
                    "result": "compacted",
                    "bytes_before": before,
                    "bytes_after": after,
                })
            },
        )?;
    }
    if failures.is_empty() { Ok(()) } else { Err(ToolError::Failed(failures.join("\n"))) }
}

/// Without `shards`, cancels the rebalance.
async fn rebalance(
    client: &Client,
    shards: Option<u16>,
    no_wait: bool,
    context: &Context,
) -> Result<(), ToolError> {
    match shards {
        Some(shards) => client.rebalance(shards).await?,
        None => client.cancel_rebalance().await?,
    }
    if !no_wait {
        let action = if shards.is_some() { "rebalancing" } else { "cancelling" };
        poll_until_done(action, async || Ok(remaining_slots(&client.rebalance_status().await?)))
            .await?;
    }
    let status = with_retries(|| client.rebalance_status()).await?;
    let result = match status.state() {
        RebalanceState::Balanced => "slots are spread evenly",
        RebalanceState::Moving => "slots are moving",
        RebalanceState::Cancelling => "cancelling",
        RebalanceState::Cancelled => "cancelled before the slots were spread evenly",
    };
    context.output.line(
        || format!("{} shards  {result}", status.shards),
        || merged(model::RebalanceStatus::from(status.clone()), json!({ "result": result })),
    )?;
    match (shards, status.state()) {
        (Some(_), RebalanceState::Cancelled) => {
            Err(ToolError::Failed("the rebalance was cancelled; repeat it to continue".into()))
        }
        _ => Ok(()),
    }
}

fn remaining_slots(status: &RebalanceStatus) -> Option<Remaining> {
    let RebalanceStatus { slots_left, rows_copied, problem, .. } = status;
    let mut remaining = match status.state() {
        RebalanceState::Balanced | RebalanceState::Cancelled => return None,
        RebalanceState::Cancelling => {
            Remaining { work: None, detail: "ending the last migration".into() }
        }
        RebalanceState::Moving => {
            let rows = HumanCount(*rows_copied);
            let detail = format!("{slots_left} slots to move, {rows} rows in the current copy");
            Remaining::of((*slots_left).into(), detail)
        }
    };
    if !problem.is_empty() {
        remaining.detail = format!("waiting: {}", printable(problem));
    }
    Some(remaining)
}

/// What an operation in the cluster has yet to do.
pub(super) struct Remaining {
    /// In any unit. The share that is done refers to the largest value that the command has seen.
    pub work: Option<u64>,
    pub detail: String,
}

impl Remaining {
    fn of(work: u64, detail: String) -> Self {
        Self { work: Some(work), detail }
    }
}

/// Calls `poll` repeatedly until it returns `None`, and shows the progress meanwhile.
pub(super) async fn poll_until_done(
    action: &str,
    poll: impl AsyncFn() -> Result<Option<Remaining>, ClientError>,
) -> Result<(), ToolError> {
    let progress = Progress::new(action);
    let mut total = 0;
    let mut done = 0;
    let polling = async {
        loop {
            match poll().await {
                Ok(None) => return Ok(()),
                Ok(Some(Remaining { work, detail })) => {
                    total = total.max(work.unwrap_or(0));
                    done = total - work.unwrap_or(total);
                    progress.update(done, work.map(|_| total), detail);
                }
                // A node may be restarting, or the system shard may be changing its leader.
                Err(error) if is_transient(&error) => {
                    progress.update(done, None, "waiting for the cluster to respond");
                }
                Err(error) => return Err(ToolError::from(error)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        result = polling => result,
        () = interrupted() => Err(ToolError::Failed("interrupted; the operation continues in the background".into())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use std::sync::atomic::{AtomicU32, Ordering};

    use super::super::tests::boomtool;
    use super::*;
    use boomerang_client::fake::FakeNode;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::cluster_request::Action;
    use boomerang_wire::proto::cluster_response::Body;
    use boomerang_wire::proto::{
        self, ClusterNodes, RaftGroups, Status, boomerang_envelope::Payload,
    };

    fn node(node_id: u64, replicas: u32) -> ClusterNode {
        ClusterNode {
            node_id,
            tcp: format!("h{node_id}:9973"),
            version: "1".into(),
            reachable: true,
            replicas,
            leaders: 2,
            clock_ahead_us: -1_540,
            ..Default::default()
        }
    }

    fn group() -> RaftGroup {
        let replica = |replica, node_id| ClusterReplica {
            replica,
            node_id,
            voter: true,
            ..Default::default()
        };
        RaftGroup {
            group: 4,
            state: State::Moving.into(),
            leader_node: 1,
            term: 7,
            replicas: vec![
                replica(1, 1),
                ClusterReplica { leaving: true, ..replica(2, 2) },
                ClusterReplica { lag: Some(12), voter: false, ..replica(3, 3) },
                ClusterReplica { coming: true, ..replica(4, 4) },
            ],
            epoch: 3,
        }
    }

    fn response(body: Option<Body>) -> Payload {
        Payload::ClusterResponse(proto::ClusterResponse { body, ..Default::default() })
    }

    fn rejection(text: &str) -> Payload {
        let status = Status::InvalidRequest.into();
        Payload::ClusterResponse(proto::ClusterResponse {
            status,
            error_message: text.into(),
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn waiting_command_survives_a_lost_status_response() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let polls = AtomicU32::new(0);
        fake.serve(move |request| {
            let Payload::ClusterRequest(request) = request else { panic!("{request:?}") };
            if !matches!(request.action, Some(Action::RebalanceStatus(_))) {
                return response(None);
            }
            if polls.fetch_add(1, Ordering::Relaxed) > 0 {
                let status = RebalanceStatus { shards: 3, ..Default::default() };
                return response(Some(Body::RebalanceStatus(status)));
            }
            Payload::ClusterResponse(proto::ClusterResponse {
                status: Code::MaybeDone.status().into(),
                detail: Some(proto::Detail { maybe_done: true, ..Default::default() }),
                ..Default::default()
            })
        });
        let command = format!("cluster rebalance --shards 3 --addr {address}");
        let (printed, result) = boomtool(&command).await;
        result.unwrap();
        assert_eq!(printed, "3 shards  slots are spread evenly\n");
    }

    #[test]
    fn stuck_and_lost_replicas_are_shown() {
        let replica =
            ClusterReplica { node_id: 3, voter: true, lag: Some(9), ..Default::default() };
        assert_eq!(replica_text(&ClusterReplica { stuck: true, ..replica }, 1), "3(stuck)");
        assert_eq!(replica_text(&ClusterReplica { lost: true, ..replica }, 1), "3(lost)");
        let node = ClusterNode { reachable: true, unusable_replicas: 1, ..Default::default() };
        assert_eq!(node_state(&node), "under-replicated");
    }

    #[test]
    fn state_column_gives_the_cause_of_a_stall() {
        let stalled = ClusterNode { stall: "a disk sync hung".into(), ..node(1, 5) };
        assert_eq!(node_row(&stalled)[1], "stalled: a disk sync hung");
    }

    #[test]
    fn shard_column_matches_the_api() {
        for (number, name, shard) in [(0, "system", None), (4, "3", Some(3))] {
            let group = RaftGroup { group: number, ..group() };
            assert_eq!(group_row(&group)[0], name);
            assert_eq!(model::RaftGroup::from(group).shard, shard);
        }
    }

    #[tokio::test]
    async fn cluster_commands_print_results_and_errors() {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let polls = AtomicU32::new(0);
        let status_polls = AtomicU32::new(0);
        let comparisons = AtomicU32::new(0);
        fake.serve(move |request| {
            if let Payload::UpgradeClusterRequest(proto::UpgradeClusterRequest {
                dry_run, ..
            }) = request
            {
                let (from_format, to_format) = if dry_run { (6, 7) } else { (7, 7) };
                return Payload::UpgradeClusterResponse(proto::UpgradeClusterResponse {
                    from_format,
                    to_format,
                    ..Default::default()
                });
            }
            if let Payload::GetShardMapRequest(_) = request {
                let slots = [(0, 0), (1_024, 1)]
                    .map(|(first, shard)| proto::SlotRange { first, shard })
                    .to_vec();
                let shards = vec![proto::ShardLeader::default(); 2];
                return Payload::GetShardMapResponse(proto::GetShardMapResponse {
                    slots,
                    shards,
                    ..Default::default()
                });
            }
            let Payload::ClusterRequest(request) = request else { panic!("{request:?}") };
            match request.action.unwrap() {
                Action::Nodes(_) => {
                    // Node 2 has one replica in the first response and none later, so a drain ends.
                    let remaining = 1_u32.saturating_sub(polls.fetch_add(1, Ordering::Relaxed));
                    let down_node = ClusterNode {
                        reachable: false,
                        unreachable_since_ms: 1_000,
                        ..node(2, remaining)
                    };
                    let nodes = vec![ClusterNode { paused_shards: 2, ..node(1, 5) }, down_node];
                    let placement = Placement::Etcd.into();
                    response(Some(Body::Nodes(ClusterNodes {
                        cluster: "c".into(),
                        placement,
                        controller: 1,
                        nodes,
                        format: 7,
                    })))
                }
                Action::Groups(_) => {
                    response(Some(Body::Groups(RaftGroups { groups: vec![group()] })))
                }
                Action::Verify(_) if comparisons.fetch_add(1, Ordering::Relaxed) == 0 => {
                    let failed = "the shard has no leader".into();
                    let verdict = ReplicaComparison { group: 4, failed, ..Default::default() };
                    response(Some(Body::Verdict(verdict)))
                }
                Action::Verify(args) => {
                    assert_eq!(args.group, 4);
                    let digest = |replica, rows| ReplicaDigest {
                        replica,
                        node_id: replica,
                        rows,
                        ..Default::default()
                    };
                    let (rows, next) = match args.cursor.as_str() {
                        "" => ([4, 4, 4], "ab"),
                        _ => ([6, 6, 7], ""),
                    };
                    let replicas = (1..).zip(rows).map(|(id, rows)| digest(id, rows)).collect();
                    response(Some(Body::Verdict(ReplicaComparison {
                        group: 4,
                        replicas,
                        failed: String::new(),
                        next: next.into(),
                        size_left: 0,
                    })))
                }
                Action::Drain(args) if args.node_id == 2 => response(None),
                Action::Drain(_) => rejection("node 9 not found"),
                Action::Undrain(_) | Action::TransferLeaders(_) => response(None),
                Action::OkToStop(proto::OkToStop { node_id, .. }) => {
                    let blocker = proto::StopBlocker { group: 4, reason: "no quorum".into() };
                    let blockers = if node_id == 1 { vec![blocker] } else { Vec::new() };
                    response(Some(Body::StopCheck(proto::StopCheck {
                        node_ids: vec![node_id],
                        blockers,
                    })))
                }
                Action::Compact(args) => {
                    let failed = if args.node_id == 2 { "no space" } else { "" };
                    response(Some(Body::Compaction(proto::CompactionProgress {
                        bytes_before: 9 << 20,
                        bytes_after: 2 << 20,
                        failed: failed.into(),
                        ..Default::default()
                    })))
                }
                Action::Forget(_) => rejection("node 2 is still running; stop it first"),
                Action::Rebalance(args) if args.shards >= 2 => response(None),
                Action::Rebalance(_) => {
                    rejection("shards: the cluster has 2, and the count cannot be reduced")
                }
                Action::CancelRebalance(_) => response(None),
                Action::RebalanceStatus(_) => {
                    let states = [RebalanceState::Moving, RebalanceState::Cancelled];
                    let state =
                        states[status_polls.fetch_add(1, Ordering::Relaxed).min(1) as usize];
                    let status =
                        RebalanceStatus { state: state.into(), shards: 3, ..Default::default() };
                    response(Some(Body::RebalanceStatus(status)))
                }
                Action::Settings(_)
                | Action::Load(_)
                | Action::SecretsKey(_)
                | Action::Erase(_)
                | Action::Erasures(_)
                | Action::Reseal(_) => rejection("unexpected request"),
                Action::ResumeDelivery(_) | Action::CountOverdue(_) | Action::SkipEntry(_) => {
                    rejection("unexpected request")
                }
                Action::RepairClock(args) => {
                    let repaired = args.cursor == "second";
                    let next = if repaired || args.dry_run { "" } else { "second" };
                    let possibly_in_flight = if repaired { 3 } else { 0 };
                    response(Some(Body::ClockRepair(ClockRepair {
                        group: args.group,
                        ahead_ms: 3_600_050,
                        repaired,
                        possibly_in_flight,
                        next: next.into(),
                    })))
                }
                Action::Move(args) => {
                    assert_eq!((args.shard, args.from_node, args.to_node), (3, 1, 4));
                    rejection("the placement is static: replicas do not move")
                }
            }
        });
        let run = async |line: &str| boomtool(&format!("cluster {line} --addr {address}")).await;
        let (printed, result) = run("status").await;
        result.unwrap();
        assert!(
            printed.contains("1     ok") && printed.contains("unreachable since 1970"),
            "{printed}"
        );
        assert!(
            printed.contains("-1.5 ms") && printed.contains("the controller is node 1"),
            "{printed}"
        );
        assert!(printed.contains("PAUSED in 2 shards"), "{printed}");
        let printed = run("shards").await.0;
        assert!(
            printed.contains("3      moving  1       7     1* 2- 3?(12 behind) 4+"),
            "{printed}"
        );
        let printed = run("shards --json").await.0;
        let object: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!((&object["shard"], &object["state"]), (&json!(3), &json!("moving")));
        assert_eq!(run("slots").await.0, "slots 0 to 1023  shard 0\nslots 1024 to 4095  shard 1\n");
        assert_eq!(
            run("slots --json").await.0.lines().last().unwrap(),
            r#"{"first":1024,"last":4095,"shard":1}"#
        );
        assert_eq!(run("drain 2").await.0, "node 2  drained\n");
        assert_eq!(run("drain 2 --no-wait --json").await.0, "{\"id\":2,\"result\":\"draining\"}\n");
        assert_eq!(run("upgrade --dry-run").await.0, "format 6  all nodes support 7\n");
        assert_eq!(
            run("upgrade").await.0,
            "format 7  already the newest format that all nodes support\n"
        );
        assert_eq!(run("undrain 2").await.0, "node 2  undrained\n");
        assert_eq!(
            run("transfer-leaders 1 --no-wait").await.0,
            "node 1  transferring leadership\n"
        );
        assert_eq!(run("transfer-leaders 1 --undo").await.0, "node 1  may lead again\n");
        let (printed, result) = run("ok-to-stop 2 --json").await;
        assert_eq!(printed, "{\"node_ids\":[2],\"blockers\":[],\"ok\":true}\n");
        result.unwrap();
        let (printed, result) = run("ok-to-stop 1").await;
        assert_eq!((&*printed, result.unwrap_err().exit_code()), ("shard 3  no quorum\n", 1));
        assert_eq!(run("repair-clock --dry-run").await.0, "shard 3  3600.050 s ahead\n");
        let printed = run("repair-clock").await.0;
        assert_eq!(
            printed,
            "shard 3  3600.050 s ahead  repaired; 3 tasks may have been dispatched early and will \
             be due again\n"
        );
        let (printed, result) = run("compact").await;
        assert_eq!(printed, "node 1  compacted from 9 MiB to 2 MiB\n");
        assert_eq!(result.unwrap_err().to_string(), "cannot compact node 2: no space");
        let error = run("forget 2").await.1.unwrap_err();
        assert!(error.to_string().contains("node 2 is still running; stop it first"), "{error}");
        assert_eq!(run("rebalance --shards 3 --no-wait").await.0, "3 shards  slots are moving\n");
        let (printed, result) = run("rebalance --cancel").await;
        assert!(result.is_ok() && printed.starts_with("3 shards  cancelled"), "{printed}");
        let error = run("rebalance --shards 3").await.1.unwrap_err();
        assert!(error.to_string().contains("was cancelled"), "{error}");
        let error = run("rebalance --shards 1").await.1.unwrap_err();
        assert!(error.to_string().contains("cannot be reduced"), "{error}");
        let (printed, result) = run("verify").await;
        assert!(printed.contains("shard 3  3 replicas  10 rows  DIFFERENT"), "{printed}");
        assert_eq!(result.unwrap_err().to_string(), "replicas differ in 1 of 1 shards");
        let error = run("drain 9").await.1.unwrap_err();
        assert!(error.to_string().contains("node 9 not found"), "{error}");
        let error = run("move 3 --from 1 --to 4").await.1.unwrap_err();
        assert!(error.to_string().contains("static") && error.exit_code() == 1, "{error}");
    }
}
