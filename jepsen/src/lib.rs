//! Fault tests for Boomerang. Run workloads against a real or simulated cluster, inject faults,
//! record a history, and check it.
//!
//! ```text
//!   workload --> cluster of real processes <-- fault    sim: same code, one thread, simulated time
//!        \             |                      /                          |
//!         '--------> history <---------------'  <------------------------'
//!                      |
//!                    check, one file per guarantee --> verdicts --> report
//! ```
//!
//! - [`history`]: the ordered record of all requests, responses, deliveries and faults
//! - [`check`]: checkers that search a history for violations, one per guarantee
//! - [`cluster`]: nodes and etcd as processes, each in its own network namespace
//! - [`fault`]: fault injection for real clusters
//! - [`workload`]: clients and receivers that record the history
//! - [`payload`]: task payloads that identify the task and control its receiver
//! - [`effects`]: receiver-side deduplication with fencing tokens
//! - `polling`: polling for conditions that have no notification
//! - `oracle`: the expected due times of cron and interval rules, computed without server code
//! - [`sim`]: the deterministic simulation, which uses the same checkers
//! - [`report`]: an HTML report of a history and its verdicts
//! - [`run`]: a complete test run against a real cluster
//! - [`soak`]: a long test run that checks resource usage for growth
//! - [`backup`]: a test of backup and restore, which has its own history and checkers

pub mod backup;
pub mod check;
pub mod cluster;
pub mod effects;
pub mod fault;
pub mod history;
mod oracle;
pub mod payload;
mod polling;
pub mod report;
pub mod run;
pub mod sim;
pub mod soak;
pub mod workload;

// Only for its feature `fault-injection`, which builds the program under test.
use boomerang as _;

use boomerang_rocksdb_build as _;
