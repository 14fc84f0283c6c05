//! One task for each partition that this node leads and that workers poll: it keeps their polls until there is something for them.
//!
//! It goes in rounds: hear what was applied, choose jobs for all polls that wait, propose their claims together, answer. Whenever it
//! cannot be sure of what it has in memory it ends, and the next poll starts another, which reads the state anew.
//!
//! A poll without slots is a *peek*: it is woken when it could claim something. Many peeks have nobody behind them any more, so one
//! is woken first, and twice as many each time that the jobs are still there a moment later.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{Hash, Place, WorkKey, WorkPrefix};
use boomerang_schema::rows::jobs::{LaneRow, OutputRow, Report};
use boomerang_shard::jobs::{ClaimJobs, Finish, Lease, PartitionNews, WorkReply, WorkRequest};
use boomerang_task::{GroupId, Owner, Partition, Resources, TaskId};
use boomerang_wire::proto;
use boomerang_wire::proto::{PartitionResponse, partition_request, worker};
use boomerang_wire::routing::Access;
use futures::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::queues::Queue;
use super::ready::{Ready, Source, Taker};
use super::state::{change, read, scan};
use super::workers::{self, resources_from};
use super::{WAIT_SLICE, millis, read};
use crate::auth::sessions::Session;
use crate::jobs::{JobService, JobTracker};
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_bytes;

/// A matcher that nobody has polled for so long ends.
const IDLE: Duration = Duration::from_secs(60);
/// Longest time between two rounds, and so until a lost lead is noticed.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time that the owner of a peek has to claim, before more are woken.
const PEEK_PAUSE: Duration = Duration::from_millis(3);
/// A reserved worker waits no longer, so that it soon says again how much it has free.
pub(super) const RESERVED_WAIT: Duration = Duration::from_millis(200);
/// Claims that a rate limit allows within this time may be made at once.
const RATE_BURST: Duration = Duration::from_millis(100);
/// With more lanes, a round may take long enough to hold up other tasks of its thread.
const MANY_LANES: usize = 1_000;
/// The error of a run whose worker never heard of it.
pub(super) const UNHEARD: &str = "the poll ended before the job was handed out";

pub(super) enum Message {
    News(PartitionNews),
    Poll(Box<Poll>),
}

pub(super) struct Poll {
    holder: Owner,
    taker: Taker,
    slots: usize,
    came: Instant,
    until: Instant,
    answer: oneshot::Sender<Result<PartitionResponse, Problem>>,
}

/// The partition that a matcher is for.
struct Home {
    node: Arc<Node>,
    tracker: Arc<JobTracker>,
    group: GroupId,
    partition: Partition,
    queue: Queue,
    number: u8,
}

struct Matcher {
    home: Home,
    ready: Ready,
    /// Oldest first.
    polls: VecDeque<Poll>,
    /// Enforces this partition's share of the queue's rate limit.
    claims: TokenBucket<Instant>,
    /// How many peeks are woken next, and from when on.
    next_peeks: (usize, Instant),
}

/// Claims jobs of a partition that this node leads, or peeks.
pub(crate) async fn claim(
    service: &Arc<JobService>,
    session: &Session,
    queue: Queue,
    (group, number): (GroupId, u8),
    asked: partition_request::Claim,
) -> Result<PartitionResponse, Problem> {
    let taker = Taker {
        worker: asked.worker_id.parse()?,
        free: resources_from(asked.free)?,
        capacity: resources_from(asked.capacity)?,
    };
    let (came, (answer, answered)) = (Instant::now(), oneshot::channel());
    let until = came + Duration::from_millis(asked.wait_ms).min(WAIT_SLICE);
    let poll = Poll { holder: session.caller.owner, taker, slots: asked.slots as usize, came, until, answer };
    let partition = queue.partition(number);
    {
        let mut matchers = service.tracker.matchers.lock();
        if matchers.get(&(group, partition)).is_none_or(mpsc::UnboundedSender::is_closed) {
            // It hears what is applied from now on, and reads the state afterwards, so it misses nothing.
            let (sender, messages) = mpsc::unbounded_channel();
            matchers.insert((group, partition), sender);
            let (node, tracker) = (service.node.clone(), service.tracker.clone());
            service.tracker.threads.spawn(run(Home { node, tracker, group, partition, queue, number }, messages));
        }
        let _ = matchers[&(group, partition)].send(Message::Poll(Box::new(poll)));
    }
    // A matcher that ends has claimed nothing for the polls that it leaves unanswered.
    answered.await.unwrap_or_else(|_| Err(service.node.router.not_leader(group)))
}

