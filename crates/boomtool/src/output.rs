//! Where results go: data to standard output, for people or as one JSON object per line.
//!
//! A reader that has seen enough (`boomtool task list | head -1`) closes the pipe. That is no failure: the error of the
//! write travels up as [`ToolError::Output`], and the program ends quietly.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use boomerang_task::locks::Mutex;
use data_encoding::HEXLOWER;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use super::ToolError;
use super::args::Format;

/// So often a progress bar is drawn while nothing moves.
const PROGRESS_EVERY: Duration = Duration::from_millis(100);

/// Standard output, or a buffer in tests. Cheap to clone; lines of all clones stay whole.
#[derive(Clone)]
pub struct Output {
    writer: Arc<Mutex<Box<dyn Write + Send>>>,
    /// Objects instead of text, written in this way.
    pub json: bool,
    format: Format,
    /// Somebody looks at it, and what was printed can be drawn over.
    pub terminal: bool,
}

impl Output {
    /// Results go to `writer`, each line as soon as it is whole.
    pub fn new(writer: impl Write + Send + 'static, format: Format, terminal: bool) -> Self {
        let json = format != Format::Table;
        Self { writer: Arc::new(Mutex::new(Box::new(writer))), json, format, terminal }
    }

    /// The same, printed in another way.
    pub fn with_format(self, format: Format) -> Self {
        Self { json: format != Format::Table, format, ..self }
    }

    /// One line of text, or one object, whichever was asked for.
    pub fn line<O: Serialize>(
        &self,
        text: impl FnOnce() -> String,
        object: impl FnOnce() -> O,
    ) -> Result<(), ToolError> {
        let mut line = if self.json { json_line(&object()) } else { text() };
        // A payload can be valid JSON that `Value` rejects, such as `1e999`. Such a line stays JSON.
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

    /// A table with this head, or one object for each row.
    pub fn rows<T, O: Serialize>(
        &self,
        head: &[&str],
        found: &[T],
        row: impl Fn(&T) -> Vec<String>,
        object: impl Fn(&T) -> O,
    ) -> Result<(), ToolError> {
        self.page(head, true, found, row, object)
    }

    /// The same for one page of many; only the first shows its head.
    pub fn page<T, O: Serialize>(
        &self,
        head: &[&str],
        is_first: bool,
        found: &[T],
        row: impl Fn(&T) -> Vec<String>,
        object: impl Fn(&T) -> O,
    ) -> Result<(), ToolError> {
        if self.json {
            return found.iter().try_for_each(|one| self.line(String::new, || object(one)));
        }
        let head = head.iter().map(|name| (*name).to_owned()).collect();
        let rows: Vec<Vec<String>> = std::iter::once(head).chain(found.iter().map(row)).collect();
        table(&rows).into_iter().skip(usize::from(!is_first)).try_for_each(|line| self.raw(&format!("{line}\n")))
    }

    /// Text as it is.
    pub fn raw(&self, text: &str) -> Result<(), ToolError> {
        self.bytes(text.as_bytes())
    }

    /// Bytes as they are.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), ToolError> {
        let mut writer = self.writer.lock();
        writer.write_all(bytes).and_then(|()| writer.flush()).map_err(ToolError::Output)
    }
}

/// Serializes to one line. Payloads are embedded verbatim, so they may contain line breaks.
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

/// Everything in an object, as `name=value`; what is within it as `name.name=value`.
fn wide(name: &str, value: &Value) -> String {
    let within = |key: &str, value: &Value| match name {
        "" => wide(key, value),
        name => wide(&format!("{name}.{key}"), value),
    };
    let parts: Vec<String> = match value {
        Value::Object(fields) => fields.iter().map(|(key, value)| within(key, value)).collect(),
        Value::Array(values) if !values.is_empty() => {
            values.iter().enumerate().map(|(at, value)| within(&at.to_string(), value)).collect()
        }
        Value::Null => Vec::new(),
        // Names include the keys of payloads, which are untrusted.
        value => vec![format!("{}={value}", name.chars().flat_map(shown_char).collect::<String>())],
    };
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

/// A bar on standard error for long work, or a count when nobody knows how much there is; nothing when standard error
/// is no terminal.
pub fn progress(what: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (ProgressBar::new(total), "{msg} [{wide_bar}] {pos} of {len}, {per_sec}, {eta} left"),
        None => (ProgressBar::new_spinner(), "{msg} {spinner} {pos}, {per_sec}"),
    };
    bar.set_style(ProgressStyle::with_template(template).expect("a constant that is right"));
    bar.set_message(what);
    if !bar.is_hidden() {
        bar.enable_steady_tick(PROGRESS_EVERY);
    }
    bar
}

