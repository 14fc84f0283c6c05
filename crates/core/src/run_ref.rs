//! How a request refers to a workflow run, and which slot stores a run that has a key.
//!
//! A shard can enforce a key or a concurrency limit only if it stores every run concerned. Both
//! kinds of key therefore select their slot with the same hash, and a run can have both if they
//! select it with the same text.

use std::str::FromStr;

use super::{IdempotencyHash, Invalid, ItemId, NamespaceId, Slot, WorkflowName};

/// The value of a `run_id` field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunRef {
    /// A run's ID.
    Id(ItemId),
    /// `key:WORKFLOW/KEY`, which refers to one of the caller's runs.
    Key(WorkflowName, String),
}

impl RunRef {
    /// The prefix of a reference by key.
    pub const KEY_PREFIX: &'static str = "key:";

    /// The slot that stores the run.
    pub fn slot(&self, namespace: NamespaceId) -> Slot {
        match self {
            Self::Id(id) => id.slot(),
            Self::Key(workflow, key) => {
                run_placement_hash(namespace, workflow, run_placement_text(key)).slot()
            }
        }
    }
}

impl FromStr for RunRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let Some(reference) = text.strip_prefix(Self::KEY_PREFIX) else {
            return text.parse().map(Self::Id).map_err(|error: Invalid| error.in_field("run_id"));
        };
        match reference.split_once('/') {
            Some((workflow, key)) if !key.is_empty() => {
                Ok(Self::Key(workflow.parse()?, key.into()))
            }
            _ => Err(Invalid::new(
                "run_id",
                "a reference by key must have the form key:WORKFLOW/KEY",
            )),
        }
    }
}

/// The part of a run's key that selects its slot: `TEXT` if the key starts with `{TEXT}`, and
/// otherwise the whole key.
pub fn run_placement_text(key: &str) -> &str {
    key.strip_prefix('{').and_then(|rest| rest.split_once('}')).map_or(key, |(text, _)| text)
}

/// Hashes a concurrency key, or the [`run_placement_text`] of a key.
pub fn run_placement_hash(
    namespace: NamespaceId,
    workflow: &WorkflowName,
    text: &str,
) -> IdempotencyHash {
    // The separator is unambiguous, because a workflow name contains no slash.
    let namespace = namespace.0.to_be_bytes();
    IdempotencyHash::of(&[&namespace, workflow.as_str().as_bytes(), b"/", text.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_by_key_needs_workflow_and_key() {
        let parsed = "key:ship/orders/17".parse::<RunRef>().unwrap();
        assert_eq!(parsed, RunRef::Key("ship".parse().unwrap(), "orders/17".into()));
        for text in ["key:order-17", "key:ship/", "key:/order-17", "order-17"] {
            assert!(text.parse::<RunRef>().is_err(), "{text} should be rejected");
        }
    }

    #[test]
    fn leading_braces_select_the_slot() {
        for (key, text) in [("a", "a"), ("{a}b}", "a"), ("{}b", ""), ("{a", "{a"), ("a{b}", "a{b}")]
        {
            assert_eq!(run_placement_text(key), text);
        }
    }
}
