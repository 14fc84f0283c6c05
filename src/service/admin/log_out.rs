//! Ends one of the caller's own logins by cookie, on all nodes.

use std::sync::Arc;

use boomerang_dispatch::propose::Ask;
use boomerang_shard::Request;
use boomerang_task::GroupId;
use boomerang_wire::proto::{LogOutRequest, LogOutResponse};

use crate::admin::AdminService;
use crate::auth::sessions::Session;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

/// How far another node's clock may be ahead. Without a bound, whoever once had a client's key could end all its future logins.
const AHEAD_MS_MAX: u64 = 60_000;

impl Operation<AdminService> for LogOutRequest {
    async fn here(self, service: &Arc<AdminService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(log_out(service, &session, self).await);
    }
}

async fn log_out(service: &AdminService, session: &Session, request: LogOutRequest) -> Result<LogOutResponse, Problem> {
    if request.began_ms == 0 || request.began_ms > service.node.clock.now_ms() + AHEAD_MS_MAX {
        return Err(Problem::invalid("began_ms: no login has begun then"));
    }
    service.throttle.admit(session.caller.owner.client, "logouts", service.node.clock.now_ms())?;
    let request = Request::LogOut(session.caller.owner.client, request.began_ms, request.login_id);
    service.node.proposer.ask(GroupId::CLUSTER, Ask::Plain(request)).await?;
    Ok(LogOutResponse::default())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{TestNode, check};

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_logouts_is_refused_to_its_client_alone() {
        let rig = TestNode::start().await;
        let (client, now_ms) = (rig.client().caller.owner.client, rig.node.clock.now_ms());
        let admitted = |at_ms| {
            (0..2_000).filter(|_| rig.service.workflows.throttle.admit(client, "logouts", at_ms).is_ok()).count()
        };
        assert_eq!(admitted(now_ms), 1_000);
        let request = || LogOutRequest { began_ms: now_ms, login_id: 1 };
        check("one more", &rig.refusal(&rig.client(), request()).await, Code::Overloaded, "too many logouts");
        rig.ask(&rig.stranger(), request()).await.unwrap();
        assert_eq!(admitted(now_ms + 3_000), 3);
    }
}
