//! Parses Faktory commands. Unknown JSON fields are ignored, and `null` is treated as an absent
//! field.

use std::cell::Cell;

use boomerang_service::problem::Problem;
use boomerang_wire::decoded_size;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::job::{DEFAULT_QUEUE, PushedJob, enterprise_only};
use crate::rest::metered::Metered;

/// Maximum number of queue names per command. Equals the limit on queues per namespace.
const QUEUES_MAX: usize = 1_000;

/// The first line of a connection.
#[derive(Debug, Deserialize)]
pub(super) struct Hello {
    /// Protocol version. Absent means 1, which differs only in the password hash.
    pub v: Option<u32>,
    pub pwdhash: Option<String>,
    /// Worker process ID. Absent or empty for producers.
    pub wid: Option<String>,
    pub hostname: Option<String>,
}

/// A command that follows `HELLO`.
#[derive(Debug)]
pub(super) enum Command {
    Push(Box<PushedJob>),
    PushBulk(Vec<PushedJob>),
    /// Queue names, in order of preference.
    Fetch(Vec<String>),
    Ack(Report),
    Fail(Report),
    Beat(Beat),
    Info,
    Flush,
    /// Applies to the named queues, or to all queues if the name is `*`.
    Queue(QueueAction, Vec<String>),
    End,
}

