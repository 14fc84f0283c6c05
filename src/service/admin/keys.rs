//! Creates, lists and revokes API keys.

use boomerang_core::{ClientId, InstantMs, Invalid};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ApiKeyRow;
use boomerang_schema::{StoreError, table};
use boomerang_shard::{AdminAction, PutApiKey, api_key_expiry};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    ApiKey, CreateApiKeyRequest, CreateApiKeyResponse, ListApiKeysRequest, ListApiKeysResponse,
    RevokeApiKeyRequest, RevokeApiKeyResponse,
};

use super::{administer, client_in_scope, scan_page, unknown_key};
use crate::Service;
use crate::auth::authenticator::new_key;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;

const LABEL_BYTES_MAX: usize = 128;
/// Maximum unexpired keys per client. Their IDs are stored in the client row, which every login
/// reads.
const KEYS_MAX: usize = 100;

/// Creates an API key for a client, or rotates an existing key.
pub(crate) async fn create(
    service: &Service,
    session: &Session,
    request: CreateApiKeyRequest,
) -> Result<CreateApiKeyResponse, Problem> {
    let node = &service.node;
    let CreateApiKeyRequest { client_id, label, valid_for_ms, replaces, overlap_ms } = request;
    if label.len() > LABEL_BYTES_MAX {
        return Err(
            Invalid::new("label", format!("must be at most {LABEL_BYTES_MAX} bytes")).into()
        );
    }
    let now_ms = node.clock.real_ms();
    let new = new_key();
    let (client, label, replaces, note) = if replaces.is_empty() {
        if overlap_ms > 0 {
            return Err(Invalid::new("overlap_ms", "is only allowed with replaces").into());
        }
        (client_id.parse()?, label, None, new.key_id.clone())
    } else {
        if !client_id.is_empty() || !label.is_empty() {
            return Err(Invalid::new(
                "replaces",
                "omit the client and the label; the new key inherits them from the old one",
            )
            .into());
        }
        let old = node.directory.key(&replaces)?.ok_or_else(|| unknown_key(&replaces))?;
        let note = format!("{} replaces {replaces}", new.key_id);
        (old.client, old.label, Some((replaces, now_ms.saturating_add(overlap_ms))), note)
    };
    if keys_in_use(node, &client, now_ms)? >= KEYS_MAX {
        let text = format!("client '{client}' has {KEYS_MAX} API keys; revoke one first");
        return Err(Problem::new(Code::LimitReached, text));
    }
    let expires_ms = (valid_for_ms > 0).then(|| now_ms.saturating_add(valid_for_ms));
    let key_id = new.key_id.clone();
    let put = PutApiKey {
        key_id,
        client: client.clone(),
        label,
        secret_hash: new.secret_hash,
        expires_ms,
        replaces,
    };
    administer(node, session, AdminAction::PutApiKey(put), "key.create", client, note).await?;
    let expires_at_ms = expires_ms.unwrap_or_default();
    Ok(CreateApiKeyResponse {
        key_id: new.key_id,
        key: new.key,
        expires_at_ms,
        ..Default::default()
    })
}

/// Counts a client's keys, to compare with [`KEYS_MAX`]. Expired keys do not count against the
/// limit, because creating the next key deletes them. To save reads, they are excluded only if the
/// total reaches the limit.
fn keys_in_use(node: &Node, client: &ClientId, now_ms: InstantMs) -> Result<usize, Problem> {
    let key_ids = node.directory.client(client)?.map(|row| row.api_keys).unwrap_or_default();
    if key_ids.len() < KEYS_MAX {
        return Ok(key_ids.len());
    }
    let mut in_use = 0;
    for key_id in key_ids {
        in_use += usize::from(
            node.directory.key(&key_id)?.is_some_and(|key| api_key_expiry(&key) > now_ms),
        );
    }
    Ok(in_use)
}

/// Lists API keys with their client, expiry and last use. Secrets cannot be listed, because only
/// their hashes are stored.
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

/// Revokes an API key, which ends the sessions that were opened with it.
pub(crate) async fn revoke(
    service: &Service,
    session: &Session,
    request: RevokeApiKeyRequest,
) -> Result<RevokeApiKeyResponse, Problem> {
    let key_id = request.key_id;
    let client = service.node.directory.key(&key_id)?.ok_or_else(|| unknown_key(&key_id))?.client;
    administer(
        &service.node,
        session,
        AdminAction::RemoveApiKey(key_id.clone()),
        "key.revoke",
        client,
        key_id,
    )
    .await?;
    Ok(RevokeApiKeyResponse::default())
}

