//! Job queues, job logs and the worker.

mod agent;
mod job_commands;
mod job_logs;
mod task_jobs;
