//! The result of a command or container that has exited with code 0. These rules are the same for
//! every executor:
//!
//! 1. If the job has written to the file in [`RESULT_VARIABLE`], that is the result. If it is not
//!    JSON or is too large, the attempt fails permanently.
//! 2. Otherwise the result is the last JSON object or array that the job has printed. If that is
//!    too large, the job succeeds without a result, and the attempt says so.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::process::geteuid;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::exec::Exec;
use crate::job::{Failure, Job, Outcome, RESULT_BYTES_MAX};

/// Names the file to which a job writes its result.
pub(super) const RESULT_VARIABLE: &str = "BOOMERANG_RESULT_FILE";
const FILE_NAME: &str = "result.json";
/// Upper bound on the headers and padding of a tar archive with one file.
const ARCHIVE_OVERHEAD_BYTES: usize = 32 << 10;
/// How deeply a printed result may be nested. This bounds how often a byte is parsed.
const DEPTH_MAX: usize = 256;
/// How many files are removed from a result directory. A job that leaves more keeps the directory.
const REMOVED_FILES_MAX: usize = 100;

/// What a job has left in its result file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) enum ResultFile {
    /// The file is missing or empty.
    #[default]
    Unused,
    Json(Bytes),
    /// The job's fault, with the reason.
    Invalid(String),
    /// The executor's fault, with the reason.
    Unreadable(String),
}

impl ResultFile {
    pub fn parse(content: &[u8], bytes_max: usize) -> Self {
        if content.is_empty() {
            return Self::Unused;
        }
        if content.len() > bytes_max {
            return Self::Invalid(too_large(bytes_max));
        }
        let Ok(text) = str::from_utf8(content) else {
            return Self::Invalid("is not JSON: invalid UTF-8".into());
        };
        match serde_json::from_str::<IgnoredAny>(text) {
            Ok(_) => Self::Json(Bytes::copy_from_slice(content.trim_ascii())),
            Err(error) => Self::Invalid(format!("is not JSON: {error}")),
        }
    }

    fn read(file: impl Read) -> io::Result<Self> {
        let mut content = Vec::new();
        file.take(RESULT_BYTES_MAX as u64 + 1).read_to_end(&mut content)?;
        Ok(Self::parse(&content, RESULT_BYTES_MAX))
    }

    fn not_a_file() -> Self {
        Self::Invalid("is not a regular file of the job's user".into())
    }

    /// Runs an engine's `cp` command, which prints the file as a tar archive.
    pub async fn copy_from_container(copy: &Exec) -> Self {
        match copy.output_up_to(RESULT_BYTES_MAX + ARCHIVE_OVERHEAD_BYTES).await {
            Ok(archive) => Self::from_archive(&archive)
                .unwrap_or_else(|error| Self::Unreadable(error.to_string())),
            Err(error) if is_missing_file(&error.to_string()) => Self::Unused,
            Err(error) => Self::Unreadable(error.to_string()),
        }
    }

    fn from_archive(archive: &[u8]) -> io::Result<Self> {
        let mut archive = tar::Archive::new(archive);
        let file = archive.entries()?.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        if file.header().entry_type().is_file() { Self::read(file) } else { Ok(Self::not_a_file()) }
    }
}

/// Recognizes the errors of `cp` in Docker, in older versions of Docker, and in Podman.
fn is_missing_file(error: &str) -> bool {
    error.contains("Could not find the file")
        || error.contains("No such container:path")
        || error.contains("could not be found on container") && error.contains("no such file")
}

fn too_large(bytes_max: usize) -> String {
    format!(
        "is too large: the limit is {bytes_max} bytes; store the data elsewhere, and return its \
         location"
    )
}

/// The outcome of a job that has exited with code 0.
pub(super) async fn outcome(job: &Job, file: ResultFile, printed: Printed) -> Outcome {
    let failed = |error: String, permanent| {
        Outcome::Failed(Failure { permanent, exit_code: Some(0), ..Failure::new(error) })
    };
    match (file, printed) {
        (ResultFile::Json(result), _) | (ResultFile::Unused, Printed::Json(result)) => {
            Outcome::Printed(result)
        }
        (ResultFile::Invalid(reason), _) => {
            failed(format!("the result in ${RESULT_VARIABLE} {reason}"), true)
        }
        (ResultFile::Unreadable(reason), _) => {
            failed(format!("cannot read ${RESULT_VARIABLE}: {reason}"), false)
        }
        (ResultFile::Unused, Printed::Nothing) => Outcome::Exited(0),
        (ResultFile::Unused, Printed::TooLarge) => {
            dropped(job, &format!("the JSON that it printed {}", too_large(RESULT_BYTES_MAX))).await
        }
        (ResultFile::Unused, Printed::Unknown) => {
            let reason =
                format!("its output could not be read to the end; write it to ${RESULT_VARIABLE}");
            dropped(job, &reason).await
        }
    }
}