async fn run(home: Home, messages: mpsc::UnboundedReceiver<Message>) {
    let _alarm = home.node.cluster.groups().alarm("who matches polls and jobs");
    let queue = home.queue.name.clone();
    if let Err(problem) = serve(home, messages).await {
        tracing::debug!(%queue, why = problem.text, "a partition is no longer served");
    }
}

async fn serve(home: Home, mut messages: mpsc::UnboundedReceiver<Message>) -> Result<(), Problem> {
    let (node, group, started) = (home.node.clone(), home.group, Instant::now());
    node.still_owns(group, home.partition.slot)?;
    let mut changes = home.tracker.registry_changes(home.partition.namespace);
    changes.mark_changed();
    let ready = blocking::in_place(|| home.load())?;
    let claims = TokenBucket { full_at: started };
    let mut matcher = Matcher { home, ready, polls: VecDeque::new(), claims, next_peeks: (1, started) };
    let (mut heard, mut polled) = (Vec::new(), started);
    while polled.max(matcher.claims.full_at).elapsed() < IDLE {
        tokio::select! {
            biased;
            _ = changes.changed() => matcher.read_settings()?,
            _ = messages.recv_many(&mut heard, usize::MAX) => {}
            () = tokio::time::sleep_until(matcher.next_round()) => {}
        }
        for message in heard.drain(..) {
            match message {
                Message::News(news) => matcher.ready.hear(news, &matcher.home)?,
                Message::Poll(poll) => {
                    polled = poll.came;
                    matcher.polls.push_back(*poll);
                }
            }
        }
        if messages.is_closed() || !node.router.may_serve(group, Access::Read) {
            break;
        }
        if !matcher.polls.is_empty() && !changes.has_changed().unwrap_or(false) {
            matcher.round().await?;
        }
    }
    Ok(())
}

impl Matcher {
    fn read_settings(&mut self) -> Result<(), Problem> {
        let Home { node, queue, .. } = &mut self.home;
        *queue = Queue::existing(node, queue.namespace, &queue.name)?;
        self.claims.full_at = self.claims.full_at.min(Instant::now() + self.rate().interval);
        Ok(())
    }

    fn rate(&self) -> Rate {
        let settings = &self.home.queue.settings;
        let period = Duration::from_millis(settings.rate_period_ms * u64::from(settings.partitions));
        Rate { interval: period.checked_div(settings.rate_limit).unwrap_or_default(), tolerance: RATE_BURST }
    }

    fn may_claim(&self, now: Instant) -> bool {
        self.ready.has_any() && !self.home.queue.settings.paused && self.claims.wait(self.rate(), now).is_none()
    }

    fn next_round(&self) -> Instant {
        let now = Instant::now();
        let Some(timeout) = self.polls.iter().map(|poll| poll.until).min() else { return now + LOOK_EVERY };
        let due = self.ready.next_due().map(|due_ms| now + self.home.node.clock.until(due_ms).min(LOOK_EVERY));
        let rate = Some(self.claims.full_at).filter(|at| *at > now);
        let peeks = Some(self.next_peeks.1).filter(|_| self.next_peeks.0 > 1);
        [due, rate, peeks].into_iter().flatten().fold(timeout.min(now + LOOK_EVERY), Instant::min)
    }

    async fn round(&mut self) -> Result<(), Problem> {
        self.ready.begin(self.home.node.clock.now_ms(), self.home.queue.settings.concurrency_per_key);
        let chosen =
            if self.ready.lanes() > MANY_LANES { blocking::in_place(|| self.choose())? } else { self.choose()? };
        if chosen.is_empty() {
            return Ok(());
        }
        // The work of a job stays the same until the job has ended.
        let ids = chosen.iter().flat_map(|(_, jobs)| jobs).copied();
        let mut works = read::work_of(&self.home.node, self.home.group, ids)?.into_iter();
        let claims = chosen.into_iter().map(|(poll, jobs)| {
            let jobs = jobs.into_iter().zip(&mut works).filter_map(|(id, work)| Some((id, work?))).collect();
            let reserved = self.ready.is_reserved(&poll.taker.worker);
            self.home.claim(poll, jobs, reserved)
        });
        join_all(claims).await.into_iter().collect()
    }

