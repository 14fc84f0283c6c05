//! Computes due times from a timetable: a set of intervals, cron expressions and explicit times,
//! minus exclusions.
//!
//! Callers pass in the time zone data, date lists and current time, and every query does a bounded
//! amount of work. Results depend on the time zone data and the release, so replicas could
//! disagree. Therefore only the leader computes due times, and the state machine just stores them.
//!
//! - [`definition`]: the timetable as a client specifies it
//! - [`compiled`]: queries on a validated timetable
//! - [`parse`], [`pattern`]: cron syntax, and its representation as bit sets
//! - [`calendar`], [`zone`]: months, date lists and UTC offsets
//! - [`local`]: matching in local time
//! - [`search`]: matching in UTC, across offset changes
//! - [`hash`]: deterministic pseudo-random values
//! - [`describe`]: English descriptions
//!
//! ```
//! use boomerang_core::time_format::parse_instant;
//! use boomerang_core::timetable::{Context, Timetable, Zone, seed};
//!
//! let zone = Zone::bundled("America/New_York")?;
//! let now_ms = parse_instant("2026-03-08T00:00:00Z")?;
//! let context = Context::new(zone.clone(), seed("default", "nightly"), now_ms);
//! let due_ms = Timetable::cron("30 2 * * *").compile(&context)?.first(now_ms)?;
//! // Daylight saving time skips 02:30 that night.
//! assert_eq!(zone.format(due_ms), "2026-03-08T03:00:00-04:00");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod calendar;
mod compiled;
mod definition;
mod describe;
mod hash;
mod local;
mod parse;
mod pattern;
mod search;
#[cfg(test)]
mod tests;
mod zone;

pub use calendar::Dates;
pub use compiled::{CompiledTimetable, Context, Dst, DueCount, PreviewEntry};
pub use definition::{DstGap, DstOverlap, Every, Overlap, Timetable};
pub use describe::explain;
pub use hash::{seed, split_mix};
pub use search::BudgetExhausted;
pub use zone::{UTC, Zone, bundled_version, bundled_zones};

/// A backfilled occurrence (one that is run on request for a past due time) is numbered with this
/// base plus its due time. The sum is above all regular occurrence numbers, and small enough to be
/// exact in JSON.
pub const BACKFILL_BASE: u64 = 1 << 52;
