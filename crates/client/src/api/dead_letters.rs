//! Dead letters: occurrences whose attempts have all failed.

use boomerang_model::convert::non_empty;
use boomerang_wire::proto::{ListDeadLettersRequest, ReplayDeadLettersRequest};

use super::{
    DeadLetter, DeadLetterFilter, DeadLetterReplay, DeadLetterSelection, Listing,
    ReplayedDeadLetter, Result, convert_all,
};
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

    /// Replaces each selected dead letter with a task that is due now. After an error, some may
    /// have been replayed; repeating the call replays the rest.
    pub async fn replay_dead_letters(
        &self,
        replay: DeadLetterReplay,
    ) -> Result<Vec<ReplayedDeadLetter>> {
        self.replay_dead_letters_lazily(replay)?.all().await
    }

    /// Like [`Client::replay_dead_letters`], but replays a page at a time as the listing is read.
    pub fn replay_dead_letters_lazily(
        &self,
        replay: DeadLetterReplay,
    ) -> Result<Listing<ReplayedDeadLetter>> {
        let request = replay.into_message()?;
        let cursor = request.next_token.clone();
        let listing = self.listing(
            move |_, next_token| ReplayDeadLettersRequest { next_token, ..request.clone() },
            |page| (convert_all(page.replayed), page.next_token),
        );
        Ok(listing.starting_at(cursor))
    }

    /// Deletes the selected dead letters permanently, and returns their number.
    pub async fn purge_dead_letters(&self, selection: DeadLetterSelection) -> Result<u64> {
        let mut request = selection.into_message()?;
        let mut purged = 0;
        loop {
            let page = self.call_converted(request.clone()).await?;
            purged += page.purged;
            let Some(next_token) = non_empty(page.next_token) else { return Ok(purged) };
            request.next_token = next_token;
        }
    }
}
