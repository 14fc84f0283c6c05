//! The protocol handshake: exchanges a password, API key, JWT or certificate for a session.
//! Apart from cookie logins, this is the only place that creates a [`Caller`] from credentials.

use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_base::certs::contents::CertIdentity;
use boomerang_core::{
    ClientLimits, ClientNumber, Grants, GroupId, InstantMs, NamespaceId, NamespaceName, Owner,
    Policy, RoleScope, ScopedRole,
};
use boomerang_shard::api_key_expiry;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::routing::Access;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::auth::Origin;
use crate::auth::authenticator::{
    AuthError, ClaimedIdentity, Identity, LOOKUP_WAIT, LeaderLookupResult,
};
use crate::auth::caller::Caller;
use crate::auth::fingerprint::Fingerprint;
use crate::auth::jwt::{TokenError, TokenIdentity};
use crate::auth::sessions::NewSession;
use crate::login::LoginService;
use crate::node::Node;
use crate::problem::Problem;
use crate::references;
use crate::routing::forward;
use crate::system_replica::{self, applied_index};

/// Maximum session lifetime on a new or drained node. Such a node has no system shard replica and
/// does not see revocations, so clients must authenticate again after this time.
const NO_REPLICA_SESSION_MS: u64 = 1_000;
/// How long an invalid JWT keeps its permit. This limits a flood of them to about 700 per second,
/// but unlike a limit on failures, does not reject the valid tokens from the same address.
const INVALID_TOKEN_DELAY: Duration = Duration::from_millis(20);
const NO_KEYS_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Settings of a session that its transport chooses.
#[derive(Default)]
pub struct SessionOptions {
    /// The default policy for tasks if neither the handshake nor the client has a callback.
    pub fallback_policy: Option<Policy>,
    /// Accepts a default callback to a blocked IP address. Its attempts still fail.
    pub accepts_blocked_addresses: bool,
    /// Accepts a caller whose namespace is suspended. Its requests are still checked.
    pub accepts_suspended: bool,
    /// Replaces the random session ID, and must be as hard to guess. Handshakes with the same ID
    /// share a session.
    pub id: Option<String>,
}

/// Opens a session for the identity in the handshake or in the connection's certificate. Rejected
/// logins are audited.
pub fn authenticate<'a>(
    service: &'a LoginService,
    request: proto::AuthHandshake,
    from: &'a Origin,
    options: SessionOptions,
) -> BoxFuture<'a, Result<proto::AuthResponse, Problem>> {
    Box::pin(async move {
        let identified = identify(service, &request, from, service.node.clock.real_ms()).await;
        let response =
            identified.and_then(|found| open_session(service, &request, from, options, found));
        if response.as_ref().is_err_and(|problem| problem.code == Code::Unauthorized) {
            service.record_rejected_login(
                from.address.ip(),
                &request.client_id,
                service.node.clock.real_ms(),
            );
        }
        response
    })
}

/// Verifies a handshake. Returns the identity and the applied index of the system shard's leader at
/// the time of the lookup. The index is 0 if the leader was not queried.
pub(super) async fn identify(
    service: &LoginService,
    request: &proto::AuthHandshake,
    from: &Origin,
    now_ms: InstantMs,
) -> Result<(Identity, u64), Problem> {
    let (identity, leader_applied_index) = verify(service, request, from, now_ms).await?;
    let Err(problem) = resolve_namespace(&service.node, &identity, &request.namespace) else {
        return Ok((identity, leader_applied_index));
    };
    // The namespace, or the client's role in it, may be new.
    system_replica::catch_up_after(&service.node, problem).await?;
    verify(service, request, from, service.node.clock.real_ms()).await
}

fn verify<'a>(
    service: &'a LoginService,
    request: &'a proto::AuthHandshake,
    from: &'a Origin,
    now_ms: InstantMs,
) -> BoxFuture<'a, Result<(Identity, u64), Problem>> {
    Box::pin(async move {
        let cert = certificate(request, from);
        let address = from.address.ip();
        Ok(match &service.tokens {
            // Distinguishes JWTs from API keys, which contain no dot.
            Some(tokens) if request.token.contains('.') => {
                let budget = &service.node.budgets.credential_lookups;
                let permit =
                    budget.acquire_within(Holder::anonymous(address), 1, LOOKUP_WAIT).await?;
                let token = tokens.identify(&request.token, now_ms).await;
                if token.is_err() {
                    // Keep the permit for a while, to slow down a flood of invalid tokens. Spawned,
                    // because the caller could cancel this future by disconnecting.
                    tokio::spawn(sleep(INVALID_TOKEN_DELAY).map(move |()| drop(permit)));
                }
                if token == Err(TokenError::UnknownKey) && tokens.may_lack_keys() {
                    let text =
                        "token: this node cannot load the issuer's keys; retry or use another node";
                    return Err(Problem::overloaded(text, NO_KEYS_RETRY_AFTER));
                }
                (identity_from_token(&service.node, token?)?, 0)
            }
            _ => {
                // A follower may not have applied a new client yet, so it queries the leader before
                // rejecting a login.
                let may_lag = !system_replica::is_current(&service.node);
                let query_leader =
                    |claimed| may_lag.then(|| Box::pin(lookup_on_leader(service, claimed)));
                let identified = service
                    .authenticator
                    .identify(request, cert, address, now_ms, query_leader)
                    .await;
                if let Err(AuthError::TooManyFailures(_)) = identified {
                    service.record_rejected_login(address, &request.client_id, now_ms);
                }
                identified?
            }
        })
    })
}

