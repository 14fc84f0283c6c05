//! The load `workers` on one real node: a sound one passes, and whatever is broken on purpose is found by its checker.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_testkit::{OwnAddress, Process, without_settings};
use jepsen::check::{self, Limits, Verdict};
use jepsen::cluster::{find_binaries, server_program};
use jepsen::history::work::Told;
use jepsen::history::{Answer, End, History, Recorder, What};
use jepsen::load::{Load, LoadSettings, Target, WORKERS};
use tempfile::TempDir;
use tokio::time::timeout;

const WITHIN: Duration = Duration::from_secs(90);
const PASSWORD: &str = "a test's own password";
/// A history is judged anew after so many events.
const JUDGED_EVERY: usize = 100;

const BROKEN: [(Fault, &str); 6] = [
    (Fault::PromiseUnstored, "leases"),
    (Fault::IgnoreTokens, "stale"),
    (Fault::JumpQueue, "order"),
    (Fault::DropExpired, "jobs"),
    (Fault::ForgetResults, "results"),
    (Fault::ForgetDedup, "jobs"),
];

/// A node under load.
struct Trial {
    load: Load,
    recorder: Recorder,
    node: Process,
    command: Command,
    folder: TempDir,
}

impl Trial {
    async fn start(fault: Option<Fault>, flags: &[&str]) -> Self {
        let binaries = find_binaries().expect("boomerang and boomtool are missing; run `make build`");
        let (folder, address) = (tempfile::tempdir().unwrap(), OwnAddress::take().unwrap().keep().to_string());
        let server = binaries.join(server_program(fault.as_slice()));
        assert!(server.is_file(), "{} is missing; run `make build`", server.display());
        let mut command = Command::new(server);
        without_settings(&mut command);
        command.args(["serve", "--tcp-addr", &address, "--http-addr", "127.0.0.1:0", "--peer-addr", "127.0.0.1:0"]);
        command.args(["--shards", "2", "--disk-reserve", "1", "--admin-password", PASSWORD]).args(flags);
        command.arg("--data-dir").arg(folder.path().join("data"));
        command.envs(fault.map(|fault| (boomerang_faults::FAULTS_VARIABLE, fault.name())));
        let node = serve(&mut command, &folder).await;
        let target = Target {
            addresses: vec![address],
            password: PASSWORD.to_owned(),
            receiver_host: Ipv4Addr::LOCALHOST.into(),
        };
        let settings = LoadSettings { loads: vec![WORKERS.to_owned()], seed: 1, rate: 160 };
        let recorder = jepsen::run::recorder();
        let load = Box::pin(Load::start(&target, &settings, recorder.clone())).await.unwrap();
        Self { load, recorder, node, command, folder }
    }

    /// Kills the node when a worker has just got the job of a task, and starts it again.
    async fn restart_during_a_hand_over(&mut self) {
        let from = self.recorder.look(|history| history.events.len());
        let is_handed_over = |what: &What| match what {
            What::End(_, End::Ok(Answer::Work(Told::Claimed { leases }))) => {
                leases.iter().any(|lease| lease.job.origin.is_some())
            }
            _ => false,
        };
        let claimed =
            self.recorder.until(|history| history.events[from..].iter().position(|event| is_handed_over(&event.what)));
        timeout(WITHIN, claimed).await.expect("no task has handed a job over");
        self.node.kill().await;
        self.node = serve(&mut self.command, &self.folder).await;
    }

    /// What `checker` says after some more events.
    async fn next_verdict(&self, checker: &str) -> Verdict {
        let enough = self.recorder.look(|history| history.events.len()) + JUDGED_EVERY;
        self.recorder.until(|history| (history.events.len() >= enough).then_some(())).await;
        self.verdict(checker)
    }

    fn verdict(&self, checker: &str) -> Verdict {
        verdicts(&self.recorder.so_far()).into_iter().find(|verdict| verdict.checker == checker).unwrap()
    }

    /// Lets the load go on until `checker` says what is `wanted`, which `what` describes.
    async fn until(&self, checker: &str, what: &str, wanted: impl Fn(&Verdict) -> bool) {
        let mut verdict = self.verdict(checker);
        let judging = async {
            while !wanted(&verdict) {
                verdict = self.next_verdict(checker).await;
            }
        };
        let in_time = timeout(WITHIN, judging).await.is_ok();
        assert!(in_time, "{checker} has not seen {what}: {verdict:#?}");
    }
}

async fn serve(command: &mut Command, folder: &TempDir) -> Process {
    let node = Process::start("the node", command, &folder.path().join("log")).unwrap();
    node.started(WITHIN).await.unwrap();
    node
}

fn verdicts(history: &History) -> Vec<Verdict> {
    check::all(history, &Limits::default())
}

/// Whether it objects to something that happened, and not only to having seen too little.
fn objects(verdict: &Verdict) -> bool {
    verdict.violations.iter().any(|violation| !violation.events.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: slow"]
async fn a_sound_node_passes_though_it_is_killed() {
    let mut trial = Trial::start(None, &[]).await;
    for (checker, count) in
        [("stale", "stale_finishes"), ("leases", "extended"), ("order", "pairs"), ("results", "results_read")]
    {
        trial.until(checker, count, |verdict| verdict.count(count) > 0).await;
    }
    trial.restart_during_a_hand_over().await;
    trial.load.stop().await;
    Box::pin(trial.load.account(WITHIN)).await.unwrap();
    let broken: Vec<_> = verdicts(&trial.recorder.so_far()).into_iter().filter(|verdict| !verdict.holds()).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: injected fault"]
async fn whatever_is_broken_on_purpose_is_found() {
    for (fault, checker) in BROKEN {
        Trial::start(Some(fault), &[]).await.until(checker, fault.name(), objects).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: injected fault"]
async fn a_hand_over_that_is_not_recognised_after_a_restart_is_found() {
    let mut trial = Trial::start(Some(Fault::ForgetDedup), &[]).await;
    let doubled = async {
        loop {
            trial.restart_during_a_hand_over().await;
            if objects(&trial.next_verdict("hand_over").await) {
                return;
            }
        }
    };
    timeout(WITHIN, doubled).await.expect("hand_over has seen no job doubled");
}
