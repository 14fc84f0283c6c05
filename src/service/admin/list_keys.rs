//! Lists API keys with their client, expiry and last use. Secrets cannot be listed, because only
//! their hashes are stored.

use boomerang_core::ClientId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ApiKeyRow;
use boomerang_schema::table;
use boomerang_wire::proto::{ApiKey, ListApiKeysRequest, ListApiKeysResponse};

use super::{client_in_scope, scan_page};
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::problem::Problem;

pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &ListApiKeysRequest,
) -> Result<ListApiKeysResponse, Problem> {
    let node = &service.node;
    if !request.client_id.is_empty() {
        let client: ClientId = request.client_id.parse()?;
        let row = client_in_scope(node, session, &client)?;
        let keys = row.api_keys.into_iter().map(|key_id| {
            let row = node.directory.key(&key_id)?;
            let row = row.ok_or_else(|| {
                StoreError::corrupt("a client", "it references a missing API key")
            })?;
            Ok(to_proto(key_id, row))
        });
        return Ok(ListApiKeysResponse {
            keys: keys.collect::<Result<_, StoreError>>()?,
            ..Default::default()
        });
    }
    let range = table::ApiKey::range().start_after(Key::api_key(&request.next_token));
    let admin_namespace = session.caller.admin_namespace();
    let (keys, last_key) = scan_page(node, range, page_limit(request.limit), |key, row| {
        let is_visible = match admin_namespace {
            Some(namespace) => {
                let client = node.directory.client(&row.client)?;
                client.is_some_and(|client| client.grants.is_limited_to(namespace))
            }
            None => true,
        };
        Ok(is_visible.then(|| to_proto(key.id, row)))
    })?;
    let next_token = last_key.map(|key| key.id).unwrap_or_default();
    Ok(ListApiKeysResponse { keys, next_token, ..Default::default() })
}

fn to_proto(key_id: String, row: ApiKeyRow) -> ApiKey {
    let ApiKeyRow { client, label, secret_hash: _, since_ms, expires_ms, used_ms } = row;
    let expires_at_ms = expires_ms.unwrap_or_default();
    ApiKey {
        key_id,
        client_id: client.to_string(),
        label,
        since_ms,
        expires_at_ms,
        used_at_ms: used_ms,
    }
}

#[cfg(test)]
mod tests {
    use boomerang_shard::AuditBatch;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ClientRegistrationRequest, CreateApiKeyRequest};

    use super::*;
    use crate::audit::store;
    use crate::test_util::{TestNode, assert_problem};

    #[tokio::test(start_paused = true)]
    async fn keys_are_listed_with_last_use() {
        let fixture = TestNode::start().await;
        for name in ["a", "b"] {
            let client = ClientRegistrationRequest {
                client_id: name.into(),
                password: "x".into(),
                ..Default::default()
            };
            fixture.call(&fixture.admin(), client).await.unwrap();
            let key = CreateApiKeyRequest {
                client_id: name.into(),
                label: format!("of {name}"),
                ..Default::default()
            };
            fixture.call(&fixture.admin(), key).await.unwrap();
        }
        let keys_of = |client_id: &str| ListApiKeysRequest {
            client_id: client_id.into(),
            ..Default::default()
        };
        let key = fixture.call(&fixture.admin(), keys_of("a")).await.unwrap().keys.remove(0);
        assert_eq!((key.label.as_str(), key.used_at_ms, key.expires_at_ms), ("of a", 0, 0));
        let batch = AuditBatch {
            keys: vec![(key.key_id.clone(), 77), ("revoked".into(), 78)],
            ..Default::default()
        };
        store(&fixture.node, batch).await.unwrap();
        assert_eq!(
            fixture.call(&fixture.admin(), keys_of("a")).await.unwrap().keys[0].used_at_ms,
            77
        );
        let first = fixture
            .call(&fixture.admin(), ListApiKeysRequest { limit: 1, ..Default::default() })
            .await
            .unwrap();
        let next = ListApiKeysRequest { next_token: first.next_token, ..Default::default() };
        let rest = fixture.call(&fixture.admin(), next).await.unwrap();
        assert_eq!((first.keys.len(), rest.keys.len(), rest.next_token.as_str()), (1, 1, ""));
        assert_problem(
            "unknown client",
            &fixture.expect_rejection(&fixture.admin(), keys_of("c")).await,
            Code::NotFound,
            "'c' not found",
        );
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), keys_of("a")).await,
            Code::Unauthorized,
            "administrator",
        );
    }
}
