//! Creates a task: reserves quota, validates the request, picks a shard and proposes the task.
//!
//! A task goes to the shard that can detect a duplicate of it. That shard is selected by the task's
//! key, schedule name or idempotency key, or else by its *origin*: the sender, slot and sequence
//! number that a client gives it. A task with none of these may go to any shard.
//!
//! A task that may be a duplicate is proposed even if the client is over quota. The shard then
//! returns the original, or rejects the task.

use std::sync::Arc;

use boomerang_base::events::{Details, EventType, Events, Subject};
use boomerang_base::random::new_rng;
use boomerang_core::{
    AccessScope, Due, GroupId, IdempotencyHash, InstantMs, Invalid, ItemId, Owner, Policy,
    PolicyId, QuotaResource, Retry, SLOTS, Tags,
};
use boomerang_dispatch::propose::{
    Admission, PROPOSAL_BYTES, Proposal, ProposeError, ReplyCallback,
};
use boomerang_schema::codec::write_fields;
use boomerang_schema::rows::schedules::{StoredTimetable, TimetableCursor};
use boomerang_schema::rows::{COUNTED_ROW_BYTES, RequestHash, Schedule};
use boomerang_shard::{
    CHILD_TASKS_MAX, NewSchedule, NewTimetable, OnKeyConflict, Reply, SenderSequence,
};
use boomerang_wire::convert::{move_job_to_payload, recurrence_from, task_headers};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{Headers, Origin, RegistrationResponse, Task, TaskState};
use boomerang_wire::routing::{Access, Unroutable, group_of_task, is_deduplicated, slot_of_origin};
use futures::FutureExt;
use prost::Message;
use rand::RngExt;
use sha2::{Digest, Sha256};
use twox_hash::XxHash3_64;

use super::{current_state, due_or_zero, keys, targets};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::messages::QuotaShortfall;
use crate::quotas::{QuotaReservation, TaskReservation};
use crate::response::{Respond, response_channel};
use crate::routing::leader::{
    reroute_permit, respond_in_background, respond_within_budget, send_to_leader,
};
use crate::tasks::planning::{first_plan, stored_schedule};
use crate::{Service, references};

/// Maximum length of `origin.sender`.
const SENDER_BYTES_MAX: usize = 64;
/// Maximum `origin.number`. No sender reaches it, and it leaves headroom against overflow.
const NUMBER_MAX: u64 = 1 << 62;
const IDEMPOTENCY_TTL_MS_DEFAULT: u64 = 24 * 3600 * 1000;
const IDEMPOTENCY_TTL_MS_MAX: u64 = 366 * 24 * 3600 * 1000;
/// TTL of the idempotency keys that this node generates for create requests that it may have to
/// resend.
const GENERATED_KEY_TTL_MS: u64 = 10 * 60_000;
const EXPIRES_AFTER_MS_MAX: u64 = 366 * 24 * 3600 * 1000;

pub(crate) async fn create(
    service: &Arc<Service>,
    session: Arc<Session>,
    mut task: Task,
    respond: Respond<RegistrationResponse>,
) {
    if !service.quotas.applies_to(session.caller.owner) {
        return create_one(service, &session, &mut task, QuotaReservation::unlimited(), respond)
            .await;
    }
    let bytes = quota_bytes(&session, &task);
    let holder = session.caller.holder();
    let service_clone = service.clone();
    let work = async move {
        let service = &service_clone;
        let reservation =
            service.quotas.reserve_capacity(&service.node, session.caller.owner, 1, bytes).await;
        let (respond, response) = response_channel();
        create_one(service, &session, &mut task, reservation, respond).await;
        response.await
    };
    // Reserving quota may need a call to another node, so spawn the work to avoid blocking the
    // connection's next request. The request may already hold a permit of `background_requests`.
    respond_within_budget(&service.node.budgets.peer_calls, holder, bytes, respond, work).await;
}

/// Handles a task that may go to any shard, preferring a shard that this node leads.
pub(crate) async fn create_in_cluster(
    service: &Arc<Service>,
    session: Arc<Session>,
    task: Task,
    respond: Respond<RegistrationResponse>,
) {
    let session_clone = session.clone();
    let node = service.node.clone();
    if !service.node.router.leads_any() {
        let bytes = task.encoded_len();
        let work = async move { forward_create(&node, &session_clone, task).await };
        return respond_in_background(&service.node, session.caller.holder(), bytes, respond, work)
            .await;
    }
    let retry_copy = Box::new(task.clone());
    let respond = Box::new(move |result| match result {
        Err(problem) if Problem::is_not_leader(&problem) => {
            node.router.refresh_leaders();
            tokio::spawn(async move {
                let _permit = reroute_permit(&node, &session_clone).await;
                respond(forward_create(&node, &session_clone, *retry_copy).await);
            });
        }
        result => respond(result),
    });
    create(service, session, task, respond).await;
}

