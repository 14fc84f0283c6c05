//! Tests the failure groups of jobs, and the filters that select one.

use boomerang_wire::proto::start_bulk_change_request::Filter;

use super::*;
use crate::jobs::list::scan;

const SMTP_CAUSE: &str = "SMTP 421 for #@example.com";

impl Fixture {
    async fn fail_new_job(&self, error: &str, permanent: bool) -> String {
        self.fail_new_job_of("send", error, permanent).await
    }

    /// Submits a job and fails its first attempt. Unless `permanent`, it is retried in an hour.
    async fn fail_new_job_of(&self, handler: &str, error: &str, permanent: bool) -> String {
        let retry = RetryPolicy { max_attempts: 3, interval_ms: 3_600_000, ..Default::default() };
        let input = JobInput { handler: handler.into(), ..Default::default() };
        self.submit([NewJob { input: Some(input), retry: Some(retry), ..Default::default() }])
            .await;
        let lease = self.claim_one().await;
        let job_id = job(&lease).job_id.clone();
        let finish = FinishJobRequest {
            job_id: job_id.clone(),
            token: lease.token,
            outcome: Outcome::Fail.into(),
            error: error.into(),
            permanent,
            ..Default::default()
        };
        self.test_node.call(&self.worker, finish).await.unwrap();
        job_id
    }

    async fn failure_groups(&self, session: &Arc<Session>) -> GroupJobFailuresResponse {
        self.test_node.call(session, GroupJobFailuresRequest::default()).await.unwrap()
    }

    /// Returns the number of jobs that the change found.
    async fn bulk_retry(&self, filter: &ListJobsRequest, dry_run: bool) -> u64 {
        let client = self.test_node.client();
        let start = StartBulkChangeRequest {
            action: bulk_change::Action::Retry.into(),
            filter: Some(Filter::Jobs(filter.clone())),
            dry_run,
            ..Default::default()
        };
        let id = self.test_node.call(&client, start).await.unwrap().change.unwrap().id;
        sleep(5 * SECOND).await;
        let list = ListBulkChangesRequest { id, ..Default::default() };
        let change = self.test_node.call(&client, list).await.unwrap().changes.remove(0);
        assert_eq!(change.state(), bulk_change::State::Done, "{change:?}");
        change.found
    }
}

#[tokio::test(start_paused = true)]
async fn failed_and_retrying_jobs_are_grouped_by_cause() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.fail_new_job("SMTP 421 for ann@example.com", true).await;
    fixture.fail_new_job("SMTP 421 for bob@example.com", false).await;
    fixture.fail_new_job("SMTP 550 for eve@example.com", true).await;
    fixture.submit([named("healthy")]).await;

    let response = fixture.failure_groups(&fixture.test_node.client()).await;
    let groups = response.groups.iter();
    let groups: Vec<_> =
        groups.map(|group| (&*group.cause, group.failed, group.retrying)).collect();
    assert_eq!(groups, [(SMTP_CAUSE, 1, 1), ("SMTP 550 for #@example.com", 1, 0)]);
    assert_eq!((response.count, response.complete), (3, true));
    assert_eq!(fixture.failure_groups(&fixture.test_node.other_client()).await.count, 0);
}

#[tokio::test(start_paused = true)]
async fn group_without_handler_counts_every_job_that_its_filter_selects() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    for (handler, error) in [("", "busy"), ("send", "busy"), ("send", "rejected")] {
        fixture.fail_new_job_of(handler, error, true).await;
    }
    let response = fixture.failure_groups(&fixture.test_node.client()).await;
    let groups = response.groups.iter();
    let groups: Vec<_> =
        groups.map(|group| (&*group.handler, &*group.cause, group.failed)).collect();
    assert_eq!(groups, [("", "busy", 2), ("send", "rejected", 1)]);
}

#[tokio::test(start_paused = true)]
async fn retrying_jobs_are_found_without_scanning_the_backlog() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.fail_new_job("busy", false).await;
    fixture.submit((0..20).map(|_| named("healthy"))).await;
    let node = &fixture.test_node.node;
    let client = fixture.test_node.client();
    let shards = node.router.shards_with_slots();
    for filter in [
        ListJobsRequest { state: job::State::Retrying.into(), ..Default::default() },
        ListJobsRequest { cause: "busy".into(), ..Default::default() },
    ] {
        let mut found = 0;
        let resume_after = scan(node, &client, &filter, &shards, usize::MAX, 2, |_| {
            found += 1;
            Ok(true)
        });
        assert_eq!((found, resume_after.unwrap()), (1, None), "{filter:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_retry_by_cause_changes_only_that_group() {
    let fixture = Fixture::start(QueueSettings::default()).await;
    fixture.test_node.spawn_bulk_runner();
    let too_old = fixture.fail_new_job("SMTP 421 for old@example.com", true).await;
    sleep(SECOND).await;
    let failed_after_ms = fixture.get(&too_old, 0).await.unwrap().ended_ms + 1;
    let failed = fixture.fail_new_job("SMTP 421 for ann@example.com", true).await;
    let retrying = fixture.fail_new_job("SMTP 421 for bob@example.com", false).await;
    let other_cause = fixture.fail_new_job("SMTP 550 for eve@example.com", true).await;
    let cancelled = fixture.fail_new_job("SMTP 421 for joe@example.com", false).await;
    let cancel = CancelJobRequest { job_id: cancelled.clone() };
    fixture.test_node.call(&fixture.test_node.client(), cancel).await.unwrap();

    let filter = ListJobsRequest {
        queue: "q".into(),
        handler: "send".into(),
        cause: SMTP_CAUSE.into(),
        failed_after_ms,
        ..Default::default()
    };
    assert_eq!(fixture.bulk_retry(&filter, true).await, 2, "the dry run");
    assert_eq!(fixture.bulk_retry(&filter, false).await, 2);
    for (id, is_due) in [
        (failed, true),
        (retrying, true),
        (too_old, false),
        (other_cause, false),
        (cancelled, false),
    ] {
        let found = fixture.get(&id, 0).await.unwrap();
        let now_ms = fixture.test_node.node.clock.now_ms();
        assert_eq!(found.ended_ms == 0 && found.due_ms <= now_ms, is_due, "{found:?}");
    }
}
