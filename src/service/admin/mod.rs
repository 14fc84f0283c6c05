//! Administration of clients, API keys, namespaces, quotas and the cluster.
//!
//! [`administer`] commits a change and its audit entry atomically.

pub mod alarms;
pub(crate) mod cluster;
mod create_key;
mod list_audit;
mod list_clients;
mod list_keys;
mod list_namespaces;
pub(crate) mod liveness;
mod log_out;
mod put_namespace;
mod put_quota;
mod register_client;
mod remove_client;
mod repair_clock;
mod revoke_key;
pub mod sealing_key;
mod shard_map;
mod upgrade;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::flags::ShownSetting;
use boomerang_cluster::Control;
use boomerang_cluster::verify::Marks;
use boomerang_dispatch::propose::Ask;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ClientRow;
use boomerang_shard::{Act, Administer, CalendarAct, PutApiKey, PutClient, Reply, Request};
use boomerang_task::{ClientId, Grants, GroupId, NamespaceId, NamespaceName, Place, RoleIn, Roles};
use boomerang_wire::problems::Code;

use crate::audit::done_by;
use crate::auth::sessions::Session;
use crate::auth::throttle::Throttle;
use crate::login::LoginService;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::Quotas;

const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1_000;
/// Rows read at a time.
const ROWS_PER_READ: usize = 256;
/// Rows looked at for one page.
const LOOKED_AT_MAX: usize = 10_000;

/// Dependencies of client and cluster administration.
pub(crate) struct AdminService {
    pub node: Arc<Node>,
    pub login: Arc<LoginService>,
    pub quotas: Arc<Quotas>,
    pub throttle: Arc<Throttle>,
    pub control: Control,
    /// Digests of this node's replicas.
    pub digests: Arc<Marks>,
    /// The effective settings, for display.
    pub settings: Arc<[ShownSetting]>,
}

/// Has group 0 do something, and note it: `action` for programs, what it is done to, and what people want to know besides.
pub(crate) async fn administer(
    node: &Node,
    session: &Session,
    act: Act,
    action: &str,
    subject: impl ToString,
    note: impl ToString,
) -> Result<(), Problem> {
    let unknown = match &act {
        Act::RemoveApiKey(key_id) => unknown_key(key_id),
        Act::PutApiKey(PutApiKey { replaces: Some((key_id, _)), .. }) => unknown_key(key_id),
        Act::PutApiKey(PutApiKey { client, .. })
        | Act::PutClient(PutClient { client, .. })
        | Act::RemoveClient(client, _) => unknown_client(client),
        Act::PutNamespace(name, _) | Act::PutNotices(name, _) => unknown_namespace(name),
        Act::Calendar(CalendarAct::RemoveDates(_, name)) => {
            Problem::new(Code::NotFound, format!("date list '{name}' is not known"))
        }
        // Never said of these.
        Act::Upgrade(_) | Act::Spread(..) | Act::PutQuota(..) | Act::Calendar(_) => {
            Problem::new(Code::NotFound, "there is no such thing")
        }
        Act::PutSealing(..) => unreachable!("nodes do that by themselves"),
    };
    let entry = done_by(&session.caller, action, subject, note);
    let within = session.caller.administers_within();
    let request = Request::Administer(Box::new(Administer { act, entry, within }));
    match node.proposer.ask(GroupId::CLUSTER, Ask::Plain(request)).await? {
        Reply::NotFound => Err(unknown),
        Reply::OutOfReach => Err(beyond()),
        _ => Ok(()),
    }
}

/// What is stored of a client that somebody wants to deal with.
pub(crate) fn client_within(node: &Node, session: &Session, client: &ClientId) -> Result<ClientRow, Problem> {
    let row = node.directory.client(client)?.ok_or_else(|| unknown_client(client))?;
    match session.caller.administers_within() {
        Some(namespace) if !row.grants.are_within(namespace) => Err(beyond()),
        _ => Ok(row),
    }
}

