//! [Erases](crate::erase) runs. A run stops at once, and is then deleted like one that has expired.
//! Its tasks are erased separately, and may outlive it; see [`Driver::open_for_task`].

use boomerang_core::{ItemId, Protocol};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::Selection;
use boomerang_schema::rows::workflows::Phase;

use super::driver::Driver;
use crate::Shard;

impl Shard<'_, '_> {
    /// Hides a run in any phase, and releases its keys.
    pub(crate) fn begin_run_erasure(
        &mut self,
        selection: Selection,
        id: ItemId,
    ) -> Result<(), StoreError> {
        let Some(mut driver) = Driver::open_for_task(self, id)? else { return Ok(()) };
        if driver.run.phase.is_live() {
            driver.release_key(false)?;
            driver.release_concurrency_key()?;
            if driver.run.waits.approvals > 0 {
                let key = driver.approval_list_key();
                driver.shard.rows.delete(key);
            }
            driver.run.wake_ms = None;
            driver.shard.discard_if_present(id)?;
        }
        let owner = (driver.spec.owner, &driver.spec.client);
        let waiter = driver.run.waiter.take();
        driver.shard.notify_of_erasure(selection, owner, waiter, id, Protocol::Workflow)?;
        driver.begin_deletion()?;
        driver.set_expiry(Some(driver.now_ms));
        driver.store()
    }

    /// Returns false if some of the run's rows remain.
    pub(crate) fn erase_run(
        &mut self,
        selection: Selection,
        id: ItemId,
    ) -> Result<bool, StoreError> {
        self.begin_run_erasure(selection, id)?;
        Driver::open_existing(self, id)?.delete_rows()?;
        Ok(!self.rows.contains(&Key::run(self.group, id))?)
    }
}

impl<'s, 'a, 'b> Driver<'s, 'a, 'b> {
    /// Opens the run that a task belongs to. `None` if it has been erased, or is being erased.
    pub fn open_for_task(
        shard: &'s mut Shard<'a, 'b>,
        id: ItemId,
    ) -> Result<Option<Self>, StoreError> {
        Ok(Self::open(shard, id)?.filter(|driver| driver.run.phase != Phase::Deleting))
    }
}