/// What is no result: progress, advice. A closed standard error is nobody's trouble.
pub fn note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// A payload for a terminal: quoted text, or hexadecimal digits; cut to `width` characters.
pub fn payload_text(payload: &[u8], width: usize) -> String {
    // What is cut off need not be looked at; a character has at most 4 bytes.
    let head = &payload[..payload.len().min(width.saturating_add(1).saturating_mul(4))];
    let text = match std::str::from_utf8(head) {
        Ok(text) => Some(text),
        // The cut may have gone through a character.
        Err(error) if error.error_len().is_none() && head.len() < payload.len() => {
            std::str::from_utf8(&head[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let shown = match text {
        Some(text) => format!("\"{}\"", text.chars().flat_map(shown_char).collect::<String>()),
        None => format!("0x{}", HEXLOWER.encode(head)),
    };
    if head.len() == payload.len() && shown.chars().count() <= width {
        return shown;
    }
    let cut: String = shown.chars().take(width.saturating_sub(3)).collect();
    format!("{cut}... ({} bytes)", payload.len())
}

/// Control characters do not reach the terminal.
fn shown_char(c: char) -> impl Iterator<Item = char> {
    let escaped: Box<dyn Iterator<Item = char>> =
        if c.is_control() || c == '"' || c == '\\' { Box::new(c.escape_default()) } else { Box::new([c].into_iter()) };
    escaped
}

/// Aligns columns by display width. Escapes control characters, because cells may be untrusted.
pub fn table(rows: &[Vec<String>]) -> Vec<String> {
    let visible = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let row = |row: &Vec<String>| row.iter().map(|cell| cell.chars().map(visible).collect()).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(row).collect();
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> =
        (0..columns).map(|column| rows.iter().map(|row| row[column].width()).max().unwrap_or(0)).collect();
    rows.iter()
        .map(|row| {
            let cells =
                row.iter().zip(&widths).map(|(cell, width)| format!("{cell}{}", " ".repeat(width - cell.width())));
            cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::Printed;
    use super::*;

    #[test]
    fn wide_output_escapes_keys() {
        assert_eq!(wide("payload", &serde_json::json!({ "\u{1b}[2J\nid": 1 })), r"payload.\u{1b}[2J\nid=1");
    }

    #[test]
    fn one_result_in_each_format() {
        let object = json!({ "id": "a: 1", "off": { "on": [1, { "x": true }], "none": [] }, "gone": null });
        for (format, expected) in [
            (Format::Table, "text\n"),
            (Format::Json, "{\"gone\":null,\"id\":\"a: 1\",\"off\":{\"none\":[],\"on\":[1,{\"x\":true}]}}\n"),
            (Format::Wide, "id=\"a: 1\" off.none=[] off.on.0=1 off.on.1.x=true\n"),
            (Format::Yaml, "---\ngone: null\nid: \"a: 1\"\n\"off\":\n  none: []\n  \"on\":\n  - 1\n  - x: true\n"),
        ] {
            let printed = Printed::default();
            let output = Output::new(printed.clone(), format, false);
            output.line(|| "text".into(), || object.clone()).unwrap();
            assert_eq!(printed.text(), expected, "{format:?}");
        }
    }

    #[test]
    fn yaml_preserves_strings_and_escapes_control_characters() {
        let value = json!(["007", "no", "null", "", " a\n---\nb\n\n", "\x1b[2J", "a\n\x1b[2J\r"]);
        let printed = Printed::default();
        Output::new(printed.clone(), Format::Yaml, false).line(String::new, || value.clone()).unwrap();
        assert_eq!(serde_saphyr::from_str::<Value>(&printed.text()).unwrap(), value);
        assert!(!printed.text().contains(['\x1b', '\r']));
    }

    #[test]
    fn payloads_are_shown_safely_and_shortly() {
        assert_eq!(payload_text(b"", 20), "\"\"");
        assert_eq!(payload_text(b"hello", 20), "\"hello\"");
        assert_eq!(payload_text("größe".as_bytes(), 20), "\"größe\"");
        assert_eq!(payload_text(b"a\x1b[31m\n", 40), "\"a\\u{1b}[31m\\n\"");
        assert_eq!(payload_text(&[0xff, 0x00], 20), "0xff00");
        assert_eq!(payload_text(&[b'x'; 1000], 10), "\"xxxxxx... (1000 bytes)");
        // Cut in the middle of a character, it is text nevertheless.
        let text = format!("x{}", "€".repeat(100));
        assert!(payload_text(text.as_bytes(), 10).starts_with("\"x€€"), "{}", payload_text(text.as_bytes(), 10));
    }

    #[test]
    fn embedded_json_keeps_its_numbers_and_fits_one_line() {
        let payload = serde_json::value::RawValue::from_string("[1e999,\r\n18446744073709551617]".into()).unwrap();
        for (format, prefix) in [(Format::Json, ""), (Format::Wide, ""), (Format::Yaml, "---\n")] {
            let printed = Printed::default();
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
