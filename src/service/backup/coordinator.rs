//! Takes a snapshot of all groups at one instant, by sending these steps to their leaders:
//!
//! 1. `probe`: checks that the groups commit entries, so that a shard or node that is down does not
//!    cause a futile pause on the others.
//! 2. `pin`: raises the write barrier, waits until the logs are applied, and takes a snapshot.
//! 3. `confirm`: checks that no group has changed since its snapshot, and lowers the barrier.
//!
//! Each step is sent only after all leaders have responded to the previous one. Between steps 2 and
//! 3, every snapshot therefore equals the committed state of its groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::{GroupId, JitteredBackoff};
use boomerang_faults::Fault;
use boomerang_wire::peer::backup_step_request::Step;
use boomerang_wire::peer::{BackupStepRequest, BackupStepResponse, DrainGroups};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{BackupPage, BackupSnapshot, ReadBackup};
use futures::future::{BoxFuture, join_all, try_join_all};
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::participant::{DRAIN_TIMEOUT_MAX, Participant, unknown_group};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::forward;

/// Time limit of the first write barrier. The dispatch watermark is at least half a second ahead,
/// so stored tasks still fire on time. Each further barrier may last twice as long, up to
/// [`DRAIN_TIMEOUT_MAX`].
const FIRST_BARRIER_TIMEOUT: Duration = Duration::from_millis(300);
/// Added to a leader's own time limit, so that its error, which names the shard, arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);
/// Timeout for `confirm`, `renew` and `release`.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a page, which can hold a row of 64 MiB.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// No attempt starts after this time. It outlasts a failover, and leaves time to respond within a
/// client's default timeout of ten seconds.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Retry delay after all attempts have failed. It is too long for a client's automatic retries.
const FAILED_BEGIN_RETRY: Duration = Duration::from_secs(10);
/// Retry delay after a node has not responded.
const NO_RESPONSE_RETRY: Duration = Duration::from_millis(500);
/// Far shorter than [`SNAPSHOT_TTL`](super::participant::SNAPSHOT_TTL), so that several renewals
/// may be lost.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two shards under [`Fault::SkipBackupBarrier`].
const FAULT_PAUSE: Duration = Duration::from_millis(100);

/// A node, and the groups that its snapshot contributes to the backup.
#[derive(Clone)]
struct Source {
    node_id: u64,
    snapshot_id: u64,
    /// Never empty.
    groups: Vec<GroupId>,
}

impl Source {
    fn request(&self, step: Step) -> BackupStepRequest {
        BackupStepRequest { snapshot_id: self.snapshot_id, step: Some(step), ..Default::default() }
    }
}

/// The snapshots that make up a backup. They are renewed until this value is dropped, and then
/// released.
pub(super) struct ClusterSnapshot {
    participant: Arc<Participant>,
    sources: Vec<Source>,
    /// The group that has released slots which no other group has acquired.
    counts_released_slots: Option<u32>,
    _release_on_drop: DropGuard,
}

impl ClusterSnapshot {
    /// Takes the snapshots, with retries. Also returns their description, without its `handle`.
    pub async fn take(participant: &Arc<Participant>) -> Result<(Self, BackupSnapshot), Problem> {
        let give_up_at = Instant::now() + RETRY_PERIOD;
        let mut backoff = JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut barrier_timeout = FIRST_BARRIER_TIMEOUT;
        loop {
            let problem = match probe_leaders(participant).await {
                Err(problem) => problem,
                Ok(sources) => {
                    let mut snapshot = Self::new(participant.clone(), sources);
                    let pinned = snapshot.pin(barrier_timeout).await;
                    barrier_timeout = DRAIN_TIMEOUT_MAX.min(2 * barrier_timeout);
                    match pinned {
                        Ok(description) => return Ok((snapshot, description)),
                        Err(problem) => problem,
                    }
                }
            };
            let delay = backoff.next(random::new_rng().random());
            if Instant::now() + delay >= give_up_at {
                let text = format!("cannot take a snapshot of all shards: {}", problem.text);
                return Err(Problem::overloaded(text, FAILED_BEGIN_RETRY));
            }
            tracing::debug!(error = %problem.text, "backup snapshot failed, retrying");
            participant.node.cluster.poll_now();
            sleep(delay).await;
        }
    }

