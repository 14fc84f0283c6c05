//! Tests the real-cluster harness: startup, partitions, power cuts, disk and egress faults,
//! healing, and cleanup after the harness is killed.
//!
//! `BIN` overrides the directory of the server binaries.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use boomerang_faults::Fault;
use boomerang_testkit::ProcessHandle;
use boomerang_testkit::TIMEOUT;
use jepsen::check::{self, Limits};
use jepsen::cluster::links::cut_between;
use jepsen::cluster::{Cluster, ClusterSettings, NodeState, find_binaries};
use jepsen::fault::{self, FaultKind};
use jepsen::history::{EventType, FaultStage, HistoryClock, Recorder};
use jepsen::workload::{Target, WorkloadSettings, Workloads};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The cleanup test starts a child process and kills it. This environment variable is set in that
/// child.
const CHILD_VARIABLE: &str = "JEPSEN_TEST_VICTIM";

struct Stopwatch(Instant);

impl HistoryClock for Stopwatch {
    fn now_us(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_micros()).unwrap()
    }
}

fn recorder() -> Recorder {
    let start_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    Recorder::new(u64::try_from(start_ms).unwrap(), Stopwatch(Instant::now()))
}

fn settings() -> ClusterSettings {
    let binaries = find_binaries().expect("boomerang and boomtool are missing; run `make build`");
    ClusterSettings { nodes: 3, ..ClusterSettings::new(binaries) }
}

/// Waits until the history has an event for which `extract` returns a value. `description` names
/// that event in the timeout message.
async fn wait_for_event<T>(
    recorder: &Recorder,
    description: &str,
    extract: impl Fn(&EventType) -> Option<T>,
) -> T {
    let found = recorder
        .wait_until(|history| history.events.iter().rev().find_map(|event| extract(&event.kind)));
    timeout(TIMEOUT, found)
        .await
        .unwrap_or_else(|_| panic!("timed out after {TIMEOUT:?} waiting until {description}"))
}

