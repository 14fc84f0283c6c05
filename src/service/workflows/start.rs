//! Starts workflow runs.
//!
//! A run is stored in the slot of its key or concurrency key if it has one, otherwise in the slot
//! of its idempotency key, otherwise in any slot. The node that receives the request picks the
//! slot. That slot's leader reads the definition from its own replica of the system shard and
//! proposes it in chunks.
//!
//! A task or step that has started a run can *rejoin* it later: to *resume* it after a retry of the
//! parent run, or to *recall* (cancel) it.

use std::sync::Arc;

use boomerang_base::random;
use boomerang_core::{
    ClientNumber, Due, GroupId, Headers, IdempotencyHash, ItemId, LabelHash, Owner, SLOTS, Slot,
    Tags, WorkflowName, run_placement_hash, run_placement_text,
};
use boomerang_schema::codec;
use boomerang_schema::keys::workflows::{app_key_hash, hash_fields};
use boomerang_schema::rows::workflows::{AppKey, ConcurrencyLimit, OnConflict, RunSpec};
use boomerang_schema::rows::{Redacted, Waiter};
use boomerang_shard::workflows::{
    ChunkedDefinition, NewRun, RunAction, RunRejection, RunReply, RunRequest,
};
use boomerang_wire::peer::place_run_request::Action;
use boomerang_wire::peer::{PlaceRunRequest, PlaceRunResponse};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::detail::UsedUp;
use boomerang_wire::proto::publish_workflow_event_response::Started;
use boomerang_wire::proto::{CreateRunRequest, CreateRunResponse};
use boomerang_workflow::{Document, Json, NESTING_MAX, SizeLimit};
use rand::RngExt;

use super::access;
use super::access::BY_EVENT;
use super::definitions::{catalog_serial, load_definition, scan_workflows};
use super::state::{propose, quotas_of};
use crate::auth::authenticator::random_bytes;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::jobs::queues;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::call_leader;
use crate::{Service, common, system_replica};

const KEY_BYTES_MAX: usize = 256;
const SECRET_BYTES: usize = 16;
/// A minimal definition for a run that was cancelled before it started and whose client is over
/// quota. Such a run must still be stored, so that a late start with the same idempotency key is a
/// duplicate and does nothing.
const PLACEHOLDER: &str = r#"{"steps": [{"id": "recalled", "sleep": "0s"}]}"#;

/// A start request that has been validated against its workflow definition.
struct ValidatedStart {
    workflow: WorkflowName,
    version: u64,
    serial: u64,
    definition: Arc<ChunkedDefinition>,
    input: Json,
    tags: Tags,
    due: Due,
    key: Option<AppKey>,
    concurrency_limit: Option<ConcurrencyLimit>,
    /// The slot that the run's key or concurrency key requires.
    required_slot: Option<Slot>,
    author: Owner,
    may_sign: bool,
    /// The run's own size limit, and the size limit of each step that starts sub-workflows. See
    /// [`SizeLimit::divide`].
    size_limits: (SizeLimit, SizeLimit),
}

fn validate_key(
    owner: Owner,
    workflow: &WorkflowName,
    request: &PlaceRunRequest,
    concurrency_limit: Option<&ConcurrencyLimit>,
) -> Result<Option<AppKey>, Problem> {
    let text = request.key.as_str();
    let on_conflict = common::on_conflict(request.on_conflict, text)?;
    if text.is_empty() {
        return Ok(None);
    }
    check_field_size("key", text.len(), KEY_BYTES_MAX)?;
    if text.chars().any(char::is_control) {
        return Err(Problem::invalid("key", "contains control characters"));
    }
    if let Some(ConcurrencyLimit { key: concurrency_key, .. }) = concurrency_limit
        && concurrency_key.as_str() != run_placement_text(text)
    {
        return Err(Problem::invalid(
            "key",
            format!(
                "must equal the concurrency key that workflow '{workflow}' gives this run, or \
                 start with it in braces, as in '{{{concurrency_key}}}{text}'"
            ),
        ));
    }
    Ok(Some(AppKey {
        text: text.to_owned(),
        hash: app_key_hash(owner, workflow, text),
        on_conflict,
    }))
}

