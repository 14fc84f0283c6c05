//! Erases a namespace, or the items in it that have a label. `boomerang_service::admin::erasure`
//! describes the stages of an erasure.
//!
//! The leader [finds](find) the selected rows, and proposes their keys. Each item is deleted with
//! all rows that belong to it, so the shard's invariants hold between any two requests. Nothing is
//! recorded, and no failure handler or compensation runs.
//!
//! While a shard is erasing a selection, it rejects the new items that match. A selected item can
//! then only come from another one, as a dead letter comes from its task. A pass over the shard that
//! finds nothing therefore proves that nothing is left.
//!
//! [`rules`] says how each kind of row is erased.

mod catalog;
mod items;
mod rules;

use std::ops::ControlFlow;

use boomerang_core::{GroupId, ItemId, NamespaceId, SlotSet, Tags};
use boomerang_schema::StoreError;
use boomerang_schema::keys::{Key, ScanRows, prefix_end};
use boomerang_schema::rows::TaskRow;
use boomerang_schema::rows::erasure::{ErasedKind, ErasingRow, ErasureProgress, Selection};
use boomerang_schema::table::StateKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::catalog::{NewErasure, UNFINISHED_MAX};
use self::rules::{Rule, Selector};
use crate::jobs::JobRequest;
use crate::workflows::RunRequest;
use crate::{Reply, Request, Shard};

/// The most rows that one request erases, and that [`find`] reads at once.
const PAGE_ROWS: usize = 256;
const PAGE_BYTES: usize = 256 * 1024;
/// How many pages [`find`] reads in search of a selected row.
const PAGES_MAX: usize = 32;
/// A request stops once it has done this much [work](boomerang_schema::work), because the requests
/// of other tenants wait for it.
const REQUEST_UNITS: u64 = 4_096;
const GROUP_BYTES: usize = size_of::<GroupId>();

/// Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EraseRequest {
    /// Replaces the shard's copy of the active selections, unless the copy is at least as new.
    Configure(ErasingRow),
    /// Erases the rows with these keys, which lack their group, if they are still selected. It is
    /// stale unless the shard is erasing the selection.
    Rows(Selection, Vec<Bytes>),
    /// Stores the progress of the erasure with this ID. System shard only.
    Advance(u64, ErasureProgress),
}

/// Selected rows, in key order.
#[derive(Debug, Default)]
pub struct Found {
    /// Each key without its group, and what the row counts as.
    pub rows: Vec<(Bytes, Option<ErasedKind>)>,
    /// Where the search continues. `None` at the end of the shard.
    pub next: Option<Bytes>,
}

