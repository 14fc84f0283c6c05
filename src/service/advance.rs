//! Advances the virtual clock of `boomerang dev --virtual-clock`.
//!
//! An advance stops the clock and repeats two steps: it waits until the node is *idle*, and then
//! jumps to the next due time. The node is idle if everything that is due has finished, or can
//! continue only at a later time or after a client's request.
//!
//! Idleness is read from the store. A task stays in the due-time index until its outcome is
//! applied, and the same log entry schedules whatever follows. So there is no moment at which work
//! is in flight but invisible. A [`Survey`] reads many rows, and counts only if no shard has
//! applied an entry in the meantime.

use std::collections::BTreeSet;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::virtual_clock::VIRTUAL_MS_MAX;
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_core::{GroupId, InstantMs, JobState, NamespaceId, Partition, QueueName, Resources};
use boomerang_dispatch::limits::{DestinationLimits, read_destination};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::DeadlineKind;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::{BulkRow, WaitState};
use boomerang_schema::table;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::worker::State as WorkerState;
use tokio::time::{Instant, sleep};

use crate::Service;
use crate::bulk::{self, runner};
use crate::grants::GrantService;
use crate::jobs::queues::Queue;
use crate::jobs::ready::Handlers;
use crate::jobs::waiting::{LaneHead, held_back, visit_lane_heads};
use crate::jobs::{millis, millis_rounded_up, workers};
use crate::node::Node;
use crate::node::virtual_time::VirtualTime;
use crate::problem::Problem;

/// Bounds of the pause between surveys. The pause grows with the time spent on one due time.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(20);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);
const PAGE_ROWS: usize = 64;

/// Where an advance ends.
#[derive(Debug, Clone, Copy)]
pub enum AdvanceTarget {
    /// This many milliseconds after the current time.
    By(u64),
    To(InstantMs),
}

impl AdvanceTarget {
    fn resolve(self, now_ms: InstantMs) -> Result<InstantMs, Problem> {
        let (field, target_ms) = match self {
            Self::By(ms) => ("by", now_ms.saturating_add(ms)),
            Self::To(at_ms) => ("to", at_ms),
        };
        if target_ms < now_ms {
            let now = format_instant(now_ms);
            return Err(Problem::invalid(
                field,
                format!("is before the current time, {now}; the clock cannot go back"),
            ));
        }
        if target_ms > VIRTUAL_MS_MAX {
            let limit = format_instant(VIRTUAL_MS_MAX);
            return Err(Problem::invalid(field, format!("the clock cannot go beyond {limit}")));
        }
        Ok(target_ms)
    }
}

impl Service {
    pub fn has_virtual_clock(&self) -> bool {
        self.node.virtual_time.is_some()
    }