async fn validate(
    service: &Service,
    session: &Session,
    request: &PlaceRunRequest,
) -> Result<ValidatedStart, Problem> {
    if request.depth > NESTING_MAX {
        return Err(Problem::invalid(
            "workflow",
            format!("sub-workflows are nested more than {NESTING_MAX} deep"),
        ));
    }
    check_field_size("started_by", request.started_by.len(), KEY_BYTES_MAX)?;
    let namespace = session.caller.owner.namespace;
    let workflow = request.name.parse::<WorkflowName>()?;
    let (definition, retained) =
        load_definition(service, session, &workflow, request.version).await?;
    let may_sign = access::check_start(&session.caller, request, &retained)?;
    let head = &definition.head.head;
    let input = head.input(&request.input)?;
    let concurrency_limit =
        head.concurrency_key(&input)?.zip(head.concurrency.as_ref()).map(|(key, concurrency)| {
            ConcurrencyLimit {
                hash: run_placement_hash(namespace, &workflow, &key),
                key,
                limit: concurrency.limit,
            }
        });
    let tags = Tags::new(&request.run_name, request.labels.clone())
        .map_err(|error| error.rename("name", "run_name"))?;
    let delay_ms = (request.delay_ms > 0).then_some(request.delay_ms);
    let due = service.node.due(session, delay_ms, request.due_ms)?.unwrap_or_default();
    let key = validate_key(session.caller.owner, &workflow, request, concurrency_limit.as_ref())?;
    let required_slot = key
        .as_ref()
        .map(|key| run_placement_hash(namespace, &workflow, run_placement_text(&key.text)))
        .or(concurrency_limit.as_ref().map(|limit| limit.hash))
        .map(IdempotencyHash::slot);
    let size_limit = request
        .parent
        .map_or(SizeLimit::TREE, |parent| SizeLimit { steps: parent.steps, bytes: parent.bytes });
    let cost = SizeLimit {
        steps: head.step_count.into(),
        bytes: (definition.bytes + input.as_str().len()) as u64,
    };
    let size_limits = size_limit.divide(cost, definition.workflow_steps).ok_or_else(|| {
        let SizeLimit { steps, bytes } = size_limit;
        let text = format!(
            "workflow '{workflow}' exceeds the limit of {steps} steps and {bytes} bytes \
             inherited from its parent run; use fewer sub-workflows or attempts"
        );
        Problem::new(Code::LimitReached, text)
    })?;
    Ok(ValidatedStart {
        workflow,
        version: retained.version,
        serial: retained.serial,
        definition,
        input,
        tags,
        due,
        key,
        concurrency_limit,
        required_slot,
        author: retained.author,
        may_sign,
        size_limits,
    })
}

fn idempotency_key(session: &Session, request: &PlaceRunRequest) -> Option<IdempotencyHash> {
    let PlaceRunRequest { name, started_by, idempotency_key, .. } = request;
    let owner = session.caller.owner.to_bytes();
    (!idempotency_key.is_empty()).then(|| {
        hash_fields(&[&owner, name.as_bytes(), started_by.as_bytes(), idempotency_key.as_bytes()])
            .in_slot_of(idempotency_key)
    })
}

fn waiter_of(request: &PlaceRunRequest) -> Result<Option<Waiter>, Problem> {
    Ok((!request.waiter.is_empty()).then(|| codec::decode(&request.waiter)).transpose()?)
}

fn parse_slot(number: u32) -> Result<Slot, Problem> {
    let slot = u16::try_from(number).ok().filter(|number| *number < SLOTS);
    slot.map(Slot).ok_or_else(|| Problem::invalid("slot", "is out of range"))
}

/// Waits until this node has applied every previously acknowledged change to the namespace's
/// definitions.
async fn sync_catalog(node: &Arc<Node>, session: &Arc<Session>) -> Result<(), Problem> {
    if node.router.is_single_node() {
        return Ok(());
    }
    let request = PlaceRunRequest { action: Action::Catalog.into(), ..Default::default() };
    let response = call_leader(node, session, GroupId::SYSTEM, request).await?;
    catch_up(node, session, response.serial).await
}