    fn new(participant: Arc<Participant>, sources: Vec<Source>) -> Self {
        let dropped = CancellationToken::new();
        tokio::spawn(renew_then_release(participant.clone(), sources.clone(), dropped.clone()));
        Self {
            participant,
            sources,
            counts_released_slots: None,
            _release_on_drop: dropped.drop_guard(),
        }
    }

    async fn pin(&mut self, barrier_timeout: Duration) -> Result<BackupSnapshot, Problem> {
        let participant = &*self.participant;
        let node = &*self.participant.node;
        // A single node needs no barrier. One RocksDB holds all of its groups, and nothing can
        // observe an entry before its rows are written there.
        let is_single_node = node.router.is_single_node();
        let barrier = !is_single_node && !Fault::SkipBackupBarrier.is_on();
        let drain_timeout = if barrier { barrier_timeout } else { DRAIN_TIMEOUT_MAX };
        let mut responses = Vec::new();
        let mut taken_ms = 0;
        let batch_size = if Fault::SkipBackupBarrier.is_on() { 1 } else { self.sources.len() };
        for sources in self.sources.chunks(batch_size) {
            let pins = send_all(participant, sources, drain_timeout + RESPONSE_MARGIN, |source| {
                Step::Pin(drain_request(source, drain_timeout, barrier))
            });
            try_join_all(pins).await?;
            taken_ms = node.clock.now_ms();
            let confirms = send_all(participant, sources, STEP_TIMEOUT, |_| Step::Confirm(true));
            let confirmed = try_join_all(confirms).await?;
            responses.extend(confirmed);
            if Fault::SkipBackupBarrier.is_on() {
                sleep(FAULT_PAUSE).await;
            }
        }
        if is_single_node && !node.router.is_single_node() {
            return Err(Problem::new(Code::Conflict, "a node has joined the cluster"));
        }
        self.counts_released_slots = count_migrating_slots_once(&mut responses);
        describe(node, taken_ms, responses)
    }

    pub async fn read(&self, read: ReadBackup) -> Result<BackupPage, Problem> {
        let has_group =
            |source: &&Source| source.groups.iter().any(|group| u32::from(group.0) == read.group);
        let source =
            self.sources.iter().find(has_group).ok_or_else(|| unknown_group(read.group))?;
        let counts_released_slots = self.counts_released_slots == Some(read.group);
        let request =
            BackupStepRequest { counts_released_slots, ..source.request(Step::Read(read)) };
        let response = send(&self.participant, source, READ_TIMEOUT, request).await?;
        // An empty page would end the shard early.
        response.page.ok_or_else(|| Problem::new(Code::Failed, "a node responded without a page"))
    }
}

/// Finds the leaders of all groups in this node's slot map, and sends them `probe`.
async fn probe_leaders(participant: &Participant) -> Result<Vec<Source>, Problem> {
    let sources = find_leaders(&participant.node)?;
    let probes = send_all(participant, &sources, DRAIN_TIMEOUT_MAX + RESPONSE_MARGIN, |source| {
        Step::Probe(drain_request(source, DRAIN_TIMEOUT_MAX, false))
    });
    try_join_all(probes).await?;
    Ok(sources)
}

fn find_leaders(node: &Node) -> Result<Vec<Source>, Problem> {
    let mut sources = BTreeMap::new();
    for group in std::iter::once(GroupId::SYSTEM).chain(node.router.all_shards()) {
        let no_leader = || {
            Problem::new(
                Code::Conflict,
                format!("shard {group} {}", node.cluster.why_no_leader(group)),
            )
        };
        let node_id = node.cluster.leader(group).ok_or_else(no_leader)?.node_id;
        // One source per node. Only the injected fault makes it one per group.
        let key = (node_id, Fault::SkipBackupBarrier.is_on().then_some(group));
        let new_source =
            || Source { node_id, snapshot_id: random::new_rng().random(), groups: Vec::new() };
        sources.entry(key).or_insert_with(new_source).groups.push(group);
    }
    Ok(sources.into_values().collect())
}

fn drain_request(source: &Source, time_limit: Duration, barrier: bool) -> DrainGroups {
    DrainGroups {
        groups: source.groups.iter().map(|group| u32::from(group.0)).collect(),
        timeout_ms: u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX),
        barrier,
    }
}

