//! Deliberate bugs, used to verify that tests and checkers detect them.
//!
//! Each [`Fault`] disables one safeguard. The checkers in `jepsen/` detect it, unless its comment
//! gives the location of another test.
//!
//! Without the `fault-injection` feature, as in `make release`, [`Fault::is_on`] is constant
//! `false`. Cargo enables the feature in any build of the whole workspace, so faults also require
//! explicit activation: in-process tests call `on_this_thread`, and `boomerang-faulty` calls
//! `activate_from_env`. The `boomerang` binary calls neither.

#[cfg(any(test, feature = "fault-injection"))]
mod injection;
#[cfg(any(test, feature = "fault-injection"))]
pub use injection::*;

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault {
            $($(#[$doc])* $variant,)+
        }

        #[cfg(any(test, feature = "fault-injection"))]
        impl Fault {
            pub const ALL: [Fault; [$($name),+].len()] = [$(Fault::$variant),+];

            /// The name used in `BOOMERANG_FAULTS` and by the `--inject` flag of `jepsen`.
            pub fn name(self) -> &'static str {
                [$($name),+][self as usize]
            }
        }
    };
}

faults! {
    /// Log writes are acknowledged without fsync.
    SkipFsync = "skip-fsync",
    /// Cancellation ignores what an earlier leader may have dispatched.
    IgnoreWatermark = "ignore-watermark",
    /// A leader acts without a valid lease.
    SkipLease = "skip-lease",
    /// The applied index is stored one batch after its rows, so a crash reapplies entries.
    AppliedApart = "applied-apart",
    /// Timers fire before they are due.
    FireEarly = "fire-early",
    /// Deduplication keys are not checked.
    ForgetDedup = "forget-dedup",
    /// A new leader skips overdue tasks.
    ForgetOverdue = "forget-overdue",
    /// Replicas apply the same entries differently.
    ApplyDiffers = "apply-differs",
    /// A new leader delays its first dispatch.
    BeginLate = "begin-late",
    /// Any replica serves reads, without confirming leadership.
    StaleReads = "stale-reads",
    /// A replica missing from the placement is removed without checking group membership.
    LetGoUnasked = "let-go-unasked",
    /// A removed replica's data is not deleted.
    LeaveBehind = "leave-behind",
    /// Heartbeats queue behind requests, without backpressure (`tests/alone/bench.rs`).
    BeatsBehindWork = "beats-behind-work",
    /// Regaining a lease within a term forgets the deliveries in flight.
    ForgetOut = "forget-out",
    /// The peer port accepts unauthenticated connections (`tests/alone/strangers.rs`).
    TrustStrangers = "trust-strangers",
    /// Callback addresses are not restricted (`tests/it/forbidden.rs`).
    CallAnybody = "call-anybody",
    /// Permissions are not checked (`src/service`).
    IgnoreRoles = "ignore-roles",
    /// A shard that receives slots ignores the previous owner's floors.
    ForgetFloors = "forget-floors",
    /// A leader writes its newest format before all nodes can read it.
    WriteUnagreed = "write-unagreed",
    /// A timeline scan misses rows inserted before its cached start (`src/dispatch`).
    ForgetEarlier = "forget-earlier",
    /// A starting node trusts its clock without comparing it with its peers.
    TrustClock = "trust-clock",
    /// A clock repair forgets which tasks may have been dispatched (`src/shard`).
    ForgetArmed = "forget-armed",
    /// A node starts although synced log data is missing (`src/store`).
    TrustLog = "trust-log",
    /// A replaced schedule keeps running beside its replacement (`src/shard`).
    KeepReplaced = "keep-replaced",
    /// The planner skips an occurrence without recording it.
    DropInstant = "drop-instant",
    /// The planner creates two occurrences for one instant.
    DoubleInstant = "double-instant",
    /// A plan for an outdated schedule is accepted (`src/shard`).
    AcceptStalePlan = "accept-stale-plan",
    /// Quotas count only the shards that this node leads (`tests/it/quotas.rs`).
    CountHereOnly = "count-here-only",
    /// A job heartbeat grants a lease extension without storing it.
    PromiseUnstored = "promise-unstored",
    /// Any lease token can complete a running job.
    IgnoreTokens = "ignore-tokens",
    /// Due jobs are leased out of order.
    JumpQueue = "jump-queue",
    /// A job whose lease expires is deleted instead of requeued.
    DropExpired = "drop-expired",
    /// Job results are not stored.
    ForgetResults = "forget-results",
    /// A workflow step starts after only one of its dependencies.
    StepTooEarly = "step-too-early",
    /// Workflow work that exceeds a command's budget is never resumed.
    LoseContinuation = "lose-continuation",
    /// Templates receive the output of the wrong step.
    WrongOutput = "wrong-output",
    /// A cancelled waiting step is still delivered.
    CancelledRunGoesOn = "cancelled-run-goes-on",
    /// A job is stored after its pointer's deadline (`src/shard`).
    StoreLate = "store-late",
}

#[cfg(not(any(test, feature = "fault-injection")))]
impl Fault {
    #[inline]
    pub fn is_on(self) -> bool {
        false
    }
}

#[cfg(not(any(test, feature = "fault-injection")))]
#[inline]
pub fn panic_if_named(_task: &str) {}
