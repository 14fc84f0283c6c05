//! Makes an API key for a client, or one that takes the place of another.

use std::sync::Arc;

use boomerang_shard::{Act, PutApiKey, key_ends};
use boomerang_task::{ClientId, InstantMs, Invalid};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{ApiKeyRequest, ApiKeyResponse};

use super::{administer, unknown_key};
use crate::auth::authenticator::new_key;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

const LABEL_BYTES_MAX: usize = 128;
/// That a client has at a time: they are read with it at each login.
const KEYS_MAX: usize = 100;

impl Operation<Node> for ApiKeyRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(create(node, &session, self).await);
    }
}

async fn create(node: &Node, session: &Session, request: ApiKeyRequest) -> Result<ApiKeyResponse, Problem> {
    let ApiKeyRequest { client_id, label, valid_for_ms, replaces, overlap_ms } = request;
    if label.len() > LABEL_BYTES_MAX {
        return Err(Invalid::new(format!("label: more than {LABEL_BYTES_MAX} bytes")).into());
    }
    let now_ms = node.clock.now_ms();
    let new = new_key();
    let (client, label, replaces, note) = if replaces.is_empty() {
        if overlap_ms > 0 {
            return Err(Invalid::new("overlap_ms: is for a key that replaces another").into());
        }
        (client_id.parse()?, label, None, new.key_id.clone())
    } else {
        if !client_id.is_empty() || !label.is_empty() {
            return Err(Invalid::new("replaces: the new key has the client and the label of the old one").into());
        }
        let old = node.directory.key(&replaces)?.ok_or_else(|| unknown_key(&replaces))?;
        let note = format!("{} instead of {replaces}", new.key_id);
        (old.client, old.label, Some((replaces, now_ms.saturating_add(overlap_ms))), note)
    };
    if keys_in_use(node, &client, now_ms)? >= KEYS_MAX {
        let text = format!("client '{client}' has {KEYS_MAX} API keys; revoke one first");
        return Err(Problem::new(Code::LimitReached, text));
    }
    let expires_ms = (valid_for_ms > 0).then(|| now_ms.saturating_add(valid_for_ms));
    let key_id = new.key_id.clone();
    let put = PutApiKey { key_id, client: client.clone(), label, secret_hash: new.secret_hash, expires_ms, replaces };
    administer(node, session, Act::PutApiKey(put), "key.create", client, note).await?;
    let expires_at_ms = expires_ms.unwrap_or_default();
    Ok(ApiKeyResponse { key_id: new.key_id, key: new.key, expires_at_ms, ..Default::default() })
}