async fn create_one(
    service: &Arc<Service>,
    session: &Session,
    task: &mut Task,
    mut reservation: QuotaReservation,
    respond: Respond<RegistrationResponse>,
) {
    let route = match &task.origin {
        None => Ok(TaskRoute::any_shard(&service.node, 1)),
        Some(origin) => TaskRoute::from_origin(&service.node, session, origin),
    };
    let mut admission = service.node.proposer.admission_for(session.caller.holder());
    propose_task(service, session, task, route, &mut reservation, &mut admission, respond).await;
    admission.send();
}

/// The bytes to reserve for a task and its idempotency key, except for its timetable. The estimate
/// is slightly high, and is replaced by the actual size once the task is stored.
pub(crate) fn quota_bytes(session: &Session, task: &Task) -> usize {
    let rows = 1 + task.labels.len() + usize::from(!task.idempotency_key.is_empty());
    rows * COUNTED_ROW_BYTES
        + session.policy.as_deref().map_or(0, Policy::bytes)
        + task.encoded_len()
        - task.timetable.as_ref().map_or(0, Message::encoded_len)
}

/// Forwards the task to a shard leader. A generated idempotency key selects the shard and makes
/// resending safe.
async fn forward_create(
    node: &Arc<Node>,
    session: &Arc<Session>,
    mut task: Task,
) -> Result<RegistrationResponse, Problem> {
    generate_idempotency_key(node, &mut task);
    let group = group_of_task(&task, Some(session.caller.owner), &node.slots())
        .ok()
        .flatten()
        .expect("the generated key is valid");
    let response = send_to_leader(node, session, task, group, Access::Write).await?;
    // The client did not set the key, so a duplicate only means that this node resent the request.
    Ok(RegistrationResponse { duplicate: false, ..response })
}

/// Gives the task a random idempotency key, so it is stored once even if it is resent after a
/// lost response.
pub(crate) fn generate_idempotency_key(node: &Node, task: &mut Task) {
    let unique: u128 = new_rng().random();
    task.idempotency_key = node.any_slot().idempotency_key(format_args!("{unique:032x}"));
    task.idempotency_ttl_ms = GENERATED_KEY_TTL_MS;
}

/// The shard and optional sender sequence number of a task without an idempotency key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TaskRoute {
    pub group: GroupId,
    sequence: Option<SenderSequence>,
}

impl TaskRoute {
    /// Picks a shard for `tasks` tasks that may go to any shard.
    pub fn any_shard(node: &Node, tasks: usize) -> Self {
        Self { group: node.any_shard(tasks), sequence: None }
    }

    /// Validates `origin` and routes to the shard that owns its slot.
    pub fn from_origin(node: &Node, session: &Session, origin: &Origin) -> Result<Self, Problem> {
        let slot = slot_of_origin(origin).map_err(|Unroutable| {
            Invalid::new(
                "origin.slot",
                format!("{} is out of range, must be less than {SLOTS}", origin.slot),
            )
        })?;
        let sender = match origin.sender.len() {
            1..=SENDER_BYTES_MAX => {
                IdempotencyHash::for_sender(session.caller.owner, &origin.sender, slot)?
            }
            bytes => {
                return Err(Invalid::new(
                    "origin.sender",
                    format!("{bytes} bytes, must be 1 to {SENDER_BYTES_MAX}"),
                )
                .into());
            }
        };
        if !(1..=NUMBER_MAX).contains(&origin.number) || origin.acknowledged_below > origin.number {
            let reason = "must be 1 to 2^62, and not less than origin.acknowledged_below";
            return Err(Invalid::new("origin.number", reason).into());
        }
        let sequence = SenderSequence {
            sender,
            number: origin.number,
            acknowledged_below: origin.acknowledged_below,
        };
        Ok(Self { group: node.slots().group_of(slot), sequence: Some(sequence) })
    }

    /// The route of the task that is `offset` positions later in the same batch.
    pub fn at_offset(self, offset: usize) -> Self {
        let number = |sequence: SenderSequence| sequence.number.saturating_add(offset as u64);
        let sequence =
            self.sequence.map(|sequence| SenderSequence { number: number(sequence), ..sequence });
        Self { sequence, ..self }
    }
}

