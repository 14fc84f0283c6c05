//! The future and the past of a schedule. Zones and date lists are managed through [`Client::call`].

use boomerang_task::{TaskRef, Timetable};
use boomerang_wire::convert::timetable_to;
use boomerang_wire::proto::{GetTaskRequest, PreviewScheduleRequest, PreviewScheduleResponse};

use super::{Client, ClientError, PastOccurrence};

/// A page of what became of a task's due instants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LedgerPage {
    /// The latest first.
    pub past: Vec<PastOccurrence>,
    /// The token of the next, older page; `None` on the last one.
    pub next_token: Option<String>,
}

impl Client {
    /// The next `count` due instants that a schedule called `name` would have. Nothing is stored.
    pub async fn preview(
        &self,
        timetable: &Timetable,
        name: &str,
        count: u32,
    ) -> Result<PreviewScheduleResponse, ClientError> {
        let timetable = Some(timetable_to(timetable));
        self.call(PreviewScheduleRequest { timetable, name: name.to_owned(), count, ..Default::default() }).await
    }

    /// The next `count` due instants of a stored task.
    pub async fn next_times(
        &self,
        task: impl Into<TaskRef>,
        count: u32,
    ) -> Result<PreviewScheduleResponse, ClientError> {
        self.call(PreviewScheduleRequest { task_id: task.into().to_string(), count, ..Default::default() }).await
    }

    /// Up to `limit` entries of a task's history, 100 if that is 0. An empty `token` begins with the latest.
    pub async fn ledger(&self, task: impl Into<TaskRef>, limit: u32, token: &str) -> Result<LedgerPage, ClientError> {
        let (task_id, history_token) = (task.into().to_string(), token.to_owned());
        let answer = self.call(GetTaskRequest { task_id, history: true, history_limit: limit, history_token }).await?;
        Ok(LedgerPage {
            past: answer.history.into_iter().map(PastOccurrence::from).collect(),
            next_token: Some(answer.next_history_token).filter(|token| !token.is_empty()),
        })
    }
}
