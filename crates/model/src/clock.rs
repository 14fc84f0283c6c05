//! The virtual clock of `boomerang dev --virtual-clock`.

use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::times::{Instant, Span};

/// The time on the node's virtual clock
#[derive(Debug, Serialize, ToSchema)]
pub struct ClockTime {
    pub now: Instant,
}

/// How far to advance the virtual clock. Set either `by` or `to`
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"by": "30d"}))]
pub struct ClockAdvance {
    /// How much time to skip. With `0s`, the request only waits for the work that is already due
    pub by: Option<Span>,
    /// The new time, which must not be in the past
    pub to: Option<Instant>,
    /// How much real time the request may take, up to 1h. Default: 1m
    pub timeout: Option<Span>,
}
