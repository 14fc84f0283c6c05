//! Divides a node's shared resources among tenants, so that no caller can exhaust one.
//!
//! [`Budgets`] lists the resources. Each has one [`Budget`], which issues a [`Permit`] for an amount
//! of the resource. `ledger` has the rule that decides who gets one, and in which order.

mod ledger;
mod resources;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_core::{AccessScope, NamespaceId, Owner};
use tokio::sync::oneshot;

pub use self::ledger::TenantUsage;
use self::ledger::{Grant, Ledger, PROTECTED_DIVISOR, Ticket};
pub use self::resources::{Budgets, Resource};

/// The first level by which a budget is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tenant {
    /// Administrators of all namespaces, whichever namespace they are working in.
    Administrators,
    Namespace(NamespaceId),
    /// All callers that have not authenticated.
    Anonymous,
}

/// Whom a budget charges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder {
    pub tenant: Tenant,
    /// The second level by which a budget is divided, usually a client number.
    pub client: u64,
}

impl Holder {
    /// A caller without credentials. Each [`source_network`] counts as one client.
    pub fn anonymous(address: IpAddr) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self { tenant: Tenant::Anonymous, client: HASHER.hash_one(source_network(address)) }
    }
}

/// The key for per-address limits: an IPv4 address, or the /64 of an IPv6 address.
pub fn source_network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => {
            let [a, b, c, d, ..] = ip.segments();
            IpAddr::from([a, b, c, d, 0, 0, 0, 0])
        }
        v4 => v4,
    }
}

impl From<Owner> for Holder {
    fn from(owner: Owner) -> Self {
        Self { tenant: Tenant::Namespace(owner.namespace), client: owner.client.0 }
    }
}

/// Work for a whole namespace counts as one more client of that namespace.
impl From<NamespaceId> for Holder {
    fn from(namespace: NamespaceId) -> Self {
        Owner::whole_namespace(namespace).into()
    }
}

impl From<AccessScope> for Holder {
    fn from(access_scope: AccessScope) -> Self {
        match access_scope {
            AccessScope::Own(owner) => owner.into(),
            AccessScope::Namespace(namespace) => namespace.into(),
        }
    }
}

/// The holder's share of a resource is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the caller's share of this node's '{resource}' budget is in use")]
pub struct Exhausted {
    pub resource: &'static str,
}

type OnGrant = Box<dyn FnOnce(Permit) + Send>;

/// One shared resource. Cheap to clone.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    resource: &'static Resource,
    state: Mutex<State>,
}

struct State {
    ledger: Ledger<OnGrant>,
    /// Waiters that have been granted their amount, but not notified yet.
    granted: VecDeque<Grant<OnGrant>>,
    /// A thread is notifying `granted`, and will check it again before it stops. Waiters are thus
    /// notified in order, and one that drops its permit at once causes no recursion.
    is_notifying: bool,
}

impl Budget {
    fn new(resource: &'static Resource, capacity: usize) -> Self {
        let ledger = Ledger::new(capacity, resource.is_bytes(), resource.size.spare);
        let state = State { ledger, granted: VecDeque::new(), is_notifying: false };
        Self(Arc::new(Shared { resource, state: Mutex::new(state) }))
    }

