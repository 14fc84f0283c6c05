//! Runs threads and Tokio tasks that a node cannot work without, and aborts the process if one
//! panics.
//!
//! Otherwise the node would keep running but, for example, never sync its Raft log or accept a peer
//! connection again. Like any crash, the abort loses nothing that was acknowledged.
//!
//! Code that has access to the Raft groups uses `Groups::panic_guarded` instead, which makes the
//! node exit with an error.

use std::panic::{AssertUnwindSafe, catch_unwind};

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Runs `work` on the current thread. `name` identifies it in the panic message.
pub fn run(name: &'static str, work: impl FnOnce()) {
    let guarded = || {
        boomerang_faults::panic_if_named(name);
        work();
    };
    catch_unwind(AssertUnwindSafe(guarded)).unwrap_or_else(|_| abort(name));
}

/// Spawns `work` on the current runtime. `name` identifies it in the panic message.
pub fn spawn(
    name: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let guarded = async move {
        boomerang_faults::panic_if_named(name);
        work.await;
    };
    tokio::spawn(
        AssertUnwindSafe(guarded)
            .catch_unwind()
            .map(move |result| result.unwrap_or_else(|_| abort(name)))
            .boxed(),
    )
}

/// Avoids `exit`, which would destroy RocksDB's statics while its threads are still running.
fn abort(name: &str) -> ! {
    boomerang_log::fatal("error", &format!("{name} has panicked; aborting"));
    std::process::abort()
}
