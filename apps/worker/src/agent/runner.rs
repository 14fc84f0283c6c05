//! The [`Runner`] for commands and containers. It starts a [`shim`] for each job: a process that
//! runs the job and stops it before its lease expires, even if the agent hangs. The runner sends
//! the shim new deadlines as the lease changes.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use boomerang_wire::proto;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::task::JoinSet;

use super::Result;
use super::allow::Allowlist;
use super::cgroup::Cgroup;
use super::container::{Cause, Container, Containers, Executor, Exit, Selector, claim, decline};
use super::engine::Engine;
use super::exec::Exec;
use super::flags::Flags;
use super::kubernetes::{Api, helper};
use super::result::{self, OutputScanner, Printed, RESULT_VARIABLE, ResultDirectory, ResultFile};
use super::shim::{self, Commands, ExitReport, ShimSpec};
use crate::job::{Failure, Job, Outcome, Runner};
use crate::settings::Settings;
use crate::{log, os};

pub(super) struct ProcessRunner {
    settings: Settings,
    allowlist: Allowlist,
    cgroup: Option<Cgroup>,
    /// `None` if no image is allowed.
    containers: Option<Arc<Containers>>,
}

/// What the agent has observed of a job's shim.
struct Observed {
    outcome: Outcome,
    printed: Printed,
    result_file: ResultFile,
    /// See [`ExitReport::container_state`].
    container_state: String,
}

impl Observed {
    /// The attempt's outcome, with its result.
    async fn into_outcome(self, job: &Job) -> Outcome {
        match self.outcome {
            Outcome::Exited(0) => result::outcome(job, self.result_file, self.printed).await,
            outcome => outcome,
        }
    }
}

impl Runner for ProcessRunner {
    async fn run(&self, job: Job) -> Outcome {
        self.try_run(&job).await.unwrap_or_else(|error| Outcome::Failed(Failure::new(error)))
    }

    fn handlers(&self) -> Vec<String> {
        // The empty name stands for jobs without a handler.
        vec![String::new()]
    }
}

impl ProcessRunner {
    pub fn new(flags: Flags, settings: Settings) -> Result<Self> {
        if flags.allowlist.is_empty() {
            return Err("no jobs are allowed to run; set --allow-shell, --allow-command or \
                        --allow-image"
                .into());
        }
        if flags.cgroup.is_some() {
            os::require_linux("--cgroup")?;
        }
        if let Err(error) = flags.allowlist.resolve_user("", geteuid().as_raw()) {
            tracing::warn!(%error, "commands that do not specify a user will be rejected; see --default-user");
        }
        let cgroup = match flags.cgroup.clone() {
            Some(path) => Some(Cgroup::parent(path)?),
            None => Cgroup::current().inspect_err(|error| tracing::info!(%error, "no usable cgroup; commands run without resource limits")).ok(),
        };
        // This starts processes, so it must follow the move into a child cgroup.
        let containers = if flags.allowlist.allow_image.is_empty() {
            None
        } else {
            os::require_linux("--allow-image")?;
            Some(Containers::start(&flags)?)
        };
        Ok(Self { settings, allowlist: flags.allowlist, cgroup, containers })
    }

    async fn try_run(&self, job: &Job) -> Result<Outcome> {
        let input = job.details().input.clone().unwrap_or_default();
        let resources = job.details().resources.clone().unwrap_or_default();
        let command = input.command.unwrap_or_default();
        if input.container.is_none() && command.argv.is_empty() && command.shell.is_empty() {
            return Ok(outcome_without_command(&input.handler));
        }
        self.allowlist.check(&command, input.container.as_ref())?;
        let argv = if command.shell.is_empty() {
            command.argv
        } else {
            vec!["/bin/sh".into(), "-c".into(), command.shell]
        };
        let env = command.env.into_iter().chain(self.job_env(job)).collect();
        let exec = Exec {
            argv,
            env,
            working_dir: command.working_dir,
            input: input.payload,
            ..Exec::default()
        };
        let name = unique_name(job);

        let Some(image) = input.container else {
            let user = self.allowlist.resolve_user(&command.user, geteuid().as_raw())?;
            return self.run_command(job, &name, &resources, Exec { user, ..exec }).await;
        };
        if !command.user.is_empty() {
            self.allowlist.check_user(&command.user)?;
        }
        let containers = self.containers.as_ref().expect("the image is allowed");
        let selector = containers.claims_up_to(job);
        // Remove the containers of the job's earlier attempts. This also tests the executor.
        tokio::select! {
            removed = Box::pin(containers.remove(&selector)) => if let Err(error) = removed {
                return Ok(decline(job, error.to_string()));
            },
            () = job.stopping() => return Ok(Outcome::Stopped(None)),
        }
        let labels = containers.labels(job);
        let container =
            Container { name: &name, labels, image, resources, user: command.user, exec };
        match &containers.executor {
            Executor::Engine(engine) => Box::pin(self.run_on_engine(engine, job, container)).await,
            Executor::Kubernetes(api) => {
                Box::pin(self.run_on_kubernetes(api, job, &container, &selector)).await
            }
        }
    }

