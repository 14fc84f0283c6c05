//! Black-box tests of nodes, clients and tools, using real processes, sockets and disks. They share
//! one test binary so that the clients and the HTTP stack are compiled only once.

mod access;
mod any_node;
mod api;
mod cluster;
mod common;
mod compat;
mod jobs;
mod load;
mod operations;
mod tasks;

use boomerang_rocksdb_build as _;
