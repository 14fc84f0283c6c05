//! What a line asks for. Unknown fields are ignored, and `null` is the same as no field.

use boomerang_service::problem::Problem;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::job::{DEFAULT_QUEUE, Pushed, commercial};

/// Names in one command: as many as a namespace has queues.
const QUEUES_MAX: usize = 1_000;

/// The first line of a connection.
#[derive(Debug, Deserialize)]
pub(super) struct Hello {
    v: Option<u32>,
    pub pwdhash: Option<String>,
    /// Id of a worker process; producers have none, or an empty one.
    pub wid: Option<String>,
    pub hostname: Option<String>,
}

/// Any later line.
#[derive(Debug)]
pub(super) enum Command {
    Push(Box<Pushed>),
    PushBulk(Vec<Pushed>),
    /// Queues in the order of preference.
    Fetch(Vec<String>),
    Ack(Report),
    Fail(Report),
    Beat(Beat),
    Info,
    Flush,
    /// With names, or `*` for all queues.
    Queue(QueueAction, Vec<String>),
    End,
}

/// The end of a run. Only a failure has more than the `jid`.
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
        let ("HELLO", rest) = first_word(text(line)?) else {
            return Err(Problem::invalid("this port speaks Faktory's protocol, which begins with HELLO"));
        };
        let hello: Self = json("HELLO", rest)?;
        match hello.v {
            None | Some(2) => Ok(hello),
            Some(other) => Err(Problem::invalid(format!("v: version {other} is not supported, only 2"))),
        }
    }
}

impl Command {
    pub fn parse(line: &[u8]) -> Result<Self, Problem> {
        let (verb, rest) = first_word(text(line)?);
        Ok(match verb {
            "PUSH" => Self::Push(json(verb, rest)?),
            "PUSHB" => Self::PushBulk(json(verb, rest)?),
            "FETCH" => Self::Fetch(queues(if rest.is_empty() { DEFAULT_QUEUE } else { rest })?),
            "ACK" => Self::Ack(json(verb, rest)?),
            "FAIL" => Self::Fail(json(verb, rest)?),
            "BEAT" => Self::Beat(json(verb, rest)?),
            // Whoever writes `FLUSH mail` does not mean all queues.
            "INFO" | "FLUSH" | "END" if !rest.is_empty() => {
                return Err(Problem::invalid(format!("{verb} takes no arguments")));
            }
            "INFO" => Self::Info,
            "FLUSH" => Self::Flush,
            "END" => Self::End,
            "QUEUE" => match first_word(rest) {
                ("PAUSE", names) => Self::Queue(QueueAction::Pause, queues(names)?),
                ("RESUME", names) => Self::Queue(QueueAction::Resume, queues(names)?),
                ("REMOVE", names) => Self::Queue(QueueAction::Remove, queues(names)?),
                (other, _) => {
                    let text = format!("QUEUE {other} is not supported, only PAUSE, RESUME and REMOVE");
                    return Err(Problem::invalid(text));
                }
            },
            "BATCH" | "TRACK" => return Err(commercial(verb)),
            "MUTATE" => return Err(Problem::invalid("MUTATE is not supported: see 'boomtool job --help'")),
            "HELLO" => return Err(Problem::invalid("HELLO was sent already")),
            _ => return Err(Problem::invalid(format!("unknown command '{verb}'"))),
        })
    }
}

fn text(line: &[u8]) -> Result<&str, Problem> {
    std::str::from_utf8(line.trim_ascii_end()).map_err(|_| Problem::invalid("the line is not UTF-8"))
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn json<T: DeserializeOwned>(verb: &str, text: &str) -> Result<T, Problem> {
    serde_json::from_str(text).map_err(|error| Problem::invalid(format!("{verb}: {error}")))
}

/// Each name once, at its first place: workers repeat a queue to give it weight.
fn queues(text: &str) -> Result<Vec<String>, Problem> {
    if !(1..=QUEUES_MAX).contains(&text.split_ascii_whitespace().count()) {
        return Err(Problem::invalid(format!("1 to {QUEUES_MAX} queues must be named")));
    }
    let mut seen = std::collections::HashSet::new();
    Ok(text.split_ascii_whitespace().filter(|name| seen.insert(*name)).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_as_clients_write_them() {
        for (line, expected) in [
            ("FETCH\r\n", r#"Fetch(["default"])"#),
            ("FETCH \r\n", r#"Fetch(["default"])"#),
            ("FETCH b a b\n", r#"Fetch(["b", "a"])"#),
            ("QUEUE PAUSE *\r\n", r#"Queue(Pause, ["*"])"#),
            (r#"FAIL {"jid": "j", "backtrace": null, "new": 1}"#, r#"Fail(Report { jid: "j""#),
            (r#"BEAT {"wid":"w","rss_kb":12}"#, r#"Beat(Beat { wid: "w""#),
            ("PUSHB []", "PushBulk([])"),
        ] {
            let command = format!("{:?}", Command::parse(line.as_bytes()).unwrap());
            assert!(command.starts_with(expected), "{line:?} became {command}");
        }
    }

    #[test]
    fn what_is_refused_is_named() {
        for (line, expected) in [
            (&b"BATCH NEW {}"[..], "BATCH belongs to Faktory Enterprise"),
            (b"TRACK GET j", "TRACK belongs to Faktory Enterprise"),
            (b"MUTATE {}", "MUTATE is not supported"),
            (b"QUEUE LATENCY a", "QUEUE LATENCY is not supported"),
            (b"QUEUE REMOVE", "queues must be named"),
            (b"FLUSH mail", "takes no arguments"),
            (b"ACK {}", "missing field `jid`"),
            (b"PUSH \xff", "not UTF-8"),
            (b"\r\n", "unknown command"),
        ] {
            let text = Command::parse(line).unwrap_err().text;
            assert!(text.contains(expected), "{text:?} lacks {expected:?}");
        }
    }

    #[test]
    fn a_connection_begins_with_hello() {
        assert!(Hello::parse(b"HELLO {\"v\":2,\"wid\":\"\",\"username\":null}\n").is_ok());
        for wrong in ["POST / HTTP/1.1", "HELLO / HTTP/1.1", "HELLO {} HTTP/1.1", "HELLO {\"v\":3}", "INFO"] {
            assert!(Hello::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
