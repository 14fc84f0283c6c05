//! Limits the total work that starting one workflow run can cause.
//!
//! A run and its child runs may be stored in different shards, so they cannot share a counter.
//! Instead, each run divides its size limit between itself and its child runs, so the total never
//! exceeds the root's size limit.

use serde::{Deserialize, Serialize};

/// Limits for a run, or for a run together with its sub-workflows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizeLimit {
    /// Steps, including the children of a fan-out.
    pub steps: u64,
    /// Bytes of definitions, inputs, payloads and outputs.
    pub bytes: u64,
}

impl SizeLimit {
    /// The size limit of a run that has no parent.
    pub const TREE: Self = Self { steps: 1_000_000, bytes: 4 << 30 };
    /// The maximum that one run can use, not counting its child runs.
    pub const RUN: Self = Self { steps: 100_000, bytes: 256 << 20 };

    /// Returns one of `parts` equal shares.
    pub fn share(self, parts: u64) -> Self {
        Self { steps: self.steps / parts.max(1), bytes: self.bytes / parts.max(1) }
    }

    /// Splits the size limit into the run's own limits and an equal share for each step that
    /// starts sub-workflows. `workflow_steps` is the number of such steps. `start` is the cost of
    /// starting the run: the steps of its definition, and the bytes of its definition and input.
    /// Returns `None` if `start` alone exceeds the size limit.
    ///
    /// The run's own step limit includes `start.steps`, but its byte limit excludes `start.bytes`.
    pub fn divide(self, start: Self, workflow_steps: u64) -> Option<(Self, Self)> {
        let rest = Self {
            steps: self.steps.checked_sub(start.steps)?,
            bytes: self.bytes.checked_sub(start.bytes)?,
        };
        let own_share = rest.share(if workflow_steps == 0 { 1 } else { 2 });
        let own = Self {
            steps: (start.steps + own_share.steps).min(Self::RUN.steps),
            bytes: own_share.bytes.min(Self::RUN.bytes),
        };
        let delegated = Self { steps: self.steps - own.steps, bytes: rest.bytes - own.bytes };
        Some((own, delegated.share(workflow_steps)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_never_exceed_the_total() {
        let start = SizeLimit { steps: 7, bytes: 7_000 };
        for total in [start, SizeLimit { steps: 90, bytes: 400_000 }, SizeLimit::TREE] {
            for workflow_steps in [0, 1, 7] {
                let (own, per_step) = total.divide(start, workflow_steps).unwrap();
                assert!(
                    own.steps >= start.steps
                        && own.steps + workflow_steps * per_step.steps <= total.steps
                );
                assert!(start.bytes + own.bytes + workflow_steps * per_step.bytes <= total.bytes);
            }
        }
        assert_eq!(SizeLimit::TREE.divide(start, 1).unwrap().0, SizeLimit::RUN);
        assert_eq!(SizeLimit { steps: 6, ..start }.divide(start, 0), None);
        assert_eq!(SizeLimit { bytes: 6_999, ..start }.divide(start, 0), None);
    }
}
