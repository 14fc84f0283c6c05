//! The step between the shim and a command: it enters the cgroup, gives up privileges, and becomes the command. It is a
//! program start of its own because code between `fork` and `exec` would be unsafe.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

use bytes::Bytes;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use rustix::process::{Gid, Pid, Signal, Uid, set_parent_process_death_signal};
use rustix::thread::{set_no_new_privs, set_thread_gid, set_thread_groups, set_thread_uid};
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::{Result, SELF};

pub(super) const WORD: &str = "internal-exec";

/// A command and all that it starts with.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Exec {
    pub argv: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// For `<engine> run`: the contents of an `--env-file`, which is named right after these two words.
    pub env_file: Option<String>,
    /// Empty is the agent's working folder.
    pub folder: String,
    pub input: Bytes,
    pub user: Option<User>,
    pub cgroup: Option<Cgroup>,
    /// Whether setuid programs lose their effect. Rootless podman needs them.
    pub no_new_privileges: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct User {
    pub uid: u32,
    gid: u32,
}

impl User {
    /// By name or number in `/etc/passwd`. A number that is not there has the group of the same number.
    pub fn find(name: &str) -> Option<Self> {
        let entry = |line: &str| match line.split(':').collect::<Vec<_>>()[..] {
            [login, _, uid, gid, ..] if login == name || uid == name => {
                Some(Self { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
            }
            _ => None,
        };
        let listed = std::fs::read_to_string("/etc/passwd").unwrap_or_default().lines().find_map(entry);
        listed.or_else(|| name.parse().ok().filter(|uid| *uid != u32::MAX).map(|uid| Self { uid, gid: uid }))
    }

    /// Only for a process with one thread.
    fn assume(self) -> io::Result<()> {
        // Or the command could not open /dev/stdout.
        for pipe in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
            let _ = std::os::unix::fs::fchown(pipe, Some(self.uid), None);
        }
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(self.gid))?;
        Ok(set_thread_uid(Uid::from_raw(self.uid))?)
    }
}

impl Exec {
    /// Starts it as the leader of a process group, which the caller reaps. Its description goes ahead of its standard input:
    /// in arguments anybody could read it, and its environment must not act on a process that is still privileged.
    pub fn spawn(mut self, output: fn() -> Stdio) -> Result<Pid> {
        let input = std::mem::take(&mut self.input);
        let description = serde_json::to_vec(&self)?;
        let mut command = Command::new(SELF);
        command.arg(WORD).env_clear().process_group(0).stdin(Stdio::piped()).stdout(output()).stderr(output());
        let mut child = command.spawn()?;
        let mut stdin = child.stdin.take().expect("it is piped");
        let all = [&description.len().to_ne_bytes()[..], &description, &input].concat();
        // The command need not read its input.
        std::thread::Builder::new().spawn(move || stdin.write_all(&all))?;
        Ok(Pid::from_child(&child))
    }
}

/// Returns only with an error.
pub(super) fn main() -> Result<ExitCode> {
    // Unbuffered: what follows the description is the command's.
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut length = [0; size_of::<usize>()];
    stdin.read_exact(&mut length)?;
    let mut description = vec![0; usize::from_ne_bytes(length)];
    stdin.read_exact(&mut description)?;
    let mut exec: Exec = serde_json::from_slice(&description)?;
    if let Some(cgroup) = &exec.cgroup {
        cgroup.enter()?;
    }
    if let Some(user) = exec.user {
        user.assume().map_err(|error| format!("cannot become user {}: {error}", user.uid))?;
    }
    if exec.no_new_privileges {
        set_no_new_privs(true)?;
    }
    // After the change of user, which clears it.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if !exec.folder.is_empty() {
        std::env::set_current_dir(&exec.folder).map_err(|error| format!("cannot work in {}: {error}", exec.folder))?;
    }
    if let Some(text) = &exec.env_file {
        // In memory and inherited, so that no crash leaves it behind.
        let mut file = File::from(memfd_create("env", MemfdFlags::empty())?);
        fchmod(&file, Mode::RUSR | Mode::WUSR)?;
        file.write_all(text.as_bytes())?;
        exec.argv.insert(2, format!("--env-file=/proc/self/fd/{}", file.into_raw_fd()));
    }
    let (program, arguments) = exec.argv.split_first().ok_or("no command")?;
    let error = Command::new(program).args(arguments).env_clear().envs(&exec.env).exec();
    Err(format!("cannot run {program}: {error}").into())
}
