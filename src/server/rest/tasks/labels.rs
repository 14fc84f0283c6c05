//! Endpoint that lists task labels.

use axum::response::Response;
use boomerang_model::tasks::labels::{Filter, LabelCount, LabelCounts};
use boomerang_model::{page_cursor, page_limit};
use boomerang_wire::proto::ListLabelsRequest;

use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Query, ok};

/// List labels with their task counts
///
/// The cost does not depend on the number of tasks.
#[boomerang_openapi::endpoint(
    get, path = "/v1/labels", tag = "tasks", operation_id = "list_labels", params(Filter),
    responses((status = 200, description = "A page of labels, in lexicographic order", body = LabelCounts), ErrorResponses)
)]
pub(crate) async fn list(
    caller: HttpCaller,
    Query(filter): Query<Filter>,
) -> Result<Response, Failure> {
    let request = ListLabelsRequest {
        client_id: filter.client.unwrap_or_default(),
        prefix: filter.prefix.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = caller.call(request).await?;
    Ok(ok(&LabelCounts {
        labels: page.labels.into_iter().map(LabelCount::from).collect(),
        next: page_cursor(page.next_token),
    }))
}
