//! Recent events. They are best effort; the history of a task is the authoritative record.

use boomerang_wire::proto::ListEventsRequest;
use tokio::time::sleep;

use super::{Event, EventFilter, Events, Listing, POLL_INTERVAL, Result, convert_all};
use crate::Client;

impl Client {
    /// Returns one page of events, after the filter's `cursor` or else from the oldest one.
    pub async fn list_events(&self, filter: EventFilter) -> Result<Events> {
        Ok(self.call_converted(filter.into_message()?).await?.into())
    }

    /// Returns a listing that waits for new events and never ends. It starts after the filter's
    /// `cursor`. Without one, it starts now, or at the oldest event with `include_past`.
    pub async fn follow_events(
        &self,
        filter: EventFilter,
        include_past: bool,
    ) -> Result<Listing<Event>> {
        let request = filter.into_message()?;
        let mut cursor = request.next_token.clone();
        if cursor.is_empty() && !include_past {
            cursor = self
                .call_converted(ListEventsRequest { from_now: true, ..request.clone() })
                .await?
                .next_token;
        }
        let client = self.clone();
        Ok(Listing::new(cursor, move |limit, next_token| {
            let limit = if limit == 0 { request.limit } else { limit };
            let client = client.clone();
            let request = ListEventsRequest { limit, next_token, ..request.clone() };
            async move {
                let page = client.call_converted(request).await?;
                if page.events.is_empty() {
                    sleep(POLL_INTERVAL).await;
                }
                Ok((convert_all(page.events), Some(page.next_token)))
            }
        }))
    }
}
