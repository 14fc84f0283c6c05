//! How somebody gets in: whoever comes with a password, a ticket, a key, a token or a certificate gets a session. Besides
//! logins by cookie, the one place that makes a [`Caller`].

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::Applied;
use boomerang_task::{
    Backoff, Callback, ClientId, ClientLimits, ClientNumber, Grants, GroupId, InstantMs, NamespaceId, NamespaceName,
    Owner, Place, Policy, Retry, RoleIn,
};
use boomerang_wire::problems::Code;
use boomerang_wire::{PROTOCOL, proto};
use futures::future::BoxFuture;

use crate::auth::Origin;
use crate::auth::authenticator::{AuthError, Identity, LeaderSays, Who};
use crate::auth::caller::Caller;
use crate::auth::fingerprint::Fingerprint;
use crate::auth::jwt::TokenIdentity;
use crate::auth::sessions::Opened;
use crate::login::LoginService;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::forward;

/// A node that does not hold group 0 is not told that somebody is to go: because it is new, or was drained. It asks anew
/// after this time.
const ASKED_AGAIN_AFTER_MS: u64 = 1_000;

/// Opens a session for whoever the handshake names, or the certificate of the connection it came by.
pub fn authenticate<'a>(
    service: &'a LoginService,
    request: proto::AuthHandshake,
    from: &'a Origin,
) -> BoxFuture<'a, Result<proto::AuthResponse, Problem>> {
    Box::pin(async move {
        let client = request.client_id.clone();
        let answer = let_in(service, request, from).await;
        if answer.as_ref().is_err_and(|problem| problem.code == Code::Unauthorized) {
            service.audit.buffer.login_refused(from.address.ip(), &client, service.node.clock.now_ms());
        }
        answer
    })
}

/// Who has sent a handshake, and how far the node that knew it had applied group 0.
pub(super) fn identify<'a>(
    service: &'a LoginService,
    request: &'a proto::AuthHandshake,
    from: &'a Origin,
    now_ms: InstantMs,
) -> BoxFuture<'a, Result<(Identity, u64), Problem>> {
    Box::pin(async move {
        let certified = from.certified.as_ref().filter(|certified| comes_by_certificate(request, &certified.client));
        let address = from.address.ip();
        Ok(match &service.tokens {
            // An API key has no dot in it.
            Some(tokens) if request.token.contains('.') => {
                (by_token(&service.node, tokens.identify(&request.token, now_ms).await?)?, 0)
            }
            _ => {
                // This node may not have heard yet of somebody who is new, so the leader is asked before anybody is turned away.
                let is_behind =
                    !service.node.router.is_alone() && service.node.router.leads(GroupId::CLUSTER).is_none();
                let ask = |who| is_behind.then(|| Box::pin(ask_leader(&service.node, who)));
                let identified = service.authenticator.identify(request, certified, address, now_ms, ask).await;
                if let Err(AuthError::TooManyFailures(_)) = identified {
                    service.audit.buffer.login_refused(address, &request.client_id, now_ms);
                }
                identified?
            }
        })
    })
}

async fn ask_leader(node: &Node, who: Who) -> LeaderSays {
    match forward::stored(node, &who).await {
        Some(said) => Ok(said),
        // What its own replica says stands.
        None if node.router.holds(GroupId::CLUSTER) => Ok((None, 0)),
        None => Err(AuthError::NobodyToAsk),
    }
}

