//! Revokes one of the caller's own cookie logins on all nodes.

use boomerang_core::GroupId;
use boomerang_dispatch::propose::Proposal;
use boomerang_shard::Request;
use boomerang_wire::proto::{LogOutRequest, LogOutResponse};

use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

/// How far a login's start time (`began_ms`) may be in the future, to allow for clock skew between
/// nodes. When a client has too many logouts to store, all its logins up to the oldest stored start
/// time are revoked. Without this bound, anyone who once held the client's key could therefore
/// revoke all its future logins.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

pub(crate) async fn log_out(
    service: &Service,
    session: &Session,
    request: LogOutRequest,
) -> Result<LogOutResponse, Problem> {
    if request.began_ms == 0 || request.began_ms > service.node.clock.real_ms() + CLOCK_SKEW_MS_MAX
    {
        return Err(Problem::invalid("began_ms: must be nonzero and not in the future"));
    }
    service.throttle.admit(session.caller.owner.client, "logouts", service.node.clock.real_ms())?;
    let request = Request::LogOut(session.caller.owner.client, request.began_ms, request.login_id);
    service.node.proposer.submit_and_wait(GroupId::SYSTEM, Proposal::Plain(request)).await?;
    Ok(LogOutResponse::default())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;

    use super::*;
    use crate::test_util::{TestNode, assert_problem};

    #[tokio::test(start_paused = true)]
    async fn logouts_are_throttled_per_client() {
        let fixture = TestNode::start().await;
        let client = fixture.client().caller.owner.client;
        let now_ms = fixture.node.clock.now_ms();
        let count_admitted = |at_ms| {
            (0..2_000)
                .filter(|_| fixture.service.throttle.admit(client, "logouts", at_ms).is_ok())
                .count()
        };
        assert_eq!(count_admitted(now_ms), 1_000);
        let request = || LogOutRequest { began_ms: now_ms, login_id: 1 };
        assert_problem(
            "over the limit",
            &fixture.expect_rejection(&fixture.client(), request()).await,
            Code::Overloaded,
            "too many logouts",
        );
        fixture.call(&fixture.other_client(), request()).await.unwrap();
        assert_eq!(count_admitted(now_ms + 3_000), 3);
    }
}
