//! Tracks the steps that wait for a signal, a step token or an approval, and derives the state that
//! clients see. Rows used: waiting step, run list entry.

use boomerang_core::InstantMs;
use boomerang_schema::keys::workflows::{StepRef, approval_list};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::workflows::{Phase, Progress, StepRow, Wait};
use boomerang_schema::table;
use boomerang_wire::proto::run::State;
use boomerang_workflow::StepState;

use super::driver::Driver;

/// The state of a run as reported to clients.
pub fn run_state(run: &Progress, now_ms: InstantMs) -> State {
    // A waiting step has no task except its timeout. If there are further active steps, then, some
    // step is executing or sleeping.
    let is_waiting = run.waits.steps > 0
        && run.active_steps == run.waits.with_timeout
        && run.worklist.is_empty()
        && run.full_pass.is_empty();
    match (run.phase, run.verdict) {
        (Phase::Ended, Some(StepState::Succeeded)) => State::Succeeded,
        (Phase::Ended, Some(StepState::Cancelled)) => State::Cancelled,
        (Phase::Ended, _) => State::Failed,
        _ if run.is_paused => State::Paused,
        (Phase::Scheduled, _) if run.due_ms > now_ms => State::Scheduled,
        (Phase::Scheduled | Phase::Queued, _) => State::Queued,
        _ if is_waiting => State::Waiting,
        _ => State::Running,
    }
}

impl Driver<'_, '_, '_> {
    /// Call this after creating the step's timer task.
    pub fn begin_wait(&mut self, step_ref: StepRef, row: &mut StepRow, wait: Wait) {
        row.wait = Some(wait);
        self.run.waits.steps += 1;
        self.run.waits.with_timeout += u32::from(row.timer_task.is_some());
        self.put(Key::waiting_step, step_ref, &());
        if wait == Wait::Approval {
            self.run.waits.approvals += 1;
            if self.run.waits.approvals == 1 {
                let key = self.approval_list_key();
                self.shard.rows.put(key, &());
            }
        }
    }

    /// Does nothing if the step is not waiting. Call this before removing the step's timer task.
    pub fn end_wait(&mut self, step_ref: StepRef, row: &mut StepRow) {
        let Some(wait) = row.wait.take() else { return };
        self.run.waits.steps -= 1;
        self.run.waits.with_timeout -= u32::from(row.timer_task.is_some());
        self.delete(Key::waiting_step, step_ref);
        if wait == Wait::Approval {
            self.run.waits.approvals -= 1;
            if self.run.waits.approvals == 0 {
                let key = self.approval_list_key();
                self.shard.rows.delete(key);
            }
        }
    }

    pub fn approval_list_key(&self) -> RowKey<table::ListedRun> {
        Key::listed_run(self.shard.group, approval_list(self.spec.owner.namespace), self.id)
    }
}
