//! The definitions of workflows. They lie in group 0, and each node reads its own copy. Like queues they belong to their namespace:
//! all its producers may read and start them, but replace or delete only their own, and start no other's that has a secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_schema::codec::Stored;
use boomerang_schema::keys::workflows::{RunKey, RunPrefix};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::workflows::{CatalogRow, KeptVersion, Summary, VersionRow, WorkflowRow};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::workflows::{Blueprint, RunRefusal, RunReply, RunRequest};
use boomerang_task::workflow::{Document, Graph, Head};
use boomerang_task::{Callback, ClientId, ClientNumber, GroupId, NamespaceId, Right, Secret, WorkflowName};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::workflows::nodes;
use prost::Message;

use super::parse::parse;
use super::state::propose;
use crate::audit::done_by;
use crate::auth::sessions::Session;
use crate::jobs::page_limit;
use crate::login::LoginService;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{ITEM_BYTES, page_bytes};
use crate::workflows::WorkflowService;

/// Distinct names in all `approvers` lists of a definition.
const APPROVERS_MAX: usize = 256;

fn read<T: Stored>(node: &Node, key: &RunKey) -> Result<Option<T>, StoreError> {
    get_row(&node.store, &Key::run(GroupId::CLUSTER, key))
}

/// The number of the last change to a namespace's workflows that this node knows.
pub(super) fn serial(node: &Node, namespace: NamespaceId) -> Result<u64, Problem> {
    Ok(read::<CatalogRow>(node, &RunKey::Catalog(namespace))?.map_or(0, |catalog| catalog.serial))
}

fn unknown(name: &WorkflowName) -> Problem {
    Problem::new(Code::NotFound, format!("workflow '{name}' is not known"))
}

/// One version, of which 0 is the latest; and the number of the latest.
fn kept(node: &Node, namespace: NamespaceId, name: &WorkflowName, version: u64) -> Result<(KeptVersion, u64), Problem> {
    let row: WorkflowRow = read(node, &RunKey::Workflow(namespace, name.clone()))?.ok_or_else(|| unknown(name))?;
    let found = row.kept.iter().rfind(|kept| version == 0 || kept.version == version);
    let gone =
        || Problem::new(Code::NotFound, format!("workflow '{name}' has no version {version}, or no longer keeps it"));
    Ok((*found.ok_or_else(gone)?, row.latest.version))
}

fn compiled(
    node: &Node,
    namespace: NamespaceId,
    name: &WorkflowName,
    wanted: KeptVersion,
) -> Result<(VersionRow, Graph), Problem> {
    let row: Option<VersionRow> = read(node, &RunKey::Version(namespace, name.clone(), wanted.version))?;
    // The workflow may have been deleted and stored anew since.
    let is_same = kept(node, namespace, name, wanted.version)?.0 == wanted;
    let row = row.filter(|_| is_same).ok_or(RunRefusal::Busy)?;
    let graph = Document::from_json(&row.document)?.compile(name, row.secret.as_ref())?;
    let graph = graph.with_callback_retry(node.config.callback_retry).with_approvers(&row.approvers);
    Ok((row, graph))
}

/// A version as runs take it, and what is noted of it.
pub(super) async fn blueprint(
    service: &WorkflowService,
    namespace: NamespaceId,
    name: &WorkflowName,
    version: u64,
) -> Result<(Arc<Blueprint>, KeptVersion), Problem> {
    let (kept, _) = kept(&service.node, namespace, name, version)?;
    let compile = || compiled(&service.node, namespace, name, kept).map(|(_, graph)| Blueprint::from(graph));
    Ok((service.blueprints.get_or_compile((namespace, kept.serial), compile).await?, kept))
}

/// At most `limit` workflows, by name.
pub(super) fn by_name(
    node: &Node,
    namespace: NamespaceId,
    behind: Option<WorkflowName>,
    limit: usize,
) -> Result<Vec<(WorkflowName, WorkflowRow)>, StoreError> {
    let (first, until) = Key::run_range(GroupId::CLUSTER, RunPrefix::Workflows(namespace));
    let from = behind.map_or(first, |name| Key::run(GroupId::CLUSTER, &RunKey::Workflow(namespace, name)).join(&[0]));
    let decode = |(key, value): &(Vec<u8>, Vec<u8>)| match parse_state(key) {
        Some((_, Parsed::Run(RunKey::Workflow(_, name)))) => Ok((name, codec::decode::<WorkflowRow>(value)?)),
        _ => Err(StoreError::damaged(WorkflowRow::NAME, "its key cannot be read")),
    };
    node.store.scan_state(&from, &until, limit)?.iter().map(decode).collect()
}

