//! Tests a backup and a restore under load, with real clusters on loopback.
//!
//! 1. Start three nodes and the [`load`].
//! 2. Start a slot migration, kill the system shard's leader, and take a backup.
//! 3. Kill two more leaders, so that the cluster issues tokens in terms that the backup lacks.
//! 4. Destroy the cluster, and restore the backup into three new nodes.
//! 5. List their contents, let workers poll, and then resume delivery.
//! 6. Wait for the work from the backup to finish, and run the checkers in [`check::backup`].

mod load;

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_testkit::ReservedAddress;
use load::{HELD_QUEUE, Load, OPEN_QUEUE, STEADY_KINDS};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::check;
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError, ClusterSettings};
use crate::history::backup::{BackupRecorder, Event, Kind};
use crate::polling::retry_request;
use crate::run::{Outcome, RunError, nodes_verdict, recorder};

const NODES: usize = 3;
const SHARDS: u16 = 6;
/// The Raft group of the system shard. Groups 1 to [`SHARDS`] are the initial data shards.
const SYSTEM_GROUP: u16 = 0;
/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Items of each kind to create before the backup. This many include every variant.
const WARM_UP_ITEMS: usize = 5;
/// How long workers poll the paused cluster, and the delay between listings after the resume.
const PAUSE: Duration = Duration::from_secs(1);

type Fallible<T = ()> = Result<T, Box<dyn Error>>;

pub struct BackupSettings {
    /// The directory that contains the programs.
    pub binaries: PathBuf,
    /// Deliberate bugs to inject into both clusters and into the restore.
    pub inject: Vec<Fault>,
    /// Directory for the history, the server logs and the backups.
    pub out: PathBuf,
}

/// Performs one test run, reporting progress through `progress`. A step that fails is reported in
/// the `nodes` verdict.
pub async fn run(settings: BackupSettings, progress: impl Fn(&str)) -> Result<Outcome, RunError> {
    let report_error = |source| RunError::Report { dir: settings.out.clone(), source };
    std::fs::create_dir_all(&settings.out).map_err(report_error)?;
    let mut test = BackupTest {
        settings: &settings,
        progress: &progress,
        recorder: BackupRecorder::default(),
        clusters: Vec::new(),
    };
    let result = Box::pin(test.perform()).await;
    let mut problems: Vec<String> =
        test.clusters.iter().flat_map(Cluster::unexpected_exits).collect();
    problems.extend(result.err().map(|error| format!("the test did not complete: {error}")));
    for cluster in test.clusters {
        cluster.stop().await;
    }
    let report = settings.out.join("backup-history.jsonl");
    test.recorder.write(&report).map_err(report_error)?;
    let mut verdicts = test.recorder.with_events(check::backup::all);
    verdicts.push(nodes_verdict(problems));
    Ok(Outcome { verdicts, events: test.recorder.with_events(<[Event]>::len), report })
}

struct BackupTest<'a> {
    settings: &'a BackupSettings,
    progress: &'a dyn Fn(&str),
    recorder: BackupRecorder,
    /// The clusters started so far, which must be checked and stopped even after an error.
    clusters: Vec<Cluster>,
}

