//! Conversions of single fields. The generated code calls them, by convention or because an option
//! in `proto/rest` names them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::{BrokerUrl, GroupId, Invalid, QueueName, WorkflowName};
use boomerang_wire::operations::WAIT_MS_MAX;
use boomerang_wire::proto;
use bytes::Bytes;
use serde_json::value::RawValue;

use crate::json::text_or_base64;
use crate::{DEFAULT_QUEUE, Instant, KEY_PREFIX, LogChunk, RetryPolicy, Span, WorkflowDefinition};

type Result<T> = std::result::Result<T, Invalid>;

fn invalid<T>(field: &str, reason: impl std::fmt::Display) -> Result<T> {
    Err(Invalid::new(field, reason))
}

// From REST to protobuf.

/// Validates a page size. If `limit` is `None`, returns 0, which selects the server's default.
pub fn page_limit(limit: Option<u32>) -> Result<u32> {
    match limit {
        None | Some(1..=1_000) => Ok(limit.unwrap_or(0)),
        Some(_) => invalid("limit", "must be from 1 to 1000"),
    }
}

/// Returns the token of the page that starts at a due time, unless there already is a token.
pub fn page_at(token: String, at: Option<Instant>) -> Result<String> {
    Ok(at.filter(|_| token.is_empty()).map_or(token, |at| format!("@{}", at.0)))
}

pub fn wait_ms(field: &str, wait: Option<Span>) -> Result<u64> {
    match wait.map_or(0, |wait| wait.0) {
        ms @ 0..=WAIT_MS_MAX => Ok(ms),
        _ => invalid(field, "must be at most 50s"),
    }
}

/// Rejects an empty string, because the protobuf request would treat it as an omitted field, which
/// has a different meaning.
pub fn not_empty(field: &str, text: Option<String>) -> Result<String> {
    match text.as_deref() {
        Some("") => invalid(field, "must not be empty"),
        _ => Ok(text.unwrap_or_default()),
    }
}

/// Like [`not_empty`], for a number.
pub fn at_least_one<T: Default + PartialEq>(field: &str, number: Option<T>) -> Result<T> {
    match number == Some(T::default()) {
        true => invalid(field, "must be at least 1"),
        false => Ok(number.unwrap_or_default()),
    }
}

pub fn quota_limit(field: &str, limit: Option<u64>) -> Result<u64> {
    at_least_one(field, limit)
        .or_else(|_| invalid(field, "must be 1 or more; omit it for no limit"))
}

pub fn occurrence_cap(field: &str, cap: Option<u32>) -> Result<u32> {
    match cap {
        None | Some(1..=10_000) => Ok(cap.unwrap_or(0)),
        Some(_) => invalid(field, "must be from 1 to 10000"),
    }
}

/// Rejects empty values in the filter of a destructive request. They often come from an unset
/// script variable, and would match everything.
pub(crate) fn check_not_empty(fields: &[(&str, &Option<String>)]) -> Result<()> {
    match fields.iter().find(|(_, text)| text.as_deref() == Some("")) {
        Some((field, _)) => invalid(field, "is empty; omit it to match any value"),
        None => Ok(()),
    }
}

/// `None` gives an empty field.
pub fn json_text(value: Option<Box<RawValue>>) -> String {
    value.map(|value| value.get().to_owned()).unwrap_or_default()
}

/// Returns the `job_id` of a protobuf request. A key is qualified with its queue, and any other
/// `id` is returned unchanged.
pub fn job_reference(id: String, queue: Option<impl AsRef<str>>) -> Result<String> {
    let Some(key) = id.strip_prefix(KEY_PREFIX) else { return Ok(id) };
    let queue: QueueName = queue.as_ref().map_or(DEFAULT_QUEUE, AsRef::as_ref).parse()?;
    Ok(format!("{KEY_PREFIX}{queue}/{key}"))
}

/// Returns the `run_id` of a protobuf request. A key is qualified with its workflow, and any other
/// `id` is returned unchanged.
pub fn run_reference(id: String, workflow: Option<impl AsRef<str>>) -> Result<String> {
    let Some(key) = id.strip_prefix(KEY_PREFIX) else { return Ok(id) };
    let Some(workflow) = workflow.as_ref().map(AsRef::as_ref) else {
        return invalid("workflow", "is required to find a run by its key");
    };
    workflow.parse::<WorkflowName>()?;
    Ok(format!("{KEY_PREFIX}{workflow}/{key}"))
}

/// Returns the `@name` form that requests accept in place of a task ID.
pub fn schedule_reference(name: String) -> String {
    format!("@{name}")
}

