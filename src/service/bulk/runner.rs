//! Executes bulk changes on the leader of the system shard.
//!
//! Each turn lists one page of items, changes them through [`crate::api`] on behalf of the client
//! that started the change, and then stores the page cursor and the counts. A new leader resumes
//! from the stored cursor, so it may repeat one page. That is safe: cancel, pause, resume and
//! purge are idempotent, each trigger carries an idempotency key, and a retry or replay skips the
//! items that ended after the change started. However, the counts may omit the items on that page
//! that the old leader had already changed.
//!
//! Until all items are counted, a turn also counts a few pages ahead, so that the change can tell
//! how far it is without starting later.
//!
//! Namespaces are served round-robin, one turn each, and so are the clients within a namespace. A
//! client's changes run in the order in which they were started.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{ClientLimits, GroupId, InstantMs, Owner, Permission};
use boomerang_schema::rows::{
    BulkAction, BulkChange, BulkCount, BulkProgress, BulkResource, BulkRow, BulkState,
};
use boomerang_shard::BulkUpdate;
use boomerang_wire::problems::Code;

use super::items::{CLOCK_SKEW_MS, Items, Page, restarts_items};
use super::{RUNNING_MS_MAX, owners_page, read, store};
use crate::Service;
use crate::auth::sessions::Session;
use crate::problem::Problem;

/// Backoff before a page is retried after a transient error. Also the longest that a new leader
/// takes to notice pending changes.
const POLL_INTERVAL_MS: u64 = 500;
/// The most pages that a turn counts.
const COUNTED_PAGES_PER_TURN: usize = 8;
/// How long a change stays listed after it has finished.
const RETENTION_MS: u64 = 24 * 3_600_000;

/// Runs until the node shuts down.
pub(crate) async fn run(service: Arc<Service>) {
    let mut changed = service.bulk_changed.subscribe();
    loop {
        if let Err(problem) = Box::pin(run_round(&service)).await {
            tracing::debug!(error = problem.text, "bulk change round failed");
        }
        // Every stored update signals the channel, so this returns immediately unless the round had
        // nothing to do.
        let _ =
            tokio::time::timeout(Duration::from_millis(POLL_INTERVAL_MS), changed.changed()).await;
    }
}

/// The earliest time for the next turn of a running change. A virtual clock stops there.
pub(crate) fn next_turn_ms(change: &BulkChange) -> InstantMs {
    if !change.progress.error.is_empty() {
        change.updated_ms + POLL_INTERVAL_MS
    } else if restarts_items(change.spec.action) {
        change.started_ms + 2 * CLOCK_SKEW_MS + 1
    } else {
        0
    }
}

/// Runs one turn per namespace, for the change that has waited longest.
async fn run_round(service: &Arc<Service>) -> Result<(), Problem> {
    let Some(term) = service.node.router.leads(GroupId::SYSTEM) else { return Ok(()) };
    let mut after_key = None;
    let mut runnable_changes = Vec::new();
    loop {
        if service.node.require_readable(GroupId::SYSTEM).await.is_err() {
            return Ok(());
        }
        let (rows, next_key) = owners_page(&service.node, after_key, |_| true)?;
        for (owner, BulkRow(changes)) in rows {
            let idle_ms =
                |change: &BulkChange| service.node.clock.now_ms().abs_diff(change.updated_ms);
            if let Some(expired) =
                changes.iter().find(|change| !change.is_running() && idle_ms(change) > RETENTION_MS)
            {
                store(service, owner, expired.number, BulkUpdate::Delete).await?;
            }
            let Some(oldest_running) = changes.iter().find(|change| change.is_running()) else {
                continue;
            };
            if oldest_running.progress.error.is_empty()
                || idle_ms(oldest_running) >= POLL_INTERVAL_MS
            {
                runnable_changes.push((owner, oldest_running.updated_ms, oldest_running.number));
            }
        }
        let Some(next_key) = next_key else { break };
        after_key = Some(next_key);
    }
    // Keep only the change of each namespace that has waited longest.
    runnable_changes.sort_by_key(|(owner, updated_ms, _)| (owner.namespace, *updated_ms));
    runnable_changes.dedup_by_key(|(owner, ..)| owner.namespace);
    for (owner, _, number) in runnable_changes {
        // The change may have been stopped while the turns of other namespaces ran.
        let change = read(&service.node, owner, number)?;
        if change.is_running() {
            let progress = run_turn(service, term, owner, &change).await;
            store(service, owner, number, BulkUpdate::Advance(progress)).await?;
        }
    }
    Ok(())
}

