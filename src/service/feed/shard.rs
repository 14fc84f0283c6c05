//! Reads or configures one shard's history feed, on the shard's leader.

use std::sync::Arc;

use boomerang_core::{DeadLetterId, GroupId, InstantMs, SHARDS_MAX};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::{
    FeedJob, FeedOutcome, FeedPosition, FeedRecord, FeedSubject, GapReason,
};
use boomerang_shard::feed::{Cursor, FeedRequest, FeedRows, Gap, Query};
use boomerang_shard::{Request, feed};
use boomerang_wire::convert::Mirrored;
use boomerang_wire::peer::{ShardFeedCursor, ShardFeedRequest, ShardFeedResponse};
use boomerang_wire::proto;
use boomerang_wire::proto::feed_gap::Reason;
use boomerang_wire::proto::feed_record::{Kind, Outcome};
use boomerang_wire::routing::Access;

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

pub(crate) async fn handle(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: ShardFeedRequest,
) -> Result<ShardFeedResponse, Problem> {
    let group = u16::try_from(request.group).ok().filter(|group| (1..=SHARDS_MAX).contains(group));
    let group = GroupId(group.ok_or_else(|| Problem::invalid("group", "must be a data shard"))?);
    if !request.settings.is_empty() {
        let configure = FeedRequest::Configure(codec::decode(&request.settings)?);
        let proposal = Proposal::Plain(Request::Feed(Box::new(configure)));
        node.proposer.submit_and_wait(group, proposal).await?;
        return Ok(ShardFeedResponse::default());
    }
    // A request for no records only asks for the backlog, which is a short read.
    let response = if request.limit == 0 {
        node.read_record(session.caller.holder(), || read(node, session, group, &request)).await?
    } else {
        let read = move |node: &Node, session: &Session| read(node, session, group, &request);
        node.read_page(session.clone(), read).await?
    };
    // A replica that was removed during the read may have missed rows.
    if node.router.may_serve(group, Access::Read) {
        Ok(response)
    } else {
        Err(node.router.not_leader(group))
    }
}

fn read(
    node: &Node,
    session: &Session,
    group: GroupId,
    request: &ShardFeedRequest,
) -> Result<ShardFeedResponse, Problem> {
    let store = &node.store;
    let namespace = session.caller.owner.namespace;
    let meta = Key::shard_meta(group).read(store)?.unwrap_or_default();
    let query = Query {
        cursor: cursor_from(request.cursor.unwrap_or_default()),
        limit: request.limit as usize,
        bytes_max: request.bytes_max,
        now_ms: node.clock.now_ms(),
        rollback_ms: meta.rollback_ms,
    };
    let page = feed::read(&FeedRows { group, namespace, rows: store }, query)?;
    let shard = group.shard().map_or(0, |shard| u32::from(shard.0));
    let records = page
        .records
        .into_iter()
        .map(|(position, at_ms, record)| record_to(entry_id(shard, position), at_ms, record));
    Ok(ShardFeedResponse {
        records: records.collect(),
        gaps: page.gaps.into_iter().map(|gap| gap_to(shard, gap)).collect(),
        cursor: Some(cursor_to(page.cursor)),
        enabled: page.is_enabled,
        backlog: page.backlog,
        unread_ms: page.unread_ms,
    })
}

pub(super) fn cursor_to(cursor: Cursor) -> ShardFeedCursor {
    let Cursor { position: FeedPosition { epoch, number }, read_until_ms } = cursor;
    ShardFeedCursor { epoch, number, read_until_ms }
}

pub(super) fn cursor_from(cursor: ShardFeedCursor) -> Cursor {
    let ShardFeedCursor { epoch, number, read_until_ms } = cursor;
    Cursor { position: FeedPosition { epoch, number }, read_until_ms }
}

fn entry_id(shard: u32, position: FeedPosition) -> String {
    format!("{shard}-{}-{}", position.epoch, position.number)
}

