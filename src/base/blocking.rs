//! Runs blocking work without stalling the async runtime.
//!
//! A node uses a multi-threaded runtime, where a disk read must not delay other Tokio tasks. Tests
//! and simulations use a current-thread runtime; there the work runs inline, which keeps the order
//! of execution deterministic.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

pub fn is_single_threaded() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `work` on the blocking pool, or inline on a current-thread runtime. An error means that
/// `work` has panicked.
pub async fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_single_threaded() {
        return Ok(work());
    }
    spawn_erased(erase(work)).await.map(restore)
}

async fn spawn_erased(work: ErasedWork) -> Result<Box<dyn Any + Send>, JoinError> {
    match tokio::task::spawn_blocking(work).await {
        // The runtime is shutting down. It rejects blocking work before it drops the calling task.
        Err(error) if error.is_cancelled() => std::future::pending().await,
        result => result,
    }
}

/// A closure with any result. Tokio compiles its task code, about 50 functions, for each type that
/// is spawned, so generic code spawns this one type.
pub type ErasedWork = Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>;

pub fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ErasedWork {
    Box::new(|| Box::new(work()))
}

/// Converts the result of an [`ErasedWork`] back. Panics if the closure did not return a `T`.
pub fn restore<T: 'static>(result: Box<dyn Any + Send>) -> T {
    *result.downcast().expect("the result has the closure's return type")
}

/// Runs `work` on this thread, after moving the thread's other Tokio tasks to another worker
/// thread.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_single_threaded() {
        return work();
    }
    tokio::task::block_in_place(work)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn panic_is_an_error_but_runtime_shutdown_is_not() {
        let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let panicked: Result<(), JoinError> = runtime.block_on(spawn(|| panic!("expected")));
        assert!(panicked.unwrap_err().is_panic());
        let handle = runtime.handle().clone();
        drop(runtime);
        let _entered = handle.enter();
        let result = spawn(|| ()).now_or_never();
        assert!(result.is_none(), "the caller should wait until it is dropped, but got {result:?}");
    }
}
