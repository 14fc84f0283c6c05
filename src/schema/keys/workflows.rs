//! The keys of workflows and their runs, behind the number of the group.
//!
//! ```text
//!   50 to 59  a part of a run  id step:u32 child:u32
//!   60 holder    slot:u16 hash            64 workflow  namespace name                (group 0 only)
//!   61 gate      hash                     65 version   namespace version:u64 name    (group 0 only)
//!   62 listed    hash !made:u64 id        66 catalog   namespace                     (group 0 only)
//!   63 expiry    instant:u64 id
//! ```

use std::ops::RangeInclusive;

use boomerang_task::workflow::StepNumber;
use boomerang_task::{DedupHash, InstantMs, NamespaceId, Slot, TaskId, WorkflowName};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const PARTS: u8 = 50;
const HOLDER: u8 = 60;
const GATE: u8 = 61;
const LISTED: u8 = 62;
const EXPIRY: u8 = 63;
const WORKFLOW: u8 = 64;
const VERSION: u8 = 65;
const CATALOG: u8 = 66;
pub(crate) const TAGS: RangeInclusive<u8> = PARTS..=CATALOG;

pub(crate) fn is_read_alone(tag: u8) -> bool {
    TAGS.contains(&tag) && ![LISTED, EXPIRY].contains(&tag)
}

/// A step of a run, or one of its children.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct At {
    pub step: StepNumber,
    pub child: Option<u32>,
}

impl At {
    pub fn child(step: StepNumber, index: u32) -> Self {
        Self { step, child: Some(index) }
    }

    /// Its name for people, given the id of its step.
    pub fn name(self, id: &str) -> String {
        self.child.map_or_else(|| id.to_owned(), |index| format!("{id}[{index}]"))
    }
}

impl From<u32> for At {
    fn from(step: u32) -> Self {
        Self { step, child: None }
    }
}

/// The kinds of rows that one run has. The position is part of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// This and the next three exist once, at 0.
    Run,
    Head,
    Input,
    Result,
    /// By step.
    Plan,
    /// This and the next: by step or child.
    Step,
    Output,
    /// By step and page.
    Items,
    /// This and the next: by page.
    Agenda,
    History,
}

impl Part {
    const ALL: [Self; 10] = [
        Self::Run,
        Self::Head,
        Self::Input,
        Self::Result,
        Self::Plan,
        Self::Step,
        Self::Output,
        Self::Items,
        Self::Agenda,
        Self::History,
    ];
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunKey {
    Part(Part, TaskId, At),
    /// The run in this slot that has an idempotency key.
    Holder(Slot, DedupHash),
    /// The runs that share a concurrency key.
    Gate(DedupHash),
    /// A run in a [`list`], newest first.
    Listed(DedupHash, TaskId),
    /// The instant from which a run is forgotten.
    Expiry(InstantMs, TaskId),
    Workflow(NamespaceId, WorkflowName),
    Version(NamespaceId, WorkflowName, u64),
    Catalog(NamespaceId),
}

/// The common beginning of keys that are scanned.
#[derive(Debug, Clone, Copy)]
pub enum RunPrefix {
    Listed(DedupHash),
    Expiries,
    Workflows(NamespaceId),
}

/// A hash of several fields, which differs from that of any key that a client gives a task.
pub fn hash_of(fields: &[&[u8]]) -> DedupHash {
    let with_field =
        |hash: Sha256, field: &&[u8]| hash.chain_update((field.len() as u64).to_be_bytes()).chain_update(field);
    let digest = fields.iter().fold(Sha256::new(), with_field).chain_update([0xfe]).finalize();
    let mut hash = [0; 16];
    hash.copy_from_slice(&digest[..16]);
    DedupHash(hash)
}

/// The list of a workflow's runs; without a name, that of all runs in the namespace.
pub fn list(namespace: NamespaceId, workflow: &str) -> DedupHash {
    hash_of(&[&namespace.0.to_be_bytes(), workflow.as_bytes()])
}

fn joined(tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    bytes.push(tag);
    fields.iter().for_each(|field| bytes.extend_from_slice(field));
    bytes
}

impl RunPrefix {
    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Listed(list) => joined(LISTED, &[&list.0]),
            Self::Expiries => vec![EXPIRY],
            Self::Workflows(namespace) => joined(WORKFLOW, &[&namespace.0.to_be_bytes()]),
        }
    }
}

impl RunKey {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Part(part, id, At { step, child }) => {
                let child = child.map_or(0, |index| index.saturating_add(1));
                joined(PARTS + *part as u8, &[id.as_bytes(), &step.to_be_bytes(), &child.to_be_bytes()])
            }
            Self::Holder(slot, hash) => joined(HOLDER, &[&slot.0.to_be_bytes(), &hash.0]),
            Self::Gate(hash) => joined(GATE, &[&hash.0]),
            Self::Listed(list, id) => joined(LISTED, &[&list.0, &(!id.made_at()).to_be_bytes(), id.as_bytes()]),
            Self::Expiry(at_ms, id) => joined(EXPIRY, &[&at_ms.to_be_bytes(), id.as_bytes()]),
            Self::Workflow(namespace, name) => {
                joined(WORKFLOW, &[&namespace.0.to_be_bytes(), name.as_str().as_bytes()])
            }
            Self::Version(namespace, name, version) => {
                joined(VERSION, &[&namespace.0.to_be_bytes(), &version.to_be_bytes(), name.as_str().as_bytes()])
            }
            Self::Catalog(namespace) => joined(CATALOG, &[&namespace.0.to_be_bytes()]),
        }
    }

    pub(crate) fn parse(tag: u8, fields: &[u8]) -> Option<Self> {
        fn at<const N: usize>(fields: &[u8], offset: usize) -> Option<[u8; N]> {
            fields.get(offset..)?.first_chunk().copied()
        }
        let id = |offset| at(fields, offset).map(TaskId::from_stored);
        let number = |offset| at(fields, offset).map(u32::from_be_bytes);
        let name = |offset: usize| std::str::from_utf8(fields.get(offset..)?).ok()?.parse::<WorkflowName>().ok();
        let key = match tag {
            HOLDER => Self::Holder(Slot(u16::from_be_bytes(at(fields, 0)?)), DedupHash(at(fields, 2)?)),
            GATE => Self::Gate(DedupHash(at(fields, 0)?)),
            LISTED => Self::Listed(DedupHash(at(fields, 0)?), id(24)?),
            EXPIRY => Self::Expiry(u64::from_be_bytes(at(fields, 0)?), id(8)?),
            WORKFLOW => Self::Workflow(NamespaceId(number(0)?), name(4)?),
            VERSION => Self::Version(NamespaceId(number(0)?), name(12)?, u64::from_be_bytes(at(fields, 4)?)),
            CATALOG => Self::Catalog(NamespaceId(number(0)?)),
            _ => {
                let part = *Part::ALL.get(usize::from(tag.checked_sub(PARTS)?))?;
                Self::Part(part, id(0)?, At { step: number(16)?, child: number(20)?.checked_sub(1) })
            }
        };
        (key.bytes()[1..] == *fields).then_some(key)
    }

    /// The run that the key names.
    pub fn run(&self) -> Option<TaskId> {
        match self {
            Self::Part(_, id, _) | Self::Listed(_, id) | Self::Expiry(_, id) => Some(*id),
            _ => None,
        }
    }

    /// The slot with which the row moves.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::Holder(slot, _) => Some(*slot),
            Self::Gate(hash) => Some(hash.slot()),
            _ => self.run().map(TaskId::slot),
        }
    }
}
