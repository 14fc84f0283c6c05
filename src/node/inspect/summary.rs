//! The summary of a data directory that `boomerang inspect` prints by default.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::ops::Range;

use boomerang_core::time_format::format_instant;
use boomerang_core::{GroupId, InstantMs};
use boomerang_raft::ReplicaId;
use boomerang_raft::digest::Digester;
use boomerang_schema::rows::raft::{
    AppliedMembershipRow, EntryContent, EntryRow, MembershipRow, VoteRow,
};
use boomerang_schema::rows::{Applied, ShardMetaRow};
use boomerang_schema::table::{LogKey, NODE, StateKey};
use boomerang_schema::{StoreError, codec};
use boomerang_store::StorePart;
use data_encoding::HEXLOWER;
use serde::Serialize;

use super::data_dir::OfflineDataDir;
use super::line::{Line, entry_text, unrecognized_key};
use super::{InspectError, for_each_row};

/// Maximum number of corrupt rows that are listed. Further ones are only counted, so that
/// widespread corruption does not flood the output.
const CORRUPT_ROWS_LISTED_MAX: usize = 20;
/// Maximum number of client names in the text output.
const CLIENTS_LISTED_MAX: usize = 10;

/// The contents of a data directory. The field names are the keys of the `--json` output.
#[derive(Serialize, Default)]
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
#[derive(Serialize, Default)]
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
    vote: Option<VoteRow>,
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
    #[serde(skip)]
    digester: Option<Digester>,
    /// Index of the next expected log entry.
    #[serde(skip)]
    next_index: u64,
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

impl GroupSummary {
    fn add_state_row(&mut self, key: &StateKey, value: &[u8]) -> Result<(), StoreError> {
        match key {
            StateKey::Task(_) => self.tasks += 1,
            StateKey::DeadLetter(_) => self.dead_letters += 1,
            StateKey::Idempotency(_) => self.idempotency_keys += 1,
            StateKey::LastApplied(_) => self.applied = Some(codec::decode(value)?),
            StateKey::Membership(_) => {
                let AppliedMembershipRow { log_id, membership } = codec::decode(value)?;
                self.membership = Some(MembershipSummary::new(log_id, membership));
            }
            StateKey::ShardMeta(_) => {
                let meta: ShardMetaRow = codec::decode(value)?;
                self.time_ms = Some(meta.now_ms);
                self.watermark_ms = Some(meta.watermark_ms);
                self.paused = meta.is_paused();
            }
            _ => {}
        }
        key.decode(value).map(drop)
    }

