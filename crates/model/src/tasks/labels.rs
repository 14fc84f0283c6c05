//! Task counts by label.

use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::{IntoParams, ToSchema};

/// Filter for listing labels
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    /// Filter by label prefix, such as `team=`
    pub prefix: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page; use the same filter
    pub cursor: Option<String>,
}

/// Number of tasks with a label, by state
#[derive(Debug, Serialize, ToSchema)]
pub struct LabelCount {
    /// The label, as `key=value`
    pub label: String,
    /// Tasks on the first attempt of an occurrence, whether waiting or in flight
    pub scheduled: u64,
    /// Tasks on a later attempt
    pub retrying: u64,
    pub paused: u64,
}

impl From<proto::LabelCount> for LabelCount {
    fn from(count: proto::LabelCount) -> Self {
        let proto::LabelCount { label, scheduled, retrying, paused } = count;
        Self { label, scheduled, retrying, paused }
    }
}

/// A page of labels
#[derive(Debug, Serialize, ToSchema)]
pub struct LabelCounts {
    pub labels: Vec<LabelCount>,
    /// `cursor` for the next page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
