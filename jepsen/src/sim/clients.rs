//! Simulated clients. Each is one process in the history, and sends one request at a time.
//!
//! The clients bypass the service layer. Writes go directly to a node's proposer, which batches
//! commands into Raft log entries. Reads go directly to the store of any node whose router reports
//! that it may serve them. A request that was definitely not executed is retried, possibly on
//! another node. One that may have been executed is recorded as unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{
    AccessScope, Backoff, Callback, ClientId, ClientNumber, GroupId, IdempotencyHash, ItemId,
    Missed, NamespaceId, Owner, Policy, Protocol, Recurrence, Retry, Slot, SlotSet,
};
use boomerang_dispatch::propose::{Proposal, ProposeError};
use boomerang_schema::StoreError;
use boomerang_schema::rows::{RequestHash, TaskKind, TaskRow};
use boomerang_schema::table;
use boomerang_shard::{Change, Reply};
use boomerang_wire::routing::Access;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::node::Incarnation;
use super::world::{World, derive_rng};
use crate::history::{Call, CallResult, Completion, Due, EventType, Process, Registration, Token};
use crate::payload::Payload;

/// Approximate time to elect a new leader.
const ELECTION_MS: u64 = 1_000;
/// Delay between two operations of one client.
const PAUSE_MS: (u64, u64) = (20, 400);
/// One-way latency between a client and a node.
const LATENCY_MS: (u64, u64) = (1, 6);
/// Delay between retries, for example while there is no leader.
const RETRY_DELAY_MS: (u64, u64) = (20, 80);
const RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// A request with no response after this long has an unknown outcome.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Probability that a response is lost during the fault phase.
const RESPONSE_LOSS_RATE: f64 = 0.03;
/// How far in the future tasks are due.
const DUE_DELAY_MS: (u64, u64) = (0, 2_500);
const IDEMPOTENCY_TTL_MS: u64 = 3_600_000;
const RETRY_INTERVAL_MS: u64 = 150;
const RETRY_INTERVAL_MS_MAX: u64 = 600;
/// Maximum number of recurring tasks that one client has at a time.
const RECURRING_MAX: usize = 2;
/// How many times a stopping client tries to cancel each of its recurring tasks.
const CANCEL_TRIES_MAX: u32 = 50;
const WRITE_TO_LEADER_RATE: f64 = 0.8;
/// Probability that a read is sent to the last known leader. It is low because stale reads can only
/// be found on other nodes: former leaders that believe they still lead.
const READ_FROM_LEADER_RATE: f64 = 0.3;

/// A task that this client registered.
#[derive(Clone)]
struct OwnTask {
    payload: Payload,
    task_id: ItemId,
    /// The due time that the registration returned. Edits do not update it.
    due_ms: u64,
    recurring: bool,
    next_version: u32,
}

pub struct Client {
    world: Arc<World>,
    process: Process,
    name: ClientId,
    owner: Owner,
    rng: SmallRng,
    /// Number of tokens issued so far.
    tokens: u64,
    /// Number of idempotency keys used so far.
    keys: u64,
    tasks: Vec<OwnTask>,
    /// By maximum attempts and receiver name.
    policies: BTreeMap<(u32, &'static str), Arc<Policy>>,
}

impl Client {
    pub fn new(world: Arc<World>, process: Process) -> Self {
        let rng = derive_rng(world.seed, 100 + u64::from(process));
        Self {
            world,
            process,
            name: format!("client-{process}").parse().expect("a valid name"),
            owner: Owner { client: ClientNumber(process.into()), namespace: NamespaceId::DEFAULT },
            rng,
            tokens: 0,
            keys: 0,
            tasks: Vec::new(),
            policies: BTreeMap::new(),
        }
    }

