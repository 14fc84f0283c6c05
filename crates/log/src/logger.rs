//! The `tracing` layer that rate limits and writes the lines.
//!
//! Each call site may write [`LINES_MAX`] lines per namespace in a [`WINDOW`]. Further lines are
//! counted, and the count is logged when the window ends. The limits are independent, so a flood of
//! one line, or from one namespace, hides no other.

use std::collections::HashMap;
use std::fmt::Debug;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber, span};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::LogFormat;
use crate::line::{Fields, Line};

const WINDOW: Duration = Duration::from_secs(60);
const LINES_MAX: u64 = 60;

type Output = Box<dyn Fn(&[u8]) + Send + Sync>;

/// Writes the log. Cheap to clone.
#[derive(Clone)]
pub struct Logger(Arc<LoggerInner>);

struct LoggerInner {
    format: LogFormat,
    use_colors: bool,
    limited_level: Level,
    output: Output,
    /// The lines of the current window, by event name (which is the call site's file and line) and
    /// namespace. Only an administrator can add namespaces, and their number is limited.
    window: Mutex<HashMap<(&'static str, String), LineCount>>,
}

struct LineCount {
    /// The first line, with only its message and namespace.
    first: Line,
    count: u64,
}

impl Logger {
    /// Installs the process's logger, which uses [`LogFormat::current`] and passes each line to
    /// `output`. Lines of `limited_level` and more severe levels are rate limited.
    ///
    /// # Panics
    /// If the process already has a logger.
    pub fn install(
        filter: EnvFilter,
        limited_level: Level,
        output: impl Fn(&[u8]) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let use_colors = io::stderr().is_terminal();
        let logger = Self::new(LogFormat::current(), use_colors, limited_level, Box::new(output));
        let shared = logger.clone();
        std::thread::Builder::new().name("log-limiter".into()).spawn(move || {
            loop {
                std::thread::sleep(WINDOW);
                shared.end_window();
            }
        })?;
        tracing_subscriber::registry().with(logger.clone()).with(filter).init();
        Ok(logger)
    }

    fn new(format: LogFormat, use_colors: bool, limited_level: Level, output: Output) -> Self {
        let window = Mutex::default();
        Self(Arc::new(LoggerInner { format, use_colors, limited_level, output, window }))
    }

    /// Logs how many lines were suppressed, and resets the limits. Call it before the process
    /// exits.
    pub fn end_window(&self) {
        let window = std::mem::take(&mut *self.0.window.lock());
        for LineCount { first, count } in window.into_values() {
            if count > LINES_MAX {
                self.write(&first.into_summary(count - LINES_MAX));
            }
        }
    }

    /// Counts the event, and returns whether it is within its limit.
    fn admit(&self, event: &Event<'_>) -> bool {
        let metadata = event.metadata();
        let mut key = KeyFields::default();
        event.record(&mut key);
        let KeyFields { namespace, fields } = key;
        let mut window = self.0.window.lock();
        let lines = window.entry((metadata.name(), namespace)).or_insert_with(|| LineCount {
            first: Line::from_event(*metadata.level(), metadata.target(), fields),
            count: 0,
        });
        lines.count += 1;
        lines.count <= LINES_MAX
    }

