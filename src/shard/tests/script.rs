//! Parses and runs the test scripts in `src/shard/scripts`, one file per test.
//!
//! Each line has a request, followed by `->` and the expected result. `UPDATE_SCRIPTS=1` rewrites
//! the expected results and leaves the rest of the file unchanged.
//!
//! | Line | Meaning |
//! | --- | --- |
//! | `# ...` | A comment |
//! | `policy attempts=1 interval=0` | Retry policy of later tasks. Default: 3 attempts, 100 ms |
//! | `1000 create a due=2000 -> due 2000, a at 2000` | One request at 1000 ms: reply, effects |
//! | `show history a -> 0 acknowledged` | Inspects the stored state |
//!
//! Tasks are named by one letter and belong to the client "me". Each batch raises the dispatch
//! watermark to its own time. The requests are:
//!
//! ```text
//! create a due=5 [every=3 [missed=skip|all:2] [count=4] [until=9] [overlap]] [name=n]
//!                  [key=k..expiry] [request-hash=2] [sequence=sender.number/acknowledged-below]
//!                  [schedule=n.definition [keep-phase]] [over-quota]
//!                  [task-key=k [reject | replace [held=a STATUS]]]
//! trigger a copy STATUS [by=client]    backfill a from..until child,child [by=client]
//! cancel a STATUS [by=client]          pause a STATUS [by=client]    resume a STATUS [by=client]
//! edit a STATUS [by=client] [version=1] [due=9] [payload=p] [to=host:1]
//! settle a 0.1 ok|failed               catch-up a 3                  detach a 3 child
//! replay a@time child [by=client]      purge a@time [by=client]      expire a@time
//! prune - [key=k..expiry] [sender=s..seen]
//! review a revision=2 PLAN             report-in-flight a 0.1
//! ```
//!
//! - `0.1` is attempt 1 of occurrence 0, and `a@time` is the dead letter that task "a" produced at
//!   that time.
//! - STATUS is the leader's dispatch status for the task: `not-dispatched`, `in-flight=0.1` (this
//!   attempt may be in flight) or `unknown`.
//! - `keep-phase` keeps the replaced schedule's due times. `prune` deletes expired rows; its `-`
//!   stands in place of a task name.
//! - A request may also have `timetable=5` (first due at 5) or a PLAN:
//!   `plan=version.occurrence:from..to [skips=2] [revision=1]`. "to" is the next due time. If the
//!   task already has a planned due time, "from" is `@` followed by that time. Otherwise it is the
//!   time after which to plan.
//! - "show" accepts "rows", "counts", "task a", "history a", "dead-letter a@time" and "sender s".

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use boomerang_core::timetable::Timetable;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::OccurrenceEnd;
use boomerang_schema::rows::schedules::{
    AnchoredTimetable, NextDue, Reason, ReviewRow, StoredTimetable,
};
use boomerang_schema::table::StateKey;

use super::*;

/// If this environment variable is `1`, scripts are re-recorded instead of compared.
const UPDATE: &str = "UPDATE_SCRIPTS";
const SCRIPTS_DIR: &str = "scripts";
const ARROW: &str = "->";

/// Runs the script with this name, which is also the name of its test.
pub fn check(name: &str) {
    let file = format!("{SCRIPTS_DIR}/{name}.txt");
    let path = scripts_dir().join(format!("{name}.txt"));
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
    let ScriptResult { recorded, difference } =
        run_script(&text).unwrap_or_else(|ParseError { line, reason }| {
            panic!("{file}:{line}: {reason}; the script was not run or recorded")
        });
    if difference.is_empty() {
        return;
    }
    if std::env::var_os(UPDATE).is_some_and(|value| value == "1") {
        std::fs::write(&path, recorded).unwrap_or_else(|error| panic!("{file}: {error}"));
        eprintln!("re-recorded {file}:\n{difference}");
        return;
    }
    panic!(
        "{file}: results differ from the recorded ones:\n{difference}\nIf the new results are \
         correct, run:\n  {UPDATE}=1 cargo test -p boomerang-shard -- --exact tests::{name}\n"
    );
}

/// Whether running the script produces results that differ from the recorded ones.
pub fn differs(text: &str) -> bool {
    !run_script(text).expect("valid script").difference.is_empty()
}

