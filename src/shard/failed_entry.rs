//! Log entries that cannot be applied: what the log records about one, and how its requests are
//! described to an operator. See `boomerang_raft::failure`.

use std::fmt::{self, Debug, Write as _};
use std::time::Duration;

use boomerang_core::{GroupId, ItemId, NamespaceId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Rows;
use boomerang_schema::rows::Applied;
use serde::{Deserialize, Serialize};

use crate::jobs::JobRequest;
use crate::workflows::RunRequest;
use crate::{AdminAction, Request, Shard};

/// What a later log entry records about the failed entry with this term and index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailedEntry {
    /// The leader that proposed the entry could not apply it, so none of its callers got a reply.
    Unacknowledged(Applied),
    /// No replica may apply the entry.
    Skip(Applied),
}

/// Identifies a request without revealing its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestSummary {
    /// The name of the variant, such as `Backfill` or `Job.Signal`.
    pub kind: String,
    pub namespace: Option<NamespaceId>,
    /// The task, job or run that the request refers to. The first one, if there are several.
    pub object: Option<ItemId>,
}

impl Request {
    /// `rows` is the state before the request's entry.
    pub fn summary(&self, group: GroupId, rows: &dyn Rows) -> RequestSummary {
        let inner: Option<&dyn Debug> = match self {
            Self::Job(request) => Some(request),
            Self::Run(request) => Some(request),
            Self::Erase(request) => Some(request),
            Self::Administer(administer) => Some(&administer.action),
            _ => None,
        };
        let kind = match inner {
            Some(inner) => format!("{}.{}", variant_name(self), variant_name(inner)),
            None => variant_name(self),
        };
        let object = self.object();
        // The rows may be the very reason why the request has failed.
        let stored_namespace = || self.stored_namespace(group, object?, rows).ok()?;
        RequestSummary { kind, namespace: self.namespace().or_else(stored_namespace), object }
    }

    fn object(&self) -> Option<ItemId> {
        match self {
            Self::Create(create) => Some(create.id),
            Self::Cancel(cancel) => Some(cancel.id),
            Self::Settle(settle) => Some(settle.id),
            Self::Edit(edit) => Some(edit.id),
            Self::Pause(pause) => Some(pause.id),
            Self::CatchUp(catch_up) => Some(catch_up.id),
            Self::Detach(detach) => Some(detach.id),
            Self::Postpone(postpone) => Some(postpone.id),
            Self::Trigger(trigger) => Some(trigger.id),
            Self::Backfill(backfill) => Some(backfill.id),
            Self::Replay(replay) => Some(replay.dead_letter_id.task),
            Self::Purge(purge) => Some(purge.dead_letter_id.task),
            Self::Notify(notification, _) => Some(notification.waiter.task),
            Self::Wake(id) | Self::Replan(id) | Self::SettleOverdue(id) => Some(*id),
            Self::Wait(request) => request.tasks().first().copied(),
            Self::Job(request) => request.jobs().first().copied(),
            Self::Run(request) => request.id(),
            _ => None,
        }
    }

    /// The namespace, if the request itself names one.
    fn namespace(&self) -> Option<NamespaceId> {
        match self {
            Self::Create(create) => Some(create.owner.namespace),
            Self::Bulk(owner, ..) => Some(owner.namespace),
            Self::Administer(administer) => administer.admin_namespace,
            Self::Job(request) => match &**request {
                JobRequest::Submit(submit) => Some(submit.owner.namespace),
                JobRequest::PutKey(put) => Some(put.namespace),
                JobRequest::CloseClaim(close) => Some(close.holder.namespace),
                JobRequest::Worker(owner, ..) | JobRequest::CreateQueue(owner, ..) => {
                    Some(owner.namespace)
                }
                JobRequest::PutQueue(namespace, ..) | JobRequest::DeleteQueue(namespace, ..) => {
                    Some(*namespace)
                }
                JobRequest::Trim(partition, ..)
                | JobRequest::Close(partition, _)
                | JobRequest::ExpireKey(partition, _)
                | JobRequest::RecordBacklog(partition, _) => Some(partition.namespace),
                _ => None,
            },
            Self::Run(request) => match &**request {
                RunRequest::Put { owner, .. } | RunRequest::Find { owner, .. } => {
                    Some(owner.namespace)
                }
                RunRequest::Delete { namespace, .. } => Some(*namespace),
                RunRequest::Start(_, run) => Some(run.spec.owner.namespace),
                _ => None,
            },
            _ => None,
        }
    }

    fn stored_namespace(
        &self,
        group: GroupId,
        id: ItemId,
        rows: &dyn Rows,
    ) -> Result<Option<NamespaceId>, StoreError> {
        let dead_letter = |id| Ok(Key::dead_letter(group, id).read(rows)?.map(|row| row.owner));
        let owner = match self {
            Self::Job(_) => Ok(Key::job(group, id).read(rows)?.map(|job| job.owner)),
            Self::Run(_) => Ok(Key::run(group, id).read(rows)?.map(|run| run.spec.owner)),
            Self::Replay(replay) => dead_letter(replay.dead_letter_id),
            Self::Purge(purge) => dead_letter(purge.dead_letter_id),
            _ => Key::task(group, id).read(rows).map(|task| task.map(|task| task.owner)),
        };
        Ok(owner?.map(|owner| owner.namespace))
    }
}

/// The name of an enum's variant. A derived `Debug` writes it first, so formatting stops there.
fn variant_name(value: &dyn Debug) -> String {
    struct FirstWrite(String);

    impl fmt::Write for FirstWrite {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.push_str(text);
            Err(fmt::Error)
        }
    }

    let mut name = FirstWrite(String::new());
    let _ = write!(name, "{value:?}");
    name.0
}

impl Shard<'_, '_> {
    /// Implements [`Fault::PoisonRequests`](boomerang_faults::Fault::PoisonRequests).
    pub(crate) fn fail_if_poisoned(&self, request: &Request) -> Result<(), StoreError> {
        let text = match request {
            Request::Create(create) => &create.payload[..],
            Request::Administer(administer) => match &administer.action {
                AdminAction::PutNamespace(_, note) => note.as_bytes(),
                _ => b"",
            },
            _ => b"",
        };
        match text {
            b"poison:panic" => panic!("injected panic"),
            b"poison:error" => Err(StoreError::corrupt("a row", "injected error")),
            b"poison:loop" => loop {
                self.rows.contains(&Key::shard_meta(self.group))?;
            },
            b"poison:hang" => loop {
                std::thread::sleep(Duration::MAX);
            },
            _ => Ok(()),
        }
    }
}