/// Waits until this node has applied the changes to the namespace's definitions up to `min_serial`.
async fn catch_up(node: &Node, session: &Session, min_serial: u64) -> Result<(), Problem> {
    let namespace = session.caller.owner.namespace;
    system_replica::wait_until(node, || Ok(catalog_serial(node, namespace)? >= min_serial)).await
}

async fn call_slot_leader(
    node: &Arc<Node>,
    session: &Arc<Session>,
    slot: Slot,
    action: Action,
    request: &PlaceRunRequest,
) -> Result<PlaceRunResponse, Problem> {
    let request = PlaceRunRequest { action: action.into(), slot: slot.0.into(), ..request.clone() };
    call_leader(node, session, node.slots().group_of(slot), request).await
}

/// Returns the run that `response` names. If `response` points to another slot instead, looks up
/// the run there.
async fn resolve_run(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &PlaceRunRequest,
    mut response: PlaceRunResponse,
) -> Result<Option<CreateRunResponse>, Problem> {
    if let Some(reserved) = response.reserved {
        response =
            call_slot_leader(node, session, parse_slot(reserved)?, Action::Find, request).await?;
    }
    Ok(response.run)
}

/// Finds the run with the request's idempotency key, if there is one.
async fn find(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &PlaceRunRequest,
) -> Result<Option<CreateRunResponse>, Problem> {
    let Some(key) = idempotency_key(session, request) else { return Ok(None) };
    let response = call_slot_leader(node, session, key.slot(), Action::Find, request).await?;
    resolve_run(node, session, request, response).await
}

/// Starts a run from any node. `request` specifies what to run, and this function picks the slot.
pub(crate) async fn start(
    service: &Arc<Service>,
    session: &Arc<Session>,
    mut request: PlaceRunRequest,
) -> Result<CreateRunResponse, Problem> {
    check_field_size("idempotency_key", request.idempotency_key.len(), KEY_BYTES_MAX)?;
    // Validates the trace context.
    Headers::new("", "", &request.traceparent)?;
    sync_catalog(&service.node, session).await?;
    let ValidatedStart { version, required_slot, .. } =
        match validate(service, session, &request).await {
            Ok(validated) => validated,
            // This may be a retry of a start that succeeded before the definition changed.
            Err(problem) => return find(&service.node, session, &request).await?.ok_or(problem),
        };
    request.version = version;
    request.serial = catalog_serial(&service.node, session.caller.owner.namespace)?;
    let idempotency_slot = idempotency_key(session, &request).map(IdempotencyHash::slot);
    let run_slot = required_slot.or(idempotency_slot).unwrap_or_else(|| service.node.any_slot());
    // If the run goes to another slot than its idempotency key, first record the run's slot under
    // the key. If the key already has a run or a different slot, an earlier request used it.
    let mut earlier_start = None;
    if let Some(idempotency_slot) =
        idempotency_slot.filter(|idempotency_slot| *idempotency_slot != run_slot)
    {
        request.reserve = Some(run_slot.0.into());
        let response =
            call_slot_leader(&service.node, session, idempotency_slot, Action::Find, &request)
                .await?;
        earlier_start = (response.reserved != request.reserve).then_some(response);
    }
    let response = match earlier_start {
        Some(response) => response,
        None => call_slot_leader(&service.node, session, run_slot, Action::Start, &request).await?,
    };
    let key_conflict = || {
        Problem::new(
            Code::Conflict,
            "idempotency_key: was already used to start a run with a different key or concurrency \
             key; use a new idempotency key",
        )
    };
    resolve_run(&service.node, session, &request, response).await?.ok_or_else(key_conflict)
}

