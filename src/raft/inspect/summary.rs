//! The summary of a data directory that `boomerang inspect` prints by default.

use std::collections::BTreeMap;
use std::io::{self, Write};

use boomerang_core::time_format::format_instant;
use boomerang_core::{GroupId, InstantMs, SHARDS_MAX};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, Parsed, ParsedLog, parse_log, parse_state};
use boomerang_schema::rows::Applied;
use boomerang_store::engine::ColumnFamily;
use data_encoding::HEXLOWER;
use serde::Serialize;

use super::InspectError;
use super::data_dir::OfflineDataDir;
use super::digest::Digester;
use super::rows::{Line, LogRow, StateRow, decode_log, decode_state, kind};
use crate::state_machine::to_row;
use crate::types::{LogId, Membership, ReplicaId};

/// Maximum number of corrupt rows that are listed. Further ones are only counted, so that
/// widespread corruption does not flood the output.
const CORRUPT_ROWS_LISTED_MAX: usize = 20;
/// Maximum number of client names in the text output.
const CLIENTS_LISTED_MAX: usize = 10;

/// The contents of a data directory. The field names are the keys of the `--json` output.
#[derive(Serialize)]
pub struct Summary {
    data_dir: String,
    format: u32,
    cluster: String,
    node_id: u64,
    /// Number of shards in the cluster, not only on this node.
    shards: u16,
    tasks: u64,
    dead_letters: u64,
    idempotency_keys: u64,
    /// Empty unless this node hosts the system shard.
    clients: Vec<String>,
    api_keys: u64,
    groups: Vec<GroupSummary>,
    /// Number of undecodable rows and missing log entries.
    pub(super) corrupt_rows: u64,
    /// Descriptions of the first few of those, each with the reason.
    corruptions: Vec<String>,
}

/// This node's replica of one group.
#[derive(Serialize)]
struct GroupSummary {
    group: GroupId,
    shard: Option<u16>,
    /// `None` if the replica was created but never assigned an ID.
    replica: Option<ReplicaId>,
    /// The replica was removed. Its remaining data is deleted at the next start.
    retired: bool,
    /// The replica may lack votes or entries that it acknowledged, and never runs again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
    vote: Option<VoteSummary>,
    applied: Option<Applied>,
    log: LogSummary,
    /// Number of log entries after `applied`. The node applies them at startup, or once a leader
    /// reports them as committed.
    to_apply: u64,
    membership: Option<MembershipSummary>,
    /// A membership that is in the log but not yet applied.
    next_membership: Option<MembershipSummary>,
    /// Leader timestamp of the last applied command, in Unix milliseconds.
    time_ms: Option<InstantMs>,
    /// Dispatch watermark, in Unix milliseconds: tasks due up to this time may have been
    /// dispatched.
    watermark_ms: Option<InstantMs>,
    /// Delivery is paused after a restore.
    paused: bool,
    tasks: u64,
    dead_letters: u64,
    idempotency_keys: u64,
    /// Number of state rows of each kind.
    rows: BTreeMap<&'static str, u64>,
    /// Uncompressed size of the state rows' keys and values.
    bytes: u64,
    /// Equal on all replicas that have applied the same entries.
    digest: String,
}

#[derive(Serialize)]
struct VoteSummary {
    term: u64,
    voted_for: ReplicaId,
    /// Whether the candidate won the election.
    committed: bool,
}

