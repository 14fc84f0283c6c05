//! Which labels tasks have.

use axum::response::Response;
use boomerang_model::tasks::labels::{Filter, Label, Labels};
use boomerang_model::{next_of, page_limit};
use boomerang_wire::proto::ListLabelsRequest;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Query, ok};

/// List labels, and how many tasks have each
///
/// Costs the same however many tasks there are.
#[utoipa::path(
    get, path = "/v1/labels", tag = "tasks", operation_id = "list_labels", params(Filter),
    responses((status = 200, description = "A page of them, in the order of their texts", body = Labels), Refusals)
)]
pub(crate) async fn list(asker: HttpCaller, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let request = ListLabelsRequest {
        client_id: filter.client.unwrap_or_default(),
        prefix: filter.prefix.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.ask_for_page(request).await?;
    Ok(ok(&Labels { labels: page.labels.into_iter().map(Label::from).collect(), next: next_of(page.next_token) }))
}