/// Does not wait for an election, because the caller is not authenticated.
async fn lookup_on_leader(service: &LoginService, claimed: ClaimedIdentity) -> LeaderLookupResult {
    let node = &service.node;
    if node.router.can_serve(GroupId::SYSTEM, Access::Read).await {
        return Ok((service.authenticator.lookup_local(&claimed)?, 0));
    }
    forward::fetch_credentials(node, &claimed).await.ok_or(AuthError::LeaderUnreachable)
}

fn open_session(
    service: &LoginService,
    request: &proto::AuthHandshake,
    from: &Origin,
    SessionOptions { fallback_policy, accepts_blocked_addresses, accepts_suspended, id }: SessionOptions,
    (identity, leader_applied_index): (Identity, u64),
) -> Result<proto::AuthResponse, Problem> {
    let address = from.address.ip();
    // Read the clock again: the password check may have waited longer than a short session lasts.
    let now_ms = service.node.clock.real_ms();
    // A certificate proves only a name. Any namespace's administrator can register an unused name,
    // and would then receive the work of the certificate's holder.
    if request.namespace.is_empty()
        && certificate(request, from).is_some()
        && identity.grants.sole_namespace().is_some_and(|sole| sole != NamespaceId::DEFAULT)
    {
        return Err(Problem::unauthorized(format!(
            "namespace: client '{}' has no role in 'default'; a login with a certificate must name \
             any other namespace",
            identity.client
        )));
    }
    let namespace = resolve_namespace(&service.node, &identity, &request.namespace)?;
    let policy = service.node.merge_policy(
        identity.policy.as_ref(),
        request.callback.as_ref(),
        request.retry.as_ref(),
        request.dlq.as_ref(),
    )?;
    let sets_address = request.callback.is_some() || request.dlq.is_some();
    if let Some(policy) = policy.as_ref().filter(|_| sets_address && !accepts_blocked_addresses) {
        references::check_addresses(&service.node, namespace, policy)?;
    }
    let owner = Owner { client: identity.number, namespace };
    let caller = Caller::new(identity.client.clone(), owner, &identity.grants, address);
    if !accepts_suspended {
        service.node.check_suspension(&caller)?;
    }
    let sees_revocations = service.node.router.has_replica(GroupId::SYSTEM);
    let new_session = NewSession {
        id,
        grants: identity.grants.clone(),
        caller: caller.clone(),
        key_id: identity.key_id.clone(),
        policy: policy.or(fallback_policy),
        limits: identity.limits,
        protocol: request.protocol,
        accepts_blocked_addresses,
        redirects: request.redirects,
        fingerprint: identity.fingerprint,
        certificate: certificate(request, from).and_then(|cert| cert.status.clone()),
        valid_until_ms: if sees_revocations {
            identity.valid_until_ms
        } else {
            identity.valid_until_ms.min(now_ms + NO_REPLICA_SESSION_MS)
        },
    };
    let (session_id, mut expires_at_ms) = service.sessions.open(new_session, now_ms);
    // The client may have been changed or deleted since its credentials were looked up, so check it
    // again. Changes applied from now on revoke the session automatically. Skip the check if this
    // replica is behind the leader that served the lookup.
    if identity.fingerprint.is_some() && applied_index(&service.node)? >= leader_applied_index {
        let current_fingerprint =
            service.node.directory.client(&identity.client)?.as_ref().map(Fingerprint::of);
        let key_expiry_ms = identity.key_id.as_ref().map_or(InstantMs::MAX, |key_id| {
            service.node.directory.key(key_id).ok().flatten().as_ref().map_or(0, api_key_expiry)
        });
        if current_fingerprint != identity.fingerprint || key_expiry_ms <= now_ms {
            service.sessions.revoke(&session_id);
            // The credentials may still be valid. A retry finds out.
            return Err(system_replica::lagging());
        }
        // A rotation shortens the key's lifetime.
        if let Some(key_id) = &identity.key_id
            && key_expiry_ms < identity.valid_until_ms
        {
            service.sessions.expire_key_sessions(key_id, key_expiry_ms);
            expires_at_ms = expires_at_ms.min(key_expiry_ms);
        }
    }
    if let Some(key_id) = &identity.key_id {
        service.audit.buffer.record_key_use(key_id, now_ms);
    }
    let roles = caller.roles.iter().map(|role| role.to_string());
    let global_roles = caller.global_roles.iter().map(|role| format!("{role}@*"));
    Ok(proto::AuthResponse {
        session_id,
        expires_at_ms,
        client_id: identity.client.to_string(),
        nodes: service.node.router.cluster().node_count(),
        client_number: owner.client.0,
        namespace_number: owner.namespace.0,
        roles: roles.chain(global_roles).collect(),
        ..Default::default()
    })
}

