//! Groups failures by cause, so that one outage is one row. Dead letters and jobs share these rules.
//! A group here is a set of similar failures, not a Raft group.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost::Message;

use crate::node::Node;
use crate::routing::pages::page_budget;

const RETURNED_GROUPS_MAX: u32 = 100;
/// A node stops counting once it has this many groups in memory.
const COUNTED_GROUPS_MAX: usize = 1_000;
/// A cause ignores the rest of a longer error. Errors are truncated to a number of characters, so
/// their last words depend on the lengths of their IDs.
const CAUSE_WORDS_MAX: usize = 32;
/// A longer word introduces no code. This keeps the cost of a cause linear in the error's length.
const KEYWORD_BYTES_MAX: usize = 64;

/// After a word with one of these endings, any small number is a code, as in `exit code 1`.
const BEFORE_ANY_CODE: [&str; 5] = ["code", "status", "exit", "errno", "signal"];
/// After a word that contains one of these, a number from 300 to 599 is an HTTP or SMTP status.
const BEFORE_STATUS: [&str; 9] =
    ["http", "smtp", "error", "exception", "returned", "respon", "repl", "said", "with"];

/// The response message for one group.
pub(crate) trait FailureGroup: Message {
    type Key: Ord;

    fn key(&self) -> Self::Key;
    /// The number of failures in the group.
    fn size(&self) -> u64;
    /// Adds the failures of a group with the same key.
    fn absorb(&mut self, other: &Self);
}

pub(crate) struct GroupCounts<G: FailureGroup>(BTreeMap<G::Key, G>);

impl<G: FailureGroup> GroupCounts<G> {
    pub fn new(groups: impl IntoIterator<Item = G>) -> Self {
        let mut counts = Self(BTreeMap::new());
        groups.into_iter().for_each(|group| counts.add(group));
        counts
    }

    pub fn add(&mut self, addition: G) {
        self.0
            .entry(addition.key())
            .and_modify(|group| group.absorb(&addition))
            .or_insert(addition);
    }

    pub fn has_capacity(&self) -> bool {
        self.0.len() < COUNTED_GROUPS_MAX
    }

    /// Returns the largest groups that fit in a response, and whether these are all groups.
    pub fn largest(self, node: &Node) -> (Vec<G>, bool) {
        let mut groups: Vec<G> = self.0.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.size()));
        let mut budget = page_budget(node, RETURNED_GROUPS_MAX);
        let overflow = (0..groups.len()).find(|&index| !budget.admit(index, &groups[index]));
        groups.truncate(overflow.unwrap_or(groups.len()));
        (groups, overflow.is_none())
    }
}

/// Replaces the parts of an error that differ between the items of one outage with `#`. The result
/// is never empty, and is its own cause, so a filter can take either an error or a cause.
pub(crate) fn cause_of(error: &str) -> String {
    let words = error.split_whitespace().take(CAUSE_WORDS_MAX);
    let words: Vec<String> = words.map(replace_addresses).collect();
    if words.is_empty() { "#".to_owned() } else { replace_ids(&words.join(" ")) }
}

/// Removes the path and the query, which often differ for each task of one receiver.
pub(crate) fn without_path(url: &str) -> &str {
    let host = url.find("://").map_or(0, |scheme| scheme + "://".len());
    url[host..].find(['/', '?']).map_or(url, |path| &url[..host + path])
}

/// Removes the paths of URLs, and replaces file paths and the local parts of email addresses.
fn replace_addresses(word: &str) -> String {
    let is_delimiter = |c: char| "\"'`()[]{}<>".contains(c);
    let mut replaced = String::new();
    for piece in word.split_inclusive(is_delimiter) {
        let address = piece.trim_end_matches(|c: char| is_delimiter(c) || ".,:;".contains(c));
        if address.contains("://") {
            replaced.push_str(without_path(address));
        } else if is_path(address) {
            replaced.push('#');
        } else if let Some(at) = address.rfind('@') {
            replaced.push('#');
            replaced.push_str(&address[at..]);
        } else {
            replaced.push_str(address);
        }
        replaced.push_str(&piece[address.len()..]);
    }
    replaced
}

/// True for `/tmp`, `a/b/c` and `in/a.csv`, but not for `I/O` or `HTTP/1.1`.
fn is_path(text: &str) -> bool {
    let Some((directory, file)) = text.rsplit_once(['/', '\\']) else { return false };
    let has_extension = file.split('.').skip(1).any(|part| part.starts_with(char::is_alphabetic));
    matches!(directory, "" | "." | ".." | "~") || directory.contains(['/', '\\']) || has_extension
}

