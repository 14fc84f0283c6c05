//! Row keys for workflows and their runs: the part of a key after the group.
//!
//! ```text
//!   tag 50 to 59 rows of a run  id step:u32 child:u32
//!       60 key holder           slot:u16 hash
//!       61 concurrency limit    hash
//!       62 run list entry       hash !created:u64 id
//!       63 expiry               at:u64 id
//!       64 workflow             namespace name                (system shard only)
//!       65 version              namespace version:u64 name    (system shard only)
//!       66 catalog              namespace                     (system shard only)
//!       95 application key      slot:u16 hash
//!       96 waiting step         id step:u32 child:u32
//! ```

use boomerang_core::{IdempotencyHash, InstantMs, NamespaceId, Owner, Slot, TaskId, WorkflowName};
use boomerang_workflow::StepNumber;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const RUN_ROWS: u8 = 50;
const KEY_HOLDER: u8 = 60;
const CONCURRENCY_LIMIT: u8 = 61;
const LISTED: u8 = 62;
const EXPIRY: u8 = 63;
const WORKFLOW: u8 = 64;
const VERSION: u8 = 65;
const CATALOG: u8 = 66;
const APP_KEY: u8 = 95;
const WAITING_STEP: u8 = 96;

pub(crate) fn has_tag(tag: u8) -> bool {
    matches!(tag, RUN_ROWS..=CATALOG | APP_KEY | WAITING_STEP)
}

pub(crate) fn is_point_lookup(tag: u8) -> bool {
    has_tag(tag) && ![LISTED, EXPIRY, WAITING_STEP].contains(&tag)
}

/// Identifies a step of a run, or one child step of a fan-out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StepRef {
    pub step: StepNumber,
    pub child: Option<u32>,
}

impl StepRef {
    pub fn child(step: StepNumber, index: u32) -> Self {
        Self { step, child: Some(index) }
    }

    /// Formats the display name from the step's ID: `id`, or `id[index]` for a child step.
    pub fn name(self, id: &str) -> String {
        self.child.map_or_else(|| id.to_owned(), |index| format!("{id}[{index}]"))
    }
}

impl From<u32> for StepRef {
    fn from(step: u32) -> Self {
        Self { step, child: None }
    }
}

/// The kinds of rows that make up a run. The discriminant is part of the key, so do not reorder the
/// variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunRowKind {
    /// `Run`, `Head`, `Input` and `Result` exist once per run. Their keys use step number 0.
    Run,
    Head,
    Input,
    Result,
    /// One per step.
    StepDefinition,
    /// `Step` and `Output` exist once per step or child step.
    Step,
    Output,
    /// The items that a fan-out step iterates over. Keyed by step and page number.
    Items,
    /// `Worklist` and `History` are keyed by page number.
    Worklist,
    History,
}

impl RunRowKind {
    const ALL: [Self; 10] = [
        Self::Run,
        Self::Head,
        Self::Input,
        Self::Result,
        Self::StepDefinition,
        Self::Step,
        Self::Output,
        Self::Items,
        Self::Worklist,
        Self::History,
    ];
}

/// The key of a workflow or workflow run row, without the group prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunKey {
    Row(RunRowKind, TaskId, StepRef),
    /// Maps an idempotency key to the run that holds the key. The slot is that of the run.
    KeyHolder(Slot, IdempotencyHash),
    /// The runs that share a concurrency key.
    ConcurrencyLimit(IdempotencyHash),
    /// An entry in a run [`list`], sorted newest first.
    Listed(IdempotencyHash, TaskId),
    /// Indexes runs by the time at which they expire.
    Expiry(InstantMs, TaskId),
    Workflow(NamespaceId, WorkflowName),
    Version(NamespaceId, WorkflowName, u64),
    Catalog(NamespaceId),
    /// The runs that have an application key; see [`app_key_hash`]. The slot is that of the runs.
    AppKey(Slot, IdempotencyHash),
    /// Indexes the steps of a run that wait for a signal, a step token or an approval.
    WaitingStep(TaskId, StepRef),
}

/// Key prefixes for range scans.
#[derive(Debug, Clone, Copy)]
pub enum RunPrefix {
    Listed(IdempotencyHash),
    Expiries,
    Workflows(NamespaceId),
    WaitingSteps(TaskId),
}

/// Hashes several fields. The result never equals the hash of a task's idempotency key, because
/// the hashed bytes end with 0xfe, which cannot occur in a UTF-8 key.
pub fn hash_fields(fields: &[&[u8]]) -> IdempotencyHash {
    let with_field = |hash: Sha256, field: &&[u8]| {
        hash.chain_update((field.len() as u64).to_be_bytes()).chain_update(field)
    };
    let digest = fields.iter().fold(Sha256::new(), with_field).chain_update([0xfe]).finalize();
    let mut hash = [0; 16];
    hash.copy_from_slice(&digest[..16]);
    IdempotencyHash(hash)
}

/// Identifies the list of a workflow's runs. An empty `workflow` identifies the list of all runs in
/// the namespace.
pub fn list(namespace: NamespaceId, workflow: &str) -> IdempotencyHash {
    hash_fields(&[&namespace.0.to_be_bytes(), workflow.as_bytes()])
}

/// Identifies the list of the namespace's runs that have a step waiting for approval.
pub fn approval_list(namespace: NamespaceId) -> IdempotencyHash {
    hash_fields(&[&namespace.0.to_be_bytes(), b"approval", b""])
}

