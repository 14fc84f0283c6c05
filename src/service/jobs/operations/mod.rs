//! Request handlers for jobs, queues, workers and job logs.

mod append_log;
mod cancel;
mod delete_queue;
mod drain_worker;
mod finish;
mod get;
mod heartbeat;
mod list;
mod list_queues;
mod list_workers;
mod partition;
mod poll;
mod purge_queue;
mod put_queue;
mod read_log;
mod retry;
mod submit;
mod update;
mod worker_heartbeat;