/// The names of all script files.
pub fn names() -> BTreeSet<String> {
    let files = std::fs::read_dir(scripts_dir()).expect("the scripts directory should be readable");
    let name = |path: PathBuf| {
        path.file_stem().expect("a file should have a name").to_string_lossy().into_owned()
    };
    files.map(|file| name(file.expect("the directory entry should be readable").path())).collect()
}

fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(SCRIPTS_DIR)
}

/// Parses a request written in script syntax.
pub fn request(text: &str) -> Request {
    parse_request(&mut Words::new(text)).expect("valid request")
}

/// Returns a new shard with one request applied.
pub fn shard_after(policy: Policy, now_ms: InstantMs, input: &str) -> TestShard {
    let mut shard = TestShard::default();
    shard.apply(vec![batch(policy, now_ms, request(input))]);
    shard
}

#[derive(Debug)]
struct ScriptResult {
    /// The script with the actual result after each arrow.
    recorded: String,
    /// The expected and actual result of each line that differs. Empty if all lines match.
    difference: String,
}

/// A syntax error in a script.
#[derive(Debug, PartialEq)]
struct ParseError {
    /// 1-based.
    line: usize,
    reason: String,
}

/// Parses the whole script, then runs it. Nothing is run if any line is malformed.
fn run_script(text: &str) -> Result<ScriptResult, ParseError> {
    let number = |(index, line)| (index + 1, line);
    let parse = |(line, text)| Line::parse(text).map_err(|reason| ParseError { line, reason });
    let lines = text
        .split_inclusive('\n')
        .enumerate()
        .map(number)
        .map(parse)
        .collect::<Result<Vec<_>, _>>()?;
    let mut shard = TestShard::default();
    let mut policy = three_attempts();
    let mut recorded = String::new();
    let mut difference = String::new();
    for (index, (line, text)) in lines.into_iter().zip(text.split_inclusive('\n')).enumerate() {
        let _guard = LineGuard { line: index + 1, text };
        let actual = match line {
            Line::Comment => None,
            Line::Policy(new) => {
                policy = *new;
                None
            }
            Line::Request { now_ms, request } => {
                let applied = shard.apply(vec![batch(policy.clone(), now_ms, *request)]).remove(0);
                applied.replies.last().map(|reply| reply_and_effects(reply, &applied.effects))
            }
            Line::Show(target) => Some(show(&shard, &target)),
        };
        let Some(actual) = actual else {
            recorded += text;
            continue;
        };
        let (input, expected) =
            text.split_once(ARROW).expect("a line with a result should have an arrow");
        let end = if text.ends_with('\n') { "\n" } else { "" };
        recorded += &format!("{input}{ARROW} {actual}{end}");
        if expected.trim() != actual {
            let number = index + 1;
            let input = input.trim();
            let expected = expected.trim();
            let _ = writeln!(
                difference,
                "  line {number}: {input}\n    expected  {expected}\n    actual    {actual}"
            );
        }
    }
    Ok(ScriptResult { recorded, difference })
}

/// Prints the current script line if it is dropped during a panic.
struct LineGuard<'a> {
    line: usize,
    text: &'a str,
}

impl Drop for LineGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("while running script line {}: {}", self.line, self.text.trim());
        }
    }
}

pub fn batch(policy: Policy, now_ms: InstantMs, request: Request) -> Batch {
    let policies = vec![policy];
    let requests = vec![request];
    Batch {
        now_ms,
        watermark_ms: now_ms,
        history_per_namespace_max: u64::MAX,
        policies,
        requests,
        ..Batch::default()
    }
}

enum Line {
    Comment,
    Policy(Box<Policy>),
    Request { now_ms: InstantMs, request: Box<Request> },
    Show(Show),
}

enum Show {
    Rows,
    Counts,
    Task(ItemId),
    History(ItemId),
    DeadLetter(DeadLetterId),
    Sender(IdempotencyHash),
}

