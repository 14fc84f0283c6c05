//! Compatibility with the original Boomerang's clients and web panel.

pub(crate) mod tcp;
pub(crate) mod web;

use boomerang_wire::proto::TaskDetails;

/// The original server forgets a task as soon as it has finished.
fn finished_task_error(task: &TaskDetails) -> String {
    format!("Task not found: task {} has finished", task.task_id)
}