    async fn run_command(
        &self,
        job: &Job,
        name: &str,
        resources: &proto::Resources,
        exec: Exec,
    ) -> Result<Outcome> {
        let uid = exec.user.map_or(geteuid().as_raw(), |user| user.uid);
        let directory = ResultDirectory::create(name, uid)?;
        let mut run = Exec { no_new_privileges: true, ..exec };
        run.env.insert(RESULT_VARIABLE.into(), directory.file().display().to_string());
        run.result_directory = Some(directory);
        let capacity = &self.settings.capacity;
        let resources = limits(resources, capacity.cpu_millis, capacity.memory_bytes);
        let cgroup = self.cgroup.as_ref().map(|parent| parent.child(name, &resources));
        run.cgroup = cgroup.transpose().inspect_err(|_| run.clean_up())?;
        let commands = Commands { run: run.clone(), ..Commands::default() };
        let observed = self.supervise(job, commands, None).await.inspect_err(|_| run.clean_up())?;
        Ok(observed.into_outcome(job).await)
    }

    async fn run_on_engine(
        &self,
        engine: &Engine,
        job: &Job,
        mut container: Container<'_>,
    ) -> Result<Outcome> {
        let capabilities = tokio::select! {
            result = engine.capabilities() => match result {
                Ok(capabilities) => capabilities,
                Err(error) => return Ok(decline(job, error.to_string())),
            },
            () = job.stopping() => return Ok(Outcome::Stopped(None)),
        };
        let capacity = &self.settings.capacity;
        let cpu_millis = capacity.cpu_millis.min(capabilities.cpu_millis);
        let memory_bytes = if capabilities.memory { capacity.memory_bytes } else { 0 };
        container.resources = limits(&container.resources, cpu_millis, memory_bytes);
        let image = container.image.image.clone();
        let commands = engine.commands(container, &capabilities)?;
        let observed = self.supervise(job, commands, None).await?;
        if matches!(observed.outcome, Outcome::Exited(0)) {
            return Ok(observed.into_outcome(job).await);
        }
        let exit = engine.exit(job, &image, &observed.outcome, &observed.container_state).await;
        Ok(exit.outcome(job, observed.outcome))
    }

    async fn run_on_kubernetes(
        &self,
        api: &Api,
        job: &Job,
        container: &Container<'_>,
        selector: &Selector,
    ) -> Result<Outcome> {
        let lease = job.0.lease.subscribe();
        let commands = api.commands(container, selector, &lease.borrow(), self.settings.grace)?;
        let (writer, reader) = pipe::pipe()?;
        let supervise = self.supervise(job, commands, Some(writer.into_blocking_fd()?));
        let (supervised, exit) = tokio::select! {
            both = futures::future::join(supervise, helper::read_exit(reader, job)) => both,
            never = api.keep_alive(container.name, lease) => match never {},
        };
        let exit = exit.unwrap_or_else(|| Exit::failed("the job's Kubernetes helper process died"));
        let mut observed = supervised?;
        if let Exit::Succeeded(file) = &exit {
            observed.result_file = file.clone();
        }
        observed.outcome = exit.outcome(job, observed.outcome);
        Ok(observed.into_outcome(job).await)
    }