    /// Advances the virtual clock, and returns the new time once the node is idle. Fails if that
    /// takes longer than `timeout` in real time.
    ///
    /// After an error, or if the future is dropped, the clock runs on from the time that it has
    /// reached.
    pub async fn advance_clock(
        &self,
        target: AdvanceTarget,
        timeout: Duration,
    ) -> Result<InstantMs, Problem> {
        let node = &*self.node;
        let (Some(clock), Some(virtual_time)) = (node.clock.as_virtual(), &node.virtual_time)
        else {
            return Err(Problem::new(Code::NotFound, "this node has no virtual clock"));
        };
        // Waiting for the other advance would deadlock if it waits for this caller.
        let clock = clock.stop().ok_or_else(|| {
            Problem::new(Code::Conflict, "another advance is in progress; wait until it returns")
        })?;
        let target_ms = target.resolve(clock.now_ms())?;
        let started = Instant::now();
        let mut jumps = 0_u64;
        let mut jumped_at = started;
        let mut logged_at = started;
        loop {
            let now_ms = clock.now_ms();
            let survey = Survey {
                node,
                virtual_time,
                grants: &self.grants,
                now_ms,
                next_ms: target_ms,
                waiting_for: None,
                needs_tick: false,
            };
            let Survey { next_ms, waiting_for, needs_tick, .. } =
                blocking::in_place(|| survey.run())?;
            let waiting_for = match waiting_for {
                Some(waiting_for) => waiting_for,
                None if now_ms >= target_ms && !needs_tick => return Ok(now_ms),
                None => {
                    let next_ms = if needs_tick { now_ms + 1 } else { next_ms };
                    clock.jump_to(next_ms).map_err(|error| {
                        Problem::new(Code::Failed, format!("cannot store the clock: {error}"))
                    })?;
                    node.cluster.leader_state().clock_jumped();
                    self.tracker.wake_matchers();
                    jumps += 1;
                    jumped_at = Instant::now();
                    "the work that is due at that time".to_owned()
                }
            };
            if started.elapsed() >= timeout {
                let now = format_instant(clock.now_ms());
                let target = format_instant(target_ms);
                let text = format!(
                    "the advance to {target} timed out after {}. The clock reached {now} in \
                     {jumps} steps, and had waited {} there for {waiting_for}. Finish or cancel \
                     that work, advance less far, or raise `timeout`",
                    format_duration(millis(timeout)),
                    format_duration(millis(jumped_at.elapsed())),
                );
                return Err(Problem::new(Code::Conflict, text));
            }
            if logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                logged_at = Instant::now();
                let now = format_instant(clock.now_ms());
                tracing::info!(%now, steps = jumps, %waiting_for, "advancing the clock");
            }
            sleep((jumped_at.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }
}

/// One pass over the node's work, while the clock is stopped at `now_ms`.
struct Survey<'a> {
    node: &'a Node,
    virtual_time: &'a VirtualTime,
    grants: &'a GrantService,
    now_ms: InstantMs,
    /// The next due time, or the target of the advance if that is earlier. Valid only if the node
    /// is idle.
    next_ms: InstantMs,
    /// Describes the first unfinished work that was found. `None` if the node is idle.
    waiting_for: Option<String>,
    /// Unparking makes a task due at least a millisecond after its original due time. If that is
    /// now, the clock must move by a millisecond, even beyond the target.
    needs_tick: bool,
}

impl Survey<'_> {
    fn run(mut self) -> Result<Self, Problem> {
        let before = self.version()?;
        self.check_bulk_changes()?;
        for group in self.node.router.shards_with_slots() {
            self.check_jobs(group)?;
            self.check_tasks(group)?;
            self.check_calendar(group)?;
        }
        if self.version()? != before {
            self.wait_for(|| "clients to stop writing".to_owned());
        }
        Ok(self)
    }

    /// A number that grows when any shard applies an entry or a worker arrives.
    fn version(&self) -> Result<u64, Problem> {
        let mut version = self.virtual_time.arrivals();
        for group in self.node.router.shards_with_slots().into_iter().chain([GroupId::SYSTEM]) {
            let applied = Key::applied(group).read(&self.node.store)?;
            version += applied.map_or(0, |applied| applied.index);
        }
        Ok(version)
    }

    fn wait_for(&mut self, describe: impl FnOnce() -> String) {
        self.waiting_for.get_or_insert_with(describe);
    }

    /// Records work that can start at `at_ms`.
    fn add_due(&mut self, at_ms: InstantMs, describe: impl FnOnce() -> String) {
        if at_ms <= self.now_ms {
            self.wait_for(describe);
        } else {
            self.next_ms = self.next_ms.min(at_ms);
        }
    }

    /// Without this check, a jump would fire the tasks that a bulk change is about to cancel, and
    /// fail the change for taking too long.
    fn check_bulk_changes(&mut self) -> Result<(), Problem> {
        let mut after_key = None;
        loop {
            let (rows, next_key) = bulk::owners_page(self.node, after_key, |_| true)?;
            for (_, BulkRow(changes)) in rows {
                if let Some(change) = changes.iter().find(|change| change.is_running()) {
                    self.add_due(runner::next_turn_ms(change), || "a bulk change".to_owned());
                }
            }
            if next_key.is_none() {
                return Ok(());
            }
            after_key = next_key;
        }
    }