impl Line {
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.is_empty() || text.starts_with('#') {
            return Ok(Self::Comment);
        }
        let (input, has_arrow) =
            text.split_once(ARROW).map_or((text, false), |(input, _)| (input, true));
        let mut words = Words::new(input);
        let line = match words.next("a time, 'show' or 'policy'")? {
            "policy" => {
                let attempts_max = words.required("attempts")?;
                let interval_ms = words.required("interval")?;
                let retry = Retry {
                    attempts_max,
                    interval_ms,
                    interval_max_ms: interval_ms,
                    ..three_attempts().retry
                };
                Self::Policy(Box::new(policy(retry)))
            }
            "show" => Self::Show(parse_show(&mut words)?),
            time => {
                let now_ms = parse("a time in milliseconds", time)?;
                Self::Request { now_ms, request: Box::new(parse_request(&mut words)?) }
            }
        };
        words.end()?;
        match (&line, has_arrow) {
            (Self::Policy(_), true) => Err(format!("a policy line must not have '{ARROW}'")),
            (Self::Request { .. } | Self::Show(_), false) => Err(format!("'{ARROW}' is missing")),
            _ => Ok(line),
        }
    }
}

fn parse_show(words: &mut Words<'_>) -> Result<Show, String> {
    Ok(match words.next("an argument to 'show'")? {
        "rows" => Show::Rows,
        "counts" => Show::Counts,
        "task" => Show::Task(parse_task(words.next("a task")?)?),
        "history" => Show::History(parse_task(words.next("a task")?)?),
        "dead-letter" => Show::DeadLetter(parse_dead_letter_id(words.next("a dead letter")?)?),
        "sender" => Show::Sender(sender_hash(words.next("a sender")?)),
        other => return Err(format!("'{other}' is not a valid argument to 'show'")),
    })
}

fn parse_request(words: &mut Words<'_>) -> Result<Request, String> {
    let verb = words.next("a request")?;
    let mut task = || parse_task(words.next("a task")?);
    Ok(match verb {
        "create" => Request::Create(parse_create(task()?, words)?),
        "cancel" => {
            let id = task()?;
            Request::Cancel(Cancel {
                id,
                access_scope: words.access_scope(),
                dispatch_status: words.dispatch_status()?,
                by: None,
            })
        }
        "edit" => {
            let id = task()?;
            let callback = |to: &str| {
                Callback::new(Protocol::Tcp, to).map_err(|error| format!("to={to}: {error}"))
            };
            let change = Change {
                due_ms: words.optional("due")?,
                payload: words.named("payload").map(|text| text.to_owned().into()),
                callback: words.named("to").map(callback).transpose()?,
                ..Change::default()
            };
            let access_scope = words.access_scope();
            let dispatch_status = words.dispatch_status()?;
            let version = words.optional("version")?;
            Request::Edit(Edit { id, access_scope, dispatch_status, version, change })
        }
        "pause" | "resume" => {
            let id = task()?;
            Request::Pause(Pause {
                id,
                access_scope: words.access_scope(),
                dispatch_status: words.dispatch_status()?,
                paused: verb == "pause",
                note: None,
                plan: parse_plan(words)?,
            })
        }
        "catch-up" => Request::CatchUp(CatchUp {
            id: task()?,
            occurrence: parse("an occurrence", words.next("an occurrence")?)?,
            plan: parse_plan(words)?,
        }),
        "review" => {
            let id = task()?;
            let plan = parse_plan(words)?.ok_or("plan= is missing")?;
            let progress =
                ReviewRow { revision: plan.revision.unwrap_or(0), ..ReviewRow::default() };
            Request::Review(Box::new(Review { plans: vec![(id, *plan)], progress }))
        }
        "trigger" => {
            let id = task()?;
            let copy = parse_task(words.next("a copy")?)?;
            Request::Trigger(Trigger {
                id,
                access_scope: words.access_scope(),
                dispatch_status: words.dispatch_status()?,
                copy,
                idempotency: None,
            })
        }
        "backfill" => {
            let id = task()?;
            let (from, until) = split(words.next("from..until")?, "..", "from..until")?;
            let from_ms = parse("a timestamp", from)?;
            let until_ms = parse("a timestamp", until)?;
            let child_tasks = words
                .next("a list of child tasks")?
                .split(',')
                .map(parse_task)
                .collect::<Result<_, _>>()?;
            Request::Backfill(Backfill {
                id,
                access_scope: words.access_scope(),
                from_ms,
                until_ms,
                child_tasks,
                timetable: parse_timetable(words)?,
            })
        }
        "detach" => {
            let id = task()?;
            let occurrence = parse("an occurrence", words.next("an occurrence")?)?;
            Request::Detach(Detach {
                id,
                occurrence,
                child_task: parse_task(words.next("a child task")?)?,
                plan: parse_plan(words)?,
            })
        }
        "replay" => {
            let dead_letter_id = parse_dead_letter_id(words.next("a dead letter")?)?;
            let child_task = parse_task(words.next("a child task")?)?;
            Request::Replay(Replay {
                dead_letter_id,
                access_scope: words.access_scope(),
                child_task,
                payload: None,
                is_retry: false,
            })
        }
        "purge" => {
            let dead_letter_id = parse_dead_letter_id(words.next("a dead letter")?)?;
            Request::Purge(Purge { dead_letter_id, access_scope: words.access_scope() })
        }
        "expire" => Request::Expire(vec![parse_dead_letter_id(words.next("a dead letter")?)?]),
        "prune" => {
            words.next("'-'")?;
            let idempotency = words.named("key").map(parse_key).transpose()?;
            let sender =
                words.named("sender").map(|text| split(text, "..", "sender..seen")).transpose()?;
            let seen = |(sender, seen_ms)| {
                Ok::<_, String>((sender_hash(sender), parse("a timestamp", seen_ms)?))
            };
            Request::Prune(Prune {
                idempotency: idempotency
                    .map(|Idempotency { hash, expires_ms, .. }| (expires_ms, hash))
                    .into_iter()
                    .collect(),
                senders: sender.map(seen).transpose()?.into_iter().collect(),
                ..Prune::default()
            })
        }
        "settle" => {
            let id = task()?;
            let (occurrence, attempt) = parse_attempt(words.next("an attempt")?)?;
            let outcome = match words.next("'ok' or 'failed'")? {
                "ok" => Outcome::Acknowledged,
                "failed" => Outcome::Failed(Failure::new(FailureClass::Refused, "refused")),
                other => return Err(format!("'{other}' is neither 'ok' nor 'failed'")),
            };
            Request::Settle(Settle {
                id,
                occurrence,
                attempt,
                outcome,
                job_retries: 0,
                dispatched_ms: 0,
                plan: parse_plan(words)?,
            })
        }
        "report-in-flight" => {
            let id = task()?;
            let (occurrence, attempt) = parse_attempt(words.next("an attempt")?)?;
            let attempts = vec![InFlightAttempt { id, occurrence, attempt }];
            Request::InFlightAttempts(InFlightAttempts { attempts, until_ms: InstantMs::MAX })
        }
        other => return Err(format!("unknown request '{other}'")),
    })
}

