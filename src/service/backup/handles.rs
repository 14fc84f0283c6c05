//! Values that outlive a request, and are dropped if their user stops renewing them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use boomerang_core::locks::Mutex;
use tokio::time::{Instant, sleep_until};

/// Each handle's value and expiry time.
type Entries<T> = Mutex<BTreeMap<u64, (Arc<T>, Instant)>>;

pub(super) struct Handles<T>(Arc<Entries<T>>);

impl<T: Send + Sync + 'static> Handles<T> {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(BTreeMap::new())))
    }

    /// Stores `value` for `ttl`, or until the current runtime shuts down. A handle must not be
    /// reused.
    pub fn insert(&self, handle: u64, value: T, ttl: Duration) {
        self.0.lock().insert(handle, (Arc::new(value), Instant::now() + ttl));
        let entry = RemoveOnDrop { entries: Arc::downgrade(&self.0), handle };
        tokio::spawn(async move {
            while let Some(expires_at) = entry.expires_at() {
                if expires_at <= Instant::now() {
                    tracing::info!("abandoned backup snapshot released");
                    return;
                }
                sleep_until(expires_at).await;
            }
        });
    }

    /// Returns the value, and keeps it for at least another `ttl`.
    pub fn renew(&self, handle: u64, ttl: Duration) -> Option<Arc<T>> {
        let mut entries = self.0.lock();
        let (value, expires_at) = entries.get_mut(&handle)?;
        *expires_at = (Instant::now() + ttl).max(*expires_at);
        Some(value.clone())
    }

    pub fn remove(&self, handle: u64) {
        remove(&self.0, handle);
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }
}

fn remove<T>(entries: &Entries<T>, handle: u64) {
    let removed = entries.lock_ignoring_poison().remove(&handle);
    // Drop the value only after the lock is released.
    drop(removed);
}

struct RemoveOnDrop<T> {
    entries: Weak<Entries<T>>,
    handle: u64,
}

impl<T> RemoveOnDrop<T> {
    /// `None` if the entry has been removed.
    fn expires_at(&self) -> Option<Instant> {
        let entries = self.entries.upgrade()?;
        let entries = entries.lock();
        entries.get(&self.handle).map(|(_, expires_at)| *expires_at)
    }
}

impl<T> Drop for RemoveOnDrop<T> {
    fn drop(&mut self) {
        if let Some(entries) = self.entries.upgrade() {
            remove(&entries, self.handle);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_shutdown_drops_values() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let handles = Handles::new();
        let value = Arc::new(());
        runtime.block_on(async { handles.insert(1, value.clone(), Duration::from_secs(600)) });
        assert_eq!(Arc::strong_count(&value), 2);
        drop(runtime);
        assert_eq!(Arc::strong_count(&value), 1);
    }
}