    /// The polls that get jobs, with those jobs. Answers those that get none and wait no longer.
    fn choose(&mut self) -> Result<Vec<(Poll, Vec<TaskId>)>, StoreError> {
        let (now, mut chosen) = (Instant::now(), Vec::new());
        self.polls.retain(|poll| !poll.answer.is_closed());
        // Workers are often alike: what does not fit one need not be looked through for the next.
        let mut unfit = HashSet::new();
        let mut at = 0;
        while at < self.polls.len() && self.may_claim(now) {
            let jobs = self.jobs_for(at, now, &mut unfit)?;
            match jobs.is_empty() {
                true => at += 1,
                false => chosen.extend(self.polls.remove(at).map(|poll| (poll, jobs))),
            }
        }
        self.wake_peeks(now, &mut unfit)?;
        for at in (0..self.polls.len()).rev() {
            let poll = &mut self.polls[at];
            let reserved = self.ready.is_reserved(&poll.taker.worker);
            if reserved {
                poll.until = poll.until.min(now + RESERVED_WAIT);
            }
            if poll.until <= now
                && let Some(poll) = self.polls.remove(at)
            {
                let _ = poll.answer.send(Ok(PartitionResponse { reserved, ..Default::default() }));
            }
        }
        Ok(chosen)
    }

    /// Whether there is a job for the poll at this position.
    fn has_job_for(&mut self, at: usize, unfit: &mut Unfit) -> Result<bool, StoreError> {
        let taker = &self.polls[at].taker;
        let kind = (taker.free.clone(), taker.capacity.clone());
        if unfit.contains(&kind) && !self.ready.is_reserved(&taker.worker) {
            return Ok(false);
        }
        let is_found = self.ready.find(taker, &self.home)?.is_some();
        if !is_found && !self.ready.is_reserved(&taker.worker) {
            unfit.insert(kind);
        }
        Ok(is_found)
    }

    fn jobs_for(&mut self, at: usize, now: Instant, unfit: &mut Unfit) -> Result<Vec<TaskId>, StoreError> {
        let mut jobs = Vec::new();
        if self.polls[at].slots == 0 || !self.has_job_for(at, unfit)? {
            return Ok(jobs);
        }
        // It may have been drained, or taken for dead, while it waited.
        let worker =
            workers::registered(&self.home.node.store, self.home.partition.namespace, &self.polls[at].taker.worker)?;
        if workers::state(worker.as_ref()) != worker::State::Active {
            return Ok(jobs);
        }
        let mut room = page_bytes(&self.home.node) as u64;
        while jobs.len() < self.polls[at].slots && self.may_claim(now) {
            let taker = &mut self.polls[at].taker;
            let found = self.ready.find(taker, &self.home)?;
            let Some((head, bytes)) = found.filter(|(_, bytes)| jobs.is_empty() || *bytes <= room) else { break };
            self.ready.take(head, taker, &self.home)?;
            self.claims.take(self.rate(), now);
            room = room.saturating_sub(bytes);
            jobs.push(head.0.id);
        }
        Ok(jobs)
    }

    fn wake_peeks(&mut self, now: Instant, unfit: &mut Unfit) -> Result<(), StoreError> {
        let ((count, from), mut woken) = (self.next_peeks, 0);
        if self.may_claim(now) && from > now {
            return Ok(());
        }
        // The newest are the most likely to have somebody behind them.
        for at in (0..self.polls.len()).rev() {
            if woken == count || !self.may_claim(now) {
                break;
            }
            if self.polls[at].slots == 0 && self.has_job_for(at, unfit)? {
                self.polls[at].until = now;
                woken += 1;
            }
        }
        self.next_peeks = if woken == 0 { (1, now) } else { (woken * 2, now + PEEK_PAUSE) };
        Ok(())
    }
}