/// Identifies the list of the namespace's runs with an application key, of any client and workflow.
pub fn app_key_list(namespace: NamespaceId, key: &str) -> IdempotencyHash {
    hash_fields(&[&namespace.0.to_be_bytes(), b"key", key.as_bytes()])
}

pub fn app_key_hash(owner: Owner, workflow: &WorkflowName, key: &str) -> IdempotencyHash {
    hash_fields(&[&owner.to_bytes(), workflow.as_str().as_bytes(), key.as_bytes()])
}

fn step_key(tag: u8, id: TaskId, StepRef { step, child }: StepRef) -> Vec<u8> {
    let child = child.map_or(0, |index| index.saturating_add(1));
    join(tag, &[id.as_bytes(), &step.to_be_bytes(), &child.to_be_bytes()])
}

fn join(tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    bytes.push(tag);
    fields.iter().for_each(|field| bytes.extend_from_slice(field));
    bytes
}

impl RunPrefix {
    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Listed(list) => join(LISTED, &[&list.0]),
            Self::Expiries => vec![EXPIRY],
            Self::Workflows(namespace) => join(WORKFLOW, &[&namespace.0.to_be_bytes()]),
            Self::WaitingSteps(id) => join(WAITING_STEP, &[id.as_bytes()]),
        }
    }
}

impl RunKey {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Row(kind, id, step_ref) => step_key(RUN_ROWS + *kind as u8, *id, *step_ref),
            Self::KeyHolder(slot, hash) => join(KEY_HOLDER, &[&slot.0.to_be_bytes(), &hash.0]),
            Self::ConcurrencyLimit(hash) => join(CONCURRENCY_LIMIT, &[&hash.0]),
            Self::Listed(list, id) => {
                join(LISTED, &[&list.0, &(!id.created_at()).to_be_bytes(), id.as_bytes()])
            }
            Self::Expiry(at_ms, id) => join(EXPIRY, &[&at_ms.to_be_bytes(), id.as_bytes()]),
            Self::Workflow(namespace, name) => {
                join(WORKFLOW, &[&namespace.0.to_be_bytes(), name.as_str().as_bytes()])
            }
            Self::Version(namespace, name, version) => join(
                VERSION,
                &[&namespace.0.to_be_bytes(), &version.to_be_bytes(), name.as_str().as_bytes()],
            ),
            Self::Catalog(namespace) => join(CATALOG, &[&namespace.0.to_be_bytes()]),
            Self::AppKey(slot, hash) => join(APP_KEY, &[&slot.0.to_be_bytes(), &hash.0]),
            Self::WaitingStep(id, step_ref) => step_key(WAITING_STEP, *id, *step_ref),
        }
    }

    pub(crate) fn parse(tag: u8, fields: &[u8]) -> Option<Self> {
        fn bytes_at<const N: usize>(fields: &[u8], offset: usize) -> Option<[u8; N]> {
            fields.get(offset..)?.first_chunk().copied()
        }
        let id = |offset| bytes_at(fields, offset).map(TaskId::from_stored);
        let number = |offset| bytes_at(fields, offset).map(u32::from_be_bytes);
        let name = |offset: usize| {
            std::str::from_utf8(fields.get(offset..)?).ok()?.parse::<WorkflowName>().ok()
        };
        let step_ref = || Some(StepRef { step: number(16)?, child: number(20)?.checked_sub(1) });
        let key = match tag {
            KEY_HOLDER => Self::KeyHolder(
                Slot(u16::from_be_bytes(bytes_at(fields, 0)?)),
                IdempotencyHash(bytes_at(fields, 2)?),
            ),
            CONCURRENCY_LIMIT => Self::ConcurrencyLimit(IdempotencyHash(bytes_at(fields, 0)?)),
            LISTED => Self::Listed(IdempotencyHash(bytes_at(fields, 0)?), id(24)?),
            EXPIRY => Self::Expiry(u64::from_be_bytes(bytes_at(fields, 0)?), id(8)?),
            WORKFLOW => Self::Workflow(NamespaceId(number(0)?), name(4)?),
            VERSION => Self::Version(
                NamespaceId(number(0)?),
                name(12)?,
                u64::from_be_bytes(bytes_at(fields, 4)?),
            ),
            CATALOG => Self::Catalog(NamespaceId(number(0)?)),
            APP_KEY => Self::AppKey(
                Slot(u16::from_be_bytes(bytes_at(fields, 0)?)),
                IdempotencyHash(bytes_at(fields, 2)?),
            ),
            WAITING_STEP => Self::WaitingStep(id(0)?, step_ref()?),
            _ => {
                let kind = *RunRowKind::ALL.get(usize::from(tag.checked_sub(RUN_ROWS)?))?;
                Self::Row(kind, id(0)?, step_ref()?)
            }
        };
        (key.bytes()[1..] == *fields).then_some(key)
    }

    /// The run that the key refers to, if any.
    pub fn run(&self) -> Option<TaskId> {
        match self {
            Self::Row(_, id, _)
            | Self::Listed(_, id)
            | Self::Expiry(_, id)
            | Self::WaitingStep(id, _) => Some(*id),
            _ => None,
        }
    }

    /// The slot that the row migrates with, if any.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::KeyHolder(slot, _) | Self::AppKey(slot, _) => Some(*slot),
            Self::ConcurrencyLimit(hash) => Some(hash.slot()),
            _ => self.run().map(TaskId::slot),
        }
    }
}