async fn let_in(
    service: &LoginService,
    request: proto::AuthHandshake,
    from: &Origin,
) -> Result<proto::AuthResponse, Problem> {
    let extended = request.protocol >= PROTOCOL;
    let address = from.address.ip();
    let (identity, known_up_to) = identify(service, &request, from, service.node.clock.now_ms()).await?;
    // Only now: a password may have waited to be checked for longer than a short session lasts.
    let now_ms = service.node.clock.now_ms();
    let namespace = namespace(&service.node, &identity, &request.namespace)?;
    let policy = service.node.policy_over(
        identity.policy.as_ref(),
        request.callback.as_ref(),
        request.retry.as_ref(),
        request.dlq.as_ref(),
    )?;
    // Clients of the original protocol register tasks before anybody has said where they go.
    let policy = policy.or_else(|| (!extended).then(for_later));
    let owner = Owner { client: identity.number, namespace };
    let caller = Caller::new(identity.client.clone(), owner, &identity.grants, address);
    let is_told = service.node.router.holds(GroupId::CLUSTER);
    let opened = Opened {
        grants: identity.grants.clone(),
        caller: caller.clone(),
        key_id: identity.key_id.clone(),
        policy,
        limits: identity.limits,
        extended,
        redirects: request.redirects,
        fingerprint: identity.fingerprint,
        ends_ms: if is_told { identity.ends_ms } else { identity.ends_ms.min(now_ms + ASKED_AGAIN_AFTER_MS) },
    };
    let (session_id, expires_at_ms) = service.sessions.open(opened, now_ms)?;
    // The client may have been changed or removed since it was looked up; whatever this node applies from now on ends
    // the session by itself. A node that has not come as far as whoever looked knows nothing better.
    if identity.fingerprint.is_some() && applied_index(&service.node)? >= known_up_to {
        let now = service.node.directory.client(&identity.client)?.as_ref().map(Fingerprint::of);
        let key_is_good = |key_id: &String| service.node.directory.key(key_id).is_ok_and(|key| key.is_some());
        if now != identity.fingerprint || !identity.key_id.as_ref().is_none_or(key_is_good) {
            service.sessions.end(&session_id);
            return Err(AuthError::WrongPassword.into());
        }
    }
    if let Some(key_id) = &identity.key_id {
        service.audit.buffer.key_used(key_id, now_ms);
    }
    let mut answer = proto::AuthResponse { session_id, expires_at_ms, ..Default::default() };
    if extended {
        answer.client_id = identity.client.to_string();
        answer.nodes = service.node.router.cluster().nodes_count();
        answer.client_number = owner.client.0;
        answer.namespace_number = owner.namespace.0;
        answer.roles = caller.roles.iter().map(|role| role.to_string()).collect();
        answer.roles.extend(caller.everywhere.iter().map(|role| format!("{role}@*")));
        if request.wants_ticket {
            answer.ticket =
                service.authenticator.ticket(&identity, &request.ticket, now_ms)?.unwrap_or_default().into();
        }
    }
    Ok(answer)
}

/// Of tasks that go where their client will have said by then; they are tried for ten days.
fn for_later() -> Policy {
    let retry = Retry {
        attempts_max: 1_000,
        backoff: Backoff::Exponential,
        interval_ms: 1_000,
        interval_max_ms: 15 * 60_000,
        jitter_percent: 0,
    };
    Policy { callback: Callback::of_client(), retry, dead_letter: None }
}

/// Somebody whom an issuer outside vouches for. Its roles in namespaces that are not there are for others.
pub(super) fn by_token(node: &Node, token: TokenIdentity) -> Result<Identity, Problem> {
    let TokenIdentity { subject, issuer, grants: roles, expires_ms } = token;
    let mut grants = Grants::default();
    for RoleIn { role, place } in roles {
        match place {
            Place::Everywhere => grants.add(role, None),
            Place::Here => grants.add(role, Some(NamespaceId::DEFAULT)),
            Place::In(name) => {
                if let Some(namespace) = node.directory.namespace(&name)? {
                    grants.add(role, Some(namespace));
                }
            }
        }
    }
    Ok(Identity {
        number: ClientNumber::of_unregistered(&issuer, &subject),
        client: subject,
        grants,
        policy: None,
        limits: ClientLimits::default(),
        fingerprint: None,
        key_id: None,
        ends_ms: expires_ms,
    })
}

/// Where somebody works: where it says, and otherwise in the first namespace that it has a role in; that is the default one,
/// if it is any.
pub(super) fn namespace(node: &Node, identity: &Identity, wanted: &str) -> Result<NamespaceId, Problem> {
    let Identity { client, grants, .. } = identity;
    if wanted.is_empty() {
        let first = grants.by_namespace.keys().next().copied();
        let anywhere = (!grants.everywhere.is_empty()).then_some(NamespaceId::DEFAULT);
        return anywhere.or(first).ok_or_else(|| AuthError::NoRole(client.clone()).into());
    }
    let name: NamespaceName = wanted.parse()?;
    let found = node.directory.namespace(&name)?.filter(|namespace| !grants.roles_in(*namespace).is_empty());
    found.ok_or_else(|| AuthError::NoRoleIn(client.clone(), name).into())
}

/// Whoever shows nothing else, and claims to be nobody else than the certificate says.
fn comes_by_certificate(request: &proto::AuthHandshake, certified: &ClientId) -> bool {
    let claimed = request.client_id.as_str();
    request.password.is_empty() && request.token.is_empty() && (claimed.is_empty() || claimed == certified.as_str())
}

/// How far this node has applied group 0.
pub(crate) fn applied_index(node: &Node) -> Result<u64, StoreError> {
    let applied: Option<Applied> = get_row(&node.store, &Key::applied(GroupId::CLUSTER))?;
    Ok(applied.map_or(0, |applied| applied.index))
}
