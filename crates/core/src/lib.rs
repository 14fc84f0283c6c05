//! Core domain types shared by all Boomerang crates.
//!
//! This crate does not depend on prost, RocksDB, tokio, a clock or a random number generator:
//! callers pass in IDs and timestamps. Constructors and `validate` methods check input once, so
//! later code need not check it again.
//!
//! - [`id`]: task, dead letter and client IDs
//! - [`slot`]: slots, shards and Raft groups
//! - [`policy`]: callback, retry and dead-letter settings, with [HTTP options](HttpHeaders),
//!   [named destinations](DestinationName) and [message brokers](BrokerUrl)
//! - [`due`](Due), [`recurrence`]: a task's first due time and repeat interval
//! - [`timetable`]: due times from cron expressions, time zones and exclusions
//! - [`delivery`]: one outgoing attempt, its fencing token and its outcome
//! - [`tags`], [`headers`](Headers): a task's name, labels and payload metadata
//! - [`queue`](QueueName): job queues
//! - [`owner`], [`role`]: ownership, roles and permissions
//! - [`limits`], [`quota`](Quota): limits on one request and on total usage
//! - [`name`], [`check`]: validation of names, sizes and numbers
//! - [`time_format`]: parsing and formatting of durations and timestamps
//! - [`since`]: serde helpers for fields that older storage formats lack
//! - [`locks`]: the lock wrappers that all crates use
//!
//! ```
//! use boomerang_core::{Callback, Retry};
//!
//! let callback = Callback::from_url("http://shop:8080/due").expect("supported scheme").unwrap();
//! assert_eq!(callback.endpoint.as_str(), "http://shop:8080/due");
//! // Delays after the first four attempts, without jitter.
//! let delays = (1..=4).map(|attempt| Retry::CALLBACK.next_due(attempt, 0, None, 0));
//! assert_eq!(delays.collect::<Vec<_>>(), [Some(1_000), Some(2_000), Some(4_000), Some(8_000)]);
//! ```

#![warn(missing_docs)]

mod backoff;
pub mod causes;
mod check;
mod claim_limits;
mod delivery;
mod due;
mod headers;
mod id;
mod invalid;
mod limits;
pub mod locks;
mod name;
mod owner;
mod policy;
mod queue;
mod quota;
mod recurrence;
mod role;
mod run_ref;
pub mod since;
mod slot;
mod tags;
pub mod time_format;
pub mod timetable;

pub use backoff::JitteredBackoff;
pub use check::{check_limit, truncate_utf8, truncated};
pub use claim_limits::{Block, ClaimLimits, ClaimUsage, RateShare, RateUsage};
pub use delivery::{
    DeadLetterNotice, Delivery, DeliveryId, FailedResponse, Failure, FailureClass, Fence, Outcome,
};
pub use due::Due;
pub use headers::Headers;
pub use id::{ClientId, DeadLetterId, IdempotencyHash, ItemId, TaskRef};
pub use invalid::Invalid;
pub use limits::{ClientLimits, Limits};
pub use name::check_name;
pub use owner::{AccessScope, ClientNumber, ClientRef, NamespaceId, NamespaceName, Owner};
pub use policy::broker::{
    BROKER_SERVERS_MAX, BrokerCredentials, BrokerOptions, BrokerTls, BrokerUrl, KafkaCompression,
    SaslMechanism,
};
pub use policy::destination::{DestinationName, DestinationUser};
pub use policy::http::{HttpHeaders, HttpMethod};
pub use policy::url::UrlParts;
pub use policy::{
    Backoff, Callback, CallbackOptions, Endpoint, Policy, PolicyId, Protocol, Retry, RetryDefaults,
    Secret,
};
pub use queue::{JobState, Partition, QueueName, QueueSettings, Resources, WorkerId, WorkflowName};
pub use quota::{Quota, QuotaResource};
pub use recurrence::{Missed, Recurrence};
pub use role::{Grants, Permission, PermissionExtent, Role, RoleScope, Roles, ScopedRole};
pub use run_ref::{RunRef, run_placement_hash, run_placement_text};
pub use slot::{GroupId, SHARDS_MAX, SLOTS, ShardId, Slot, SlotMove, SlotRange, SlotSet, Slots};
pub use tags::{LabelHash, Tags};
pub use timetable::Timetable;

/// Unix time in milliseconds, as assigned by a shard's leader.
pub type InstantMs = u64;
