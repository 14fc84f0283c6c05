//! Black-box tests of nodes, clients and tools, using real processes, sockets and disks. They share
//! one test binary so that the clients and the HTTP stack are compiled only once.

#[path = "../common/mod.rs"]
mod common;

mod access;
mod administration;
mod agent;
mod alarms;
mod any_node;
mod backup;
mod backup_snapshot;
mod bad_input;
mod bench;
mod bulk;
mod callback_guard;
mod clock;
mod config_check;
mod conformance;
mod data_dir;
mod dispatch;
mod doctor;
mod etcd_access;
mod etcd_members;
mod faktory;
mod feed;
mod full_disk;
mod guides;
mod health;
mod http;
mod job_commands;
mod job_logs;
mod legacy;
mod lifecycle;
mod liveness;
mod load;
mod logs;
mod metrics;
mod panel;
mod panics;
mod peer_network;
mod placement;
mod postgres;
mod quotas;
mod recover;
mod relay;
mod rest;
mod retries;
mod routing;
mod runbooks;
mod scenarios;
mod setup;
mod shutdown;
mod slots;
mod task_jobs;
mod tls;
mod unauthenticated;
mod virtual_clock;

use boomerang_rocksdb_build as _;