/// Converts a dead-letter URL to its protobuf policy. Rejects a broker's URL, which the
/// protobuf API accepts but sends no copies to.
pub fn dlq_policy(field: &str, destination: Option<String>) -> Result<Option<proto::DlqPolicy>> {
    if destination.as_deref().and_then(BrokerUrl::protocol_of).is_some() {
        return invalid(field, BrokerUrl::NEEDS_DESTINATION);
    }
    Ok(destination.map(|destination| proto::DlqPolicy { destination }))
}

/// Converts one of a namespace's retry policies, and adds its name to the path in an error.
pub fn default_retry(
    field: &str,
    retry: Option<RetryPolicy>,
) -> Result<Option<proto::RetryPolicy>> {
    let with_field = |error: Invalid| error.rename("retry", &format!("retry.{field}"));
    retry.map(RetryPolicy::into_message).transpose().map_err(with_field)
}

pub fn default_callback_retry(
    field: &str,
    mut retry: Option<RetryPolicy>,
) -> Result<Option<proto::RetryPolicy>> {
    RetryPolicy::add_callback_jitter(&mut retry, None);
    default_retry(field, retry)
}

pub fn failure_class(field: &str, name: Option<String>) -> Result<i32> {
    let Some(name) = name else { return Ok(0) };
    match proto::FailureClass::from_str_name(&name.to_ascii_uppercase()) {
        None | Some(proto::FailureClass::UnknownFailure) => invalid(
            field,
            format!("'{name}' is unknown; use a class such as 'refused' or 'timeout'"),
        ),
        Some(class) => Ok(class.into()),
    }
}

pub fn log_chunks(field: &str, chunks: Vec<LogChunk>) -> Result<Vec<proto::LogChunk>> {
    let convert = |(position, chunk): (usize, LogChunk)| {
        let field = format!("{field}[{position}].text");
        let data = text_or_base64(&field, chunk.text, chunk.text_base64)?.unwrap_or_default();
        Ok(proto::LogChunk { data, stderr: chunk.stderr })
    };
    chunks.into_iter().enumerate().map(convert).collect()
}

pub fn zone_data(field: &str, zones: BTreeMap<String, String>) -> Result<Vec<proto::ZoneData>> {
    let decode = |(name, text): (String, String)| match BASE64.decode(text) {
        Ok(tzif) => Ok(proto::ZoneData { name, tzif: tzif.into() }),
        Err(error) => invalid(field, format!("'{name:.64}': {error}")),
    };
    zones.into_iter().map(decode).collect()
}

/// `shard` is a shard number, or `system`.
pub fn group_number(_field: &str, shard: String) -> Result<u32> {
    Ok(shard.parse::<GroupId>()?.0.into())
}

pub fn movable_shard(field: &str, shard: String) -> Result<u32> {
    match shard.parse::<GroupId>()?.shard() {
        Some(shard) => Ok(shard.0.into()),
        None => invalid(field, "every node hosts the system shard, so it cannot be moved"),
    }
}

// From protobuf to REST.

pub fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Parses a field that holds JSON text. An empty field gives `None`.
pub(crate) fn parse_json(text: String) -> Option<Box<RawValue>> {
    RawValue::from_string(text).ok()
}

pub(crate) fn workflow_definition(text: String) -> Option<WorkflowDefinition> {
    parse_json(text).map(WorkflowDefinition)
}

pub(crate) fn dlq_destination(policy: Option<proto::DlqPolicy>) -> Option<String> {
    non_empty(policy?.destination)
}

/// Group 0 is the system shard, which has no number.
pub(crate) fn shard_of_group(group: impl Into<Option<u32>>) -> Option<u32> {
    group.into()?.checked_sub(1)
}

pub(crate) fn client_number(number: u64) -> String {
    format!("#{number}")
}

pub(crate) fn client_number_unless_zero(number: u64) -> Option<String> {
    (number > 0).then(|| client_number(number))
}

pub(crate) fn one_if_zero(count: u64) -> u64 {
    count.max(1)
}

pub(crate) fn one_second_if_zero(ms: u64) -> Span {
    Span::unless_zero(ms).unwrap_or(Span(1_000))
}

pub(crate) fn hex(bytes: Bytes) -> String {
    data_encoding::HEXLOWER.encode(&bytes)
}

/// Omits the attempt, which would only repeat the lease and its poll.
pub(crate) fn leased_job(job: Option<proto::Job>) -> crate::Job {
    proto::Job { attempts: Vec::new(), ..job.unwrap_or_default() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_url_is_rejected_for_dead_letters() {
        let error = dlq_policy("dead_letters", Some("kafka://h/t".into())).unwrap_err().to_string();
        assert!(error.starts_with("dead_letters: a broker's URL"), "{error}");
        assert!(dlq_policy("dead_letters", Some("destination://orders".into())).is_ok());
    }
}