/// Validates one task and adds its proposal to `admission`. Calls `respond` exactly once.
///
/// `route` selects the shard, unless the task is a schedule or has a key or an idempotency key.
/// `reservation` is the quota reserved for the client. `task` is borrowed because moving such a
/// large struct for each item of a batch is slow. Some of its fields are moved out.
pub(super) async fn propose_task(
    service: &Arc<Service>,
    session: &Session,
    task: &mut Task,
    route: Result<TaskRoute, Problem>,
    reservation: &mut QuotaReservation,
    admission: &mut Admission<'_>,
    respond: impl FnOnce(Result<RegistrationResponse, Problem>) + Send + 'static,
) {
    if let Err(error) = move_job_to_payload(task) {
        return respond(Err(error.into()));
    }
    // Clear the flag, so that it is not part of the schedule's definition hash.
    let is_dry_run = std::mem::take(&mut task.dry_run);
    // Check `route` too: a task without its own origin may have a sequence number from the batch's
    // origin.
    let may_be_duplicate =
        is_deduplicated(task) || route.as_ref().is_ok_and(|route| route.sequence.is_some());
    let mut quota = match TaskQuota::take(reservation, session, task, may_be_duplicate) {
        Ok(quota) => quota,
        Err(shortfall) => return respond(Err(shortfall.into())),
    };
    if references::has_references(session, task)
        && let Err(problem) = references::check_task(&service.node, session, task).boxed().await
    {
        return respond(Err(problem));
    }
    let planned = if task.timetable.is_some() {
        first_plan(&service.node, session, task).boxed().await
    } else {
        Ok(None)
    };
    let planned = match planned {
        Ok(planned) => planned,
        Err(problem) => return respond(Err(problem)),
    };
    let owner = session.caller.owner;
    if let Some((timetable, ..)) = &planned
        && !quota.is_exceeded()
    {
        match reserve_timetable(service, owner, timetable).boxed().await {
            Ok(reserved) => quota.timetable_reservation = Some(Box::new(reserved)),
            Err(shortfall) if may_be_duplicate => quota.shortfall = Some(shortfall),
            Err(shortfall) => return respond(Err(shortfall.into())),
        }
    }
    if quota.is_exceeded() && !task.key.is_empty() && !task.idempotency_key.is_empty() {
        quota.lacks_idempotency_quota =
            service.quotas.probe_idempotency_key(&service.node, owner).boxed().await.is_err();
    }
    let (group, mut proposal) = match route.and_then(|route| {
        build_proposal(&service.node, session, task, route, quota.is_exceeded(), planned)
    }) {
        Ok(found) => found,
        Err(problem) => return respond(Err(problem)),
    };
    if quota.lacks_idempotency_quota
        && let Proposal::Create { on_conflict, .. } = &mut proposal
    {
        // Keeping or replacing the key's holder would store the idempotency key, for which there is
        // no quota. Only a repeated request can succeed now.
        *on_conflict = OnKeyConflict::Reject;
    }
    let now_ms = service.node.clock.now_ms();
    // A task without a delay is always queued. It is due at the timestamp of its log entry, which
    // is not known yet.
    let queued_until_ms = if has_delay(task) { now_ms } else { InstantMs::MAX };
    let respond = with_state(service.node.clone(), owner, queued_until_ms, respond);
    if is_dry_run {
        return respond(dry_run(&service.node, owner, &task.name, group, &proposal).boxed().await);
    }
    let reply = reply_handler(&service.node, owner, now_ms, &proposal, quota, respond);
    admission.put_new(group, proposal, reply);
}

fn has_delay(task: &Task) -> bool {
    task.delay_ms > 0 || task.due_ms > 0 || task.repeat_interval_ms > 0 || task.timetable.is_some()
}

/// A timetable is reserved separately from its task. Its size is known only after [`first_plan`],
/// because it contains copies of the schedules that it excludes.
async fn reserve_timetable(
    service: &Arc<Service>,
    owner: Owner,
    timetable: &StoredTimetable,
) -> Result<QuotaReservation, QuotaShortfall> {
    let bytes = timetable.counted_bytes();
    service.quotas.reserve_capacity(&service.node, owner, 0, bytes).await.require_full()
}

/// The quota of a proposed task.
struct TaskQuota {
    timetable_reservation: Option<Box<QuotaReservation>>,
    task_reservation: Option<TaskReservation>,
    /// Set if the task is proposed although the client is over quota.
    shortfall: Option<QuotaShortfall>,
    /// Whether even the row of the idempotency key exceeds the quota.
    lacks_idempotency_quota: bool,
}

impl TaskQuota {
    /// Takes the task's part of `reservation`.
    fn take(
        reservation: &mut QuotaReservation,
        session: &Session,
        task: &Task,
        may_be_duplicate: bool,
    ) -> Result<Self, QuotaShortfall> {
        let (task_reservation, shortfall) =
            match reservation.take_task(|| quota_bytes(session, task)) {
                Ok(task_reservation) => (Some(task_reservation), None),
                // Propose the task even though the client is over quota. If this request retries a
                // stored task, the client must learn that the first request succeeded.
                Err(shortfall)
                    if may_be_duplicate && shortfall.resource != QuotaResource::Registrations =>
                {
                    (None, Some(shortfall))
                }
                Err(shortfall) => return Err(shortfall),
            };
        Ok(Self {
            timetable_reservation: None,
            task_reservation,
            shortfall,
            lacks_idempotency_quota: false,
        })
    }

    fn is_exceeded(&self) -> bool {
        self.shortfall.is_some()
    }
}

