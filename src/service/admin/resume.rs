//! Resumes a shard's paused delivery, and counts the tasks that resuming would affect.
//! Called from [`cluster`](super::cluster) on the shard's leader.
//!
//! Delivery is paused after a restore, and while the node's clock is *held* because the system
//! clock is far ahead of the node's last run.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use boomerang_core::{GroupId, InstantMs, ItemId, JobState, Owner, SlotSet};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::TaskRow;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};
use boomerang_schema::table;
use boomerang_shard::{Reply, Request, is_restored_task, may_have_restored_job, read_task};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::resume_delivery::Overdue;
use boomerang_wire::proto::{DeliveryResumed, OverdueCounts, OverdueOwner, OverduePosition};

use crate::audit::{AuditService, caller_entry, record};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

/// Number of due tasks per page of [`count_overdue`]. Each task is read, so a page costs about as
/// much as a page of a task list.
const PAGE_TASKS_MAX: usize = 1_000;

/// Releases the node's clock if it is held. The hold pauses all shards but each is resumed
/// separately, so their pause is first stored in their metadata.
async fn accept_system_clock(node: &Node) -> Result<(), Problem> {
    let Some(clock) = node.clock.as_held() else { return Ok(()) };
    if clock.was_wall_set_back() {
        let text = "the system clock was set back after the node started; restart the node";
        return Err(Problem::new(Code::Conflict, text));
    }
    for group in node.router.all_shards() {
        node.proposer.submit_and_wait(group, Proposal::Plain(Request::PauseDelivery)).await?;
    }
    clock.release();
    Ok(())
}

pub(super) async fn resume(
    service: &AuditService,
    session: &Session,
    group: GroupId,
    overdue: Overdue,
) -> Result<DeliveryResumed, Problem> {
    let (action, name) = match overdue {
        Overdue::Unspecified => {
            return Err(Problem::invalid("overdue", "must be FIRE, SKIP or DEAD_LETTER"));
        }
        Overdue::Fire => (OverdueAction::Fire, "fire"),
        Overdue::Skip => (OverdueAction::Skip, "skip"),
        Overdue::DeadLetter => (OverdueAction::DeadLetter, "dead-letter"),
    };
    let node = &service.node;
    accept_system_clock(node).await?;
    let request = Request::ResumeDelivery(Resume { at_ms: node.clock.now_ms(), overdue: action });
    let reply = node.proposer.submit_and_wait(group, Proposal::Plain(request)).await?;
    if reply == Reply::Done {
        tracing::info!(shard = %group, overdue = name, "delivery resumed");
        let subject = format!("shard {group}");
        let note = format!("overdue: {name}");
        record(service, caller_entry(&session.caller, "delivery.resume", subject, note)).await;
        return Ok(DeliveryResumed { was_paused: true, overdue: overdue.into() });
    }
    // The shard was not paused. But one that was added after the restore becomes paused when its
    // first copy begins. Read the metadata last, in case it begins between the reads.
    let slots = Key::slots().read(&node.store)?;
    let is_migration_target = slots
        .and_then(|row| row.migration)
        .is_some_and(|migration| group.shard() == Some(migration.slot_move.to));
    let has_imported = Key::owned(group).read(&node.store)?.is_some_and(|row| row.last_import > 0);
    let awaits_first_copy =
        is_migration_target && !has_imported && node.proposer.slots().owned(group)?.is_empty();
    let meta = node.shard_meta(group)?;
    if meta.is_paused() || (awaits_first_copy && meta.restore.is_none()) {
        let text = "slots that may be paused are migrating to this new shard; try again";
        return Err(Problem::new(Code::Conflict, text));
    }
    let in_effect = match meta.restore.and_then(|restore| Some(restore.resume?.overdue)) {
        None => Overdue::Unspecified,
        Some(OverdueAction::Fire) => Overdue::Fire,
        Some(OverdueAction::Skip) => Overdue::Skip,
        Some(OverdueAction::DeadLetter) => Overdue::DeadLetter,
    };
    Ok(DeliveryResumed { was_paused: false, overdue: in_effect.into() })
}

