//! Key fields of the rows of workflow runs.

use boomerang_core::{GroupId, IdempotencyHash, ItemId, NamespaceId, Owner, WorkflowName};
use boomerang_workflow::StepNumber;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::RowKey;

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

/// The constructor of a key that consists of a run and a step, such as [`super::Key::step`].
pub type RunRowKind<K> = fn(GroupId, ItemId, StepRef) -> RowKey<K>;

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
