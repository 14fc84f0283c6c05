//! The helper process between the shim and a command. It enters the cgroup, drops privileges, and
//! execs the command. It is a separate invocation of this program because running code between
//! `fork` and `exec` would require `unsafe`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use bytes::Bytes;
use rustix::process::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;

use super::Result;
use super::cgroup::Cgroup;
use super::result::ResultDirectory;
use crate::os;

pub(super) const SUBCOMMAND: &str = "internal-exec";
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// A command and its execution environment.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Exec {
    pub argv: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// For `<engine> run`: the contents of an env file. `--env-file` is inserted right after `run`.
    pub env_file: Option<String>,
    /// Working directory. Empty means the agent's.
    pub working_dir: String,
    pub input: Bytes,
    pub user: Option<User>,
    pub cgroup: Option<Cgroup>,
    /// Set if the command is the job itself, rather than a container executor.
    pub result_directory: Option<ResultDirectory>,
    /// Prevents the command from gaining privileges through setuid programs. Must be false when the
    /// command is the container engine, because rootless Podman needs setuid helpers.
    pub no_new_privileges: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct User {
    pub uid: u32,
    gid: u32,
}

impl User {
    /// Looks up a user name or UID in `/etc/passwd`. For a UID that is not listed, the GID is set
    /// to the same number.
    pub fn find(name: &str) -> Option<Self> {
        let entry = |line: &str| match line.split(':').collect::<Vec<_>>()[..] {
            [login, _, uid, gid, ..] if login == name || uid == name => {
                Some(Self { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
            }
            _ => None,
        };
        let passwd_user =
            std::fs::read_to_string("/etc/passwd").unwrap_or_default().lines().find_map(entry);
        passwd_user.or_else(|| {
            name.parse().ok().filter(|uid| *uid != u32::MAX).map(|uid| Self { uid, gid: uid })
        })
    }

    /// Switches to this user. The process must be single-threaded.
    fn switch_to(self) -> io::Result<()> {
        // Give the standard streams to the user, or the command could not open /dev/stdout.
        for pipe in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
            let _ = std::os::unix::fs::fchown(pipe, Some(self.uid), None);
        }
        os::switch_user(self.uid, self.gid)
    }
}

impl Exec {
    /// Removes the cgroup and the result directory, once the command's processes have exited.
    pub fn clean_up(&self) {
        self.cgroup.iter().for_each(Cgroup::remove);
        self.result_directory.iter().for_each(ResultDirectory::remove);
    }

    /// Starts the command as the leader of a new process group. The caller must reap it.
    ///
    /// The serialized `Exec` is sent on standard input, ahead of the command's own input. It is not
    /// passed as arguments, because other users could see them. Nor does the helper start with the
    /// job's environment, which could affect it while it is still privileged.
    pub fn spawn(&self) -> Result<Pid> {
        let spec = serde_json::to_vec(&Self { input: Bytes::new(), ..self.clone() })?;
        let mut command = Command::new(os::own_executable()?);
        command.arg(SUBCOMMAND).env_clear().process_group(0).stdin(Stdio::piped());
        let mut child = command.spawn()?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let bytes = [&spec.len().to_ne_bytes()[..], &spec, &self.input].concat();
        // Write from a thread, because the command may never read its input.
        std::thread::Builder::new().spawn(move || stdin.write_all(&bytes))?;
        Ok(Pid::from_child(&child))
    }

    /// Runs a short command without the helper, and returns its standard output.
    pub async fn output(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.output_up_to(usize::MAX).await?).into_owned())
    }

    /// Like [`Self::output`], but kills the command once it has printed `bytes_max` bytes.
    pub async fn output_up_to(&self, bytes_max: usize) -> Result<Vec<u8>> {
        let name = self.argv[..2].join(" ");
        let mut command = tokio::process::Command::new(&self.argv[0]);
        command.args(&self.argv[1..]).env_clear().envs(&self.env);
        command.process_group(0).kill_on_drop(true);
        // The input is small enough for the pipe's buffer.
        let (reader, mut writer) = io::pipe()?;
        writer.write_all(&self.input)?;
        drop(writer);
        command.stdin(reader).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| format!("cannot run '{name}': {error}"))?;
        let mut stdout = child.stdout.take().expect("stdout is piped").take(bytes_max as u64);
        let run = async {
            let mut output = Vec::new();
            let mut read = std::pin::pin!(stdout.read_to_end(&mut output));
            let mut exit = std::pin::pin!(child.wait_with_output());
            let exit = tokio::select! {
                count = &mut read => if count? < bytes_max { Some(exit.await?) } else { None },
                exit = &mut exit => read.await.and(exit).map(Some)?,
            };
            io::Result::Ok((exit, output))
        };
        let ended = tokio::time::timeout(OUTPUT_TIMEOUT, run).await;
        let (exit, output) = ended.map_err(|_| format!("'{name}' did not respond"))??;
        if let Some(exit) = exit.filter(|exit| !exit.status.success()) {
            let error = String::from_utf8_lossy(&exit.stderr);
            return Err(format!("'{name}' failed: {}", error.trim()).into());
        }
        Ok(output)
    }
}

/// Entry point of the helper. Returns only on failure.
pub(super) fn main() -> Result<ExitCode> {
    // Read unbuffered, because the remaining input belongs to the command.
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut length = [0; size_of::<usize>()];
    stdin.read_exact(&mut length)?;
    let mut spec = vec![0; usize::from_ne_bytes(length)];
    stdin.read_exact(&mut spec)?;
    let mut exec: Exec = serde_json::from_slice(&spec)?;
    if let Some(cgroup) = &exec.cgroup {
        cgroup.enter()?;
    }
    if let Some(user) = exec.user {
        user.switch_to().map_err(|error| format!("cannot become user {}: {error}", user.uid))?;
    }
    if exec.no_new_privileges {
        os::forbid_new_privileges()?;
    }
    // Must follow the user switch, which clears this setting.
    os::die_with_parent()?;
    if !exec.working_dir.is_empty() {
        std::env::set_current_dir(&exec.working_dir)
            .map_err(|error| format!("cannot change directory to {}: {error}", exec.working_dir))?;
    }
    if let Some(text) = &exec.env_file {
        // Use an inherited in-memory file, so that a crash cannot leave the variables on disk.
        exec.argv.insert(2, format!("--env-file={}", os::memory_file(text)?));
    }
    let (program, arguments) = exec.argv.split_first().ok_or("no command")?;
    let error = Command::new(program).args(arguments).env_clear().envs(&exec.env).exec();
    Err(format!("cannot run {program}: {error}").into())
}
