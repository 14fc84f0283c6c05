//! Schedule previews, date lists and time zone rules. Schedules are created as [`crate::tasks`].

pub(crate) mod date_lists;
pub(crate) mod preview;
#[cfg(test)]
mod tests;
pub(crate) mod zones;
