//! What the [watchdog](crate::watchdog) finds out about this node.

use std::fmt;
use std::time::Duration;

/// Time without progress after which the node is stalled. Together with an election, it keeps tasks
/// less than five seconds late. [Extended](boomerang_raft::FailoverTimeout::extend).
pub const STALL_TIMEOUT: Duration = Duration::from_millis(2_500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StallCause {
    #[error("a disk sync hung")]
    DiskSync,
    #[error("a disk write hung")]
    DiskWrite,
    #[error("a disk read hung")]
    DiskRead,
    #[error("the timer thread got stuck")]
    TimerThread,
    #[error("a dispatcher got stuck")]
    Dispatcher,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    pub cause: StallCause,
    /// The node is making progress again, but has not done so for long enough.
    pub is_recovering: bool,
}

impl Stall {
    /// Whether a restart would end the stall. It would not fix a hung disk.
    pub fn needs_restart(self) -> bool {
        !self.is_recovering
            && matches!(self.cause, StallCause::TimerThread | StallCause::Dispatcher)
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.cause, if self.is_recovering { " (recovering)" } else { "" })
    }
}

/// The watchdog's latest findings about this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeProgress {
    pub stall: Option<Stall>,
    /// The longest time that a disk operation or a dispatcher has currently been without progress.
    pub blocked: Duration,
}

impl NodeProgress {
    /// Whether the node is stalled and not yet recovering.
    pub fn is_stuck(self) -> bool {
        self.stall.is_some_and(|stall| !stall.is_recovering)
    }
}
