//! Job queues, job logs and the worker.

mod agent;
mod job_commands;
mod job_logs;
mod partitions;
mod task_jobs;
