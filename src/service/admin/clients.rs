//! Registers, lists and logs out clients.

use boomerang_core::{ClientId, ClientLimits, Grants, GroupId, Owner, Role};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ClientRow;
use boomerang_schema::table;
use boomerang_shard::{AdminAction, PutClient, Request};
use boomerang_wire::convert::{
    merge_policy, optional_retry_to, redacted_callback, redacted_dead_letter,
};
use boomerang_wire::proto;
use boomerang_wire::proto::{
    ClientAccount, ClientRegistrationRequest, ClientRegistrationResponse, ListClientsRequest,
    ListClientsResponse, LogOutRequest, LogOutResponse,
};

use super::{administer, format_grants, namespace_names, parse_grants, scan_page};
use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, references};

/// How far a login's start time (`began_ms`) may be in the future, to allow for clock skew between
/// nodes. When a client has too many logouts to store, all its logins up to the oldest stored start
/// time are revoked. Without this bound, anyone who once held the client's key could therefore
/// revoke all its future logins.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// Rejects callbacks to blocked addresses, unless the session accepts them. Runs before the request
/// is routed, because only the node that has the session knows whether it does.
pub(crate) fn validate(
    node: &Node,
    session: &Session,
    request: &ClientRegistrationRequest,
) -> Result<(), Problem> {
    if !session.accepts_blocked_addresses
        && let Ok(Some(policy)) =
            merge_policy(None, request.callback.as_ref(), None, request.dlq.as_ref())
    {
        // An administrator of all namespaces can register a client for another namespace.
        let granted = || parse_grants(node, session, &request.roles).ok()?.sole_namespace();
        let namespace = session.caller.admin_namespace().or_else(granted);
        let namespace = namespace.unwrap_or(session.caller.owner.namespace);
        references::check_addresses(node, namespace, &policy)?;
    }
    Ok(())
}

/// Registers a client, or updates an existing one.
pub(crate) async fn register(
    service: &Service,
    session: &Session,
    request: ClientRegistrationRequest,
) -> Result<ClientRegistrationResponse, Problem> {
    let client: ClientId = request.client_id.parse()?;
    let admin_namespace = session.caller.admin_namespace();
    let grants = match (request.roles.as_slice(), request.is_admin) {
        ([], true) => Grants::administrator(),
        ([], false) => Grants::one(Role::Producer, session.caller.owner.namespace),
        (_, true) => {
            return Err(Problem::invalid(
                "is_admin",
                "cannot be combined with roles; add 'admin@*' to roles instead",
            ));
        }
        (roles, false) => parse_grants(&service.node, session, roles)?,
    };
    if admin_namespace.is_some_and(|namespace| !grants.is_limited_to(namespace)) {
        return Err(Problem::unauthorized(
            "roles: only an administrator of all namespaces can grant roles in other namespaces",
        ));
    }
    let policy = service.node.merge_policy(
        None,
        request.callback.as_ref(),
        request.retry.as_ref(),
        request.dlq.as_ref(),
    )?;
    if let Some(policy) = &policy {
        // The defaults are checked again for each task, in the namespace of that task.
        let namespace = grants.sole_namespace().unwrap_or(session.caller.owner.namespace);
        let owner = Owner { namespace, ..session.caller.owner };
        let user = Caller::new(client.clone(), owner, &grants, session.caller.address);
        references::check_references(&service.node, &user, policy)?;
    }
    let limits = request.limits.unwrap_or_default();
    let node_min_ms = service.node.config.limits.interval_min_ms;
    if admin_namespace.is_some() && (1..node_min_ms).contains(&limits.interval_min_ms) {
        return Err(Problem::unauthorized(format!(
            "interval_min: only an administrator of all namespaces can set less than \
             {node_min_ms} ms"
        )));
    }
    let limits = ClientLimits {
        delay_max_ms: (limits.delay_max_ms > 0).then_some(limits.delay_max_ms),
        payload_bytes_max: (limits.payload_bytes_max > 0).then_some(limits.payload_bytes_max),
        interval_min_ms: (limits.interval_min_ms > 0).then_some(limits.interval_min_ms),
    };
    let password_hash =
        service.login.authenticator.hash(session.caller.holder(), request.password).await?;
    let note = format_grants(&grants, &namespace_names(&service.node)?, None).join(", ");
    let put = PutClient {
        client: client.clone(),
        password_hash,
        grants,
        policy,
        limits,
        bootstrap_secret: None,
    };
    // Applying this change ends the sessions that were opened with the old password or roles. See
    // `auth::sessions`.
    administer(
        &service.node,
        session,
        AdminAction::PutClient(put),
        "client.register",
        client,
        note,
    )
    .await?;
    Ok(ClientRegistrationResponse::default())
}