/// Returns the callback that turns the shard's reply into a response, and reports a new task.
fn reply_handler(
    node: &Node,
    owner: Owner,
    now_ms: InstantMs,
    proposal: &Proposal,
    quota: TaskQuota,
    respond: impl FnOnce(Result<RegistrationResponse, Problem>) + Send + 'static,
) -> ReplyCallback {
    let TaskQuota { task_reservation, timetable_reservation, shortfall, lacks_idempotency_quota } =
        quota;
    let event_subject = match proposal {
        Proposal::Create { client, tags, .. }
            if node.metrics.events.has_capacity(now_ms, owner) =>
        {
            Some((client.clone(), tags.clone()))
        }
        _ => None,
    };
    let emit_event = move |id, due_ms, now_ms, events: &Events| {
        let subject = event_subject.map(|(client, tags)| Subject::new(id, &client, tags.as_ref()));
        events.emit(
            now_ms,
            EventType::Created,
            owner,
            subject,
            Details { due_ms, ..Details::default() },
        );
    };
    let clock = node.clock.clone();
    let metrics = node.metrics.clone();
    let reply = move |result: Result<Reply, ProposeError>| {
        // Release the reservations: the shard now counts the task in its usage.
        drop((task_reservation, timetable_reservation));
        respond(match result {
            Ok(Reply::Created { id, due_ms, duplicate }) => {
                metrics.tasks_created.inc();
                if !duplicate {
                    emit_event(id, due_ms, clock.now_ms(), &metrics.events);
                }
                let task_id = id.to_string();
                let scheduled_time_ms = due_or_zero(due_ms);
                Ok(RegistrationResponse {
                    task_id,
                    scheduled_time_ms,
                    duplicate,
                    ..Default::default()
                })
            }
            Ok(Reply::Replaced { id, due_ms }) => {
                metrics.tasks_created.inc();
                emit_event(id, due_ms, clock.now_ms(), &metrics.events);
                let task_id = id.to_string();
                let scheduled_time_ms = due_or_zero(due_ms);
                Ok(RegistrationResponse {
                    task_id,
                    scheduled_time_ms,
                    replaced: true,
                    ..Default::default()
                })
            }
            Ok(Reply::InvalidChange(reason)) => Err(reason.into()),
            Ok(Reply::ScheduleEnded) => Err(super::planning::schedule_has_ended()),
            Ok(Reply::KeyHeld { id }) if !lacks_idempotency_quota => Err(keys::conflict(id)),
            Ok(Reply::OverQuota | Reply::KeyHeld { .. }) => {
                Err(shortfall.expect("only a proposal marked as over quota gets this reply").into())
            }
            Ok(Reply::IdempotencyKeyConflict { id }) => {
                let text = format!(
                    "idempotency_key: already used for task {id} with a different request; use a new key"
                );
                Err(Problem::new(Code::Conflict, text))
            }
            Ok(Reply::StaleSequence) => Err(Problem::invalid(
                "origin.number",
                "already completed or abandoned by this sender; nothing was stored",
            )),
            Ok(Reply::TooManyUnacknowledged { limit }) => Err(Problem::new(
                Code::LimitReached,
                format!(
                    "origin: this sender has {limit} create requests in this slot that \
                     origin.acknowledged_below has not passed; raise it, or use another sender"
                ),
            )),
            Ok(other) => unreachable!("unexpected reply to a create request: {other:?}"),
            Err(error) => Err(error.into()),
        });
    };
    Box::new(reply)
}

/// Wraps `respond` to fill in the task's state. A new task is queued if it is due by
/// `queued_until_ms`.
fn with_state(
    node: Arc<Node>,
    owner: Owner,
    queued_until_ms: InstantMs,
    respond: impl FnOnce(Result<RegistrationResponse, Problem>) + Send + 'static,
) -> impl FnOnce(Result<RegistrationResponse, Problem>) + Send + 'static {
    move |result: Result<RegistrationResponse, Problem>| {
        let mut response = match result {
            Ok(response) => response,
            Err(problem) => return respond(Err(problem)),
        };
        if !response.duplicate {
            response.set_state(match response.scheduled_time_ms {
                0 => TaskState::Paused,
                due_ms if due_ms <= queued_until_ms => TaskState::Queued,
                _ => TaskState::Scheduled,
            });
            return respond(Ok(response));
        }
        // Spawned, because the proposer calls this function and must not wait for the disk.
        let permit = node.budgets.proposals.charge(owner.into(), PROPOSAL_BYTES);
        tokio::spawn(async move {
            let _permit = permit;
            let read = || {
                let id: ItemId = response.task_id.parse()?;
                current_state(&node, AccessScope::Own(owner), node.group_of(id), id)
            };
            // The create request has succeeded, so a failed read only leaves the state unspecified.
            let found = node.read_record(owner.into(), read).await.ok().flatten();
            response.set_state(found.map_or(TaskState::Unspecified, |(state, _)| state));
            respond(Ok(response));
        });
    }
}

/// Reports whether a schedule would be created, replaced or left unchanged. The due time is that of
/// a new schedule, although a replacement may keep the due times of its predecessor.
async fn dry_run(
    node: &Node,
    owner: Owner,
    name: &str,
    group: GroupId,
    proposal: &Proposal,
) -> Result<RegistrationResponse, Problem> {
    let Proposal::Create { schedule: Some(schedule), due, .. } = proposal else {
        return Err(Problem::invalid("dry_run", "requires a schedule"));
    };
    node.require_readable(group).await?;
    let stored = node.read_record(owner.into(), || stored_schedule(node, owner, name)).await;
    node.check_still_owned(group, schedule.identity.name.slot())?;
    let mut response = RegistrationResponse {
        scheduled_time_ms: due.at(node.clock.now_ms()),
        ..Default::default()
    };
    if let Some((id, task, cursor)) = stored? {
        response.task_id = id.to_string();
        response.duplicate = task.schedule == Some(schedule.identity);
        response.replaced = !response.duplicate;
        if response.duplicate || cursor.is_paused() {
            response.scheduled_time_ms = due_or_zero(cursor.due_ms);
        }
    }
    Ok(response)
}