/// Resumes or recalls a run. Returns false if there is no such run to continue.
pub(crate) async fn rejoin(
    node: &Arc<Node>,
    session: &Arc<Session>,
    run: ItemId,
    action: Action,
    request: &PlaceRunRequest,
) -> Result<bool, Problem> {
    let request =
        PlaceRunRequest { run_id: run.to_string(), input: Default::default(), ..request.clone() };
    match call_slot_leader(node, session, run.slot(), action, &request).await {
        Err(problem) if problem.code == Code::NotFound => Ok(false),
        Err(problem) => Err(Problem { text: format!("run {run}: {}", problem.text), ..problem }),
        Ok(_) => Ok(true),
    }
}

pub(crate) async fn by_request(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: CreateRunRequest,
) -> Result<CreateRunResponse, Problem> {
    let CreateRunRequest {
        name,
        version,
        input,
        idempotency_key,
        traceparent,
        run_name,
        labels,
        delay_ms,
        due_ms,
        key,
        on_conflict,
    } = request;
    let input = input.into();
    let started_by = "request".to_owned();
    start(
        service,
        session,
        PlaceRunRequest {
            name,
            version,
            input,
            idempotency_key,
            started_by,
            traceparent,
            run_name,
            labels,
            delay_ms,
            due_ms,
            key,
            on_conflict,
            ..Default::default()
        },
    )
    .await
}

pub(crate) async fn by_event(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: proto::PublishWorkflowEventRequest,
) -> Result<proto::PublishWorkflowEventResponse, Problem> {
    let proto::PublishWorkflowEventRequest { event, input, idempotency_key, traceparent } = request;
    event.parse::<WorkflowName>().map_err(|invalid| invalid.in_field("event"))?;
    check_field_size("idempotency_key", idempotency_key.len(), KEY_BYTES_MAX)?;
    Json::value("input", input.as_bytes())?;
    Headers::new("", "", &traceparent)?;
    sync_catalog(&service.node, session).await?;
    let read = || scan_workflows(&service.node, session.caller.owner.namespace, None, usize::MAX);
    let mut workflows = service.node.read_record(session.caller.holder(), read).await?;
    workflows.retain(|(_, row)| row.is_triggered_by(&event, session.caller.owner));
    let common = PlaceRunRequest {
        input: input.into(),
        idempotency_key,
        started_by: format!("{BY_EVENT}{event}"),
        traceparent,
        ..Default::default()
    };
    let mut runs = Vec::new();
    for (name, row) in workflows {
        let workflow = name.to_string();
        // Pin the version whose subscription was just checked, because a later version may have
        // another author.
        let request = PlaceRunRequest {
            name: workflow.clone(),
            version: row.latest.version,
            ..common.clone()
        };
        let started = match start(service, session, request).await {
            Ok(run) => Started {
                workflow,
                run_id: run.run_id,
                duplicate: run.duplicate,
                error: String::new(),
            },
            Err(problem) if is_permanent_rejection(&problem) => {
                Started { workflow, error: problem.text, ..Default::default() }
            }
            Err(problem) if runs.is_empty() => return Err(problem),
            Err(problem) => {
                return Err(Problem::maybe_done(format!(
                    "the event was delivered to the workflows before '{name}', then failed: {}",
                    problem.text
                )));
            }
        };
        runs.push(started);
    }
    Ok(proto::PublishWorkflowEventResponse { runs, ..Default::default() })
}

/// Whether a start was permanently rejected, so that no run exists. An exhausted quota counts as
/// permanent, because a parent run that waited for quota could be the one holding it. A rate limit
/// counts as temporary.
pub(crate) fn is_permanent_rejection(problem: &Problem) -> bool {
    let is_rate_limited = problem
        .detail
        .as_ref()
        .is_some_and(|detail| detail.used_up() == UsedUp::RegistrationsPerSecond);
    !is_rate_limited
        && matches!(
            problem.code,
            Code::InvalidRequest
                | Code::NotFound
                | Code::Conflict
                | Code::LimitReached
                | Code::Unauthorized
        )
}

