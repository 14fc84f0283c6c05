//! Cluster status and administration.

pub(crate) mod alarms;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod overview;

use super::{Endpoint, dead_letters, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    cluster::summary,
    cluster::nodes,
    cluster::groups,
    cluster::settings,
    control::drain,
    control::undrain,
    control::forget,
    control::ok_to_stop,
    control::transfer_leaders,
    control::undo_transfer_leaders,
    control::move_replica,
    control::verify,
    control::rebalance,
    overview::activity,
    overview::count,
    alarms::list,
    dead_letters::groups
];
