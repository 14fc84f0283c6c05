//! Computes the metrics of requests, stored data and the cluster.
//!
//! A scrape has two steps. [`Surveyor::survey_if_due`] reads the store in the background, at most
//! every few seconds. [`refresh`] then sets the gauges from memory and from the last survey that
//! finished, so it works while the disk hangs. A node that nobody scrapes does neither.
//!
//! One node reports the data of each shard ([`reported_shards`]), so sums across nodes are true
//! totals. A survey keeps its values by shard, so a node stops reporting a shard as soon as it
//! loses the leadership, however old the survey is.

pub(crate) mod budgets;
pub(crate) mod load;
pub(crate) mod requests;
mod survey;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::metric_types::Labels;
use boomerang_base::metrics::{OTHER, to_gauge};
use boomerang_cluster::PlacementControl;
use boomerang_cluster::health::shards_that_need_a_zone;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, InstantMs, NamespaceId};
use boomerang_raft::Group;
use boomerang_wire::proto::raft_group::State;
use survey::{ShardSurvey, Survey, SystemSurvey};
use tokio::time::{Instant, timeout};

use crate::Service;
use crate::admin::cluster::LIVENESS_TIMEOUT;
use crate::admin::{alarms, cluster};
use crate::node::Node;
use crate::quotas::Quotas;

/// The pause after a survey is [`SURVEY_PAUSE_FACTOR`] times its duration, within these bounds.
const SURVEY_PAUSE_MIN: Duration = Duration::from_secs(5);
const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(60);
const SURVEY_PAUSE_FACTOR: u32 = 20;
/// How long a scrape waits for the survey that it started.
const SURVEY_WAIT: Duration = Duration::from_secs(1);
/// A task is overdue if it has not been sent this long after its due time.
const OVERDUE_AFTER_MS: u64 = 1_000;
/// In the order of [`boomerang_core::JobState`].
const JOB_STATES: [&str; 5] = ["waiting", "running", "succeeded", "failed", "cancelled"];

/// Schedules surveys of the store, and keeps the last result.
#[derive(Default)]
pub(crate) struct Surveyor {
    /// The earliest start of the next survey. Locked during a survey, so that a hung disk blocks
    /// only one thread.
    next_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    last: Mutex<Arc<Survey>>,
}

impl Surveyor {
    /// Starts a survey unless one is running or has just finished. Waits for it up to
    /// [`SURVEY_WAIT`].
    pub async fn survey_if_due(self: Arc<Self>, node: Arc<Node>, quotas: Arc<Quotas>) {
        let Ok(mut next_at) = self.next_at.clone().try_lock_owned() else { return };
        let started = Instant::now();
        if next_at.is_some_and(|next_at| started < next_at) {
            return;
        }
        let running = tokio::spawn(async move {
            if let Some(survey) = take_survey(&node, &quotas).await {
                *self.last.lock() = Arc::new(survey);
            }
            let pause = started.elapsed() * SURVEY_PAUSE_FACTOR;
            *next_at = Some(Instant::now() + pause.clamp(SURVEY_PAUSE_MIN, SURVEY_PAUSE_MAX));
        });
        let _ = timeout(SURVEY_WAIT, running).await;
    }
}

/// Returns `None` on a storage error, which shows in the age of the last survey.
async fn take_survey(node: &Arc<Node>, quotas: &Quotas) -> Option<Survey> {
    let reader = node.clone();
    let read = blocking::spawn(move || {
        // RocksDB takes a lock for these two, which it may hold while the disk hangs.
        reader.metrics.cache_bytes.set(to_gauge(reader.store.cache_bytes()));
        reader.metrics.memtable_bytes.set(to_gauge(reader.store.memtable_bytes()));
        survey::read(&reader)
    });
    let mut survey = match read.await.ok()? {
        Ok(survey) => survey,
        Err(error) => {
            tracing::warn!(%error, "cannot read the store for metrics");
            return None;
        }
    };
    if reported_shards(node).contains(&GroupId::SYSTEM) {
        survey.system.quota_ratios = survey::quota_ratios(node, quotas).await;
    }
    Some(survey)
}

fn is_up(node: &Node, node_id: u64) -> bool {
    node.cluster.status(node_id).is_some_and(|peer| peer.received_at.elapsed() <= LIVENESS_TIMEOUT)
}

