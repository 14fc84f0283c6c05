//! Requests that a node holds back until it has something to say.

use std::time::Duration;

use boomerang_wire::operations::{WAIT_MS_MAX, wait_ms};
use boomerang_wire::proto::{self, boomerang_envelope::Payload, finish_job_request::Outcome};

/// Time for which a node may hold `request` back.
pub(super) fn of(request: &Payload) -> Duration {
    Duration::from_millis(wait_ms(request).min(WAIT_MS_MAX))
}

/// Requests that hand back the jobs in an answer that nobody waits for. Without them each job would lose an attempt.
pub(super) fn releases(answer: Payload) -> Vec<Payload> {
    let Payload::PollResponse(answer) = answer else { return Vec::new() };
    let release = |lease: proto::Lease| {
        let (job_id, token, outcome) = (lease.job?.job_id, lease.token, Outcome::Release.into());
        Some(proto::FinishJobRequest { job_id, token, outcome, ..Default::default() }.into())
    };
    answer.leases.into_iter().filter_map(release).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::Fake;
    use crate::{ClientError, Options};

    fn poll() -> Payload {
        proto::PollRequest { wait_ms: WAIT_MS_MAX, ..Default::default() }.into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_outlasts_the_timeout_and_delays_no_other_timeout() {
        boomerang_testkit::step_paused_clock();
        let fake = Fake::start().await;
        let request_timeout = Duration::from_secs(1);
        let (client, mut peer) = fake.connect(Options { request_timeout, ..fake.options() }).await;
        let polled = client.submit(poll()).await.unwrap();
        let other = client.call(proto::GetJobRequest { wait_ms: 10, ..Default::default() }).await;
        assert!(matches!(other, Err(ClientError::Timeout { after }) if after > request_timeout), "{other:?}");
        let request_id = peer.next().await.unwrap().request_id;
        peer.send(request_id, Payload::PollResponse(Default::default())).await;
        polled.await.expect("the poll is still waited for");
    }

    #[tokio::test]
    async fn jobs_that_nobody_waits_for_are_handed_back() {
        let fake = Fake::start().await;
        let (client, mut peer) = fake.connect(fake.options()).await;
        drop(client.submit(poll()).await.unwrap());
        let leases = vec![proto::Lease { job: Some(Default::default()), token: "1.2".into(), valid_for_ms: 1 }];
        let request_id = peer.next().await.unwrap().request_id;
        peer.send(request_id, Payload::PollResponse(proto::PollResponse { leases, ..Default::default() })).await;
        let next = tokio::time::timeout(Duration::from_secs(20), peer.next()).await.unwrap().unwrap().payload;
        let Some(Payload::FinishJobRequest(finish)) = next else { panic!("no release: {next:?}") };
        assert_eq!((finish.token.as_str(), finish.outcome()), ("1.2", Outcome::Release));
    }
}
