//! Broken on purpose, so that those who look for faults can be seen to find them.
//!
//! `jepsen/` proves nothing unless it fails when something is wrong. Each [`Fault`] takes away one thing that a promise
//! rests on, at the very place in the code that keeps it; `jepsen/tests` runs each and expects the checker that is
//! named here to object.
//!
//! Only builds with assertions can be broken: in a release build [`Fault::is_on`] is `false` at compile time. In a process
//! faults are named by `BOOMERANG_SABOTAGE`, separated by commas, and said in the log; a simulation gives them to its own
//! thread.

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

/// The variable that names what is broken in this process.
pub const VARIABLE: &str = "BOOMERANG_SABOTAGE";
/// The variable that names a part of this process that panics as soon as it begins, as its panic is told of.
pub const PANICS: &str = "BOOMERANG_PANIC";

/// One thing that is not kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The log is said to be on disk when it is not: acknowledged tasks are lost with the power (`lost`).
    SkipFsync,
    /// A cancel never takes an earlier leader's dispatches into account (`answers`).
    IgnoreWatermark,
    /// A leader believes in itself without hearing from the others (`fences`, `reads`).
    SkipLease,
    /// `last applied` is stored apart from the rows it speaks of: entries are applied twice (`digests`).
    AppliedApart,
    /// Timers are due before their time (`early`).
    FireEarly,
    /// Deduplication keys are not looked up (`unique`).
    ForgetDedup,
    /// A new leader begins with what is due from now on (`occurrences`, `lost`).
    ForgetOverdue,
    /// Replicas apply the same entries differently (`digests`).
    ApplyDiffers,
    /// A new leader takes its time before it fires (`lateness`).
    BeginLate,
    /// Reads ask nobody else whether this node still leads, and need not be what was acknowledged (`reads`).
    StaleReads,
    /// A replica that the placement does not name goes without asking whether its group still counts on it (`lost`).
    LetGoUnasked,
    /// What a replica has stored stays where it was released (`places`).
    LeaveBehind,
    /// What leading hangs on runs among the work, proves nothing by itself, and no work is refused because of it
    /// (`boomerang-bench overload`).
    BeatsBehindWork,
    /// A lease that is lost and won back within a term forgets what is out (`duplicates`).
    ForgetOut,
    /// Whoever reaches the port for nodes is taken for one (`tests/alone/strangers.rs`).
    TrustStrangers,
    /// Callbacks go wherever a client says (`tests/it/forbidden.rs`).
    CallAnybody,
    /// Everybody may do everything (`server::api`).
    IgnoreRoles,
    /// A shard goes on where it stood itself when slots come to it, and not where the one before it stood (`answers`).
    ForgetFloors,
    /// A leader writes the newest format it knows, whatever the others can read (`nodes`).
    WriteUnagreed,
    /// A timeline is read from where it was seen to begin, whatever was scheduled before that since (`firing::races`).
    ForgetEarlier,
    /// A node that was just started goes by its clock without comparing it with any other (`early`).
    TrustClock,
    /// A shard whose time is set back forgets what it may have dispatched (`shard::tests`).
    ForgetArmed,
    /// A log that lacks what had been on disk is gone on with (`store::synced`).
    TrustLog,
    /// A schedule that was replaced goes on beside the one that took its place (`shard::tests`).
    KeepReplaced,
    /// A plan passes over a due instant without a record (`ledger`).
    DropInstant,
    /// A due instant is planned twice, under two numbers (`instants`).
    DoubleInstant,
    /// A plan is stored whatever it was made for (`shard::tests`).
    AcceptStalePlan,
    /// Room for registrations is given by what one node leads, whatever the others have (`tests/it/quotas.rs`).
    CountHereOnly,
    /// A heartbeat promises a longer lease than the one that is stored (`leases`).
    PromiseUnstored,
    /// Any token finishes a job that runs (`stale`).
    IgnoreTokens,
    /// Of the jobs that are due, a later one is handed out first (`order`).
    JumpQueue,
    /// A job whose lease has run out is removed instead of coming due again (`jobs`).
    DropExpired,
    /// The result of a job is not stored (`results`).
    ForgetResults,
    /// A step begins when the first of those before it has ended (`shard::runs::tests`).
    StepTooEarly,
    /// What a command has no budget for is never done (`shard::runs::tests`).
    LoseContinuation,
    /// Templates get the output of another step (`shard::runs::tests`).
    WrongOutput,
    /// A waiting step that is cancelled is delivered anyway (`shard::runs::tests`).
    CancelledRunGoesOn,
    /// A job is stored after the time that the pointer to it has granted (`shard::work::pointers`).
    StoreLate,
}

