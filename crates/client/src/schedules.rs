//! Previews and history of schedules. Time zones are managed through [`Client::call`].

use boomerang_core::{TaskRef, Timetable};
use boomerang_wire::convert::timetable_to;
use boomerang_wire::proto::{GetTaskRequest, PreviewScheduleRequest, PreviewScheduleResponse};

use super::{Client, ClientError, PastOccurrence};

/// A page of a task's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryPage {
    /// Past occurrences, newest first.
    pub past: Vec<PastOccurrence>,
    /// The token for the next, older page. `None` on the last page.
    pub next_token: Option<String>,
}

impl Client {
    /// Computes the next `count` due times for a schedule with this `timetable` and `name`, without
    /// storing anything. The name matters because it determines the spread (a deterministic offset
    /// added to each due time) and the values of `H` and `~` in cron expressions.
    pub async fn preview(
        &self,
        timetable: &Timetable,
        name: &str,
        count: u32,
    ) -> Result<PreviewScheduleResponse, ClientError> {
        let timetable = Some(timetable_to(timetable));
        self.call(PreviewScheduleRequest {
            timetable,
            name: name.to_owned(),
            count,
            ..Default::default()
        })
        .await
    }

    /// Returns the next `count` due times of a stored task.
    pub async fn next_times(
        &self,
        task: impl Into<TaskRef>,
        count: u32,
    ) -> Result<PreviewScheduleResponse, ClientError> {
        self.call(PreviewScheduleRequest {
            task_id: task.into().to_string(),
            count,
            ..Default::default()
        })
        .await
    }

    /// Returns up to `limit` entries of a task's history; 0 means 100. An empty `token` starts at
    /// the newest entry.
    pub async fn history(
        &self,
        task: impl Into<TaskRef>,
        limit: u32,
        token: &str,
    ) -> Result<HistoryPage, ClientError> {
        let task_id = task.into().to_string();
        let history_token = token.to_owned();
        let response = self
            .call(GetTaskRequest {
                task_id,
                history: true,
                history_limit: limit,
                history_token,
                ..Default::default()
            })
            .await?;
        Ok(HistoryPage {
            past: response.history.into_iter().map(PastOccurrence::from).collect(),
            next_token: Some(response.next_history_token).filter(|token| !token.is_empty()),
        })
    }
}
