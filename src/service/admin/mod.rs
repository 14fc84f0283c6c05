//! Administration of clients, API keys, namespaces, quotas, destinations and the cluster.
//!
//! [`administer`] commits a change and its audit entry atomically.

pub mod alarms;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod destinations;
pub(crate) mod erasure;
pub(crate) mod keys;
pub(crate) mod list_audit;
pub(crate) mod liveness;
pub(crate) mod load;
pub(crate) mod namespaces;
pub(crate) mod quotas;
pub(crate) mod remove_client;
mod repair_clock;
mod resume;
pub mod sealing_key;
pub(crate) mod stopped;

use std::collections::BTreeMap;

use boomerang_core::{
    ClientId, Grants, GroupId, NamespaceId, NamespaceName, RoleScope, Roles, ScopedRole,
};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::StoreError;
use boomerang_schema::keys::KeyRange;
use boomerang_schema::rows::{AuditRow, ClientRow};
use boomerang_schema::table::StateRow;
use boomerang_shard::{
    AdminAction, Administer, Authority, AuthorizedClient, CalendarChange, PutApiKey, PutClient,
    Reply, Request,
};
use boomerang_wire::problems::Code;

use crate::audit::caller_entry;
use crate::auth::fingerprint::Fingerprint;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

const ROWS_PER_READ: usize = 256;
/// Maximum rows scanned for one page, including those that the filter drops.
const SCANNED_ROWS_MAX: usize = 10_000;

/// Commits `change` on the system shard, together with an audit entry.
///
/// In the entry, `action` is a machine-readable name such as `key.create`, `subject` is the
/// affected object, and `note` holds human-readable details.
pub(crate) async fn administer(
    node: &Node,
    session: &Session,
    change: AdminAction,
    action: &str,
    subject: impl ToString,
    note: impl ToString,
) -> Result<(), Problem> {
    let not_found = match &change {
        AdminAction::RemoveApiKey(key_id) => unknown_key(key_id),
        AdminAction::PutApiKey(PutApiKey { replaces: Some((key_id, _)), .. }) => {
            unknown_key(key_id)
        }
        AdminAction::PutApiKey(PutApiKey { client, .. })
        | AdminAction::PutClient(PutClient { client, .. })
        | AdminAction::RemoveClient(client, _) => unknown_client(client),
        AdminAction::PutNamespace(name, _)
        | AdminAction::PutRetryDefaults(name, _)
        | AdminAction::Suspend(name, _)
        | AdminAction::PutCallbackAllow(name, _) => unknown_namespace(name),
        AdminAction::Calendar(CalendarChange::RemoveDates(_, name)) => {
            Problem::new(Code::NotFound, format!("date list '{name}' not found"))
        }
        // These actions never produce `Reply::NotFound`.
        AdminAction::Upgrade(_)
        | AdminAction::SetShardCount(..)
        | AdminAction::CancelRebalance
        | AdminAction::Destination(_)
        | AdminAction::PutFeed(..)
        | AdminAction::PutQuota(..)
        | AdminAction::Calendar(_) => Problem::new(Code::NotFound, "resource not found"),
        AdminAction::StartErasure(new) => unknown_namespace(&new.namespace),
        AdminAction::PutSealing(..) => unreachable!("only nodes propose sealing keys"),
    };
    // Revocations are not throttled. They must always work, and are possible only as often as
    // access was granted.
    if !matches!(change, AdminAction::RemoveApiKey(_) | AdminAction::RemoveClient(..)) {
        node.throttle.admit_administrative(&session.caller, node.clock.now_ms())?;
    }
    let entry = caller_entry(&session.caller, action, subject, note);
    let admin_namespace = session.caller.admin_namespace();
    match propose(node, session, change, entry, admin_namespace).await? {
        Reply::NotFound => Err(not_found),
        Reply::OutOfScope => Err(out_of_scope()),
        Reply::TooManyClients { limit } => Err(Problem::new(
            Code::LimitReached,
            format!("quota: this namespace may have {limit} clients; remove one first"),
        )),
        _ => Ok(()),
    }
}

/// Proposes a caller's action to the system shard, and waits until it is applied. Fails if the
/// caller has lost its access by then.
async fn propose(
    node: &Node,
    session: &Session,
    action: AdminAction,
    entry: AuditRow,
    admin_namespace: Option<NamespaceId>,
) -> Result<Reply, Problem> {
    let authority = Some(authority(node, session).await?);
    let administer = Administer { action, entry, admin_namespace, authority };
    let proposal = Proposal::Plain(Request::Administer(Box::new(administer)));
    let holder = Some(session.caller.holder());
    match node.proposer.submit_and_wait_for(holder, GroupId::SYSTEM, proposal).await? {
        Reply::Revoked => {
            node.check_suspension(&session.caller)?;
            Err(revoked())
        }
        reply => Ok(reply),
    }
}

