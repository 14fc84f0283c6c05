//! Registers a client, or changes one.

use std::sync::Arc;

use boomerang_shard::{Act, PutClient};
use boomerang_task::{ClientId, ClientLimits, Grants, Role};
use boomerang_wire::proto::{ClientRegistrationRequest, ClientRegistrationResponse};

use super::{administer, grants_from, names, shown_grants};
use crate::admin::AdminService;
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<AdminService> for ClientRegistrationRequest {
    async fn here(self, service: &Arc<AdminService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(register(service, &session, self).await);
    }
}

async fn register(
    service: &AdminService,
    session: &Session,
    request: ClientRegistrationRequest,
) -> Result<ClientRegistrationResponse, Problem> {
    let client: ClientId = request.client_id.parse()?;
    let within = session.caller.administers_within();
    let grants = match (request.roles.as_slice(), request.is_admin) {
        ([], true) => Grants::administrator(),
        ([], false) => Grants::one(Role::Producer, session.caller.owner.namespace),
        (_, true) => return Err(Problem::invalid("is_admin: is the role 'admin@*'; name it among the others")),
        (roles, false) => grants_from(&service.node, session, roles)?,
    };
    if within.is_some_and(|namespace| !grants.are_within(namespace)) {
        return Err(Problem::unauthorized(
            "roles: those in other namespaces are given by an administrator of all namespaces",
        ));
    }
    let policy =
        service.node.policy_over(None, request.callback.as_ref(), request.retry.as_ref(), request.dlq.as_ref())?;
    let limits = request.limits.unwrap_or_default();
    let limits = ClientLimits {
        delay_max_ms: (limits.delay_max_ms > 0).then_some(limits.delay_max_ms),
        payload_bytes_max: (limits.payload_bytes_max > 0).then_some(limits.payload_bytes_max),
        interval_min_ms: (limits.interval_min_ms > 0).then_some(limits.interval_min_ms),
    };
    let password_hash = service.login.authenticator.hash(request.password).await?;
    let note = shown_grants(&grants, &names(&service.node)?, None).join(", ");
    let put = PutClient { client: client.clone(), password_hash, grants, policy, limits, first: None };
    // Whoever is in with an old password or old roles comes in again with the new ones: see `sessions`.
    administer(&service.node, session, Act::PutClient(put), "client.register", client, note).await?;
    Ok(ClientRegistrationResponse::default())
}

#[cfg(test)]
mod tests {
    use boomerang_task::NamespaceId;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::NamespaceRequest;

    use super::*;
    use crate::test_util::{DISK, TestNode, check};

    fn orders() -> ClientRegistrationRequest {
        ClientRegistrationRequest { client_id: "orders".into(), password: "a password".into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_makes_and_changes_clients() {
        let rig = TestNode::start().await;
        let orders_row = || rig.node.directory.client(&"orders".parse().unwrap()).unwrap();
        check("a client", &rig.refusal(&rig.client(), orders()).await, Code::Unauthorized, "not an administrator");
        assert_eq!(orders_row(), None);
        rig.ask(&rig.admin(), orders()).await.unwrap();
        assert_eq!(orders_row().unwrap().grants, Grants::one(Role::Producer, NamespaceId::DEFAULT));
        rig.ask(&rig.admin(), ClientRegistrationRequest { is_admin: true, ..orders() }).await.unwrap();
        assert_eq!(orders_row().unwrap().grants, Grants::administrator());
    }

    #[tokio::test(start_paused = true)]
    async fn an_administrator_of_one_namespace_keeps_to_it() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), NamespaceRequest { name: "shop".into(), ..Default::default() }).await.unwrap();
        let shop = rig.admin_of("shop");
        let with = |roles: &[&str]| {
            let roles = roles.iter().map(|role| role.to_string()).collect();
            ClientRegistrationRequest { roles, ..orders() }
        };
        rig.ask(&shop, with(&["operator"])).await.unwrap();
        let row = || rig.node.directory.client(&"orders".parse().unwrap()).unwrap().unwrap();
        assert_eq!(row().grants, Grants::one(Role::Operator, shop.caller.owner.namespace));
        for roles in [&["viewer@default"][..], &["viewer", "viewer@*"]] {
            check("beyond", &rig.refusal(&shop, with(roles)).await, Code::Unauthorized, "all namespaces");
        }
        rig.ask(&rig.admin(), with(&["viewer@shop", "viewer@default"])).await.unwrap();
        let number = row().number;
        check("not only its own", &rig.refusal(&shop, with(&["viewer"])).await, Code::Unauthorized, "all namespaces");
        assert_eq!((row().number, row().grants.by_namespace.len()), (number, 2), "it is as it was");
        check("no namespace", &rig.refusal(&rig.admin(), with(&["viewer@x"])).await, Code::NotFound, "'x'");
        check("no role", &rig.refusal(&rig.admin(), with(&["king"])).await, Code::InvalidRequest, "viewer, operator");
    }

    #[tokio::test(start_paused = true)]
    async fn refusals() {
        let rig = TestNode::start().await;
        for (name, request, text) in [
            ("no name", ClientRegistrationRequest { client_id: String::new(), ..orders() }, "client_id"),
            ("no password", ClientRegistrationRequest { password: String::new(), ..orders() }, "password"),
            ("a password too long", ClientRegistrationRequest { password: "x".repeat(5_000), ..orders() }, "password"),
        ] {
            check(name, &rig.refusal(&rig.admin(), request).await, Code::InvalidRequest, text);
        }
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.admin(), orders()).await, Code::Overloaded, DISK);
        let rig = TestNode::start().await;
        rig.hang_disk();
        check("hangs", &rig.refusal(&rig.admin(), orders()).await, Code::MaybeDone, "may have been");
    }
}
