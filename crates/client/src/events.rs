//! What has happened lately, for those who watch. What became of a task for certain is in its history.

use super::{Client, ClientError};
use boomerang_task::{ClientRef, TaskRef};
use boomerang_wire::proto::event::What;
use boomerang_wire::proto::{Event, ListEventsRequest, ListEventsResponse};

/// Which events are wanted. The default is all that the client may see.
#[derive(Debug, Clone, Default)]
pub struct EventFilter {
    /// Only of these kinds; none is all.
    pub what: Vec<What>,
    /// Only of this client's tasks; others than one's own are for administrators.
    pub client_id: Option<ClientRef>,
    /// Only of this task.
    pub task: Option<TaskRef>,
    /// Only of tasks that have all of these labels, as in [`TaskFilter`](super::TaskFilter).
    pub labels: Vec<String>,
}

/// Up to where somebody has heard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
    /// Nothing: those that the nodes remember come first.
    Nothing,
    /// Whatever has happened until now.
    UntilNow,
    /// Until here: [`EventPage::heard`] of the page before, or the token of an event.
    Until(String),
}

/// Some events, in the order of their time.
#[derive(Debug, Clone)]
pub struct EventPage {
    /// There may be none.
    pub events: Vec<Event>,
    /// For the next page.
    pub heard: Heard,
}

impl Client {
    /// What has happened since, up to a page of it. Whoever watches asks again and again.
    pub async fn events(&self, filter: EventFilter, heard: Heard) -> Result<EventPage, ClientError> {
        let from_now = heard == Heard::UntilNow;
        let next_token = if let Heard::Until(token) = heard { token } else { String::new() };
        let request = ListEventsRequest {
            next_token,
            from_now,
            limit: 0,
            what: filter.what.into_iter().map(Into::into).collect(),
            client_id: filter.client_id.map(|client| client.to_string()).unwrap_or_default(),
            task_id: filter.task.map(|task| task.to_string()).unwrap_or_default(),
            labels: filter.labels,
            until_ms: 0,
        };
        let ListEventsResponse { events, next_token, .. } = self.call(request).await?;
        Ok(EventPage { events, heard: Heard::Until(next_token) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::exchange;
    use super::*;
    use boomerang_wire::proto::boomerang_envelope::Payload;

    #[tokio::test]
    async fn each_page_says_where_the_next_one_begins() {
        for (heard, sent) in
            [(Heard::Nothing, (false, "")), (Heard::UntilNow, (true, "")), (Heard::Until("e07".into()), (false, "e07"))]
        {
            let ask = async |client: Client| client.events(EventFilter::default(), heard).await;
            let answer = ListEventsResponse { next_token: "e08".into(), ..Default::default() };
            let (request, page) = exchange(Payload::ListEventsResponse(answer), ask).await;
            assert_eq!(page.unwrap().heard, Heard::Until("e08".into()));
            let Payload::ListEventsRequest(request) = request else { panic!("{request:?}") };
            assert_eq!((request.from_now, request.next_token.as_str()), sent);
        }
    }
}
