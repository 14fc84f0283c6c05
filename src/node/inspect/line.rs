//! Formats a stored row as a line of text.
//!
//! ```text
//!   state shard=0 cursor id=0190f1c2-... CursorRow { due_ms: 1700000060000, occurrence: 1, ... }
//!   log   shard=0 log_entry index=17 term=2 command now=1700000000000 watermark=0 requests=2 ...
//! ```
//!
//! A row that cannot be decoded is printed with the reason, and the dump continues, because a dump
//! is most useful when data is corrupt. Secrets and their hashes are never printed. Neither are the
//! bytes of an undecodable value, which might contain one.

use std::fmt::{self, Debug};

use boomerang_core::{GroupId, ShardId};
use boomerang_schema::rows::raft::{EntryContent, EntryRow};
use boomerang_schema::table::{LogKey, NODE, StateKey};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Batch;
use boomerang_store::StorePart;
use data_encoding::HEXLOWER;
use serde::Serialize;

/// The field names are the keys of the `--json` output.
#[derive(Serialize)]
pub struct Line {
    part: &'static str,
    /// `None` for a node-level row or an unrecognized key.
    group: Option<GroupId>,
    shard: Option<ShardId>,
    /// The row kind followed by the key's fields.
    row: String,
    #[serde(flatten)]
    content: Content,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Content {
    Value(String),
    /// The reason why the row cannot be decoded.
    Corruption(String),
}

impl Line {
    pub fn new(part: StorePart, key: &[u8], value: &[u8]) -> Self {
        let text = |decoded: Option<Box<dyn Debug>>| match decoded {
            Some(decoded) => redact_userinfo(&format!("{decoded:?}")),
            None => format!("({} bytes)", value.len()),
        };
        let parsed = match part {
            StorePart::State => StateKey::parse(key)
                .map(|(group, key)| (group, key.to_string(), key.decode(value).map(text))),
            StorePart::Log => LogKey::parse(key).map(|(group, key)| {
                let text = match &key {
                    LogKey::LogEntry(entry) => entry_text(entry.index, value),
                    _ => key.decode(value).map(text),
                };
                (group, key.to_string(), text)
            }),
        };
        let (group, row, text) = parsed.unwrap_or_else(|| {
            (NODE, format!("key {}", HEXLOWER.encode(key)), Err(unrecognized_key()))
        });
        let group = (group != NODE).then_some(group);
        Self {
            part: if part == StorePart::State { "state" } else { "log" },
            group,
            shard: group.and_then(GroupId::shard),
            row,
            content: match text {
                Ok(text) => Content::Value(text),
                Err(error) => Content::Corruption(format!("{error} ({} bytes)", value.len())),
            },
        }
    }

    pub fn is_corrupt(&self) -> bool {
        matches!(self.content, Content::Corruption(_))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<5} ", self.part)?;
        if let Some(group) = self.group {
            write!(f, "shard={group} ")?;
        }
        match &self.content {
            Content::Value(value) => write!(f, "{} {value}", self.row),
            Content::Corruption(reason) => write!(f, "{} ? {reason}", self.row),
        }
    }
}

pub(super) fn unrecognized_key() -> StoreError {
    StoreError::corrupt("the key", "unrecognized format")
}

/// Checks and summarizes the log entry that is stored under `index`.
pub(super) fn entry_text(index: u64, value: &[u8]) -> Result<String, StoreError> {
    let entry: EntryRow = codec::decode(value)?;
    if entry.index != index {
        return Err(StoreError::corrupt("the value", format!("it contains entry {}", entry.index)));
    }
    let EntryContent::Command(command) = entry.content else {
        return Ok(format!("term={} {:?}", entry.term, entry.content));
    };
    let Batch { now_ms, watermark_ms, policies, requests, .. } = Batch::decode(&command.0)?;
    Ok(format!(
        "term={} command now={now_ms} watermark={watermark_ms} requests={} policies={} bytes={}",
        entry.term,
        requests.len(),
        policies.len(),
        command.0.len()
    ))
}