fn parse_create(id: ItemId, words: &mut Words<'_>) -> Result<Create, String> {
    let tags = |name: &str| Tags::new(name, []).map_err(|error| format!("name={name}: {error}"));
    let request_hash = words.optional("request-hash")?.map(|request_hash: u8| [request_hash; 8]);
    let mut tags = words.named("name").map(tags).transpose()?;
    if let Some(key) = words.named("task-key") {
        tags.get_or_insert_default().key = Some(key.to_owned());
    }
    let held = match words.named("held") {
        Some(held) => Some(Box::new((parse_task(held)?, words.dispatch_status()?))),
        None => None,
    };
    let on_conflict = match (words.flag("replace"), words.flag("reject")) {
        (true, _) => OnKeyConflict::Replace(held),
        (false, true) => OnKeyConflict::Reject,
        (false, false) => OnKeyConflict::Keep,
    };
    Ok(Create {
        id,
        owner: owner("me"),
        client: client("me"),
        policy: 0,
        due_ms: words.required("due")?,
        is_delay: false,
        recurrence: parse_recurrence(words)?,
        tags,
        on_conflict,
        idempotency: words
            .named("key")
            .map(parse_key)
            .transpose()?
            .map(|idempotency| Idempotency { request_hash, ..idempotency }),
        expires_after_ms: 0,
        over_quota: words.flag("over-quota"),
        sequence: words.named("sequence").map(parse_sequence).transpose()?,
        payload: bytes::Bytes::from_static(b"payload"),
        headers: None,
        timetable: parse_timetable(words)?,
        schedule: words
            .named("schedule")
            .map(parse_schedule)
            .transpose()?
            .map(|identity| NewSchedule { identity, keeps_phase: words.flag("keep-phase") }),
    })
}

fn planned_at(due_ms: InstantMs) -> NextDue {
    NextDue::At { due_ms, spread_ms: 0, missed_ms: due_ms + 1_000, wall: (due_ms / 1_000) as i64 }
}