/// Processes the next page and returns the updated progress.
async fn run_turn(service: &Service, term: u64, owner: Owner, change: &BulkChange) -> BulkProgress {
    let mut progress = BulkProgress {
        updates: change.progress.updates + 1,
        error: String::new(),
        stalled_since_ms: None,
        ..change.progress.clone()
    };
    let page = async {
        let session = owner_session(service, owner, change)?;
        let items = Items { node: &service.node, term, session, change };
        let cursor = process_page(&items, &mut progress).await?;
        if !cursor.is_empty() && !change.spec.dry_run {
            let first = || BulkCount { cursor: cursor.clone(), items: progress.found };
            count_ahead(&items, progress.count.get_or_insert_with(first)).await;
        }
        Ok(cursor)
    };
    let result: Result<String, Problem> = page.await;
    let now_ms = service.node.clock.now_ms();
    let stalled_since_ms = change.progress.stalled_since_ms.unwrap_or(now_ms);
    match result {
        Ok(cursor)
            if cursor.is_empty() && (progress.has_deeper_jobs || needs_second_pass(change)) =>
        {
            BulkProgress { cursor, pass: progress.pass + 1, has_deeper_jobs: false, ..progress }
        }
        Ok(cursor) if cursor.is_empty() => BulkProgress { state: BulkState::Done, ..progress },
        Ok(cursor) => BulkProgress { cursor, ..progress },
        Err(problem) if is_transient(&problem) && now_ms <= stalled_since_ms + RUNNING_MS_MAX => {
            BulkProgress {
                error: problem.text,
                stalled_since_ms: Some(stalled_since_ms),
                ..progress
            }
        }
        Err(problem) => BulkProgress { state: BulkState::Failed, error: problem.text, ..progress },
    }
}

/// After an error, the next turn counts the page again.
async fn count_ahead(items: &Items<'_>, count: &mut BulkCount) {
    for _ in 0..COUNTED_PAGES_PER_TURN {
        if count.cursor.is_empty() {
            return;
        }
        let page = Box::pin(items.list_page(&count.cursor, count.items)).await;
        let Ok(Page { ids, next_cursor, .. }) = page else { return };
        *count = BulkCount { cursor: next_cursor, items: count.items + ids.len() as u64 };
    }
}

/// Whether a cancel or pause must list the recurring tasks again, because the first pass may have
/// skipped one. Tasks are listed by due time. After a retry, a recurring task can go back to a
/// missed occurrence, and that earlier due time can move it to a page that was already read.
fn needs_second_pass(BulkChange { spec, progress, .. }: &BulkChange) -> bool {
    let stops_dispatch = spec.resource == BulkResource::Tasks
        && matches!(spec.action, BulkAction::Cancel | BulkAction::Pause)
        && !spec.dry_run;
    let has_several_pages = !progress.cursor.is_empty();
    stops_dispatch && has_several_pages && progress.pass == 0
}

fn is_transient(problem: &Problem) -> bool {
    let has_retry_time = problem.detail.as_ref().is_some_and(|detail| detail.retry_after_ms > 0);
    has_retry_time || problem.code.is_transient()
}

/// Creates a session for the client that started the change, with its current roles.
fn owner_session(
    service: &Service,
    owner: Owner,
    change: &BulkChange,
) -> Result<Arc<Session>, Problem> {
    let mut roles = change.roles;
    // Without authentication, keep the roles that the change was started with.
    if owner.client.is_registered() && !service.login.is_open() {
        let row = blocking::in_place(|| service.node.directory.client(&change.client))?
            .filter(|row| row.number == owner.client);
        roles = row.map(|row| row.grants.roles_in(owner.namespace)).unwrap_or_default();
    }
    let session =
        Session::on_behalf_of(change.client.clone(), owner, roles, ClientLimits::default());
    session.caller.check(Permission::Change)?;
    Ok(Arc::new(session))
}