    /// Sends requests until `stop` is cancelled, then cancels its recurring tasks, which might
    /// otherwise never finish.
    pub async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let pause = self.random_duration(PAUSE_MS);
            let _ = timeout(pause, stop.cancelled()).await;
            self.random_operation().await;
        }
        let recurring_tasks: Vec<OwnTask> =
            self.tasks.iter().filter(|task| task.recurring).cloned().collect();
        for task in recurring_tasks {
            for _ in 0..CANCEL_TRIES_MAX {
                if self.cancel(&task).await {
                    break;
                }
            }
        }
    }

    async fn random_operation(&mut self) {
        if let Some(task) = self.due_without_leader()
            && self.rng.random_bool(0.3)
        {
            self.cancel(&task).await;
            return;
        }
        match self.rng.random_range(0..100) {
            0..30 => self.one_shot("one-shot", 3, 0, false).await,
            30..36 => self.recurring().await,
            36..48 => self.idempotency().await,
            48..52 => {
                let rejections = if self.rng.random_bool(0.5) { u32::MAX } else { 1 };
                self.one_shot("dead-letters", 2, rejections, false).await;
            }
            52..62 => self.one_shot("fenced", 4, 0, true).await,
            62..66 => {
                if let Some(task) = self.recent_task() {
                    self.cancel(&task).await;
                }
            }
            // Cancel the task closest to its due time, where the cancellation races with dispatch.
            66..70 => {
                let now_ms = self.world.now_ms();
                if let Some(task) =
                    self.tasks.iter().min_by_key(|task| task.due_ms.abs_diff(now_ms)).cloned()
                {
                    self.cancel(&task).await;
                }
            }
            70..80 => self.edit().await,
            80..94 => {
                if let Some(task) = self.recent_task() {
                    self.get(&task).await;
                }
            }
            _ => self.list().await,
        }
    }

    /// Finds a task that just became due in a leaderless shard. Cancelling it tests a hard case,
    /// because the next leader cannot know whether the task was dispatched.
    fn due_without_leader(&self) -> Option<OwnTask> {
        let slots = self.world.slots();
        let now_ms = self.world.now_ms();
        let has_leader = |task: &OwnTask| {
            self.world.current_leader(slots.group_of(task.task_id.slot())).is_some()
        };
        let is_due = |task: &OwnTask| (task.due_ms..task.due_ms + ELECTION_MS).contains(&now_ms);
        self.tasks.iter().find(|task| is_due(task) && !has_leader(task)).cloned()
    }

    fn random_duration(&mut self, (min_ms, max_ms): (u64, u64)) -> Duration {
        Duration::from_millis(self.rng.random_range(min_ms..max_ms))
    }

    /// Returns a number that identifies one registration's payload among those of all clients.
    fn new_token(&mut self) -> Token {
        self.tokens += 1;
        u64::from(self.process) * 1_000_000 + self.tokens
    }

    /// Picks one of the latest tasks, because older ones have probably finished.
    fn recent_task(&mut self) -> Option<OwnTask> {
        let count = self.tasks.len().min(6);
        (count > 0)
            .then(|| self.tasks[self.tasks.len() - 1 - self.rng.random_range(0..count)].clone())
    }

    fn policy(&mut self, attempts: u32, receiver: &'static str) -> Arc<Policy> {
        let policy = self.policies.entry((attempts, receiver)).or_insert_with(|| {
            let callback =
                Callback::new(Protocol::Tcp, &format!("{receiver}:1")).expect("a valid endpoint");
            let retry = Retry {
                attempts_max: attempts,
                backoff: Backoff::Exponential,
                interval_ms: RETRY_INTERVAL_MS,
                interval_max_ms: RETRY_INTERVAL_MS_MAX,
                jitter_percent: 20,
            };
            Arc::new(Policy { callback, retry, dead_letter: None })
        });
        policy.clone()
    }

    fn due(&mut self) -> Due {
        let delay_ms = self.rng.random_range(DUE_DELAY_MS.0..DUE_DELAY_MS.1);
        if self.rng.random_bool(0.5) {
            Due::In(delay_ms)
        } else {
            Due::At(self.world.now_ms() + delay_ms)
        }
    }

    fn registration(&mut self, workload: &str, attempts: u32) -> Registration {
        Registration {
            token: self.new_token(),
            load: workload.to_owned(),
            client: self.name.to_string(),
            due: self.due(),
            every_ms: None,
            missed: Missed::Once,
            count: None,
            key: None,
            attempts,
            refusals: 0,
        }
    }

    /// Registers a task with at most `attempts` attempts, of which the receiver rejects the first
    /// `rejections`.
    async fn one_shot(&mut self, workload: &str, attempts: u32, rejections: u32, fenced: bool) {
        let registration =
            Registration { refusals: rejections, ..self.registration(workload, attempts) };
        let payload = Payload { token: registration.token, version: 1, rejections, fenced };
        self.register(registration, payload).await;
    }

    async fn recurring(&mut self) {
        if self.tasks.iter().filter(|task| task.recurring).count() >= RECURRING_MAX {
            return;
        }
        let registration = self.registration("recurring", 3);
        let missed =
            [Missed::Once, Missed::Skip, Missed::All { max: 3 }][self.rng.random_range(0..3)];
        let every_ms = Some(self.rng.random_range(200..1_500));
        let count = self.rng.random_bool(0.5).then(|| self.rng.random_range(2..8));
        let payload =
            Payload { token: registration.token, version: 1, rejections: 0, fenced: false };
        self.register(Registration { every_ms, missed, count, ..registration }, payload).await;
    }

    /// Sends the same registration up to four times: until it succeeds, and sometimes again after
    /// that.
    async fn idempotency(&mut self) {
        self.keys += 1;
        let key = Some(format!("key-{}", self.keys));
        let registration = Registration { key, ..self.registration("idempotency", 3) };
        let payload =
            Payload { token: registration.token, version: 1, rejections: 0, fenced: false };
        for _ in 0..4 {
            let succeeded = self.register(registration.clone(), payload).await;
            if succeeded && self.rng.random_bool(0.6) {
                return;
            }
        }
    }

    /// Returns whether the registration succeeded.
    async fn register(&mut self, registration: Registration, payload: Payload) -> bool {
        let receiver = match registration.load.as_str() {
            "fenced" => "fenced",
            "dead-letters" => "refuses",
            _ => "plain",
        };
        let policy = self.policy(registration.attempts, receiver);
        let idempotency = registration.key.as_ref().map(|key| {
            let hash = IdempotencyHash::new(self.owner, key).expect("a valid key");
            // A key is only ever used for one request, so the request hash can be constant.
            (hash, IDEMPOTENCY_TTL_MS, RequestHash::default())
        });
        let route = match &idempotency {
            Some((hash, ..)) => Route::Slot(hash.slot()),
            None => Route::Group(GroupId(self.rng.random_range(1..=self.world.plan.shards))),
        };
        let missed = registration.missed;
        let count = registration.count;
        let recurrence = registration.every_ms.map(|every_ms| Recurrence {
            missed,
            count,
            ..Recurrence::every(every_ms)
        });
        let due = registration.due;
        let owner = self.owner;
        let client = self.name.clone();
        let bytes = payload.bytes();
        let proposal = move || Proposal::Create {
            owner,
            client: client.clone(),
            policy: policy.clone(),
            due,
            recurrence,
            tags: None,
            idempotency,
            sequence: None,
            payload: bytes.clone(),
            headers: None,
            schedule: None,
            expires_after_ms: 0,
            over_quota: false,
            on_conflict: Default::default(),
            timetable: None,
        };
        let recurring = registration.every_ms.is_some();
        self.record_call(Call::Create(registration));
        match self.propose(route, proposal).await {
            Ok(Reply::Created { id, due_ms, duplicate }) => {
                let task = OwnTask { payload, task_id: id, due_ms, recurring, next_version: 2 };
                if !self.tasks.iter().any(|own_task| own_task.task_id == id) {
                    self.tasks.push(task.clone());
                }
                self.record_ok(CallResult::Created { task: id.to_string(), due_ms, duplicate });
                self.read_from_other_nodes(&task);
                true
            }
            Ok(reply) => unreachable!("unexpected reply to a registration: {reply:?}"),
            Err(error) => {
                self.record_error(&error);
                false
            }
        }
    }

    /// Returns whether the task is known to be cancelled or finished.
    async fn cancel(&mut self, task: &OwnTask) -> bool {
        let id = task.task_id;
        let access_scope = AccessScope::Own(self.owner);
        self.record_call(Call::Cancel { token: task.payload.token, task: id.to_string() });
        let result = self
            .propose(Route::Slot(id.slot()), move || Proposal::Cancel {
                id,
                access_scope,
                by: None,
            })
            .await;
        match result {
            Ok(Reply::Cancelled) => self.record_ok(CallResult::Cancelled),
            Ok(Reply::TooLate { occurrence, attempt }) => {
                self.record_ok(CallResult::CancelledTooLate { occurrence, attempt })
            }
            Ok(Reply::NotFound) => self.record_ok(CallResult::NotFound),
            Ok(reply) => unreachable!("unexpected reply to a cancellation: {reply:?}"),
            Err(error) => {
                self.record_error(&error);
                return false;
            }
        }
        self.read_from_other_nodes(task);
        self.tasks.retain(|own_task| own_task.task_id != id);
        true
    }

    async fn edit(&mut self) {
        let Some(task) = self.recent_task() else { return };
        let due_ms = self.world.now_ms() + self.rng.random_range(DUE_DELAY_MS.0..DUE_DELAY_MS.1);
        let payload = Payload { version: task.next_version, ..task.payload };
        if let Some(own_task) =
            self.tasks.iter_mut().find(|own_task| own_task.task_id == task.task_id)
        {
            own_task.next_version += 1;
        }
        let id = task.task_id;
        let access_scope = AccessScope::Own(self.owner);
        let token = payload.token;
        self.record_call(Call::Edit {
            token,
            task: id.to_string(),
            due_ms,
            version: payload.version,
            expected: None,
        });
        let proposal = move || Proposal::Edit {
            id,
            access_scope,
            version: None,
            due: Some(Due::At(due_ms)),
            change: Change { payload: Some(payload.bytes()), ..Change::default() },
        };
        match self.propose(Route::Slot(id.slot()), proposal).await {
            Ok(Reply::Edited { due_ms, .. }) => {
                self.record_ok(CallResult::Edited { due_ms });
                self.read_from_other_nodes(&task);
            }
            Ok(Reply::TooLate { occurrence, attempt }) => {
                self.record_ok(CallResult::EditTooLate { occurrence, attempt })
            }
            Ok(Reply::NotFound) => self.record_ok(CallResult::NotFound),
            Ok(reply) => unreachable!("unexpected reply to an edit: {reply:?}"),
            Err(error) => self.record_error(&error),
        }
    }

    async fn get(&mut self, task: &OwnTask) {
        let id = task.task_id;
        self.record_call(Call::Get { token: task.payload.token, task: id.to_string() });
        let found = self
            .read(Route::Slot(id.slot()), |incarnation, group| get_task(incarnation, group, id))
            .await;
        self.record_end(found.map_or_else(
            || Completion::Fail("no node served the read".to_owned()),
            Completion::Ok,
        ));
    }

    /// After an acknowledged write, reads the task from every node other than the last known leader
    /// that would serve reads. Such a node should exist only briefly, during a leader change. A
    /// former leader that wrongly trusts its lease would return stale data here.
    fn read_from_other_nodes(&self, task: &OwnTask) {
        let group = self.world.slots().group_of(task.task_id.slot());
        let leader = self.world.last_leader(group);
        for incarnation in self
            .world
            .nodes()
            .filter(|node| Some(*node) != leader)
            .filter_map(|node| self.world.incarnation(node))
        {
            if incarnation.router.may_serve(group, Access::Read) {
                // Skip the node if its replica does not own the task's slot, as after a migration.
                let Some(result) = get_task(&incarnation, group, task.task_id)
                    .expect("in-memory store cannot fail")
                else {
                    continue;
                };
                self.record_call(Call::Get {
                    token: task.payload.token,
                    task: task.task_id.to_string(),
                });
                self.record_ok(result);
            }
        }
    }

    /// Lists the client's tasks by reading each shard from its leader. Fails unless those shards
    /// together own every slot exactly once, which may not hold while slots migrate between shards.
    async fn list(&mut self) {
        self.record_call(Call::List { client: self.name.to_string() });
        let mut tasks = Vec::new();
        let mut slots = SlotSet::default();
        for group in self.world.groups() {
            let name = self.name.clone();
            match self
                .read(Route::Group(group), |incarnation, _| {
                    list_client_tasks(incarnation, group, &name).map(Some)
                })
                .await
            {
                Some((ids, owned_slots)) => {
                    tasks.extend(ids.into_iter().map(|id| id.to_string()));
                    if !slots.is_disjoint(&owned_slots) {
                        return self.record_end(Completion::Fail(
                            "slots migrated during the list".to_owned(),
                        ));
                    }
                    slots.add(&owned_slots);
                }
                None => {
                    return self.record_end(Completion::Fail("no node served the read".to_owned()));
                }
            }
        }
        if !slots.is_all() {
            return self.record_end(Completion::Fail("some slots are migrating".to_owned()));
        }
        self.record_ok(CallResult::Listed { tasks });
    }

    fn record_call(&self, call: Call) {
        self.world.recorder.record(EventType::Call(self.process, call));
    }

    fn record_ok(&self, result: CallResult) {
        self.record_end(Completion::Ok(result));
    }

    fn record_end(&self, completion: Completion) {
        self.world.recorder.record(EventType::End(self.process, completion));
    }

    fn record_error(&self, error: &ProposeError) {
        self.record_end(match error {
            ProposeError::Unknown | ProposeError::Stopping => {
                Completion::Unknown(error.to_string())
            }
            ProposeError::NotLeader { .. }
            | ProposeError::Overloaded { .. }
            | ProposeError::Erasing
            | ProposeError::UpgradeRequired(_) => Completion::Fail(error.to_string()),
        });
    }

    /// Simulates the latency of a request or response.
    async fn network_delay(&mut self) {
        sleep(self.random_duration(LATENCY_MS)).await;
    }

    async fn retry_delay(&mut self) {
        sleep(self.random_duration(RETRY_DELAY_MS)).await;
    }

    /// Picks the last known leader with probability `leader_rate`, and otherwise a random node.
    /// Returns `None` if that node is down.
    fn pick_node(&mut self, group: GroupId, leader_rate: f64) -> Option<Arc<Incarnation>> {
        let leader = self.world.last_leader(group).filter(|_| self.rng.random_bool(leader_rate));
        let node = leader.unwrap_or_else(|| self.rng.random_range(1..=self.world.plan.nodes));
        self.world.incarnation(node)
    }

    fn group(&self, route: Route) -> GroupId {
        match route {
            Route::Group(group) => group,
            Route::Slot(slot) => self.world.slots().group_of(slot),
        }
    }

    async fn propose(
        &mut self,
        route: Route,
        proposal: impl Fn() -> Proposal,
    ) -> Result<Reply, ProposeError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            self.network_delay().await;
            let group = self.group(route);
            let result = match self.pick_node(group, WRITE_TO_LEADER_RATE) {
                None => Err(ProposeError::NotLeader { group }),
                Some(incarnation) => {
                    let response = timeout(
                        RESPONSE_TIMEOUT,
                        incarnation.proposer.submit_and_wait(group, proposal()),
                    );
                    tokio::select! {
                        biased;
                        () = incarnation.stopped.cancelled() => Err(ProposeError::Unknown),
                        result = response => result.unwrap_or(Err(ProposeError::Unknown)),
                    }
                }
            };
            // Not executed: the node is not the leader, it is overloaded, or the slot is migrating.
            let retryable = matches!(
                result,
                Err(ProposeError::NotLeader { .. } | ProposeError::Overloaded { .. })
            );
            if retryable && Instant::now() < deadline {
                self.retry_delay().await;
                continue;
            }
            self.network_delay().await;
            if self.world.receivers.faults_active() && self.rng.random_bool(RESPONSE_LOSS_RATE) {
                return Err(ProposeError::Unknown);
            }
            return result;
        }
    }

    /// Retries a read until a node serves it. Returns `None` on timeout. `read` returns `None` to
    /// ask for another try.
    async fn read<T>(
        &mut self,
        route: Route,
        read: impl Fn(&Incarnation, GroupId) -> Result<Option<T>, StoreError>,
    ) -> Option<T> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while Instant::now() < deadline {
            self.network_delay().await;
            let group = self.group(route);
            if let Some(incarnation) = self.pick_node(group, READ_FROM_LEADER_RATE) {
                let router = &incarnation.router;
                let can_read = async {
                    router.may_serve(group, Access::Read)
                        || router.can_serve(group, Access::Read).await
                };
                let can_read = tokio::select! {
                    biased;
                    () = incarnation.stopped.cancelled() => false,
                    can_read = can_read => can_read,
                };
                if can_read
                    && let Some(found) =
                        read(&incarnation, group).expect("in-memory store cannot fail")
                {
                    self.network_delay().await;
                    return Some(found);
                }
            }
            self.retry_delay().await;
        }
        None
    }
}