/// The shards whose data this node reports, in ascending order. These are the shards that it leads.
/// A leader keeps reporting without a lease, as when the disks hang, unless the nodes that it
/// cannot reach could have elected another leader.
fn reported_shards(node: &Node) -> Vec<GroupId> {
    let is_reported = |group: &Group| {
        group.leads(Duration::ZERO).is_some()
            || (group.holds_term() && !group.others_form_quorum(|_, peer| !is_up(node, peer)))
    };
    let groups = node.cluster.groups().all().into_iter();
    let mut reported: Vec<GroupId> = groups.filter(is_reported).map(|group| group.id).collect();
    reported.sort_unstable();
    reported
}

/// Sets the gauges without reading the store. At most `names_max` namespaces and as many queues get
/// their own series.
pub(crate) fn refresh(service: &Service, surveyor: &Surveyor, names_max: usize) {
    let node: &Node = &service.node;
    let metrics = &node.metrics;
    set_cluster_gauges(service);

    let reported = reported_shards(node);
    let mut pending = 0_u64;
    let mut dead_letters = 0_u64;
    let mut active_runs = 0_u64;
    let mut parked = 0_u64;
    for meta in reported.iter().filter_map(|group| node.cluster.leader_state().meta(*group)) {
        parked += meta.parked;
        pending += meta.pending;
        dead_letters += meta.dead_letters;
        active_runs += meta.active_runs;
    }
    metrics.tasks_parked.set(to_gauge(parked));
    metrics.tasks_pending.set(to_gauge(pending));
    metrics.dead_letters.set(to_gauge(dead_letters));
    metrics.workflow_runs_active.set(to_gauge(active_runs));

    let survey = Arc::clone(&surveyor.last.lock());
    let now_ms = node.clock.now_ms();
    if survey.taken_ms > 0 {
        metrics.store_metrics_age_seconds.set(seconds_between(survey.taken_ms, now_ms));
    }
    // A stalled node delivers nothing, and may be unable to finish another survey.
    let at_ms = if node.cluster.progress().stall.is_some() { now_ms } else { survey.taken_ms };
    let mut shards: Vec<&ShardSurvey> = survey.shards.iter().collect();
    shards.retain(|shard| reported.binary_search(&shard.group).is_ok());
    let (overdue, oldest_seconds) = count_overdue(&shards, at_ms);
    metrics.tasks_overdue.set(to_gauge(overdue));
    metrics.oldest_overdue_task_age_seconds.set(oldest_seconds);
    let copies = shards.iter().flat_map(|shard| &shard.usage).map(|usage| usage.pending_copies);
    metrics.dead_letter_copies_pending.set(to_gauge(copies.sum::<u64>()));
    set_namespace_gauges(node, &survey, &shards, names_max);
    set_queue_gauges(node, &survey, &shards, at_ms, names_max);

    let system =
        if reported.contains(&GroupId::SYSTEM) { survey.system } else { SystemSurvey::default() };
    let states = ["active", "draining", "dead"].map(|state| label("state", state));
    metrics.workers.replace(states.into_iter().zip(system.workers.map(to_gauge)));
    metrics.worker_slots.set(to_gauge(system.worker_slots));
    let resources = ["tasks", "payload_bytes", "dead_letters"].map(|name| label("resource", name));
    metrics.quota_usage_ratio.replace(resources.into_iter().zip(system.quota_ratios));
}

fn label(name: &'static str, value: impl ToString) -> Labels {
    vec![(name, value.to_string())]
}

/// Returns 0 if `from_ms` is the later time.
fn seconds_between(from_ms: InstantMs, until_ms: InstantMs) -> f64 {
    until_ms.saturating_sub(from_ms) as f64 / 1e3
}

/// Returns the number of overdue tasks, and the age of the oldest in seconds.
fn count_overdue(shards: &[&ShardSurvey], at_ms: InstantMs) -> (usize, f64) {
    let mut count = 0;
    let mut oldest_ms = at_ms;
    for due_times in shards.iter().map(|shard| &shard.unsent_due_ms) {
        let overdue = due_times.partition_point(|due_ms| *due_ms + OVERDUE_AFTER_MS < at_ms);
        if overdue > 0 {
            count += overdue;
            oldest_ms = oldest_ms.min(due_times[0]);
        }
    }
    (count, seconds_between(oldest_ms, at_ms))
}

