//! Stores, reads and deletes workflow definitions.
//!
//! Definitions are stored in the system shard, and each node reads its local replica. Like queues,
//! they belong to a namespace. Any producer in the namespace may read and start them, except that
//! it may not start another client's workflow that has a secret or uses a destination. A producer
//! may replace or delete only its own workflows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use boomerang_core::{
    Callback, ClientId, ClientNumber, DestinationUser, GroupId, NamespaceId, Permission, Secret,
    WorkflowName,
};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::workflows::{RetainedVersion, Summary, VersionRow, WorkflowRow};
use boomerang_schema::{StoreError, table};
use boomerang_shard::workflows::{ChunkedDefinition, RunRejection, RunReply, RunRequest};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_workflow::{Document, Graph, Head, Step, Work, nodes};

use super::list_runs;
use super::parse::parse;
use super::state::propose;
use crate::audit::caller_entry;
use crate::auth::sessions::Session;
use crate::login::LoginService;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_budget;
use crate::scan::invalid_page_token;
use crate::{Service, references};

/// Maximum distinct names across all `approvers` lists of a definition.
const APPROVERS_MAX: usize = 256;

/// The serial number of the latest change to the namespace's workflows that this node has applied.
pub(super) fn catalog_serial(node: &Node, namespace: NamespaceId) -> Result<u64, Problem> {
    Ok(Key::catalog(namespace).read(&node.store)?.map_or(0, |catalog| catalog.serial))
}

fn unknown_workflow(name: &WorkflowName) -> Problem {
    let text = format!(
        "workflow '{name}' not found in this namespace; check the name, or store its definition \
         first"
    );
    Problem::new(Code::NotFound, text)
}

/// Looks up a version, where 0 means the latest. Also returns the latest version number.
fn find_version(
    node: &Node,
    namespace: NamespaceId,
    name: &WorkflowName,
    version: u64,
) -> Result<(RetainedVersion, u64), Problem> {
    let row =
        Key::workflow(namespace, name).read(&node.store)?.ok_or_else(|| unknown_workflow(name))?;
    let found = row.retained.iter().rfind(|retained| version == 0 || retained.version == version);
    let not_found = || {
        Problem::new(
            Code::NotFound,
            format!(
                "version {version} of workflow '{name}' does not exist or is no longer retained"
            ),
        )
    };
    Ok((*found.ok_or_else(not_found)?, row.latest.version))
}

fn compile_version(
    node: &Node,
    namespace: NamespaceId,
    name: &WorkflowName,
    retained: RetainedVersion,
) -> Result<(VersionRow, Graph), Problem> {
    let row = Key::workflow_version(namespace, retained.version, name).read(&node.store)?;
    // The workflow may have been deleted and recreated since `retained` was read.
    let is_same = find_version(node, namespace, name, retained.version)?.0 == retained;
    let row = row.filter(|_| is_same).ok_or(RunRejection::Busy)?;
    let secret = seal_secret(node, row.secret.clone());
    let mut graph = Document::from_json(&row.document)?.compile(name, secret.as_ref())?;
    if let Some(user) = &row.destination_user {
        graph.set_destination_user(user);
    }
    let graph = graph.with_approvers(&row.approvers);
    Ok((row, graph))
}

/// Returns the compiled definition of a version, from the cache if possible, and the version's
/// metadata.
pub(super) async fn load_definition(
    service: &Service,
    session: &Session,
    name: &WorkflowName,
    version: u64,
) -> Result<(Arc<ChunkedDefinition>, RetainedVersion), Problem> {
    let namespace = session.caller.owner.namespace;
    let (retained, _) = find_version(&service.node, namespace, name, version)?;
    let defaults = service.node.retry_defaults(namespace)?;
    let (_, data_key) = service.node.keyring.data_keys();
    let name = name.clone();
    let compile = service.node.compile(session.caller.holder(), move |node| {
        compile_version(node, namespace, &name, retained)
            .map(|(_, graph)| ChunkedDefinition::from(graph.with_retry_defaults(defaults)))
    });
    Ok((
        service
            .definition_cache
            .get_or_compile((namespace, retained.serial, defaults, data_key), compile)
            .await?,
        retained,
    ))
}