/// Validates the task, and returns its shard and proposal. `planned` is from [`first_plan`].
fn build_proposal(
    node: &Node,
    session: &Session,
    task: &mut Task,
    mut route: TaskRoute,
    over_quota: bool,
    planned: Option<(Box<StoredTimetable>, TimetableCursor, Option<u64>)>,
) -> Result<(GroupId, Proposal), Problem> {
    let limits = node.config.limits.for_client(session.limits);
    limits.check_payload(task.payload.len())?;
    limits.check_interval(task.repeat_interval_ms)?;
    if task.expires_after_ms > EXPIRES_AFTER_MS_MAX {
        return Err(Problem::invalid("expires_after_ms", "must be at most one year"));
    }
    let due = node.due(session, Some(task.delay_ms).filter(|delay| *delay > 0), task.due_ms)?;
    let due = planned.as_ref().map(|(_, timing, _)| Due::At(timing.start_ms())).or(due);
    let recurrence = recurrence_from(task.repeat_interval_ms, task.recurrence.as_ref())?;
    // A schedule without a due time keeps the phase (the series of due times) of the schedule that
    // it replaces. If it replaces none, it is first due after one interval.
    let keeps_phase = task.schedule && due.is_none();
    let interval_ms = recurrence.as_ref().map_or(0, |recurrence| recurrence.interval_ms);
    let due = due.unwrap_or(if keeps_phase { Due::In(interval_ms) } else { Due::default() });
    if let Some(recurrence) = &recurrence {
        // If the schedule keeps its phase, only the shard knows the first due time.
        recurrence.validate((!keeps_phase).then(|| due.at(node.clock.now_ms())))?;
    }
    let tags = Tags::new(&task.name, std::mem::take(&mut task.labels))?.with_key(&task.key)?;
    let on_conflict = keys::on_conflict(task)?;
    let headers = task_headers(task)?;
    let mut policy = checked_policy(node, session, task, headers.as_deref(), &tags)?;
    let mut schedule = None;
    if task.schedule {
        let timetable = planned.as_ref().map(|(stored, ..)| &**stored);
        let identity = route.use_schedule(node, session, task, &tags, &policy, timetable)?;
        schedule = Some(NewSchedule { identity, keeps_phase });
    }
    if let Some(key) = tags.key_hash(session.caller.owner) {
        route = TaskRoute::by_hash(node, key);
    }
    let mut idempotency = None;
    if !task.idempotency_key.is_empty() {
        idempotency = Some(route.use_idempotency_key(node, session, task, &tags, &policy)?);
    }
    // Apply the node's default retry settings only after computing the hashes above, so that a
    // repeated request has the same hash on a node with a different --callback-retry-window.
    if policy.retry == Retry::UNSET {
        let limit_ms = match &planned {
            Some((_, _, limit_ms)) => *limit_ms,
            None => recurrence
                .filter(|every| every.count != Some(1))
                .map(|every| retry_limit_ms(every.interval_ms, every.overlap)),
        };
        policy = with_default_retry(node, session, policy, limit_ms)?;
    }
    let tags = (!tags.is_empty()).then_some(tags);
    let owner = session.caller.owner;
    let client = session.caller.client.clone();
    let payload = std::mem::take(&mut task.payload);
    let proposal = Proposal::Create {
        owner,
        client,
        policy,
        due,
        recurrence,
        tags,
        idempotency,
        sequence: route.sequence,
        payload,
        headers,
        schedule,
        timetable: planned
            .map(|(stored, timing, _)| Box::new(NewTimetable { timetable: stored, timing })),
        expires_after_ms: task.expires_after_ms,
        over_quota,
        on_conflict,
    };
    Ok((route.group, proposal))
}

/// Merges the task's own settings into the session's policy, and checks the task against it.
fn checked_policy(
    node: &Node,
    session: &Session,
    task: &Task,
    headers: Option<&boomerang_core::Headers>,
    tags: &Tags,
) -> Result<Arc<Policy>, Problem> {
    let policy = if task.callback.is_some() || task.retry.is_some() || task.dlq.is_some() {
        node.merge_policy(
            session.policy.as_deref(),
            task.callback.as_ref(),
            task.retry.as_ref(),
            task.dlq.as_ref(),
        )?
        .map(Arc::new)
    } else {
        session.policy.clone()
    };
    let mut policy = policy.ok_or_else(|| {
        Invalid::new("callback", "not set; set it, or give the client a default callback")
    })?;
    // The session's own addresses were checked when they were set.
    if task.callback.is_some() || task.dlq.is_some() {
        references::check_addresses(node, session.caller.owner.namespace, &policy)?;
    }
    references::mark_administrator(&session.caller, &mut policy);
    policy.check_payload(task.payload.len())?;
    if policy.callback.is_long_running() {
        targets::check(node, session, &policy.callback, task.payload.clone(), headers, tags)?;
    }
    Ok(policy)
}

