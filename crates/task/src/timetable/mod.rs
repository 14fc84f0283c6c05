//! Timetables: intervals, cron lines and explicit instants, minus exclusions, and the due instants that follow from them.
//!
//! Zone data, date lists and the time come in as values, and every question is answered with a bounded amount of work. The answers
//! depend on the zone data and on the release, so a leader computes them and `apply` only stores them.
//!
//! - [`definition`]: what a client says; [`parse`]: the syntax of a cron line; [`words`]: both in English
//! - [`pattern`]: a cron line as bit sets; [`calendar`]: months and date lists; [`zone`]: offsets from UTC
//! - [`local`]: matching on the wall clock; [`search`]: the same in real time, across changes of the offset
//! - [`compiled`]: the questions that can be asked; [`hash`]: what stands in for chance
//! ```
//! use boomerang_task::timetable::{Context, Timetable, Zone, seed};
//! use boomerang_task::when::parse_instant;
//!
//! let (zone, now_ms) = (Zone::bundled("America/New_York")?, parse_instant("2026-03-08T00:00:00Z")?);
//! let context = Context::new(zone.clone(), seed("default", "nightly"), now_ms);
//! let due_ms = Timetable::cron("30 2 * * *").compile(&context)?.first(now_ms)?;
//! // That night has no 02:30.
//! assert_eq!(zone.format(due_ms), "2026-03-08T03:00:00-04:00");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod calendar;
mod compiled;
mod definition;
mod hash;
mod local;
mod parse;
mod pattern;
mod search;
#[cfg(test)]
mod tests;
mod words;
mod zone;

pub use calendar::Dates;
pub use compiled::{Compiled, Context, Counted, Dst, Previewed};
pub use definition::{DstGap, DstOverlap, Every, Overlap, Timetable};
pub use hash::seed;
pub use search::Unfinished;
pub use words::explain;
pub use zone::{Zone, bundled_version, bundled_zones};

/// The number of a backfilled occurrence less its due instant: above all regular numbers, and the sum is exact in JSON.
pub const BACKFILLED: u64 = 1 << 52;