/// Replaces hexadecimal strings and each word that contains a digit, except status and exit codes.
fn replace_ids(text: &str) -> String {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
    let mut replaced = String::new();
    let mut last_kept = "";
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let separator = &piece[word.len()..];
        let is_hex = word.len() >= 8 && word.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
        let is_id = is_hex || word.contains(|c: char| c.is_ascii_digit());
        if !is_id || is_code(word, last_kept, &replaced, separator) {
            replaced.push_str(word);
            if !word.is_empty() {
                last_kept = if word.len() <= KEYWORD_BYTES_MAX { word } else { "" };
            }
        } else if replaced.ends_with("#.") || replaced.ends_with("#:") {
            // A decimal number, a time or an IP address counts as one number.
            replaced.pop();
        } else {
            replaced.push('#');
        }
        replaced.push_str(separator);
    }
    replaced
}

/// Whether `word` is a status or exit code. `before` is all text before it, and `after` the
/// character after it.
fn is_code(word: &str, previous_word: &str, before: &str, after: &str) -> bool {
    let Some(number) = word.parse::<i16>().ok().filter(|_| word.len() <= 3) else { return false };
    let previous_word = previous_word.to_ascii_lowercase();
    // A quoted reply, as in `send failed: 421 busy`, or Python's `refused: (550, 'no such user')`.
    let starts_reply = before.is_empty()
        || (before.ends_with(": ") && after == " ")
        || (before.ends_with('(') && after == ",");
    let may_be_status =
        starts_reply || BEFORE_STATUS.iter().any(|part| previous_word.contains(part));
    BEFORE_ANY_CODE.iter().any(|ending| previous_word.ends_with(ending))
        || (may_be_status && (300..600).contains(&number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_one_receiver_share_a_group() {
        for (url, expected) in [
            ("destination://crm/orders/17", "destination://crm"),
            ("destination://crm?next=http://a/b", "destination://crm"),
            ("https://shop.example:8443/orders/17", "https://shop.example:8443"),
            ("queue://mail", "queue://mail"),
            ("", ""),
        ] {
            assert_eq!(without_path(url), expected);
        }
    }

    #[test]
    fn cause_replaces_ids_and_keeps_codes() {
        for (error, cause) in [
            ("order 17 not found", "order # not found"),
            ("order 404 not found", "order # not found"),
            ("no such customer: 417", "no such customer: #"),
            ("run 01a2-7f failed:\n  no stock", "run # failed: no stock"),
            ("commit deadbeef is missing", "commit # is missing"),
            ("10.0.3.17:25 timed out after 1.5s", "# timed out after #"),
            ("Get \"https://crm.example/u/ann?a=b,c\": EOF", "Get \"https://crm.example\": EOF"),
            ("open /srv/in/ann.csv: I/O error", "open #: I/O error"),
            ("cannot read 'in/ann.csv' or C:\\in\\ann", "cannot read '#' or #"),
            ("SMTP 421 for <ann.lee@example.com>", "SMTP 421 for <#@example.com>"),
            ("550 5.1.1 no such user", "550 # no such user"),
            ("send failed: 421 busy, customer 550", "send failed: 421 busy, customer #"),
            ("{'ann@example.com': (550, b'no')}", "{'#@example.com': (550, b'no')}"),
            ("HTTP/1.1 503 after 503 ms", "HTTP/# 503 after # ms"),
            ("the receiver returned 500", "the receiver returned 500"),
            ("exit code 2 in 17 s", "exit code 2 in # s"),
            ("KeyError: 'a'", "KeyError: 'a'"),
            (" ", "#"),
        ] {
            assert_eq!(cause_of(error), cause);
        }
    }

    #[test]
    fn cause_is_idempotent() {
        let parts = [" ", "/", ".", ":", "@", "(", ",", "#", "a", "7", "421", "code", "http://"];
        let mut errors = vec![String::new()];
        for _ in 0..4 {
            let longer = errors.iter().flat_map(|error| parts.map(|part| format!("{error}{part}")));
            errors = longer.collect();
        }
        errors.push("order 1234567 ".repeat(CAUSE_WORDS_MAX));
        for error in errors {
            let cause = cause_of(&error);
            assert_eq!(cause_of(&cause), cause, "the error is {error:?}");
        }
    }
}
