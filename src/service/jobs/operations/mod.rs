//! Request handlers for jobs, queues, workers and job logs.

pub(crate) mod append_log;
pub(crate) mod cancel;
pub(crate) mod delete_queue;
pub(crate) mod drain_worker;
pub(crate) mod finish;
pub(crate) mod heartbeat;
pub(crate) mod list;
pub(crate) mod list_queues;
pub(crate) mod list_workers;
pub(crate) mod purge_queue;
pub(crate) mod put_queue;
pub(crate) mod read_log;
pub(crate) mod retry;
pub(crate) mod update;
pub(crate) mod worker_heartbeat;
