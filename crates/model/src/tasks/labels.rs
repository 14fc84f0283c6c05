//! Task counts by label.

use boomerang_wire::proto::LabelCount;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Which labels are listed
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client's tasks, by its name, or by its number, like `#17`
    pub client: Option<String>,
    /// Those that begin so, like `team=`
    pub prefix: Option<String>,
    /// Labels on a page; 100 unless it is said
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` of the page before, with the same filter
    pub cursor: Option<String>,
}

/// How many tasks have a label
#[derive(Debug, Serialize, ToSchema)]
pub struct Label {
    /// Like `key=value`
    pub label: String,
    /// At the first attempt of an occurrence, which may be out
    pub scheduled: u64,
    /// At a later one
    pub retrying: u64,
    pub paused: u64,
}

impl From<LabelCount> for Label {
    fn from(found: LabelCount) -> Self {
        let LabelCount { label, scheduled, retrying, paused } = found;
        Self { label, scheduled, retrying, paused }
    }
}

/// A page of labels
#[derive(Debug, Serialize, ToSchema)]
pub struct Labels {
    pub labels: Vec<Label>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