/// Converts a verified JWT to an identity. Roles in unknown namespaces are ignored.
pub(super) fn identity_from_token(node: &Node, token: TokenIdentity) -> Result<Identity, Problem> {
    let TokenIdentity { subject, issuer, grants: roles, expires_ms } = token;
    let mut grants = Grants::default();
    for ScopedRole { role, scope } in roles {
        match scope {
            RoleScope::AllNamespaces => grants.add(role, None),
            RoleScope::Current => grants.add(role, Some(NamespaceId::DEFAULT)),
            RoleScope::Namespace(name) => {
                if let Some(namespace) = node.directory.namespace(&name)? {
                    grants.add(role, Some(namespace));
                }
            }
        }
    }
    Ok(Identity {
        number: ClientNumber::for_unregistered(&issuer, &subject),
        client: subject,
        grants,
        policy: None,
        limits: ClientLimits::default(),
        fingerprint: None,
        key_id: None,
        valid_until_ms: expires_ms,
    })
}

/// Selects the caller's namespace, in which it must have a role. If `requested` is empty, uses the
/// first namespace in which the caller has a role, preferring the default namespace.
pub(super) fn resolve_namespace(
    node: &Node,
    identity: &Identity,
    requested: &str,
) -> Result<NamespaceId, Problem> {
    let Identity { client, grants, .. } = identity;
    if requested.is_empty() {
        let first_namespace =
            grants.by_namespace.keys().copied().find(|id| !grants.roles_in(*id).is_empty());
        let global_default = (!grants.everywhere.is_empty()).then_some(NamespaceId::DEFAULT);
        return global_default
            .or(first_namespace)
            .ok_or_else(|| AuthError::NoRole(client.clone()).into());
    }
    let name: NamespaceName = requested.parse()?;
    let found = node
        .directory
        .namespace(&name)?
        .filter(|namespace| !grants.roles_in(*namespace).is_empty());
    found.ok_or_else(|| AuthError::NoRoleIn(client.clone(), name).into())
}