fn gap_to(shard: u32, gap: Gap) -> proto::FeedGap {
    let Gap { position, reason, count, from_ms, until_ms } = gap;
    let reason = match reason {
        GapReason::Expired => Reason::Expired,
        GapReason::Disabled => Reason::Disabled,
        GapReason::Rollback => Reason::Rollback,
    };
    let id = format!("{}-{}", entry_id(shard, position), reason.as_str_name().to_ascii_lowercase());
    proto::FeedGap { id, shard, reason: reason.into(), count, from_ms, until_ms }
}

fn record_to(id: String, finished_ms: InstantMs, record: FeedRecord) -> proto::FeedRecord {
    let outcome = match record.outcome {
        FeedOutcome::Succeeded => Outcome::Succeeded,
        FeedOutcome::Failed => Outcome::Failed,
        FeedOutcome::Cancelled => Outcome::Cancelled,
        FeedOutcome::Skipped => Outcome::Skipped,
        FeedOutcome::Merged => Outcome::Merged,
        FeedOutcome::Purged => Outcome::Purged,
        FeedOutcome::Released => Outcome::Released,
        FeedOutcome::Expired => Outcome::Expired,
        FeedOutcome::TimedOut => Outcome::TimedOut,
    };
    let mut message = proto::FeedRecord {
        id,
        outcome: outcome.into(),
        finished_ms,
        created_ms: record.id.created_at(),
        due_ms: record.due_ms,
        started_ms: record.started_ms,
        client_id: record.client.to_string(),
        name: record.tags.name().unwrap_or_default().to_owned(),
        labels: record.tags.labels().iter().cloned().collect(),
        key: record.tags.key.unwrap_or_default(),
        attempt: record.attempt,
        error: record.error,
        error_class: record.error_class.map_or(0, Mirrored::to_number),
        http_status: record.http_status.into(),
        ..Default::default()
    };
    let subject_id = record.id.to_string();
    let kind = match record.subject {
        FeedSubject::Task { occurrence, count, is_recurring } => {
            message.task_id = subject_id;
            message.occurrence = Some(occurrence);
            message.count = Some(count);
            message.recurring = Some(is_recurring);
            Kind::Task
        }
        FeedSubject::TaskAttempt { occurrence } => {
            message.task_id = subject_id;
            message.occurrence = Some(occurrence);
            Kind::TaskAttempt
        }
        FeedSubject::DeadLetter { occurrence, died_ms, number } => {
            message.task_id = subject_id;
            message.occurrence = Some(occurrence);
            message.dead_letter_id = DeadLetterId { died_ms, task: record.id, number }.to_string();
            Kind::DeadLetter
        }
        FeedSubject::JobDeadLetter { died_ms, number } => {
            message.job_id = subject_id;
            message.dead_letter_id = DeadLetterId { died_ms, task: record.id, number }.to_string();
            Kind::DeadLetter
        }
        FeedSubject::Job(job) => {
            set_job_fields(&mut message, subject_id, job);
            Kind::Job
        }
        FeedSubject::JobAttempt(job) => {
            set_job_fields(&mut message, subject_id, job);
            Kind::JobAttempt
        }
        FeedSubject::Run { workflow, version } => {
            message.run_id = subject_id;
            message.workflow = workflow.to_string();
            message.workflow_version = Some(version);
            Kind::Run
        }
    };
    message.kind = kind.into();
    message
}

fn set_job_fields(message: &mut proto::FeedRecord, job_id: String, job: FeedJob) {
    let FeedJob { queue, priority, worker, exit_code, task, run } = job;
    message.job_id = job_id;
    message.queue = queue.to_string();
    message.priority = Some(priority.into());
    message.worker_id = worker.map(|worker| worker.to_string()).unwrap_or_default();
    message.exit_code = exit_code;
    message.task_id = task.map(|id| id.to_string()).unwrap_or_default();
    message.run_id = run.map(|id| id.to_string()).unwrap_or_default();
}
