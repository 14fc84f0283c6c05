//! Finds the fields in which two versions of a resource differ.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::display::{printable, truncate};

/// Maximum characters of a value in text output.
const VALUE_WIDTH: usize = 60;

/// A field that differs. The values are `None` if they may be secret, and null if a side lacks the
/// field.
#[derive(Debug, Serialize)]
pub(super) struct Change {
    field: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<Value>,
}

impl Change {
    pub fn without_values(field: String) -> Self {
        Self { field, from: None, to: None }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |value: &Value| match value {
            Value::Null => "(none)".to_owned(),
            value => printable(&truncate(&value.to_string(), VALUE_WIDTH)),
        };
        let field = printable(&self.field);
        match (&self.from, &self.to) {
            (Some(from), Some(to)) => write!(f, "{field}: {} -> {}", text(from), text(to)),
            _ => write!(f, "{field}: changed"),
        }
    }
}

/// Lists the differing fields, sorted by path. The values of environment variables are never
/// included. Other values are included if `with_values` is set.
pub(super) fn changes(from: &Value, to: &Value, with_values: bool) -> Vec<Change> {
    let mut found = Vec::new();
    compare("", from, to, with_values, &mut found);
    found
}

fn compare(path: &str, from: &Value, to: &Value, with_values: bool, found: &mut Vec<Change>) {
    if from == to {
        return;
    }
    let count_before = found.len();
    let is_map_or_absent = |value: &Value| value.is_object() || value.is_null();
    // Descend into an added or removed map only to show its values, so that a new step is one line.
    if (from.is_object() && to.is_object())
        || (with_values && is_map_or_absent(from) && is_map_or_absent(to))
    {
        let maps = [from, to].into_iter().filter_map(Value::as_object);
        for field in maps.flat_map(|fields| fields.keys()).collect::<BTreeSet<_>>() {
            let path = if path.is_empty() { field.clone() } else { format!("{path}.{field}") };
            compare(&path, &from[field], &to[field], with_values && field != "env", found);
        }
    }
    // If no inner field explains the difference, report the value as a whole.
    if found.len() == count_before {
        let value = |value: &Value| with_values.then(|| value.clone());
        found.push(Change { field: path.to_owned(), from: value(from), to: value(to) });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_differing_fields_and_hides_the_environment() {
        let from =
            json!({"cron": "a", "same": [1], "labels": {"x": "1"}, "callback": {"url": "u"}});
        let to =
            json!({"cron": "b", "same": [1], "labels": {"x": "2"}, "job": {"env": {"K": "v"}}});
        let lines = |with_values| -> Vec<String> {
            changes(&from, &to, with_values).iter().map(ToString::to_string).collect()
        };
        let expected = [
            r#"callback.url: "u" -> (none)"#,
            r#"cron: "a" -> "b""#,
            "job.env: changed",
            r#"labels.x: "1" -> "2""#,
        ];
        assert_eq!(lines(true), expected);
        let expected = ["callback: changed", "cron: changed", "job: changed", "labels.x: changed"];
        assert_eq!(lines(false), expected);
    }
}