#[derive(Serialize, Default)]
struct LogSummary {
    purged: Option<Applied>,
    first: Option<u64>,
    last: Option<Applied>,
    entries: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct MembershipSummary {
    index: Option<u64>,
    voters: Vec<MemberSummary>,
    learners: Vec<MemberSummary>,
}

#[derive(Serialize)]
struct MemberSummary {
    replica: ReplicaId,
    node_id: u64,
}

impl MembershipSummary {
    fn new(log_id: Option<LogId>, membership: &Membership) -> Self {
        let member = |replica| {
            let node_id = membership.get_node(&replica).map_or(0, |member| member.node_id);
            MemberSummary { replica, node_id }
        };
        let mut voters: Vec<ReplicaId> = membership.voter_ids().collect();
        // A joint configuration lists most voters twice.
        voters.sort_unstable();
        voters.dedup();
        let learners = membership.non_write_voter_ids().map(member).collect();
        Self {
            index: log_id.map(|id| id.index),
            voters: voters.into_iter().map(member).collect(),
            learners,
        }
    }
}

/// Accumulates a group's summary while its rows are scanned.
struct GroupScan {
    summary: GroupSummary,
    digester: Digester,
    /// Index of the next expected log entry.
    next_index: u64,
}

impl GroupScan {
    fn new(group: GroupId) -> Self {
        let summary = GroupSummary {
            group,
            shard: group.shard().map(|shard| shard.0),
            replica: None,
            retired: false,
            lost: false,
            vote: None,
            applied: None,
            log: LogSummary::default(),
            to_apply: 0,
            membership: None,
            next_membership: None,
            time_ms: None,
            watermark_ms: None,
            paused: false,
            tasks: 0,
            dead_letters: 0,
            idempotency_keys: 0,
            rows: BTreeMap::new(),
            bytes: 0,
            digest: String::new(),
        };
        Self { summary, digester: Digester::new(group), next_index: 0 }
    }
}

#[derive(Default)]
struct SummaryBuilder {
    groups: BTreeMap<GroupId, GroupScan>,
    clients: Vec<String>,
    api_keys: u64,
    corrupt_rows: u64,
    corruptions: Vec<String>,
}

impl SummaryBuilder {
    fn group(&mut self, group: GroupId) -> &mut GroupScan {
        self.groups.entry(group).or_insert_with(|| GroupScan::new(group))
    }

    fn record_corruption(&mut self, rows: u64, describe: impl FnOnce() -> String) {
        self.corrupt_rows += rows;
        if self.corruptions.len() < CORRUPT_ROWS_LISTED_MAX {
            self.corruptions.push(describe());
        }
    }

    fn record_corrupt_row(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) {
        self.record_corruption(1, || Line::new(family, key, value).to_string());
    }

    fn add_state_row(&mut self, key: &[u8], value: &[u8]) {
        let Some((group, parsed)) = parse_state(key) else {
            return self.record_corrupt_row(ColumnFamily::State, key, value);
        };
        if parsed == Parsed::NodeOpened {
            return;
        }
        let scan = self.group(group);
        *scan.summary.rows.entry(kind(&parsed)).or_default() += 1;
        scan.summary.bytes += (key.len() + value.len()) as u64;
        // This fails only on a corrupt row, which is reported below.
        let _ = scan.digester.add(key, value);
        match &parsed {
            Parsed::Task(_) => scan.summary.tasks += 1,
            Parsed::DeadLetter(_) => scan.summary.dead_letters += 1,
            Parsed::Idempotency(_) => scan.summary.idempotency_keys += 1,
            Parsed::Client(name) => self.clients.push(name.clone()),
            Parsed::ApiKey(_) => self.api_keys += 1,
            _ => {}
        }
        let summary = &mut self.group(group).summary;
        match decode_state(&parsed, value) {
            Ok(StateRow::Applied(applied)) => summary.applied = Some(applied),
            Ok(StateRow::Membership(stored)) => {
                summary.membership =
                    Some(MembershipSummary::new(*stored.log_id(), stored.membership()));
            }
            Ok(StateRow::ShardMeta(meta)) => {
                summary.time_ms = Some(meta.now_ms);
                summary.watermark_ms = Some(meta.watermark_ms);
                summary.paused = meta.is_paused();
            }
            Ok(_) => {}
            Err(_) => self.record_corrupt_row(ColumnFamily::State, key, value),
        }
    }