async fn dropped(job: &Job, reason: &str) -> Outcome {
    let note = format!("the job has no result, because {reason}");
    job.stderr(format!("boomerang-worker: {note}\n").as_bytes()).await;
    Outcome::ResultDropped(note)
}

/// The directory of one command's result file, which only the command's user can enter.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ResultDirectory {
    path: PathBuf,
    uid: u32,
}

impl ResultDirectory {
    /// `name` must be unpredictable, because other users can write to the temporary directory.
    pub fn create(name: &str, uid: u32) -> Result<Self, String> {
        let path = std::env::temp_dir().join(name);
        std::fs::DirBuilder::new().mode(0o700).create(&path).map_err(|error| {
            format!(
                "cannot create {} for the job's result: {error}; set the worker's TMPDIR to a \
                 writable directory",
                path.display()
            )
        })?;
        // Only root can start a command as another user.
        if geteuid().is_root()
            && let Err(error) = std::os::unix::fs::lchown(&path, Some(uid), None)
        {
            let _ = std::fs::remove_dir(&path);
            return Err(format!("cannot give the result directory to user {uid}: {error}"));
        }
        Ok(Self { path, uid })
    }

    pub fn file(&self) -> PathBuf {
        self.path.join(FILE_NAME)
    }

    pub fn read(&self) -> ResultFile {
        match read_own_file(&self.file(), self.uid) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => ResultFile::Unused,
            Err(error) => ResultFile::Unreadable(error.to_string()),
        }
    }

    pub fn remove(&self) {
        let _ = self.remove_files();
        let _ = std::fs::remove_dir(&self.path);
    }

    /// Follows no link and enters no subdirectory, so it removes only what the job itself could.
    fn remove_files(&self) -> rustix::io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = rustix::fs::open(&self.path, flags, Mode::empty())?;
        if rustix::fs::fstat(&directory)?.st_uid == self.uid {
            for entry in Dir::read_from(&directory)?.take(REMOVED_FILES_MAX) {
                let _ = rustix::fs::unlinkat(&directory, entry?.file_name(), AtFlags::empty());
            }
        }
        Ok(())
    }
}

