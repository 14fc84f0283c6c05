//! Runs in [`Phase::Scheduled`], which wait for their due time or for their predecessor. Such a run
//! has no timeout yet, and does not count toward a concurrency limit.

use boomerang_core::InstantMs;
use boomerang_schema::StoreError;
use boomerang_schema::rows::NEVER;
use boomerang_schema::rows::workflows::Phase;

use super::driver::Driver;

/// Bounds of the time until a due run checks a full wait queue again.
const FULL_QUEUE_BACKOFF_MS_MIN: u64 = 1_000;
const FULL_QUEUE_BACKOFF_MS_MAX: u64 = 600_000;

impl Driver<'_, '_, '_> {
    /// Starts or queues a scheduled run if it can. Returns when to check again, which is [`NEVER`]
    /// unless the run is waiting for a time.
    pub fn start_if_due(&mut self) -> Result<InstantMs, StoreError> {
        if self.run.phase != Phase::Scheduled || self.run.is_paused {
            return Ok(NEVER);
        }
        let Some(late_ms) = self.now_ms.checked_sub(self.run.due_ms) else {
            return Ok(self.run.due_ms);
        };
        // The predecessor wakes this run when it ends.
        if self.has_predecessor()? {
            return Ok(NEVER);
        }
        // The run was accepted, so it waits for room instead of failing. Each wait doubles its
        // lateness.
        if self.check_wait_queue_limit()?.is_some() {
            return Ok(
                self.now_ms + late_ms.clamp(FULL_QUEUE_BACKOFF_MS_MIN, FULL_QUEUE_BACKOFF_MS_MAX)
            );
        }
        self.activate()?;
        Ok(NEVER)
    }

    /// Changes the due time of a run that has not started. A queued run loses its place.
    pub fn reschedule(&mut self, due_ms: InstantMs) -> Result<(), StoreError> {
        if self.run.phase == Phase::Queued {
            self.release_concurrency_key()?;
        }
        self.run.phase = Phase::Scheduled;
        self.run.due_ms = due_ms;
        self.run.delay_start_ms = 0;
        Ok(())
    }

    /// After a clock repair, restarts the delay and the timeouts that started in what is now the
    /// future. The tasks of the run's steps are [moved separately](crate::clock_repair).
    pub fn rewind_clock(mut self) -> Result<(), StoreError> {
        let run = &mut self.run;
        if !run.phase.is_live() {
            return Ok(());
        }
        if run.delay_start_ms > self.now_ms {
            run.due_ms = self.now_ms + run.due_ms.saturating_sub(run.delay_start_ms);
            run.delay_start_ms = self.now_ms;
        }
        run.started_ms = run.started_ms.min(self.now_ms);
        run.cleanup_started_ms = run.cleanup_started_ms.min(self.now_ms);
        self.drive()
    }
}