    fn add_log_row(&mut self, key: &[u8], value: &[u8]) {
        let Some((group, parsed)) = parse_log(key) else {
            return self.record_corrupt_row(ColumnFamily::Log, key, value);
        };
        if !parsed.belongs_to_group() {
            return;
        }
        if let ParsedLog::Entry(index) = parsed {
            self.add_log_entry(group, index, value.len());
        }
        let summary = &mut self.group(group).summary;
        let is_unapplied =
            |id: LogId| summary.applied.is_none_or(|applied| id.index > applied.index);
        match decode_log(&parsed, value) {
            Ok(LogRow::Vote(vote)) => {
                let leader = vote.leader_id;
                let committed = vote.committed;
                summary.vote =
                    Some(VoteSummary { term: leader.term, voted_for: leader.voted_for, committed });
            }
            Ok(LogRow::Purged(purged)) => {
                summary.log.purged = Some(purged);
                self.group(group).next_index = purged.index + 1;
            }
            Ok(LogRow::Replica(replica)) => summary.replica = Some(replica),
            Ok(LogRow::Retired) => summary.retired = true,
            Ok(LogRow::Lost) => summary.lost = true,
            Ok(
                LogRow::Writes(_)
                | LogRow::Lease(_)
                | LogRow::Lineage(_)
                | LogRow::Marks(_)
                | LogRow::ClusterId(_),
            ) => {}
            Ok(LogRow::Membership(id, membership)) => {
                if is_unapplied(id) {
                    summary.next_membership = Some(MembershipSummary::new(Some(id), &membership));
                }
                summary.log.last = Some(to_row(id));
            }
            Ok(LogRow::Blank(id) | LogRow::Command(id, ..)) => summary.log.last = Some(to_row(id)),
            Err(_) => self.record_corrupt_row(ColumnFamily::Log, key, value),
        }
    }

    fn add_log_entry(&mut self, group: GroupId, index: u64, bytes: usize) {
        let scan = self.group(group);
        let log = &mut scan.summary.log;
        log.first.get_or_insert(index);
        log.entries += 1;
        log.bytes += bytes as u64;
        scan.summary.to_apply +=
            u64::from(scan.summary.applied.is_none_or(|applied| index > applied.index));
        // Purged entries may still be on disk, so `index` can be below the expected index.
        let next = scan.next_index;
        scan.next_index = next.max(index + 1);
        if index > next {
            self.record_corruption(index - next, || {
                format!("log   shard={group} entries {next} to {} ? they are missing", index - 1)
            });
        }
    }

    /// Reports entries that were purged from the log but never applied to the state.
    fn check_purged_are_applied(&mut self) {
        let gaps: Vec<(GroupId, u64, u64)> = self
            .groups
            .values()
            .filter_map(|scan| {
                let purged = scan.summary.log.purged?.index;
                let applied = scan.summary.applied.map(|applied| applied.index);
                let first = applied.map_or(0, |applied| applied + 1);
                (purged >= first).then_some((scan.summary.group, first, purged))
            })
            .collect();
        for (group, first, last) in gaps {
            let description = format!(
                "log   shard={group} entries {first} to {last} ? they were removed before they \
                 were applied"
            );
            self.record_corruption(last - first + 1, || description);
        }
    }
}

impl Summary {
    /// Scans all groups, or only `group` if given.
    pub fn scan(dir: &OfflineDataDir, group: Option<GroupId>) -> Result<Self, InspectError> {
        let mut builder = SummaryBuilder::default();
        let range = group.map(Key::group_range);
        let (from, until) = range.map_or((Key::first(), None), |(from, until)| (from, Some(until)));
        let mut rows = dir.store.pin(ColumnFamily::State, &from, until.as_ref());
        while let Some((key, value)) = rows.next()? {
            builder.add_state_row(key, value);
        }
        let mut rows = dir.store.pin(ColumnFamily::Log, &from, until.as_ref());
        while let Some((key, value)) = rows.next()? {
            builder.add_log_row(key, value);
        }
        builder.check_purged_are_applied();
        if let Some(group) = group
            && builder.groups.is_empty()
        {
            return Err(group_not_found(dir, group)?);
        }
        let summaries =
            builder.groups.into_values().map(|GroupScan { summary, digester, .. }| {
                let digest = HEXLOWER.encode(&digester.finish().hash);
                GroupSummary { digest, ..summary }
            });
        let groups: Vec<GroupSummary> = summaries.collect();
        let sum = |count: fn(&GroupSummary) -> u64| groups.iter().map(count).sum();
        let identity = dir.identity.clone();
        Ok(Self {
            data_dir: dir.path.display().to_string(),
            format: identity.format.0.into(),
            cluster: identity.cluster,
            node_id: identity.node_id,
            shards: identity.shards,
            tasks: sum(|group| group.tasks),
            dead_letters: sum(|group| group.dead_letters),
            idempotency_keys: sum(|group| group.idempotency_keys),
            clients: builder.clients,
            api_keys: builder.api_keys,
            groups,
            corrupt_rows: builder.corrupt_rows,
            corruptions: builder.corruptions,
        })
    }

