//! Dead letters: occurrences whose attempts have all failed.

use boomerang_model::dead_letters::Filter;
use boomerang_model::page_cursor;
use boomerang_wire::proto::{self, ReplayDeadLettersRequest};

use super::{
    DeadLetter, DeadLetterFilter, DeadLetterReplay, DeadLetterSelection, Listing,
    ReplayedDeadLetter, Result, convert_all, required,
};
use crate::Client;

impl Client {
    /// Lists dead letters, oldest first. The filter's `limit` is the default page size.
    pub fn list_dead_letters(&self, filter: DeadLetterFilter) -> Listing<DeadLetter> {
        let client = self.clone();
        let filter = Filter::from(filter);
        let message = filter.to_message();
        let listing = Listing::new(filter.cursor.unwrap_or_default(), move |limit, next_token| {
            let client = client.clone();
            let message = message.clone();
            async move {
                let request =
                    proto::ListDeadLettersRequest { filter: Some(message?), limit, next_token };
                let page = client.call(request).await?;
                Ok((convert_all(page.dead_letters), page_cursor(page.next_token)))
            }
        });
        match filter.limit {
            Some(limit) => listing.page_size(limit),
            None => listing,
        }
    }

    /// Returns a dead letter.
    pub async fn get_dead_letter(&self, id: &str) -> Result<DeadLetter> {
        let request = proto::GetDeadLetterRequest { dead_letter_id: id.to_owned() };
        required(self.call(request).await?.dead_letter)
    }

    /// Deletes a dead letter permanently.
    pub async fn delete_dead_letter(&self, id: &str) -> Result<()> {
        self.call(proto::DeleteDeadLetterRequest { dead_letter_id: id.to_owned() }).await.map(drop)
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
            let page = self.call(request.clone()).await?;
            purged += page.purged;
            let Some(next_token) = page_cursor(page.next_token) else { return Ok(purged) };
            request.next_token = next_token;
        }
    }
}