fn parse_timetable(words: &mut Words<'_>) -> Result<Option<Box<NewTimetable>>, String> {
    let Some(due_ms) = words.optional("timetable")? else { return Ok(None) };
    let own =
        AnchoredTimetable { timetable: Timetable::cron("never evaluated"), seed: 0, anchor_ms: 0 };
    let timetable = Box::new(StoredTimetable { own, excluded: Vec::new(), backfills: None });
    Ok(Some(Box::new(NewTimetable {
        timetable,
        timing: TimetableCursor { next: planned_at(due_ms), ..TimetableCursor::after(0) },
    })))
}

fn parse_plan(words: &mut Words<'_>) -> Result<Option<Box<Plan>>, String> {
    let Some(text) = words.named("plan") else { return Ok(None) };
    let (position, step) = split(text, ":", "version.occurrence:from..to")?;
    let (version, occurrence) = split(position, ".", "version.occurrence")?;
    let (from, to) = split(step, "..", "from..to")?;
    let from_ms = parse("a timestamp", from.trim_start_matches('@'))?;
    let skipped = |count| SkippedRange {
        count,
        first_ms: from_ms,
        last_ms: 0,
        ended: OccurrenceEnd::Skipped,
        reason: Reason::Missed,
    };
    Ok(Some(Box::new(Plan {
        version: parse("a version", version)?,
        occurrence: parse("an occurrence", occurrence)?,
        from: if from.starts_with('@') { planned_at(from_ms) } else { NextDue::After(from_ms) },
        revision: words.optional("revision")?,
        skipped: words.optional("skips")?.map(skipped).into_iter().collect(),
        done_ms: from_ms,
        next: Some(planned_at(parse("a timestamp", to)?)),
    })))
}

fn parse_recurrence(words: &mut Words<'_>) -> Result<Option<Recurrence>, String> {
    let Some(interval_ms) = words.optional("every")? else { return Ok(None) };
    let missed = match words.named("missed").map(|text| (text, text.strip_prefix("all:"))) {
        None => Missed::Once,
        Some(("skip", _)) => Missed::Skip,
        Some((_, Some(max))) => Missed::All { max: parse("a number", max)? },
        Some((other, None)) => return Err(format!("missed={other} must be 'skip' or 'all:N'")),
    };
    let overlap = words.flag("overlap");
    let count = words.optional("count")?;
    let until_ms = words.optional("until")?;
    Ok(Some(Recurrence { missed, overlap, count, until_ms, ..Recurrence::every(interval_ms) }))
}

/// Parses `k..expiry`.
fn parse_key(text: &str) -> Result<Idempotency, String> {
    let (key, expires_ms) = split(text, "..", "key..expiry")?;
    let hash =
        IdempotencyHash::new(owner("me"), key).map_err(|error| format!("key={key}: {error}"))?;
    Ok(Idempotency { hash, expires_ms: parse("a timestamp", expires_ms)?, request_hash: None })
}

/// Parses `name.definition`.
fn parse_schedule(text: &str) -> Result<Schedule, String> {
    let (name, definition) = split(text, ".", "name.definition")?;
    Ok(Schedule { name: sender_hash(name), definition: [parse("a number", definition)?; 16] })
}

/// Parses `sender.number/acknowledged-below`.
fn parse_sequence(text: &str) -> Result<SenderSequence, String> {
    let (sender, numbers) = split(text, ".", "sender.number/acknowledged-below")?;
    let (number, acknowledged_below) = split(numbers, "/", "number/acknowledged-below")?;
    let (number, acknowledged_below) =
        (parse("a number", number)?, parse("a number", acknowledged_below)?);
    Ok(SenderSequence { sender: sender_hash(sender), number, acknowledged_below })
}

fn parse_task(text: &str) -> Result<ItemId, String> {
    if text.len() == 1 {
        Ok(id_of(text))
    } else {
        Err(format!("task name '{text}' must be one letter"))
    }
}

/// Parses `a@time`.
fn parse_dead_letter_id(text: &str) -> Result<DeadLetterId, String> {
    let (name, died_ms) = split(text, "@", "task@time")?;
    Ok(DeadLetterId::first(parse_task(name)?, parse("a timestamp", died_ms)?))
}