/// The shard that a request is sent to.
#[derive(Clone, Copy)]
enum Route {
    Group(GroupId),
    /// The shard that owns the slot when the request is sent.
    Slot(Slot),
}

/// Returns the result of a get request, or `None` if `group` does not own the task's slot.
fn get_task(
    incarnation: &Incarnation,
    group: GroupId,
    id: ItemId,
) -> Result<Option<CallResult>, StoreError> {
    let found = boomerang_shard::read_task(&incarnation.store, group, id)?;
    if !incarnation.proposer.slots().owned(group)?.contains(id.slot()) {
        return Ok(None);
    }
    let found = found
        .map(|found| boomerang_shard::read_payload(&incarnation.store, group, id, found))
        .transpose()?
        .flatten();
    Ok(Some(found.map_or(CallResult::NotFound, |(_, cursor, payload)| {
        let version = Payload::parse(&payload).map_or(0, |payload| payload.version);
        CallResult::Found {
            due_ms: cursor.due_ms,
            occurrence: cursor.occurrence,
            attempt: cursor.attempt,
            version,
        }
    })))
}

/// Returns all task rows in `group`.
pub fn tasks_in(
    incarnation: &Incarnation,
    group: GroupId,
) -> Result<Vec<(ItemId, TaskRow)>, StoreError> {
    let tasks = table::Task::range(group).all_rows(&incarnation.store)?;
    Ok(tasks.into_iter().map(|(key, task)| (key.id, task)).collect())
}

/// Returns the client's tasks in `group`, and the slots that the group owns.
fn list_client_tasks(
    incarnation: &Incarnation,
    group: GroupId,
    client: &ClientId,
) -> Result<(Vec<ItemId>, Arc<SlotSet>), StoreError> {
    let owned_slots = incarnation.proposer.slots().owned(group)?;
    let owned_tasks =
        tasks_in(incarnation, group)?.into_iter().filter(|(id, _)| owned_slots.contains(id.slot()));
    let client_tasks = owned_tasks
        .filter(|(_, row)| row.client == *client && matches!(row.kind, TaskKind::Created));
    Ok((client_tasks.map(|(id, _)| id).collect(), owned_slots))
}
