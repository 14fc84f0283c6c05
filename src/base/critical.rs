//! Threads and tasks that go on for as long as a node runs, in rooms that know nothing of its groups: a panic of one of them aborts the
//! process. Otherwise the node would live on and never sync its log again, or never hear another node. Nothing that was
//! acknowledged is lost by that, as by any crash.
//!
//! Whoever has the groups at hand uses `Groups::alarmed`, by which the node ends with an error.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::FutureExt;
use tokio::task::JoinHandle;

/// The work of a thread.
pub fn run(who: &'static str, work: impl FnOnce()) {
    let watched = || {
        boomerang_faults::panic_if_named(who);
        work();
    };
    catch_unwind(AssertUnwindSafe(watched)).unwrap_or_else(|_| abort(who));
}

/// Starts a task on the runtime that this is called on.
pub fn spawn(who: &'static str, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let watched = async move {
        boomerang_faults::panic_if_named(who);
        work.await;
    };
    tokio::spawn(AssertUnwindSafe(watched).catch_unwind().map(move |ended| ended.unwrap_or_else(|_| abort(who))))
}

/// Not `exit`, which would take down the statics of RocksDB under its running threads.
fn abort(who: &str) -> ! {
    // Whatever the log is set to leave out; `eprintln` would panic where nobody reads it.
    let _ = writeln!(std::io::stderr(), "error: {who} has panicked; the node cannot go on");
    std::process::abort()
}