/// Without those that have ended, which go with the next that is made.
fn keys_in_use(node: &Node, client: &ClientId, now_ms: InstantMs) -> Result<usize, Problem> {
    let known = node.directory.client(client)?.map(|row| row.api_keys).unwrap_or_default();
    if known.len() < KEYS_MAX {
        return Ok(known.len());
    }
    let mut in_use = 0;
    for key_id in known {
        in_use += usize::from(node.directory.key(&key_id)?.is_some_and(|key| key_ends(&key) > now_ms));
    }
    Ok(in_use)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::{ClientRegistrationRequest, ListAuditRequest, NamespaceRequest};

    use super::*;
    use crate::test_util::{DISK, TestNode, check};

    fn key_for(client_id: &str) -> ApiKeyRequest {
        ApiKeyRequest { client_id: client_id.into(), label: "laptop".into(), ..Default::default() }
    }

    async fn with_orders() -> TestNode {
        let rig = TestNode::start().await;
        let orders =
            ClientRegistrationRequest { client_id: "orders".into(), password: "x".into(), ..Default::default() };
        rig.ask(&rig.admin(), orders).await.unwrap();
        rig
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_opens_the_door_for_its_client() {
        let rig = with_orders().await;
        check("no client", &rig.refusal(&rig.admin(), key_for("nobody")).await, Code::NotFound, "'nobody' is not");
        check("a client", &rig.refusal(&rig.client(), key_for("orders")).await, Code::Unauthorized, "administrator");
        let made = rig.ask(&rig.admin(), key_for("orders")).await.unwrap();
        assert_eq!(rig.identity_of(&made.key).await.unwrap().client.as_str(), "orders");
        let long = ApiKeyRequest { label: "x".repeat(LABEL_BYTES_MAX + 1), ..key_for("orders") };
        check("a label too long", &rig.refusal(&rig.admin(), long).await, Code::InvalidRequest, "label");
    }

    #[tokio::test(start_paused = true)]
    async fn key_is_revoked_when_client_gains_roles_outside_its_namespace() {
        let rig = TestNode::start().await;
        rig.ask(&rig.admin(), NamespaceRequest { name: "shop".into(), ..Default::default() }).await.unwrap();
        let tenant = rig.admin_of("shop");
        let put = |name: &str, roles: &str| ClientRegistrationRequest {
            client_id: name.into(),
            password: "x".into(),
            roles: roles.split(' ').map(str::to_owned).collect(),
            ..Default::default()
        };
        for (name, roles) in [("a", "admin@*"), ("b", "viewer@default"), ("c", "admin@shop viewer@*")] {
            rig.ask(&tenant, put(name, "viewer")).await.unwrap();
            let planted = rig.ask(&tenant, key_for(name)).await.unwrap();
            rig.ask(&rig.admin(), put(name, "admin@shop")).await.unwrap();
            assert!(rig.identity_of(&planted.key).await.is_ok(), "its creator has these rights");

            rig.ask(&rig.admin(), put(name, roles)).await.unwrap();
            assert!(rig.identity_of(&planted.key).await.is_err(), "{roles}");
            let audit = rig.ask(&rig.admin(), ListAuditRequest::default()).await.unwrap().entries;
            let revoked = format!("revoked API keys: {}", planted.key_id);
            assert!(audit.iter().any(|entry| entry.note.ends_with(&revoked)), "{audit:?}");
        }
        // Only a global administrator can have created a key of this client.
        let global = rig.ask(&rig.admin(), key_for("c")).await.unwrap();
        rig.ask(&rig.admin(), put("c", "admin@*")).await.unwrap();
        assert!(rig.identity_of(&global.key).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn key_of_client_without_roles_is_revoked_by_its_first_role() {
        let rig = with_orders().await;
        let put = boomerang_shard::PutClient {
            client: "orders".parse().unwrap(),
            password_hash: String::new(),
            grants: Default::default(),
            policy: None,
            limits: Default::default(),
            first: None,
        };
        administer(&rig.node, &rig.admin(), Act::PutClient(put), "client.register", "orders", "").await.unwrap();
        let planted = rig.ask(&rig.admin(), key_for("orders")).await.unwrap();
        let producer =
            ClientRegistrationRequest { client_id: "orders".into(), password: "x".into(), ..Default::default() };
        rig.ask(&rig.admin(), producer).await.unwrap();
        assert!(rig.identity_of(&planted.key).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_ends_when_it_is_to() {
        let rig = with_orders().await;
        let made = rig.ask(&rig.admin(), ApiKeyRequest { valid_for_ms: 60_000, ..key_for("orders") }).await.unwrap();
        assert_eq!(rig.identity_of(&made.key).await.unwrap().ends_ms, made.expires_at_ms);
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        assert!(rig.identity_of(&made.key).await.is_err(), "a minute is over");
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_replaced_and_both_are_good_for_a_while() {
        let rig = with_orders().await;
        let old = rig.ask(&rig.admin(), key_for("orders")).await.unwrap();
        let replace =
            |key_id: &str| ApiKeyRequest { replaces: key_id.into(), overlap_ms: 60_000, ..Default::default() };
        let new = rig.ask(&rig.admin(), replace(&old.key_id)).await.unwrap();
        for key in [&old.key, &new.key] {
            assert_eq!(rig.identity_of(key).await.unwrap().client.as_str(), "orders");
        }
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        assert!(rig.identity_of(&old.key).await.is_err(), "its time is over");
        assert!(rig.identity_of(&new.key).await.is_ok());
        check("no key", &rig.refusal(&rig.admin(), replace("x")).await, Code::NotFound, "API key 'x'");
        let both = ApiKeyRequest { client_id: "orders".into(), ..replace(&new.key_id) };
        check("a client as well", &rig.refusal(&rig.admin(), both).await, Code::InvalidRequest, "replaces");
        let overlap = ApiKeyRequest { overlap_ms: 1, ..key_for("orders") };
        check("an overlap with nothing", &rig.refusal(&rig.admin(), overlap).await, Code::InvalidRequest, "overlap_ms");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_has_so_many_keys_and_those_that_have_ended_do_not_count() {
        let rig = with_orders().await;
        for _ in 0..KEYS_MAX {
            rig.ask(&rig.admin(), ApiKeyRequest { valid_for_ms: 60_000, ..key_for("orders") }).await.unwrap();
        }
        check("one more", &rig.refusal(&rig.admin(), key_for("orders")).await, Code::LimitReached, "revoke one");
        tokio::time::advance(std::time::Duration::from_millis(60_000)).await;
        rig.ask(&rig.admin(), key_for("orders")).await.unwrap();
        let row = rig.node.directory.client(&"orders".parse().unwrap()).unwrap().unwrap();
        assert_eq!(row.api_keys.len(), 1, "those that have ended are gone");
    }

    #[tokio::test(start_paused = true)]
    async fn full_and_hanging_disks_are_told_apart() {
        let rig = TestNode::start().await;
        rig.let_disk_run_low();
        check("low", &rig.refusal(&rig.admin(), key_for("admin")).await, Code::Overloaded, DISK);
        let rig = TestNode::start().await;
        rig.hang_disk();
        // Each repetition would make another one.
        check("hangs", &rig.refusal(&rig.admin(), key_for("admin")).await, Code::MaybeDone, "may have been");
    }
}
