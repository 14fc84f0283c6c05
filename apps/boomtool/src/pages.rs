//! Paginated listing.

use serde::Serialize;

use super::ToolError;
use super::args::item::LimitArgs;
use super::output::{Output, note};
use boomerang_client::ClientError;

/// Items per request. A page, including its payloads, must fit in one protocol frame.
const PAGE_ITEMS: u64 = 100;

/// Calls `on_page` with each page until `remaining` items have been listed. Returns true if there
/// may be further items.
///
/// `fetch` takes a page size and a page token. It returns the items and the next token, which is
/// empty on the last page.
pub(super) async fn for_each<T>(
    mut remaining: u64,
    fetch: impl AsyncFn(u32, String) -> Result<(Vec<T>, String), ClientError>,
    mut on_page: impl FnMut(Vec<T>) -> Result<(), ToolError>,
) -> Result<bool, ToolError> {
    let mut token = String::new();
    loop {
        let limit = u32::try_from(remaining.min(PAGE_ITEMS)).expect("the page size fits in u32");
        let (mut items, next_token) = fetch(limit, token.clone()).await?;
        // The node may return more items than requested.
        let truncated = items.len() as u64 > remaining;
        items.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
        remaining -= items.len() as u64;
        on_page(items)?;
        if next_token.is_empty() || remaining == 0 {
            return Ok(truncated || !next_token.is_empty());
        }
        if next_token == token {
            return Err(ToolError::Failed(format!("the node returned page token '{token}' twice")));
        }
        token = next_token;
    }
}

/// Prints the pages of `fetch` (see [`for_each`]). Column widths are computed per page, because
/// later pages are not known yet.
pub(super) async fn print<T, O: Serialize>(
    output: &Output,
    length: LimitArgs,
    fetch: impl AsyncFn(u32, String) -> Result<(Vec<T>, String), ClientError>,
    titles: &[&str],
    row: impl Fn(&T) -> Vec<String>,
    object: impl Fn(&T) -> O,
) -> Result<(), ToolError> {
    let limit = length.items_max();
    let mut needs_header = true;
    let print_page = |items: Vec<T>| {
        // An empty page is not necessarily the last one, so the header waits for the first item.
        let with_header = needs_header && !items.is_empty();
        needs_header &= items.is_empty();
        output.page(titles, with_header, &items, &row, &object)
    };
    if for_each(limit, fetch, print_page).await? {
        note(&format!("there may be more than {limit}: --limit N shows more, --all shows all"));
    }
    Ok(())
}