fn beyond() -> Problem {
    let why = "it concerns a client with roles in other namespaces";
    Problem::unauthorized(format!("{why}: that takes an administrator of all namespaces"))
}

fn unknown_client(client: &ClientId) -> Problem {
    Problem::new(Code::NotFound, format!("client '{client}' is not known"))
}

pub(crate) fn unknown_key(key_id: &str) -> Problem {
    Problem::new(Code::NotFound, format!("API key '{key_id}' is not known"))
}

/// The grants that are written like this; where it is not said, a role is had in the namespace of the session.
pub(crate) fn grants_from(node: &Node, session: &Session, roles: &[String]) -> Result<Grants, Problem> {
    let mut grants = Grants::default();
    for text in roles {
        let RoleIn { role, place } = text.parse()?;
        let namespace = match place {
            Place::Here => Some(session.caller.owner.namespace),
            Place::In(name) => Some(node.directory.namespace(&name)?.ok_or_else(|| unknown_namespace(&name))?),
            Place::Everywhere => None,
        };
        grants.add(role, namespace);
    }
    Ok(grants)
}

fn unknown_namespace(name: &NamespaceName) -> Problem {
    Problem::new(Code::NotFound, format!("namespace '{name}' is not known"))
}

/// Grants as they are written, for who may see them: an administrator of one namespace sees nothing of others.
pub(crate) fn shown_grants(
    grants: &Grants,
    names: &BTreeMap<NamespaceId, NamespaceName>,
    within: Option<NamespaceId>,
) -> Vec<String> {
    let everywhere = grants.everywhere.iter().map(|role| RoleIn { role, place: Place::Everywhere });
    let seen = grants.by_namespace.iter().filter(|(namespace, _)| within.is_none_or(|within| within == **namespace));
    let named = seen.filter_map(|(namespace, roles)| Some((names.get(namespace)?, roles)));
    let somewhere = |(name, roles): (&NamespaceName, &Roles)| {
        let name = name.clone();
        roles.iter().map(move |role| RoleIn { role, place: Place::In(name.clone()) })
    };
    everywhere.chain(named.flat_map(somewhere)).map(|role| role.to_string()).collect()
}

/// What the namespaces are called.
pub(crate) fn names(node: &Node) -> Result<BTreeMap<NamespaceId, NamespaceName>, StoreError> {
    Ok(node.directory.namespaces()?.into_iter().map(|(name, row)| (row.id, name)).collect())
}

/// How many a page shows, by what was asked for; 0 leaves it to the node.
pub(crate) fn page_limit(limit: u32) -> usize {
    let limit = if limit == 0 { PAGE_DEFAULT } else { limit.min(PAGE_MAX) };
    limit as usize
}

/// The rows between two keys that `take` makes something of, up to `limit`; and the last key that was looked at, if there may
/// be more behind it.
pub(crate) fn page<T>(
    node: &Node,
    (mut from, until): (Key, Key),
    limit: usize,
    mut take: impl FnMut(&[u8], &[u8]) -> Result<Option<T>, StoreError>,
) -> Result<(Vec<T>, Option<Vec<u8>>), StoreError> {
    let (mut taken, mut looked_at) = (Vec::new(), 0);
    loop {
        // An empty range is the wrong way round behind the last key.
        let rows = if from < until { node.store.scan_state(&from, &until, ROWS_PER_READ)? } else { Vec::new() };
        let is_last = rows.len() < ROWS_PER_READ;
        let count = rows.len();
        for (n, (key, value)) in rows.into_iter().enumerate() {
            taken.extend(take(&key, &value)?);
            looked_at += 1;
            if taken.len() == limit || looked_at == LOOKED_AT_MAX {
                let is_end = is_last && n + 1 == count;
                return Ok((taken, (!is_end).then_some(key)));
            }
            from = Key::from_stored(key).join(&[0]);
        }
        if is_last {
            return Ok((taken, None));
        }
    }
}
