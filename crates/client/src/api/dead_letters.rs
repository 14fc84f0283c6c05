//! Dead letters: occurrences whose attempts have all failed.

use boomerang_model::convert::non_empty;
use boomerang_wire::proto::ListDeadLettersRequest;

use super::{DeadLetter, DeadLetterFilter, Listing, convert_all};
use crate::Client;

impl Client {
    /// Lists dead letters, oldest first. The filter's `limit` is the default page size.
    pub fn list_dead_letters(&self, filter: DeadLetterFilter) -> Listing<DeadLetter> {
        let client = self.clone();
        let cursor = filter.cursor.clone().unwrap_or_default();
        let request = filter.into_list_request();
        Listing::new(cursor, move |limit, next_token| {
            let client = client.clone();
            let request = request.clone();
            async move {
                let request = request?;
                let limit = if limit == 0 { request.limit } else { limit };
                let page = client
                    .call_converted(ListDeadLettersRequest { limit, next_token, ..request })
                    .await?;
                Ok((convert_all(page.dead_letters), non_empty(page.next_token)))
            }
        })
    }
}
