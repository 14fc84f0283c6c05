//! Writes command results to stdout as text, JSON lines, YAML or `name=value` pairs.
//!
//! The process that reads stdout may close the pipe early (`boomtool task list | head -1`). The
//! write error then propagates as [`ToolError::Output`], and the program exits silently with code
//! 0.

use std::io::{self, Write};
use std::sync::Arc;

use boomerang_core::locks::Mutex;
use data_encoding::HEXLOWER;
use serde::Serialize;
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

use super::ToolError;
use super::args::Format;
use super::details::details;
use super::display::{is_json_document, json_text};
use boomerang_client::api::Listing;

/// Rows per page of a listing.
const PAGE_ITEMS: usize = 100;

/// Stdout, or a buffer in tests. Cheap to clone; lines written through different clones never
/// interleave.
#[derive(Clone)]
pub struct Output {
    writer: Arc<Mutex<Box<dyn Write + Send>>>,
    /// Whether to print structured objects instead of text. True for every format except `Table`.
    pub json: bool,
    format: Format,
    /// Whether the output is a terminal, so that the screen can be redrawn.
    pub terminal: bool,
}

impl Output {
    /// Creates an output that flushes `writer` after every write.
    pub fn new(writer: impl Write + Send + 'static, format: Format, terminal: bool) -> Self {
        let json = format != Format::Table;
        Self { writer: Arc::new(Mutex::new(Box::new(writer))), json, format, terminal }
    }

    /// Prints one result: `text` in table format, otherwise `object`.
    pub fn line<O: Serialize>(
        &self,
        text: impl FnOnce() -> String,
        object: impl FnOnce() -> O,
    ) -> Result<(), ToolError> {
        self.print_line(if self.json { json_line(&object()) } else { text() })
    }

    /// Like [`Self::line`], for values that are cheap to build.
    pub(crate) fn print(&self, text: String, object: impl Serialize) -> Result<(), ToolError> {
        self.line(|| text, || object)
    }

    /// Prints all fields of one resource.
    pub(crate) fn details(&self, object: &impl Serialize) -> Result<(), ToolError> {
        self.line(|| details(object, &[]), || object)
    }

    /// Prints the result of a request whose REST response has no body. `field` is the JSON field
    /// for `subject`.
    pub(crate) fn done(&self, field: &str, subject: &str, result: &str) -> Result<(), ToolError> {
        self.print(format!("{subject}  {result}"), json!({ field: subject, "result": result }))
    }

    fn print_line(&self, mut line: String) -> Result<(), ToolError> {
        // The YAML and wide formats are converted from the JSON line. A payload can be valid JSON
        // that `Value` cannot parse, such as `1e999`, and the line is then printed as JSON.
        let value = || serde_json::from_str::<Value>(&line).ok();
        match self.format {
            Format::Table | Format::Json => {}
            Format::Yaml => {
                let yaml = value().and_then(|value| serde_saphyr::to_string(&value).ok());
                return self.raw(&format!("---\n{}", yaml.unwrap_or(line + "\n")));
            }
            Format::Wide => line = value().map_or(line, |value| wide("", &value)),
        }
        line.push('\n');
        self.raw(&line)
    }

    /// Prints a table, or one object per item in the structured formats.
    pub(crate) fn rows<T: Serialize>(
        &self,
        titles: &[&str],
        items: &[T],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), ToolError> {
        self.page(titles, true, items.iter().map(row), items)
    }

