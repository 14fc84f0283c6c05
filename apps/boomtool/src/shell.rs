//! `boomtool shell`: an interactive prompt that runs commands over one shared connection.
//!
//! Each line is split with shell quoting rules and parsed as the arguments of `boomtool`.
//! Connection flags that the line omits are inherited from the shell's own flags. Without a
//! terminal, lines are read from stdin with no prompt.

use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{Behavior, Config, Editor};

use super::args::backup::BackupCommand;
use super::args::job::JobCommand;
use super::args::run::RunCommand;
use super::args::schedule::ScheduleCommand;
use super::args::task::TaskCommand;
use super::args::{Cli, Command, Global, ShellArgs};
use super::output::note;
use super::{Context, ToolError, execute, report};
use boomerang_client::Client;

const PROMPT: &str = "boomtool> ";

/// Lines that contain any of these flags are not saved in the history.
const SECRET_FLAGS: [&str; 5] = ["--password", "--new-password", "--token", "--secret", "--header"];

const HELP: &str = "\
Type any boomtool command without the leading 'boomtool':

  task         create, get, list, attempts, labels, update, trigger, backfill, pause, resume,
               cancel, retry
  job          create, get, list, attempts, logs, update, cancel, retry
  run          create, get, list, history, graph, update, cancel, retry, pause, resume, signal,
               approve, reject, complete
  schedule     create, next, explain, history, list, get, pause, resume, trigger, backfill, delete,
               dates
  apply        make destinations, queues, workflows and schedules match a file
  destination  put, get, list, pause, resume, delete
  tz           status, update, changes
  workflow     apply, list, get, delete, event, graph
  dlq          list, get, replay, purge
  queue        list, set, pause, resume, purge, delete, depth
  worker       list, drain
  client       add, list, remove, key, keys, rotate-key, revoke-key
  namespace    add, retry, list
  quota        set, show
  cluster      status, shards, slots, verify, move, drain, undrain, forget, rebalance, upgrade,
               repair-clock, resume, ok-to-stop, transfer-leaders, compact
  backup       create, list, verify
  profile      add, list, use, remove
  audit        show administrative changes and rejected logins
  watch        stream task and cluster events
  listen       receive callbacks
  completions  print a shell completion script
  manual       write man pages

  help COMMAND, or COMMAND --help    show help for a command
  Ctrl-C                             interrupt the running command
  exit, or Ctrl-D                    exit the shell
";

/// The most recent connection and the flags it was opened with.
#[derive(Default)]
pub(super) struct CachedConnection(tokio::sync::Mutex<Option<(Global, Client)>>);

impl CachedConnection {
    /// Reuses the cached connection if the global flags match, and otherwise opens a new one.
    pub async fn connect(&self, global: &Global) -> Result<Client, ToolError> {
        let key = Global { json: false, ..global.clone() };
        let mut cached = self.0.lock().await;
        if let Some((cached_key, client)) = &*cached
            && *cached_key == key
        {
            return Ok(client.clone());
        }
        let client = Client::connect(global.options()?).await?;
        *cached = Some((key, client.clone()));
        Ok(client)
    }
}

/// The source of command lines.
enum Input {
    Prompt { editor: Box<Editor<(), FileHistory>>, history: Option<PathBuf> },
    Piped(Box<dyn BufRead + Send>),
}

enum InputEvent {
    Line(String),
    /// The user pressed Ctrl-C at the prompt, which discards the current line.
    Discarded,
    Eof,
}

impl Input {
    fn prompt(args: &ShellArgs) -> Result<Self, ToolError> {
        // Prompt on the terminal even if stdout is redirected.
        let config = Config::builder().behavior(Behavior::PreferTerm).build();
        let mut editor = Editor::with_config(config).map_err(terminal_error)?;
        let history =
            if args.no_history { None } else { args.history.clone().or_else(history_path) };
        if let Some(path) = &history {
            // The history file does not exist on first use.
            let _ = editor.load_history(path);
        }
        Ok(Input::Prompt { editor: Box::new(editor), history })
    }

    /// Blocks until the next line is read.
    fn read(&mut self) -> Result<InputEvent, ToolError> {
        match self {
            Input::Prompt { editor, history } => match editor.readline(PROMPT) {
                Ok(line) => {
                    add_to_history(editor, history.as_deref(), &line);
                    Ok(InputEvent::Line(line))
                }
                Err(ReadlineError::Interrupted) => Ok(InputEvent::Discarded),
                Err(ReadlineError::Eof) => Ok(InputEvent::Eof),
                Err(error) => Err(terminal_error(error)),
            },
            Input::Piped(input) => {
                let mut line = String::new();
                match input.read_line(&mut line) {
                    Ok(0) => Ok(InputEvent::Eof),
                    Ok(_) => Ok(InputEvent::Line(line)),
                    Err(source) => Err(ToolError::file(Path::new("-"), source)),
                }
            }
        }
    }

    /// Reads the next line on the blocking pool, so that waiting for input does not block the Tokio
    /// tasks that serve the connection.
    async fn next(mut self) -> Result<(Self, InputEvent), ToolError> {
        let read_handle = tokio::task::spawn_blocking(move || {
            let next = self.read();
            (self, next)
        });
        let (input, next) = read_handle.await.expect("reading a line does not panic");
        Ok((input, next?))
    }
}