/// Returns up to `limit` workflows in name order, starting after `after`.
pub(super) fn scan_workflows(
    node: &Node,
    namespace: NamespaceId,
    after: Option<WorkflowName>,
    limit: usize,
) -> Result<Vec<(WorkflowName, WorkflowRow)>, StoreError> {
    let mut range = table::Workflow::range().namespace(namespace);
    if let Some(name) = after {
        range = range.start_after(Key::workflow(namespace, &name));
    }
    Ok(range.scan(&node.store, limit)?.into_iter().map(|(key, row)| (key.name, row)).collect())
}

fn to_proto(name: &WorkflowName, summary: Summary, latest_version: u64) -> proto::Workflow {
    let Summary { version, client, created_ms, description, step_count, events } = summary;
    let name = name.to_string();
    let client_id = client.to_string();
    proto::Workflow {
        name,
        version,
        latest_version,
        description,
        client_id,
        created_ms,
        step_count,
        events,
    }
}

fn seal_secret(node: &Node, secret: Option<Secret>) -> Option<Secret> {
    let mut callback = Callback::client_default();
    callback.options.secret = secret;
    node.keyring.seal(callback).options.secret
}

/// Resolves approver names to client numbers when the definition is stored, so that a later client
/// with the same name does not become an approver.
fn resolve_approvers(
    login: &LoginService,
    namespace: NamespaceId,
    graph: &Graph,
) -> Result<BTreeMap<String, ClientNumber>, Problem> {
    let names = graph.approvers();
    if names.len() > APPROVERS_MAX {
        return Err(Problem::invalid(
            "approvers",
            format!("{} names, the limit is {APPROVERS_MAX}", names.len()),
        ));
    }
    let resolve = |name: &str| -> Result<(String, ClientNumber), Problem> {
        let unknown = || {
            Problem::invalid(
                "approvers",
                format!("no client '{name:.128}' has a role in this namespace; register it first"),
            )
        };
        let client: ClientId = name.parse().map_err(|_| unknown())?;
        let directory = &login.node.directory;
        let registered =
            directory.client(&client)?.filter(|row| !row.grants.roles_in(namespace).is_empty());
        let number = match (registered, &login.tokens) {
            (Some(row), _) => row.number,
            _ if login.is_open() => directory.number(&client)?,
            (None, Some(tokens)) => ClientNumber::for_unregistered(tokens.issuer(), &client),
            (None, None) => return Err(unknown()),
        };
        Ok((name.to_owned(), number))
    };
    names.into_iter().map(resolve).collect()
}

/// Rejects callback steps that can never work. Returns the value for
/// [`VersionRow::destination_user`].
fn check_callbacks(
    node: &Node,
    session: &Session,
    graph: &Graph,
) -> Result<Option<DestinationUser>, Problem> {
    let mut uses_destination = false;
    for step in &graph.steps {
        for callback in step.work.iter().filter_map(|work| work.callback()) {
            let field = format!("steps.{}.callback", step.id);
            references::check_address(node, session.caller.owner.namespace, &field, callback)?;
            references::check_reference(node, &session.caller, &field, callback)?;
            uses_destination |= callback.destination().is_some();
        }
    }
    Ok(uses_destination.then(|| references::destination_user(&session.caller)))
}

/// The handlers named `WORKFLOW.*`. The SDKs' builders derive such names from step IDs.
fn derived_handlers<'a>(
    name: &WorkflowName,
    steps: impl Iterator<Item = &'a Step>,
) -> BTreeSet<String> {
    let prefix = format!("{name}.");
    let handlers = steps.flat_map(|step| &step.work).filter_map(Work::handler);
    handlers.filter(|handler| handler.starts_with(&prefix)).map(str::to_owned).collect()
}

