//! Files and sockets: how many each part of a node may have open, of those that the system lets the process have.
//!
//! A store that cannot open a file is the node's end. So it has its share first; then the other nodes and etcd, without
//! whom nothing is led; and callbacks and clients, whose number others decide about, share the rest. What is being closed
//! takes a moment to be gone, so a part of all is nobody's.

use boomerang_base::flags::{WrongFlag, wrong};
use boomerang_server::connection_limiter::ConnectionLimits;
use boomerang_server::http;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Threads, listeners, the lock, one log of a job, certificates that are read, and names that are looked up, 64 at a time.
const OWN: usize = 160;
/// Tables that the store keeps open, as far as there is room: with more of them, some are opened anew for each read.
const TABLES_MAX: usize = 512;
const TABLES_MIN: usize = 32;
/// What the store has open besides: its log, and what it merges and takes in.
const STORE_BESIDE: usize = 64;
/// Eight connections with each of 16 nodes, 256 that have not shown yet who they are, and those to etcd.
const PEERS: usize = 400;
/// One of so many is nobody's.
const SPARE: usize = 16;
/// Callbacks have one of so many for sure, of what they share with clients; and what clients leave.
const CALLBACKS: usize = 3;
/// Clients over HTTP have one of so many, of the same.
const HTTP: usize = 16;
/// Fewer than this, and a part would have hardly any.
const ALONE_MIN: usize = 512;
const IN_A_CLUSTER_MIN: usize = 1_024;

/// What is wanted.
#[derive(Debug, Clone, Copy)]
pub struct Wanted {
    /// The node has others to speak to.
    pub in_a_cluster: bool,
    /// Sockets for callbacks, as many as these could ever use.
    pub callbacks: usize,
    pub clients: ConnectionLimits,
    /// Somebody has asked for that many clients: fewer are not what was meant.
    pub clients_are_given: bool,
}

/// Who may have how many open.
#[derive(Debug, Clone, Copy)]
pub struct Shares {
    pub tables: usize,
    pub callbacks: usize,
    pub http: ConnectionLimits,
    pub clients: ConnectionLimits,
}

/// Takes whatever may be had without asking anybody: most systems begin with 1,024. Returns how many that is.
pub fn take_all() -> usize {
    let before = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: before.maximum, ..before }) {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Shares out `limit` files.
pub fn share_out(limit: usize, wanted: Wanted) -> Result<Shares, WrongFlag> {
    let least = if wanted.in_a_cluster { IN_A_CLUSTER_MIN } else { ALONE_MIN };
    if limit < least {
        let why = format!("the system lets this process have {limit} files open, and a node needs {least}; raise it");
        return Err(wrong("ulimit -n", why));
    }
    let mut left = limit - limit / SPARE - OWN - STORE_BESIDE - if wanted.in_a_cluster { PEERS } else { 0 };
    let tables = (left / 4).clamp(TABLES_MIN, TABLES_MAX);
    left -= tables;
    let http = (left / HTTP).min(http::GUESTS_MAX);
    left -= http;
    let clients_max = left - (left / CALLBACKS).min(wanted.callbacks);
    let ConnectionLimits { all, of_an_address } = wanted.clients;
    if all > clients_max && wanted.clients_are_given {
        let why = format!(
            "{all} connections, and the {limit} files that the system lets this process have open leave room for \
             {clients_max}; raise 'ulimit -n', or ask for fewer"
        );
        return Err(wrong("--connections-max", why));
    }
    let clients = if all > clients_max {
        tracing::warn!(files = limit, connections_max = clients_max, "fewer client connections: 'ulimit -n' is low");
        ConnectionLimits { all: clients_max, of_an_address: of_an_address.min(clients_max.div_ceil(2)) }
    } else {
        wanted.clients
    };
    Ok(Shares {
        tables,
        callbacks: (left - clients.all).min(wanted.callbacks),
        http: ConnectionLimits { all: http, of_an_address: http.div_ceil(2) },
        clients,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(in_a_cluster: bool, clients: Option<usize>) -> Wanted {
        let all = clients.unwrap_or(10_000);
        let clients_are_given = clients.is_some();
        let clients = ConnectionLimits { all, of_an_address: all.div_ceil(2) };
        Wanted { in_a_cluster, callbacks: 16_384, clients, clients_are_given }
    }

    #[test]
    fn the_store_comes_first_and_clients_last() {
        for (limit, in_a_cluster, clients, expected) in [
            // Limit, cluster, connections asked for; tables, callbacks, over HTTP, clients.
            (512, false, None, (64, 60, 12, 120)),
            (1_024, false, None, (184, 172, 34, 346)),
            (1_024, true, None, (84, 79, 15, 158)),
            (4_096, false, None, (512, 970, 194, 1_940)),
            (4_096, false, Some(100), (512, 2_810, 194, 100)),
            (20_000, false, None, (512, 6_889, 1_125, 10_000)),
            (65_536, true, None, (512, 16_384, 3_769, 10_000)),
            (usize::MAX, false, Some(1_000_000), (512, 16_384, 5_000, 1_000_000)),
        ] {
            let wanted = wanted(in_a_cluster, clients);
            let shares = share_out(limit, wanted).unwrap();
            let Shares { tables, callbacks, http, clients } = shares;
            assert_eq!((tables, callbacks, http.all, clients.all), expected, "of {limit} for {wanted:?}");
            assert!(clients.of_an_address <= clients.all && http.of_an_address <= http.all, "{shares:?}");
            let peers = if in_a_cluster { PEERS } else { 0 };
            let all = OWN + STORE_BESIDE + peers + tables + callbacks + http.all + clients.all;
            assert!(all <= limit - limit / SPARE, "{all} of {limit}: {shares:?}");
        }
    }

    #[test]
    fn what_there_is_no_room_for_is_refused_by_name() {
        for (limit, in_a_cluster, clients, why) in [
            (511, false, None, "ulimit -n: the system lets this process have 511 files open, and a node needs 512"),
            (1_023, true, None, "a node needs 1024"),
            (1_024, false, Some(347), "--connections-max: 347 connections"),
            (1_024, false, Some(347), "the 1024 files that the system lets this process have open leave room for 346"),
        ] {
            let error = share_out(limit, wanted(in_a_cluster, clients)).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