fn shown(name: &WorkflowName, summary: Summary, latest_version: u64) -> proto::Workflow {
    let Summary { version, client, created_ms, description, step_count, events } = summary;
    let (name, client_id) = (name.to_string(), client.to_string());
    proto::Workflow { name, version, latest_version, description, client_id, created_ms, step_count, events }
}

fn sealed(node: &Node, secret: Option<Secret>) -> Option<Secret> {
    let mut callback = Callback::of_client();
    callback.options.secret = secret;
    node.keyring.seal(callback).options.secret
}

/// Resolves the approvers' names once, so that a client that gets one of them later inherits nothing.
fn resolve_approvers(
    login: &LoginService,
    namespace: NamespaceId,
    graph: &Graph,
) -> Result<BTreeMap<String, ClientNumber>, Problem> {
    let names = graph.approvers();
    if names.len() > APPROVERS_MAX {
        return Err(Problem::invalid(format!("approvers: {} names, the limit is {APPROVERS_MAX}", names.len())));
    }
    let resolve = |name: &str| -> Result<(String, ClientNumber), Problem> {
        let unknown = || {
            Problem::invalid(format!(
                "approvers: no client '{name:.128}' has a role in this namespace; register it first"
            ))
        };
        let client: ClientId = name.parse().map_err(|_| unknown())?;
        let directory = &login.node.directory;
        let registered = directory.client(&client)?.filter(|row| !row.grants.roles_in(namespace).is_empty());
        let number = match (registered, &login.tokens) {
            (Some(row), _) => row.number,
            _ if login.is_open() => directory.number(&client)?,
            (None, Some(tokens)) => ClientNumber::of_unregistered(tokens.issuer(), &client),
            (None, None) => return Err(unknown()),
        };
        Ok((name.to_owned(), number))
    };
    names.into_iter().map(resolve).collect()
}

/// The entry of the audit log for a change. Entries are kept for long, so a client that makes too many is refused.
fn audited(
    service: &WorkflowService,
    session: &Session,
    action: &str,
    name: &WorkflowName,
    note: &str,
) -> Result<Box<AuditRow>, Problem> {
    let owner = session.caller.owner;
    service.throttle.admit(owner.client, "changes of workflows", service.node.clock.now_ms())?;
    Ok(Box::new(AuditRow { namespace: Some(owner.namespace), ..done_by(&session.caller, action, name, note) }))
}