/// Parses an occurrence and attempt, such as `0.1`.
fn parse_attempt(text: &str) -> Result<(u64, u32), String> {
    let (occurrence, attempt) = split(text, ".", "occurrence.attempt")?;
    Ok((parse("an occurrence", occurrence)?, parse("an attempt", attempt)?))
}

fn split<'a>(text: &'a str, separator: &str, form: &str) -> Result<(&'a str, &'a str), String> {
    text.split_once(separator).ok_or_else(|| format!("'{text}' is not of the form {form}"))
}

fn parse<T: FromStr>(expected: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("'{text}' is not {expected}"))
}

/// The words of a line that have not been consumed yet.
struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    fn new(text: &'a str) -> Self {
        Self(text.split_whitespace().collect())
    }

    fn next(&mut self, expected: &str) -> Result<&'a str, String> {
        if self.0.is_empty() { Err(format!("{expected} is missing")) } else { Ok(self.0.remove(0)) }
    }

    /// Consumes the word `name=value` and returns the value.
    fn named(&mut self, name: &str) -> Option<&'a str> {
        let value = |word: &&'a str| word.strip_prefix(name)?.strip_prefix('=');
        let (index, value) =
            self.0.iter().enumerate().find_map(|(index, word)| Some((index, value(word)?)))?;
        self.0.remove(index);
        Some(value)
    }

    fn optional<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, String> {
        self.named(name).map(|text| parse(&format!("a number for {name}="), text)).transpose()
    }

    fn required<T: FromStr>(&mut self, name: &str) -> Result<T, String> {
        self.optional(name)?.ok_or_else(|| format!("{name}= is missing"))
    }

    fn flag(&mut self, flag: &str) -> bool {
        let index = self.0.iter().position(|word| *word == flag);
        index.map(|index| self.0.remove(index)).is_some()
    }

    fn access_scope(&mut self) -> AccessScope {
        self.named("by").map_or(AccessScope::Namespace(NamespaceId::DEFAULT), |name| {
            AccessScope::Own(owner(name))
        })
    }

    fn dispatch_status(&mut self) -> Result<DispatchStatus, String> {
        let in_flight = self.named("in-flight").map(parse_attempt).transpose()?;
        match (in_flight, self.flag("not-dispatched"), self.flag("unknown")) {
            (Some((occurrence, attempt)), false, false) => {
                Ok(DispatchStatus::MaybeInFlight { occurrence, attempt })
            }
            (None, true, false) => Ok(DispatchStatus::NotDispatched),
            (None, false, true) => Ok(DispatchStatus::Unknown),
            _ => {
                Err("exactly one of 'not-dispatched', 'in-flight=0.1' and 'unknown' is required"
                    .into())
            }
        }
    }

    fn end(self) -> Result<(), String> {
        self.0.first().map_or(Ok(()), |word| Err(format!("unexpected '{word}'")))
    }
}

