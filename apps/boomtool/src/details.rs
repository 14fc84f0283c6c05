//! The detail view of a resource: the fields of its JSON as aligned lines. A new field of the REST
//! API therefore appears without a change here.

use std::collections::BTreeMap;

use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::display::{json_text, retry_text, waiting_text};
use super::output::{json_line, table};

/// Fields that hold the user's own JSON.
const USER_JSON: [&str; 5] = ["payload", "input", "output", "result", "progress"];

/// Formats the fields of `object` that have a value, with nested fields indented. `summaries` has
/// text to show in place of some top-level fields.
pub fn details(object: &impl Serialize, summaries: &[(&str, String)]) -> String {
    let mut rows = Vec::new();
    add_fields(&mut rows, "", &json_line(object), summaries);
    table(&rows).join("\n")
}

fn add_fields(rows: &mut Vec<Vec<String>>, indent: &str, json: &str, summaries: &[(&str, String)]) {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    let mut fields = Vec::from_iter(fields);
    // The values borrow from `json`, so their addresses give the declared order.
    fields.sort_by_key(|(_, value)| value.get().as_ptr());
    for (name, value) in fields {
        let label = format!("{indent}{name}");
        let value = value.get();
        let summary = summaries.iter().find(|(field, _)| *field == name);
        let text = match serde_json::from_str(value).unwrap_or_default() {
            _ if value == r#""""# && indent.is_empty() => continue,
            _ if USER_JSON.contains(&name.as_str()) => json_text(value),
            Value::Bool(false) => continue,
            // These say what the panel may offer to the caller.
            Value::Bool(true) if name.starts_with("may_") => continue,
            _ if ["null", "[]", "{}"].contains(&value) => continue,
            Value::Object(_) if name == "retry" => {
                serde_json::from_str(value).map_or(value.to_owned(), |retry| retry_text(&retry))
            }
            waiting_on @ Value::Object(_) if name == "waiting_on" => waiting_text(&waiting_on),
            Value::Object(_) if summary.is_none() => {
                rows.push(vec![label, String::new()]);
                add_fields(rows, &format!("{indent}  "), value, &[]);
                continue;
            }
            Value::Number(bytes) if name.ends_with("_bytes") => {
                HumanBytes(bytes.as_u64().unwrap_or(0)).to_string()
            }
            Value::String(text) => text,
            _ => summary.map_or(value, |(_, text)| text.as_str()).to_owned(),
        };
        // Text such as a stack trace continues on further lines.
        let mut lines = text.lines().map(str::to_owned);
        rows.push(vec![label, lines.next().unwrap_or_default()]);
        rows.extend(lines.map(|line| vec![String::new(), line]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_set_fields_in_declared_order() {
        let json = r#"{"state":"failed","id":"j1","cancelling":false,"may_control":true,"env":{},
            "name":"","payload":{"b":1e999},"retry":{"attempts":1},"steps":{"failed":1},
            "last_attempt":{"exit_code":0,"stack":"a\n\u001bb","keep_bytes":2048}}"#;
        let object = RawValue::from_string(json.into()).unwrap();
        let expected = [
            "state         failed",
            "id            j1",
            r#"payload       {"b":1e999}"#,
            "retry         one attempt",
            "steps         1 failed",
            "last_attempt",
            "  exit_code   0",
            "  stack       a",
            r"              \u{1b}b",
            "  keep_bytes  2.00 KiB",
        ];
        assert_eq!(details(&object, &[("steps", "1 failed".into())]), expected.join("\n"));
    }

    #[test]
    fn waiting_reason_and_json_text_are_readable() {
        let object = serde_json::json!({
            "payload": r#"{"n":1}"#,
            "result": r#"["a"]"#,
            "waiting_on": {"reason": "backoff", "until": "noon", "message": "attempt 1 has failed"},
        });
        let expected = [
            r#"payload     {"n":1}"#,
            r#"result      ["a"]"#,
            "waiting_on  backoff until noon: attempt 1 has failed",
        ];
        assert_eq!(details(&object, &[]), expected.join("\n"));
    }
}