/// Handles the part of a start that runs on a shard leader: reads the serial number of the latest
/// definition change, looks up an idempotency key, or stores, resumes or recalls the run.
pub(crate) async fn place_run(
    service: &Service,
    session: &Session,
    request: PlaceRunRequest,
) -> Result<PlaceRunResponse, Problem> {
    let target_slot = parse_slot(request.slot)?;
    let mut response = PlaceRunResponse::default();
    let reply = match request.action() {
        Action::Catalog => {
            return Ok(PlaceRunResponse {
                serial: catalog_serial(&service.node, session.caller.owner.namespace)?,
                ..response
            });
        }
        Action::Find => {
            let key = idempotency_key(session, &request)
                .ok_or_else(|| Problem::invalid("idempotency_key", "is empty"))?;
            let owner = session.caller.owner;
            let reserve = request.reserve.map(parse_slot).transpose()?;
            let quota = match reserve {
                Some(_) if !request.precancelled => {
                    Box::pin(service.quotas.probe_idempotency_key(&service.node, owner)).await
                }
                _ => Ok(()),
            };
            let reserve = reserve.filter(|_| quota.is_ok());
            let waiter = waiter_of(&request)?;
            let labels = request.labels.iter().map(|(key, value)| LabelHash::new(key, value));
            let labels = labels.collect();
            let find = RunRequest::Find { owner, slot: target_slot, key, reserve, labels, waiter };
            let group = service.node.slots().group_of(target_slot);
            let reply = propose(&service.node, session.caller.holder(), group, find).await?;
            if reply == RunReply::Done {
                quota?;
            }
            reply
        }
        Action::Start => store(service, session, target_slot, request).await?,
        Action::Resume | Action::Recall => {
            let id: ItemId = request.run_id.parse()?;
            let action = rejoin_action(service, session, &request)?;
            let control = RunRequest::Control(id, session.caller.client.clone(), action);
            let group = service.node.group_of(id);
            propose(&service.node, session.caller.holder(), group, control).await?
        }
    };
    match reply {
        RunReply::Done => {}
        RunReply::Started { id, version, duplicate, replaced, due_ms, state } => {
            response.run = Some(CreateRunResponse {
                run_id: id.to_string(),
                version,
                duplicate,
                replaced,
                due_ms,
                state: state.into(),
                ..Default::default()
            });
        }
        RunReply::Reserved(slot) => response.reserved = Some(slot.0.into()),
        RunReply::Rejected(rejection) => return Err(rejection.into()),
    }
    Ok(response)
}

fn rejoin_action(
    service: &Service,
    session: &Session,
    request: &PlaceRunRequest,
) -> Result<RunAction, Problem> {
    let parent_retries = request.parent_retries;
    if request.action() == Action::Recall {
        let reason = match request.parent {
            Some(_) => "the step that started it has ended",
            None => "the task that started it was cancelled, or its next occurrence has started",
        };
        return Ok(RunAction::Recall { parent_retries, reason: reason.to_owned() });
    }
    // The parent's retry was checked against the same quota.
    let waiter = waiter_of(request)?.ok_or_else(|| Problem::invalid("waiter", "is empty"))?;
    let quotas = quotas_of(service, session.caller.owner);
    Ok(RunAction::Resume { parent_retries, is_forced: request.is_forced, waiter, quotas })
}