    fn add_log_row(&mut self, key: &LogKey, value: &[u8]) -> Result<(), StoreError> {
        match key {
            LogKey::LogVote(_) => self.vote = Some(codec::decode(value)?),
            LogKey::LogPurged(_) => {
                let purged: Applied = codec::decode(value)?;
                self.log.purged = Some(purged);
                self.next_index = purged.index + 1;
            }
            LogKey::LogReplica(_) => self.replica = Some(codec::decode(value)?),
            LogKey::LogRetired(_) => self.retired = true,
            LogKey::LogLost(_) => self.lost = true,
            LogKey::LogEntry(key) => {
                let is_unapplied = self.applied.is_none_or(|applied| key.index > applied.index);
                self.to_apply += u64::from(is_unapplied);
                self.log.first.get_or_insert(key.index);
                self.log.entries += 1;
                self.log.bytes += value.len() as u64;
                // Purged entries may still be on disk, so the index can be below the expected one.
                self.next_index = self.next_index.max(key.index + 1);
                // Only checks that the entry decodes.
                entry_text(key.index, value)?;
                let EntryRow { term, index, content } = codec::decode(value)?;
                self.log.last = Some(Applied { term, index });
                if let (EntryContent::Membership(membership), true) = (content, is_unapplied) {
                    self.next_membership = Some(MembershipSummary::new(self.log.last, membership));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Summary {
    /// Scans all groups, or only `group` if given.
    pub fn scan(dir: &OfflineDataDir, group: Option<GroupId>) -> Result<Self, InspectError> {
        let mut summary = Self {
            data_dir: dir.path.display().to_string(),
            format: dir.identity.format.0.into(),
            cluster: dir.identity.cluster.clone(),
            node_id: dir.identity.node_id,
            shards: dir.identity.shards,
            ..Self::default()
        };
        for_each_row(&dir.store, group, |part, key, value| {
            let result = match part {
                StorePart::State => summary.add_state_row(key, value),
                StorePart::Log => summary.add_log_row(key, value),
            };
            if result.is_err() {
                summary.record_corruption(1, Line::new(part, key, value).to_string());
            }
            Ok(())
        })?;
        for mut group in std::mem::take(&mut summary.groups) {
            let first_unapplied = group.applied.map_or(0, |applied| applied.index + 1);
            let first_retained = group.log.purged.map_or(0, |purged| purged.index + 1);
            let reason = "they were removed before they were applied";
            summary.record_missing_entries(group.group, first_unapplied..first_retained, reason);
            let digester = group.digester.take().unwrap_or_else(|| Digester::new(group.group));
            group.digest = HEXLOWER.encode(&digester.finish().hash);
            summary.tasks += group.tasks;
            summary.dead_letters += group.dead_letters;
            summary.idempotency_keys += group.idempotency_keys;
            summary.groups.push(group);
        }
        Ok(summary)
    }

    fn group(&mut self, group: GroupId) -> &mut GroupSummary {
        let position = self.groups.binary_search_by_key(&group, |summary| summary.group);
        let index = position.unwrap_or_else(|index| {
            let shard = group.shard().map(|shard| shard.0);
            self.groups.insert(index, GroupSummary { group, shard, ..Default::default() });
            index
        });
        &mut self.groups[index]
    }

    fn record_corruption(&mut self, rows: u64, description: String) {
        self.corrupt_rows += rows;
        if self.corruptions.len() < CORRUPT_ROWS_LISTED_MAX {
            self.corruptions.push(description);
        }
    }

    fn record_missing_entries(&mut self, group: GroupId, indexes: Range<u64>, reason: &str) {
        let Range { start, end } = indexes;
        if start < end {
            let text = format!("log   shard={group} entries {start} to {} ? {reason}", end - 1);
            self.record_corruption(end - start, text);
        }
    }

    fn add_state_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let (group, parsed) = StateKey::parse(key).ok_or_else(unrecognized_key)?;
        match &parsed {
            StateKey::NodeOpened(_) => return Ok(()),
            StateKey::Client(key) => self.clients.push(key.name.clone()),
            StateKey::ApiKey(_) => self.api_keys += 1,
            _ => {}
        }
        let summary = self.group(group);
        *summary.rows.entry(parsed.name()).or_default() += 1;
        summary.bytes += (key.len() + value.len()) as u64;
        summary.digester.get_or_insert_with(|| Digester::new(group)).add(key, value)?;
        summary.add_state_row(&parsed, value)
    }

    fn add_log_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let (group, parsed) = LogKey::parse(key).ok_or_else(unrecognized_key)?;
        if group == NODE {
            return Ok(());
        }
        if let LogKey::LogEntry(key) = &parsed {
            let expected = self.group(group).next_index;
            self.record_missing_entries(group, expected..key.index, "they are missing");
        }
        self.group(group).add_log_row(&parsed, value)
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
    fn new(entry: Option<Applied>, membership: MembershipRow) -> Self {
        let voters: BTreeSet<ReplicaId> = membership.configs.into_iter().flatten().collect();
        let members = membership.members.into_iter();
        let (voters, learners) = members
            .map(|(replica, member)| MemberSummary { replica, node_id: member.node_id })
            .partition(|member| voters.contains(&member.replica));
        Self { index: entry.map(|entry| entry.index), voters, learners }
    }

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
