//! Dead letters: occurrences whose attempts have all failed.

use std::collections::BTreeMap;

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::common::{check_not_empty, non_empty};
use crate::jobs::JobTemplate;
use crate::json::{optional_object, text_or_base64};
use crate::tasks::Payload;
use crate::tasks::policy::{AttemptFailure, CallbackDetails, RetryPolicy};
use crate::times::Instant;
use crate::{IntoParams, ToSchema, page_limit};

/// An occurrence whose attempts have all failed
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetter {
    pub id: String,
    /// ID of the task that the occurrence belongs to
    pub task: String,
    pub client: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Occurrence number, starting at 0
    pub occurrence: u64,
    pub due: Instant,
    /// When the occurrence became a dead letter
    pub failed: Instant,
    pub attempts: u32,
    /// Why the last attempt failed
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<AttemptFailure>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub callback: Option<CallbackDetails>,
    /// The job that the task submits, instead of a payload
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobTemplate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    /// Destination for a copy of the dead letter
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination: String,
    /// Delivery status of the copy
    #[serde(skip_serializing_if = "String::is_empty")]
    pub copy: String,
    #[serde(flatten)]
    pub payload: Payload,
}

impl From<proto::DeadLetter> for DeadLetter {
    fn from(dead_letter: proto::DeadLetter) -> Self {
        let callback = dead_letter.callback.as_ref();
        let has_job = dead_letter.job.is_some();
        Self {
            id: dead_letter.dead_letter_id,
            task: dead_letter.task_id,
            client: dead_letter.client_id,
            name: dead_letter.name,
            labels: dead_letter.labels.into_iter().collect(),
            occurrence: dead_letter.occurrence,
            due: Instant(dead_letter.due_ms),
            failed: Instant(dead_letter.died_ms),
            attempts: dead_letter.attempts,
            failure: dead_letter.failure.map(AttemptFailure::from),
            callback: callback.map(CallbackDetails::from_message),
            job: dead_letter.job.map(|job| JobTemplate::from_message(job, callback)),
            retry: dead_letter.retry.as_ref().map(RetryPolicy::from_message),
            destination: dead_letter.destination,
            copy: dead_letter.copy,
            payload: Payload::from_bytes(&dead_letter.payload, dead_letter.headers)
                .omit_if(has_job),
        }
    }
}

/// Filter for dead letters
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
    /// Filter by task ID
    pub task: Option<String>,
    pub failed_after: Option<Instant>,
    pub failed_before: Option<Instant>,
    /// Filter by the failure class of the last attempt, such as `refused` or `timeout`
    pub class: Option<String>,
    /// Filter by exact task name
    pub name: Option<String>,
    /// Filter by the start of the task name
    pub name_prefix: Option<String>,
    /// Filter by exact callback URL, as reported in a dead letter group
    pub callback: Option<String>,
    /// Filter by the `error` of a dead letter group. Numbers and IDs in it match any others
    pub error: Option<String>,
    /// Maximum number of dead letters per page or request
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page; use the same filter
    pub cursor: Option<String>,
}

impl Filter {
    pub fn to_message(&self) -> Result<proto::DeadLetterFilter, Invalid> {
        check_not_empty(&[
            ("client", &self.client),
            ("task", &self.task),
            ("name", &self.name),
            ("name_prefix", &self.name_prefix),
            ("class", &self.class),
            ("callback", &self.callback),
            ("error", &self.error),
        ])?;
        let class = match &self.class {
            None => proto::FailureClass::UnknownFailure,
            Some(name) => proto::FailureClass::from_str_name(&name.to_ascii_uppercase())
                .filter(|class| *class != proto::FailureClass::UnknownFailure)
                .ok_or_else(|| {
                    Invalid::new(format!(
                        "class: '{name}' is unknown; use a class such as 'refused' or 'timeout'"
                    ))
                })?,
        };
        Ok(proto::DeadLetterFilter {
            client_id: self.client.clone().unwrap_or_default(),
            died_after_ms: self.failed_after.map_or(0, |time| time.0),
            // 0 would mean no limit.
            died_before_ms: self.failed_before.map_or(0, |time| time.0.max(1)),
            task_id: self.task.clone().unwrap_or_default(),
            failure_class: class.into(),
            name: self.name.clone().unwrap_or_default(),
            name_prefix: self.name_prefix.clone().unwrap_or_default(),
            callback: self.callback.clone().unwrap_or_default(),
            error: self.error.clone().unwrap_or_default(),
        })
    }
}