/// Rejects a version that drops a derived handler, as renaming or removing a step does, while
/// unfinished runs may call it. Workers built with that version could not execute their jobs.
async fn check_dropped_handlers(
    service: &Service,
    session: &Arc<Session>,
    name: &WorkflowName,
    handlers: &BTreeSet<String>,
) -> Result<(), Problem> {
    let latest = match load_definition(service, session, name, 0).await {
        // A version that this release cannot compile must remain replaceable.
        Err(problem) if matches!(problem.code, Code::InvalidRequest | Code::NotFound) => {
            return Ok(());
        }
        loaded => loaded?.0,
    };
    let steps: Vec<&Step> =
        latest.chunks.iter().flat_map(|chunk| chunk.iter()).map(|row| &row.step).collect();
    let may_run = |step: &&Step| {
        let undone = step.compensates.and_then(|undone| steps.get(undone.step as usize));
        !step.is_disabled() && undone.is_none_or(|undone| !undone.is_disabled())
    };
    let previous = derived_handlers(name, steps.iter().copied().filter(may_run));
    let Some(old) = previous.difference(handlers).next() else { return Ok(()) };
    let unfinished = proto::ListRunsRequest {
        workflow: name.to_string(),
        finished: Some(false),
        limit: 1,
        ..Default::default()
    };
    let page = list_runs::list(service, session, unfinished).await?;
    if page.runs.is_empty() && page.next_token.is_empty() {
        return Ok(());
    }
    let text = format!(
        "steps: this version drops the handler '{old}', but unfinished runs may still call it; \
         give a renamed step `handler: {old}` (in an SDK's builder, set its original ID), or keep \
         the old step with `if: false` until those runs have finished"
    );
    Err(Problem::new(Code::Conflict, text))
}

/// Builds the audit entry for a change. Also rate-limits the client's changes, because each one
/// leaves an audit entry that is retained for a long time.
fn audit_entry(
    service: &Service,
    session: &Session,
    action: &str,
    name: &WorkflowName,
    note: &str,
) -> Result<Box<AuditRow>, Problem> {
    service.node.throttle.admit(
        &session.caller,
        "workflow changes",
        service.node.clock.now_ms(),
    )?;
    Ok(Box::new(AuditRow {
        namespace: Some(session.caller.owner.namespace),
        ..caller_entry(&session.caller, action, name, note)
    }))
}

