//! Executes bulk changes on the leader of the system shard.
//!
//! Each step lists one page of tasks, changes them through [`crate::api`] on behalf of the client
//! that started the change, and then stores the page cursor and the counts. A new leader resumes
//! from the stored cursor, so it may repeat one page. That is safe: cancel, pause and resume are
//! idempotent, and each trigger carries an idempotency key. However, the counts may omit the tasks
//! on that page that the old leader had already changed.
//!
//! Namespaces are served round-robin, one step each, and so are the clients within a namespace. A
//! client's changes run in the order in which they were started.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_schema::rows::{BulkAction, BulkChange, BulkProgress, BulkRow, BulkState};
use boomerang_shard::BulkStep;
use boomerang_task::{ClientLimits, GroupId, InstantMs, Owner, Permission};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    CancellationBatch, ListTasksRequest, PauseTaskRequest, TaskDetails, TaskState,
    TriggerTaskRequest,
};
use boomerang_wire::routing::Access;
use futures::{StreamExt, stream};
use prost::Message;

use super::{RUNNING_MS_MAX, owners_page, read, store};
use crate::auth::sessions::Session;
use crate::bulk::BulkService;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::call;

const TASKS_PER_STEP: u32 = 1_000;
/// Maximum concurrent requests for actions that have no batch operation.
const CONCURRENT_REQUESTS_MAX: usize = 128;
/// Backoff before a page is retried after a transient error. Also the longest that a new leader
/// takes to notice pending changes.
const POLL_INTERVAL_MS: u64 = 500;
/// How long a change stays listed after it has finished.
const RETENTION_MS: u64 = 24 * 3_600_000;

/// Runs until the node shuts down.
pub(crate) async fn run(service: Arc<BulkService>) {
    let mut changed = service.changed.subscribe();
    loop {
        if let Err(problem) = Box::pin(run_round(&service)).await {
            tracing::debug!(error = problem.text, "bulk change round failed");
        }
        // Every stored step signals the channel, so this returns immediately unless the round had
        // nothing to do.
        let _ =
            tokio::time::timeout(Duration::from_millis(POLL_INTERVAL_MS), changed.changed()).await;
    }
}

/// Runs one step per namespace, for the change that has waited longest.
async fn run_round(service: &Arc<BulkService>) -> Result<(), Problem> {
    let Some(term) = service.node.router.leads(GroupId::SYSTEM) else { return Ok(()) };
    let (mut after_key, mut runnable_changes) = (None, Vec::new());
    loop {
        if !service.node.router.is_single_node()
            && !service.node.router.can_serve(GroupId::SYSTEM, Access::Read).await
        {
            return Ok(());
        }
        let (rows, next_key) = owners_page(&service.node, after_key, |_| true)?;
        for (owner, BulkRow(changes)) in rows {
            let idle_ms =
                |change: &BulkChange| service.node.clock.now_ms().abs_diff(change.updated_ms);
            if let Some(expired) =
                changes.iter().find(|change| !change.is_running() && idle_ms(change) > RETENTION_MS)
            {
                store(service, owner, expired.number, BulkStep::Delete).await?;
            }
            let Some(oldest_running) = changes.iter().find(|change| change.is_running()) else {
                continue;
            };
            if oldest_running.progress.problem.is_empty()
                || idle_ms(oldest_running) >= POLL_INTERVAL_MS
            {
                runnable_changes.push((owner, oldest_running.updated_ms, oldest_running.number));
            }
        }
        let Some(next_key) = next_key else { break };
        after_key = Some(next_key);
    }
    runnable_changes.sort_by_key(|(owner, updated_ms, _)| (owner.namespace, *updated_ms));
    runnable_changes.dedup_by_key(|(owner, ..)| owner.namespace);
    for (owner, _, number) in runnable_changes {
        // The change may have been stopped while the steps of other namespaces ran.
        let change = read(&service.node, owner, number)?;
        if change.is_running() {
            let progress = run_step(service, term, owner, &change).await;
            store(service, owner, number, BulkStep::Advance(progress)).await?;
        }
    }
    Ok(())
}

/// Processes the next page and returns the updated progress.
async fn run_step(
    service: &BulkService,
    term: u64,
    owner: Owner,
    change: &BulkChange,
) -> BulkProgress {
    let mut progress = BulkProgress {
        steps: change.progress.steps + 1,
        problem: String::new(),
        ..change.progress.clone()
    };
    let page = async {
        let session = owner_session(service, owner, change)?;
        Step { node: &service.node, term, session, change }.process_page(&mut progress).await
    };
    match page.await {
        Ok(cursor) if cursor.is_empty() && needs_second_pass(change) => {
            BulkProgress { cursor, is_second_pass: true, ..progress }
        }
        Ok(cursor) if cursor.is_empty() => BulkProgress { state: BulkState::Done, ..progress },
        Ok(cursor) => BulkProgress { cursor, ..progress },
        Err(problem) if is_transient(&problem) => {
            BulkProgress { problem: problem.text, ..progress }
        }
        Err(problem) => {
            BulkProgress { state: BulkState::Failed, problem: problem.text, ..progress }
        }
    }
}

