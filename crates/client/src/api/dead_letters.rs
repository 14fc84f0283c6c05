//! Dead letters: occurrences whose attempts have all failed.

use boomerang_model::dead_letters::Filter;
use boomerang_model::{page_cursor, page_limit};
use boomerang_wire::proto::{self, PurgeDeadLettersRequest, ReplayDeadLettersRequest};

use super::{
    DeadLetter, DeadLetterFilter, DeadLetterSelection, Listing, ReplayedDeadLetter, Result,
    convert_all, required,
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
        selection: DeadLetterSelection,
    ) -> Result<Vec<ReplayedDeadLetter>> {
        let PurgeDeadLettersRequest { all, dead_letter_ids, filter, limit, next_token } =
            purge_request(selection)?;
        let mut request = ReplayDeadLettersRequest {
            all,
            dead_letter_ids,
            filter,
            limit,
            next_token,
            ..Default::default()
        };
        let mut replayed = Vec::new();
        loop {
            let page = self.call(request.clone()).await?;
            replayed.extend(page.replayed.into_iter().map(|item| ReplayedDeadLetter {
                id: item.dead_letter_id,
                task: Some(item.task_id).filter(|id| !id.is_empty()),
            }));
            let Some(next_token) = page_cursor(page.next_token) else { return Ok(replayed) };
            request.next_token = next_token;
        }
    }

    /// Deletes the selected dead letters permanently, and returns their number.
    pub async fn purge_dead_letters(&self, selection: DeadLetterSelection) -> Result<u64> {
        let mut request = purge_request(selection)?;
        let mut purged = 0;
        loop {
            let page = self.call(request.clone()).await?;
            purged += page.purged;
            let Some(next_token) = page_cursor(page.next_token) else { return Ok(purged) };
            request.next_token = next_token;
        }
    }
}

fn purge_request(selection: DeadLetterSelection) -> Result<PurgeDeadLettersRequest> {
    let all = selection.all;
    let (dead_letter_ids, filter) = selection.into_ids_and_filter()?;
    Ok(PurgeDeadLettersRequest {
        all,
        dead_letter_ids,
        filter: Some(filter.to_message()?),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    })
}