fn terminal_error(error: ReadlineError) -> ToolError {
    ToolError::File { path: PathBuf::from("the terminal"), source: io::Error::other(error) }
}

fn history_path() -> Option<PathBuf> {
    let env_path =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state =
        env_path("XDG_STATE_HOME").or_else(|| Some(env_path("HOME")?.join(".local/state")))?;
    Some(state.join("boomtool/history"))
}

/// Adds a line to the history. Write errors are not reported, because the same error would then be
/// printed after every line.
fn add_to_history(editor: &mut Editor<(), FileHistory>, path: Option<&Path>, line: &str) {
    if !is_safe_for_history(line) || !editor.add_history_entry(line).unwrap_or(false) {
        return;
    }
    if let Some(path) = path {
        if let Some(dir) = path.parent() {
            let _ = std::fs::create_dir_all(dir);
        }
        let _ = editor.append_history(path);
    }
}

fn is_safe_for_history(line: &str) -> bool {
    !line.trim().is_empty() && !SECRET_FLAGS.iter().any(|flag| line.contains(flag))
}

pub(super) async fn run(args: ShellArgs, context: Context) -> Result<(), ToolError> {
    let input = match context.interactive {
        true => Input::prompt(&args)?,
        false => Input::Piped(Box::new(BufReader::new(io::stdin()))),
    };
    run_loop(input, Context { shell_connection: Some(Arc::default()), ..context }).await
}

async fn run_loop(mut input: Input, context: Context) -> Result<(), ToolError> {
    let has_prompt = matches!(input, Input::Prompt { .. });
    if has_prompt {
        note("type 'help' to list commands, 'exit' or Ctrl-D to quit");
    }
    let mut failed_count = 0;
    loop {
        let line;
        (input, line) = match input.next().await? {
            (input, InputEvent::Line(line)) => (input, line),
            (input, InputEvent::Discarded) => (input, String::new()),
            (_, InputEvent::Eof) => break,
        };
        match run_line(&line, &context).await {
            LineOutcome::Done => {}
            LineOutcome::Failed => failed_count += 1,
            LineOutcome::Interrupted if has_prompt => note("interrupted"),
            LineOutcome::Interrupted => return Err(ToolError::Failed("interrupted".into())),
            LineOutcome::OutputClosed(error) => return Err(error),
            LineOutcome::Exit => break,
        }
    }
    if let Some((_, client)) = context
        .shell_connection
        .as_ref()
        .expect("the shell always has a connection cache")
        .0
        .lock()
        .await
        .take()
    {
        client.close().await;
    }
    match failed_count {
        0 => Ok(()),
        // An interactive user has already seen the errors.
        _ if has_prompt => Ok(()),
        _ => Err(ToolError::Failed(format!("{failed_count} of the commands failed"))),
    }
}

/// The result of running one line. For `Failed`, the error has already been printed.
enum LineOutcome {
    Done,
    Failed,
    Interrupted,
    /// Writing to stdout failed, usually because the pipe was closed.
    OutputClosed(ToolError),
    Exit,
}

async fn run_line(line: &str, shell: &Context) -> LineOutcome {
    let Some(mut words) = shlex::split(line) else {
        note("error: unterminated quote");
        return LineOutcome::Failed;
    };
    // Accept a leading `boomtool`, which users type out of habit.
    if words.first().is_some_and(|word| word == "boomtool") {
        words.remove(0);
    }
    let result = match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Ok(()),
        ["exit" | "quit"] => return LineOutcome::Exit,
        ["help"] => shell.output.raw(HELP),
        _ => match parse(words, shell) {
            Ok((command, context)) => {
                // These commands handle Ctrl-C themselves, for example to print a summary.
                let handles_interrupt = matches!(
                    &command,
                    Command::Listen(_) | Command::Backup(BackupCommand::Create { .. })
                ) || is_watch(&command)
                    || is_bulk_change(&command);
                let execution = Box::pin(execute(command, context));
                tokio::select! {
                    result = execution => result,
                    _ = tokio::signal::ctrl_c(), if !handles_interrupt => return LineOutcome::Interrupted,
                }
            }
            // clap returns `--help` output as an error with exit code 0.
            Err(error) if error.exit_code() == 0 => shell.output.raw(&error.to_string()),
            Err(error) => {
                note(error.to_string().trim_end());
                return LineOutcome::Failed;
            }
        },
    };
    match result {
        Ok(()) => LineOutcome::Done,
        Err(error @ ToolError::Output(_)) => LineOutcome::OutputClosed(error),
        Err(error) => {
            report(&error);
            LineOutcome::Failed
        }
    }
}

fn is_watch(command: &Command) -> bool {
    match command {
        Command::Task(TaskCommand::Get(args)) => args.watch.is_some(),
        Command::Task(TaskCommand::List(args)) => args.watch.is_some(),
        Command::Schedule(ScheduleCommand::List(args)) => args.watch.is_some(),
        _ => false,
    }
}