impl TaskRoute {
    /// Routes by a name or key, which also deduplicates the task in place of a sequence number.
    fn by_hash(node: &Node, hash: IdempotencyHash) -> Self {
        Self { group: node.slots().group_of(hash.slot()), sequence: None }
    }

    /// Routes by the schedule's name, and returns the hashes that identify the schedule.
    fn use_schedule(
        &mut self,
        node: &Node,
        session: &Session,
        task: &mut Task,
        tags: &Tags,
        policy: &Policy,
        timetable: Option<&StoredTimetable>,
    ) -> Result<Schedule, Problem> {
        if task.name.is_empty() {
            return Err(Invalid::new("name", "a schedule requires a name").into());
        }
        if !task.idempotency_key.is_empty() || task.origin.is_some() {
            let reason = "cannot be combined with idempotency_key or origin; its name already \
                        makes it unique";
            return Err(Invalid::new("schedule", reason).into());
        }
        let name = IdempotencyHash::for_schedule(session.caller.owner, &task.name)?;
        *self = Self::by_hash(node, name);
        let mut definition = definition_hash(task, tags, policy.id());
        if let Some(stored) = timetable {
            // The definition also changes when an excluded schedule changes.
            let mut hash_input = definition.to_vec();
            write_fields(&stored.excluded, &mut hash_input);
            definition.copy_from_slice(&Sha256::digest(hash_input)[..16]);
        }
        Ok(Schedule { name, definition })
    }

    /// Routes by the task's idempotency key, and returns its hash, its TTL and the request's hash.
    fn use_idempotency_key(
        &mut self,
        node: &Node,
        session: &Session,
        task: &mut Task,
        tags: &Tags,
        policy: &Policy,
    ) -> Result<(IdempotencyHash, u64, RequestHash), Problem> {
        if task.origin.is_some() {
            return Err(
                Invalid::new("origin", "cannot be given together with idempotency_key").into()
            );
        }
        let hash = IdempotencyHash::new(session.caller.owner, &task.idempotency_key)?;
        let hash = tags.key_hash(session.caller.owner).map_or(hash, |key| hash.scoped_to(key));
        let ttl_ms = if task.idempotency_ttl_ms == 0 {
            IDEMPOTENCY_TTL_MS_DEFAULT
        } else {
            task.idempotency_ttl_ms
        };
        if ttl_ms > IDEMPOTENCY_TTL_MS_MAX {
            return Err(Invalid::new(
                "idempotency_ttl_ms",
                format!("{ttl_ms}, the limit is {IDEMPOTENCY_TTL_MS_MAX} (366 days)"),
            )
            .into());
        }
        let request_hash = *definition_hash(task, tags, policy.id())
            .first_chunk()
            .expect("the hash is longer than the prefix");
        *self = Self::by_hash(node, hash);
        Ok((hash, ttl_ms, request_hash))
    }
}

/// How long an occurrence can be retried before it blocks a later one.
pub(crate) fn retry_limit_ms(interval_ms: u64, may_overlap: bool) -> u64 {
    interval_ms.saturating_mul(if may_overlap { CHILD_TASKS_MAX as u64 } else { 1 })
}

/// Fills in the default retry settings, limited by `limit_ms` (see [`retry_limit_ms`]). The
/// result for the session's own policy is cached in the session.
fn with_default_retry(
    node: &Node,
    session: &Session,
    mut policy: Arc<Policy>,
    limit_ms: Option<u64>,
) -> Result<Arc<Policy>, Problem> {
    let is_shared = limit_ms.is_none()
        && session.policy.as_ref().is_some_and(|shared| Arc::ptr_eq(shared, &policy));
    let mut defaults = node.retry_defaults(session.caller.owner.namespace)?;
    if let Some(limit_ms) = limit_ms {
        defaults.callback = defaults.callback.limited_to_interval(limit_ms);
    }
    let retry = policy.effective_retry(defaults);
    if is_shared
        && let Some(cached) = session.resolved_policy.get().filter(|cached| cached.retry == retry)
    {
        return Ok(cached.clone());
    }
    Arc::make_mut(&mut policy).retry = retry;
    if is_shared {
        session.resolved_policy.get_or_init(|| policy.clone());
    }
    Ok(policy)
}

