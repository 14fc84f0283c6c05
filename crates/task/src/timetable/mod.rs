//! Timetables.

mod definition;

pub use definition::{DstGap, DstOverlap, Every, Overlap, Timetable};