    /// Checks the shard's due tasks. They include schedules, and the steps and timers of workflow
    /// runs. A task that waits for a job or run is skipped, because that job or run is checked
    /// separately, and has a notification task once it has ended.
    fn check_tasks(&mut self, group: GroupId) -> Result<(), Problem> {
        let node = self.node;
        let start_ms = node.shard_meta(group)?.due_index_start.due_ms;
        let mut range = table::DueIndex::range(group).at_least(start_ms);
        if let Some((key, ())) = table::ParkedExpiry::range(group).first(&node.store)? {
            self.add_due(key.expires_ms, || format!("task {} to expire", key.id));
        }
        let mut destinations = BTreeSet::new();
        while self.waiting_for.is_none() && !range.is_empty() {
            for (table::DueIndex { due_ms, id }, _) in range.scan(&node.store, PAGE_ROWS)? {
                // Also examine the tasks of the next millisecond, for `needs_tick`.
                if due_ms > self.now_ms + 1 {
                    self.next_ms = self.next_ms.min(due_ms);
                    return Ok(());
                }
                let Some((task, cursor)) = boomerang_shard::read_task(&node.store, group, id)?
                else {
                    continue;
                };
                if due_ms > self.now_ms {
                    self.next_ms = self.next_ms.min(due_ms);
                    self.needs_tick |= cursor.is_unparked();
                } else if let WaitState::Parked(name) = cursor.wait.clone() {
                    let destination = DestinationId { namespace: task.owner.namespace, name };
                    if destinations.insert(destination.clone()) {
                        self.check_destination(&destination, due_ms)?;
                    }
                } else if !cursor.waits_on_order && cursor.awaited_child().is_none() {
                    self.wait_for(|| format!("attempt {} of task {id}", cursor.attempt));
                }
            }
        }
        Ok(())
    }

    /// Checks a destination whose first parked task was due at `due_ms`.
    fn check_destination(
        &mut self,
        destination: &DestinationId,
        due_ms: InstantMs,
    ) -> Result<(), Problem> {
        let row = read_destination(&self.node.store, destination)?;
        let limits = row.as_ref().map(DestinationLimits::of).unwrap_or_default();
        if limits.paused {
            return Ok(());
        }
        if due_ms == self.now_ms {
            self.needs_tick = true;
            return Ok(());
        }
        let wait = limits
            .interval
            .map_or(Duration::ZERO, |interval| self.grants.time_until_token(destination, interval));
        self.add_due(self.now_ms + millis_rounded_up(wait), || {
            format!("the tasks of destination '{}'", destination.name)
        });
        Ok(())
    }

    /// After a date list or time zone has changed, stored due times are outdated until the shard's
    /// leader has reviewed them.
    fn check_calendar(&mut self, group: GroupId) -> Result<(), Problem> {
        let revision = self.node.proposer.calendar().version()?.revision;
        let review = Key::review(group).read(&self.node.store)?;
        let is_reviewed = review.is_some_and(|row| row.revision >= revision && row.is_done);
        if revision > 0 && !is_reviewed {
            self.wait_for(|| "schedules to adopt a changed date list or time zone".to_owned());
        }
        Ok(())
    }

