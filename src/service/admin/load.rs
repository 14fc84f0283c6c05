//! Adds up the load that the nodes report in their statuses.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use boomerang_core::Owner;
use boomerang_wire::proto::{ClusterLoad, NamespaceLoad};

use super::cluster::statuses;
use crate::Service;
use crate::problem::Problem;
use crate::quotas::usage::{OWNERS_PER_REQUEST, cluster_usage};

/// The load and the stored data of every namespace, busiest first.
pub(crate) async fn of_cluster(service: &Service) -> Result<ClusterLoad, Problem> {
    let node = &*service.node;
    let names = Vec::from_iter(node.directory.namespaces()?);
    let mut is_complete = true;
    let mut loads = BTreeMap::new();
    for names in names.chunks(OWNERS_PER_REQUEST) {
        let owners = Vec::from_iter(names.iter().map(|(_, row)| Owner::whole_namespace(row.id)));
        let usage = Box::pin(cluster_usage(node, &service.quotas, &owners)).await;
        is_complete &= usage.is_complete;
        for ((name, row), stored) in names.iter().zip(usage.stored) {
            let load = NamespaceLoad {
                namespace: name.to_string(),
                tasks: stored.amount.tasks,
                stored_bytes: stored.total_bytes(),
                ..Default::default()
            };
            loads.insert(row.id.0, load);
        }
    }
    for rates in statuses(node).into_values().flat_map(|status| status.namespace_rates) {
        let Some(load) = loads.get_mut(&rates.namespace) else { continue };
        load.requests_per_second += rates.requests;
        load.rejections_per_second += rates.rejections;
        load.deliveries_per_second += rates.deliveries;
        load.failures_per_second += rates.failures;
    }
    let mut namespaces = Vec::from_iter(loads.into_values());
    namespaces.sort_by_key(|load| {
        let per_minute = 60.0 * (load.requests_per_second + load.deliveries_per_second);
        Reverse((per_minute as u64, load.stored_bytes))
    });
    Ok(ClusterLoad { namespaces, is_complete })
}
