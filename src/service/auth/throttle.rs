//! Rate limits for system shard writes that are retained for a long time, such as those with an
//! audit entry, and that no quota covers. The system shard's leader keeps their state in memory.

use std::time::Duration;

use boomerang_base::budget::Tenant;
use boomerang_base::rate_limit::{KeyedLimiter, Rate};
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientNumber, InstantMs};

use super::caller::Caller;
use crate::problem::Problem;

/// The burst is large enough to store a namespace's maximum number of workflows at once.
const CLIENT_WRITES: Rate = Rate::new(1_000, Duration::from_secs(1));
/// More than one client can use up.
const NAMESPACE_WRITES: Rate = Rate::new(5_000, Duration::from_millis(500));

/// The recent writes of each namespace and each of its clients, by kind.
#[derive(Default)]
pub struct Throttle(Mutex<KeyedLimiter<(Tenant, Option<ClientNumber>, &'static str)>>);

impl Throttle {
    /// Counts one write, or fails with the time to wait. `kind` is a plural noun for the error
    /// message.
    pub(crate) fn admit(
        &self,
        caller: &Caller,
        kind: &'static str,
        now_ms: InstantMs,
    ) -> Result<(), Problem> {
        let tenant = caller.holder().tenant;
        self.take(tenant, Some(caller.owner.client), kind, now_ms)?;
        self.take(tenant, None, kind, now_ms)
    }

    /// Like [`Self::admit`], for a change that only administrators can make. It has no limit per
    /// client, and none for an administrator of all namespaces.
    pub(crate) fn admit_administrative(
        &self,
        caller: &Caller,
        now_ms: InstantMs,
    ) -> Result<(), Problem> {
        let Some(namespace) = caller.admin_namespace() else { return Ok(()) };
        self.take(Tenant::Namespace(namespace), None, "administrative changes", now_ms)
    }

    fn take(
        &self,
        tenant: Tenant,
        client: Option<ClientNumber>,
        kind: &'static str,
        now_ms: InstantMs,
    ) -> Result<(), Problem> {
        let (rate, subject) = match client {
            Some(_) => (CLIENT_WRITES, "by this client"),
            None => (NAMESPACE_WRITES, "in this namespace"),
        };
        let key = (tenant, client, kind);
        let mut recent = self.0.lock();
        if let Some(wait) = recent.wait(&key, rate, now_ms) {
            let text = format!("too many {kind} {subject}; nothing was stored");
            return Err(Problem::overloaded(text, wait));
        }
        recent.take(&key, rate, now_ms);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{Grants, NamespaceId, Owner, Role};

    use super::*;

    fn admin(namespace: u32, client: u64) -> Caller {
        let owner = Owner { client: ClientNumber(client), namespace: NamespaceId(namespace) };
        let grants = Grants::one(Role::Admin, owner.namespace);
        Caller::new("orders".parse().unwrap(), owner, &grants, [127, 0, 0, 1].into())
    }

    #[test]
    fn more_clients_do_not_raise_the_limit_of_a_namespace() {
        let throttle = Throttle::default();
        let callers = || (0..10_000).map(|number| admin(1, 1 + number % 100));
        let changes = callers().filter(|caller| throttle.admit(caller, "changes", 0).is_ok());
        assert_eq!(changes.count(), 5_000);
        let changes = callers().filter(|caller| throttle.admit_administrative(caller, 0).is_ok());
        assert_eq!(changes.count(), 5_000);
        throttle.admit(&admin(2, 1), "changes", 0).unwrap();
    }
}
