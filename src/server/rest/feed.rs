//! The endpoint of the history feed.

use axum::response::Response;
use boomerang_model::feed::{FeedPage, ReadFeed};

use super::auth::caller::{HttpCaller, NamespaceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, ok};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![read_feed];

/// Read the history feed
///
/// Returns the tasks, jobs, attempts and runs that have finished since `cursor`, and the new dead
/// letters. Changes nothing, and returns at once if there are none. The method is POST because the
/// cursor grows with the number of shards. Requires the viewer, operator or admin role.
#[boomerang_openapi::endpoint(
    post, path = "/v1/history-feed/read", tag = "history feed", operation_id = "read_history_feed",
    params(NamespaceParam), request_body = ReadFeed,
    responses((status = 200, description = "A page of records and gaps", body = FeedPage), ErrorResponses)
)]
pub(super) async fn read_feed(
    caller: HttpCaller,
    Json(request): Json<ReadFeed>,
) -> Result<Response, Failure> {
    Ok(ok(&FeedPage::from(caller.call(request.into_message()?).await?)))
}