    /// Writes the summary as text: one table row per group, or one section per group if `detailed`
    /// is set.
    pub fn write(&self, detailed: bool, out: &mut dyn Write) -> io::Result<()> {
        let Self { data_dir, format, cluster, node_id, shards, .. } = self;
        writeln!(
            out,
            "Data directory {data_dir}: node {node_id} of cluster '{cluster}', {shards} shards, \
             format {format}"
        )?;
        if detailed {
            self.groups.iter().try_for_each(|group| group.write(out))?;
        } else {
            self.write_counts(out)?;
            writeln!(out)?;
            self.write_table(out)?;
        }
        if self.corrupt_rows > 0 {
            writeln!(out, "\nCorrupt or missing rows: {}", self.corrupt_rows)?;
            self.corruptions.iter().try_for_each(|line| writeln!(out, "  {line}"))?;
            if self.corrupt_rows > self.corruptions.len() as u64 {
                writeln!(out, "  ...")?;
            }
        }
        Ok(())
    }

    fn write_counts(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(
            out,
            "{}, {}, {}",
            pluralize(self.tasks, "task"),
            pluralize(self.dead_letters, "dead letter"),
            pluralize(self.idempotency_keys, "idempotency key")
        )?;
        if self.groups.iter().any(|group| group.group == GroupId::SYSTEM) {
            let ellipsis = if self.clients.len() > CLIENTS_LISTED_MAX { ", ..." } else { "" };
            let names = self
                .clients
                .iter()
                .take(CLIENTS_LISTED_MAX)
                .cloned()
                .collect::<Vec<_>>()
                .join(", ");
            let names = if names.is_empty() { names } else { format!(" ({names}{ellipsis})") };
            let clients = self.clients.len() as u64;
            let keys = self.api_keys;
            write!(
                out,
                ", {}{names}, {}",
                pluralize(clients, "client"),
                pluralize(keys, "API key")
            )?;
        }
        writeln!(out)
    }

    fn write_table(&self, out: &mut dyn Write) -> io::Result<()> {
        const HEADER: [&str; 10] = [
            "SHARD",
            "REPLICA",
            "TERM",
            "APPLIED",
            "LOG",
            "TO APPLY",
            "VOTERS (NODES)",
            "TASKS",
            "DEAD LETTERS",
            "IDEMPOTENCY KEYS",
        ];
        let rows = self.groups.iter().map(|group| {
            [
                group.group.to_string(),
                group.replica.map_or_else(|| "-".into(), |replica| replica.to_string()),
                group.vote.as_ref().map_or_else(|| "-".into(), |vote| vote.term.to_string()),
                group.applied.map_or_else(|| "-".into(), |applied| applied.index.to_string()),
                group.log.range_text(),
                group.to_apply.to_string(),
                group.nodes(),
                group.tasks.to_string(),
                group.dead_letters.to_string(),
                group.idempotency_keys.to_string(),
            ]
        });
        let rows: Vec<_> = std::iter::once(HEADER.map(str::to_owned)).chain(rows).collect();
        let width =
            |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: [usize; 10] = std::array::from_fn(width);
        for row in &rows {
            let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}"));
            writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
        }
        Ok(())
    }
}

impl LogSummary {
    fn range_text(&self) -> String {
        match (self.first, self.last) {
            (Some(first), Some(last)) => format!("{first}..{}", last.index),
            (Some(first), None) => format!("{first}..?"),
            (None, _) => "-".into(),
        }
    }
}