pub(crate) async fn put(
    service: &Arc<WorkflowService>,
    session: &Arc<Session>,
    request: proto::PutWorkflowRequest,
) -> Result<proto::PutWorkflowResponse, Problem> {
    let name: WorkflowName = request.name.parse()?;
    let plain = (!request.secret.is_empty()).then(|| Secret::new(&request.secret)).transpose()?;
    let (its_name, secret, validate_only) = (name.clone(), sealed(&service.node, plain.clone()), request.validate_only);
    let login = service.login.clone();
    let compile = move |node: &Node, session: &Session| {
        let document = parse(&request.text)?;
        let graph = document.compile(&its_name, secret.as_ref())?;
        let nodes = if validate_only { nodes(&graph) } else { Vec::new() };
        let approvers = resolve_approvers(&login, session.caller.owner.namespace, &graph)?;
        let Head { description, step_count, events, .. } = graph.head;
        let (client, created_ms) = (session.caller.client.clone(), node.clock.now_ms());
        let summary = Summary { version: 0, client, created_ms, description, step_count, events };
        Ok((VersionRow { summary, document: document.as_str().to_owned(), secret, approvers }, nodes))
    };
    let (mut row, graph) = service.node.read_page(session.clone(), compile).await?;
    let answer = |summary: Summary, created| {
        let latest = summary.version;
        proto::PutWorkflowResponse { workflow: Some(shown(&name, summary, latest)), created, ..Default::default() }
    };
    if validate_only {
        return Ok(proto::PutWorkflowResponse { graph, ..answer(row.summary, false) });
    }
    let (owner, reach) = (session.caller.owner, session.caller.reach(Right::Change));
    // If another version comes in between, this one is not stored, and is tried again on top of it.
    loop {
        let known: Option<WorkflowRow> = read(&service.node, &RunKey::Workflow(owner.namespace, name.clone()))?;
        if known.as_ref().is_some_and(|known| !reach.holds(known.owner)) {
            return Err(RunRefusal::Foreign.into());
        }
        let is_own = known.as_ref().is_some_and(|known| known.owner == owner);
        let latest = known.map_or(0, |known| known.latest.version);
        if let Some(before) =
            read::<VersionRow>(&service.node, &RunKey::Version(owner.namespace, name.clone(), latest))?
            && is_own
            && before.document == row.document
            && before.approvers == row.approvers
            && before.secret.as_ref().and_then(|secret| service.node.keyring.open(secret).ok()) == plain
        {
            return Ok(answer(before.summary, false));
        }
        row.summary.version = latest + 1;
        let note = format!("version {}{}", latest + 1, if plain.is_some() { ", with a secret" } else { "" });
        let entry = audited(service, session, "workflow.put", &name, &note)?;
        let put = RunRequest::Put { owner, reach, name: name.clone(), version: Box::new(row.clone()), entry };
        match propose(&service.node, GroupId::CLUSTER, put).await? {
            RunReply::Refused(RunRefusal::Busy) => {}
            RunReply::Refused(refusal) => return Err(refusal.into()),
            _ => return Ok(answer(row.summary, true)),
        }
    }
}

pub(crate) async fn delete(
    service: &WorkflowService,
    session: &Session,
    request: proto::DeleteWorkflowRequest,
) -> Result<proto::DeleteWorkflowResponse, Problem> {
    let name: WorkflowName = request.name.parse()?;
    let (namespace, reach) = (session.caller.owner.namespace, session.caller.reach(Right::Change));
    let entry = audited(service, session, "workflow.delete", &name, "")?;
    match propose(&service.node, GroupId::CLUSTER, RunRequest::Delete { namespace, reach, name: name.clone(), entry })
        .await?
    {
        RunReply::Refused(RunRefusal::NotFound) => Err(unknown(&name)),
        RunReply::Refused(refusal) => Err(refusal.into()),
        _ => Ok(Default::default()),
    }
}

pub(crate) fn get(
    node: &Node,
    session: &Session,
    request: &proto::GetWorkflowRequest,
) -> Result<proto::GetWorkflowResponse, Problem> {
    let (namespace, name) = (session.caller.owner.namespace, request.name.parse::<WorkflowName>()?);
    let (wanted, latest) = kept(node, namespace, &name, request.version)?;
    let (row, graph) = compiled(node, namespace, &name, wanted)?;
    let workflow = Some(shown(&name, row.summary, latest));
    Ok(proto::GetWorkflowResponse { workflow, definition: row.document, graph: nodes(&graph), ..Default::default() })
}

pub(crate) fn list(
    node: &Node,
    session: &Session,
    request: &proto::ListWorkflowsRequest,
) -> Result<proto::ListWorkflowsResponse, Problem> {
    let behind = (!request.next_token.is_empty()).then(|| request.next_token.parse::<WorkflowName>()).transpose();
    let behind = behind.map_err(|_| Problem::invalid("next_token: is not one of this list"))?;
    let (limit, mut bytes, mut page) = (page_limit(request.limit), 0, proto::ListWorkflowsResponse::default());
    for (name, WorkflowRow { latest: summary, .. }) in by_name(node, session.caller.owner.namespace, behind, limit + 1)?
    {
        let version = summary.version;
        let workflow = shown(&name, summary, version);
        bytes += ITEM_BYTES + workflow.encoded_len();
        if let Some(last) = page.workflows.last().filter(|_| page.workflows.len() == limit || bytes > page_bytes(node))
        {
            page.next_token = last.name.clone();
            break;
        }
        page.workflows.push(workflow);
    }
    Ok(page)
}
