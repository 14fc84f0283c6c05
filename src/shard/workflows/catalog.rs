//! The definitions of workflows, in group 0. Touches: workflow, version, catalog, audit, access meta.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::RunKey;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::workflows::{CatalogRow, KeptVersion, VersionRow, WorkflowRow};
use boomerang_task::{NamespaceId, Owner, Reach, WorkflowName};

use super::{RunRefusal, RunReply};
use crate::jobs::WorkEffect;
use crate::{Effect, Shard};

/// Per namespace, as is the next.
const WORKFLOWS_MAX: u64 = 1_000;
const BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Per workflow; one more takes the place of the oldest.
const VERSIONS_MAX: usize = 100;

impl Shard<'_, '_> {
    pub(super) fn put_workflow(
        &mut self,
        owner: Owner,
        reach: Reach,
        name: WorkflowName,
        row: &VersionRow,
        entry: AuditRow,
    ) -> Result<RunReply, StoreError> {
        let (namespace, version, bytes) = (owner.namespace, row.summary.version, row.document.len() as u64);
        let key = Key::run(self.group, &RunKey::Workflow(namespace, name.clone()));
        let known: Option<WorkflowRow> = self.rows.get(&key)?;
        let (previous_owner, mut kept) = known.map_or((owner, Default::default()), |known| (known.owner, known.kept));
        if !reach.holds(previous_owner) {
            return Ok(RunReply::Refused(RunRefusal::Foreign));
        }
        if version != kept.back().map_or(1, |latest| latest.version + 1) {
            return Ok(RunReply::Refused(RunRefusal::Busy));
        }
        let mut catalog = self.next_catalog(namespace)?;
        let dropped = if kept.len() == VERSIONS_MAX { kept.pop_front() } else { None };
        catalog.workflows += u64::from(kept.is_empty());
        catalog.bytes = catalog.bytes + bytes - dropped.map_or(0, |dropped| dropped.bytes);
        if catalog.workflows > WORKFLOWS_MAX {
            return Ok(RunReply::Refused(RunRefusal::Limit(WORKFLOWS_MAX, "workflows in a namespace")));
        }
        if catalog.bytes > BYTES_MAX {
            return Ok(RunReply::Refused(RunRefusal::Limit(BYTES_MAX, "bytes of definitions in a namespace")));
        }
        if let Some(dropped) = dropped {
            self.rows.delete(Key::run(self.group, &RunKey::Version(namespace, name.clone(), dropped.version)));
        }
        kept.push_back(KeptVersion {
            version,
            serial: catalog.serial,
            bytes,
            author: owner,
            is_signed: row.secret.is_some(),
        });
        self.rows.put(key, &WorkflowRow { owner, reach, latest: row.summary.clone(), kept });
        self.rows.put(Key::run(self.group, &RunKey::Version(namespace, name, version)), row);
        self.put_catalog(namespace, catalog);
        self.audit(entry)?;
        Ok(RunReply::Done)
    }

    pub(super) fn delete_workflow(
        &mut self,
        namespace: NamespaceId,
        reach: Reach,
        name: &WorkflowName,
        entry: AuditRow,
    ) -> Result<RunReply, StoreError> {
        let key = Key::run(self.group, &RunKey::Workflow(namespace, name.clone()));
        let Some(known) = self.rows.get::<WorkflowRow>(&key)? else {
            return Ok(RunReply::Refused(RunRefusal::NotFound));
        };
        if !reach.holds(known.owner) {
            return Ok(RunReply::Refused(RunRefusal::Foreign));
        }
        let mut catalog = self.next_catalog(namespace)?;
        catalog.workflows -= 1;
        for kept in known.kept {
            catalog.bytes -= kept.bytes;
            self.rows.delete(Key::run(self.group, &RunKey::Version(namespace, name.clone(), kept.version)));
        }
        self.rows.delete(key);
        self.put_catalog(namespace, catalog);
        self.audit(entry)?;
        Ok(RunReply::Done)
    }

    fn next_catalog(&self, namespace: NamespaceId) -> Result<CatalogRow, StoreError> {
        let catalog: CatalogRow =
            self.rows.get(&Key::run(self.group, &RunKey::Catalog(namespace)))?.unwrap_or_default();
        Ok(CatalogRow { serial: catalog.serial + 1, ..catalog })
    }

    fn put_catalog(&mut self, namespace: NamespaceId, catalog: CatalogRow) {
        self.rows.put(Key::run(self.group, &RunKey::Catalog(namespace)), &catalog);
        self.effects.push(Effect::Work(Box::new(WorkEffect::Registry(namespace))));
    }
}