/// Whether a cancel or pause must list the recurring tasks again, because the first pass may have
/// skipped one. Tasks are listed by due time. After a retry, a recurring task can go back to a
/// missed occurrence, and that earlier due time can move it to a page that was already read.
fn needs_second_pass(BulkChange { spec, progress, .. }: &BulkChange) -> bool {
    let stops_dispatch =
        matches!(spec.action, BulkAction::Cancel | BulkAction::Pause) && !spec.dry_run;
    stops_dispatch && !progress.cursor.is_empty() && !progress.is_second_pass
}

fn is_transient(problem: &Problem) -> bool {
    let has_retry_time = problem.detail.as_ref().is_some_and(|detail| detail.retry_after_ms > 0);
    has_retry_time || matches!(problem.code, Code::NotLeader | Code::Overloaded | Code::MaybeDone)
}

/// Creates a session for the client that started the change, with its current roles.
fn owner_session(
    service: &BulkService,
    owner: Owner,
    change: &BulkChange,
) -> Result<Arc<Session>, Problem> {
    let mut roles = change.roles;
    if owner.client.is_registered() && !service.auth_disabled {
        let row = blocking::in_place(|| service.node.directory.client(&change.client))?
            .filter(|row| row.number == owner.client);
        roles = row.map(|row| row.grants.roles_in(owner.namespace)).unwrap_or_default();
    }
    let session =
        Session::on_behalf_of(change.client.clone(), owner, roles, ClientLimits::default());
    session.caller.check(Permission::Change)?;
    Ok(Arc::new(session))
}

struct Step<'a> {
    node: &'a Arc<Node>,
    /// The system shard's Raft term when the change was read.
    term: u64,
    session: Arc<Session>,
    change: &'a BulkChange,
}