#[cfg(test)]
mod tests {
    use boomerang_shard::AuditBatch;
    use boomerang_wire::proto::{ClientRegistrationRequest, ListAuditRequest, PutNamespaceRequest};

    use super::*;
    use crate::audit::store;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem};

    fn key_for(client_id: &str) -> CreateApiKeyRequest {
        CreateApiKeyRequest {
            client_id: client_id.into(),
            label: "laptop".into(),
            ..Default::default()
        }
    }

    async fn start_with_orders_client() -> TestNode {
        let fixture = TestNode::start().await;
        let orders = ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), orders).await.unwrap();
        fixture
    }

    #[tokio::test(start_paused = true)]
    async fn key_authenticates_its_client() {
        let fixture = start_with_orders_client().await;
        assert_problem(
            "unknown client",
            &fixture.expect_rejection(&fixture.admin(), key_for("nobody")).await,
            Code::NotFound,
            "'nobody' not found",
        );
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), key_for("orders")).await,
            Code::Unauthorized,
            "administrator",
        );
        let created = fixture.call(&fixture.admin(), key_for("orders")).await.unwrap();
        assert_eq!(fixture.identity_of(&created.key).await.unwrap().client.as_str(), "orders");
        let long_label =
            CreateApiKeyRequest { label: "x".repeat(LABEL_BYTES_MAX + 1), ..key_for("orders") };
        assert_problem(
            "label too long",
            &fixture.expect_rejection(&fixture.admin(), long_label).await,
            Code::InvalidRequest,
            "label",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn key_is_revoked_when_client_gains_roles_outside_its_namespace() {
        let fixture = TestNode::start().await;
        fixture
            .call(
                &fixture.admin(),
                PutNamespaceRequest { name: "shop".into(), ..Default::default() },
            )
            .await
            .unwrap();
        let tenant = fixture.admin_of("shop");
        let put = |name: &str, roles: &str| ClientRegistrationRequest {
            client_id: name.into(),
            password: "x".into(),
            roles: roles.split(' ').map(str::to_owned).collect(),
            ..Default::default()
        };
        for (name, roles) in
            [("a", "admin@*"), ("b", "viewer@default"), ("c", "admin@shop viewer@*")]
        {
            fixture.call(&tenant, put(name, "viewer")).await.unwrap();
            let existing_key = fixture.call(&tenant, key_for(name)).await.unwrap();
            fixture.call(&fixture.admin(), put(name, "admin@shop")).await.unwrap();
            assert!(
                fixture.identity_of(&existing_key.key).await.is_ok(),
                "the key should stay valid while its creator could have granted the new roles"
            );

            fixture.call(&fixture.admin(), put(name, roles)).await.unwrap();
            assert!(fixture.identity_of(&existing_key.key).await.is_err(), "{roles}");
            let audit =
                fixture.call(&fixture.admin(), ListAuditRequest::default()).await.unwrap().entries;
            let revoked = format!("revoked API keys: {}", existing_key.key_id);
            assert!(audit.iter().any(|entry| entry.note.ends_with(&revoked)), "{audit:?}");
        }
        // Client "c" now has roles outside `shop`, so only an administrator of all namespaces can
        // create its keys. Such a key stays valid when the client gains more roles.
        let global_key = fixture.call(&fixture.admin(), key_for("c")).await.unwrap();
        fixture.call(&fixture.admin(), put("c", "admin@*")).await.unwrap();
        assert!(fixture.identity_of(&global_key.key).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn key_expires() {
        let fixture = start_with_orders_client().await;
        let created = fixture
            .call(
                &fixture.admin(),
                CreateApiKeyRequest { valid_for_ms: 60_000, ..key_for("orders") },
            )
            .await
            .unwrap();
        assert_eq!(
            fixture.identity_of(&created.key).await.unwrap().valid_until_ms,
            created.expires_at_ms
        );
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        assert!(fixture.identity_of(&created.key).await.is_err(), "the key should have expired");
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_key_stays_valid_during_overlap() {
        let fixture = start_with_orders_client().await;
        let old = fixture.call(&fixture.admin(), key_for("orders")).await.unwrap();
        let replace = |key_id: &str| CreateApiKeyRequest {
            replaces: key_id.into(),
            overlap_ms: 60_000,
            ..Default::default()
        };
        let new = fixture.call(&fixture.admin(), replace(&old.key_id)).await.unwrap();
        for key in [&old.key, &new.key] {
            assert_eq!(fixture.identity_of(key).await.unwrap().client.as_str(), "orders");
        }
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        assert!(
            fixture.identity_of(&old.key).await.is_err(),
            "the old key should expire when the overlap ends"
        );
        assert!(fixture.identity_of(&new.key).await.is_ok());
        assert_problem(
            "unknown key",
            &fixture.expect_rejection(&fixture.admin(), replace("x")).await,
            Code::NotFound,
            "API key 'x'",
        );
        let with_client_id =
            CreateApiKeyRequest { client_id: "orders".into(), ..replace(&new.key_id) };
        assert_problem(
            "client_id with replaces",
            &fixture.expect_rejection(&fixture.admin(), with_client_id).await,
            Code::InvalidRequest,
            "replaces",
        );
        let overlap = CreateApiKeyRequest { overlap_ms: 1, ..key_for("orders") };
        assert_problem(
            "overlap_ms without replaces",
            &fixture.expect_rejection(&fixture.admin(), overlap).await,
            Code::InvalidRequest,
            "overlap_ms",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn key_limit_ignores_expired_keys() {
        let fixture = start_with_orders_client().await;
        for _ in 0..KEYS_MAX {
            fixture
                .call(
                    &fixture.admin(),
                    CreateApiKeyRequest { valid_for_ms: 60_000, ..key_for("orders") },
                )
                .await
                .unwrap();
        }
        assert_problem(
            "over the limit",
            &fixture.expect_rejection(&fixture.admin(), key_for("orders")).await,
            Code::LimitReached,
            "revoke one",
        );
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        fixture.call(&fixture.admin(), key_for("orders")).await.unwrap();
        let row = fixture.node.directory.client(&"orders".parse().unwrap()).unwrap().unwrap();
        assert_eq!(row.api_keys.len(), 1, "expired keys should be deleted");
    }

    #[tokio::test(start_paused = true)]
    async fn low_disk_and_hung_disk_return_different_errors() {
        let fixture = TestNode::start().await;
        fixture.set_disk_low();
        assert_problem(
            "low disk",
            &fixture.expect_rejection(&fixture.admin(), key_for("admin")).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        let fixture = TestNode::start().await;
        fixture.hang_disk();
        // The request is not idempotent: a retry would create a second key.
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.admin(), key_for("admin")).await,
            Code::MaybeDone,
            "may have been",
        );
    }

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

    #[tokio::test(start_paused = true)]
    async fn admin_revokes_key_once() {
        let fixture = TestNode::start().await;
        let orders = ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), orders).await.unwrap();
        let key = CreateApiKeyRequest {
            client_id: "orders".into(),
            label: "laptop".into(),
            ..Default::default()
        };
        let created = fixture.call(&fixture.admin(), key.clone()).await.unwrap();
        let second_key = fixture.call(&fixture.admin(), key).await.unwrap();
        let revoke = RevokeApiKeyRequest { key_id: created.key_id.clone() };
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), revoke.clone()).await,
            Code::Unauthorized,
            "administrator",
        );
        fixture.set_disk_full();
        assert_problem(
            "full disk",
            &fixture.expect_rejection(&fixture.admin(), revoke.clone()).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        fixture.set_disk_ok();
        fixture.call(&fixture.admin(), revoke.clone()).await.unwrap();
        assert!(
            fixture.identity_of(&created.key).await.is_err(),
            "the revoked key should be rejected"
        );
        assert_problem(
            "repeated request",
            &fixture.expect_rejection(&fixture.admin(), revoke.clone()).await,
            Code::NotFound,
            &created.key_id,
        );
        fixture.hang_disk();
        let revoke_second = RevokeApiKeyRequest { key_id: second_key.key_id };
        assert_problem(
            "hung disk",
            &fixture.expect_rejection(&fixture.admin(), revoke_second).await,
            Code::MaybeDone,
            "may have been",
        );
    }
}