/// Free resources and capacities for which this round has nothing.
type Unfit = HashSet<(Resources, Resources)>;

impl Home {
    fn load(&self) -> Result<Ready, StoreError> {
        let lanes =
            scan(&self.node.store, &Key::work_range(self.group, WorkPrefix::Lanes(self.partition)), usize::MAX)?;
        let lanes = lanes
            .into_iter()
            .filter_map(|(key, row)| if let WorkKey::Lane(_, id) = key { Some((id, row)) } else { None });
        Ready::load(lanes.collect(), self)
    }

    /// Claims jobs, and answers the poll. After an error nobody knows which of them still wait.
    async fn claim(&self, poll: Poll, jobs: Vec<(TaskId, proto::Work)>, reserved: bool) -> Result<(), Problem> {
        let leases = self.leases(&poll, jobs).await;
        let stored = leases.as_ref().map(drop).map_err(Problem::clone);
        let answer = leases.map(|leases| PartitionResponse { leases, reserved, ..Default::default() });
        if let Err(Ok(unheard)) = poll.answer.send(answer) {
            join_all(unheard.leases.into_iter().map(|lease| self.release(poll.holder, lease))).await;
        }
        stored
    }

    async fn leases(&self, poll: &Poll, works: Vec<(TaskId, proto::Work)>) -> Result<Vec<proto::Lease>, Problem> {
        let Self { node, group, partition, queue, number, .. } = self;
        // The entry is stamped after this moment, in whole milliseconds.
        let waited_ms = millis(poll.came.elapsed());
        let (worker, concurrency_per_key) = (poll.taker.worker.clone(), queue.settings.concurrency_per_key);
        let jobs = works.iter().map(|(id, _)| *id).collect();
        let claim = ClaimJobs { partition: *partition, holder: poll.holder, worker, concurrency_per_key, jobs };
        let WorkReply::Claimed(claimed) = change(node, *group, WorkRequest::Claim(claim)).await? else {
            unreachable!("a claim is answered with what it has got")
        };
        let (mut leases, mut works) = (Vec::with_capacity(claimed.len()), works.into_iter());
        for (id, job) in claimed {
            let (_, work) = works.find(|(asked, _)| *asked == id).expect("jobs are claimed in the order asked for");
            read::tell(node, id, &job);
            let job = proto::Job { work: Some(work), ..read::shown(id, job, &queue.name, *number) };
            leases.push(proto::Lease {
                token: job.runs[0].token.clone(),
                valid_for_ms: waited_ms + job.lease_ms - 1,
                job: Some(job),
            });
        }
        Ok(leases)
    }

    /// Hands back a job whose worker has gone meanwhile. If that fails, its lease runs out.
    async fn release(&self, holder: Owner, lease: proto::Lease) -> Result<WorkReply, Problem> {
        let lease =
            Lease { id: read::job_id(&lease.job.unwrap_or_default().job_id)?, token: lease.token.parse()?, holder };
        let error = UNHEARD.to_owned();
        let finish =
            Finish { report: Report::Release, delay_ms: None, exit_code: None, error, output: OutputRow::default() };
        change(&self.node, self.group, WorkRequest::Finish(lease, finish)).await
    }
}

impl Source for Home {
    fn lane(&self, lane: Hash) -> Result<Option<LaneRow>, StoreError> {
        read(&self.node.store, self.group, &WorkKey::Lane(self.partition, lane))
    }

    fn waiting(&self, lane: Hash, from: Place, limit: usize) -> Result<Vec<(Place, u64)>, StoreError> {
        let (_, until) = Key::work_range(self.group, WorkPrefix::Waiting(self.partition, lane));
        let rows = scan(
            &self.node.store,
            &(Key::work(self.group, &WorkKey::Waiting(self.partition, lane, from)), until),
            limit,
        )?;
        Ok(rows
            .into_iter()
            .filter_map(|(key, bytes)| if let WorkKey::Waiting(.., place) = key { Some((place, bytes)) } else { None })
            .collect())
    }

    fn running(&self, key: Hash) -> Result<u64, StoreError> {
        Ok(read(&self.node.store, self.group, &WorkKey::Count(self.partition, key))?.unwrap_or(0))
    }
}
