//! The result of a command or container that has exited with code 0. These rules are the same for
//! every executor:
//!
//! 1. If the job has written to the file in [`RESULT_VARIABLE`], that is the result. If it is not
//!    JSON or is too large, the attempt fails permanently.
//! 2. Otherwise the result is the last JSON object or array that the job has printed. If that is
//!    too large, the job succeeds without a result, and the attempt says so.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::exec::Exec;
use crate::job::{Failure, Job, Outcome, RESULT_BYTES_MAX};

/// Names the file to which a job writes its result.
pub(super) const RESULT_VARIABLE: &str = "BOOMERANG_RESULT_FILE";
const FILE_NAME: &str = "result.json";
/// Room for the headers and padding of an archive with one file.
const ARCHIVE_OVERHEAD_BYTES: usize = 32 << 10;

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
            let reason = too_large(RESULT_BYTES_MAX);
            let note = format!("the job has no result, because the JSON that it printed {reason}");
            job.stderr(format!("boomerang-worker: {note}\n").as_bytes()).await;
            Outcome::ResultDropped(note)
        }
    }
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
        // If this fails, the worker cannot start a command as that user either, and says so.
        let _ = std::os::unix::fs::lchown(&path, Some(uid), None);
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
        let _ = std::fs::remove_dir_all(&self.path);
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
}

/// Finds the [`Printed`] value. It starts at the beginning of a line, and continues over the lines
/// that are indented or start with a closing bracket.
#[derive(Default)]
pub(super) struct OutputScanner {
    /// The start of the value or line that is being read. It stops growing once it is too large.
    text: Vec<u8>,
    /// Whether `text` is the start of a value that the next line may continue.
    is_open: bool,
    /// Whether the last byte was not a line break.
    is_inside_line: bool,
    last: Printed,
}

impl OutputScanner {
    pub fn push(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_inside_line {
                self.start_line(part[0]);
            }
            let line = part.strip_suffix(b"\n");
            let room = (RESULT_BYTES_MAX + 1).saturating_sub(self.text.len());
            let text = line.unwrap_or(part);
            self.text.extend_from_slice(&text[..text.len().min(room)]);
            self.is_inside_line = line.is_none();
        }
    }

    fn start_line(&mut self, first_byte: u8) {
        let is_closing = matches!(first_byte, b'}' | b']');
        if self.is_open && (is_closing || matches!(first_byte, b' ' | b'\t')) {
            self.text.push(b'\n');
            self.text.truncate(RESULT_BYTES_MAX + 1);
            self.is_open = !is_closing;
        } else {
            self.end_value();
            self.is_open = matches!(first_byte, b'{' | b'[');
        }
    }

    fn end_value(&mut self) {
        if let Some(value) = first_value(&self.text) {
            self.last = value;
        }
        self.text.clear();
    }

    pub fn finish(mut self) -> Printed {
        self.end_value();
        self.last
    }
}

/// The object or array with which `text` starts, if nothing follows it on its last line.
fn first_value(text: &[u8]) -> Option<Printed> {
    if !matches!(text, [b'{' | b'[', ..]) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    match values.next()? {
        Ok(_) => {
            let (value, rest) = text.split_at(values.byte_offset());
            let rest_of_line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
            rest_of_line.trim_ascii().is_empty().then(|| match value.len() {
                ..=RESULT_BYTES_MAX => Printed::Json(Bytes::copy_from_slice(value)),
                _ => Printed::TooLarge,
            })
        }
        // `is_eof` alone would not recognize JSON that was cut inside a number.
        Err(error) => {
            let mut lines = text.split(|byte| *byte == b'\n');
            let end = (lines.clone().count(), lines.next_back().map_or(0, <[u8]>::len));
            let is_cut = error.is_eof() || (error.line(), error.column()) >= end;
            (text.len() > RESULT_BYTES_MAX && is_cut).then_some(Printed::TooLarge)
        }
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
            ["[INFO] done", "{broken", "  indented [1]", "} else {", "", "[1] items", "plain"];
        for seed in boomerang_seed::rounds(100) {
            let rng = &mut seed.rng();
            let mut output = String::new();
            let mut expected = None;
            for _ in 0..rng.random_range(0..5) {
                let length = *[0, 1, RESULT_BYTES_MAX - 30, RESULT_BYTES_MAX].choose(rng).unwrap();
                let padding = "]".repeat(length + rng.random_range(0..30));
                let values = [json!([padding]), json!({"a": [{}, -1.5], "b": padding}), json!([])];
                let value: &Value = values.choose(rng).unwrap();
                let text = if rng.random() { format!("{value:#}") } else { value.to_string() };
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
