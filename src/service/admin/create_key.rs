//! Creates an API key for a client, or rotates an existing key.

use boomerang_core::{ClientId, InstantMs, Invalid};
use boomerang_shard::{AdminAction, PutApiKey, api_key_expiry};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{CreateApiKeyRequest, CreateApiKeyResponse};

use super::{administer, unknown_key};
use crate::Service;
use crate::auth::authenticator::new_key;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

const LABEL_BYTES_MAX: usize = 128;
/// Maximum unexpired keys per client. Their IDs are stored in the client row, which every login
/// reads.
const KEYS_MAX: usize = 100;

pub(crate) async fn create(
    service: &Service,
    session: &Session,
    request: CreateApiKeyRequest,
) -> Result<CreateApiKeyResponse, Problem> {
    let node = &service.node;
    let CreateApiKeyRequest { client_id, label, valid_for_ms, replaces, overlap_ms } = request;
    if label.len() > LABEL_BYTES_MAX {
        return Err(Invalid::new(format!("label: must be at most {LABEL_BYTES_MAX} bytes")).into());
    }
    let now_ms = node.clock.real_ms();
    let new = new_key();
    let (client, label, replaces, note) = if replaces.is_empty() {
        if overlap_ms > 0 {
            return Err(Invalid::new("overlap_ms: is only allowed with replaces").into());
        }
        (client_id.parse()?, label, None, new.key_id.clone())
    } else {
        if !client_id.is_empty() || !label.is_empty() {
            return Err(Invalid::new(
                "replaces: omit client_id and label; the new key inherits them from the old one",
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

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{ClientRegistrationRequest, ListAuditRequest, PutNamespaceRequest};

    use super::*;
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
}
