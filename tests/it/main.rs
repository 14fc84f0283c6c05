//! What nodes, clients and tools do, seen from outside: real processes, sockets and disks. One program, because each would
//! compile the clients and HTTP anew.
//!
//! These tests run beside each other. Those that measure, or keep a whole cluster at work, are in `tests/alone`.

#[path = "../common/mod.rs"]
mod common;

mod access;
mod administration;
mod agent;
mod any_node;
mod bad_input;
mod bulk;
mod clock;
mod crowds;
mod etcd_access;
mod faktory;
mod firing;
mod folder;
mod forbidden;
mod full_disk;
mod guides;
mod http;
mod job_commands;
mod job_logs;
mod legacy;
mod life;
mod liveness;
mod panel;
mod panics;
mod peer_network;
mod placement;
mod quotas;
mod rest;
mod retries;
mod routing;
mod scenarios;
mod slots;
mod stop;
mod task_jobs;
mod tls;
