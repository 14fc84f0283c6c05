//! Live output for `--watch`. On a terminal, each update redraws the screen; otherwise only changes
//! are printed.
//!
//! Rows are identified by a key. When the screen is not redrawn, a row is printed only if it is new
//! or differs from the previous update, and a key that has disappeared is reported as `gone`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use super::ToolError;
use super::display::printable;
use super::output::{Output, json_line, note, titled_table};
use boomerang_client::ClientError;
use boomerang_wire::problems::Code;

/// ANSI sequence that moves the cursor to the top left and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Delay before retrying after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// One watched item.
pub struct Row {
    /// The cells for text output. The first identifies the row across updates.
    cells: Vec<String>,
    /// One line of JSON.
    object: String,
}

impl Row {
    pub fn new(cells: Vec<String>, object: &impl Serialize) -> Self {
        let cells = cells.iter().map(|cell| printable(cell)).collect();
        Self { cells, object: json_line(object) }
    }
}

/// Prints successive updates of a table, and remembers the last one to detect changes.
pub struct LiveView<'a> {
    output: &'a Output,
    titles: &'a [&'a str],
    /// The text of each row in the previous update, by key.
    previous: BTreeMap<String, String>,
}

impl<'a> LiveView<'a> {
    pub fn new(output: &'a Output, titles: &'a [&'a str]) -> Self {
        Self { output, titles, previous: BTreeMap::new() }
    }

    /// Whether each update redraws the whole screen.
    pub fn redraws(&self) -> bool {
        self.output.terminal && !self.output.json
    }

    /// Prints an update. `heading` and `footer` appear only when the screen is redrawn.
    pub fn update(
        &mut self,
        heading: &str,
        rows: Vec<Row>,
        footer: &[String],
    ) -> Result<(), ToolError> {
        if self.redraws() {
            let mut lines = titled_table(self.titles, rows.into_iter().map(|row| row.cells));
            lines.extend_from_slice(footer);
            return self.output.raw(&format!("{CLEAR}{heading}\n\n{}\n", lines.join("\n")));
        }
        let mut previous_rows = std::mem::take(&mut self.previous);
        for row in rows {
            let key = row.cells[0].clone();
            let text = if self.output.json { row.object } else { row.cells.join("  ") };
            if previous_rows.remove(&key).as_ref() != Some(&text) {
                self.output.raw(&format!("{text}\n"))?;
            }
            self.previous.insert(key, text);
        }
        for key in previous_rows.into_keys() {
            self.output.print(format!("{key}  gone"), json!({ "id": key, "gone": true }))?;
        }
        Ok(())
    }
}

/// Whether a read that failed with this error may succeed later, as after an election or a restart.
pub fn is_transient(error: &ClientError) -> bool {
    error.code().is_some_and(Code::is_transient)
        || matches!(
            error,
            ClientError::Timeout { .. }
                | ClientError::ConnectionLost { .. }
                | ClientError::Connect { .. }
        )
}

/// Retries on transient errors indefinitely, so that waiting for a result survives node restarts
/// and leader elections.
pub async fn with_retries<T>(
    mut call: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    loop {
        match Box::pin(call()).await {
            Err(error) if is_transient(&error) => note(&format!("{error}; retrying")),
            response => return response,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Runs `watch` until it ends or `stop` completes.
pub async fn until_stopped(
    watch: impl Future<Output = Result<(), ToolError>>,
    stop: impl Future<Output = ()>,
) -> Result<(), ToolError> {
    tokio::select! {
        result = watch => result,
        () = stop => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::args::Format;
    use super::super::tests::CapturedOutput;
    use super::*;

    fn row(key: &str, state: &str) -> Row {
        let cells = vec![key.to_owned(), state.to_owned()];
        Row::new(cells, &json!({ "id": key, "state": state }))
    }

    #[test]
    fn only_changes_are_printed() {
        for (json, lines) in [
            (false, "a  new\nb  new\nb  out\na  gone\n"),
            (
                true,
                "{\"id\":\"a\",\"state\":\"new\"}\n{\"id\":\"b\",\"state\":\"new\"}\n{\"id\":\"b\"\
                 ,\"state\":\"out\"}\n{\"gone\":true,\"id\":\"a\"}\n",
            ),
        ] {
            let printed = CapturedOutput::default();
            let output =
                Output::new(printed.clone(), if json { Format::Json } else { Format::Table }, json);
            let mut view = LiveView::new(&output, &["ID", "STATE"]);
            view.update("", vec![row("a", "new"), row("b", "new")], &[]).unwrap();
            view.update("", vec![row("a", "new"), row("b", "out")], &[]).unwrap();
            view.update("", vec![row("b", "out")], &[]).unwrap();
            assert_eq!(printed.text(), lines);
        }
    }

    #[test]
    fn terminal_is_fully_redrawn() {
        let printed = CapturedOutput::default();
        let output = Output::new(printed.clone(), Format::Table, true);
        let mut view = LiveView::new(&output, &["ID", "STATE"]);
        for _ in 0..2 {
            view.update("two tasks", vec![row("a", "new"), row("bb", "out")], &["below".into()])
                .unwrap();
        }
        let screen = format!("{CLEAR}two tasks\n\nID  STATE\na   new\nbb  out\nbelow\n");
        assert_eq!(printed.text(), format!("{screen}{screen}"));
    }
}
