//! Recent events, for monitoring. Events are best effort; the task history is the authoritative
//! record.

use super::{Client, ClientError};
use boomerang_core::{ClientRef, TaskRef};
use boomerang_wire::proto::event::Kind as EventKind;
use boomerang_wire::proto::{Event, ListEventsRequest, ListEventsResponse};

/// Selects events. The default matches all events that the caller may see.
#[derive(Debug, Clone, Default)]
pub struct EventFilter {
    /// Only these event types. Empty matches all.
    pub event_types: Vec<EventKind>,
    /// Only events for the given client's tasks. Selecting another client requires administrator
    /// permission.
    pub client_id: Option<ClientRef>,
    /// Only events for this task.
    pub task: Option<TaskRef>,
    /// Only events for tasks that have all of these labels, as in
    /// [`TaskFilter`](super::TaskFilter).
    pub labels: Vec<String>,
}

/// A position in the event stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventCursor {
    /// Starts at the oldest event that the nodes retain.
    Oldest,
    /// Skips all past events.
    Now,
    /// Resumes after this token, which comes from [`EventPage::cursor`] or from an event.
    After(String),
}

/// A page of events.
#[derive(Debug, Clone)]
pub struct EventPage {
    /// In time order. May be empty.
    pub events: Vec<Event>,
    /// The cursor for the next page.
    pub cursor: EventCursor,
}

impl Client {
    /// Returns one page of the events after `cursor`. Call it repeatedly to follow the stream.
    pub async fn events(
        &self,
        filter: EventFilter,
        cursor: EventCursor,
    ) -> Result<EventPage, ClientError> {
        let from_now = cursor == EventCursor::Now;
        let next_token = if let EventCursor::After(token) = cursor { token } else { String::new() };
        let request = ListEventsRequest {
            next_token,
            from_now,
            limit: 0,
            kinds: filter.event_types.into_iter().map(Into::into).collect(),
            client_id: filter.client_id.map(|client| client.to_string()).unwrap_or_default(),
            task_id: filter.task.map(|task| task.to_string()).unwrap_or_default(),
            labels: filter.labels,
            until_ms: 0,
        };
        let ListEventsResponse { events, next_token, .. } = self.call(request).await?;
        Ok(EventPage { events, cursor: EventCursor::After(next_token) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::exchange;
    use super::*;
    use boomerang_wire::proto::boomerang_envelope::Payload;

    #[tokio::test]
    async fn page_returns_cursor_for_next_page() {
        for (cursor, sent) in [
            (EventCursor::Oldest, (false, "")),
            (EventCursor::Now, (true, "")),
            (EventCursor::After("e07".into()), (false, "e07")),
        ] {
            let list = async |client: Client| client.events(EventFilter::default(), cursor).await;
            let response = ListEventsResponse { next_token: "e08".into(), ..Default::default() };
            let (request, page) = exchange(Payload::ListEventsResponse(response), list).await;
            assert_eq!(page.unwrap().cursor, EventCursor::After("e08".into()));
            let Payload::ListEventsRequest(request) = request else { panic!("{request:?}") };
            assert_eq!((request.from_now, request.next_token.as_str()), sent);
        }
    }
}