/// Hashes the task's request fields and its policy. Clears the fields that are not hashed.
fn definition_hash(task: &mut Task, tags: &Tags, policy: PolicyId) -> [u8; 16] {
    // Exclude the trace context, which differs on each request. The policy is represented by its
    // ID. The labels are hashed separately, because a protobuf map has no defined order.
    task.headers = task
        .headers
        .take()
        .map(|headers| Headers { traceparent: String::new(), ..headers })
        .filter(|headers| *headers != Headers::default());
    task.callback = None;
    task.retry = None;
    task.dlq = None;
    // Hash the payload separately, because encoding it would copy it. A fast hash is enough: a
    // collision could only confuse the requests of the client that has crafted it.
    let payload = std::mem::take(&mut task.payload);
    let mut hash = Sha256::new().chain_update(policy.0);
    hash.update((payload.len() as u64).to_be_bytes());
    hash.update(XxHash3_64::oneshot(&payload).to_be_bytes());
    hash.update(task.encode_to_vec());
    task.payload = payload;
    for text in tags.labels().iter().flat_map(|(key, value)| [key, value]) {
        hash.update((text.len() as u64).to_be_bytes());
        hash.update(text);
    }
    *hash.finalize().first_chunk().expect("SHA-256 yields 32 bytes")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use boomerang_core::{ClientLimits, ShardId, Slot, Slots};
    use boomerang_wire::proto::{CancellationRequest, GetTaskRequest};

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, HOUR_MS, LOCAL_SHARD, TestNode, assert_problem, local_task, remote_task,
        unrouted_task,
    };

    fn sequenced_task(slot: Slot, number: u64) -> Task {
        let origin = Origin {
            sender: "sender".into(),
            slot: slot.0.into(),
            number,
            acknowledged_below: number,
        };
        Task { origin: Some(origin), ..local_task() }
    }

    #[tokio::test(start_paused = true)]
    async fn idempotency_key_creates_task_once() {
        let fixture = TestNode::start().await;
        let keyed = Task {
            idempotency_key: key_for_shard(&fixture.client(), LOCAL_SHARD),
            ..unrouted_task()
        };
        let first = fixture.call(&fixture.client(), keyed.clone()).await.unwrap();
        let again = fixture.call(&fixture.client(), keyed.clone()).await.unwrap();
        assert_eq!(
            (first.duplicate, again.duplicate, &again.task_id),
            (false, true, &first.task_id)
        );
        let other_client = fixture.other_client();
        let keyed =
            Task { idempotency_key: key_for_shard(&other_client, LOCAL_SHARD), ..unrouted_task() };
        let other_response = fixture.call(&other_client, keyed).await.unwrap();
        assert_ne!(other_response.task_id, first.task_id, "clients should not share keys");
        let now_ms = fixture.node.clock.now_ms();
        assert!(
            first.scheduled_time_ms.abs_diff(now_ms + HOUR_MS) < 1_000,
            "{first:?} at {now_ms}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_with_generated_keys_share_a_shard() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let client = fixture.client();
        let mut tasks = vec![unrouted_task(); 20];
        for task in &mut tasks {
            generate_idempotency_key(&fixture.node, task);
        }
        let mut groups = Vec::new();
        for task in tasks {
            let response = fixture.call(&client, task).await.unwrap();
            assert!(!response.duplicate, "each task should have its own key");
            let id: ItemId = response.task_id.parse().unwrap();
            groups.push(fixture.node.slots().group_of(id.slot()));
        }
        groups.dedup();
        assert_eq!(groups.len(), 1, "{groups:?}");
    }

    /// Finds an idempotency key that routes this session's task to `shard`.
    fn key_for_shard(session: &Session, shard: ShardId) -> String {
        let slots = Slots::even(2);
        let keys = (0..).map(|number: u32| format!("key {number}"));
        let mut matching = keys.filter(|key| {
            slots.shard_of(IdempotencyHash::new(session.caller.owner, key).unwrap().slot()) == shard
        });
        matching.next().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_task_error_names_the_field() {
        let fixture = TestNode::start().await;
        let six_years_ms = 6 * 366 * 24 * HOUR_MS;
        for (name, task, text) in [
            (
                "a payload too large",
                Task { payload: vec![0; 600 * 1024].into(), ..local_task() },
                "payload",
            ),
            ("a delay too long", Task { delay_ms: six_years_ms, ..Default::default() }, "delay_ms"),
            (
                "two due times",
                Task { due_ms: u64::MAX / 4, ..local_task() },
                "due_ms: cannot be given together",
            ),
            (
                "a key TTL too long",
                Task {
                    idempotency_key: "k".into(),
                    idempotency_ttl_ms: six_years_ms,
                    ..unrouted_task()
                },
                "idempotency_ttl_ms",
            ),
            (
                "a key and a sequence number",
                Task { idempotency_key: "k".into(), ..sequenced_task(Slot(0), 1) },
                "origin: cannot be given",
            ),
            ("a slot out of range", sequenced_task(Slot(SLOTS), 1), "origin.slot: 4096"),
            ("sequence number 0", sequenced_task(Slot(0), 0), "origin.number"),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.client(), task).await,
                Code::InvalidRequest,
                text,
            );
        }
        let no_callback =
            Session::for_caller(fixture.client().caller.clone(), None, ClientLimits::default());
        let rejection = fixture.expect_rejection(&Arc::new(no_callback), local_task()).await;
        assert_problem("without a callback", &rejection, Code::InvalidRequest, "callback: not set");
    }

    #[tokio::test(start_paused = true)]
    async fn schedule_is_unique_by_name() {
        let fixture = TestNode::start().await;
        let name = key_for_shard(&fixture.client(), LOCAL_SHARD);
        let nightly = Task {
            name: name.clone(),
            schedule: true,
            repeat_interval_ms: HOUR_MS,
            ..Task::default()
        };
        let first = fixture.call(&fixture.client(), nightly.clone()).await.unwrap();
        assert!(
            first.scheduled_time_ms.abs_diff(fixture.node.clock.now_ms() + HOUR_MS) < 1_000,
            "{first:?}"
        );
        let headers_with = |traceparent: &str| Headers {
            traceparent: traceparent.into(),
            correlation_id: "c".into(),
            ..Headers::default()
        };
        let trace = |n| format!("00-4bf92f3577b34da6a3ce929d0e0e473{n}-00f067aa0ba902b7-01");
        let traced = |n: u8| Task { headers: Some(headers_with(&trace(n))), ..nightly.clone() };
        let replacement = fixture.call(&fixture.client(), traced(1)).await.unwrap();
        let again = fixture.call(&fixture.client(), traced(2)).await.unwrap();
        assert!(
            replacement.replaced && again.duplicate && again.task_id == replacement.task_id,
            "{replacement:?} {again:?}"
        );
        assert_eq!(
            replacement.scheduled_time_ms, first.scheduled_time_ms,
            "the replacement should keep the due time"
        );
        // The owning client can look the schedule up by name.
        let get =
            || GetTaskRequest { task_id: format!("@{name}"), history: false, ..Default::default() };
        let found = fixture.call(&fixture.client(), get()).await.unwrap().task.unwrap();
        assert!(found.schedule && found.task_id == replacement.task_id, "{found:?}");
        let cancellation = fixture
            .call(&fixture.client(), CancellationRequest { task_id: format!("@{name}") })
            .await;
        assert!(cancellation.is_ok(), "{cancellation:?}");
        assert_problem(
            "ended",
            &fixture.expect_rejection(&fixture.client(), get()).await,
            Code::NotFound,
            "not found: this client has no schedule",
        );
        let nameless = Task { name: String::new(), ..nightly.clone() };
        assert_problem(
            "nameless",
            &fixture.expect_rejection(&fixture.client(), nameless).await,
            Code::InvalidRequest,
            "name: a schedule",
        );
        let keyed = Task { idempotency_key: "k".into(), ..nightly };
        assert_problem(
            "with a key",
            &fixture.expect_rejection(&fixture.client(), keyed).await,
            Code::InvalidRequest,
            "cannot be combined with idempotency_key",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn dry_run_stores_nothing() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let put = async |payload: &'static str, dry_run: bool| {
            let name = "s".to_owned();
            let payload = payload.into();
            let hourly = Task { schedule: true, repeat_interval_ms: HOUR_MS, ..Task::default() };
            let task = Task { name, payload, dry_run, ..hourly };
            let response = fixture.call(&fixture.client(), task).await.unwrap();
            (response.duplicate, response.replaced)
        };
        assert_eq!(put("a", true).await, (false, false));
        assert_eq!(put("a", false).await, (false, false));
        assert_eq!(put("b", true).await, (false, true));
        assert_eq!(put("a", true).await, (true, false));
        let plain = Task { dry_run: true, ..local_task() };
        let rejection = fixture.expect_rejection(&fixture.client(), plain).await;
        assert_problem("no schedule", &rejection, Code::InvalidRequest, "dry_run");
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_sequence_number_is_rejected() {
        let fixture = TestNode::start().await;
        fixture.call(&fixture.client(), sequenced_task(Slot(0), 5)).await.unwrap();
        let rejection =
            fixture.expect_rejection(&fixture.client(), sequenced_task(Slot(0), 4)).await;
        assert_problem(
            "a stale number",
            &rejection,
            Code::InvalidRequest,
            "already completed or abandoned",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_rejects_and_hung_disk_leaves_outcome_unknown() {
        let fixture = TestNode::start().await;
        fixture.set_disk_low();
        let rejection =
            fixture.expect_rejection(&fixture.client(), sequenced_task(Slot(0), 1)).await;
        assert_problem("low disk", &rejection, Code::Overloaded, DISK_FULL_REASON);
        assert!(rejection.detail.unwrap().retry_after_ms > 0);
        let fixture = TestNode::start().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.client(), sequenced_task(Slot(0), 1)).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn remote_task_is_redirected_or_waits_for_leader() {
        let fixture = TestNode::start().await;
        assert_problem(
            "single node",
            &fixture.expect_rejection(&fixture.client(), remote_task()).await,
            Code::NotLeader,
            "",
        );
        let fixture = fixture.with_another_node();
        assert_problem(
            "redirected",
            &fixture.expect_rejection(&fixture.client(), remote_task()).await,
            Code::NotLeader,
            "shard 1",
        );
        let before = tokio::time::Instant::now();
        assert_problem(
            "without redirects",
            &fixture.expect_rejection(&fixture.client_without_redirects(), remote_task()).await,
            Code::NotLeader,
            "shard 1",
        );
        assert!(
            before.elapsed() > Duration::from_secs(4),
            "the node should wait for a leader to be elected"
        );
        // A task that may go to any shard goes to one that this node leads.
        let response = fixture.call(&fixture.client(), unrouted_task()).await.unwrap();
        assert_eq!(
            response.task_id.parse::<boomerang_core::ItemId>().unwrap().slot().0 / 2_048,
            LOCAL_SHARD.0
        );
    }
}