/// Whether the command changes items by filter, which the cluster continues unless it is stopped.
fn is_bulk_change(command: &Command) -> bool {
    match command {
        Command::Task(
            TaskCommand::Cancel(selection)
            | TaskCommand::Retry(selection)
            | TaskCommand::Trigger(selection)
            | TaskCommand::Pause(selection)
            | TaskCommand::Resume(selection),
        ) => selection.task_ids.is_empty(),
        Command::Job(JobCommand::Cancel(selection) | JobCommand::Retry(selection)) => {
            selection.ids.is_empty()
        }
        Command::Run(
            RunCommand::Cancel { selection, .. } | RunCommand::Retry { selection, .. },
        ) => selection.ids.is_empty(),
        _ => false,
    }
}

/// Parses a line into a command. Global flags that it omits are inherited from the shell.
fn parse(words: Vec<String>, shell: &Context) -> Result<(Command, Context), clap::Error> {
    let words = std::iter::once("boomtool".to_owned()).chain(words);
    let matches = Cli::command().try_get_matches_from(words)?;
    let Cli { mut global, command } = Cli::from_arg_matches(&matches)?;
    if matches!(command, Command::Shell(_)) {
        let kind = clap::error::ErrorKind::InvalidSubcommand;
        return Err(Cli::command().error(kind, "already in the shell"));
    }
    // Profiles are applied only at startup. Ignoring the flag would run the command against the
    // wrong cluster. `BOOMERANG_PROFILE` is allowed, because the shell has already applied it.
    if matches.value_source("profile") == Some(ValueSource::CommandLine) {
        let message = "--profile cannot be used inside the shell; exit and run 'boomtool shell \
                       --profile NAME'";
        return Err(Cli::command().error(clap::error::ErrorKind::ArgumentConflict, message));
    }
    global.inherit(&shell.global, &matches);
    let output = shell.output.clone().with_format(global.format());
    Ok((command, Context { global, output, ..shell.clone() }))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::tests::prepare;
    use super::*;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::boomerang_envelope::Payload;

    /// Runs `lines` as piped input.
    async fn shell(flags: &str, lines: &'static str) -> (String, Result<(), ToolError>) {
        let (_, context, printed) = prepare(&format!("shell {flags}"));
        let context = Context { shell_connection: Some(Arc::default()), ..context };
        let result = run_loop(Input::Piped(Box::new(lines.as_bytes())), context).await;
        (printed.text(), result)
    }

    /// Starts a fake node that serves one connection at a time and accepts every registration.
    /// Returns its address and its handshake count.
    async fn fake_node() -> (String, Arc<AtomicU64>) {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let sessions = Arc::new(AtomicU64::new(0));
        let count = sessions.clone();
        tokio::spawn(async move {
            loop {
                let mut peer = fake.accept().await;
                while let Some(request) = peer.next().await {
                    let response = match request.payload.unwrap() {
                        Payload::AuthHandshake(_) => {
                            count.fetch_add(1, Ordering::Relaxed);
                            fake::handshake_response("s", 0)
                        }
                        _ => fake::registered(1_896_076_800_000),
                    };
                    peer.send(request.request_id, response).await;
                }
            }
        });
        (address, sessions)
    }

    #[tokio::test]
    async fn lines_share_connection_and_continue_after_errors() {
        let (address, sessions) = fake_node().await;
        let lines = "
            # a comment, and an empty line

            task create 'two words' --delay 5s
            task create --delay
            task create 'open
            boomtool task create y --delay 5s --json
            shell
            task create - --delay 5s
            exit
            task create z --delay 5s
        ";
        let (printed, result) = shell(&format!("--addr {address}"), lines).await;
        assert_eq!(result.unwrap_err().to_string(), "4 of the commands failed");
        let lines: Vec<&str> = printed.lines().collect();
        assert_eq!(lines.len(), 2, "{printed}");
        assert!(lines[0].contains("  due 2030-") && lines[1].starts_with('{'), "{printed}");
        assert_eq!(sessions.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn profile_flag_on_a_line_is_rejected() {
        let (_, context, _) = prepare("shell --profile staging");
        let parse_error = |line: &str| parse(shlex::split(line).unwrap(), &context).err();
        for line in ["task list --profile prod", "--profile prod task list"] {
            let error = parse_error(line).expect(line).to_string();
            assert!(error.contains("--profile cannot be used inside the shell"), "{error}");
        }
        assert!(parse_error("task list").is_none());
    }

    #[tokio::test]
    async fn help_succeeds() {
        let (printed, result) = shell("", "help\nhelp task create\ntask list --help\n").await;
        result.unwrap();
        for part in ["exit, or Ctrl-D", "--idempotency-key", "--watch"] {
            assert!(printed.contains(part), "{part}: {printed}");
        }
    }

    #[test]
    fn secrets_are_not_saved_in_history() {
        assert!(is_safe_for_history("task list"));
        for line in [
            "",
            "  ",
            "client add x --new-password y",
            "task list --token=t",
            "listen --http a:1 --secret s",
        ] {
            assert!(!is_safe_for_history(line), "{line}");
        }
    }
}
