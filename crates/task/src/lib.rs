//! The vocabulary: what a task is, as types that check themselves.
//!
//! Every other room speaks in these words. This one knows no prost, RocksDB, tokio, clock or random number: ids and
//! instants come in as values. A value of one of these types is valid; whoever holds it need not check it again.
//!
//! - [`id`]: task ids, dead letters, client names; [`slot`]: slots, shards and groups
//! - [`policy`]: where a callback goes, how often it is tried, what happens in the end
//! - [`due`](Due): when it is to be; [`delivery`]: one attempt on its way out, with its fence
//! - [`recurrence`]: how a task goes on; [`tags`]: its name and labels; [`headers`](Headers): what goes with its payload
//! - [`timetable`]: cron lines, zones and exclusions, and the due instants that follow from them
//! - [`queue`](QueueName): where jobs wait for workers; [`workflow`]: steps that wait for each other
//! - [`owner`]: whom it belongs to; [`role`]: who may do what with it
//! - [`limits`]: the bounds on what a client may ask for; [`quota`](Quota): on what it may have
//! - [`locks`]: no word, but what all crates have in common besides
//! ```
//! use boomerang_task::{Callback, Retry};
//!
//! let callback = Callback::from_url("http://shop:8080/due").expect("a scheme that is known").unwrap();
//! assert_eq!(callback.endpoint.as_str(), "http://shop:8080/due");
//! // Delays after the first four attempts, without jitter.
//! let again = (1..=4).map(|attempt| Retry::CALLBACK.next_due(attempt, 0, None, 0));
//! assert_eq!(again.collect::<Vec<_>>(), [Some(1_000), Some(2_000), Some(4_000), Some(8_000)]);
//! ```

#![warn(missing_docs)]

mod delivery;
mod due;
mod headers;
mod id;
mod limits;
pub mod locks;
mod owner;
mod pauses;
mod policy;
mod queue;
mod quota;
mod recurrence;
mod role;
pub mod since;
mod slot;
mod tags;
pub mod timetable;
pub mod when;
pub mod workflow;

pub use delivery::{DeadLetterNotice, Delivery, Failure, FailureClass, Fence, Outcome};
pub use due::Due;
pub use headers::Headers;
pub use id::{ClientId, DeadLetterId, DedupHash, TaskId, TaskRef};
pub use limits::{ClientLimits, Limits};
pub use owner::{ClientNumber, ClientRef, NamespaceId, NamespaceName, Owner, Reach};
pub use pauses::Pauses;
pub use policy::{Backoff, Callback, CallbackOptions, Endpoint, Policy, PolicyId, Protocol, Retry, Secret};
pub use queue::{JobState, Partition, QueueName, QueueSettings, Resources, WorkerId, WorkflowName};
pub use quota::{Limited, Quota};
pub use recurrence::{Missed, Recurrence};
pub use role::{Extent, Grants, Place, Right, Role, RoleIn, Roles};
pub use slot::{GroupId, SHARDS_MAX, SLOTS, ShardId, Slot, SlotMove, SlotRange, SlotSet, Slots};
pub use tags::Tags;
pub use timetable::Timetable;

/// Milliseconds since 1970, as the leader of a shard stamps them.
pub type InstantMs = u64;

/// Why a value was refused. The text names the field and the rule, and goes to the caller as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

impl Invalid {
    /// `text` names the field and the rule.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Prefixes the field name with the path of its parent.
    pub fn within(self, path: &str) -> Self {
        Self(format!("{path}.{}", self.0))
    }
}
