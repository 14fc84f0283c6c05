//! Errors that stop the node.
//!
//! A storage error is fatal: [`Groups::failed`] resolves, and the process exits instead of serving
//! requests. A panic in a long-lived background task is also fatal (see [`PanicGuard`]). Nothing
//! else would do that task's work, and the panic may have left shared state inconsistent.

use std::fmt::Display;
use std::sync::{Arc, Weak};

use boomerang_base::opaque::Opaque;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{Groups, GroupsInner};

impl GroupsInner {
    pub(super) fn fail(&self, reason: &str) {
        tracing::error!(reason, "fatal error, stopping the node");
        self.failed.send_replace(Some(reason.to_owned()));
    }
}

impl Groups {
    /// Reports a fatal error, which resolves [`Groups::failed`].
    pub fn fail(&self, reason: &dyn Display) {
        self.inner.fail(&reason.to_string());
    }

    /// Resolves with the reason once the node has hit a fatal error.
    pub async fn failed(&self) -> String {
        let mut failed = self.inner.failed.subscribe();
        let reason = failed.wait_for(Option::is_some).await.expect("self owns the sender");
        reason.clone().expect("waited until the reason was set")
    }

    /// Returns a guard that stops the node if the task or thread holding it panics.
    pub fn panic_guard(&self, name: &'static str) -> PanicGuard {
        let guard = PanicGuard { groups: Arc::downgrade(&self.inner), name };
        boomerang_faults::panic_if_named(name);
        guard
    }

    /// Wraps long-lived `work` in a [`PanicGuard`], so that a panic stops the node instead of
    /// silently ending the work.
    pub fn panic_guarded(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let guard = PanicGuard { groups: Arc::downgrade(&self.inner), name };
        let guarded = async move {
            let _guard = guard;
            boomerang_faults::panic_if_named(name);
            work.await;
        };
        guarded.boxed()
    }
}

/// Stops the node if dropped during a panic. Held by background tasks and threads that nothing
/// joins, whose panics would otherwise go unnoticed.
pub struct PanicGuard {
    /// Weak, so that the guard does not keep the groups alive.
    groups: Weak<Opaque<GroupsInner>>,
    /// Identifies the task in the failure reason. The panic message is logged separately.
    name: &'static str,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(groups) = self.groups.upgrade()
        {
            groups.fail(&format!("{} has panicked", self.name));
        }
    }
}