    /// Like [`Self::rows`], for up to `limit` items of a listing. Column widths are computed per
    /// page, because later pages are not known yet.
    pub(crate) async fn list<T: Serialize + Send + 'static>(
        &self,
        titles: &[&str],
        mut listing: Listing<T>,
        limit: usize,
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), ToolError> {
        let mut count = 0;
        while count < limit && !listing.is_finished() {
            let items = listing.take(PAGE_ITEMS.min(limit - count)).await?;
            self.page(titles, count == 0 && !items.is_empty(), items.iter().map(&row), &items)?;
            count += items.len();
        }
        if !listing.is_finished() {
            note(&format!("there may be more than {limit}: --limit N shows more, --all shows all"));
        }
        Ok(())
    }

    /// Prints `rows` in table format, otherwise `objects`.
    pub(crate) fn page(
        &self,
        titles: &[&str],
        with_titles: bool,
        rows: impl Iterator<Item = Vec<String>>,
        objects: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<(), ToolError> {
        if self.json {
            return objects.into_iter().try_for_each(|object| self.print_line(json_line(&object)));
        }
        let mut lines = titled_table(titles, rows).into_iter().skip(usize::from(!with_titles));
        lines.try_for_each(|line| self.print_line(line))
    }

    /// Prints the text blocks that follow a table. Prints nothing in the structured formats.
    pub fn blocks(&self, blocks: impl Iterator<Item = String>) -> Result<(), ToolError> {
        let text: String = blocks.collect();
        // Each block begins with two line breaks, and the table has already printed one.
        match text.strip_prefix('\n') {
            Some(text) if !self.json => self.raw(&format!("{text}\n")),
            _ => Ok(()),
        }
    }

    /// Writes text unchanged.
    pub fn raw(&self, text: &str) -> Result<(), ToolError> {
        self.bytes(text.as_bytes())
    }

    /// Writes bytes unchanged.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), ToolError> {
        let mut writer = self.writer.lock();
        writer.write_all(bytes).and_then(|()| writer.flush()).map_err(ToolError::Output)
    }
}

/// Serializes to one line of JSON. JSON payloads are embedded verbatim and may contain line breaks,
/// which this function removes.
pub fn json_line(object: &impl Serialize) -> String {
    serde_json::to_string(object).expect("all map keys are strings").replace(['\r', '\n'], "")
}

/// Serializes the fields of `model` and `extra` as one object.
pub fn merged(model: impl Serialize, extra: impl Serialize) -> impl Serialize {
    #[derive(Serialize)]
    struct Merged<M, E> {
        #[serde(flatten)]
        model: M,
        #[serde(flatten)]
        extra: E,
    }
    Merged { model, extra }
}

