//! The rows of erasures. Enum variants are stored by position, so add new ones only at the end.

use boomerang_core::{ClientId, InstantMs, LabelHash, NamespaceId, NamespaceName, Tags};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What an erasure deletes: a namespace, or those of its items that have a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    pub namespace: NamespaceId,
    /// A hash, so that the erasure does not itself store the label.
    pub label: Option<LabelHash>,
}

impl Selection {
    /// Whether it selects something in `namespace` that has these labels.
    pub fn covers(self, namespace: NamespaceId, labels: &[LabelHash]) -> bool {
        self.namespace == namespace && self.label.is_none_or(|label| labels.contains(&label))
    }

    /// Like [`Self::covers`], but hashes the labels only if they matter.
    pub fn covers_tags(self, namespace: NamespaceId, tags: Option<&Tags>) -> bool {
        self.namespace == namespace
            && (self.label.is_none() || self.covers(namespace, &LabelHash::all(tags)))
    }
}

/// A shard's copy of the active selections. The shard rejects new items that match one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasingRow {
    /// See [`ErasuresRow::version`]. A shard replaces its copy only with a higher version.
    pub version: u64,
    pub selections: Vec<Selection>,
}

/// The cluster's unfinished and latest erasures, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasuresRow {
    /// Increases whenever [`Self::erasing`] changes. It is at least the time of that change, so
    /// that it also increases across a restore or recovery.
    pub version: u64,
    pub erasures: Vec<Erasure>,
}

impl ErasuresRow {
    pub fn erasing(&self) -> ErasingRow {
        let deleting = self.erasures.iter().filter(|erasure| erasure.is_deleting());
        let selections = deleting.map(|erasure| erasure.selection).collect();
        ErasingRow { version: self.version, selections }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// Random.
    pub id: u64,
    /// Its label is zeroed once it is done, because a hash would confirm a guess.
    pub selection: Selection,
    /// The namespace's name.
    pub name: NamespaceName,
    /// Only counts.
    pub dry_run: bool,
    pub client: ClientId,
    pub started_ms: InstantMs,
    pub updated_ms: InstantMs,
    /// The [`ErasuresRow::version`] with which the deletion ended, or 0.
    pub scanned_version: u64,
    /// Like `scanned_version`, but raised after a rollback. A node has no erased data on its disk
    /// once it has completed a cleanup with at least this number.
    pub cleanup: u64,
    pub progress: ErasureProgress,
}

impl Erasure {
    pub fn is_scanning(&self) -> bool {
        matches!(self.progress.stage, ErasureStage::Scanning(_))
    }

    pub fn is_deleting(&self) -> bool {
        self.is_scanning() && !self.dry_run
    }

    pub fn is_done(&self) -> bool {
        self.progress.stage == ErasureStage::Done
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureProgress {
    /// Number of updates stored. An out-of-sequence update is rejected.
    pub updates: u64,
    pub stage: ErasureStage,
    pub counts: ErasedCounts,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErasureStage {
    Scanning(ScanPosition),
    /// The rows are deleted, and the nodes are rewriting their files. Has the last rollback, as in
    /// [`ScanPosition::layout`].
    Cleaning(InstantMs),
    Done,
}

/// The data shards are scanned in order, and then the system shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPosition {
    /// The cluster's last slot migration and the last rollback of any shard when the scan began.
    /// Either can put rows into a shard that is done, so the scan starts again after one.
    pub layout: (u64, InstantMs),
    pub shards_done: u16,
    /// The next key, without its group.
    pub cursor: Bytes,
    /// Whether this pass over the shard has found a row, so that another must follow.
    pub has_found: bool,
}

/// What an erasure counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasedKind {
    Task,
    Job,
    Run,
    DeadLetter,
    HistoryEntry,
    IdempotencyKey,
    Client,
    /// A queue, workflow, destination or date list.
    Definition,
}

/// Indexed by [`ErasedKind`].
pub type ErasedCounts = [u64; 8];