fn reply_and_effects(reply: &Reply, effects: &[Effect]) -> String {
    let mut text = match reply {
        Reply::Created { due_ms, duplicate: false, .. } => format!("due {due_ms}"),
        Reply::Created { id, due_ms, duplicate: true } => {
            format!("duplicate of {}, due {}", name_of(*id), format_due(*due_ms))
        }
        Reply::Edited { version, due_ms } => {
            format!("version {version} due {}", format_due(*due_ms))
        }
        Reply::InvalidChange(error) => format!("invalid: {error}"),
        Reply::Conflict { version } => format!("conflict {version}"),
        Reply::Paused { in_flight: None } => "paused".into(),
        Reply::Paused { in_flight: Some((occurrence, attempt)) } => {
            format!("paused, {occurrence}.{attempt} in flight")
        }
        Reply::Resumed { due_ms } => format!("resumed due {due_ms}"),
        Reply::Replayed { id } => format!("replayed as {}", name_of(*id)),
        Reply::Replaced { id, due_ms } => {
            format!("replaced by {}, due {}", name_of(*id), format_due(*due_ms))
        }
        Reply::AlreadyTriggered { id, due_ms } => format!("{} was due {due_ms}", name_of(*id)),
        Reply::Triggered { id, due_ms } => format!("{} is due {due_ms}", name_of(*id)),
        Reply::Backfilled { occurrences } => format!("{occurrences} backfilled"),
        Reply::StaleSequence => "stale sequence".into(),
        Reply::OverQuota => "over quota".into(),
        Reply::IdempotencyKeyConflict { id } => format!("the key was used for {}", name_of(*id)),
        Reply::KeyHeld { id } => format!("the key is held by {}", name_of(*id)),
        Reply::TooLate { occurrence, attempt } => format!("too late {occurrence}.{attempt}"),
        other => format!("{other:?}").to_lowercase(),
    };
    for effect in effects {
        text += &match effect {
            Effect::Scheduled { id, due_ms, .. } => {
                format!(", {} at {}", name_of(*id), format_due(*due_ms))
            }
            Effect::Rescheduled { id, due_ms, .. } => {
                format!(", {} moved to {}", name_of(*id), format_due(*due_ms))
            }
            Effect::Ended { id } => format!(", {} ended", name_of(*id)),
            Effect::ClientChanged { client } => format!(", client {client} changed"),
            Effect::KeyChanged { key_id } => format!(", key {key_id} changed"),
            Effect::SuspensionChanged => ", suspension changed".into(),
            Effect::AllowlistChanged => ", allowlist changed".into(),
            Effect::SealingChanged => ", sealing changed".into(),
            Effect::OwnedSlotsChanged { slots, .. } => format!(", owns {} slots", slots.len()),
            Effect::SlotsChanged => ", slots changed".into(),
            Effect::Run(update) => format!(", {update:?}"),
            Effect::Job(effect) => format!(", {effect:?}"),
            Effect::QuotasChanged => ", quotas changed".into(),
            Effect::DestinationChanged { name, .. } => format!(", destination {name} changed"),
            Effect::DigestRequested { marker } => format!(", marked {marker}"),
            Effect::ClockRewound => ", clock rewound".into(),
            // Scripts check incidents through the stored history and dead letters.
            Effect::Incident(_) => String::new(),
            Effect::InFlightAttempts(in_flight) => {
                format!(", {} in flight", in_flight.attempts.len())
            }
        };
    }
    text
}

fn format_due(due_ms: InstantMs) -> String {
    if due_ms == NEVER { "never".into() } else { due_ms.to_string() }
}

fn show(shard: &TestShard, target: &Show) -> String {
    match target {
        Show::Rows => show_rows(shard),
        Show::Counts => {
            let ShardMetaRow { pending, dead_letters, missed, .. } = shard.meta;
            format!("tasks {pending}, dead letters {dead_letters}, missed {missed}")
        }
        Show::Task(id) => show_task(shard, *id),
        Show::History(id) => shard.history(*id),
        Show::DeadLetter(dead_letter_id) => {
            match shard.get::<DeadLetterRow>(&Key::dead_letter(GROUP, *dead_letter_id)) {
                Some(DeadLetterRow { occurrence, due_ms, attempts, failure, .. }) => {
                    format!(
                        "occurrence {occurrence} due {due_ms}, after {attempts} attempts: {}",
                        failure.text.as_str()
                    )
                }
                None => "none".into(),
            }
        }
        Show::Sender(sender) => match shard.get::<SenderRow>(&Key::sender(GROUP, *sender)) {
            Some(SenderRow { stored, .. }) => {
                let numbers =
                    stored.iter().map(|entry| format!("{} is {}", entry.number, name_of(entry.id)));
                numbers.collect::<Vec<_>>().join(", ")
            }
            None => "none".into(),
        },
    }
}

/// Counts the rows of each kind.
fn show_rows(shard: &TestShard) -> String {
    let mut counts = BTreeMap::<String, usize>::new();
    for key in shard.rows.0.keys() {
        let kind = StateKey::parse(key.as_ref()).expect("valid row key").1.name().replace('_', " ");
        *counts.entry(kind).or_default() += 1;
    }
    counts.iter().map(|(kind, count)| format!("{kind} {count}")).collect::<Vec<_>>().join(", ")
}

