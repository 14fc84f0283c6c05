//! Tasks, a page at a time, for whoever lists them.

use super::show::{TASK_TITLES, task_object, task_row};
use super::{Context, ToolError};
use boomerang_client::{Client, TaskFilter, TaskView};

/// What is asked for at a time: a page with its payloads has to fit into one frame.
const PAGE_TASKS: u64 = 100;

/// Calls `take` with each page until there are `left`; true when there is more beyond them.
pub(super) async fn each_page(
    client: &Client,
    mut filter: TaskFilter,
    mut left: u64,
    mut take: impl FnMut(Vec<TaskView>) -> Result<(), ToolError>,
) -> Result<bool, ToolError> {
    loop {
        filter.limit = u32::try_from(left.min(PAGE_TASKS)).expect("a page is small");
        let mut page = client.list(filter.clone()).await?;
        // A node may have another idea of a page than we asked for.
        let cut = page.tasks.len() as u64 > left;
        page.tasks.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        left -= page.tasks.len() as u64;
        take(page.tasks)?;
        match page.next_token {
            Some(token) if left > 0 && !cut => {
                if token == filter.token {
                    return Err(ToolError::Undone(format!("the node repeats its page token '{token}'")));
                }
                filter.token = token;
            }
            token => return Ok(cut || token.is_some()),
        }
    }
}

/// Each page is a table of its own, since the next ones are not known yet; only the first has a head.
pub(super) fn print_page(tasks: &[TaskView], head: bool, context: &Context) -> Result<(), ToolError> {
    context.output.page(&TASK_TITLES, head && !tasks.is_empty(), tasks, task_row, task_object)
}