    fn job_env(&self, job: &Job) -> BTreeMap<String, String> {
        let details = job.details();
        let headers = details.headers.clone().unwrap_or_default();
        let variables = [
            ("BOOMERANG_JOB_ID", details.job_id.clone()),
            ("BOOMERANG_JOB_QUEUE", details.queue.clone()),
            ("BOOMERANG_JOB_ATTEMPT", details.attempt.to_string()),
            ("BOOMERANG_JOB_FENCE", job.token().to_owned()),
            ("BOOMERANG_JOB_WORKER", self.settings.worker_id.to_string()),
            ("BOOMERANG_CORRELATION_ID", headers.correlation_id),
            ("TRACEPARENT", headers.traceparent),
        ];
        variables
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name.into(), value))
            .collect()
    }

    /// Runs the commands under a shim. Standard error goes to `stderr`, or else to the job log. An
    /// error means that nothing was started.
    async fn supervise(
        &self,
        job: &Job,
        commands: Commands,
        stderr: Option<OwnedFd>,
    ) -> Result<Observed> {
        let (mut socket, shim_socket) = UnixStream::pair()?;
        let mut copy_tasks = JoinSet::new();
        let mut output = |stderr| {
            let (writer, reader) = pipe::pipe()?;
            copy_tasks.spawn(copy_output(reader, job.clone(), stderr));
            writer.into_blocking_fd()
        };
        let mut child = Command::new(os::own_executable()?)
            .arg0("boomerang-worker")
            .args([shim::SUBCOMMAND, &job.details().job_id])
            .env_clear()
            .stdin(OwnedFd::from(shim_socket.into_std()?))
            .stdout(output(false)?)
            .stderr(stderr.map_or_else(|| output(true), Ok)?)
            .spawn()
            .map_err(|error| format!("cannot start the shim: {error}"))?;
        let pid = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("it is not reaped");

        let mut lease = job.0.lease.subscribe();
        let spec = ShimSpec {
            commands,
            deadlines: lease.borrow().deadlines(),
            grace: self.settings.grace,
        };
        let (reader, mut writer) = socket.split();
        let send_updates = async {
            let mut sent = shim::send(&mut writer, &spec).await;
            while sent.is_ok() && lease.changed().await.is_ok() {
                let deadlines = lease.borrow().deadlines();
                sent = shim::send(&mut writer, &deadlines).await;
            }
            std::future::pending().await
        };
        // Resume the shim in case it was suspended with SIGSTOP, so that it can stop the job.
        let resume_shim = async {
            job.stopping().await;
            let _ = kill_process(pid, Signal::CONT);
            std::future::pending().await
        };
        let mut lines = BufReader::new(reader).lines();
        let report: Option<ExitReport> = tokio::select! {
            line = lines.next_line() => line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()),
            never = send_updates => never,
            never = resume_shim => never,
        };
        let outcome = match &report {
            Some(report) => outcome(report),
            None if shim::clean_up_after_failure(pid, &spec.commands).await => {
                Outcome::Failed(Failure::new("the job's shim process died"))
            }
            None => Outcome::Unknown,
        };
        let _ = child.wait().await;
        // Use a timeout, because a process that escaped the job's process tree may still hold the
        // pipes open.
        let mut printed = Printed::Unknown;
        let _ = tokio::time::timeout(log::APPEND_TIMEOUT, async {
            while let Some(copied) = copy_tasks.join_next().await {
                if let Ok(Some(found)) = copied {
                    printed = found;
                }
            }
        })
        .await;
        let ExitReport { result_file, container_state, .. } = report.unwrap_or_default();
        Ok(Observed { outcome, printed, result_file, container_state })
    }
}

/// Names the cgroup or container of one attempt. `Engine::remove` reads the claim number from it.
fn unique_name(job: &Job) -> String {
    let id: String =
        job.details().job_id.chars().filter(char::is_ascii_alphanumeric).take(32).collect();
    format!("boomerang-{}-{}-{:08x}", id.to_lowercase(), claim(job), rand::random::<u32>())
}

/// The outcome of a job that has neither a command nor a container.
fn outcome_without_command(handler: &str) -> Outcome {
    if handler.is_empty() {
        return Outcome::Failed(Failure::new(
            "the job has no command or container for boomerang-worker to run; add one, or submit \
             the job to another worker's queue",
        ));
    }
    Outcome::Declined(format!(
        "boomerang-worker runs only commands and containers; start a worker that has the handler \
         '{handler}'"
    ))
}

/// Returns the job's resource needs, using the given defaults for those that are 0.
fn limits(resources: &proto::Resources, cpu_millis: u32, memory_bytes: u64) -> proto::Resources {
    proto::Resources {
        cpu_millis: if resources.cpu_millis > 0 { resources.cpu_millis } else { cpu_millis },
        memory_bytes: if resources.memory_bytes > 0 {
            resources.memory_bytes
        } else {
            memory_bytes
        },
        ..Default::default()
    }
}

fn outcome(report: &ExitReport) -> Outcome {
    if report.container_leaked {
        tracing::error!("failed to remove the container");
    }
    match report.code {
        _ if report.stopped && report.container_leaked => Outcome::Unknown,
        Some(1..) if report.out_of_memory => {
            Outcome::Failed(Failure { exit_code: report.code, ..Failure::new(Cause::OutOfMemory) })
        }
        Some(code) if !report.stopped => Outcome::Exited(code),
        code => Outcome::Stopped(code),
    }
}

/// Copies an output stream to the job log. Returns `None` for standard error.
async fn copy_output(mut pipe: pipe::Receiver, job: Job, stderr: bool) -> Option<Printed> {
    let mut scanner = OutputScanner::default();
    let mut buffer = vec![0; log::CHUNK_BYTES];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        job.0.log.write(&buffer[..length], stderr).await;
        if !stderr {
            scanner.push(&buffer[..length]);
        }
    }
    (!stderr).then(|| scanner.finish())
}