/// Keeps the `names_max` entries with the highest `rank`, and merges the rest into one entry named
/// `other`.
fn limit_names<N, V: Default>(
    mut entries: Vec<(N, V)>,
    names_max: usize,
    other: N,
    rank: impl Fn(&V) -> u64,
    merge: impl Fn(&mut V, &V),
) -> Vec<(N, V)> {
    if entries.len() > names_max {
        entries.sort_by_key(|(_, value)| Reverse(rank(value)));
        let mut merged = V::default();
        for (_, value) in entries.split_off(names_max) {
            merge(&mut merged, &value);
        }
        entries.push((other, merged));
    }
    entries
}

#[derive(Default)]
struct NamespaceTotals {
    tasks: u64,
    dead_letters: u64,
    bytes: u64,
}

fn set_namespace_gauges(node: &Node, survey: &Survey, shards: &[&ShardSurvey], names_max: usize) {
    let mut namespaces: Vec<(&str, NamespaceTotals)> = Vec::new();
    for (index, (_, name)) in survey.namespaces.iter().enumerate() {
        let tasks = shards.iter().map(|shard| shard.usage[index].tasks).sum();
        let dead_letters = shards.iter().map(|shard| shard.usage[index].dead_letters).sum();
        let usages = shards.iter().map(|shard| shard.usage[index]);
        let bytes = usages.map(|usage| usage.bytes_without_history() + usage.history_bytes).sum();
        namespaces.push((name.as_str(), NamespaceTotals { tasks, dead_letters, bytes }));
    }
    // Every task and dead letter counts some bytes, so a large backlog also ranks high.
    let rank = |totals: &NamespaceTotals| totals.bytes;
    let merge = |totals: &mut NamespaceTotals, more: &NamespaceTotals| {
        totals.tasks += more.tasks;
        totals.dead_letters += more.dead_letters;
        totals.bytes += more.bytes;
    };
    let mut tasks = Vec::new();
    let mut dead_letters = Vec::new();
    let mut bytes = Vec::new();
    for (name, totals) in limit_names(namespaces, names_max, OTHER, rank, merge) {
        tasks.push((label("namespace", name), to_gauge(totals.tasks)));
        dead_letters.push((label("namespace", name), to_gauge(totals.dead_letters)));
        bytes.push((label("namespace", name), to_gauge(totals.bytes)));
    }
    node.metrics.namespace_tasks.replace(tasks);
    node.metrics.namespace_dead_letters.replace(dead_letters);
    node.metrics.namespace_stored_bytes.replace(bytes);
}

#[derive(Default)]
struct QueueTotals {
    jobs: [u64; 5],
    oldest_ready_seconds: f64,
    missing_handlers: usize,
    /// 1 for the queue with the most unfinished jobs in its namespace.
    position: u64,
}

impl QueueTotals {
    fn merge(&mut self, more: &Self) {
        for (total, count) in self.jobs.iter_mut().zip(more.jobs) {
            *total += count;
        }
        self.oldest_ready_seconds = self.oldest_ready_seconds.max(more.oldest_ready_seconds);
        self.missing_handlers = self.missing_handlers.max(more.missing_handlers);
    }
}

fn set_queue_gauges(
    node: &Node,
    survey: &Survey,
    shards: &[&ShardSurvey],
    at_ms: InstantMs,
    names_max: usize,
) {
    let names: HashMap<NamespaceId, &str> =
        survey.namespaces.iter().map(|(id, name)| (*id, name.as_str())).collect();
    let mut queues: BTreeMap<(&str, &str), QueueTotals> = BTreeMap::new();
    for partition in shards.iter().flat_map(|shard| &shard.partitions) {
        // This node's replica of the system shard may not have a new namespace yet.
        let Some(namespace) = names.get(&partition.namespace).copied() else { continue };
        let oldest_ready_seconds =
            seconds_between(partition.first_ready_ms.unwrap_or(at_ms), at_ms);
        let totals = queues.entry((namespace, partition.queue.as_str())).or_default();
        totals.merge(&QueueTotals {
            jobs: partition.jobs,
            oldest_ready_seconds,
            missing_handlers: partition.missing_handlers,
            position: 0,
        });
    }
    let mut queues: Vec<((&str, &str), QueueTotals)> = queues.into_iter().collect();
    queues.sort_by_key(|(_, totals)| {
        let [waiting, running, ..] = totals.jobs;
        Reverse(waiting + running)
    });
    // Namespaces take turns, so that one with many queues cannot use up the names.
    let mut counts: HashMap<&str, u64> = HashMap::new();
    for ((namespace, _), totals) in &mut queues {
        totals.position = *counts.entry(*namespace).and_modify(|count| *count += 1).or_insert(1);
    }
    let rank = |totals: &QueueTotals| u64::MAX - totals.position;
    let queues = limit_names(queues, names_max, (OTHER, OTHER), rank, QueueTotals::merge);
    let mut jobs = Vec::new();
    let mut ages = Vec::new();
    let mut missing_handlers = Vec::new();
    for ((namespace, queue), totals) in queues {
        let labels: Labels = vec![("namespace", namespace.to_owned()), ("queue", queue.to_owned())];
        for (state, count) in JOB_STATES.into_iter().zip(totals.jobs) {
            jobs.push(([labels.clone(), label("state", state)].concat(), to_gauge(count)));
        }
        missing_handlers.push((labels.clone(), to_gauge(totals.missing_handlers)));
        ages.push((labels, totals.oldest_ready_seconds));
    }
    node.metrics.queue_jobs.replace(jobs);
    node.metrics.queue_oldest_ready_job_age_seconds.replace(ages);
    node.metrics.queue_missing_handlers.replace(missing_handlers);
}