/// Waits until a node other than `excluded_node` leads group 1 in a term after `term`. Returns the
/// node and its term.
async fn leader_after(recorder: &Recorder, term: u64, excluded_node: u64) -> (u64, u64) {
    wait_for_event(recorder, "another node leads group 1", |event_type| match event_type {
        EventType::Leads { group: 1, node, term: new_term }
            if *new_term > term && *node != excluded_node =>
        {
            Some((*node, *new_term))
        }
        _ => None,
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: needs root"]
async fn partitioned_leader_is_replaced() {
    let recorder = recorder();
    let cluster = Cluster::start(settings(), recorder.clone()).await.unwrap();
    let switch = cluster.switch().expect("this test needs root, for network namespaces");
    // No node has ID 0, so this waits for any leader.
    let (old_leader, old_term) = leader_after(&recorder, 0, 0).await;
    let host = cluster.node_status(old_leader).unwrap().host;
    let other_hosts: Vec<usize> = cluster.node_hosts().filter(|other| *other != host).collect();
    let cut = switch.apply(cut_between(&[host], &other_hosts));
    leader_after(&recorder, old_term, old_leader).await;
    switch.remove(cut);
    fault::heal(&cluster).await.unwrap();
    let output = cluster.record_digests().await.unwrap();
    assert_eq!(output.code, Some(0), "{output:?}");
    let history = recorder.snapshot();
    assert!(history.healed_us().is_some());
    let digests = history
        .events
        .iter()
        .filter(|event| matches!(event.kind, EventType::Digest { .. }))
        .count();
    // Every shard, including the system shard, has a replica on each of the three nodes.
    assert_eq!(digests, 3 * (usize::from(cluster.settings().shards) + 1));
    assert!(cluster.panics().is_empty(), "{:?}", cluster.panics());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: cluster"]
async fn loopback_runs_process_faults_and_skips_network_faults() {
    let recorder = recorder();
    let cluster =
        Cluster::start(ClusterSettings { loopback: true, ..settings() }, recorder.clone())
            .await
            .unwrap();
    assert!(!cluster.has_network() && !cluster.has_disks());
    let stop = CancellationToken::new();
    let match_kill = |event_type: &EventType| {
        matches!(event_type, EventType::Fault(note) if note.stage == FaultStage::Begin)
            .then_some(())
    };
    let stopping = async {
        wait_for_event(&recorder, "a node is killed", match_kill).await;
        stop.cancel();
    };
    let (injected_count, ()) = tokio::join!(
        fault::run::run(&cluster, 1, &[FaultKind::Partition, FaultKind::Kill], &stop),
        stopping
    );
    assert_eq!(injected_count, 1);
    fault::heal(&cluster).await.unwrap();
    assert!(
        cluster.statuses().iter().all(|status| status.state == NodeState::Up),
        "{:?}",
        cluster.statuses()
    );
    let notes: Vec<(String, FaultStage)> = recorder.with_history(|history| {
        let note = |event_type: &EventType| match event_type {
            EventType::Fault(note) => Some((note.fault.clone(), note.stage)),
            _ => None,
        };
        history.events.iter().filter_map(|event| note(&event.kind)).collect()
    });
    let notes: Vec<(&str, FaultStage)> =
        notes.iter().map(|(fault, stage)| (fault.as_str(), *stage)).collect();
    assert_eq!(
        notes,
        [("partition", FaultStage::Note), ("kill", FaultStage::Begin), ("kill", FaultStage::End)]
    );
    cluster.stop().await;
}

/// Injects one fault of `kind`, ends it after `duration`, and asserts that it took effect.
async fn run_one_fault(cluster: &Cluster, kind: FaultKind, duration: Duration) {
    let stop = CancellationToken::new();
    let match_begin = |event_type: &EventType| match event_type {
        EventType::Fault(note) if note.fault == kind.name() => {
            (note.stage == FaultStage::Begin).then_some(())
        }
        _ => None,
    };
    let stopping = async {
        wait_for_event(cluster.recorder(), &format!("{kind} begins"), match_begin).await;
        sleep(duration).await;
        stop.cancel();
    };
    let kinds = [kind];
    let (injected_count, ()) = tokio::join!(fault::run::run(cluster, 1, &kinds, &stop), stopping);
    assert!(injected_count > 0, "{kind} should take effect");
    let failures = cluster.recorder().with_history(fault::run::failed_recoveries);
    assert_eq!(failures, Vec::<String>::new());
}

/// The faults are too short to test their lateness bounds. The tests in `run.rs` do that.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "nightly: slow"]
async fn nightly_cluster_survives_hung_disk_lost_egress_wipe_and_old_snapshot() {
    let recorder = jepsen::run::recorder();
    let cluster = Cluster::start(ClusterSettings { shards: 3, ..settings() }, recorder.clone())
        .await
        .unwrap();
    assert!(cluster.has_disks(), "this test needs root, for loop devices");
    let target = Target {
        addresses: cluster.addresses(),
        password: cluster.password().to_owned(),
        receiver_host: cluster.receiver_host(),
    };
    let workload_settings =
        WorkloadSettings { workloads: vec!["races".to_owned()], seed: 1, rate: 30 };
    let mut workloads =
        Box::pin(Workloads::start(&target, &workload_settings, recorder.clone())).await.unwrap();
    for (kind, seconds) in [
        (FaultKind::HungDisk, 4),
        (FaultKind::EgressReject, 2),
        (FaultKind::Wipe, 0),
        (FaultKind::OldSnapshot, 0),
    ] {
        Box::pin(run_one_fault(&cluster, kind, Duration::from_secs(seconds))).await;
    }
    fault::heal(&cluster).await.unwrap();
    workloads.stop().await;
    Box::pin(workloads.finish(TIMEOUT)).await.unwrap();
    cluster.record_digests().await.unwrap();
    let limits = Limits { late_us: 30_000_000, ..Limits::default() };
    let mut violated = check::all(&recorder.snapshot(), &limits);
    violated.retain(|verdict| !verdict.holds());
    assert!(violated.is_empty(), "{violated:#?}");
    assert_eq!(cluster.unexpected_exits(), Vec::<String>::new());
    cluster.stop().await;
}

/// Uses a fake server script: node 2 exits, and the other nodes hang. The script's `certs` command
/// does nothing, because no fake node reads a certificate.
#[tokio::test(flavor = "multi_thread")]
async fn node_exit_during_startup_is_reported_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let server = dir.path().join("boomerang");
    let script = "#!/bin/sh\n[ \"$1\" != certs ] || exit 0\ncase \"$*\" in *'--node-id 2 '*) echo \
                  'no such luck' >&2; exit 3;; esac\nexec tail -f /dev/null\n";
    std::fs::write(&server, script).unwrap();
    std::fs::set_permissions(&server, std::fs::Permissions::from_mode(0o755)).unwrap();
    let settings = ClusterSettings { nodes: 3, loopback: true, ..ClusterSettings::new(dir.path()) };
    let starting = timeout(TIMEOUT, Cluster::start(settings, recorder()))
        .await
        .expect("startup must fail without waiting for node 1");
    let error = starting.err().expect("startup must fail").to_string();
    assert_eq!(
        error,
        "node 2 ended before it was ready (exit status: 3); its log ends with:\nno such luck"
    );
}

const TASKS: usize = 300;

/// Number of acknowledged tasks that survive a power loss on all machines at once.
async fn tasks_surviving_blackout(inject: &[Fault]) -> usize {
    // On a busy machine, the default causes elections, which leave some outcomes unknown.
    let node_flags = &["--failover-timeout=3s"];
    let settings = ClusterSettings { inject: inject.to_vec(), node_flags, ..settings() };
    let cluster = Cluster::start(settings, recorder()).await.unwrap();
    assert!(cluster.has_disks(), "this test needs root, for loop devices");
    let tasks = TASKS.to_string();
    let register = ["register", "--keep", "--quiet", "--connections", "1", "--tasks", &tasks];
    // The nodes reject callbacks to any other address. No task becomes due.
    let host = cluster.receiver_host().to_string();
    let register = [&register[..], &["--advertise", &host]].concat();
    let mut output = cluster.run_tool("boomerang-bench", &register).await.unwrap();
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    let report = output.lines.pop().unwrap();
    assert_eq!(report["acknowledged"], TASKS);
    let hosts: Vec<usize> = cluster.node_hosts().collect();
    cluster.cut_power(&hosts).await.unwrap();
    fault::heal(&cluster).await.unwrap();
    let surviving = cluster
        .boomtool_checked(&["task", "list", "--all", "--finished=false"])
        .await
        .unwrap()
        .lines
        .len();
    cluster.stop().await;
    surviving
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "qualify: needs root"]
async fn qualify_blackout_loses_tasks_only_without_fsync() {
    let surviving = tasks_surviving_blackout(&[]).await;
    assert_eq!(surviving, TASKS);
    let surviving = tasks_surviving_blackout(&[Fault::SkipFsync]).await;
    assert!(surviving < TASKS, "all {surviving} tasks survived although fsync was disabled");
}

/// Runs in the child process that the test below kills.
async fn run_child_cluster() {
    let cluster = Cluster::start(settings(), recorder()).await.unwrap();
    cluster.pause_node(1).unwrap();
    cluster.freeze_disk(2).await.unwrap();
    let pids: Vec<String> = cluster
        .statuses()
        .iter()
        .filter_map(|status| status.pid)
        .map(|pid| pid.to_string())
        .collect();
    let run_dir = cluster.logs().parent().unwrap().display();
    println!("\nvictim {run_dir} {}", pids.join(" "));
    std::future::pending::<()>().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "ci: needs root"]
async fn killed_harness_leaves_nothing_behind() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return Box::pin(run_child_cluster()).await;
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([
            "--ignored",
            "--exact",
            "cluster::killed_harness_leaves_nothing_behind",
            "--nocapture",
        ])
        .env(CHILD_VARIABLE, "1");
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let announcement =
        lines.filter_map(|line| line.strip_prefix("victim ").map(str::to_owned)).next();
    let announcement = announcement.expect("the child must report that its cluster is up");
    let mut words = announcement.split(' ');
    let dir = words.next().unwrap().to_owned();
    let id = dir.rsplit_once("jepsen-").unwrap().1.to_owned();
    let processes: Vec<ProcessHandle> =
        words.map(|pid| ProcessHandle::open(pid.parse().unwrap()).unwrap()).collect();
    let leftovers = || {
        let mut leftovers: Vec<String> = Some(dir.clone())
            .filter(|path| std::path::Path::new(path).exists())
            .into_iter()
            .collect();
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
        leftovers.extend(mounts.lines().filter(|line| line.contains(&dir)).map(str::to_owned));
        let namespaces = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
        let names = namespaces.map(|entry| entry.file_name().to_string_lossy().into_owned());
        leftovers.extend(names.filter(|name| name.starts_with(&format!("bj-{id}-"))));
        leftovers
    };
    assert!(
        !processes.is_empty() && leftovers().len() > processes.len(),
        "resources must exist before the kill: {:?}",
        leftovers()
    );
    child.kill().unwrap();
    child.wait().unwrap();
    // The harness starts a separate process that cleans up after it dies. That process inherits the
    // child's stderr, so end of file means that cleanup has finished.
    let mut stderr = child.stderr.take().unwrap();
    let stderr_closed =
        tokio::task::spawn_blocking(move || std::io::copy(&mut stderr, &mut std::io::sink()));
    timeout(TIMEOUT, stderr_closed).await.expect("cleanup timed out").unwrap().unwrap();
    assert_eq!(leftovers(), Vec::<String>::new());
    // Killed processes may take a moment to exit.
    for process in &processes {
        assert!(process.exits_within(TIMEOUT), "every node process should exit");
    }
    // A disk that was unmounted while frozen would keep its loop device. The kernel detaches the
    // others in the background.
    let has_loop_device = || {
        std::fs::read_dir("/sys/block").unwrap().flatten().any(|device| {
            let image = std::fs::read_to_string(device.path().join("loop/backing_file"));
            image.is_ok_and(|image| image.starts_with(&format!("{dir}/")))
        })
    };
    let detached = async {
        while has_loop_device() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, detached).await.expect("every loop device should be detached");
}