    fn check_jobs(&mut self, group: GroupId) -> Result<(), Problem> {
        for (kind, event) in [(DeadlineKind::Expiry, "expire"), (DeadlineKind::Cleanup, "clean up")]
        {
            let deadlines = table::JobDeadline::range(group).kind(kind);
            if let Some((key, ())) = deadlines.first(&self.node.store)? {
                self.add_due(key.at_ms, || format!("job {} to {event}", key.id));
            }
        }
        let partitions = table::QueuePartition::range(group).all_rows(&self.node.store)?;
        for (table::QueuePartition { partition }, row) in partitions {
            if row.counts[JobState::Running as usize] > 0 {
                self.check_running_jobs(group, partition, &row.queue)?;
            } else if row.counts[JobState::Waiting as usize] > 0 {
                self.check_waiting_jobs(group, partition, &row.queue)?;
            }
        }
        Ok(())
    }

    /// The clock never jumps while a job runs, because the job would lose its lease.
    fn check_running_jobs(
        &mut self,
        group: GroupId,
        partition: Partition,
        queue: &QueueName,
    ) -> Result<(), Problem> {
        let node = self.node;
        let mut range =
            table::JobByState::range(group).partition(partition).state(JobState::Running);
        for (table::JobByState { id, .. }, ()) in range.scan(&node.store, PAGE_ROWS)? {
            let job = Key::job(group, id).read(&node.store)?;
            let Some(attempt) = job.as_ref().and_then(JobRow::running) else { continue };
            self.virtual_time.record_running(partition.namespace, &attempt.worker);
            self.wait_for(|| {
                format!("worker '{}' to finish job {id} of queue '{queue}'", attempt.worker)
            });
        }
        Ok(())
    }

    /// Checks the first job of each lane that a worker can serve.
    fn check_waiting_jobs(
        &mut self,
        group: GroupId,
        partition: Partition,
        queue: &QueueName,
    ) -> Result<(), Problem> {
        let node = self.node;
        let Some(queue) = Queue::find(node, partition.namespace, queue)? else { return Ok(()) };
        let offers = self.worker_offers(partition.namespace, &queue.name)?;
        if queue.settings.paused || offers.is_empty() {
            return Ok(());
        }
        visit_lane_heads(
            node,
            group,
            partition,
            usize::MAX,
            |LaneHead { spec, position, job }| {
                let suits = |(resources, handlers): &(Resources, Handlers)| {
                    spec.resources.fit_into(resources) && handlers.accepts(job.handler)
                };
                if offers.iter().any(suits) {
                    let cause = held_back(node, group, partition, &queue, spec.flow)?;
                    // Without a time, the job waits for a client or for another job.
                    if cause.as_ref().is_none_or(|cause| cause.until_ms > 0) {
                        let at_ms = position.due_ms.max(cause.map_or(0, |cause| cause.until_ms));
                        self.add_due(at_ms, || {
                            format!(
                                "a worker of queue '{}' to claim job {}",
                                queue.name, position.id
                            )
                        });
                    }
                }
                // Only the jobs that are due before the returned time still matter.
                Ok(if self.waiting_for.is_some() { 0 } else { self.next_ms })
            },
        )?;
        Ok(())
    }

    /// The resources and handlers of each active worker that has registered for the queue or polls
    /// it.
    fn worker_offers(
        &self,
        namespace: NamespaceId,
        queue: &QueueName,
    ) -> Result<Vec<(Resources, Handlers)>, Problem> {
        let store = &self.node.store;
        let mut offers = Vec::new();
        for (id, free) in self.virtual_time.pollers(namespace, queue) {
            let worker = workers::read_worker(store, namespace, &id)?;
            if workers::state(worker.as_ref()) == WorkerState::Active {
                let profile = worker.map(|worker| worker.profile).unwrap_or_default();
                let handlers = Handlers::new(&profile.handlers);
                offers.extend([(free, handlers.clone()), (profile.capacity, handlers)]);
            }
        }
        for (_, worker) in table::Worker::range().namespace(namespace).all_rows(store)? {
            if workers::state(Some(&worker)) == WorkerState::Active
                && worker.profile.queues.contains(queue)
            {
                offers.push((worker.profile.capacity, Handlers::new(&worker.profile.handlers)));
            }
        }
        Ok(offers)
    }
}