/// The argument of `ACK` or `FAIL`. `ACK` sets only `jid`.
#[derive(Debug, Deserialize)]
pub(super) struct Report {
    pub jid: String,
    pub errtype: Option<String>,
    pub message: Option<String>,
    pub backtrace: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Beat {
    pub wid: String,
    /// `quiet` or `terminate`, once the worker is stopping.
    pub current_state: Option<String>,
    /// Memory in use, in KiB.
    pub rss_kb: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum QueueAction {
    Pause,
    Resume,
    Remove,
}

impl Hello {
    pub fn parse(line: &[u8]) -> Result<Self, Problem> {
        let ("HELLO", rest) = first_word(decode_line(line)?) else {
            return Err(Problem::malformed(
                "this port serves the Faktory protocol; the first command must be HELLO",
            ));
        };
        let hello: Self = parse_json("HELLO", rest, &Cell::new(decoded_size::budget(0)))?;
        match hello.v {
            None | Some(1 | 2) => Ok(hello),
            Some(version) => Err(Problem::invalid(
                "v",
                format!("version {version} is not supported, only 1 and 2"),
            )),
        }
    }
}

impl Command {
    /// Also returns the memory of the command's list and map elements.
    pub fn parse(line: &[u8]) -> Result<(Self, usize), Problem> {
        let (verb, rest) = first_word(decode_line(line)?);
        let budget = &Cell::new(decoded_size::budget(line.len()));
        let command = match verb {
            "PUSH" => Self::Push(parse_json(verb, rest, budget)?),
            "PUSHB" => Self::PushBulk(parse_json(verb, rest, budget)?),
            "FETCH" => {
                Self::Fetch(parse_queues(if rest.is_empty() { DEFAULT_QUEUE } else { rest })?)
            }
            "ACK" => Self::Ack(parse_json(verb, rest, budget)?),
            "FAIL" => Self::Fail(parse_json(verb, rest, budget)?),
            "BEAT" => Self::Beat(parse_json(verb, rest, budget)?),
            // Reject arguments, so that `FLUSH mail` does not flush all queues.
            "INFO" | "FLUSH" | "END" if !rest.is_empty() => {
                return Err(Problem::malformed(format!("{verb} takes no arguments")));
            }
            "INFO" => Self::Info,
            "FLUSH" => Self::Flush,
            "END" => Self::End,
            "QUEUE" => match first_word(rest) {
                ("PAUSE", names) => Self::Queue(QueueAction::Pause, parse_queues(names)?),
                ("RESUME", names) => Self::Queue(QueueAction::Resume, parse_queues(names)?),
                ("REMOVE", names) => Self::Queue(QueueAction::Remove, parse_queues(names)?),
                (action, _) => {
                    let text =
                        format!("QUEUE {action} is not supported, only PAUSE, RESUME and REMOVE");
                    return Err(Problem::malformed(text));
                }
            },
            "BATCH" | "TRACK" => return Err(enterprise_only(verb)),
            "MUTATE" => {
                return Err(Problem::malformed(
                    "MUTATE is not supported: see 'boomtool job --help'",
                ));
            }
            "HELLO" => return Err(Problem::malformed("HELLO was already sent")),
            _ => return Err(Problem::malformed(format!("unknown command '{verb}'"))),
        };
        Ok((command, decoded_size::budget(line.len()) - budget.get()))
    }
}

fn decode_line(line: &[u8]) -> Result<&str, Problem> {
    std::str::from_utf8(line.trim_ascii_end())
        .map_err(|_| Problem::malformed("the line is not UTF-8"))
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn parse_json<T: DeserializeOwned>(
    verb: &str,
    text: &str,
    budget: &Cell<usize>,
) -> Result<T, Problem> {
    let mut json = serde_json::Deserializer::from_str(text);
    let parsed = T::deserialize(Metered::new(&mut json, budget));
    let parsed = parsed.and_then(|value| json.end().map(|()| value));
    parsed.map_err(|error| Problem::invalid(verb, error))
}

/// Parses queue names, keeping only the first occurrence of each. Workers repeat a name to give
/// that queue more weight.
fn parse_queues(text: &str) -> Result<Vec<String>, Problem> {
    if !(1..=QUEUES_MAX).contains(&text.split_ascii_whitespace().count()) {
        return Err(Problem::malformed(format!("expected 1 to {QUEUES_MAX} queue names")));
    }
    let mut seen = std::collections::HashSet::new();
    Ok(text.split_ascii_whitespace().filter(|name| seen.insert(*name)).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_commands_as_sent_by_clients() {
        for (line, expected) in [
            ("FETCH\r\n", r#"Fetch(["default"])"#),
            ("FETCH \r\n", r#"Fetch(["default"])"#),
            ("FETCH b a b\n", r#"Fetch(["b", "a"])"#),
            ("QUEUE PAUSE *\r\n", r#"Queue(Pause, ["*"])"#),
            (r#"FAIL {"jid": "j", "backtrace": null, "new": 1}"#, r#"Fail(Report { jid: "j""#),
            (r#"BEAT {"wid":"w","rss_kb":12}"#, r#"Beat(Beat { wid: "w""#),
            ("PUSHB []", "PushBulk([])"),
        ] {
            let command = format!("{:?}", Command::parse(line.as_bytes()).unwrap().0);
            assert!(command.starts_with(expected), "{line:?} should not parse as {command}");
        }
    }

    #[test]
    fn invalid_commands_report_the_cause() {
        for (line, expected) in [
            (&b"BATCH NEW {}"[..], "BATCH is a Faktory Enterprise feature"),
            (b"TRACK GET j", "TRACK is a Faktory Enterprise feature"),
            (b"MUTATE {}", "MUTATE is not supported"),
            (b"QUEUE LATENCY a", "QUEUE LATENCY is not supported"),
            (b"QUEUE REMOVE", "queue names"),
            (b"FLUSH mail", "takes no arguments"),
            (b"ACK {}", "missing field `jid`"),
            (b"PUSH \xff", "not UTF-8"),
            (b"\r\n", "unknown command"),
        ] {
            let text = Command::parse(line).unwrap_err().text;
            assert!(text.contains(expected), "{text:?} should contain {expected:?}");
        }
    }

    #[test]
    fn floods_of_elements_are_rejected() {
        let bulk = |job: &str, count| format!("PUSHB [{}]", vec![job; count].join(","));
        let text = Command::parse(bulk(r#"{"jid":""}"#, 90_000).as_bytes()).unwrap_err().text;
        assert!(text.contains("too many list or map elements"), "{text}");
        let job = r#"{"jid":"0123456789","jobtype":"Mail","args":[1,2,3],"queue":"default"}"#;
        assert!(Command::parse(bulk(job, 5_000).as_bytes()).is_ok());
    }

    #[test]
    fn first_line_must_be_a_valid_hello() {
        assert!(Hello::parse(b"HELLO {\"v\":2,\"wid\":\"\",\"username\":null}\n").is_ok());
        for invalid in
            ["POST / HTTP/1.1", "HELLO / HTTP/1.1", "HELLO {} HTTP/1.1", "HELLO {\"v\":3}", "INFO"]
        {
            assert!(Hello::parse(invalid.as_bytes()).is_err(), "{invalid} should be rejected");
        }
    }
}
