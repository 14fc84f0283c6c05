//! Divides the process's file descriptor limit among the parts of a node.
//!
//! The node fails if the store cannot open a file, so the store gets its share first. Connections
//! to peers and etcd come next, because leadership depends on them. Callbacks and clients, whose
//! demand the node does not control, share the rest. A fraction stays unallocated for descriptors
//! that are still being closed.

use boomerang_base::flags::{InvalidFlag, invalid_flag};
use boomerang_server::connection_limiter::ConnectionLimits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::os;
use crate::settings::Settings;

/// Reserved for threads, listeners, the lock file, one job log, certificate reads and
/// [`DNS_SOCKETS_MIN`].
const BASE_FILES: usize = 160;
const DNS_SOCKETS_MIN: usize = 64;
/// An unanswered query is sent three times, each from a new socket.
const SOCKETS_PER_LOOKUP: usize = 3;
/// Maximum number of SST and blob files that the store keeps open. Any further ones are reopened
/// for each read.
const SST_FILES_MAX: usize = 512;
const SST_FILES_MIN: usize = 32;
/// The store's other files: the Raft log, and files being compacted or ingested.
const STORE_OTHER_FILES: usize = 64;
/// Reserved for eight connections to each of 16 nodes, 256 unauthenticated peer connections, and
/// the connections to etcd.
const PEER_SOCKETS: usize = 400;
/// The limit divided by this number stays unallocated.
const SPARE_DIVISOR: usize = 16;
/// Callbacks and clients share a pool. Callbacks are guaranteed the pool's size divided by this
/// number, and also get any part that clients do not need.
const CALLBACK_DIVISOR: usize = 3;
/// Minimum open file limits. Below these, some part of the node would get too few descriptors.
const SINGLE_NODE_MIN: usize = 512;
const CLUSTERED_MIN: usize = 1_024;

/// The descriptors that the configuration calls for.
#[derive(Debug, Clone, Copy)]
pub struct FileDemand {
    /// Whether the node needs peer connections.
    pub is_clustered: bool,
    /// The most sockets that callbacks could use.
    pub callbacks: usize,
    pub clients: ConnectionLimits,
    /// Whether `--connections-max` was set explicitly. If so, a value that does not fit is an error
    /// instead of being lowered.
    pub client_limit_is_explicit: bool,
}

/// How many descriptors each part may have open.
#[derive(Debug, Clone, Copy)]
pub struct FileBudget {
    pub sst_files: usize,
    pub callbacks: usize,
    pub clients: ConnectionLimits,
}

/// Raises the soft limit on open files (often 1,024) to the hard limit, and returns the new limit.
pub fn raise_limit() -> usize {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: os::open_files_max(before.maximum), ..before };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// How many DNS lookups fit within `limit` descriptors. They may use half of the unallocated ones.
pub(crate) fn name_lookups_max(limit: usize) -> usize {
    (DNS_SOCKETS_MIN + limit / SPARE_DIVISOR / 2) / SOCKETS_PER_LOOKUP
}

/// Divides `limit` descriptors, and lowers the concurrency and connection limits in `settings` to
/// fit.
pub(crate) fn fit(settings: &mut Settings, limit: usize) -> Result<FileBudget, InvalidFlag> {
    let demand = FileDemand {
        is_clustered: settings.is_clustered(),
        // Most attempts need their own socket, and the pool may hold the same number of idle
        // connections again.
        callbacks: 2 * settings.dispatch.in_flight_max,
        clients: settings.server.connections,
        client_limit_is_explicit: settings.server.connections_max_is_explicit,
    };
    let files = allocate(limit, demand)?;
    settings.store.limits.open_files_max = files.sst_files;
    settings.callback.sockets_max = files.callbacks;
    // Leave spare sockets, so that attempts wait in the dispatch queue rather than for a socket.
    let attempts_max = settings.dispatch.in_flight_max.min(files.callbacks - files.callbacks / 4);
    settings.dispatch.in_flight_max = attempts_max;
    settings.callback.total_in_flight_max = attempts_max;
    settings.server.connections = files.clients;
    Ok(files)
}

