//! Which labels tasks have.

use axum::response::Response;
use boomerang_wire::proto::{LabelCount, ListLabelsRequest};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{next_of, page_limit};
use crate::rest::auth::caller::Asker;
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Query, ok};

/// Which labels are listed
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client's tasks, by its name, or by its number, like `#17`
    client: Option<String>,
    /// Those that begin so, like `team=`
    prefix: Option<String>,
    /// Labels on a page; 100 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before, with the same filter
    cursor: Option<String>,
}

/// How many tasks have a label
#[derive(Debug, Serialize, ToSchema)]
struct Label {
    /// Like `key=value`
    label: String,
    /// At the first attempt of an occurrence, which may be out
    scheduled: u64,
    /// At a later one
    retrying: u64,
    paused: u64,
}

impl From<LabelCount> for Label {
    fn from(found: LabelCount) -> Self {
        let LabelCount { label, scheduled, retrying, paused } = found;
        Self { label, scheduled, retrying, paused }
    }
}

/// A page of labels
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Labels {
    labels: Vec<Label>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List labels, and how many tasks have each
///
/// Costs the same however many tasks there are. Those that were registered before the cluster wrote format 14 are not counted.
#[utoipa::path(
    get, path = "/v1/labels", tag = "tasks", operation_id = "list_labels", params(Filter),
    responses((status = 200, description = "A page of them, in the order of their texts", body = Labels), Refusals)
)]
pub(crate) async fn list(asker: Asker, Query(filter): Query<Filter>) -> Result<Response, Failure> {
    let request = ListLabelsRequest {
        client_id: filter.client.unwrap_or_default(),
        prefix: filter.prefix.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let page = asker.ask_for_page(request).await?;
    Ok(ok(&Labels { labels: page.labels.into_iter().map(Label::from).collect(), next: next_of(page.next_token) }))
}
