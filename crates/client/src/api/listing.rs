//! Lists that are read page by page.

use std::{fmt, vec};

use boomerang_model::convert::{non_empty, page_limit};
use boomerang_wire::operations::Request;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};

use super::Result;
use crate::Client;
use crate::error::unexpected;

/// The items of a page, and the cursor of the next page unless this one is the last.
type Page<T> = (Vec<T>, Option<String>);
/// Takes a page size and a cursor.
type Fetch<T> = Box<dyn Fn(u32, String) -> BoxFuture<'static, Result<Page<T>>> + Send + Sync>;

/// The items of a list, which are fetched a page at a time as they are read.
#[must_use = "nothing is fetched until the listing is read"]
pub struct Listing<T> {
    fetch: Fetch<T>,
    page_size: Option<u32>,
    cursor: Option<String>,
    items: vec::IntoIter<T>,
}

impl<T: Send + 'static> Listing<T> {
    pub(super) fn new<F>(
        cursor: String,
        fetch: impl Fn(u32, String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Page<T>>> + Send + 'static,
    {
        Self {
            fetch: Box::new(move |limit, cursor| Box::pin(fetch(limit, cursor))),
            page_size: None,
            cursor: Some(cursor),
            items: Vec::new().into_iter(),
        }
    }

    /// Sets the number of items to fetch per request, from 1 to 1,000. Default: 100. Job logs, date
    /// lists and bulk changes have a fixed page size.
    pub fn page_size(self, page_size: u32) -> Self {
        Self { page_size: Some(page_size), ..self }
    }

    /// Whether all items have been read. If not, the remaining pages may still be empty.
    pub fn is_finished(&self) -> bool {
        self.cursor.is_none() && self.items.len() == 0
    }

    /// Returns the next item, or `None` at the end. After an error, or if the future is dropped,
    /// another call continues at the same position.
    pub async fn next(&mut self) -> Result<Option<T>> {
        loop {
            if let Some(item) = self.items.next() {
                return Ok(Some(item));
            }
            let Some(cursor) = self.cursor.clone() else { return Ok(None) };
            let (items, next) = (self.fetch)(page_limit(self.page_size)?, cursor).await?;
            self.items = items.into_iter();
            self.cursor = next;
        }
    }

    /// Reads the next `count` items, or fewer at the end. An error discards those read so far.
    pub async fn take(&mut self, count: usize) -> Result<Vec<T>> {
        let mut items = Vec::new();
        while items.len() < count
            && let Some(item) = self.next().await?
        {
            items.push(item);
        }
        Ok(items)
    }

    /// Reads all remaining items into memory.
    pub async fn all(mut self) -> Result<Vec<T>> {
        self.take(usize::MAX).await
    }

    /// Converts the listing to a stream, which ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<T>> {
        Box::pin(stream::try_unfold(self, |mut listing| async move {
            Ok(listing.next().await?.map(|item| (item, listing)))
        }))
    }
}

impl<T> fmt::Debug for Listing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listing").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}

impl Client {
    /// Pages through any protobuf list request. `request` takes a page size and a page token.
    /// `page` returns the items of a response and its next page token.
    pub fn listing<R: Request, T: Send + 'static>(
        &self,
        request: impl Fn(u32, String) -> R + Send + Sync + 'static,
        page: fn(R::Response) -> (Vec<T>, String),
    ) -> Listing<T> {
        let client = self.clone();
        Listing::new(String::new(), move |limit, token| {
            let client = client.clone();
            let request = request(limit, token.clone());
            async move {
                let (items, next) = page(client.call_converted(request).await?);
                match non_empty(next) {
                    // The caller would loop forever.
                    Some(next) if next == token => Err(unexpected("a page token was repeated")),
                    next => Ok((items, next)),
                }
            }
        })
    }
}
