//! Lists clients by name. A namespace administrator sees only clients with a role in that
//! namespace.

use boomerang_schema::keys::Key;
use boomerang_schema::rows::ClientRow;
use boomerang_schema::table;
use boomerang_wire::convert::{optional_retry_to, redacted_callback, redacted_dead_letter};
use boomerang_wire::proto::{ClientAccount, ClientLimits, ListClientsRequest, ListClientsResponse};

use super::{format_grants, namespace_names, scan_page};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;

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
        limits: Some(ClientLimits {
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ClientRegistrationRequest, PutNamespaceRequest};

    use super::*;
    use crate::test_util::{TestNode, assert_problem};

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
}
