//! Pages of clients, by name: those that have a role in the namespace of whoever asks.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::ClientRow;
use boomerang_schema::{StoreError, codec};
use boomerang_wire::convert::{callback_shown, dead_letter_shown, retry_to};
use boomerang_wire::proto::{ClientDetails, ClientLimits, ListClientsRequest, ListClientsResponse};

use super::{names, page, page_limit, shown_grants};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for ListClientsRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(blocking::in_place(|| list(node, &session, &self)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

fn list(node: &Node, session: &Session, request: &ListClientsRequest) -> Result<ListClientsResponse, Problem> {
    let (names, within) = (names(node)?, session.caller.administers_within());
    let (first, until) = Key::client_range();
    let from = if request.next_token.is_empty() { first } else { Key::client(&request.next_token).join(&[0]) };
    let (clients, last) = page(node, (from, until), page_limit(request.limit), |key, value| {
        let row: ClientRow = codec::decode(value)?;
        let is_seen = within.is_none_or(|namespace| !row.grants.roles_in(namespace).is_empty());
        is_seen.then(|| Ok(shown(node, name(key)?, &row, shown_grants(&row.grants, &names, within)))).transpose()
    })?;
    let next_token = last.map(|key| name(&key)).transpose()?.unwrap_or_default();
    Ok(ListClientsResponse { clients, next_token, ..Default::default() })
}

fn name(key: &[u8]) -> Result<String, StoreError> {
    match parse_state(key) {
        Some((_, Parsed::Client(name))) => Ok(name),
        _ => Err(StoreError::damaged("a client", "its key is not one")),
    }
}

fn shown(node: &Node, client_id: String, row: &ClientRow, roles: Vec<String>) -> ClientDetails {
    let ClientRow { number, password_hash: _, grants: _, policy, limits, since_ms, api_keys } = row;
    ClientDetails {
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
        callback: policy.as_ref().map(|policy| callback_shown(&policy.callback)),
        retry: policy.as_ref().map(|policy| retry_to(&policy.effective_retry(node.config.callback_retry))),
        dlq: policy.as_ref().and_then(|policy| policy.dead_letter.as_deref()).map(dead_letter_shown),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ClientRegistrationRequest, NamespaceRequest};

    use super::*;
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn an_administrator_sees_those_of_its_namespace() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), NamespaceRequest { name: "shop".into(), ..Default::default() }).await.unwrap();
        for (name, roles) in [("a", &["producer"][..]), ("b", &["viewer@shop", "producer"]), ("c", &["operator@shop"])]
        {
            let client = ClientRegistrationRequest {
                client_id: name.into(),
                password: "x".into(),
                roles: roles.iter().map(|role| role.to_string()).collect(),
                ..Default::default()
            };
            rig.ask(&rig.admin(), client).await.unwrap();
        }
        let listed = async |session: &Arc<Session>| {
            let (mut found, mut next_token) = (Vec::new(), String::new());
            loop {
                let page = rig.ask(session, ListClientsRequest { limit: 1, next_token }).await.unwrap();
                found.extend(page.clients.into_iter().map(|client| (client.client_id, client.roles.join(" "))));
                next_token = page.next_token;
                if next_token.is_empty() {
                    return found;
                }
            }
        };
        let own = |pairs: &[(&str, &str)]| -> Vec<_> {
            pairs.iter().map(|(name, roles)| (name.to_string(), roles.to_string())).collect()
        };
        let all = [("a", "producer@default"), ("b", "producer@default viewer@shop"), ("c", "operator@shop")];
        assert_eq!(listed(&rig.admin()).await, own(&all));
        let of_shop = [("b", "viewer@shop"), ("c", "operator@shop")];
        assert_eq!(listed(&rig.admin_of("shop")).await, own(&of_shop), "what they are elsewhere is not shown");
        let refusal = rig.refusal(&rig.client(), ListClientsRequest::default()).await;
        check("a client", &refusal, Code::Unauthorized, "administrator");
    }
}