/// The connection's certificate, if the handshake has no password or token, and names either no
/// client or the one in the certificate.
fn certificate<'a>(request: &proto::AuthHandshake, from: &'a Origin) -> Option<&'a CertIdentity> {
    let claimed = request.client_id.as_str();
    from.cert_identity.as_ref().filter(|cert| {
        request.password.is_empty()
            && request.token.is_empty()
            && (claimed.is_empty() || claimed == cert.client.as_str())
    })
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{AuthHandshake, ClientRegistrationRequest, CreateApiKeyRequest};

    use super::*;
    use crate::auth::authenticator::new_key;
    use crate::auth::jwt::{JwtVerifier, TokenSettings};
    use crate::auth::jwt_fuzz::rules;
    use crate::auth::key_source::KeySource;
    use crate::auth::test_issuer::{Signer, key_set};
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn flood_of_forged_tokens_delays_only_its_own_address() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), key_set(&[&Signer::new("ES256", "a")])).unwrap();
        let settings = TokenSettings { keys: KeySource::File(file.path().into()), claims: rules() };
        let fixture = TestNode::start_with_tokens(JwtVerifier::new(settings).unwrap()).await;
        let token = Signer::new("ES256", "a").token(&serde_json::json!({}));
        let request = AuthHandshake { token, ..Default::default() };
        let is_checked_at_once = |host: u8| {
            let origin = Origin { address: ([10, 0, 0, host], 1).into(), cert_identity: None };
            identify(&fixture.service.login, &request, &origin, 0).now_or_never().is_some()
        };
        let checked = (0..100).filter(|_| is_checked_at_once(1)).count();
        assert!((1..16).contains(&checked), "{checked} tokens were checked");
        assert!(is_checked_at_once(2));
        sleep(2 * INVALID_TOKEN_DELAY).await;
        assert!(is_checked_at_once(1));
    }

    async fn login_error(fixture: &TestNode, request: &AuthHandshake) -> Code {
        let origin = Origin { address: ([10, 0, 0, 1], 1).into(), cert_identity: None };
        let login = &fixture.service.login;
        authenticate(login, request.clone(), &origin, Default::default()).await.unwrap_err().code
    }

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_miss_is_retryable_and_no_failed_login() {
        let fixture = TestNode::start().await.with_another_node();
        let key = AuthHandshake { token: new_key().key, ..Default::default() };
        let password =
            AuthHandshake { client_id: "new".into(), password: "x".into(), ..Default::default() };
        assert_eq!(login_error(&fixture, &key).await, Code::Unauthorized);
        fixture.empty_system_replica().await;
        let origin = Origin { address: ([10, 0, 0, 1], 1).into(), cert_identity: None };
        let login = &fixture.service.login;
        let now_ms = fixture.node.clock.real_ms();
        for request in [&key, &password].repeat(100) {
            let problem = identify(login, request, &origin, now_ms).await.unwrap_err();
            assert_eq!(problem.code, Code::Overloaded);
            assert_eq!(problem.text, AuthError::LeaderUnreachable.to_string());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn token_for_an_unconfirmed_namespace_or_key_is_retryable() {
        let signer = Signer::new("ES256", "a");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), key_set(&[&signer])).unwrap();
        let settings = TokenSettings { keys: KeySource::File(file.path().into()), claims: rules() };
        let fixture = TestNode::start_with_tokens(JwtVerifier::new(settings).unwrap()).await;
        let claims = serde_json::json!({
            "iss": "https://issuer.test",
            "aud": "boomerang",
            "sub": "orders",
            "exp": fixture.node.clock.real_ms() / 1_000 + 3_600,
            "roles": ["viewer@shop"],
        });
        let known = AuthHandshake { token: signer.token(&claims), ..Default::default() };
        let token = Signer::new("ES256", "b").token(&claims);
        let unknown = AuthHandshake { token, ..Default::default() };
        for request in [&known, &unknown] {
            assert_eq!(login_error(&fixture, request).await, Code::Unauthorized);
        }
        let fixture = fixture.with_another_node();
        fixture.empty_system_replica().await;
        drop(file);
        sleep(Duration::from_secs(11)).await;
        for request in [&known, &unknown] {
            assert_eq!(login_error(&fixture, request).await, Code::Overloaded);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn key_rotation_during_handshake_limits_session() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        let login = &fixture.service.login;
        let orders = ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&admin, orders).await.unwrap();
        let create = CreateApiKeyRequest { client_id: "orders".into(), ..Default::default() };
        let old = fixture.call(&admin, create).await.unwrap();
        let identity = fixture.identity_of(&old.key).await.unwrap();

        let rotate =
            CreateApiKeyRequest { replaces: old.key_id, overlap_ms: 60_000, ..Default::default() };
        fixture.call(&admin, rotate).await.unwrap();
        let deadline_ms = fixture.node.clock.now_ms() + 60_000;
        let origin = Origin { address: ([10, 0, 0, 1], 1).into(), cert_identity: None };
        let opened = open_session(
            login,
            &AuthHandshake::default(),
            &origin,
            Default::default(),
            (identity, 0),
        )
        .unwrap();
        assert!(opened.expires_at_ms <= deadline_ms, "{} > {deadline_ms}", opened.expires_at_ms);
        let refreshed = login.sessions.refresh(&opened.session_id, fixture.node.clock.real_ms());
        assert_eq!(refreshed, Ok(opened.expires_at_ms));
    }

    #[tokio::test(start_paused = true)]
    async fn key_counts_as_used_while_its_session_is() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        let login = &fixture.service.login;
        tokio::spawn(crate::audit::run(login.audit.clone(), boomerang_base::flags::defaults()));
        let orders = ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&admin, orders).await.unwrap();
        let create = CreateApiKeyRequest { client_id: "orders".into(), ..Default::default() };
        let key = fixture.call(&admin, create).await.unwrap();
        let identity = fixture.identity_of(&key.key).await.unwrap();
        let origin = Origin { address: ([10, 0, 0, 1], 1).into(), cert_identity: None };
        let request = AuthHandshake::default();
        let opened =
            open_session(login, &request, &origin, Default::default(), (identity, 0)).unwrap();

        // Look up the session as an open connection does, and then leave it unused.
        sleep(std::time::Duration::from_secs(90)).await;
        let used_ms = fixture.node.clock.real_ms();
        login.sessions.get(&opened.session_id, used_ms).unwrap();
        sleep(std::time::Duration::from_secs(200)).await;
        assert_eq!(fixture.node.directory.key(&key.key_id).unwrap().unwrap().used_ms, used_ms);
        assert!(login.sessions.key_uses_since(used_ms + 1).is_empty());
    }
}