impl Step<'_> {
    async fn call_as_leader<O: Request>(&self, request: O) -> Result<O::Response, Problem> {
        // A new leader may already be running a later change, which this one must not undo.
        if self.node.router.leads(GroupId::SYSTEM) != Some(self.term) {
            return Err(self.node.router.not_leader(GroupId::SYSTEM));
        }
        call(self.node, self.session.clone(), request).await
    }

    /// Processes one page and updates the counts in `progress`, even if some tasks are rejected.
    /// Returns the next page cursor, which is empty after the last page.
    async fn process_page(&self, progress: &mut BulkProgress) -> Result<String, Problem> {
        let BulkChange { spec, started_ms, .. } = self.change;
        if self.node.clock.now_ms() > started_ms + RUNNING_MS_MAX {
            return Err(Problem::new(
                Code::Failed,
                format!("bulk change did not finish within {} hours", RUNNING_MS_MAX / 3_600_000),
            ));
        }
        let filter = ListTasksRequest::decode(spec.filter.clone());
        let filter = filter.map_err(|error| {
            Problem::new(Code::Failed, format!("cannot decode the stored filter: {error}"))
        })?;
        let is_recurring = filter.is_recurring.or(progress.is_second_pass.then_some(true));
        let page = self
            .call_as_leader(ListTasksRequest {
                limit: TASKS_PER_STEP,
                next_token: progress.cursor.clone(),
                is_recurring,
                ..filter
            })
            .await?;
        let now_ms = self.node.clock.now_ms();
        let ids: Vec<String> = page
            .tasks
            .into_iter()
            .filter(|task| self.needs_change(task, now_ms))
            .map(|task| task.task_id)
            .collect();
        if spec.dry_run || ids.is_empty() {
            progress.found += ids.len() as u64;
            return Ok(page.next_token);
        }
        let (mut rejection, mut over_quota) = (None, 0);
        for result in self.change_all(ids).await? {
            match result {
                Ok(true) => progress.done += 1,
                Ok(false) => {}
                Err(Problem { code: Code::NotFound, .. }) => progress.not_found += 1,
                Err(Problem { code: Code::TooLate, .. }) => progress.too_late += 1,
                Err(problem) if problem.code == Code::LimitReached && !is_transient(&problem) => {
                    over_quota += 1
                }
                Err(problem) => rejection = rejection.or(Some(problem)),
            }
        }
        // After a rejection the page is retried, so counting the over-quota tasks now would count
        // them twice.
        progress.rejected += if rejection.is_none() { over_quota } else { 0 };
        progress.found = progress.done + progress.not_found + progress.too_late + progress.rejected;
        rejection.map_or(Ok(page.next_token), Err)
    }

    fn needs_change(&self, task: &TaskDetails, now_ms: InstantMs) -> bool {
        let is_paused = task.state() == TaskState::Paused;
        match self.change.spec.action {
            BulkAction::Cancel => true,
            BulkAction::Pause => !is_paused,
            BulkAction::Resume => is_paused,
            BulkAction::Trigger => {
                // Skip one-off tasks that are already due. These include the one-off copies that
                // this change created by triggering recurring tasks.
                let already_due = task.expiration_ms <= now_ms
                    || (self.change.started_ms..=now_ms).contains(&task.first_due_ms);
                is_paused || task.repeat_interval_ms > 0 || task.timetable.is_some() || !already_due
            }
        }
    }

    /// Applies the action to each task. A result is `Ok(false)` if an earlier step already
    /// triggered the task.
    async fn change_all(
        &self,
        task_ids: Vec<String>,
    ) -> Result<Vec<Result<bool, Problem>>, Problem> {
        let action = self.change.spec.action;
        if action == BulkAction::Cancel {
            let responses = self.call_as_leader(CancellationBatch { task_ids }).await?.responses;
            return Ok(responses
                .into_iter()
                .map(|response| Problem::check_response(response).map(|_| true))
                .collect());
        }
        let change_one = |task_id| async move {
            if action == BulkAction::Trigger {
                let idempotency_key =
                    format!("bulk-{}-{}", self.change.number, self.change.started_ms);
                return Ok(!self
                    .call_as_leader(TriggerTaskRequest { task_id, idempotency_key })
                    .await?
                    .duplicate);
            }
            self.call_as_leader(PauseTaskRequest {
                task_id,
                paused: action == BulkAction::Pause,
                ..Default::default()
            })
            .await
            .map(|_| true)
        };
        Ok(stream::iter(task_ids)
            .map(change_one)
            .buffer_unordered(CONCURRENT_REQUESTS_MAX)
            .collect()
            .await)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_faults::Fault;
    use boomerang_wire::proto;
    use boomerang_wire::proto::bulk_change::{Action, State};
    use boomerang_wire::proto::{ListBulkRequest, StartBulkRequest, StopBulkRequest};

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
                .call(&shop, proto::RegistrationBatch { tasks: tasks.to_vec(), origin: None })
                .await
                .unwrap();
        }
        (fixture, shop)
    }

    async fn set_role(fixture: &TestNode, role: &str) {
        let (client_id, password, roles) = ("shop".into(), "a password".into(), vec![role.into()]);
        let request =
            proto::ClientRegistrationRequest { client_id, password, roles, ..Default::default() };
        fixture.call(&fixture.admin(), request).await.unwrap();
    }

    fn start_for_all(action: Action) -> StartBulkRequest {
        StartBulkRequest { action: action.into(), all: true, ..Default::default() }
    }

    /// Waits one poll interval, runs a round and returns all changes.
    async fn next_round(fixture: &TestNode) -> Vec<proto::BulkChange> {
        tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
        Box::pin(run_round(&fixture.service.bulk)).await.unwrap();
        fixture.call(&fixture.admin(), ListBulkRequest::default()).await.unwrap().changes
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
        let stop = StopBulkRequest { id };
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), stop.clone()).await,
            Code::NotFound,
            "not found",
        );
        assert_eq!(
            fixture
                .call(&fixture.other_client(), ListBulkRequest::default())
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
            .call(&fixture.admin(), proto::QuotaRequest { quota, ..Default::default() })
            .await
            .unwrap();
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let change = next_round(&fixture).await.remove(0);
        assert_eq!((change.state(), change.done, change.refused), (State::Done, 0, 5));
    }

    /// Triggers ten recurring tasks, simulates a leader crash before the progress is stored, and
    /// returns the number of one-off copies that the triggers created.
    async fn copies_after_lost_step() -> usize {
        let (fixture, shop) = with_tasks(10).await;
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let (owner, BulkRow(changes)) =
            owners_page(&fixture.node, None, |_| true).unwrap().0.remove(0);
        let term = fixture.node.router.leads(GroupId::SYSTEM).unwrap();
        Box::pin(run_step(&fixture.service.bulk, term, owner, &changes[0])).await;
        assert_eq!(next_round(&fixture).await[0].state(), State::Done);
        let copies = ListTasksRequest { is_recurring: Some(false), ..Default::default() };
        fixture.call(&shop, copies).await.unwrap().tasks.len()
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_page_does_not_trigger_twice() {
        assert_eq!(copies_after_lost_step().await, 10);
        boomerang_faults::on_this_thread(&[Fault::SkipDedup]);
        assert_eq!(
            copies_after_lost_step().await,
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
            .call(&fixture.admin(), proto::QuotaRequest { quota, ..Default::default() })
            .await
            .unwrap();
        fixture.set_disk_low();
        fixture.call(&shop, start_for_all(Action::Trigger)).await.unwrap();
        let blocked_change = next_round(&fixture).await.remove(0);
        assert_eq!((blocked_change.state(), blocked_change.done), (State::Running, 0));
        assert!(
            blocked_change.problem.contains(DISK_FULL_REASON)
                || blocked_change.problem.contains("quota"),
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
    async fn namespace_with_many_clients_gets_one_step_per_round() {
        let (fixture, shop) = with_tasks(0).await;
        fixture
            .call(
                &fixture.admin(),
                proto::NamespaceRequest { name: "other".into(), ..Default::default() },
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
            let changes =
                fixture.call(&other_admin, ListBulkRequest::default()).await.unwrap().changes;
            assert_eq!(progress(&changes), [(State::Done, 0)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idempotency_key_starts_one_change() {
        let (fixture, shop) = with_tasks(0).await;
        let start_with_key =
            |action| StartBulkRequest { idempotency_key: "k".into(), ..start_for_all(action) };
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
