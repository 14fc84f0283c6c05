//! Task keys: validates `on_conflict`, and resolves `key:KEY` to a task.

use boomerang_core::{GroupId, IdempotencyHash, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{HISTORY_BUCKET_MS, Key, RowKey};
use boomerang_schema::rows::TaskKeyRow;
use boomerang_schema::rows::workflows::OnConflict;
use boomerang_shard::OnKeyConflict;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Task;
use futures::future::BoxFuture;

use crate::auth::sessions::Session;
use crate::common;
use crate::node::Node;
use crate::problem::Problem;

/// Validates the fields that go with a task's key.
pub(super) fn on_conflict(task: &Task) -> Result<OnKeyConflict, Problem> {
    let on_conflict = match common::on_conflict(task.on_conflict, &task.key)? {
        OnConflict::Keep => OnKeyConflict::Keep,
        OnConflict::Replace => OnKeyConflict::Replace(None),
        OnConflict::Reject => OnKeyConflict::Reject,
    };
    let (field, reason) = match task.key.is_empty() {
        false if task.schedule => ("key", "not supported for schedules, which are unique by name"),
        false if task.origin.is_some() => {
            ("origin", "cannot be given together with key; use idempotency_key instead")
        }
        _ => return Ok(on_conflict),
    };
    Err(Problem::invalid(field, reason))
}

pub(super) fn conflict(holder: ItemId) -> Problem {
    let text = format!(
        "key: held by the unfinished task {holder}; cancel that task, or set on_conflict to keep \
         or replace"
    );
    Problem::new(Code::Conflict, text)
}

/// Returns the caller's newest unfinished task with `key`, or else the one that finished last, and
/// its shard.
pub(super) fn resolve<'a>(
    node: &'a Node,
    session: &'a Session,
    key: String,
) -> BoxFuture<'a, Result<(ItemId, GroupId), Problem>> {
    Box::pin(async move {
        let hash = IdempotencyHash::for_task_key(session.caller.owner, &key)?;
        let group = node.slots().group_of(hash.slot());
        node.require_readable(group).await?;
        // Read in this order, because one write moves a key from the first row to the second.
        let row = match Key::task_key(group, hash).read(&node.store)? {
            Some(row) => Some(row),
            None => {
                node.read_record(session.caller.holder(), || last_finished(node, group, hash))
                    .await?
            }
        };
        // The rows may be missing or outdated because their slot has migrated to another shard.
        node.check_still_owned(group, hash.slot())?;
        let row = row.ok_or_else(|| {
            let text = format!(
                "task with key {key:?} not found: this client has no such task, or it has finished \
                 and is no longer retained"
            );
            Problem::new(Code::NotFound, text)
        })?;
        Ok((row.holder, group))
    })
}