/// Lists clients by name. A namespace administrator sees only clients with a role in that
/// namespace.
pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &ListClientsRequest,
) -> Result<ListClientsResponse, Problem> {
    let node = &service.node;
    let names = namespace_names(node)?;
    let admin_namespace = session.caller.admin_namespace();
    let range = table::Client::range().start_after(Key::client(&request.next_token));
    let (clients, last_key) = scan_page(node, range, page_limit(request.limit), |key, row| {
        let is_visible =
            admin_namespace.is_none_or(|namespace| !row.grants.roles_in(namespace).is_empty());
        Ok(is_visible.then(|| {
            to_proto(node, key.name, &row, format_grants(&row.grants, &names, admin_namespace))
        }))
    })?;
    let next_token = last_key.map(|key| key.name).unwrap_or_default();
    Ok(ListClientsResponse { clients, next_token, ..Default::default() })
}

fn to_proto(node: &Node, client_id: String, row: &ClientRow, roles: Vec<String>) -> ClientAccount {
    let ClientRow { number, password_hash: _, grants: _, policy, limits, since_ms, api_keys } = row;
    ClientAccount {
        client_id,
        client_number: number.0,
        roles,
        since_ms: *since_ms,
        api_keys: u32::try_from(api_keys.len()).unwrap_or(u32::MAX),
        limits: Some(proto::ClientLimits {
            delay_max_ms: limits.delay_max_ms.unwrap_or_default(),
            payload_bytes_max: limits.payload_bytes_max.unwrap_or_default(),
            interval_min_ms: limits.interval_min_ms.unwrap_or_default(),
        }),
        callback: policy.as_ref().map(|policy| redacted_callback(&policy.callback)),
        retry: policy
            .as_ref()
            .and_then(|policy| optional_retry_to(&policy.effective_retry(node.config.retry))),
        dlq: policy
            .as_ref()
            .and_then(|policy| policy.dead_letter.as_deref())
            .map(redacted_dead_letter),
    }
}

