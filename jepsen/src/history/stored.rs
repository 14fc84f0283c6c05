//! The file format of a history: JSON Lines, with a header followed by one line per event.
//!
//! ```json
//! {"version":2,"began_ms":1700000000000,"seed":7,"settings":{"nodes":"5"},"events":3}
//! {"index":0,"at_us":1200,"what":{"call":[3,{"cancel":{"token":9,"task":"0190..."}}]}}
//! {"index":1,"at_us":1900,"what":{"end":[3,{"ok":"cancelled"}]}}
//! {"index":2,"at_us":2100,"what":{"fault":{"fault":"kill","stage":"begin","detail":"node 2"}}}
//! ```
//!
//! `what` is a serialized [`EventType`]. In calls and completions, the first array element is the
//! process. Increment [`VERSION`] whenever the serialized form of an existing event changes. Adding
//! an event type needs no new version, because older histories remain readable.
//!
//! [`read`] accepts the output of [`write()`]. For any other input, it returns an error with a line
//! number. That includes a truncated history: the final task states are at the end of the file, and
//! without them the checkers would report tasks that were not yet due as lost. Reading only parses:
//! it must never check guarantees or repair a history.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Event, EventType, History, Meta};

/// Version of the file format. Files with any other version are rejected.
pub const VERSION: u32 = 2;

#[derive(Debug, thiserror::Error)]
pub enum StoredError {
    #[error("cannot read the history: {0}")]
    Io(#[from] io::Error),
    #[error("line {line} of the history: {reason}")]
    Line { line: usize, reason: String },
    #[error("the history is truncated after line {line}, with {found} of {expected} events")]
    Truncated { line: usize, found: usize, expected: usize },
}

/// The first line of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    version: u32,
    began_ms: u64,
    seed: Option<u64>,
    settings: BTreeMap<String, String>,
    /// Number of event lines that follow.
    events: usize,
}

/// The only header field that all format versions share.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

/// An event line.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<W> {
    /// Position of the event in the history. Verdicts refer to events by this index.
    index: usize,
    at_us: u64,
    what: W,
}

/// Writes the whole history. `writer` should be buffered.
pub fn write(history: &History, meta: &Meta, mut writer: impl Write) -> io::Result<()> {
    let Meta { seed, settings } = meta.clone();
    let header = Header {
        version: VERSION,
        began_ms: history.start_ms,
        seed,
        settings,
        events: history.events.len(),
    };
    write_line(&mut writer, &header)?;
    for (index, Event { at_us, kind: what }) in history.events.iter().enumerate() {
        write_line(&mut writer, &Line { index, at_us: *at_us, what })?;
    }
    writer.flush()
}

fn write_line(writer: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *writer, line)?;
    writer.write_all(b"\n")
}

/// Reads a history written by [`write()`].
pub fn read(reader: impl BufRead) -> Result<(History, Meta), StoredError> {
    let mut header: Option<Header> = None;
    let mut events = Vec::new();
    let mut last_line = 0;
    for (line, text) in (1..).zip(reader.split(b'\n')) {
        let text = text?;
        let line_error = |reason| StoredError::Line { line, reason };
        match &header {
            None => header = Some(read_header(&text).map_err(line_error)?),
            Some(header) => {
                events.push(read_event(&text, events.len(), header.events).map_err(line_error)?)
            }
        }
        last_line = line;
    }
    let empty_error = || StoredError::Line { line: 1, reason: "the file is empty".to_owned() };
    let Header { began_ms, seed, settings, events: expected, .. } =
        header.ok_or_else(empty_error)?;
    if events.len() < expected {
        return Err(StoredError::Truncated { line: last_line, found: events.len(), expected });
    }
    Ok((History { start_ms: began_ms, events }, Meta { seed, settings }))
}

/// Reads a history from a file. The checkers do not read the returned [`Meta`].
pub fn read_file(file: &Path) -> Result<(History, Meta), StoredError> {
    read(BufReader::new(File::open(file)?))
}

fn read_header(line: &[u8]) -> Result<Header, String> {
    let Versioned { version } = parse(line)?;
    if version != VERSION {
        return Err(format!(
            "unsupported format version {version}; this program reads version {VERSION}"
        ));
    }
    parse(line)
}

fn read_event(line: &[u8], position: usize, expected: usize) -> Result<Event, String> {
    if position >= expected {
        return Err(format!("the header declares only {expected} events"));
    }
    let Line { index, at_us, what } = parse::<Line<EventType>>(line)?;
    if index != position {
        return Err(format!("expected event {position}, found event {index}"));
    }
    Ok(Event { at_us, kind: what })
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> Result<T, String> {
    serde_json::from_slice(line).map_err(|error| {
        let column = error.column();
        if error.is_eof() {
            return format!("truncated after column {column}; the writer was interrupted");
        }
        // Drop serde's line number, which is relative to this line and not to the file.
        let reason = error.to_string();
        let reason = reason
            .strip_suffix(&format!(" at line {} column {column}", error.line()))
            .unwrap_or(&reason);
        format!("{reason}, at column {column}")
    })
}

#[cfg(test)]
pub(crate) mod tests;