/// A migration's source counts the released slots until after the target has acquired them. If it
/// has, this subtracts them from the source. Otherwise it returns the source's group.
fn count_migrating_slots_once(responses: &mut [BackupStepResponse]) -> Option<u32> {
    let released = responses.iter().find_map(|response| response.released)?;
    let group = released.shard?.group;
    let mut acquired = responses.iter().filter_map(|response| response.acquired);
    let Some(acquired) = acquired.find(|side| side.migration == released.migration) else {
        return Some(group);
    };
    let moved = acquired.shard?;
    let mut shards = responses.iter_mut().flat_map(|response| &mut response.shards);
    let source = shards.find(|shard| shard.group == group)?;
    source.tasks = source.tasks.saturating_sub(moved.tasks);
    source.dead_letters = source.dead_letters.saturating_sub(moved.dead_letters);
    source.runs = source.runs.saturating_sub(moved.runs);
    None
}

/// Merges the responses to `confirm`. Fails if the slot map in the snapshot has other shards than
/// the one that the leaders were chosen from.
fn describe(
    node: &Node,
    taken_ms: u64,
    responses: Vec<BackupStepResponse>,
) -> Result<BackupSnapshot, Problem> {
    let mut snapshot = BackupSnapshot {
        taken_ms,
        cluster: node.cluster.network().cluster().to_owned(),
        origin: super::origin_of(node),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        initial_shards: node.proposer.slots().initial_shards().into(),
        ..Default::default()
    };
    let mut shard_count = 0;
    for response in responses {
        if response.shards.iter().any(|shard| shard.group == u32::from(GroupId::SYSTEM.0)) {
            shard_count = response.shard_count;
            snapshot.secrets_key = response.secrets_key;
        }
        snapshot.format = snapshot.format.max(response.format);
        snapshot.shards.extend(response.shards);
    }
    snapshot.shards.sort_by_key(|shard| shard.group);
    if !snapshot.shards.iter().map(|shard| shard.group).eq(0..=shard_count) {
        let text = format!("the number of shards is changing to {shard_count}");
        return Err(Problem::new(Code::Conflict, text));
    }
    Ok(snapshot)
}

/// Failures are ignored: the next read reports a lost snapshot, and one that is not released
/// expires.
async fn renew_then_release(
    participant: Arc<Participant>,
    sources: Vec<Source>,
    dropped: CancellationToken,
) {
    while timeout(RENEW_INTERVAL, dropped.cancelled()).await.is_err() {
        let renewals = send_all(&participant, &sources, STEP_TIMEOUT, |_| Step::Renew(true));
        join_all(renewals).await;
    }
    let releases = send_all(&participant, &sources, STEP_TIMEOUT, |_| Step::Release(true));
    join_all(releases).await;
}

type PendingStep<'a> = BoxFuture<'a, Result<BackupStepResponse, Problem>>;

fn send_all<'a>(
    participant: &'a Participant,
    sources: &'a [Source],
    time_limit: Duration,
    step: impl Fn(&Source) -> Step,
) -> Vec<PendingStep<'a>> {
    sources
        .iter()
        .map(|source| send(participant, source, time_limit, source.request(step(source))))
        .collect()
}

/// Executes a step on the source's node, which may be this one. An error names that node.
fn send<'a>(
    participant: &'a Participant,
    source: &'a Source,
    time_limit: Duration,
    request: BackupStepRequest,
) -> PendingStep<'a> {
    Box::pin(async move {
        let node = &*participant.node;
        let node_id = source.node_id;
        let response: PendingStep<'_> = if node_id == node.cluster.node_id() {
            participant.serve(request)
        } else {
            Box::pin(forward::backup_step(node, node_id, request))
        };
        let timed_out = |_| Err(Problem::overloaded("no response in time", NO_RESPONSE_RETRY));
        let result = timeout(time_limit, response).await.unwrap_or_else(timed_out);
        result.map_err(|problem| {
            // Name a shard only for `Overloaded`. The node's other errors already name theirs.
            let text = match problem.code {
                Code::Overloaded => format!(
                    "node {node_id}, the leader of shard {}: {}",
                    source.groups[0], problem.text
                ),
                _ => format!("node {node_id}: {}", problem.text),
            };
            Problem { text, ..problem }
        })
    })
}
