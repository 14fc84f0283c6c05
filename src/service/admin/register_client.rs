//! Registers a client, or updates an existing one.

use boomerang_core::{ClientId, ClientLimits, Grants, Owner, Role};
use boomerang_shard::{AdminAction, PutClient};
use boomerang_wire::convert::merge_policy;
use boomerang_wire::proto::{ClientRegistrationRequest, ClientRegistrationResponse};

use super::{administer, format_grants, namespace_names, parse_grants};
use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::{Service, references};

/// Rejects blocked addresses, unless the session accepts them. Only the node that has the session
/// knows that.
pub(crate) fn validate(
    node: &Node,
    session: &Session,
    request: &ClientRegistrationRequest,
) -> Result<(), Problem> {
    if !session.accepts_blocked_addresses
        && let Ok(Some(policy)) =
            merge_policy(None, request.callback.as_ref(), None, request.dlq.as_ref())
    {
        references::check_addresses(node, &policy)?;
    }
    Ok(())
}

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
                "is_admin: cannot be combined with roles; add 'admin@*' to roles instead",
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
    let limits = ClientLimits {
        delay_max_ms: (limits.delay_max_ms > 0).then_some(limits.delay_max_ms),
        payload_bytes_max: (limits.payload_bytes_max > 0).then_some(limits.payload_bytes_max),
        interval_min_ms: (limits.interval_min_ms > 0).then_some(limits.interval_min_ms),
    };
    let password_hash = service.login.authenticator.hash(request.password).await?;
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

#[cfg(test)]
mod tests {
    use boomerang_core::NamespaceId;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::PutNamespaceRequest;

    use super::*;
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
}
