//! Tests requests that report jobs and claim the next ones. Such a report is *held*: it is not
//! proposed at once, but waits up to [`HOLD_MAX`] to share a log entry with the claim.

use boomerang_core::Fence;
use futures::FutureExt;

use super::*;
use crate::jobs::held_reports::{HOLD_MAX, current as current_held_reports, report_and_claim};

/// The index of the log entry that granted the lease.
fn log_index(lease: &Lease) -> u64 {
    lease.token.parse::<Fence>().unwrap().seq
}

/// Completes a job and returns the leases of the claim.
async fn complete_and_claim(
    fixture: &Fixture,
    lease: &Lease,
    request: PollQueuesRequest,
) -> Vec<Lease> {
    let started = Instant::now();
    let report = Box::pin(async {
        assert!(!fixture.finish(lease, Outcome::Complete).await.unwrap().duplicate);
        assert!(started.elapsed() < HOLD_MAX, "the report should not wait for its timeout");
    });
    let claim = Box::pin(fixture.test_node.call(&fixture.worker, request));
    let response = report_and_claim(&fixture.test_node.service, report, claim).await;
    response.map(|response| response.leases).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn completion_and_claim_share_one_log_entry() {
    for (key, settings) in [
        ("", QueueSettings::default()),
        ("", QueueSettings { concurrency: Some(1), ..Default::default() }),
        ("k", QueueSettings { concurrency_per_key: Some(1), ..Default::default() }),
        ("", QueueSettings { ordered: Some(true), ..Default::default() }),
        ("k", QueueSettings { ordered: Some(true), ..Default::default() }),
    ] {
        let fixture = Fixture::start(settings.clone()).await;
        let keyed = |name| NewJob { concurrency_key: key.into(), ..named(name) };
        fixture.submit(["a", "b", "c", "d"].map(keyed)).await;
        // Create the queue "other", and empty it again.
        fixture.submit_as(&fixture.test_node.client(), "other", [named("x")]).await;
        fixture
            .poll(PollQueuesRequest { queues: vec!["other".into()], ..poll_request(1, 0) })
            .await;
        let mut lease = fixture.claim_one().await;
        for name in ["b", "c", "d"] {
            // The reports must stay held while the claim passes an empty queue.
            let queues = vec!["other".into(), "q".into()];
            let request = PollQueuesRequest { queues, ..poll_request(1, 0) };
            let mut leases = complete_and_claim(&fixture, &lease, request).await;
            assert_eq!(names(&leases), name, "{settings:?}");
            assert_eq!(log_index(&leases[0]), log_index(&lease) + 1, "{settings:?}");
            lease = leases.remove(0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn report_does_not_wait_for_a_claim_that_gets_no_job() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.submit(vec![named("a"); 3]).await;
    let leases = fixture.poll(poll_request(3, 0)).await;
    assert_eq!(complete_and_claim(&fixture, &leases[0], poll_request(1, 0)).await, []);
    let invalid = PollQueuesRequest::default();
    assert_eq!(complete_and_claim(&fixture, &leases[1], invalid).await, []);
    fixture.submit([named("b")]).await;
    fixture.put(QueueSettings { paused: Some(true), ..Default::default() }).await.unwrap();
    assert_eq!(complete_and_claim(&fixture, &leases[2], poll_request(1, 0)).await, []);
}

#[tokio::test(start_paused = true)]
async fn report_is_stored_if_its_claim_hangs_or_is_cancelled() {
    for is_cancelled in [false, true] {
        let fixture = Fixture::start(QueueSettings::default()).await;
        fixture.submit([named("a")]).await;
        let lease = fixture.claim_one().await;
        let report = Box::pin(fixture.finish(&lease, Outcome::Complete).map(drop));
        // Keep a reference to the held reports beyond the end of the request, as a busy matcher
        // does. The report must be stored anyway.
        let retained_reports = std::cell::OnceCell::new();
        let claim = Box::pin(async {
            assert!(retained_reports.get_or_init(current_held_reports).is_some());
            futures::future::pending::<()>().await;
        });
        let request = Box::pin(report_and_claim(&fixture.test_node.service, report, claim));
        if is_cancelled {
            assert!(request.now_or_never().is_none());
            sleep(SECOND).await;
        } else {
            // The job must have ended before the timeout drops the request.
            assert!(timeout(SECOND, request).await.is_err());
        }
        let state = fixture.get(&job(&lease).job_id, 0).await.unwrap().state();
        assert_eq!(state, job::State::Succeeded, "cancelled: {is_cancelled}");
    }
}

#[tokio::test(start_paused = true)]
async fn report_without_a_permit_does_not_outlive_its_request() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.submit([named("a")]).await;
    let lease = fixture.claim_one().await;
    let budget = &fixture.test_node.node.budgets.proposals;
    let whole_budget = budget.charge(fixture.worker.caller.holder(), budget.capacity());
    let report = Box::pin(fixture.finish(&lease, Outcome::Complete).map(drop));
    let request = report_and_claim(&fixture.test_node.service, report, futures::future::ready(()));
    assert!(timeout(SECOND, Box::pin(request)).await.is_err(), "the report should wait");
    sleep(SECOND).await;
    drop(whole_budget);
    sleep(SECOND).await;
    let state = fixture.get(&job(&lease).job_id, 0).await.unwrap().state();
    assert_ne!(state, job::State::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn waiting_worker_gets_the_slot_that_a_report_frees() {
    let fixture =
        Fixture::start(QueueSettings { concurrency: Some(1), ..Default::default() }).await;
    fixture.submit(["a", "b"].map(named)).await;
    let lease = fixture.claim_one().await;
    let request = PollQueuesRequest { worker_id: "other".into(), ..poll_request(1, 50_000) };
    let mut waiting = Box::pin(fixture.poll(request));
    assert!(timeout(SECOND, &mut waiting).await.is_err(), "the limit should be reached");
    assert_eq!(complete_and_claim(&fixture, &lease, poll_request(1, 0)).await, []);
    assert_eq!(names(&waiting.await), "b");
}