/// Processes one page and updates the counts in `progress`, even if some items are rejected.
/// Returns the next page cursor, which is empty after the last page.
async fn process_page(items: &Items<'_>, progress: &mut BulkProgress) -> Result<String, Problem> {
    let BulkChange { spec, started_ms, .. } = items.change;
    if spec.action == BulkAction::Trigger && items.node.clock.now_ms() > started_ms + RUNNING_MS_MAX
    {
        return Err(Problem::new(
            Code::Failed,
            format!("a bulk trigger must finish within {} hours", RUNNING_MS_MAX / 3_600_000),
        ));
    }
    let Page { ids, next_cursor, has_deeper_jobs } =
        Box::pin(items.list_page(&progress.cursor, progress.found)).await?;
    progress.has_deeper_jobs |= has_deeper_jobs;
    if spec.dry_run || ids.is_empty() {
        progress.found += ids.len() as u64;
        return Ok(next_cursor);
    }
    let mut error = None;
    let mut rejected = 0;
    for result in Box::pin(items.change_all(ids)).await? {
        match result {
            Ok(true) => progress.done += 1,
            Ok(false) => {}
            Err(Problem { code: Code::NotFound, .. }) => progress.not_found += 1,
            Err(Problem { code: Code::TooLate, .. }) => progress.too_late += 1,
            Err(problem)
                if matches!(problem.code, Code::LimitReached | Code::Conflict)
                    && !is_transient(&problem) =>
            {
                rejected += 1
            }
            Err(problem) => error = error.or(Some(problem)),
        }
    }
    // After an error the page is retried, so counting the rejected items now would count them
    // twice.
    progress.rejected += if error.is_none() { rejected } else { 0 };
    progress.found = progress.done + progress.not_found + progress.too_late + progress.rejected;
    error.map_or(Ok(next_cursor), Err)
}

#[cfg(test)]
mod tests {
    use boomerang_faults::Fault;
    use boomerang_wire::proto;
    use boomerang_wire::proto::bulk_change::{Action, State};
    use boomerang_wire::proto::start_bulk_change_request::Filter;
    use boomerang_wire::proto::{
        ListBulkChangesRequest, ListTasksRequest, StartBulkChangeRequest, StopBulkChangeRequest,
    };

    use super::*;
    use crate::test_util::{
        DISK_FULL_REASON, HOUR_MS, ReceiverBehavior, TestNode, assert_problem, unrouted_task,
    };

    /// Starts a node with a registered client that owns `count` hourly tasks. Bulk changes advance
    /// only when the test calls [`run_round`].
    async fn with_tasks(count: usize) -> (TestNode, Arc<Session>) {
        let fixture = TestNode::start().await.with_all_shards().await;
        fixture.set_receiver_behavior(ReceiverBehavior::Hang);
        set_role(&fixture, "producer").await;
        let shop = fixture.session_of("shop");
        for tasks in
            vec![proto::Task { repeat_interval_ms: HOUR_MS, ..unrouted_task() }; count].chunks(500)
        {
            fixture
                .call(&shop, proto::CreateTasksRequest { tasks: tasks.to_vec(), origin: None })
                .await
                .unwrap();
        }
        (fixture, shop)
    }

    async fn set_role(fixture: &TestNode, role: &str) {
        let client_id = "shop".into();
        let password = "a password".into();
        let roles = vec![role.into()];
        let request =
            proto::ClientRegistrationRequest { client_id, password, roles, ..Default::default() };
        fixture.call(&fixture.admin(), request).await.unwrap();
    }

    fn start_for_all(action: Action) -> StartBulkChangeRequest {
        StartBulkChangeRequest { action: action.into(), all: true, ..Default::default() }
    }

    /// Waits one poll interval, runs a round and returns all changes.
    async fn next_round(fixture: &TestNode) -> Vec<proto::BulkChange> {
        tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        Box::pin(run_round(&fixture.service)).await.unwrap();
        fixture.call(&fixture.admin(), ListBulkChangesRequest::default()).await.unwrap().changes
    }