async fn store(
    service: &Service,
    session: &Session,
    slot: Slot,
    request: PlaceRunRequest,
) -> Result<RunReply, Problem> {
    catch_up(&service.node, session, request.serial).await?;
    // The requesting node already ran this validation, so a failure means that the definition has
    // changed since, or that no compiler was free. Reject as busy, so that the start is retried.
    let validated = validate(service, session, &request).await.ok();
    let validated = validated
        .filter(|validated| validated.required_slot.is_none_or(|required| required == slot));
    let mut start = validated.ok_or(RunRejection::Busy)?;
    let owner = session.caller.owner;
    let bytes = start.definition.bytes + start.input.as_str().len() + start.tags.bytes();
    let mut quota = service.quotas.reserve_capacity(&service.node, owner, 1, bytes).await;
    let reservation = quota.take_task(|| bytes);
    if reservation.is_err() && request.precancelled {
        start.definition = Arc::new(ChunkedDefinition::from(
            Document::from_json(PLACEHOLDER)?.compile(&start.workflow, None)?,
        ));
        start.input = start.definition.head.head.input(b"")?;
    }
    let lacks_idempotency_quota = reservation.is_err()
        && !request.idempotency_key.is_empty()
        && Box::pin(service.quotas.probe_idempotency_key(&service.node, owner)).await.is_err();
    if lacks_idempotency_quota && let Some(key) = &mut start.key {
        // Keeping or replacing the key's holder would store the idempotency key, for which there is
        // no quota. Only a repeated request can succeed now.
        key.on_conflict = OnConflict::Reject;
    }
    let definition = start.definition.clone();
    let new_run = new_run(service, session, request, start, reservation.is_err())?;
    let group = service.node.slots().group_of(slot);
    let id = ItemId::new(service.node.clock.now_ms(), slot, random::new_rng().random());
    let holder = session.caller.holder();
    let mut reply =
        propose(&service.node, holder, group, RunRequest::Start(id, Box::new(new_run))).await?;
    for chunk in &definition.chunks[1..] {
        if reply == RunReply::Done {
            reply =
                propose(&service.node, holder, group, RunRequest::Load(id, chunk.clone())).await?;
        }
    }
    match (reply, reservation) {
        (RunReply::Rejected(RunRejection::OverQuota), Err(shortfall)) => Err(shortfall.into()),
        (RunReply::Rejected(RunRejection::KeyInUse(_)), Err(shortfall))
            if lacks_idempotency_quota =>
        {
            Err(shortfall.into())
        }
        (reply, _) => Ok(reply),
    }
}

/// Builds the run to propose. If it `lacks_quota` and is precancelled, it is a [`PLACEHOLDER`].
fn new_run(
    service: &Service,
    session: &Session,
    request: PlaceRunRequest,
    start: ValidatedStart,
    lacks_quota: bool,
) -> Result<NewRun, Problem> {
    let ValidatedStart {
        workflow,
        version,
        serial,
        definition,
        input,
        tags,
        due,
        key,
        concurrency_limit,
        author,
        may_sign,
        size_limits: (size_limit, step_size_limit),
        ..
    } = start;
    let owner = session.caller.owner;
    let mut ordered_queues = Vec::new();
    for queue in &definition.fan_out_queues {
        if queues::settings(&service.node, owner.namespace, queue)?.is_some_and(|it| it.ordered) {
            ordered_queues.push(queue.clone());
        }
    }
    let head = definition.head.clone();
    let waiter = waiter_of(&request)?;
    let spec = RunSpec {
        owner,
        client: session.caller.client.clone(),
        author,
        starter: request
            .parent
            .map_or(owner, |parent| Owner { client: ClientNumber(parent.author), ..owner }),
        allow_starter: head.head.allow_starter.clone(),
        may_sign,
        size_limit,
        step_size_limit,
        cleanup_timeout_ms: definition.cleanup_timeout_ms,
        workflow,
        version,
        serial,
        tags,
        key,
        idempotency: idempotency_key(session, &request),
        started_by: request.started_by,
        depth: request.depth,
        concurrency_limit,
        secret: Redacted(if definition.has_tokens {
            random_bytes(SECRET_BYTES)
        } else {
            Vec::new()
        }),
        step_count: head.head.step_count,
        compensations: head.head.compensations.clone(),
        finally: head.head.finally,
        timeout_ms: head.head.timeout_ms,
        traceparent: Some(request.traceparent)
            .filter(|text| !text.is_empty() && !request.precancelled),
        scheduled_for_ms: request.scheduled_for_ms,
        ordered_queues,
        is_placeholder: lacks_quota && request.precancelled,
    };
    let over_quota = lacks_quota && !request.precancelled;
    Ok(NewRun {
        spec,
        head,
        input: input.as_str().to_owned().into(),
        due,
        step_definitions: if over_quota { [].into() } else { definition.chunks[0].clone() },
        quotas: quotas_of(service, owner),
        over_quota,
        is_precancelled: request.precancelled,
        waiter,
    })
}