    pub fn resource(&self) -> &'static Resource {
        self.0.resource
    }

    pub fn capacity(&self) -> usize {
        self.0.state.lock().ledger.capacity()
    }

    /// Replaces the capacity, for a resource that is also limited by cores or file descriptors.
    pub fn set_capacity(&self, capacity: usize) {
        let mut state = self.0.state.lock();
        state.ledger.set_capacity(capacity);
        self.grant_waiting(state);
    }

    /// Limits `amount` to the eighth of the capacity that is kept for small holders. A larger
    /// amount could wait for as long as another tenant keeps using the rest.
    pub fn at_most_unlent(&self, amount: usize) -> usize {
        amount.min(self.capacity().div_ceil(PROTECTED_DIVISOR))
    }

    /// How much more `holder` could acquire now.
    pub fn available(&self, holder: Holder) -> usize {
        self.0.state.lock().ledger.available(holder)
    }

    /// Has an entry for each tenant that has ever used the resource.
    pub fn usage(&self) -> Vec<(Tenant, TenantUsage)> {
        self.0.state.lock().ledger.usage()
    }

    /// The client that holds the most within the tenant that holds the most. For a resource that
    /// can be taken back, this is whom to take it from.
    pub fn largest_holder(&self) -> Option<Holder> {
        self.0.state.lock().ledger.largest_holder()
    }

    /// Fails instead of waiting. A failure counts as a rejection.
    pub fn try_acquire(&self, holder: Holder, amount: usize) -> Result<Permit, Exhausted> {
        let taken = self.0.state.lock().ledger.try_take(holder, amount);
        taken.map(|amount| self.permit(holder, amount)).ok_or_else(|| self.reject(holder))
    }

    /// Waits as long as necessary. Cancel safe.
    pub async fn acquire(&self, holder: Holder, amount: usize) -> Permit {
        let mut receiver = None;
        let queued = self.take_or_queue(holder, amount, || {
            let (sender, granted) = oneshot::channel();
            receiver = Some(granted);
            // If the waiter is gone, this drops the permit.
            Box::new(move |permit| drop(sender.send(permit)))
        });
        let _place = match queued {
            Ok(permit) => return permit,
            Err(ticket) => QueuePlace { budget: self, holder, ticket },
        };
        let receiver = receiver.expect("the waiter was queued");
        receiver.await.expect("only its own place removes a waiter")
    }

    /// Waits up to `time_limit`. A timeout counts as a rejection.
    pub async fn acquire_within(
        &self,
        holder: Holder,
        amount: usize,
        time_limit: Duration,
    ) -> Result<Permit, Exhausted> {
        let acquired = tokio::time::timeout(time_limit, self.acquire(holder, amount)).await;
        acquired.map_err(|_| self.reject(holder))
    }

    /// For waiters that are too many to each have a future. Returns the permit if it is available
    /// now. Otherwise `on_grant` gets it later, on a thread that releases another permit, and
    /// without any lock of the budget.
    pub fn acquire_or_notify(
        &self,
        holder: Holder,
        amount: usize,
        on_grant: impl FnOnce(Permit) + Send + 'static,
    ) -> Option<Permit> {
        self.take_or_queue(holder, amount, || Box::new(on_grant)).ok()
    }

    /// Charges memory that is already in use, even beyond the holder's share. The holder then gets
    /// nothing until it is within its share again. The caller must bound what it charges this way.
    pub fn charge(&self, holder: Holder, amount: usize) -> Permit {
        self.0.state.lock().ledger.add(holder, amount);
        self.permit(holder, amount)
    }

    /// Counts a wait in the caller's own queue, because too little is [`Self::available`]. Repeat
    /// it every second while the wait lasts, so that a long one raises the alarm.
    pub fn count_wait(&self, tenant: Tenant) {
        self.0.state.lock().ledger.count_wait(tenant);
    }

    fn take_or_queue(
        &self,
        holder: Holder,
        amount: usize,
        on_grant: impl FnOnce() -> OnGrant,
    ) -> Result<Permit, Ticket> {
        let ledger = &mut self.0.state.lock().ledger;
        match ledger.try_take(holder, amount) {
            Some(amount) => Ok(self.permit(holder, amount)),
            None => Err(ledger.enqueue(holder, amount, on_grant())),
        }
    }

    fn permit(&self, holder: Holder, amount: usize) -> Permit {
        Permit { budget: self.clone(), holder, amount }
    }

    /// Counts a rejection. For a caller that detects overload of the resource by other means.
    pub fn reject(&self, holder: Holder) -> Exhausted {
        self.0.state.lock().ledger.count_rejection(holder.tenant);
        Exhausted { resource: self.0.resource.name }
    }

    /// Grants every waiter that now fits, and notifies those waiters.
    fn grant_waiting<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        while let Some(grant) = state.ledger.grant_next() {
            state.granted.push_back(grant);
        }
        if state.is_notifying {
            return;
        }
        state.is_notifying = true;
        while let Some(Grant { holder, amount, waiter }) = state.granted.pop_front() {
            drop(state);
            waiter(self.permit(holder, amount));
            state = self.0.state.lock();
        }
        state.is_notifying = false;
    }
}

/// Removes a waiter from the queue on drop, if it is still there.
struct QueuePlace<'a> {
    budget: &'a Budget,
    holder: Holder,
    ticket: Ticket,
}

impl Drop for QueuePlace<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.0.state.lock();
        if state.ledger.cancel(self.holder, self.ticket) {
            // The next waiter may need less.
            self.budget.grant_waiting(state);
        }
    }
}

/// An amount of a resource. Released on drop.
#[must_use]
pub struct Permit {
    budget: Budget,
    holder: Holder,
    amount: usize,
}

impl Permit {
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Takes over the amount of `other`, which must have the same budget and holder.
    pub fn merge(&mut self, mut other: Permit) {
        debug_assert!(Arc::ptr_eq(&self.budget.0, &other.budget.0) && self.holder == other.holder);
        self.amount += std::mem::take(&mut other.amount);
    }

    /// Moves up to `amount` into a new permit.
    pub fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        self.budget.permit(self.holder, amount)
    }

    /// Replaces an estimate with the actual amount. An increase works like [`Budget::charge`].
    pub fn resize(&mut self, amount: usize) {
        let mut state = self.budget.0.state.lock();
        match amount.checked_sub(self.amount) {
            Some(increase) => state.ledger.add(self.holder, increase),
            None => {
                state.ledger.release(self.holder, self.amount - amount);
                self.budget.grant_waiting(state);
            }
        }
        self.amount = amount;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.resize(0);
        }
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Permit for {} of {}", self.amount, self.budget.0.resource.name)
    }
}