/// Counts one page of the shard's due tasks. Blocks.
pub(super) fn count_overdue(
    node: &Node,
    group: GroupId,
    after: Option<OverduePosition>,
) -> Result<OverdueCounts, Problem> {
    // A resume first releases a held clock, so count by the system clock.
    let is_held = node.clock.as_held().is_some();
    let now_ms = if is_held { node.clock.real_ms() } else { node.clock.now_ms() };
    let meta = node.shard_meta(group)?;
    let stored_pause = meta.restore.filter(|restore| restore.is_paused());
    let Some(restore) = stored_pause.or(is_held.then(|| RestoreState::pausing(&meta))) else {
        return Ok(OverdueCounts::default());
    };
    let owned = node.proposer.slots().owned(group)?;
    let mut counts = OverdueCounts { paused: true, ..Default::default() };
    let due = table::DueIndex::range(group).below(now_ms);
    let mut range = match after {
        Some(OverduePosition { due_ms, id_high, id_low }) => {
            let id = (u128::from(id_high) << 64) | u128::from(id_low);
            due.start_after(Key::due_index(group, due_ms, ItemId::from_stored(id.to_be_bytes())))
        }
        None => {
            counts.jobs = count_jobs(node, group, &owned)?;
            due.at_least(meta.due_index_start.due_ms)
        }
    };
    let rows = range.scan(&node.store, PAGE_TASKS_MAX)?;
    let mut owners = BTreeMap::new();
    for &(table::DueIndex { due_ms, id }, _) in &rows {
        counts.next = (rows.len() == PAGE_TASKS_MAX).then(|| position(due_ms, id));
        if !owned.contains(id.slot()) {
            continue;
        }
        let Some((task, cursor)) = read_task(&node.store, group, id)? else { continue };
        let policy = Key::policy(group, task.policy).read(&node.store)?;
        let may_have_job = policy.is_some_and(|row| {
            may_have_restored_job(restore, &task, &cursor, &row.policy.callback)
        });
        if task.kind.workflow_kind().is_some() {
            counts.workflow_steps += 1;
            continue;
        }
        if may_have_job || !is_restored_task(restore, id, &task, &cursor) {
            counts.other_tasks += 1;
            continue;
        }
        if counts.one_time + counts.recurring == 0 {
            counts.oldest_due_ms = due_ms;
        }
        let owner = match owners.entry(task.owner) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(owner_of(node, group, &task)?),
        };
        owner.dead_letters += 1;
        owner.bytes += task.counted_bytes() as u64;
        if task.is_recurring() {
            counts.recurring += 1;
        } else {
            counts.one_time += 1;
        }
    }
    counts.owners = owners.into_values().collect();
    Ok(counts)
}

fn position(due_ms: InstantMs, id: ItemId) -> OverduePosition {
    let id = u128::from_be_bytes(*id.as_bytes());
    OverduePosition { due_ms, id_high: (id >> 64) as u64, id_low: id as u64 }
}

/// The task's owner, and its namespace's remaining dead-letter capacity in this shard.
fn owner_of(node: &Node, group: GroupId, task: &TaskRow) -> Result<OverdueOwner, StoreError> {
    let retention = node.cluster.leader_state().settings().dead_letters;
    let limits = retention.limits_of(group, node.cluster.groups(), node.proposer.slots())?;
    let namespace = Owner::whole_namespace(task.owner.namespace);
    let usage = Key::usage(group, namespace).read(&node.store)?.unwrap_or_default();
    Ok(OverdueOwner {
        client_id: task.client.to_string(),
        client_number: task.owner.client.0,
        namespace_number: task.owner.namespace.0,
        dead_letters_free: limits.dead_letters.saturating_sub(usage.dead_letters),
        bytes_free: limits.bytes.saturating_sub(usage.dead_letter_bytes),
        ..Default::default()
    })
}

