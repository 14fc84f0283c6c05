//! Revokes an API key; the sessions that were opened with it end.

use std::sync::Arc;

use boomerang_shard::Act;
use boomerang_wire::proto::{ApiKeyRevocation, ApiKeyRevocationResponse};

use super::{administer, unknown_key};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for ApiKeyRevocation {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(revoke(node, &session, self).await);
    }
}

async fn revoke(
    node: &Node,
    session: &Session,
    request: ApiKeyRevocation,
) -> Result<ApiKeyRevocationResponse, Problem> {
    let key_id = request.key_id;
    let client = node.directory.key(&key_id)?.ok_or_else(|| unknown_key(&key_id))?.client;
    administer(node, session, Act::RemoveApiKey(key_id.clone()), "key.revoke", client, key_id).await?;
    Ok(ApiKeyRevocationResponse::default())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{ApiKeyRequest, ClientRegistrationRequest};

    use super::*;
    use crate::test_util::{DISK, TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn a_key_is_revoked_once_by_an_administrator() {
        let rig = TestNode::start().await;
        let orders =
            ClientRegistrationRequest { client_id: "orders".into(), password: "x".into(), ..Default::default() };
        rig.ask(&rig.admin(), orders).await.unwrap();
        let key = ApiKeyRequest { client_id: "orders".into(), label: "laptop".into(), ..Default::default() };
        let made = rig.ask(&rig.admin(), key.clone()).await.unwrap();
        let other = rig.ask(&rig.admin(), key).await.unwrap();
        let revoke = ApiKeyRevocation { key_id: made.key_id.clone() };
        check("a client", &rig.refusal(&rig.client(), revoke.clone()).await, Code::Unauthorized, "administrator");
        rig.let_disk_run_full();
        check("full", &rig.refusal(&rig.admin(), revoke.clone()).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        rig.ask(&rig.admin(), revoke.clone()).await.unwrap();
        assert!(rig.identity_of(&made.key).await.is_err(), "it was revoked");
        check("twice", &rig.refusal(&rig.admin(), revoke.clone()).await, Code::NotFound, &made.key_id);
        rig.hang_disk();
        let other = ApiKeyRevocation { key_id: other.key_id };
        check("hangs", &rig.refusal(&rig.admin(), other).await, Code::MaybeDone, "may have been");
    }
}