impl GroupSummary {
    /// Lists the node IDs of the voters, then those of the learners prefixed with `+`.
    fn nodes(&self) -> String {
        let Some(membership) = self.membership.as_ref().or(self.next_membership.as_ref()) else {
            return "-".into();
        };
        let voters = membership.voters.iter().map(|member| member.node_id.to_string());
        let learners = membership.learners.iter().map(|member| format!("+{}", member.node_id));
        voters.chain(learners).collect::<Vec<_>>().join(" ")
    }

    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let removal_note = if self.retired {
            "; replica removed, remaining data is deleted at the next start"
        } else if self.lost {
            "; replica lost, its data may be out of date"
        } else {
            ""
        };
        writeln!(out, "\nShard {}{removal_note}", self.group)?;
        let mut field = |name: &str, value: String| writeln!(out, "  {name:<14}{value}");
        let none = || "none".to_owned();
        field("replica", self.replica.map_or_else(none, |replica| replica.to_string()))?;
        let vote = self.vote.as_ref().map(|vote| {
            let elected = if vote.committed { " (won the election)" } else { "" };
            format!("term {}, for replica {}{elected}", vote.term, vote.voted_for)
        });
        field("vote", vote.unwrap_or_else(none))?;
        let entry = |entry: Option<Applied>| {
            entry.map_or_else(none, |entry| format!("entry {} of term {}", entry.index, entry.term))
        };
        field("applied", entry(self.applied))?;
        let log = &self.log;
        let range =
            format!("{} ({}, {} bytes)", log.range_text(), entries_text(log.entries), log.bytes);
        field("log", if log.entries == 0 { none() } else { range })?;
        field("purged up to", entry(log.purged))?;
        field("to apply", entries_text(self.to_apply))?;
        field(
            "members",
            self.membership.as_ref().map_or_else(none, MembershipSummary::display_text),
        )?;
        if let Some(next) = &self.next_membership {
            field("next members", next.display_text())?;
        }
        if let (Some(time_ms), Some(watermark_ms)) = (self.time_ms, self.watermark_ms) {
            field("time", format_instant(time_ms))?;
            field("watermark", format_instant(watermark_ms))?;
        }
        if self.paused {
            field("delivery", "paused after a restore".to_owned())?;
        }
        let rows: Vec<String> =
            self.rows.iter().map(|(kind, rows)| format!("{kind} {rows}")).collect();
        let rows_text = format!("{} ({} bytes)", rows.join(", "), self.bytes);
        field("rows", if rows.is_empty() { none() } else { rows_text })?;
        field("digest", self.digest.clone())
    }
}

impl MembershipSummary {
    fn display_text(&self) -> String {
        let list = |members: &[MemberSummary]| {
            let members = members
                .iter()
                .map(|member| format!("{} (node {})", member.replica, member.node_id));
            members.collect::<Vec<_>>().join(", ")
        };
        let index =
            self.index.map_or_else(String::new, |index| format!("; set at log index {index}"));
        let learners = if self.learners.is_empty() {
            String::new()
        } else {
            format!("; learners {}", list(&self.learners))
        };
        format!("voters {}{learners}{index}", list(&self.voters))
    }
}

fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

fn entries_text(count: u64) -> String {
    if count == 1 { "1 entry".into() } else { format!("{count} entries") }
}

/// Builds the error for a group that is not in the data directory. It lists the groups that are.
pub(super) fn group_not_found(
    dir: &OfflineDataDir,
    group: GroupId,
) -> Result<InspectError, StoreError> {
    let mut available = Vec::new();
    for family in [ColumnFamily::State, ColumnFamily::Log] {
        // Seek from one group to the next without reading the rows in between.
        let mut from = Key::first();
        while let Some((key, _)) = dir.store.pin(family, &from, None).next()? {
            let Some(key_group) =
                key.first_chunk().map(|bytes| GroupId(u16::from_be_bytes(*bytes)))
            else {
                break;
            };
            if !is_group_key(family, key) || key_group.0 > SHARDS_MAX {
                break;
            }
            available.push(key_group);
            from = Key::group_range(key_group).1;
        }
    }
    available.sort_unstable();
    available.dedup();
    let available = match &available[..] {
        [] => "no shards".to_owned(),
        [one] => format!("shard {one}"),
        several => format!(
            "shards {}",
            several.iter().map(GroupId::to_string).collect::<Vec<_>>().join(", ")
        ),
    };
    Ok(InspectError::GroupNotFound { group, path: dir.path.display().to_string(), available })
}

fn is_group_key(family: ColumnFamily, key: &[u8]) -> bool {
    match family {
        ColumnFamily::State => {
            parse_state(key).is_some_and(|(_, parsed)| parsed != Parsed::NodeOpened)
        }
        ColumnFamily::Log => parse_log(key).is_some_and(|(_, parsed)| parsed.belongs_to_group()),
    }
}