    fn progress(changes: &[proto::BulkChange]) -> Vec<(State, u64)> {
        changes.iter().map(|change| (change.state(), change.done)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn changes_run_in_order_page_by_page_until_stopped() {
        let (fixture, shop) = with_tasks(1_100).await;
        let id =
            fixture.call(&shop, start_for_all(Action::Pause)).await.unwrap().change.unwrap().id;
        fixture.call(&shop, start_for_all(Action::Resume)).await.unwrap();
        assert_eq!(
            progress(&next_round(&fixture).await),
            [(State::Running, 1_000), (State::Running, 0)]
        );
        let stop = StopBulkChangeRequest { id };
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), stop.clone()).await,
            Code::NotFound,
            "not found",
        );
        assert_eq!(
            fixture
                .call(&fixture.other_client(), ListBulkChangesRequest::default())
                .await
                .unwrap()
                .changes,
            []
        );
        fixture.call(&shop, stop).await.unwrap();
        next_round(&fixture).await;
        assert_eq!(
            progress(&next_round(&fixture).await),
            [(State::Stopped, 1_000), (State::Done, 1_000)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn long_change_is_counted_ahead_and_outlasts_the_limit_of_triggers() {
        let (fixture, shop) = with_tasks(2_100).await;
        fixture.call(&shop, start_for_all(Action::Pause)).await.unwrap();
        let change = next_round(&fixture).await.remove(0);
        assert_eq!((change.found, change.expected), (1_000, Some(2_100)));
        let (owner, BulkRow(mut changes)) =
            owners_page(&fixture.node, None, |_| true).unwrap().0.remove(0);
        let term = fixture.node.router.leads(GroupId::SYSTEM).unwrap();
        changes[0].started_ms -= 2 * RUNNING_MS_MAX;
        for (action, state) in
            [(BulkAction::Pause, BulkState::Running), (BulkAction::Trigger, BulkState::Failed)]
        {
            changes[0].spec.action = action;
            let turn = run_turn(&fixture.service, term, owner, &changes[0]);
            assert_eq!(Box::pin(turn).await.state, state);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn second_pass_cancels_task_moved_to_earlier_page() {
        let (fixture, shop) = with_tasks(1_100).await;
        fixture.call(&shop, start_for_all(Action::Cancel)).await.unwrap();
        next_round(&fixture).await;
        let task_id =
            fixture.call(&shop, ListTasksRequest::default()).await.unwrap().tasks.remove(0).task_id;
        fixture
            .call(
                &shop,
                proto::UpdateTaskRequest { task_id, delay_ms: Some(60_000), ..Default::default() },
            )
            .await
            .unwrap();
        assert_eq!(progress(&next_round(&fixture).await), [(State::Running, 1_099)]);
        assert_eq!(progress(&next_round(&fixture).await), [(State::Done, 1_100)]);
    }

    #[tokio::test(start_paused = true)]
    async fn over_quota_tasks_are_counted_and_skipped() {
        let (fixture, shop) = with_tasks(5).await;
        let quota = Some(proto::Quota { tasks: 5, ..Default::default() });
        fixture
            .call(&fixture.admin(), proto::PutQuotaRequest { quota, ..Default::default() })
            .await
            .unwrap();
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let change = next_round(&fixture).await.remove(0);
        assert_eq!((change.state(), change.done, change.rejected), (State::Done, 0, 5));
    }

    /// Triggers ten recurring tasks, simulates a leader crash before the progress is stored, and
    /// returns the number of one-off copies that the triggers created.
    async fn copies_after_lost_turn() -> usize {
        let (fixture, shop) = with_tasks(10).await;
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let (owner, BulkRow(changes)) =
            owners_page(&fixture.node, None, |_| true).unwrap().0.remove(0);
        let term = fixture.node.router.leads(GroupId::SYSTEM).unwrap();
        Box::pin(run_turn(&fixture.service, term, owner, &changes[0])).await;
        assert_eq!(next_round(&fixture).await[0].state(), State::Done);
        let copies = ListTasksRequest { is_recurring: Some(false), ..Default::default() };
        fixture.call(&shop, copies).await.unwrap().tasks.len()
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_page_does_not_trigger_twice() {
        assert_eq!(copies_after_lost_turn().await, 10);
        boomerang_faults::on_this_thread(&[Fault::SkipIdempotency]);
        assert_eq!(
            copies_after_lost_turn().await,
            20,
            "without deduplication, each task should be triggered twice"
        );
        boomerang_faults::on_this_thread(&[]);
    }

    #[tokio::test(start_paused = true)]
    async fn change_waits_for_disk_space_and_respects_rate_quota() {
        let (fixture, shop) = with_tasks(25).await;
        let quota = Some(proto::Quota { registrations_per_second: 10, ..Default::default() });
        fixture
            .call(&fixture.admin(), proto::PutQuotaRequest { quota, ..Default::default() })
            .await
            .unwrap();
        fixture.set_disk_low();
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let blocked_change = next_round(&fixture).await.remove(0);
        assert_eq!((blocked_change.state(), blocked_change.done), (State::Running, 0));
        assert!(
            blocked_change.error.contains(DISK_FULL_REASON)
                || blocked_change.error.contains("quota"),
            "{blocked_change:?}"
        );
        fixture.set_disk_ok();
        assert!(
            next_round(&fixture).await[0].done <= 10,
            "the quota should allow at most ten triggers per second"
        );
        for _ in 0..10 {
            next_round(&fixture).await;
        }
        assert_eq!(progress(&next_round(&fixture).await), [(State::Done, 25)]);
    }

    #[tokio::test(start_paused = true)]
    async fn change_fails_without_permission_and_expires_after_a_day() {
        let (fixture, shop) = with_tasks(1).await;
        fixture.call(&shop, start_for_all(Action::Cancel)).await.unwrap();
        set_role(&fixture, "viewer").await;
        assert_eq!(progress(&next_round(&fixture).await), [(State::Failed, 0)]);
        tokio::time::advance(Duration::from_millis(RETENTION_MS)).await;
        assert_eq!(next_round(&fixture).await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn namespace_with_many_clients_gets_one_turn_per_round() {
        let (fixture, shop) = with_tasks(0).await;
        fixture
            .call(
                &fixture.admin(),
                proto::PutNamespaceRequest { name: "other".into(), ..Default::default() },
            )
            .await
            .unwrap();
        let other_admin = fixture.admin_of("other");
        for session in [shop, fixture.client(), fixture.other_client(), other_admin.clone()] {
            fixture.call(&session, start_for_all(Action::Pause)).await.unwrap();
        }
        for rounds in 1..=3 {
            let changes = next_round(&fixture).await;
            assert_eq!(
                changes.iter().filter(|change| change.state() == State::Done).count(),
                rounds,
                "{changes:?}"
            );
            let changes = fixture
                .call(&other_admin, ListBulkChangesRequest::default())
                .await
                .unwrap()
                .changes;
            assert_eq!(progress(&changes), [(State::Done, 0)]);
        }
    }

    fn start_for_filter(action: Action, filter: Filter) -> StartBulkChangeRequest {
        StartBulkChangeRequest { action: action.into(), filter: Some(filter), ..Default::default() }
    }

    /// Starts a run with each name. Its only step fails as soon as it is executed.
    async fn start_failing_runs(
        fixture: &TestNode,
        session: &Arc<Session>,
        names: &[&str],
        delay_ms: u64,
    ) {
        let text = r#"{"steps": [{"id": "a", "sleep": "{{input.missing}}"}]}"#.to_owned();
        let put = proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() };
        fixture.call(session, put).await.unwrap();
        for name in names {
            let start = proto::CreateRunRequest {
                name: "w".into(),
                run_name: (*name).to_owned(),
                delay_ms,
                ..Default::default()
            };
            fixture.call(session, start).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_page_does_not_retry_run_that_failed_again() {
        let (fixture, shop) = with_tasks(0).await;
        start_failing_runs(&fixture, &shop, &["a"], 0).await;
        let filter = Some(Filter::Runs(proto::ListRunsRequest::default()));
        let retry = StartBulkChangeRequest { filter, ..start_for_all(Action::Retry) };
        fixture.call(&shop, retry).await.unwrap();
        let (owner, BulkRow(changes)) =
            owners_page(&fixture.node, None, |_| true).unwrap().0.remove(0);
        let term = fixture.node.router.leads(GroupId::SYSTEM).unwrap();
        let lost = Box::pin(run_turn(&fixture.service, term, owner, &changes[0])).await;
        assert_eq!(lost.done, 1);
        assert_eq!(progress(&next_round(&fixture).await), [(State::Done, 0)]);
        let runs = fixture.call(&shop, proto::ListRunsRequest::default()).await.unwrap();
        assert_eq!(runs.runs[0].state(), proto::run::State::Failed);
    }

    #[tokio::test(start_paused = true)]
    async fn cancel_selects_unfinished_runs_that_caller_may_cancel() {
        let (fixture, shop) = with_tasks(0).await;
        start_failing_runs(&fixture, &shop, &["order-1"], 0).await;
        start_failing_runs(&fixture, &shop, &["order-1", "order-17"], HOUR_MS).await;
        let start = proto::CreateRunRequest {
            name: "w".into(),
            run_name: "order-1".into(),
            delay_ms: HOUR_MS,
            ..Default::default()
        };
        fixture.call(&fixture.client(), start).await.unwrap();
        let filter = proto::ListRunsRequest { name: "order-1".into(), ..Default::default() };
        let cancel = start_for_filter(Action::Cancel, Filter::Runs(filter));
        // A starter can read its run, but only the author can cancel it.
        for (session, expected) in [(fixture.client(), 0), (shop, 2)] {
            let id = fixture.call(&session, cancel.clone()).await.unwrap().change.unwrap().id;
            let changes = next_round(&fixture).await;
            let change = changes.iter().find(|change| change.id == id).unwrap();
            assert_eq!(
                (change.state(), change.found, change.done),
                (State::Done, expected, expected)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_are_cancelled_and_retried() {
        let (fixture, shop) = with_tasks(0).await;
        let jobs = vec![proto::NewJob::default(); 3];
        fixture.call(&shop, proto::CreateJobsRequest { queue: "q".into(), jobs }).await.unwrap();
        let filter = |state: proto::job::State| {
            let queue = "q".into();
            let state = state.into();
            Filter::Jobs(proto::ListJobsRequest { queue, state, ..Default::default() })
        };
        for (action, state, expected) in [
            (Action::Cancel, proto::job::State::Any, 3),
            (Action::Retry, proto::job::State::Any, 0),
            (Action::Retry, proto::job::State::Cancelled, 3),
        ] {
            fixture.call(&shop, start_for_filter(action, filter(state))).await.unwrap();
            let change = next_round(&fixture).await.pop().unwrap();
            assert_eq!(
                (change.resource(), change.state(), change.done),
                (proto::bulk_change::Resource::Jobs, State::Done, expected),
                "{action:?} {state:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_task_is_retried() {
        let fixture = TestNode::start().await.with_all_shards().await;
        set_role(&fixture, "producer").await;
        let shop = fixture.session_of("shop");
        fixture.set_receiver_behavior(ReceiverBehavior::Reject);
        fixture.call(&shop, proto::Task { delay_ms: 1, ..unrouted_task() }).await.unwrap();
        let dead_letter = async || {
            let list = proto::ListDeadLettersRequest::default();
            fixture.call(&shop, list).await.unwrap().dead_letters.pop()
        };
        fixture.wait_until("the task should fail", dead_letter).await;
        fixture.call(&shop, start_for_all(Action::Retry)).await.unwrap();
        assert_eq!(progress(&next_round(&fixture).await), [(State::Done, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn empty_or_contradictory_filter_is_rejected() {
        let (fixture, shop) = with_tasks(0).await;
        let runs = |workflow: &str, finished: Option<bool>| {
            let workflow = workflow.into();
            Filter::Runs(proto::ListRunsRequest { workflow, finished, ..Default::default() })
        };
        let jobs = Filter::Jobs(proto::ListJobsRequest { with_input: true, ..Default::default() });
        let bad_label = proto::ListRunsRequest { labels: vec!["x".into()], ..Default::default() };
        for (action, filter, text) in [
            (Action::Cancel, runs("", Some(false)), "every run"),
            (Action::Retry, jobs, "every job"),
            (Action::Cancel, runs("w", Some(true)), "filter.finished"),
            (Action::Retry, runs("w", Some(false)), "filter.finished"),
            (Action::Pause, runs("w", None), "CANCEL or RETRY"),
            (Action::Cancel, Filter::Runs(bad_label), "filter.labels"),
        ] {
            let problem = fixture.expect_rejection(&shop, start_for_filter(action, filter)).await;
            assert_problem(text, &problem, Code::InvalidRequest, text);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idempotency_key_starts_one_change() {
        let (fixture, shop) = with_tasks(0).await;
        let start_with_key = |action| StartBulkChangeRequest {
            idempotency_key: "k".into(),
            ..start_for_all(action)
        };
        let first = fixture.call(&shop, start_with_key(Action::Pause)).await.unwrap();
        assert_eq!(fixture.call(&shop, start_with_key(Action::Pause)).await.unwrap(), first);
        assert_problem(
            "another action",
            &fixture.expect_rejection(&shop, start_with_key(Action::Cancel)).await,
            Code::Conflict,
            "another bulk change",
        );
    }
}
