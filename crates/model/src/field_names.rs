//! Spells the fields of a validation error as the REST API does.

use boomerang_core::Invalid;

use crate::generated::renames::{BY_REQUEST, COMMON};

/// Renames the fields of an error about the protobuf request called `message`. If the request is
/// not known, pass an empty name, and only the names that all requests share are translated.
pub fn with_rest_names(mut invalid: Invalid, message: &str) -> Invalid {
    let of_request = BY_REQUEST.iter().find(|(request, _)| *request == message);
    let renames = [of_request.map_or(&[][..], |(_, renames)| renames), COMMON].concat();
    let fields: Vec<_> = invalid.fields.iter().map(|field| rest_path(field, &renames)).collect();
    // One protobuf field can stand for several REST fields.
    invalid.fields = fields.iter().flat_map(|field| field.split(", ")).map(Into::into).collect();
    invalid
}

/// At each segment, applies the longest rename that matches, or the first of equally long ones.
fn rest_path(mut path: &str, renames: &[(&str, &str)]) -> String {
    let mut renamed = String::new();
    loop {
        let matching = renames.iter().rev().filter(|(from, _)| {
            let rest = path.strip_prefix(from);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        });
        let (from, to) =
            matching.max_by_key(|(from, _)| from.len()).copied().unwrap_or_else(|| {
                // Without a rename, the segment only loses its unit suffix.
                let name = path.split(['.', '[']).next().unwrap_or(path);
                (name, name.trim_end_matches("_ms"))
            });
        renamed += to;
        path = &path[from.len()..];
        // What remains of the segment is an array index such as `[3]`, or nothing.
        let Some((index, rest)) = path.split_once('.') else { return renamed + path };
        renamed = format!("{renamed}{index}.");
        path = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_has_the_name_of_its_request() {
        for (message, field, expected) in [
            ("", "pause_ms", "pause"),
            ("", "next_token", "cursor"),
            ("Task", "repeat_interval_ms", "every"),
            ("Task", "recurrence.until_ms", "until"),
            ("Task", "retry.interval_ms", "retry.interval"),
            ("Task", "retry.max_interval_ms", "retry.interval_max"),
            ("Task", "timetable.every.interval_ms", "every"),
            ("Task", "timetable.except_dates", "except_dates"),
            ("Task", "timetable", "cron, every, at"),
            ("Task", "dlq.destination", "dead_letters"),
            ("Task", "labels", "labels"),
            ("ListTasksRequest", "labels", "label"),
            ("CreateTasksRequest", "tasks[3].callback.endpoint", "tasks[3].callback.url"),
            ("CreateJobsRequest", "jobs[0].lease_ms", "jobs[0].lease"),
            ("PreviewScheduleRequest", "count", "limit"),
            ("PreviewScheduleRequest", "timetable.count", "count"),
            ("CreateRunRequest", "run_name", "name"),
            ("GetJobRequest", "job_id", "id"),
            ("PollQueuesRequest", "worker_id", "worker_id"),
        ] {
            let renamed = with_rest_names(Invalid::new(field, "no"), message);
            assert_eq!(renamed.to_string(), format!("{expected}: no"), "{message}");
        }
    }

    #[test]
    fn callers_words_are_never_renamed() {
        for (message, renames) in BY_REQUEST {
            for (name, _) in renames.iter().chain(COMMON) {
                let invalid = Invalid::verbatim(name, name).within("input");
                assert_eq!(with_rest_names(invalid.clone(), message), invalid);
            }
        }
    }
}