/// The worker may be root, and the job can replace the file or its directory with a link. So this
/// reads only a file that the job's user owns.
fn read_own_file(path: &Path, uid: u32) -> io::Result<ResultFile> {
    let is_own_file = |metadata: std::fs::Metadata| metadata.is_file() && metadata.uid() == uid;
    // Check first, because merely opening a device can have an effect.
    if !is_own_file(std::fs::symlink_metadata(path)?) {
        return Ok(ResultFile::not_a_file());
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if is_own_file(file.metadata()?) {
        ResultFile::read(file)
    } else {
        Ok(ResultFile::not_a_file())
    }
}

/// The result file of the container `name`. Only `/tmp` is writable for every user of an image. The
/// file is hidden, so that it survives `rm -rf /tmp/*`.
pub(super) fn container_file(name: &str) -> String {
    format!("/tmp/.{name}-{FILE_NAME}")
}

/// The last JSON object or array in a job's standard output. Other lines may follow it, because
/// Kubernetes merges standard error into that output.
#[derive(Debug, Default)]
pub(super) enum Printed {
    #[default]
    Nothing,
    Json(Bytes),
    TooLarge,
    /// The output was not read to its end.
    Unknown,
}

/// Finds the [`Printed`] value: JSON that starts at the beginning of a line, and ends at the end of
/// the same or a later one. It matches brackets, and parses only the text between a matching pair.
#[derive(Default)]
pub(super) struct OutputScanner {
    /// The latest output since the outermost open bracket. It holds enough for any result.
    text: Vec<u8>,
    /// The offset of the next byte, counted from that bracket.
    offset: usize,
    /// For each open bracket, its offset if it starts a line.
    open: Vec<Option<usize>>,
    /// The offsets of a value that only whitespace has followed so far.
    closed: Option<Range<usize>>,
    state: ScanState,
    last: Printed,
}

#[derive(Clone, Copy, Default)]
enum ScanState {
    #[default]
    LineStart,
    Json,
    String,
    Escape,
    /// The rest of the line is not JSON.
    Text,
}

impl OutputScanner {
    pub fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.state = self.next_state(byte);
            if self.open.is_empty() && self.closed.is_none() {
                self.text.clear();
                self.offset = 0;
                continue;
            }
            if self.text.len() == 2 * RESULT_BYTES_MAX {
                self.text.drain(..RESULT_BYTES_MAX);
            }
            self.text.push(byte);
            self.offset += 1;
        }
    }

    fn next_state(&mut self, byte: u8) -> ScanState {
        match (self.state, byte) {
            (ScanState::LineStart | ScanState::Json, b'\n') => {
                self.end_line();
                ScanState::LineStart
            }
            (ScanState::LineStart | ScanState::Json, _) => self.next_token_state(byte),
            (_, b'\n') => {
                self.open.clear();
                ScanState::LineStart
            }
            (ScanState::String, b'"') => ScanState::Json,
            (ScanState::String, b'\\') => ScanState::Escape,
            (ScanState::String | ScanState::Escape, _) => ScanState::String,
            (ScanState::Text, _) => ScanState::Text,
        }
    }

    /// Handles a byte outside a string.
    fn next_token_state(&mut self, byte: u8) -> ScanState {
        if byte.is_ascii_whitespace() {
            return ScanState::Json;
        }
        self.closed = None;
        let starts_line = matches!(self.state, ScanState::LineStart);
        match byte {
            b'{' | b'[' if starts_line || !self.open.is_empty() => {
                if self.open.len() == DEPTH_MAX {
                    self.open.remove(0);
                }
                self.open.push(starts_line.then_some(self.offset));
            }
            _ if self.open.is_empty() => return ScanState::Text,
            b'}' | b']' => {
                self.closed = self.open.pop().flatten().map(|start| start..self.offset + 1)
            }
            b'"' => return ScanState::String,
            _ if b"0123456789+-.,:Eaeflnrstu".contains(&byte) => {}
            _ => return ScanState::Text,
        }
        ScanState::Json
    }

    /// An element of an array can be a value too, until the end of the array replaces it.
    fn end_line(&mut self) {
        let Some(range) = self.closed.take() else { return };
        let text_offset = self.offset - self.text.len();
        if range.len() > RESULT_BYTES_MAX || range.start < text_offset {
            self.last = Printed::TooLarge;
            return;
        }
        let value = &self.text[range.start - text_offset..range.end - text_offset];
        if let ResultFile::Json(value) = ResultFile::parse(value, RESULT_BYTES_MAX) {
            self.last = Printed::Json(value);
        }
    }

    pub fn finish(mut self) -> Printed {
        self.end_line();
        self.last
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt;
    use rand::seq::IndexedRandom;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn last_printed_value_is_found_in_any_format_and_chunks() {
        let logs =
            ["[INFO] done", "{broken", "  indented [1]", "} else {", "", "[1] items", "[", "{\""];
        for seed in boomerang_seed::rounds(100) {
            let rng = &mut seed.rng();
            let mut output = String::new();
            let mut expected = None;
            for _ in 0..rng.random_range(0..5) {
                let length = *[0, 1, RESULT_BYTES_MAX - 30, RESULT_BYTES_MAX].choose(rng).unwrap();
                let padding = "]".repeat(length) + &"\"\\".repeat(rng.random_range(0..8));
                let values = [
                    json!([[padding], {}]),
                    json!({"a": [{}, -1.5, null], "b": padding}),
                    json!([]),
                ];
                let value: &Value = values.choose(rng).unwrap();
                let indented = format!("{value:#}");
                let formats = [
                    value.to_string(),
                    indented.replace("  ", ""),
                    indented.replace(",\n", ", ").replace("  ", ""),
                    indented,
                ];
                let text = formats.choose(rng).unwrap().clone();
                output += &format!("{text}\n");
                expected = Some(text);
                for _ in 0..rng.random_range(0..3) {
                    output += &format!("{}\n", logs.choose(rng).unwrap());
                }
            }
            let output = if rng.random() { output.trim_end() } else { &output };
            let mut scanner = OutputScanner::default();
            let chunk_bytes = *[1, 7, 4096, usize::MAX].choose(rng).unwrap();
            output.as_bytes().chunks(chunk_bytes).for_each(|chunk| scanner.push(chunk));
            match (scanner.finish(), expected) {
                (Printed::Nothing, None) => {}
                (Printed::Json(found), Some(text)) => assert!(found == text),
                (Printed::TooLarge, Some(text)) => assert!(text.len() > RESULT_BYTES_MAX),
                _ => panic!("a result was lost or invented"),
            }
        }
    }
}
