//! Deliberate bugs, used to verify that tests and checkers detect them.
//!
//! Each [`Fault`] disables one safeguard. If a fault's comment names a path, the tests there detect
//! it. The checkers in `jepsen/` detect all other faults.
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
    /// Raft log writes are acknowledged without fsync.
    SkipFsync = "skip-fsync",
    /// Cancellation ignores what an earlier leader may have dispatched.
    IgnoreWatermark = "ignore-watermark",
    /// A leader acts without a valid leader lease.
    SkipLease = "skip-lease",
    /// The applied index is stored one write batch later than the rows it covers, so a crash
    /// reapplies entries.
    LagAppliedIndex = "lag-applied-index",
    /// Timers fire before they are due.
    FireEarly = "fire-early",
    /// Idempotency keys are not checked.
    SkipIdempotency = "skip-idempotency",
    /// A new leader skips overdue tasks.
    SkipOverdue = "skip-overdue",
    /// Replicas apply the same entries differently.
    DivergeReplicas = "diverge-replicas",
    /// A new leader delays its first dispatch.
    DelayFirstDispatch = "delay-first-dispatch",
    /// Any replica serves reads, without confirming leadership.
    StaleReads = "stale-reads",
    /// A replica missing from the placement is removed without checking group membership.
    SkipMembershipCheck = "skip-membership-check",
    /// A removed replica's data is not deleted.
    LeakReplicaData = "leak-replica-data",
    /// Raft heartbeats queue behind client requests, and backpressure is disabled
    /// (`tests/it/operations/bench.rs`).
    QueueHeartbeats = "queue-heartbeats",
    /// A leader that regains its lease within a term forgets which attempts are in flight.
    LoseInFlight = "lose-in-flight",
    /// The peer port accepts unauthenticated connections (`tests/it/load/peer_auth.rs`).
    SkipPeerAuth = "skip-peer-auth",
    /// Callback addresses are not restricted (`tests/it/access/callback_guard.rs`).
    SkipAddressGuard = "skip-address-guard",
    /// A leader that cannot connect to a receiver does not relay attempts through another node.
    SkipRelay = "skip-relay",
    /// Permissions are not checked (`src/service`).
    IgnoreRoles = "ignore-roles",
    /// A shard that receives slots ignores the previous owner's time, dispatch watermark and
    /// fencing term.
    IgnoreMigrationWatermarks = "ignore-migration-watermarks",
    /// A migration's source does not log the changes that are made while its slots are copied.
    DropMigratedChange = "drop-migrated-change",
    /// A leader reports an entry with an unknown outcome as not stored, if another was in flight.
    DisownOverlappingEntry = "disown-overlapping-entry",
    /// A leader writes its newest storage format before all nodes can read it.
    UpgradeFormatEarly = "upgrade-format-early",
    /// A due-time index scan misses new rows that sort before the index's recorded start
    /// (`src/dispatch`).
    StaleIndexStart = "stale-index-start",
    /// A starting node trusts its clock without comparing it with its peers' clocks.
    TrustClock = "trust-clock",
    /// A clock repair forgets which tasks may have been dispatched (`src/shard`).
    RewindLosesInFlight = "rewind-loses-in-flight",
    /// A restore keeps the backup's fencing terms (`src/shard`).
    KeepRestoredFence = "keep-restored-fence",
    /// A restore does not pause delivery (`src/shard`).
    SkipRestorePause = "skip-restore-pause",
    /// The copy of a dead letter is dropped when its attempts run out (`src/shard`).
    AbandonCopy = "abandon-copy",
    /// Retention removes a dead letter whose copy has not been delivered (`src/shard`).
    ExpirePendingCopy = "expire-pending-copy",
    /// A node starts although synced log data is missing (`src/store`).
    TrustLog = "trust-log",
    /// A node that returns with an empty disk or an old snapshot keeps its replica IDs.
    TrustOldState = "trust-old-state",
    /// Cluster IDs are not checked, in etcd or between peers.
    AdmitForeignNodes = "admit-foreign-nodes",
    /// A second process on a copy of a running node's data directory is accepted as that node.
    AdmitClones = "admit-clones",
    /// A replaced schedule keeps running beside its replacement (`src/shard`).
    KeepReplaced = "keep-replaced",
    /// A task that has started is replaced in place through its key.
    ReplaceStarted = "replace-started",
    /// The planner skips an occurrence without recording it.
    DropOccurrence = "drop-occurrence",
    /// The planner creates two occurrences for one due time.
    DuplicateOccurrence = "duplicate-occurrence",
    /// A timetable plan computed from an outdated task or calendar is accepted (`src/shard`).
    AcceptStalePlan = "accept-stale-plan",
    /// Quotas count only the shards that this node leads (`tests/it/access/quotas.rs`).
    CountLocalOnly = "count-local-only",
    /// A new coordinator of destination limits ignores what its predecessor has granted
    /// (`src/dispatch`).
    ForgetGrants = "forget-grants",
    /// A job heartbeat grants a lease extension without storing it.
    LoseLeaseExtension = "lose-lease-extension",
    /// Any lease token can complete a running job.
    IgnoreTokens = "ignore-tokens",
    /// Due jobs are leased out of order.
    JumpQueue = "jump-queue",
    /// A job whose lease expires is deleted instead of requeued.
    DropExpired = "drop-expired",
    /// Job results are not stored.
    DropResults = "drop-results",
    /// A job that fails for good gets no dead letter.
    DropJobDeadLetter = "drop-job-dead-letter",
    /// A job that is cancelled does not start its failure handler.
    SkipFailureHandler = "skip-failure-handler",
    /// A job in an ordered queue loses its place when it is requeued.
    ForgetOrder = "forget-order",
    /// The claims of a concurrency key are not counted against its rate limit.
    ForgetKeyRate = "forget-key-rate",
    /// A worker is promised the job's full lease, although its lease ends when it counts as dead.
    HideShortLease = "hide-short-lease",
    /// A prefetched job may always start before the leader knows it.
    SkipStartConfirmation = "skip-start-confirmation",
    /// Jobs do not expire.
    IgnoreExpiry = "ignore-expiry",
    /// Half of the tasks that wait for a job or workflow run are not notified of its end.
    DropNotification = "drop-notification",
    /// A job that is claimed again loses its last step, if that is a stored result.
    ForgetStep = "forget-step",
    /// A signal that arrives before its wait is acknowledged but not stored.
    DropEarlySignal = "drop-early-signal",
    /// A signal or the end of a child does not wake a suspended job.
    LoseWakeup = "lose-wakeup",
    /// Recording a pending call again starts a second child.
    RestartChild = "restart-child",
    /// A job that has ended does not cancel its children.
    OrphanChildren = "orphan-children",
    /// A job that has ended notifies its waiter while its children still run.
    OutliveParent = "outlive-parent",
    /// A replay also reopens the failed steps that the handler has survived.
    ReopenSurvivedFailure = "reopen-survived-failure",
    /// A backup snapshots the shards one after another, 100 ms apart and without the write barrier
    /// (`src/service`).
    SkipBackupBarrier = "skip-backup-barrier",
    /// A backup contains the state as of the node's previous backup, or else its start
    /// (`src/service`).
    StaleBackup = "stale-backup",
    /// A workflow step starts after only one of its dependencies.
    StepTooEarly = "step-too-early",
    /// A workflow run that has more work than one command may do never continues with the rest.
    LoseContinuation = "lose-continuation",
    /// Workflow templates receive the output of the wrong step.
    WrongOutput = "wrong-output",
    /// A workflow step that is cancelled while it waits for its dependencies is still delivered.
    DeliverCancelledStep = "deliver-cancelled-step",
    /// A node with a hung disk or a stuck dispatcher keeps its leaderships.
    IgnoreStall = "ignore-stall",
    /// Compensations run in dependency order instead of in reverse (`src/shard`).
    CompensateForward = "compensate-forward",
    /// Retrying a workflow run does not repeat the steps that were compensated (`src/shard`).
    KeepCompensated = "keep-compensated",
    /// The history feed reuses the IDs of records that a restore has lost (`src/shard`).
    ReuseFeedPositions = "reuse-feed-positions",
    /// The history feed reports no gap for records that expired unread (`src/shard`).
    HideExpiredRecords = "hide-expired-records",
    /// No peer ever counts as silent, so a node that is cut off holds requests until they time out.
    HoldRequests = "hold-requests",
    /// A leader keeps its shards while its lease requests get through and its entries do not.
    KeepBlockedLeadership = "keep-blocked-leadership",
    /// Every copy of a request with a request ID counts as a new request (`src/shard`).
    ForgetRequests = "forget-requests",
    /// The state machine fails on a task whose payload, or a namespace whose note, is `poison:`
    /// followed by `panic`, `error`, `loop` or `hang` (`tests/it/operations/stopped_shards.rs`).
    PoisonRequests = "poison-requests",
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