/// Divides `limit` descriptors. Fails if there are too few for a node, or for an explicit
/// `--connections-max`.
pub fn allocate(limit: usize, demand: FileDemand) -> Result<FileBudget, InvalidFlag> {
    let required = if demand.is_clustered { CLUSTERED_MIN } else { SINGLE_NODE_MIN };
    if limit < required {
        let reason =
            format!("the open file limit is {limit}, but a node needs {required}; raise it");
        return Err(invalid_flag("ulimit -n", reason));
    }
    let mut remaining = limit
        - limit / SPARE_DIVISOR
        - BASE_FILES
        - STORE_OTHER_FILES
        - if demand.is_clustered { PEER_SOCKETS } else { 0 };
    let sst_files = (remaining / 4).clamp(SST_FILES_MIN, SST_FILES_MAX);
    remaining -= sst_files;
    let clients_max = remaining - (remaining / CALLBACK_DIVISOR).min(demand.callbacks);
    let ConnectionLimits { total, per_address } = demand.clients;
    if total > clients_max && demand.client_limit_is_explicit {
        let reason = format!(
            "{total} connections requested, but the open file limit of {limit} allows only \
             {clients_max}; raise 'ulimit -n' or lower this flag"
        );
        return Err(invalid_flag("--connections-max", reason));
    }
    let clients = if total > clients_max {
        tracing::warn!(
            files = limit,
            connections_max = clients_max,
            "client connection limit reduced because 'ulimit -n' is low"
        );
        ConnectionLimits {
            total: clients_max,
            per_address: per_address.min(clients_max.div_ceil(2)),
        }
    } else {
        demand.clients
    };
    Ok(FileBudget {
        sst_files,
        callbacks: (remaining - clients.total).min(demand.callbacks),
        clients,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(is_clustered: bool, clients: Option<usize>) -> FileDemand {
        let total = clients.unwrap_or(15_000);
        let client_limit_is_explicit = clients.is_some();
        let clients = ConnectionLimits { total, per_address: total.div_ceil(2) };
        FileDemand { is_clustered, callbacks: 16_384, clients, client_limit_is_explicit }
    }

    #[test]
    fn store_is_allocated_first_and_clients_last() {
        for (limit, is_clustered, clients, expected) in [
            // (limit, clustered, requested connections, (SST files, callbacks, clients))
            (512, false, None, (64, 64, 128)),
            (1_024, false, None, (184, 184, 368)),
            (1_024, true, None, (84, 84, 168)),
            (4_096, false, None, (512, 1_034, 2_070)),
            (4_096, false, Some(100), (512, 3_004, 100)),
            (20_000, false, None, (512, 6_004, 12_010)),
            (65_536, true, None, (512, 16_384, 15_000)),
            (usize::MAX, false, Some(1_000_000), (512, 16_384, 1_000_000)),
        ] {
            let demand = demand(is_clustered, clients);
            let budget = allocate(limit, demand).unwrap();
            let FileBudget { sst_files, callbacks, clients } = budget;
            assert_eq!(
                (sst_files, callbacks, clients.total),
                expected,
                "limit {limit}, {demand:?}"
            );
            assert!(clients.per_address <= clients.total, "{budget:?}");
            let peers = if is_clustered { PEER_SOCKETS } else { 0 };
            let total =
                BASE_FILES + STORE_OTHER_FILES + peers + sst_files + callbacks + clients.total;
            assert!(total <= limit - limit / SPARE_DIVISOR, "{total} of {limit}: {budget:?}");
        }
    }

    #[test]
    fn insufficient_limit_error_names_the_setting() {
        for (limit, is_clustered, clients, expected) in [
            (511, false, None, "ulimit -n: the open file limit is 511, but a node needs 512"),
            (1_023, true, None, "a node needs 1024"),
            (1_024, false, Some(369), "--connections-max: 369 connections"),
            (1_024, false, Some(369), "the open file limit of 1024 allows only 368"),
        ] {
            let error = allocate(limit, demand(is_clustered, clients)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