/// Searches a shard from `cursor`, a key without its group. The result may have no rows even if the
/// search is not over. The shard may apply entries meanwhile.
pub fn find(
    rows: &dyn ScanRows,
    group: GroupId,
    owned: &SlotSet,
    selection: Selection,
    cursor: Bytes,
) -> Result<Found, StoreError> {
    let (first, until) = Key::group_range(group);
    let selector = Selector { rows, group, selection };
    let mut found = Found { rows: Vec::new(), next: Some(cursor) };
    for _ in 0..PAGES_MAX {
        let Some(cursor) = found.next.take() else { break };
        let mut page = Vec::new();
        let mut bytes = 0;
        rows.visit(&first.join(&cursor), &until, &mut |(key, value)| {
            bytes += value.len();
            page.push((Bytes::copy_from_slice(key), value.to_vec()));
            let is_full = page.len() == PAGE_ROWS || bytes >= PAGE_BYTES;
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        for (key, value) in page {
            let parsed = parse(&key)?;
            let key = key.slice(GROUP_BYTES..);
            found.next = Some([&key[..], &[0]].concat().into());
            match selector.rule(&parsed, &value)? {
                Rule::Erase(kind) if parsed.slot().is_none_or(|slot| owned.contains(slot)) => {
                    found.rows.push((key, kind));
                }
                Rule::Erase(_) | Rule::Keep => {}
                // Continue with the next kind. A key starts with its kind's tag.
                Rule::WithItem | Rule::NoTenantData => {
                    found.next = prefix_end(&key[..1]).map(Bytes::from);
                    break;
                }
            }
        }
        if !found.rows.is_empty() {
            break;
        }
    }
    Ok(found)
}

fn parse(key: &[u8]) -> Result<StateKey, StoreError> {
    let parsed = StateKey::parse(key).map(|(_, parsed)| parsed);
    parsed.ok_or_else(|| StoreError::corrupt("a row to erase", "its key is not recognized"))
}

impl Shard<'_, '_> {
    pub(crate) fn apply_erase_request(
        &mut self,
        request: EraseRequest,
    ) -> Result<Reply, StoreError> {
        match request {
            EraseRequest::Configure(new) => {
                let key = Key::erasing(self.group);
                if new.version > self.rows.get(&key)?.unwrap_or_default().version {
                    self.rows.put(key, &new);
                    self.meta.is_erasing = !new.selections.is_empty();
                    self.erasing = new.selections;
                }
                Ok(Reply::Done)
            }
            EraseRequest::Rows(selection, _) if !self.erasing.contains(&selection) => {
                Ok(Reply::Stale)
            }
            EraseRequest::Rows(selection, keys) => self.erase_rows(selection, &keys),
            EraseRequest::Advance(id, progress) => self.advance_erasure(id, progress),
        }
    }

    fn erase_rows(&mut self, selection: Selection, keys: &[Bytes]) -> Result<Reply, StoreError> {
        let (first, _) = Key::group_range(self.group);
        let keys = Vec::from_iter(keys.iter().map(|key| first.join(key)));
        self.rows.prefetch(keys.clone())?;
        let units_max = self.rows.meter().units() + REQUEST_UNITS;
        let mut count = 0;
        for key in keys {
            if self.rows.meter().units() >= units_max || !self.erase_if_selected(selection, key)? {
                break;
            }
            count += 1;
        }
        Ok(Reply::Erased(count))
    }

    /// Returns false if the row needs another request.
    fn erase_if_selected(&mut self, selection: Selection, key: Key) -> Result<bool, StoreError> {
        let parsed = parse(key.as_ref())?;
        let is_owned = |slot| self.owned.as_ref().is_none_or(|owned| owned.slots.contains(slot));
        let value = self.rows.get_encoded(&key)?.filter(|_| parsed.slot().is_none_or(is_owned));
        let Some(value) = value.map(Vec::from) else { return Ok(true) };
        match self.selector(selection).rule(&parsed, &value)? {
            Rule::Erase(_) => self.erase_row(selection, key, parsed, &value),
            Rule::Keep | Rule::WithItem | Rule::NoTenantData => Ok(true),
        }
    }

    fn selector(&self, selection: Selection) -> Selector<'_> {
        Selector { rows: &*self.rows, group: self.group, selection }
    }

    /// Whether an item with these tags would have to be erased.
    pub(crate) fn is_erasing(&self, namespace: NamespaceId, tags: Option<&Tags>) -> bool {
        self.erasing.iter().any(|selection| selection.covers_tags(namespace, tags))
    }

    /// Whether the task, or the job or run that it belongs to, is about to be erased.
    pub(crate) fn is_erasing_task(&self, id: ItemId, task: &TaskRow) -> Result<bool, StoreError> {
        for &selection in &self.erasing {
            if self.selector(selection).selects_task(id, task)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the request would add something that is being erased. A submission of jobs is
    /// checked again for each job, because they have different labels.
    pub(crate) fn adds_erased_item(&self, request: &Request) -> Result<bool, StoreError> {
        if self.erasing.is_empty() {
            return Ok(false);
        }
        Ok(match request {
            Request::Create(create) => {
                self.is_erasing(create.owner.namespace, create.tags.as_ref())
            }
            Request::Replay(replay) => {
                let row = self.rows.get(&Key::dead_letter(self.group, replay.dead_letter_id))?;
                row.is_some_and(|row| self.is_erasing(row.owner.namespace, row.tags.as_ref()))
            }
            Request::Job(request) => match &**request {
                JobRequest::Submit(submit) => self.is_erasing(submit.owner.namespace, None),
                JobRequest::PutKey(put) => self.is_erasing(put.namespace, None),
                _ => false,
            },
            Request::Run(request) => match &**request {
                RunRequest::Start(_, run) => {
                    self.is_erasing(run.spec.owner.namespace, Some(&run.spec.tags))
                }
                RunRequest::Find { owner, labels, .. } => {
                    self.erasing.iter().any(|selection| selection.covers(owner.namespace, labels))
                }
                _ => false,
            },
            _ => false,
        })
    }
}
