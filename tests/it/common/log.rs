//! Reads logs in the JSON format.

use serde_json::Value;

/// Parses every complete line. Panics if one is not JSON or lacks a standard field.
pub fn parse(log: &str) -> Vec<Value> {
    let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let parse_line = |text: &str| {
        let line: Value =
            serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in the line {text}"));
        for key in ["timestamp", "level", "target", "message"] {
            assert!(line[key].is_string(), "the line should have a {key}: {text}");
        }
        line
    };
    complete.map(parse_line).collect()
}

pub fn with_message(log: &str, message: &str) -> Vec<Value> {
    parse(log).into_iter().filter(|line| line["message"] == message).collect()
}

/// Panics unless `line` has all the fields of the object `expected`.
#[track_caller]
pub fn assert_fields(line: &Value, expected: &Value) {
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&line[name], value, "field {name} of {line}");
    }
}
