//! Cluster status and administration.

pub(crate) mod alarms;
pub(crate) mod cluster;
pub(crate) mod control;
pub(crate) mod overview;

use utoipa_axum::routes;

use super::{ApiRouter, dead_letters};

pub(super) fn routes(router: ApiRouter) -> ApiRouter {
    router
        .routes(routes!(cluster::summary))
        .routes(routes!(cluster::nodes))
        .routes(routes!(cluster::groups))
        .routes(routes!(cluster::settings))
        .routes(routes!(control::drain))
        .routes(routes!(control::undrain))
        .routes(routes!(control::forget))
        .routes(routes!(control::ok_to_stop))
        .routes(routes!(control::transfer_leaders))
        .routes(routes!(control::undo_transfer_leaders))
        .routes(routes!(control::move_replica))
        .routes(routes!(control::verify))
        .routes(routes!(control::rebalance))
        .routes(routes!(overview::activity))
        .routes(routes!(overview::count))
        .routes(routes!(alarms::list))
        .routes(routes!(dead_letters::groups))
}