pub(crate) async fn put(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: proto::PutWorkflowRequest,
) -> Result<proto::PutWorkflowResponse, Problem> {
    let name: WorkflowName = request.name.parse()?;
    let plain_secret =
        (!request.secret.is_empty()).then(|| Secret::new(&request.secret)).transpose()?;
    let owned_name = name.clone();
    let secret = seal_secret(&service.node, plain_secret.clone());
    let validate_only = request.validate_only;
    let login = service.login.clone();
    let owned_session = session.clone();
    let compile = move |node: &Node| {
        let session = &owned_session;
        let document = parse(&request.text)?;
        let graph = document.compile(&owned_name, secret.as_ref())?;
        let nodes = if validate_only { nodes(&graph) } else { Vec::new() };
        let approvers = resolve_approvers(&login, session.caller.owner.namespace, &graph)?;
        let destination_user = check_callbacks(node, session, &graph)?;
        let handlers = derived_handlers(&owned_name, graph.steps.iter());
        let Head { description, step_count, events, .. } = graph.head;
        let client = session.caller.client.clone();
        let created_ms = node.clock.now_ms();
        let summary = Summary { version: 0, client, created_ms, description, step_count, events };
        Ok((
            VersionRow {
                summary,
                document: document.as_str().to_owned(),
                secret,
                approvers,
                destination_user,
            },
            nodes,
            handlers,
        ))
    };
    let (mut row, graph_nodes, handlers) =
        service.node.compile(session.caller.holder(), compile).await?;
    let response = |summary: Summary, created| {
        let latest = summary.version;
        proto::PutWorkflowResponse {
            workflow: Some(to_proto(&name, summary, latest)),
            created,
            ..Default::default()
        }
    };
    let owner = session.caller.owner;
    let access_scope = session.caller.access_scope(Permission::Change);
    // If another version is stored concurrently, the proposal is rejected as busy. The loop then
    // retries with the next version number.
    loop {
        let existing = Key::workflow(owner.namespace, &name).read(&service.node.store)?;
        let is_callers_workflow = existing.as_ref().is_some_and(|existing| existing.owner == owner);
        let latest = existing.as_ref().map_or(0, |existing| existing.latest.version);
        let latest_key = Key::workflow_version(owner.namespace, latest, &name);
        let identical = latest_key.read(&service.node.store)?.filter(|previous| {
            is_callers_workflow
                && previous.document == row.document
                && previous.approvers == row.approvers
                && previous.destination_user == row.destination_user
                && previous
                    .secret
                    .as_ref()
                    .and_then(|secret| service.node.keyring.open(secret).ok())
                    == plain_secret
        });
        if latest > 0 && identical.is_none() {
            Box::pin(check_dropped_handlers(service, session, &name, &handlers)).await?;
        }
        if validate_only {
            let created = identical.is_none();
            return Ok(proto::PutWorkflowResponse {
                graph: graph_nodes,
                ..response(row.summary, created)
            });
        }
        if existing.is_some_and(|existing| !access_scope.contains(existing.owner)) {
            return Err(RunRejection::NotOwner.into());
        }
        if let Some(previous) = identical {
            return Ok(response(previous.summary, false));
        }
        row.summary.version = latest + 1;
        let note = format!(
            "version {}{}",
            latest + 1,
            if plain_secret.is_some() { ", with a secret" } else { "" }
        );
        let entry = audit_entry(service, session, "workflow.put", &name, &note)?;
        let put = RunRequest::Put {
            owner,
            access_scope,
            name: name.clone(),
            version: Box::new(row.clone()),
            entry,
        };
        match propose(&service.node, session.caller.holder(), GroupId::SYSTEM, put).await? {
            RunReply::Rejected(RunRejection::Busy) => {}
            RunReply::Rejected(rejection) => return Err(rejection.into()),
            _ => return Ok(response(row.summary, true)),
        }
    }
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: proto::DeleteWorkflowRequest,
) -> Result<proto::DeleteWorkflowResponse, Problem> {
    let name: WorkflowName = request.name.parse()?;
    let namespace = session.caller.owner.namespace;
    let access_scope = session.caller.access_scope(Permission::Change);
    let entry = audit_entry(service, session, "workflow.delete", &name, "")?;
    match propose(
        &service.node,
        session.caller.holder(),
        GroupId::SYSTEM,
        RunRequest::Delete { namespace, access_scope, name: name.clone(), entry },
    )
    .await?
    {
        RunReply::Rejected(RunRejection::NotFound) => Err(unknown_workflow(&name)),
        RunReply::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(Default::default()),
    }
}

pub(crate) async fn get(
    service: &Service,
    session: &Session,
    request: proto::GetWorkflowRequest,
) -> Result<proto::GetWorkflowResponse, Problem> {
    let namespace = session.caller.owner.namespace;
    let name = request.name.parse::<WorkflowName>()?;
    let compile = move |node: &Node| {
        let (retained, latest) = find_version(node, namespace, &name, request.version)?;
        let (row, graph) = compile_version(node, namespace, &name, retained)?;
        let workflow = Some(to_proto(&name, row.summary, latest));
        Ok(proto::GetWorkflowResponse {
            workflow,
            definition: row.document,
            graph: nodes(&graph),
            ..Default::default()
        })
    };
    service.node.compile(session.caller.holder(), compile).await
}

pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &proto::ListWorkflowsRequest,
) -> Result<proto::ListWorkflowsResponse, Problem> {
    let after = (!request.next_token.is_empty())
        .then(|| request.next_token.parse::<WorkflowName>())
        .transpose();
    let after = after.map_err(|_| invalid_page_token())?;
    let mut budget = page_budget(&service.node, request.limit);
    let mut page = proto::ListWorkflowsResponse::default();
    for (name, WorkflowRow { latest: summary, .. }) in
        scan_workflows(&service.node, session.caller.owner.namespace, after, budget.items + 1)?
    {
        let version = summary.version;
        let workflow = to_proto(&name, summary, version);
        if !budget.admit(page.workflows.len(), &workflow)
            && let Some(last) = page.workflows.last()
        {
            page.next_token = last.name.clone();
            break;
        }
        page.workflows.push(workflow);
    }
    Ok(page)
}