    fn write(&self, line: &Line) {
        (self.0.output)(line.render(self.0.format, self.0.use_colors).as_bytes());
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Logger {
    fn on_new_span(&self, values: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        let mut fields = Fields::default();
        values.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().replace(fields);
        }
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut extensions = span.extensions_mut();
        if let Some(fields) = extensions.get_mut::<Fields>() {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        // A more severe level compares as less.
        if *metadata.level() <= self.0.limited_level && !self.admit(event) {
            return;
        }
        let mut fields = Fields::default();
        for span in context.event_scope(event).into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            if let Some(span_fields) = extensions.get::<Fields>() {
                fields.extend(span_fields);
            }
        }
        event.record(&mut fields);
        self.write(&Line::from_event(*metadata.level(), metadata.target(), fields));
    }
}

/// Reads only an event's message and namespace, so that a suppressed line costs little.
#[derive(Default)]
struct KeyFields {
    namespace: String,
    fields: Fields,
}

impl Visit for KeyFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "namespace_number" {
            self.namespace = value.to_string();
            self.fields.record_u64(field, value);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "namespace" {
            self.namespace = value.to_owned();
            self.fields.record_str(field, value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => self.fields.record_debug(field, value),
            "namespace" => self.record_str(field, &format!("{value:?}")),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::redact::TEXT_BYTES_MAX;

    /// Returns the lines that `work` logs.
    fn capture(format: LogFormat, work: impl FnOnce(&Logger)) -> Vec<String> {
        let written: Arc<Mutex<Vec<u8>>> = Arc::default();
        let shared = written.clone();
        let output: Output = Box::new(move |line: &[u8]| shared.lock().extend_from_slice(line));
        let logger = Logger::new(format, false, Level::INFO, output);
        let subscriber = tracing_subscriber::registry().with(logger.clone());
        tracing::subscriber::with_default(subscriber, || work(&logger));
        let text = String::from_utf8(written.lock().clone()).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    fn capture_json(work: impl FnOnce(&Logger)) -> Vec<Value> {
        let lines = capture(LogFormat::Json, work);
        lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn json_is_flat_and_keeps_types() {
        let mut lines = capture_json(|_| {
            let span = tracing::info_span!("job", job_id = "j1", late = tracing::field::Empty);
            span.record("late", true);
            let _entered = span.enter();
            let took_ms = Duration::from_secs(2).as_millis();
            let unset = None::<&str>;
            tracing::warn!(shard = %3, term = 7, took_ms, unset, level = "x", "it happened");
        });
        let timestamp = lines[0].as_object_mut().unwrap().remove("timestamp").unwrap();
        assert!(timestamp.as_str().unwrap().ends_with('Z'), "{timestamp}");
        let expected = json!({
            "level": "WARN", "target": module_path!(), "message": "it happened", "job_id": "j1",
            "late": true, "shard": "3", "term": 7, "took_ms": 2000, "field_level": "x",
        });
        assert_eq!(lines, [expected]);
    }

    #[test]
    fn values_cannot_forge_lines_or_fields() {
        let evil = "a\" b=1\r\n\u{1b}[0m\u{2028}";
        let log = |_: &Logger| tracing::info!(text = evil, shown = %evil, word = %"w", "{evil}");
        let lines = capture(LogFormat::Text, log);
        let escaped = r#" b=1\r\n\u{1b}[0m\u{2028}"#;
        let expected = format!(
            r#"  INFO {}: a"{escaped} text="a\"{escaped}" shown="a\"{escaped}" word=w"#,
            module_path!()
        );
        assert!(lines.len() == 1 && lines[0].ends_with(&expected), "{lines:?}");
        let lines = capture_json(log);
        assert!(lines.len() == 1 && lines[0]["shown"] == evil, "{lines:?}");
    }

    #[test]
    fn values_are_redacted_and_bounded() {
        let error = format!("https://u:secret@h/secret?secret: {}", "x".repeat(100_000));
        for format in [LogFormat::Text, LogFormat::Json] {
            let lines = capture(format, |_| tracing::warn!(error, shown = %error, "failed"));
            assert!(
                lines[0].len() < 3 * TEXT_BYTES_MAX && !lines[0].contains("secret"),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn flood_is_counted_and_hides_no_other_line() {
        let dead_letter = |namespace: &str| tracing::warn!(namespace, task_id = 1, "dead letter");
        let lines = capture_json(|logger| {
            (0..1_000).for_each(|_| dead_letter("noisy"));
            dead_letter("quiet");
            tracing::warn!(namespace = "noisy", "other line");
            logger.end_window();
            dead_letter("noisy");
            logger.end_window();
        });
        let rest: Vec<_> = lines[LINES_MAX as usize..]
            .iter()
            .map(|line| json!([line["message"], line["namespace"], line["line"], line["count"]]))
            .collect();
        let expected = [
            json!(["dead letter", "quiet", null, null]),
            json!(["other line", "noisy", null, null]),
            json!(["log lines suppressed", "noisy", "dead letter", 1_000 - LINES_MAX]),
            json!(["dead letter", "noisy", null, null]),
        ];
        assert_eq!(rest, expected);
    }

    #[test]
    fn debug_lines_are_not_limited() {
        let lines = capture(LogFormat::Text, |_| (0..100).for_each(|_| tracing::debug!("detail")));
        assert_eq!(lines.len(), 100);
    }
}