/// A page of dead letters
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetters {
    pub dead_letters: Vec<DeadLetter>,
    /// `cursor` for the next page; absent on the last page. A page may be empty without being the
    /// last
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Dead letters grouped by failure class and callback
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterGroups {
    /// Up to 100 groups, largest first
    pub groups: Vec<DeadLetterGroup>,
    pub count: u64,
    /// `false` if there were too many dead letters or groups to count them all; the counts are then
    /// lower bounds
    pub complete: bool,
}

impl From<proto::GroupDeadLettersResponse> for DeadLetterGroups {
    fn from(response: proto::GroupDeadLettersResponse) -> Self {
        let groups = response.groups.into_iter().map(|group| {
            let AttemptFailure { class, error, .. } =
                AttemptFailure::from(group.failure.unwrap_or_default());
            DeadLetterGroup {
                class,
                callback: group.callback,
                count: group.count,
                first_failed: Instant(group.first_died_ms),
                last_failed: Instant(group.last_died_ms),
                example: group.example_id,
                error,
            }
        });
        Self { groups: groups.collect(), count: response.count, complete: response.complete }
    }
}

/// The dead letters that share a `class` and `callback`. Filter by both to list them
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterGroup {
    pub class: String,
    pub callback: String,
    pub count: u64,
    pub first_failed: Instant,
    pub last_failed: Instant,
    /// ID of one dead letter in the group
    pub example: String,
    /// Error message of the `example` dead letter
    pub error: String,
}

/// Filter for dead letters, with the same fields as the list query. It applies to the request's
/// namespace
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeadLetterFilter {
    /// Filter by client name, or by client number such as `#17`
    pub client: Option<String>,
    /// Filter by task ID
    pub task: Option<String>,
    pub failed_after: Option<Instant>,
    pub failed_before: Option<Instant>,
    /// Filter by the failure class of the last attempt, such as `refused` or `timeout`
    pub class: Option<String>,
    /// Filter by exact task name
    pub name: Option<String>,
    /// Filter by the start of the task name
    pub name_prefix: Option<String>,
    /// Filter by exact callback URL, as reported in a dead letter group
    pub callback: Option<String>,
    /// Filter by the `error` of a dead letter group. Numbers and IDs in it match any others
    pub error: Option<String>,
    /// Maximum number of dead letters to process in one request
    #[schema(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous response; use the same filter
    pub cursor: Option<String>,
}

impl From<DeadLetterFilter> for Filter {
    fn from(filtered: DeadLetterFilter) -> Self {
        let DeadLetterFilter {
            client,
            task,
            failed_after,
            failed_before,
            class,
            name,
            name_prefix,
            callback,
            error,
            limit,
            cursor,
        } = filtered;
        Self {
            _namespace: None,
            client,
            task,
            failed_after,
            failed_before,
            class,
            name,
            name_prefix,
            callback,
            error,
            limit,
            cursor,
        }
    }
}

/// Selects dead letters by `ids`, `filter` or `all`
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub struct DeadLetterSelection {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "optional_object")]
    pub filter: Option<DeadLetterFilter>,
    /// Allow a request without `ids` and with an empty filter, which selects every dead letter
    #[serde(default)]
    pub all: bool,
}

impl DeadLetterSelection {
    pub fn into_message(self) -> Result<proto::PurgeDeadLettersRequest, Invalid> {
        let all = self.all;
        let (dead_letter_ids, filter) = self.into_ids_and_filter()?;
        Ok(proto::PurgeDeadLettersRequest {
            all,
            dead_letter_ids,
            filter: Some(filter.to_message()?),
            limit: page_limit(filter.limit)?,
            next_token: filter.cursor.unwrap_or_default(),
        })
    }

    fn into_ids_and_filter(self) -> Result<(Vec<String>, Filter), Invalid> {
        match (self.ids, self.filter) {
            (Some(ids), None) if !ids.is_empty() => Ok((ids, Filter::default())),
            (Some(_), None) => Err(Invalid::new("ids: must not be empty")),
            (Some(_), Some(_)) => Err(Invalid::new("ids, filter: only one of them can be given")),
            (None, filter) => {
                let filter = Filter::from(filter.unwrap_or_default());
                let message = page_limit(filter.limit)
                    .and(filter.to_message())
                    .map_err(|error| error.within("filter"))?;
                if !self.all && message == proto::DeadLetterFilter::default() {
                    return Err(Invalid::new(
                        "ids, filter, all: one of them must be given; to select every dead \
                         letter, set all to true",
                    ));
                }
                Ok((Vec::new(), filter))
            }
        }
    }
}

/// Selects dead letters to replay, by `ids`, `filter` or `all`
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"filter": {"class": "timeout"}}))]
pub struct DeadLetterReplay {
    #[schema(max_items = 1000)]
    pub ids: Option<Vec<String>>,
    #[serde(default, deserialize_with = "optional_object")]
    pub filter: Option<DeadLetterFilter>,
    /// Allow a request without `ids` and with an empty filter, which selects every dead letter
    #[serde(default)]
    pub all: bool,
    /// List the dead letters that would be replayed without changing anything
    pub dry_run: Option<bool>,
    /// Payload to deliver instead of the stored one. Requires exactly one ID
    pub payload: Option<String>,
    /// Base64 alternative to `payload`, for binary data
    pub payload_base64: Option<String>,
}

impl DeadLetterReplay {
    pub fn into_message(self) -> Result<proto::ReplayDeadLettersRequest, Invalid> {
        let selection = DeadLetterSelection { ids: self.ids, filter: self.filter, all: self.all };
        let proto::PurgeDeadLettersRequest { all, dead_letter_ids, filter, limit, next_token } =
            selection.into_message()?;
        Ok(proto::ReplayDeadLettersRequest {
            all,
            dead_letter_ids,
            filter,
            limit,
            next_token,
            dry_run: self.dry_run.unwrap_or_default(),
            payload: text_or_base64("payload", self.payload, self.payload_base64)?,
        })
    }
}

impl From<proto::ReplayedDeadLetter> for ReplayedDeadLetter {
    fn from(replayed: proto::ReplayedDeadLetter) -> Self {
        Self { id: replayed.dead_letter_id, task: non_empty(replayed.task_id) }
    }
}

/// Result of a replay
#[derive(Debug, Serialize, ToSchema)]
pub struct ReplayResult {
    pub replayed: Vec<ReplayedDeadLetter>,
    /// Present if more dead letters may match. Repeat the request with this as the filter's
    /// `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ReplayedDeadLetter {
    pub id: String,
    /// ID of the task that delivers the replay; absent in a dry run or if the dead letter no longer
    /// exists
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
}

/// Result of a purge
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLettersPurged {
    pub purged: u64,
    /// Present if more dead letters may match. Repeat the request with this as the filter's
    /// `cursor`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}
