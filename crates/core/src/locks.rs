//! Wrappers around the standard library's locks, used by all crates.
//!
//! They panic if the lock is poisoned, because the protected data may be inconsistent. The panic
//! propagates to the code that supervises the thread or Tokio task, so call sites need no poison
//! handling.
//!
//! Builds with debug assertions also track the lock order. They panic ("found cycle") if two locks
//! are acquired in both orders, or if a lock is acquired recursively. A test therefore detects a
//! potential deadlock even if the threads never contend.
//!
//! ```
//! use boomerang_core::locks::Mutex;
//!
//! let numbers = Mutex::new(vec![1, 2]);
//! numbers.lock().push(3);
//! assert_eq!(numbers.into_inner(), [1, 2, 3]);
//! ```

use std::sync::{PoisonError, TryLockError};
use std::time::Duration;

pub use tracing_mutex::stdsync::MutexGuard;
use tracing_mutex::stdsync::{self as sync, RwLockReadGuard, RwLockWriteGuard};

const POISONED: &str =
    "lock poisoned: a thread panicked while holding it, so the data may be inconsistent";

/// A [`sync::Mutex`] that panics if poisoned.
#[derive(Debug, Default)]
pub struct Mutex<T: ?Sized>(sync::Mutex<T>);

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    /// Consumes the mutex and returns its data.
    ///
    /// # Panics
    /// If the mutex is poisoned.
    #[track_caller]
    pub fn into_inner(self) -> T {
        self.0.into_inner().expect(POISONED)
    }
}

impl<T: ?Sized> Mutex<T> {
    /// Blocks until the lock is acquired.
    ///
    /// # Panics
    /// If the mutex is poisoned.
    #[track_caller]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().expect(POISONED)
    }

    /// Acquires the lock even if it is poisoned. Use it only for operations that are safe on
    /// inconsistent data, such as shutdown.
    pub fn lock_ignoring_poison(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires the lock without blocking. Returns `None` if it is already held.
    ///
    /// # Panics
    /// If the mutex is poisoned.
    #[track_caller]
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::WouldBlock) => None,
            Err(TryLockError::Poisoned(_)) => panic!("{POISONED}"),
        }
    }
}

/// A [`sync::Condvar`] that panics if the mutex is poisoned.
#[derive(Debug, Default)]
pub struct Condvar(sync::Condvar);

impl Condvar {
    /// Creates a condition variable with no waiters.
    pub const fn new() -> Self {
        Self(sync::Condvar::new())
    }

    /// Releases the lock, waits for a notification and reacquires the lock. May wake spuriously.
    ///
    /// # Panics
    /// If the mutex was poisoned during the wait.
    #[track_caller]
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        self.0.wait(guard).expect(POISONED)
    }

    /// Like [`Self::wait`], but stops waiting after `timeout`.
    ///
    /// # Panics
    /// If the mutex was poisoned during the wait.
    #[track_caller]
    pub fn wait_timeout<'a, T>(
        &self,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> MutexGuard<'a, T> {
        self.0.wait_timeout(guard, timeout).expect(POISONED).0
    }

    /// Wakes one waiting thread.
    pub fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        self.0.notify_all();
    }
}

/// A [`sync::RwLock`] that panics if poisoned.
#[derive(Debug, Default)]
pub struct RwLock<T: ?Sized>(sync::RwLock<T>);

impl<T> RwLock<T> {
    /// Creates an unlocked lock.
    pub const fn new(value: T) -> Self {
        Self(sync::RwLock::new(value))
    }
}

impl<T: ?Sized> RwLock<T> {
    /// Blocks until shared access is acquired.
    ///
    /// # Panics
    /// If a writer panicked while holding the lock.
    #[track_caller]
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().expect(POISONED)
    }

    /// Blocks until exclusive access is acquired.
    ///
    /// # Panics
    /// If a writer panicked while holding the lock.
    #[track_caller]
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().expect(POISONED)
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    #[test]
    fn poisoned_lock_panics() {
        let panics = |action: &dyn Fn()| catch_unwind(AssertUnwindSafe(action)).is_err();
        let mutex = Mutex::new(1);
        assert!(!panics(&|| *mutex.lock() += 1));
        assert!(panics(&|| {
            let _held = mutex.lock();
            panic!("on purpose");
        }));
        assert!(panics(&|| drop(mutex.lock())) && panics(&|| drop(mutex.try_lock())));
        assert_eq!(*mutex.lock_ignoring_poison(), 2);
        let rw_lock = RwLock::new(1);
        assert!(panics(&|| {
            let _held = rw_lock.write();
            panic!("on purpose");
        }));
        assert!(panics(&|| drop(rw_lock.read())) && panics(&|| drop(rw_lock.write())));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic = "cycle"]
    fn lock_order_inversion_is_detected_on_one_thread() {
        let first = Mutex::new(());
        let second = RwLock::new(());
        drop((first.lock(), second.read()));
        drop((second.write(), first.lock()));
    }

    #[test]
    fn try_lock_returns_none_while_held() {
        let mutex = Mutex::new(1);
        let guard = mutex.lock();
        assert!(std::thread::scope(|scope| scope
            .spawn(|| mutex.try_lock().is_none())
            .join()
            .unwrap()));
        drop(guard);
        assert_eq!(mutex.try_lock().as_deref(), Some(&1));
    }
}
