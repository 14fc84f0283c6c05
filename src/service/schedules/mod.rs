//! Schedule previews, date lists and time zone rules. Schedules are created as [`crate::tasks`].

mod date_lists;
mod preview;
#[cfg(test)]
mod tests;
mod zones;