impl BackupTest<'_> {
    async fn perform(&mut self) -> Fallible {
        let reserved = ReservedAddress::reserve()?;
        let address = reserved.to_string();
        // A restore refuses a repository that also holds the backup of an earlier run.
        let repository = self.settings.out.join(format!("backups-{}", std::process::id()));
        let receiver = load::listen(&address, self.recorder.clone()).await?;
        (self.progress)("starting the old cluster");
        let old = Box::pin(self.start_cluster("old", None)).await?;
        let shards = Box::pin(self.back_up_under_load(&old, &address, &repository)).await?;
        (self.progress)("destroying the old cluster");
        old.stop().await;
        // Use a new receiver, so that no delivery from the old cluster is recorded too late.
        receiver.finish().await;
        self.recorder.record(Event::Destroyed);
        let _receiver = load::listen(&address, self.recorder.clone()).await?;
        (self.progress)("restoring the backup into a new cluster");
        let restored = Box::pin(self.start_cluster("restored", Some(repository))).await?;
        Box::pin(self.resume_and_finish(&restored, &address, shards)).await
    }

    async fn start_cluster(
        &mut self,
        name: &str,
        restore_from: Option<PathBuf>,
    ) -> Result<Cluster, ClusterError> {
        let settings = ClusterSettings {
            nodes: NODES,
            shards: SHARDS,
            inject: self.settings.inject.clone(),
            loopback: true,
            logs: Some(self.settings.out.join("logs").join(name)),
            restore_from,
            ..ClusterSettings::new(&self.settings.binaries)
        };
        let cluster = Box::pin(Cluster::start(settings, recorder())).await?;
        self.clusters.push(cluster.clone());
        Ok(cluster)
    }

    /// Returns the number of shards in the backup.
    async fn back_up_under_load(
        &self,
        old: &Cluster,
        receiver_address: &str,
        repository: &Path,
    ) -> Fallible<u16> {
        let load = Box::pin(Load::connect(old, receiver_address, self.recorder.clone())).await?;
        Box::pin(load.set_up()).await?;
        if self.settings.inject.contains(&Fault::StaleBackup) {
            // With this bug, a node contributes its state as of its previous backup. Without a
            // previous backup, that state would be empty and the restore would reject it.
            let leading_nodes =
                || old.leaders().values().map(|leader| leader.node).collect::<BTreeSet<u64>>();
            wait_until("every node leads a shard", || leading_nodes().len() == NODES).await?;
            Box::pin(self.back_up(old, &load, repository)).await?;
        }
        let mut tasks = JoinSet::new();
        load.spawn_producers(&mut tasks);
        load.spawn_workers(&[OPEN_QUEUE], &mut tasks);
        wait_until("the load is running", || self.recorder.with_events(is_warmed_up)).await?;
        load.write_markers().await;
        // An inconsistent backup of a migration can leave slots without an owner. The restored
        // cluster could then not be listed, and no checker would run. So migrate only if no
        // bug is injected.
        let adds_shard = self.settings.inject.is_empty();
        let mut killed = None;
        if adds_shard {
            (self.progress)("adding a shard, and killing the system shard's leader");
            Box::pin(load.start_migration(SHARDS)).await?;
            killed = Some(kill_leader(old, SYSTEM_GROUP).await?);
        }
        (self.progress)("taking the backup");
        Box::pin(self.back_up(old, &load, repository)).await?;
        if let Some(host) = killed {
            restart(old, host).await?;
        }
        (self.progress)("killing two leaders");
        load.write_markers().await;
        // If the restore did not raise the fencing terms, each shard would advance by one term when
        // it starts, and by another if its leader moves. Take the old cluster at least as far.
        for _ in 0..2 {
            Box::pin(self.raise_highest_term(old)).await?;
        }
        tasks.shutdown().await;
        load.client.disconnect();
        Ok(SHARDS + u16::from(adds_shard))
    }

    /// Takes a backup, with retries. Meanwhile writes one round of markers after another, so that
    /// snapshots of different instants would disagree about the last round.
    async fn back_up(&self, old: &Cluster, load: &Load, repository: &Path) -> Fallible {
        let url = repository.to_string_lossy();
        let args = ["backup", "create", "--to", &url, "--keep", "1"];
        let create = retry(|| {
            self.recorder.record(Event::BackupBegan);
            Box::pin(old.boomtool_checked(&args))
        });
        let write_markers = async {
            loop {
                load.write_markers().await;
            }
        };
        tokio::select! {
            created = create => drop(created?),
            () = write_markers => {}
        }
        self.recorder.record(Event::BackupEnded);
        Ok(())
    }

    /// Kills the leader of the initial shard with the highest term, waits for a token from a later
    /// term, and restarts the node.
    async fn raise_highest_term(&self, old: &Cluster) -> Fallible {
        let leaders = old.leaders();
        let highest = leaders.range(1..=SHARDS).max_by_key(|(_, leader)| leader.term);
        let (group, term) = highest
            .map(|(group, leader)| (*group, leader.term))
            .ok_or("no shard has had a leader")?;
        let host = kill_leader(old, group).await?;
        let is_later = |event: &Event| match event {
            Event::Delivered { fence: token, .. } | Event::Leased { token, .. } => {
                token.term > term
            }
            _ => false,
        };
        wait_until("a new leader issues a token", || {
            old.leaders().get(&group).is_some_and(|leader| leader.term > term)
                && self.recorder.with_events(|events| events.iter().any(is_later))
        })
        .await?;
        restart(old, host).await
    }

    async fn resume_and_finish(
        &self,
        restored: &Cluster,
        receiver_address: &str,
        shards: u16,
    ) -> Fallible {
        let load =
            Box::pin(Load::connect(restored, receiver_address, self.recorder.clone())).await?;
        Box::pin(load.record_listing(shards)).await?;
        let mut tasks = JoinSet::new();
        load.spawn_workers(&[OPEN_QUEUE, HELD_QUEUE], &mut tasks);
        sleep(PAUSE).await;
        (self.progress)("resuming delivery");
        self.recorder.record(Event::ResumeBegan);
        let args = ["cluster", "resume", "--overdue", "fire"];
        retry(|| Box::pin(restored.boomtool_checked(&args))).await?;
        // A timeout is not an error here: the `finished` checker reports the unfinished work.
        let deadline = Instant::now() + TIMEOUT;
        while !self.recorder.with_events(check::backup::is_finished) && Instant::now() < deadline {
            sleep(PAUSE).await;
            Box::pin(load.record_listing(shards)).await?;
        }
        tasks.shutdown().await;
        load.client.disconnect();
        Ok(())
    }
}

fn is_warmed_up(events: &[Event]) -> bool {
    let created = |wanted: Kind| {
        let has_kind =
            |event: &&Event| matches!(event, Event::Created { kind, .. } if *kind == wanted);
        events.iter().filter(has_kind).count()
    };
    STEADY_KINDS.into_iter().all(|kind| created(kind) >= WARM_UP_ITEMS)
        && events.iter().any(|event| matches!(event, Event::Cancelled { .. }))
        && events.iter().any(|event| matches!(event, Event::Completed { .. }))
}

/// Kills the last known leader of `group`, and returns its host.
async fn kill_leader(cluster: &Cluster, group: u16) -> Fallible<Host> {
    let leader = cluster.leaders().get(&group).and_then(|leader| cluster.node_status(leader.node));
    let host = leader.ok_or_else(|| format!("group {group} has had no leader"))?.host;
    cluster.kill_node(host).await?;
    Ok(host)
}

async fn restart(cluster: &Cluster, host: Host) -> Fallible {
    cluster.start_node(host).await?;
    Ok(cluster.wait_until_ready(host, TIMEOUT).await?)
}

/// Repeats `request` until it succeeds, for at most [`TIMEOUT`].
async fn retry<T, E, F>(request: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    retry_request(TIMEOUT, POLL_INTERVAL, request).await
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) -> Fallible {
    let met = retry(|| std::future::ready(condition().then_some(()).ok_or(()))).await;
    met.map_err(|()| format!("timed out waiting until {description}").into())
}
