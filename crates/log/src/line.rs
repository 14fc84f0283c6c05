//! One log line, and how each format writes it.

use std::borrow::Cow;
use std::fmt::{Debug, Write};

use serde_json::Value;
use tracing::Level;
use tracing::field::{Field, Visit};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::redact::redact;
use crate::{IDENTITY, LogFormat};

/// The keys that every JSON line has, besides `message` and the identity.
const RESERVED_KEYS: [&str; 3] = ["timestamp", "level", "target"];

#[derive(Debug, Clone)]
enum FieldValue {
    /// A number or a boolean.
    Literal(Value),
    /// A string. The text format always quotes it.
    Text(String),
    /// The output of `Display` or `Debug`. The text format quotes it unless it is a single word.
    Formatted(String),
}

/// Fields with distinct names, in the order in which they were first recorded.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fields(Vec<(&'static str, FieldValue)>);

impl Fields {
    fn set(&mut self, name: &'static str, value: FieldValue) {
        match self.0.iter_mut().find(|(existing, _)| *existing == name) {
            Some((_, existing)) => *existing = value,
            None => self.0.push((name, value)),
        }
    }

    pub fn extend(&mut self, other: &Self) {
        other.0.iter().for_each(|(name, value)| self.set(name, value.clone()));
    }

    fn take_text(&mut self, name: &str) -> Option<String> {
        let index = self.0.iter().position(|(existing, _)| *existing == name)?;
        Some(match self.0.remove(index).1 {
            FieldValue::Literal(value) => value.to_string(),
            FieldValue::Text(text) | FieldValue::Formatted(text) => text,
        })
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field.name(), FieldValue::Literal(value.into()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field.name(), FieldValue::Literal(value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field.name(), FieldValue::Literal(value.into()));
    }

    /// `Duration::as_millis` returns this type.
    fn record_u128(&mut self, field: &Field, value: u128) {
        self.record_u64(field, u64::try_from(value).unwrap_or(u64::MAX));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field.name(), FieldValue::Literal(value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field.name(), FieldValue::Text(redact(value)));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.set(field.name(), FieldValue::Formatted(redact(&format!("{value:?}"))));
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Line {
    level: Level,
    target: Cow<'static, str>,
    message: String,
    fields: Fields,
}

impl Line {
    pub fn new(level: Level, target: &'static str, message: &str) -> Self {
        Self { level, target: target.into(), message: message.into(), fields: Fields::default() }
    }

    /// The line of a `tracing` event, whose message is one of its `fields`.
    pub fn from_event(level: Level, target: &'static str, mut fields: Fields) -> Self {
        let message = fields.take_text("message").unwrap_or_default();
        // Events from the `log` crate have their metadata in fields.
        let target = fields.take_text("log.target").map_or(Cow::Borrowed(target), Cow::Owned);
        fields.0.retain(|(name, _)| !name.starts_with("log."));
        Self { level, target, message, fields }
    }

    pub fn with_number(mut self, name: &'static str, number: u64) -> Self {
        self.fields.set(name, FieldValue::Literal(number.into()));
        self
    }

    pub fn with_text(self, name: &'static str, text: &str) -> Self {
        self.with_trusted_text(name, redact(text))
    }

    /// Adds a text without redacting or truncating it.
    pub fn with_trusted_text(mut self, name: &'static str, text: String) -> Self {
        self.fields.set(name, FieldValue::Text(text));
        self
    }

    /// Turns this line into the report that `count` lines like it were suppressed.
    pub fn into_summary(mut self, count: u64) -> Self {
        let message = std::mem::replace(&mut self.message, "log lines suppressed".into());
        self.with_trusted_text("line", message).with_number("count", count)
    }

    /// Returns the line with the current time. Its only newline is its last character.
    pub fn render(&self, format: LogFormat, use_colors: bool) -> String {
        let mut timestamp = String::new();
        // Writing to a `String` cannot fail, here or below.
        let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
        match format {
            LogFormat::Text => self.to_text(timestamp, use_colors),
            LogFormat::Json => self.to_json(&timestamp),
        }
    }

    fn to_text(&self, mut text: String, use_colors: bool) -> String {
        let level = self.level.as_str();
        let target = &self.target;
        let _ = if use_colors {
            let color = match self.level {
                Level::ERROR => 31,
                Level::WARN => 33,
                Level::INFO => 32,
                _ => 34,
            };
            write!(text, " \x1b[{color}m{level:>5}\x1b[0m \x1b[2m{target}:\x1b[0m ")
        } else {
            write!(text, " {level:>5} {target}: ")
        };
        // Our messages are fixed, but those of libraries can contain anything.
        for character in self.message.chars() {
            match character {
                ' '..='~' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        let is_word = |value: &str| {
            !value.is_empty()
                && value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"=\\".contains(&byte))
        };
        for (name, value) in &self.fields.0 {
            let _ = match value {
                FieldValue::Literal(value) => write!(text, " {name}={value}"),
                FieldValue::Formatted(value) if is_word(value) => write!(text, " {name}={value}"),
                FieldValue::Formatted(value) | FieldValue::Text(value) => {
                    write!(text, " {name}={value:?}")
                }
            };
        }
        text.push('\n');
        text
    }

    fn to_json(&self, timestamp: &str) -> String {
        let mut json = format!("{{\"timestamp\":\"{timestamp}\"");
        let mut add = |name: &str, value: Value| {
            let _ = write!(json, ",{}:{value}", Value::from(name));
        };
        add("level", self.level.as_str().into());
        add("target", Value::from(&*self.target));
        add("message", self.message.as_str().into());
        let identity = IDENTITY.get();
        if let Some((name, value)) = identity {
            add(name, value.clone());
        }
        for (name, value) in &self.fields.0 {
            let value = match value {
                FieldValue::Literal(value) => value.clone(),
                FieldValue::Text(text) | FieldValue::Formatted(text) => text.as_str().into(),
            };
            // Omit a field that repeats the identity, and rename one whose key is taken.
            match identity {
                Some((own_name, own_value)) if own_name == name && *own_value == value => {}
                Some((own_name, _)) if own_name == name => add(&format!("field_{name}"), value),
                _ if RESERVED_KEYS.contains(name) => add(&format!("field_{name}"), value),
                _ => add(name, value),
            }
        }
        json.push_str("}\n");
        json
    }
}