/// Replaces the user name and password of every URL in `Debug` output with `***`.
fn redact_userinfo(text: &str) -> String {
    let mut parts = text.split("://");
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // The authority ends before the path, or with the quoted string.
        let is_escaped_quote = |at: usize, text: &str| text == "\"" && part[..at].ends_with('\\');
        let mut ends = part.match_indices(['/', '?', '#', '"']);
        let end = ends.find(|(at, text)| !is_escaped_quote(*at, text));
        let authority = &part[..end.map_or(part.len(), |(at, _)| at)];
        match authority.rfind('@') {
            Some(at) => redacted.extend(["://***", &part[at..]]),
            None => redacted.extend(["://", part]),
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use boomerang_raft::types::{LogEntry, encode_entry, log_id};
    use boomerang_schema::keys::Key;
    use boomerang_schema::overlay::Write as StateWrite;
    use boomerang_store::{LogWrite, Store};
    use openraft::entry::{Entry, EntryPayload};

    use super::*;
    use crate::inspect::for_each_row;
    use crate::inspect::tests::{GROUP, fill, id};

    fn lines(store: &Store) -> Vec<String> {
        let mut lines = Vec::new();
        for_each_row(store, None, |part, key, value| {
            lines.push(Line::new(part, key, value).to_string());
            Ok(())
        })
        .unwrap();
        lines
    }

    #[test]
    fn dump_prints_every_row_without_secrets() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let lines = lines(&store);
        let text = lines.join("\n");
        assert!(!text.contains('?'), "{text}");
        // The fixture has no membership row. The tests in `src/raft/tests` cover it by dumping real
        // groups.
        assert_eq!(lines.len(), 47 + 1 + 6, "{text}");
        for expected in [
            &format!("state shard=0 task id={} TaskRow {{ owner: ", id()),
            "payload: 100 bytes b\"xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx\"...",
            "payload: 100 bytes in PayloadId",
            "version: 2 } (102 bytes)",
            "state shard=0 due_index due_ms=5 id=",
            "state shard=0 applied Applied { term: 1, index: 3 }",
            "state shard=system client name=\"orders\" ClientRow {",
            "password_hash: ***",
            "secret_hash: ***",
            "\"http://***@h/due\"",
            "\"https://***@dead\"",
            "\"http://dead/\"",
            "state node_opened (0 bytes)",
            "log   shard=0 log_entry index=1 term=1 Blank",
            "log   shard=0 log_entry index=2 term=1 Membership(",
            "log   shard=0 log_entry index=3 term=1 command now=11",
            "log   shard=0 log_replica 1",
        ] {
            assert!(text.contains(expected), "{expected} is missing in:\n{text}");
        }

        for secret in ["argon2", "whsec", "swordfish", "115, 119, 111"] {
            assert!(!text.contains(secret), "{text}");
        }
    }

    #[test]
    fn credentials_are_removed_from_every_url() {
        let urls = ["http://a", "me@b", "http://me:pass\"@word@c/d@e", "tcp://me@f"];
        assert_eq!(
            redact_userinfo(&format!("{urls:?}")),
            r#"["http://a", "me@b", "http://***@c/d@e", "tcp://***@f"]"#
        );
    }

    #[test]
    fn dump_reports_corrupt_rows_and_continues() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        store.write_state([(Key::shard_meta(GROUP).into(), StateWrite::Put(vec![99]))]).unwrap();
        store.write_state([(Key::from_stored(vec![0, 1, 200]), StateWrite::Put(vec![1]))]).unwrap();
        let truncated = b"\x03\x1e$argon2id$v=19$m=19456".to_vec();
        store.write_state([(Key::client("orders").into(), StateWrite::Put(truncated))]).unwrap();
        let entry: LogEntry = Entry { log_id: log_id(1, 8), payload: EntryPayload::Blank };
        store
            .write_log(vec![LogWrite::Put(Key::log_entry(GROUP, 7).into(), encode_entry(&entry))])
            .unwrap();
        let text = lines(&store).join("\n");
        assert!(text.contains("shard=0 shard_meta ? ShardMetaRow is corrupt: format 99"), "{text}");
        assert!(
            text.contains("state key 0001c8 ? the key is corrupt: unrecognized format (1 bytes)"),
            "{text}"
        );
        assert!(
            text.contains("shard=0 log_entry index=7 ? the value is corrupt: it contains entry 8"),
            "{text}"
        );
        assert!(
            text.contains("state shard=system client name=\"orders\" ? ClientRow is corrupt: ")
                && !text.contains("argon2"),
            "{text}"
        );
    }
}
