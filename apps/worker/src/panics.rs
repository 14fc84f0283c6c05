//! Turns the panic of a job into a failure with a stack trace.
//!
//! The stack is gone once a panic has been caught, so a panic hook captures it. The hook acts only
//! on the Tokio tasks of jobs, and then calls the previous hook.

use std::backtrace::Backtrace;
use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use futures::FutureExt;

use crate::job::{Failure, Outcome};

tokio::task_local! {
    /// The message, location and backtrace of the job's latest panic.
    static LAST_PANIC: Cell<Option<(String, Backtrace)>>;
}

fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let _ = LAST_PANIC
                .try_with(|last| last.set(Some((info.to_string(), Backtrace::force_capture()))));
            previous(info);
        }));
    });
}

/// Runs `work`, and returns a failure if it panics.
pub(crate) async fn catch(work: impl Future<Output = Outcome>) -> Outcome {
    install_hook();
    let guarded = async {
        AssertUnwindSafe(work).catch_unwind().await.map_err(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
            (format!("panicked: {text}"), LAST_PANIC.with(Cell::take))
        })
    };
    let (error, captured) = match LAST_PANIC.scope(Cell::new(None), guarded).await {
        Ok(outcome) => return outcome,
        Err(caught) => caught,
    };
    // Resolving symbols reads the executable, which would delay the heartbeats of other jobs.
    let stack = tokio::task::spawn_blocking(move || {
        captured.map(|(summary, backtrace)| format!("{summary}\n{backtrace}"))
    });
    Outcome::Failed(Failure {
        stack: stack.await.ok().flatten().unwrap_or_default(),
        ..Failure::new(error)
    })
}