/// Formats a task and its cursor. The last failure and the in-flight marker are included only if
/// present.
fn show_task(shard: &TestShard, id: ItemId) -> String {
    let Some(found) = read_task(&shard.rows, GROUP, id).unwrap() else { return "none".into() };
    let (task, cursor, payload) =
        read_payload(&shard.rows, GROUP, id, found).unwrap().expect("the payload should exist");
    let PolicyRow { policy, .. } =
        shard.get(&Key::policy(GROUP, task.policy)).expect("the task's policy should exist");
    let mut text = format!(
        "{}.{} due {}, version {}, payload {}, to {}, attempts {} interval {}",
        cursor.occurrence,
        cursor.attempt,
        format_due(cursor.due_ms),
        task.version,
        String::from_utf8_lossy(&payload),
        policy.callback.endpoint.as_str(),
        policy.retry.attempts_max,
        policy.retry.interval_ms
    );
    let every = task.recurrence.map(|recurrence| format!(", every {}", recurrence.interval_ms));
    let name = task.tags.and_then(|tags| tags.name().map(|name| format!(", name {name}")));
    let failed = cursor
        .failed_attempts
        .last()
        .map(|failed| format!(", failed at {}: {}", failed.ended_ms, failed.failure.text));
    let in_flight =
        cursor.in_flight_due_ms.map(|due_ms| format!(", may be in flight since {due_ms}"));
    let blocked = cursor.waits_on_order.then(|| ", waits".to_owned());
    for suffix in [every, name, failed, in_flight, blocked].into_iter().flatten() {
        text += &suffix;
    }
    text
}

mod tests {
    use super::*;

    const OUTDATED_SCRIPT: &str = "# A story.\npolicy attempts=1 interval=0\n\n1000  create a \
                                   due=2000   -> wrong\n2000 settle a 0.1 failed -> \nshow counts \
                                   -> tasks 0, dead letters 1, missed 0";

    #[test]
    fn recording_changes_only_results() {
        let ScriptResult { recorded, difference } = run_script(OUTDATED_SCRIPT).unwrap();
        let correct_script = "# A story.\npolicy attempts=1 interval=0\n\n1000  create a \
                              due=2000   -> due 2000, a at 2000\n2000 settle a 0.1 failed -> \
                              settled, a ended\nshow counts -> tasks 0, dead letters 1, missed 0";
        assert_eq!(recorded, correct_script, "recorded script");
        let expected = "  line 4: 1000  create a due=2000\n    expected  wrong\n    actual    due 2000, a \
             at 2000\n  line 5: 2000 settle a 0.1 failed\n    expected  \n    actual    settled, \
             a ended\n";
        assert_eq!(difference, expected, "failure report");
        let ScriptResult { recorded: rerecorded, difference } = run_script(&recorded).unwrap();
        assert_eq!(
            (rerecorded.as_str(), difference.as_str()),
            (correct_script, ""),
            "a re-recorded script should pass"
        );
    }

    #[test]
    fn malformed_script_is_rejected() {
        for (line, reason) in [
            ("1000 create a due=2000", "'->' is missing"),
            ("show counts", "'->' is missing"),
            ("policy attempts=1 interval=0 -> ok", "a policy line must not have '->'"),
            ("soon create a due=2000 ->", "'soon' is not a time in milliseconds"),
            ("1000 ->", "a request is missing"),
            ("1000 regster a due=2000 ->", "unknown request 'regster'"),
            ("1000 create a ->", "due= is missing"),
            ("1000 create a due=x ->", "'x' is not a number for due="),
            ("1000 create a due=2000 from=b ->", "unexpected 'from=b'"),
            ("1000 create a due=2000 overlap ->", "unexpected 'overlap'"),
            ("1000 create ab due=2000 ->", "task name 'ab' must be one letter"),
            (
                "1000 create a due=2000 every=9 missed=two ->",
                "missed=two must be 'skip' or 'all:N'",
            ),
            ("1000 create a due=2000 key=k ->", "'k' is not of the form key..expiry"),
            (
                "1000 cancel a ->",
                "exactly one of 'not-dispatched', 'in-flight=0.1' and 'unknown' is required",
            ),
            (
                "1000 cancel a not-dispatched unknown ->",
                "exactly one of 'not-dispatched', 'in-flight=0.1' and 'unknown' is required",
            ),
            ("1000 settle a 0.1 maybe ->", "'maybe' is neither 'ok' nor 'failed'"),
            ("1000 settle a 01 ok ->", "'01' is not of the form occurrence.attempt"),
            ("show weather ->", "'weather' is not a valid argument to 'show'"),
        ] {
            let outcome =
                run_script(&format!("{OUTDATED_SCRIPT}\n{line}\n")).map(|result| result.recorded);
            assert_eq!(outcome, Err(ParseError { line: 7, reason: reason.into() }), "{line}");
        }
    }
}