/// Describes the caller's credentials and namespace, so that the state machine can check that the
/// caller still has access when it applies the action.
async fn authority(node: &Node, session: &Session) -> Result<Authority, Problem> {
    node.require_readable(GroupId::SYSTEM).await?;
    let caller = &session.caller;
    let namespace = match caller.admin_namespace() {
        Some(id) => namespace_names(node)?.remove(&id),
        None => None,
    };
    let Some(fingerprint) = session.fingerprint else {
        return Ok(Authority { namespace, client: None });
    };
    let row = node.directory.client(&caller.client)?;
    let ClientRow { number, password_hash, grants, .. } =
        row.filter(|row| Fingerprint::of(row) == fingerprint).ok_or_else(revoked)?;
    let name = caller.client.clone();
    let key_id = session.key_id.clone();
    let client = Some(AuthorizedClient { name, number, password_hash, grants, key_id });
    Ok(Authority { namespace, client })
}

fn revoked() -> Problem {
    Problem::unauthorized("the caller's client or API key was changed or removed; log in again")
}

/// Loads a client's row. Fails if the caller administers only one namespace and the client has
/// roles outside it.
pub(crate) fn client_in_scope(
    node: &Node,
    session: &Session,
    client: &ClientId,
) -> Result<ClientRow, Problem> {
    let row = node.directory.client(client)?.ok_or_else(|| unknown_client(client))?;
    match session.caller.admin_namespace() {
        Some(namespace) if !row.grants.is_limited_to(namespace) => Err(out_of_scope()),
        _ => Ok(row),
    }
}

fn out_of_scope() -> Problem {
    let reason = "the client has roles in other namespaces";
    Problem::unauthorized(format!("{reason}: this requires an administrator of all namespaces"))
}

fn unknown_client(client: &ClientId) -> Problem {
    Problem::new(Code::NotFound, format!("client '{client}' not found"))
}

pub(crate) fn unknown_key(key_id: &str) -> Problem {
    Problem::new(Code::NotFound, format!("API key '{key_id}' not found"))
}

/// Parses roles such as `viewer`, `viewer@shop` and `viewer@*`. A role without `@` applies to the
/// caller's namespace.
pub(crate) fn parse_grants(
    node: &Node,
    session: &Session,
    roles: &[String],
) -> Result<Grants, Problem> {
    let mut grants = Grants::default();
    for text in roles {
        let ScopedRole { role, scope } =
            text.parse::<ScopedRole>().map_err(|error| error.in_field("roles"))?;
        let namespace = match scope {
            RoleScope::Current => Some(session.caller.owner.namespace),
            RoleScope::Namespace(name) => {
                Some(node.directory.namespace(&name)?.ok_or_else(|| unknown_namespace(&name))?)
            }
            RoleScope::AllNamespaces => None,
        };
        grants.add(role, namespace);
    }
    Ok(grants)
}

fn unknown_namespace(name: &NamespaceName) -> Problem {
    Problem::new(Code::NotFound, format!("namespace '{name}' not found"))
}

/// Formats grants as `role@namespace`. If `admin_namespace` is set, roles in other namespaces are
/// omitted, but global roles are not.
pub(crate) fn format_grants(
    grants: &Grants,
    names: &BTreeMap<NamespaceId, NamespaceName>,
    admin_namespace: Option<NamespaceId>,
) -> Vec<String> {
    let global =
        grants.everywhere.iter().map(|role| ScopedRole { role, scope: RoleScope::AllNamespaces });
    let visible = grants.by_namespace.iter().filter(|(namespace, _)| {
        admin_namespace.is_none_or(|admin_namespace| admin_namespace == **namespace)
    });
    let named = visible.filter_map(|(namespace, roles)| Some((names.get(namespace)?, roles)));
    let namespaced = |(name, roles): (&NamespaceName, &Roles)| {
        let name = name.clone();
        roles.iter().map(move |role| ScopedRole { role, scope: RoleScope::Namespace(name.clone()) })
    };
    global.chain(named.flat_map(namespaced)).map(|role| role.to_string()).collect()
}

pub(crate) fn namespace_names(
    node: &Node,
) -> Result<BTreeMap<NamespaceId, NamespaceName>, StoreError> {
    Ok(node.directory.namespaces()?.into_iter().map(|(name, row)| (row.id, name)).collect())
}

/// Scans `range` and collects up to `limit` items. `filter_map` returns `None` to skip a row.
///
/// Also returns the last key scanned, if more rows may follow it.
pub(crate) fn scan_page<K: StateRow + Clone, T>(
    node: &Node,
    mut range: KeyRange<K>,
    limit: usize,
    mut filter_map: impl FnMut(K, K::Value) -> Result<Option<T>, StoreError>,
) -> Result<(Vec<T>, Option<K>), StoreError> {
    let mut items = Vec::new();
    let mut scanned = 0;
    while !range.is_empty() {
        let mut rows = range.scan(&node.store, ROWS_PER_READ)?.into_iter();
        while let Some((key, value)) = rows.next() {
            items.extend(filter_map(key.clone(), value)?);
            scanned += 1;
            if items.len() == limit || scanned == SCANNED_ROWS_MAX {
                let is_end = range.is_empty() && rows.len() == 0;
                return Ok((items, (!is_end).then_some(key)));
            }
        }
    }
    Ok((items, None))
}
