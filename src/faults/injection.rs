//! Fault activation, per thread or per process.

use std::cell::Cell;
use std::str::FromStr;
use std::sync::OnceLock;
use std::{env, fmt};

use crate::Fault;

/// Environment variable with a comma-separated list of fault names.
pub const FAULTS_VARIABLE: &str = "BOOMERANG_FAULTS";
/// Environment variable with the name of a background task that panics when it starts.
pub const PANIC_VARIABLE: &str = "BOOMERANG_PANIC";

static PANICKING_TASK: OnceLock<String> = OnceLock::new();
static PROCESS_FAULTS: OnceLock<u128> = OnceLock::new();
thread_local! {
    static THREAD_FAULTS: Cell<u128> = const { Cell::new(0) };
}

/// Applies both environment variables to the whole process. Call it once, before starting threads.
/// Fails on an unknown fault name.
pub fn activate_from_env() -> Result<(), String> {
    let mut bits = 0;
    for name in
        env::var(FAULTS_VARIABLE).unwrap_or_default().split(',').filter(|name| !name.is_empty())
    {
        let fault: Fault = name.parse().map_err(|error| format!("{FAULTS_VARIABLE}: {error}"))?;
        bits |= fault.bit();
        eprintln!("warning: injecting fault {fault}");
    }
    PROCESS_FAULTS.get_or_init(|| bits);
    if let Ok(task) = env::var(PANIC_VARIABLE) {
        PANICKING_TASK.get_or_init(|| task);
    }
    Ok(())
}

/// Replaces the set of faults active on the current thread.
pub fn on_this_thread(faults: &[Fault]) {
    THREAD_FAULTS.set(faults.iter().fold(0, |bits, fault| bits | fault.bit()));
}

/// Panics if [`activate_from_env`] found the name of the background task `task` in
/// [`PANIC_VARIABLE`].
pub fn panic_if_named(task: &str) {
    assert!(PANICKING_TASK.get().is_none_or(|name| name != task), "injected panic");
}

impl Fault {
    /// True if the fault is active on this thread or in the whole process.
    #[inline]
    pub fn is_on(self) -> bool {
        (THREAD_FAULTS.get() | PROCESS_FAULTS.get().copied().unwrap_or(0)) & self.bit() != 0
    }

    fn bit(self) -> u128 {
        const { assert!(Fault::ALL.len() <= 128) };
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

    fn from_str(name: &str) -> Result<Self, String> {
        let fault = Fault::ALL.into_iter().find(|fault| fault.name() == name);
        fault.ok_or_else(|| {
            format!("unknown fault '{name}'; use one of {}", Fault::ALL.map(Fault::name).join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_faults_are_isolated_and_can_be_cleared() {
        on_this_thread(&[Fault::SkipLease, Fault::StaleReads]);
        let active: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| fault.is_on()).collect();
        assert_eq!(active, [Fault::SkipLease, Fault::StaleReads]);
        std::thread::spawn(|| assert!(!Fault::SkipLease.is_on())).join().unwrap();
        on_this_thread(&[]);
        assert!(!Fault::SkipLease.is_on());
    }

    #[test]
    fn names_round_trip() {
        for fault in Fault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
        }
        assert!("skip-everything".parse::<Fault>().unwrap_err().contains("skip-fsync"));
    }
}