/// Sets this node's view of the shards, its peers and etcd.
fn set_cluster_gauges(service: &Service) {
    let node: &Node = &service.node;
    let metrics = &node.metrics;
    let own_id = node.cluster.node_id();
    let groups = cluster::groups(service).groups;
    let count = |state: State| groups.iter().filter(|group| group.state() == state).count();
    // Add the system shard.
    metrics.shards.set(to_gauge(node.router.all_shards().count() + 1));
    // The first count includes shards whose leader is reachable but has lost its lease.
    let leaderless = count(State::NoLeader).max(alarms::leaderless_shards(node));
    metrics.shards_leaderless.set(to_gauge(leaderless));
    metrics.shards_under_replicated.set(to_gauge(count(State::UnderReplicated)));
    metrics.shards_quorum_lost.set(to_gauge(alarms::shards_without_quorum(&groups)));
    let needed_zones = shards_that_need_a_zone(&node.cluster.nodes(), &node.cluster.table());
    metrics.zones_needed_for_quorum.set(to_gauge(needed_zones.len()));
    metrics.shards_diverged.set(to_gauge(node.cluster.comparisons().differences().len()));
    let stopped = node.cluster.groups().all().into_iter().filter(|group| group.failure().is_some());
    metrics.replicas_stopped.set(to_gauge(stopped.count()));

    let mut lag_by_peer: BTreeMap<u64, u64> = BTreeMap::new();
    for group in groups.iter().filter(|group| group.leader_node == own_id) {
        let last_index = node
            .cluster
            .groups()
            .get(GroupId(group.group as u16))
            .map_or(0, |own| own.last_index());
        for replica in group.replicas.iter().filter(|replica| replica.node_id != own_id) {
            let lag = lag_by_peer.entry(replica.node_id).or_default();
            // A replica that has not responded in this term may lack the whole log.
            *lag = (*lag).max(replica.lag.unwrap_or(last_index));
        }
    }
    let lags = lag_by_peer.into_iter().map(|(peer, lag)| (label("peer", peer), to_gauge(lag)));
    metrics.replication_lag_entries.replace(lags);

    let mut up = Vec::new();
    let mut offsets = Vec::new();
    for peer in cluster::nodes(service).nodes {
        let is_drained = peer.draining && peer.replicas == 0;
        if peer.node_id == own_id || is_drained {
            continue;
        }
        let is_up = peer.reachable && !service.node.cluster.network().is_unreachable(peer.node_id);
        up.push((label("peer", peer.node_id), i64::from(is_up)));
        if peer.reachable {
            offsets.push((label("peer", peer.node_id), peer.clock_ahead_us as f64 / 1e6));
        }
    }
    metrics.peer_up.replace(up);
    metrics.peer_clock_offset_seconds.replace(offsets);
    if let PlacementControl::Etcd(etcd) = &service.control {
        metrics.etcd_up.replace([(Labels::new(), i64::from(etcd.is_reachable()))]);
        metrics.controller_missing.set(i64::from(etcd.controller_problem().is_some()));
        metrics.nodes_missing.set(to_gauge(etcd.missing_nodes()));
    }
}
