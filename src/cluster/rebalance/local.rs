//! Executes slot migration phases for the shards that this node leads.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_dispatch::LeaderState;
use boomerang_dispatch::leader_transfer::with_slots_on_hold;
use boomerang_dispatch::propose::{Proposal, ProposeError, Proposer};
use boomerang_raft::{Group, Groups};
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::table::StateKey;
use boomerang_shard::{Migration, MigrationPhase, PhaseOutcome, Reply, Request};
use boomerang_store::Store;
use openraft::ReadPolicy;

use super::pages::read_page;
use super::phases::{PageRequest, RowPage};
use crate::error::RequestError;

pub struct LocalMigrator {
    pub groups: Groups,
    pub store: Store,
    pub leader_state: Arc<LeaderState>,
    pub proposer: Proposer,
}

impl LocalMigrator {
    fn require_leader(&self, id: GroupId) -> Result<(Group, u64), ProposeError> {
        let group = self.groups.get(id).ok_or(ProposeError::NotLeader { group: id })?;
        let term = group.leads(Duration::ZERO).ok_or(ProposeError::NotLeader { group: id })?;
        Ok((group, term))
    }

    /// Validates a phase received from another node. Except for a probe, the phase must belong to
    /// the migration recorded in the system shard. Its rows must also decode, because an entry that
    /// cannot be applied must never reach the Raft log.
    pub fn validate_phase(
        &self,
        group: GroupId,
        migration: &Migration,
    ) -> Result<(), RequestError> {
        let stored = Key::slots().read(&self.store)?;
        let slot_move = stored
            .as_ref()
            .and_then(|row| row.migration.as_ref())
            .map(|in_progress| &in_progress.slot_move);
        let is_probe = migration.phase == MigrationPhase::Probe;
        let is_known = stored.as_ref().is_some_and(|row| row.last_migration == migration.number)
            && slot_move.is_some_and(|slot_move| {
                [slot_move.from, slot_move.to].map(GroupId::of_shard).contains(&group)
            });
        if migration.initial_shards != self.proposer.slots().initial_shards()
            || group.shard().is_none()
            || !(is_probe || is_known)
        {
            let number = migration.number;
            let reason = format!("this node does not know migration {number} of shard {group}");
            return Err(RequestError::Failed(reason));
        }
        let MigrationPhase::Import(import) = &migration.phase else { return Ok(()) };
        for (key, value) in &import.rows {
            let key = [&group.0.to_be_bytes(), &key[..]].concat();
            let (_, parsed) = StateKey::parse(&key)
                .ok_or_else(|| RequestError::failed("a migrated row has an invalid key"))?;
            if let Some(value) = value {
                parsed.decode(value)?;
            }
        }
        Ok(())
    }

    pub async fn apply_phase(
        &self,
        group: GroupId,
        migration: Migration,
    ) -> Result<PhaseOutcome, RequestError> {
        let (_, term) = self.require_leader(group)?;
        let released_slots = match &migration.phase {
            MigrationPhase::Release { slots, .. } => Some(slots.clone()),
            MigrationPhase::Import(import) => {
                // Raise this node's write format to that of the rows first. The shard keeps writing
                // in the format of the entry that imports the rows, so that entry must not use an
                // older format than they do.
                self.store.adopt_format(
                    import
                        .rows
                        .iter()
                        .filter_map(|(_, value)| Format::of(value.as_ref()?))
                        .max()
                        .unwrap_or_default(),
                )?;
                None
            }
            _ => None,
        };
        let proposal = self
            .proposer
            .submit_and_wait(group, Proposal::Plain(Request::Migration(Box::new(migration))));
        let reply = match released_slots {
            // Stop dispatching the tasks in these slots, and wait a limited time for their attempts
            // to complete. The target shard repeats the attempts that are still in flight after
            // that.
            Some(slots) => with_slots_on_hold(&self.leader_state, group, term, &slots, proposal)
                .await
                .ok_or(ProposeError::NotLeader { group })?,
            None => proposal.await,
        };
        match reply? {
            Reply::Migration(outcome) => Ok(*outcome),
            other => Err(RequestError::Failed(format!(
                "unexpected reply to a migration phase: {other:?}"
            ))),
        }
    }

    pub async fn rows(
        &self,
        group: GroupId,
        request: PageRequest,
    ) -> Result<RowPage, RequestError> {
        let (replica, term) = self.require_leader(group)?;
        // Wait until all committed entries are applied, because a new leader may not have applied
        // the last phase yet.
        replica
            .raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map_err(|_| ProposeError::NotLeader { group })?;
        let owned = self.proposer.slots().owned(group)?;
        if request.keys_only && request.slots.iter().any(|slot| owned.contains(slot)) {
            return Err(RequestError::Failed(format!("shard {group} owns some of these slots")));
        }
        let store = self.store.clone();
        let scan_result = blocking::spawn(move || read_page(&store, group, &request)).await;
        let page = scan_result.expect("a scan does not panic")?;
        // If the replica was removed during the scan, the scan may have missed rows, so its result
        // must not be returned.
        let (_, current_term) = self.require_leader(group)?;
        if current_term == term { Ok(page) } else { Err(ProposeError::NotLeader { group }.into()) }
    }
}
