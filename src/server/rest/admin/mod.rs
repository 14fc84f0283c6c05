//! Cluster status and administration.

pub(crate) mod alarms;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod overview;