/// Counts the shard's waiting and running jobs.
fn count_jobs(node: &Node, group: GroupId, owned: &SlotSet) -> Result<u64, StoreError> {
    let mut jobs = 0;
    for (key, row) in table::QueuePartition::range(group).all_rows(&node.store)? {
        if owned.contains(key.partition.slot) {
            jobs += row.counts[JobState::Waiting as usize] + row.counts[JobState::Running as usize];
        }
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use boomerang_core::Fence;
    use boomerang_core::timetable::Timetable;
    use boomerang_dispatch::DispatchSettings;
    use boomerang_wire::convert::{task_for_job, timetable_to};
    use boomerang_wire::proto;
    use boomerang_wire::proto::cluster_request::Action;
    use boomerang_wire::proto::cluster_response::Body;
    use boomerang_wire::proto::occurrence::Outcome;
    use boomerang_wire::proto::{ClusterRequest, CountOverdue, ResumeDelivery, Task};
    use tokio::time::sleep;

    use super::*;
    use crate::test_util::{HOUR_MS, TestNode, assert_problem, local_task};
    use boomerang_wire::proto::AlarmKind;

    /// The group of the shard that `local_task` is stored in.
    const GROUP: GroupId = GroupId(1);
    const DOWNTIME_MS: u64 = 5 * HOUR_MS + HOUR_MS / 2;
    const A_WHILE: Duration = Duration::from_secs(3);

    fn resume_request(group: u32, overdue: Overdue) -> ClusterRequest {
        let action = Action::ResumeDelivery(ResumeDelivery { group, overdue: overdue.into() });
        ClusterRequest { action: Some(action) }
    }

    /// Resumes both shards, and returns the last response.
    async fn resume_all(fixture: &TestNode, overdue: Overdue) -> DeliveryResumed {
        fixture.call(&fixture.admin(), resume_request(2, overdue)).await.unwrap();
        match fixture.call(&fixture.admin(), resume_request(1, overdue)).await.unwrap().body {
            Some(Body::DeliveryResumed(resumed)) => resumed,
            body => panic!("expected the result of a resume, got {body:?}"),
        }
    }

    async fn count(fixture: &TestNode, after: Option<OverduePosition>) -> OverdueCounts {
        let action = Some(Action::CountOverdue(CountOverdue { group: GROUP.0.into(), after }));
        match fixture.call(&fixture.admin(), ClusterRequest { action }).await.unwrap().body {
            Some(Body::OverdueCounts(counts)) => counts,
            body => panic!("expected overdue counts, got {body:?}"),
        }
    }

    async fn create(fixture: &TestNode, task: Task) -> String {
        fixture.call(&fixture.client(), task).await.unwrap().task_id
    }

    /// The outcome and length of each range of the task's occurrences, newest first.
    async fn history(fixture: &TestNode, id: &str) -> Vec<(Outcome, u64)> {
        let get = proto::GetTaskRequest { task_id: id.into(), history: true, ..Default::default() };
        let history = fixture.call(&fixture.client(), get).await.unwrap().history;
        history.iter().map(|entry| (entry.outcome(), entry.count)).collect()
    }

    async fn has_paused_alarm(fixture: &TestNode) -> bool {
        let alarms = fixture.service.alarms(&fixture.client()).await.unwrap();
        alarms.iter().any(|alarm| matches!(alarm.kind, AlarmKind::Paused))
    }

    async fn poll(fixture: &TestNode, queue: &str) -> Vec<proto::Lease> {
        let queues = vec![queue.to_owned()];
        let worker_id = "w".to_owned();
        let poll = proto::PollQueuesRequest {
            queues,
            worker_id,
            slots: 10,
            wait_ms: 3_000,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), poll).await.unwrap().leases
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_tasks_wait_for_the_resume_and_follow_its_choice() {
        use Outcome::{Failed, Merged, Skipped, Succeeded};
        for (overdue, once, recurring, dispatches, dead_letters) in [
            (Overdue::Fire, Succeeded, [(Succeeded, 1), (Merged, 4)], 4, 0),
            (Overdue::Skip, Skipped, [(Skipped, 4), (Skipped, 1)], 1, 0),
            (Overdue::DeadLetter, Failed, [(Skipped, 4), (Failed, 1)], 1, 3),
        ] {
            let old = TestNode::start().await.with_all_shards().await;
            let timetable = Some(timetable_to(&Timetable::cron("0 * * * *")).into());
            let one_time = create(&old, local_task()).await;
            let hourly = create(&old, Task { repeat_interval_ms: HOUR_MS, ..local_task() }).await;
            let cron = create(&old, Task { timetable, delay_ms: 0, ..local_task() }).await;
            create(&old, Task { delay_ms: 9 * HOUR_MS, ..local_task() }).await;

            let fixture = old.restore_after(DOWNTIME_MS, DispatchSettings::default()).await;
            let new = create(&fixture, Task { delay_ms: 1, ..local_task() }).await;
            sleep(A_WHILE).await;
            assert_eq!(fixture.node.metrics.dispatches.get(), 0, "delivery should be paused");
            assert!(has_paused_alarm(&fixture).await);
            let counts = count(&fixture, None).await;
            assert_eq!((counts.one_time, counts.recurring, counts.other_tasks), (1, 2, 1));

            assert!(resume_all(&fixture, overdue).await.was_paused);
            sleep(A_WHILE).await;
            assert_eq!(history(&fixture, &new).await, [(Succeeded, 1)], "{overdue:?}");
            assert_eq!(history(&fixture, &one_time).await, [(once, 1)], "{overdue:?}");
            assert_eq!(history(&fixture, &hourly).await, recurring, "{overdue:?}");
            assert_eq!(history(&fixture, &cron).await, recurring, "{overdue:?}");
            assert_eq!(fixture.node.metrics.dispatches.get(), dispatches, "{overdue:?}");
            assert_eq!(fixture.dead_letters().await.len(), dead_letters, "{overdue:?}");
            assert!(!has_paused_alarm(&fixture).await && !count(&fixture, None).await.paused);

            let repeated = resume_all(&fixture, Overdue::Fire).await;
            assert_eq!((repeated.was_paused, repeated.overdue()), (false, overdue));
            let audit = fixture.call(&fixture.admin(), proto::ListAuditRequest::default()).await;
            let entries = audit.unwrap().entries;
            assert_eq!(entries.iter().filter(|entry| entry.action == "delivery.resume").count(), 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn job_from_the_backup_is_leased_after_the_resume_and_ends_its_task() {
        let old = TestNode::start().await.with_all_shards().await;
        let queue = old.local_queue();
        let callback = task_for_job(&queue, &proto::NewJob::default()).callback;
        let task = |delay_ms| Task { delay_ms, callback: callback.clone(), ..local_task() };
        let submitted = create(&old, task(1)).await;
        let not_submitted = create(&old, task(HOUR_MS)).await;
        sleep(A_WHILE).await;

        let fixture = old.restore_after(DOWNTIME_MS, DispatchSettings::default()).await;
        assert_eq!(poll(&fixture, &queue).await, [], "no job should be leased while paused");
        let counts = count(&fixture, None).await;
        assert_eq!((counts.one_time, counts.other_tasks, counts.jobs), (1, 1, 1));
        resume_all(&fixture, Overdue::Skip).await;
        sleep(A_WHILE).await;
        let [lease]: [proto::Lease; 1] = poll(&fixture, &queue).await.try_into().unwrap();
        let token: Fence = lease.token.parse().unwrap();
        assert!(token.term > fixture.node.clock.now_ms() - HOUR_MS, "{token}");
        let finish = proto::FinishJobRequest {
            job_id: lease.job.unwrap().job_id,
            token: lease.token,
            outcome: proto::finish_job_request::Outcome::Complete.into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), finish).await.unwrap();
        sleep(A_WHILE).await;
        assert_eq!(history(&fixture, &submitted).await, [(Outcome::Succeeded, 1)]);
        assert_eq!(history(&fixture, &not_submitted).await, [(Outcome::Skipped, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn count_is_paged_and_reports_the_dead_letter_limit() {
        let old = TestNode::start().await.with_all_shards().await;
        for _ in 0..PAGE_TASKS_MAX + 7 {
            old.create_task().await;
        }
        let mut settings = DispatchSettings::default();
        settings.dead_letters.per_namespace_max = 5;
        let fixture = old.restore_after(DOWNTIME_MS, settings).await;
        let first = count(&fixture, None).await;
        let second = count(&fixture, first.next).await;
        assert_eq!(
            (first.one_time, second.one_time, second.next),
            (PAGE_TASKS_MAX as u64, 7, None)
        );
        let [owner] = &second.owners[..] else { panic!("expected one owner: {second:?}") };
        assert_eq!((owner.dead_letters, owner.dead_letters_free), (7, 5));
        assert!(owner.bytes > 7 * "a payload".len() as u64, "{owner:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn resume_requires_admin_and_a_choice_and_ignores_unrestored_shard() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let skip = resume_request(1, Overdue::Skip);
        let no_choice = resume_request(1, Overdue::Unspecified);
        let problem = fixture.expect_rejection(&fixture.client(), skip).await;
        assert_problem("non-admin caller", &problem, Code::Unauthorized, "administrator");
        let problem = fixture.expect_rejection(&fixture.admin(), no_choice).await;
        assert_problem("no choice", &problem, Code::InvalidRequest, "overdue");
        assert_eq!(resume_all(&fixture, Overdue::Skip).await, DeliveryResumed::default());
    }
}