/// Flattens a value into `name=value` pairs. Nested fields are written as `outer.inner=value`.
fn wide(name: &str, value: &Value) -> String {
    let flatten_child = |key: &str, value: &Value| match name {
        "" => wide(key, value),
        name => wide(&format!("{name}.{key}"), value),
    };
    let parts: Vec<String> = match value {
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| flatten_child(key, value)).collect()
        }
        Value::Array(values) if !values.is_empty() => values
            .iter()
            .enumerate()
            .map(|(index, value)| flatten_child(&index.to_string(), value))
            .collect(),
        Value::Null => Vec::new(),
        // Escape the name, because it can include object keys from an untrusted payload.
        value => {
            vec![format!("{}={value}", escape(name))]
        }
    };
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Prints a status message or hint to stderr, ignoring write errors.
pub fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Formats a payload as JSON, as quoted text, or as hex if it is not UTF-8. If the result exceeds
/// `width` characters, truncates it and appends the payload's size.
pub fn payload_text(payload: &[u8], width: usize) -> String {
    // Decode only the part that can be displayed. A character is at most 4 bytes.
    let prefix = &payload[..payload.len().min(width.saturating_add(1).saturating_mul(4))];
    let text = match std::str::from_utf8(prefix) {
        Ok(text) => Some(text),
        // The prefix may end in the middle of a character.
        Err(error) if error.error_len().is_none() && prefix.len() < payload.len() => {
            std::str::from_utf8(&prefix[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let formatted = match text {
        Some(text) if std::str::from_utf8(payload).is_ok_and(is_json_document) => json_text(text),
        Some(text) => format!("\"{}\"", escape(text)),
        None => format!("0x{}", HEXLOWER.encode(prefix)),
    };
    if prefix.len() == payload.len() && formatted.chars().count() <= width {
        return formatted;
    }
    let truncated: String = formatted.chars().take(width.saturating_sub(3)).collect();
    format!("{truncated}... ({} bytes)", payload.len())
}

/// Escapes control characters, quotes and backslashes for a terminal.
fn escape(text: &str) -> String {
    let escape_char = |c: char| match c.is_control() || c == '"' || c == '\\' {
        true => c.escape_default().to_string(),
        false => c.to_string(),
    };
    text.chars().map(escape_char).collect()
}

/// Like [`table`], with a first line of titles.
pub fn titled_table(titles: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Vec<String> {
    let titles = titles.iter().map(|title| (*title).to_owned()).collect();
    table(&Vec::from_iter([titles].into_iter().chain(rows)))
}

/// Aligns columns by display width. Escapes control characters, because cells may be untrusted.
pub fn table(rows: &[Vec<String>]) -> Vec<String> {
    let escape_control =
        |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let escape_row = |row: &Vec<String>| {
        row.iter().map(|cell| cell.chars().map(escape_control).collect()).collect()
    };
    let rows: Vec<Vec<String>> = rows.iter().map(escape_row).collect();
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns)
        .map(|column| rows.iter().map(|row| row[column].width()).max().unwrap_or(0))
        .collect();
    rows.iter()
        .map(|row| {
            let cells = row
                .iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell}{}", " ".repeat(width - cell.width())));
            cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::CapturedOutput;
    use super::*;

    #[test]
    fn wide_output_escapes_keys() {
        assert_eq!(
            wide("payload", &serde_json::json!({ "\u{1b}[2J\nid": 1 })),
            r"payload.\u{1b}[2J\nid=1"
        );
    }

    #[test]
    fn prints_result_in_each_format() {
        let object =
            json!({ "id": "a: 1", "off": { "on": [1, { "x": true }], "none": [] }, "gone": null });
        for (format, expected) in [
            (Format::Table, "text\n"),
            (
                Format::Json,
                "{\"gone\":null,\"id\":\"a: 1\",\"off\":{\"none\":[],\"on\":[1,{\"x\":true}]}}\n",
            ),
            (Format::Wide, "id=\"a: 1\" off.none=[] off.on.0=1 off.on.1.x=true\n"),
            (
                Format::Yaml,
                "---\ngone: null\nid: \"a: 1\"\n\"off\":\n  none: []\n  \"on\":\n  - 1\n  - x: \
                 true\n",
            ),
        ] {
            let printed = CapturedOutput::default();
            let output = Output::new(printed.clone(), format, false);
            output.line(|| "text".into(), || object.clone()).unwrap();
            assert_eq!(printed.text(), expected, "{format:?}");
        }
    }

    #[test]
    fn yaml_preserves_strings_and_escapes_control_characters() {
        let value = json!(["007", "no", "null", "", " a\n---\nb\n\n", "\x1b[2J", "a\n\x1b[2J\r"]);
        let printed = CapturedOutput::default();
        Output::new(printed.clone(), Format::Yaml, false)
            .line(String::new, || value.clone())
            .unwrap();
        assert_eq!(serde_saphyr::from_str::<Value>(&printed.text()).unwrap(), value);
        assert!(!printed.text().contains(['\x1b', '\r']));
    }

    #[test]
    fn payloads_are_escaped_and_truncated() {
        assert_eq!(payload_text(b"", 20), "\"\"");
        assert_eq!(payload_text(b"hello", 20), "\"hello\"");
        assert_eq!(payload_text(b"{\"n\":\n1}", 20), r#"{"n": 1}"#);
        assert_eq!(payload_text("größe".as_bytes(), 20), "\"größe\"");
        assert_eq!(payload_text(b"a\x1b[31m\n", 40), "\"a\\u{1b}[31m\\n\"");
        assert_eq!(payload_text(&[0xff, 0x00], 20), "0xff00");
        assert_eq!(payload_text(&[b'x'; 1000], 10), "\"xxxxxx... (1000 bytes)");
        // A payload truncated in the middle of a character is still displayed as text.
        let text = format!("x{}", "€".repeat(100));
        assert!(
            payload_text(text.as_bytes(), 10).starts_with("\"x€€"),
            "{}",
            payload_text(text.as_bytes(), 10)
        );
    }

    #[test]
    fn embedded_json_keeps_its_numbers_and_fits_one_line() {
        let payload =
            serde_json::value::RawValue::from_string("[1e999,\r\n18446744073709551617]".into())
                .unwrap();
        for (format, prefix) in [(Format::Json, ""), (Format::Wide, ""), (Format::Yaml, "---\n")] {
            let printed = CapturedOutput::default();
            Output::new(printed.clone(), format, false).line(String::new, || &payload).unwrap();
            assert_eq!(printed.text(), format!("{prefix}[1e999,18446744073709551617]\n"));
        }
    }

    #[test]
    fn columns_are_aligned() {
        let rows = [vec!["A".into(), "B".into()], vec!["long".into(), "x".into()]];
        assert_eq!(table(&rows), ["A     B", "long  x"]);
        let rows = [vec!["日本".into(), "x".into()], vec!["e\u{301}".into(), "y".into()]];
        assert_eq!(table(&rows), ["日本  x", "e\u{301}     y"]);
        assert_eq!(table(&[vec!["a\x1b[2J\nb".into()]]), ["a\\u{1b}[2J\\nb"]);
    }
}