/// Revokes one of the caller's own cookie logins on all nodes.
pub(crate) async fn log_out(
    service: &Service,
    session: &Session,
    request: LogOutRequest,
) -> Result<LogOutResponse, Problem> {
    if request.began_ms == 0 || request.began_ms > service.node.clock.real_ms() + CLOCK_SKEW_MS_MAX
    {
        return Err(Problem::invalid("began_ms", "must be nonzero and not in the future"));
    }
    service.node.throttle.admit(&session.caller, "logouts", service.node.clock.real_ms())?;
    let request = Request::LogOut(session.caller.owner.client, request.began_ms, request.login_id);
    service.node.propose(session, GroupId::SYSTEM, Proposal::Plain(request)).await.await?;
    Ok(LogOutResponse::default())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_core::NamespaceId;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{self, PutNamespaceRequest};

    use super::*;
    use crate::auth::fingerprint::Fingerprint;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem};

    fn orders() -> ClientRegistrationRequest {
        ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "a password".into(),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn admin_creates_and_updates_clients() {
        let fixture = TestNode::start().await;
        let orders_row = || fixture.node.directory.client(&"orders".parse().unwrap()).unwrap();
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), orders()).await,
            Code::Unauthorized,
            "not an administrator",
        );
        assert_eq!(orders_row(), None);
        fixture.call(&fixture.admin(), orders()).await.unwrap();
        assert_eq!(orders_row().unwrap().grants, Grants::one(Role::Producer, NamespaceId::DEFAULT));
        fixture
            .call(&fixture.admin(), ClientRegistrationRequest { is_admin: true, ..orders() })
            .await
            .unwrap();
        assert_eq!(orders_row().unwrap().grants, Grants::administrator());
    }

    /// The session stands for a request that was authorized before the revocation.
    #[tokio::test(start_paused = true)]
    async fn revoked_administrator_changes_nothing() {
        let fixture = TestNode::start().await;
        let admin = fixture.admin();
        let name = || "mallory".to_owned();
        let mallory = || ClientRegistrationRequest {
            client_id: name(),
            roles: vec!["admin".into()],
            ..orders()
        };
        for revocation in ["removal", "password", "key", "suspension"] {
            fixture.call(&admin, mallory()).await.unwrap();
            let key = proto::CreateApiKeyRequest { client_id: name(), ..Default::default() };
            let key_id = fixture.call(&admin, key).await.unwrap().key_id;
            let row = fixture.node.directory.client(&name().parse().unwrap()).unwrap().unwrap();
            let session = Arc::into_inner(fixture.session_of("mallory")).unwrap();
            let session = session.opened_with(Some(Fingerprint::of(&row)), Some(key_id.clone()));
            let session = session.with_redirects();
            let put_quota = async || {
                let action = AdminAction::PutQuota(session.caller.owner, Default::default());
                administer(&fixture.node, &session, action, "quota.put", "", "").await
            };
            put_quota().await.unwrap();
            let request = match revocation {
                "removal" => {
                    proto::ClientDeregistrationRequest { client_id: name(), ..Default::default() }
                        .into()
                }
                "password" => {
                    ClientRegistrationRequest { password: "another one".into(), ..mallory() }.into()
                }
                "key" => proto::RevokeApiKeyRequest { key_id }.into(),
                _ => PutNamespaceRequest {
                    name: "default".into(),
                    suspended: Some(true),
                    ..Default::default()
                }
                .into(),
            };
            crate::api::call_in_trace(&fixture.service, admin.clone(), request, None)
                .await
                .unwrap();
            let expected =
                if revocation == "suspension" { Code::Overloaded } else { Code::Unauthorized };
            assert_eq!(put_quota().await.unwrap_err().code, expected, "{revocation}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_admin_is_limited_to_its_namespace() {
        let fixture = TestNode::start().await;
        fixture
            .call(
                &fixture.admin(),
                PutNamespaceRequest { name: "shop".into(), ..Default::default() },
            )
            .await
            .unwrap();
        let shop = fixture.admin_of("shop");
        let with_roles = |roles: &[&str]| {
            let roles = roles.iter().map(|role| role.to_string()).collect();
            ClientRegistrationRequest { roles, ..orders() }
        };
        fixture.call(&shop, with_roles(&["operator"])).await.unwrap();
        let row = || fixture.node.directory.client(&"orders".parse().unwrap()).unwrap().unwrap();
        assert_eq!(row().grants, Grants::one(Role::Operator, shop.caller.owner.namespace));
        for roles in [&["viewer@default"][..], &["viewer", "viewer@*"]] {
            assert_problem(
                "role outside the namespace",
                &fixture.expect_rejection(&shop, with_roles(roles)).await,
                Code::Unauthorized,
                "all namespaces",
            );
        }
        fixture
            .call(&fixture.admin(), with_roles(&["viewer@shop", "viewer@default"]))
            .await
            .unwrap();
        let number = row().number;
        assert_problem(
            "client with roles in other namespaces",
            &fixture.expect_rejection(&shop, with_roles(&["viewer"])).await,
            Code::Unauthorized,
            "all namespaces",
        );
        assert_eq!(
            (row().number, row().grants.by_namespace.len()),
            (number, 2),
            "the client should be unchanged"
        );
        assert_problem(
            "unknown namespace",
            &fixture.expect_rejection(&fixture.admin(), with_roles(&["viewer@x"])).await,
            Code::NotFound,
            "'x'",
        );
        assert_problem(
            "unknown role",
            &fixture.expect_rejection(&fixture.admin(), with_roles(&["king"])).await,
            Code::InvalidRequest,
            "viewer, operator",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_invalid_requests_and_reports_disk_failures() {
        let fixture = TestNode::start().await;
        for (name, request, text) in [
            (
                "no name",
                ClientRegistrationRequest { client_id: String::new(), ..orders() },
                "client_id",
            ),
            (
                "no password",
                ClientRegistrationRequest { password: String::new(), ..orders() },
                "password",
            ),
            (
                "password too long",
                ClientRegistrationRequest { password: "x".repeat(5_000), ..orders() },
                "password",
            ),
        ] {
            assert_problem(
                name,
                &fixture.expect_rejection(&fixture.admin(), request).await,
                Code::InvalidRequest,
                text,
            );
        }
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.admin(), orders()).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await;
        fixture.hang_disk();
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.admin(), orders()).await,
            Code::MaybeDone,
            "may have been",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_admin_sees_only_its_clients() {
        let fixture = TestNode::start().await;
        fixture
            .call(
                &fixture.admin(),
                PutNamespaceRequest { name: "shop".into(), ..Default::default() },
            )
            .await
            .unwrap();
        for (name, roles) in [
            ("a", &["producer"][..]),
            ("b", &["viewer@shop", "producer"]),
            ("c", &["operator@shop"]),
        ] {
            let client = ClientRegistrationRequest {
                client_id: name.into(),
                password: "x".into(),
                roles: roles.iter().map(|role| role.to_string()).collect(),
                ..Default::default()
            };
            fixture.call(&fixture.admin(), client).await.unwrap();
        }
        let list_all = async |session: &Arc<Session>| {
            let mut found = Vec::new();
            let mut next_token = String::new();
            loop {
                let page = fixture
                    .call(session, ListClientsRequest { limit: 1, next_token })
                    .await
                    .unwrap();
                found.extend(
                    page.clients
                        .into_iter()
                        .map(|client| (client.client_id, client.roles.join(" "))),
                );
                next_token = page.next_token;
                if next_token.is_empty() {
                    return found;
                }
            }
        };
        let to_owned = |pairs: &[(&str, &str)]| -> Vec<_> {
            pairs.iter().map(|(name, roles)| (name.to_string(), roles.to_string())).collect()
        };
        let all = [
            ("a", "producer@default"),
            ("b", "producer@default viewer@shop"),
            ("c", "operator@shop"),
        ];
        assert_eq!(list_all(&fixture.admin()).await, to_owned(&all));
        let in_shop = [("b", "viewer@shop"), ("c", "operator@shop")];
        assert_eq!(
            list_all(&fixture.admin_of("shop")).await,
            to_owned(&in_shop),
            "roles in other namespaces should be hidden"
        );
        let rejection =
            fixture.expect_rejection(&fixture.client(), ListClientsRequest::default()).await;
        assert_problem("non-admin caller", &rejection, Code::Unauthorized, "administrator");
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_admin_cannot_exceed_the_limits_on_clients_and_intervals() {
        let fixture = TestNode::start().await;
        let quota = Some(proto::Quota { clients: 1, ..Default::default() });
        let put = proto::PutQuotaRequest { quota, ..Default::default() };
        fixture.call(&fixture.admin(), put).await.unwrap();
        let tenant = fixture.with_role(Role::Admin);
        fixture.call(&tenant, orders()).await.unwrap();
        fixture.call(&tenant, orders()).await.expect("an update should need no quota");
        let second = ClientRegistrationRequest { client_id: "second".into(), ..orders() };
        let rejection = fixture.expect_rejection(&tenant, second).await;
        assert_problem("second client", &rejection, Code::LimitReached, "1 clients");
        let limits = Some(proto::ClientLimits { interval_min_ms: 1, ..Default::default() });
        let frequent = ClientRegistrationRequest { limits, ..orders() };
        let rejection = fixture.expect_rejection(&tenant, frequent).await;
        assert_problem("short interval", &rejection, Code::Unauthorized, "interval_min");
    }

    #[tokio::test(start_paused = true)]
    async fn logouts_are_throttled_per_client() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let now_ms = fixture.node.clock.now_ms();
        let count_admitted = |at_ms| {
            (0..2_000)
                .filter(|_| fixture.node.throttle.admit(&client.caller, "logouts", at_ms).is_ok())
                .count()
        };
        assert_eq!(count_admitted(now_ms), 1_000);
        let request = || LogOutRequest { began_ms: now_ms, login_id: 1 };
        assert_problem(
            "over the limit",
            &fixture.expect_rejection(&fixture.client(), request()).await,
            Code::Overloaded,
            "too many logouts",
        );
        fixture.call(&fixture.other_client(), request()).await.unwrap();
        assert_eq!(count_admitted(now_ms + 3_000), 3);
    }
}