/// Searches the retained hours of the history, newest first.
pub(super) fn last_finished(
    node: &Node,
    group: GroupId,
    key: IdempotencyHash,
) -> Result<Option<TaskKeyRow>, StoreError> {
    // Rows carry the shard's time, which may be ahead of this node's clock or have been rewound.
    let meta = node.shard_meta(group)?;
    let now_ms = node.clock.now_ms().max(meta.now_ms);
    let first_hour = now_ms.saturating_sub(node.config.history_ms) / HISTORY_BUCKET_MS;
    let keys = (first_hour..=now_ms / HISTORY_BUCKET_MS + 1)
        .rev()
        .map(|hour| Key::finished_task_key(group, hour * HISTORY_BUCKET_MS, key));
    Ok(RowKey::read_many(keys, &node.store)?.into_iter().flatten().next())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use boomerang_core::Slots;
    use boomerang_wire::proto::{
        CancelTasksRequest, CreateTasksRequest, GetTaskRequest, OnConflict, Origin, Status,
        TaskState,
    };

    use super::*;
    use crate::test_util::{
        LOCAL_SHARD, ReceiverBehavior, TestNode, assert_problem, local_task, unrouted_task,
    };

    /// A task that is due in an hour, with the `nth` key that routes to the local shard.
    fn keyed(session: &Session, nth: usize, on_conflict: OnConflict) -> Task {
        let is_local = |key: &String| {
            let hash = IdempotencyHash::for_task_key(session.caller.owner, key).unwrap();
            Slots::even(2).shard_of(hash.slot()) == LOCAL_SHARD
        };
        let key = (0..1_000).map(|number| format!("order-{number}")).filter(is_local).nth(nth);
        Task { key: key.unwrap(), on_conflict: on_conflict.into(), ..unrouted_task() }
    }

    fn get(task: &Task) -> GetTaskRequest {
        GetTaskRequest { task_id: format!("key:{}", task.key), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn key_is_kept_replaced_or_rejected() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let task = keyed(&client, 0, OnConflict::Keep);
        let first = fixture.call(&client, task.clone()).await.unwrap();
        let kept = fixture.call(&client, task.clone()).await.unwrap();
        assert!(kept.duplicate && kept.task_id == first.task_id, "{kept:?}");
        let rejection =
            fixture.expect_rejection(&client, keyed(&client, 0, OnConflict::Reject)).await;
        assert_problem("reject", &rejection, Code::Conflict, &first.task_id);
        let large =
            Task { payload: vec![7; 2_000].into(), ..keyed(&client, 0, OnConflict::Replace) };
        for _ in 0..2 {
            let replaced = fixture.call(&client, large.clone()).await.unwrap();
            assert!(replaced.replaced && replaced.task_id == first.task_id, "{replaced:?}");
        }
        let found = fixture.call(&client, get(&task)).await.unwrap().task.unwrap();
        assert_eq!((found.key, found.payload), (task.key, large.payload));
        let id: ItemId = found.task_id.parse().unwrap();
        let hash = IdempotencyHash::for_task_key(client.caller.owner, &large.key).unwrap();
        assert_eq!(id.slot(), hash.slot(), "the task should be in its key's slot");
    }

    #[tokio::test(start_paused = true)]
    async fn debouncing_works_below_the_watermark() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        let task = Task { delay_ms: 200, ..keyed(&client, 0, OnConflict::Replace) };
        // Let the node start leading, so that it does not inherit the task's watermark.
        fixture.create_and_dispatch(ReceiverBehavior::Accept).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let first = fixture.call(&client, task.clone()).await.unwrap();
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let again = fixture.call(&client, task.clone()).await.unwrap();
            assert!(again.replaced && again.task_id == first.task_id, "{again:?}");
        }
        fixture.wait_for_attempts(2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn follower_starts_after_its_predecessor() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        fixture.set_receiver_behavior(ReceiverBehavior::Wait);
        let task = Task { delay_ms: 1, ..keyed(&client, 0, OnConflict::Replace) };
        let first = fixture.call(&client, task.clone()).await.unwrap();
        fixture.wait_for_attempts(1).await;
        let follower = fixture.call(&client, task.clone()).await.unwrap();
        assert!(follower.replaced && follower.task_id != first.task_id, "{follower:?}");
        let second_attempt = fixture.wait_for_attempts(2);
        let waited = tokio::time::timeout(Duration::from_millis(500), second_attempt).await;
        assert!(waited.is_err(), "the follower should wait");
        let found = fixture.call(&client, get(&task)).await.unwrap().task.unwrap();
        assert!(matches!(found.state(), TaskState::Scheduled | TaskState::Queued), "{found:?}");
        assert_eq!(found.task_id, follower.task_id);
        let blocked = fixture.leader_state().tasks_waiting_on_order(GroupId::of_shard(LOCAL_SHARD));
        assert_eq!(blocked, [follower.task_id.parse::<ItemId>().unwrap()]);
        fixture.set_receiver_behavior(ReceiverBehavior::Accept);
        fixture.wait_for_attempts(2).await;
    }

    #[tokio::test(start_paused = true)]
    async fn key_resolves_to_last_finished_task() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let task = keyed(&client, 0, OnConflict::Reject);
        let rejection = fixture.expect_rejection(&client, get(&task)).await;
        assert_problem("never used", &rejection, Code::NotFound, &task.key);
        for _ in 0..2 {
            let id = fixture.call(&client, task.clone()).await.unwrap().task_id;
            let cancel = CancelTasksRequest { task_ids: vec![get(&task).task_id] };
            let cancelled = fixture.call(&client, cancel).await.unwrap();
            assert_eq!(cancelled.responses[0].status(), Status::Ok, "{cancelled:?}");
            let (found, _) = resolve(&fixture.node, &client, task.key.clone()).await.unwrap();
            assert_eq!(found.to_string(), id);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn batch_applies_requests_for_one_key_in_order() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let task = |nth, idempotency_key: &str| Task {
            idempotency_key: idempotency_key.into(),
            ..keyed(&client, nth, OnConflict::Replace)
        };
        // The last task reuses an idempotency key, which is scoped by the key.
        let tasks = vec![task(0, "i"), task(0, ""), task(0, "i"), task(1, "i")];
        let origin = Origin { sender: "s".into(), slot: 0, number: 1, acknowledged_below: 1 };
        let batch = CreateTasksRequest { tasks, origin: Some(origin) };
        let responses = fixture.call(&client, batch).await.unwrap().responses;
        let results: Vec<_> = responses
            .iter()
            .map(|result| {
                (result.task_id == responses[0].task_id, result.replaced, result.duplicate)
            })
            .collect();
        let expected =
            [(true, false, false), (true, true, false), (true, false, true), (false, false, false)];
        assert_eq!(results, expected, "{responses:?}");
        assert_eq!(responses[3].status(), Status::Ok, "{responses:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_key_error_names_the_field() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let task = keyed(&client, 0, OnConflict::Replace);
        for (task, text) in [
            (Task { key: "k".repeat(257), ..task.clone() }, "key: 257 bytes"),
            (Task { key: String::new(), ..task.clone() }, "on_conflict: requires a key"),
            (Task { on_conflict: 9, ..task.clone() }, "on_conflict: must be"),
            (Task { origin: local_task().origin, ..task.clone() }, "origin: cannot be given"),
            (Task { schedule: true, name: task.key.clone(), ..task }, "key: not supported"),
        ] {
            let rejection = fixture.expect_rejection(&client, task).await;
            assert_problem(text, &rejection, Code::InvalidRequest, text);
        }
    }
}