impl Fault {
    pub const ALL: [Fault; 38] = [
        Fault::SkipFsync,
        Fault::IgnoreWatermark,
        Fault::SkipLease,
        Fault::AppliedApart,
        Fault::FireEarly,
        Fault::ForgetDedup,
        Fault::ForgetOverdue,
        Fault::ApplyDiffers,
        Fault::BeginLate,
        Fault::StaleReads,
        Fault::LetGoUnasked,
        Fault::LeaveBehind,
        Fault::BeatsBehindWork,
        Fault::ForgetOut,
        Fault::TrustStrangers,
        Fault::CallAnybody,
        Fault::IgnoreRoles,
        Fault::ForgetFloors,
        Fault::WriteUnagreed,
        Fault::ForgetEarlier,
        Fault::TrustClock,
        Fault::ForgetArmed,
        Fault::TrustLog,
        Fault::KeepReplaced,
        Fault::DropInstant,
        Fault::DoubleInstant,
        Fault::AcceptStalePlan,
        Fault::CountHereOnly,
        Fault::PromiseUnstored,
        Fault::IgnoreTokens,
        Fault::JumpQueue,
        Fault::DropExpired,
        Fault::ForgetResults,
        Fault::StepTooEarly,
        Fault::LoseContinuation,
        Fault::WrongOutput,
        Fault::CancelledRunGoesOn,
        Fault::StoreLate,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Fault::SkipFsync => "skip-fsync",
            Fault::IgnoreWatermark => "ignore-watermark",
            Fault::SkipLease => "skip-lease",
            Fault::AppliedApart => "applied-apart",
            Fault::FireEarly => "fire-early",
            Fault::ForgetDedup => "forget-dedup",
            Fault::ForgetOverdue => "forget-overdue",
            Fault::ApplyDiffers => "apply-differs",
            Fault::BeginLate => "begin-late",
            Fault::StaleReads => "stale-reads",
            Fault::LetGoUnasked => "let-go-unasked",
            Fault::LeaveBehind => "leave-behind",
            Fault::BeatsBehindWork => "beats-behind-work",
            Fault::ForgetOut => "forget-out",
            Fault::TrustStrangers => "trust-strangers",
            Fault::CallAnybody => "call-anybody",
            Fault::IgnoreRoles => "ignore-roles",
            Fault::ForgetFloors => "forget-floors",
            Fault::WriteUnagreed => "write-unagreed",
            Fault::ForgetEarlier => "forget-earlier",
            Fault::TrustClock => "trust-clock",
            Fault::ForgetArmed => "forget-armed",
            Fault::TrustLog => "trust-log",
            Fault::KeepReplaced => "keep-replaced",
            Fault::DropInstant => "drop-instant",
            Fault::DoubleInstant => "double-instant",
            Fault::AcceptStalePlan => "accept-stale-plan",
            Fault::CountHereOnly => "count-here-only",
            Fault::PromiseUnstored => "promise-unstored",
            Fault::IgnoreTokens => "ignore-tokens",
            Fault::JumpQueue => "jump-queue",
            Fault::DropExpired => "drop-expired",
            Fault::ForgetResults => "forget-results",
            Fault::StepTooEarly => "step-too-early",
            Fault::LoseContinuation => "lose-continuation",
            Fault::WrongOutput => "wrong-output",
            Fault::CancelledRunGoesOn => "cancelled-run-goes-on",
            Fault::StoreLate => "store-late",
        }
    }

    /// Whether it is broken here and now.
    #[inline]
    pub fn is_on(self) -> bool {
        cfg!(debug_assertions) && (HERE.get() | process()) & self.bit() != 0
    }

    fn bit(self) -> u64 {
        1 << self as u32
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let names = || Fault::ALL.map(Fault::name).join(", ");
        Fault::ALL
            .into_iter()
            .find(|fault| fault.name() == text)
            .ok_or_else(|| format!("nothing is called '{text}'; there are {}", names()))
    }
}

thread_local! {
    static HERE: Cell<u64> = const { Cell::new(0) };
}

/// Panics if `who` is the one that the environment asks to.
pub fn panic_if_named(who: &str) {
    static NAMED: OnceLock<Option<String>> = OnceLock::new();
    let is_named = || NAMED.get_or_init(|| std::env::var(PANICS).ok()).as_deref() == Some(who);
    assert!(!(cfg!(debug_assertions) && is_named()), "on purpose");
}

/// Breaks `faults`, and nothing else, for everything that runs on this thread.
pub fn on_this_thread(faults: &[Fault]) {
    HERE.set(bits(faults));
}

fn bits(faults: &[Fault]) -> u64 {
    faults.iter().fold(0, |bits, fault| bits | fault.bit())
}

/// What the environment asks for. Read once.
fn process() -> u64 {
    static FAULTS: OnceLock<u64> = OnceLock::new();
    *FAULTS.get_or_init(|| {
        let Ok(text) = std::env::var(VARIABLE) else { return 0 };
        let faults: Vec<Fault> = text
            .split(',')
            .filter(|name| !name.is_empty())
            .map(|name| name.parse().unwrap_or_else(|why| panic!("{VARIABLE}: {why}")))
            .collect();
        for fault in &faults {
            tracing::error!(%fault, "broken on purpose: this node is for tests only");
        }
        bits(&faults)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_broken_by_itself_and_mended_again() {
        on_this_thread(&[Fault::SkipLease, Fault::StaleReads]);
        let broken: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| fault.is_on()).collect();
        assert_eq!(broken, [Fault::SkipLease, Fault::StaleReads]);
        std::thread::spawn(|| assert!(!Fault::SkipLease.is_on())).join().unwrap();
        on_this_thread(&[]);
        assert!(!Fault::SkipLease.is_on());
    }

    #[test]
    fn names_are_read_back() {
        for fault in Fault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
        }
        assert!("skip-everything".parse::<Fault>().unwrap_err().contains("skip-fsync"));
    }
}
