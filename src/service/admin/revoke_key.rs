//! Revokes an API key, which ends the sessions that were opened with it.

use boomerang_shard::AdminAction;
use boomerang_wire::proto::{RevokeApiKeyRequest, RevokeApiKeyResponse};

use super::{administer, unknown_key};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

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
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ClientRegistrationRequest, CreateApiKeyRequest};

    use super::*;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem};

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
