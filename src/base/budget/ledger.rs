//! The accounts and wait queues of one budget. This is a pure state machine.
//!
//! One rule ([`share`]) divides the capacity among tenants, and then each tenant's part among its
//! clients. A tenant therefore gains nothing by creating clients.
//!
//! - Seven eighths are lent to any holder, so that one tenant can use an idle node.
//! - The last eighth is for small holders: those that would hold at most half as much as remains
//!   free. Nothing that is lent can be taken back, so this is what a newcomer relies on.
//! - A holder that has nothing may take one amount of any size that fits.
//!
//! Released capacity goes to the waiting tenant that holds the least, and within it to the client
//! that holds the least. Busy holders thus converge on equal shares. Holders with equal amounts
//! take turns, and each client's waiters are served in arrival order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Holder, Tenant};

/// The capacity divided by this number is reserved for [`Tenant::Administrators`].
const RESERVE_DIVISOR: usize = 16;
/// [`Tenant::Anonymous`] may hold the capacity divided by this number, if the capacity is in bytes.
const ANONYMOUS_DIVISOR: usize = 16;
/// The capacity divided by this number is not lent.
pub(super) const PROTECTED_DIVISOR: usize = 8;

/// How much more a holder that has `held` may take, if `free` out of `capacity` is unused.
fn share(capacity: usize, free: usize, held: usize) -> usize {
    let lent = free.saturating_sub(capacity / PROTECTED_DIVISOR);
    // The largest amount for which `held + amount <= (free - amount) / 2`.
    let protected = free.saturating_sub(2 * held) / 3;
    lent.max(protected)
}

/// Identifies a waiter. Later waiters have higher tickets.
pub(super) type Ticket = u64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantUsage {
    pub held: usize,
    pub waiting: usize,
    /// How many acquisitions have had to wait since the node started.
    pub waits: u64,
    /// The part of `waits` that was in a caller's own queue, and so never counted as `waiting`.
    pub reported_waits: u64,
    /// How many acquisitions have failed since the node started.
    pub rejections: u64,
    /// The latest wait or rejection was due to what other tenants held, not to the tenant's use.
    pub is_crowded_out: bool,
}

pub(super) struct Grant<W> {
    pub holder: Holder,
    pub amount: usize,
    pub waiter: W,
}

pub(super) struct Ledger<W> {
    capacity: usize,
    is_bytes: bool,
    /// The amount that only a tenant that holds nothing may take.
    spare: usize,
    used: usize,
    /// Never shrinks, because the usage has counters. Only administrators can create namespaces.
    accounts: BTreeMap<Tenant, Account<W>>,
    /// The tenants that have waiters. Once [`Self::grant_next`] has returned `None`, no queue's
    /// first waiter fits.
    waiting: BTreeSet<Tenant>,
    /// Counts arrivals in the queues and grants from them.
    sequence: u64,
}

struct Account<W> {
    usage: TenantUsage,
    /// The sequence number of the last grant from a queue.
    turn: u64,
    /// Has no zeros.
    held_by_client: BTreeMap<u64, usize>,
    /// Has no empty queues.
    queues: BTreeMap<u64, Queue<W>>,
}

struct Queue<W> {
    /// The sequence number of the queue's last grant, or else of its first arrival.
    turn: u64,
    /// Each with its ticket and the amount that it wants.
    waiters: VecDeque<(Ticket, usize, W)>,
}

/// What a tenant may take, whichever of its clients asks.
#[derive(Clone, Copy)]
struct TenantLimits {
    held: usize,
    /// How much more the tenant may take under the usual rule.
    share: usize,
    /// How much it may take at once if it holds nothing.
    free: usize,
}

impl TenantLimits {
    /// The largest amount that a client that has `client_held` may take.
    fn for_client(self, client_held: usize) -> usize {
        match (self.held, client_held) {
            (0, _) => self.free,
            (_, 0) => self.share,
            // Apply the same rule again, with the tenant's part as the capacity.
            _ => share(self.held + self.share, self.share, client_held),
        }
    }
}

impl<W> Account<W> {
    fn new() -> Self {
        Self {
            usage: TenantUsage::default(),
            turn: 0,
            held_by_client: BTreeMap::new(),
            queues: BTreeMap::new(),
        }
    }

    fn held_by(&self, client: u64) -> usize {
        self.held_by_client.get(&client).copied().unwrap_or(0)
    }

    /// The client to serve next, among those whose first waiter fits.
    fn next_client(&self, limits: TenantLimits) -> Option<u64> {
        let fitting = self.queues.iter().filter_map(|(&client, queue)| {
            let held = self.held_by(client);
            let &(_, amount, _) = queue.waiters.front()?;
            (amount <= limits.for_client(held)).then_some((held, queue.turn, client))
        });
        fitting.min().map(|(_, _, client)| client)
    }
}

impl<W> Ledger<W> {
    pub fn new(capacity: usize, is_bytes: bool, spare: usize) -> Self {
        Self {
            capacity,
            is_bytes,
            spare,
            used: 0,
            accounts: BTreeMap::new(),
            waiting: BTreeSet::new(),
            sequence: 0,
        }
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
    }

    pub fn usage(&self) -> Vec<(Tenant, TenantUsage)> {
        self.accounts.iter().map(|(tenant, account)| (*tenant, account.usage)).collect()
    }

    pub fn largest_holder(&self) -> Option<Holder> {
        let (&tenant, account) = self.accounts.iter().max_by_key(|(_, it)| it.usage.held)?;
        let (&client, _) = account.held_by_client.iter().max_by_key(|(_, held)| **held)?;
        Some(Holder { tenant, client })
    }

    pub fn count_wait(&mut self, tenant: Tenant) {
        let usage = &mut self.account(tenant).usage;
        usage.waits += 1;
        usage.reported_waits += 1;
        self.record_cause(tenant);
    }

    pub fn count_rejection(&mut self, tenant: Tenant) {
        self.account(tenant).usage.rejections += 1;
        self.record_cause(tenant);
    }

    fn record_cause(&mut self, tenant: Tenant) {
        let held = self.held_by(tenant);
        let held_by_others = self.used - held;
        let is_crowded_out = held < held_by_others && 2 * held < self.capacity_for(tenant);
        self.account(tenant).usage.is_crowded_out = is_crowded_out;
    }

    fn account(&mut self, tenant: Tenant) -> &mut Account<W> {
        self.accounts.entry(tenant).or_insert_with(Account::new)
    }

    fn held_by(&self, tenant: Tenant) -> usize {
        self.accounts.get(&tenant).map_or(0, |account| account.usage.held)
    }

    /// The part of the capacity that is open to a tenant.
    fn capacity_for(&self, tenant: Tenant) -> usize {
        match tenant {
            Tenant::Administrators => self.capacity,
            Tenant::Anonymous if self.is_bytes => self.capacity / ANONYMOUS_DIVISOR,
            _ => self.capacity - self.capacity / RESERVE_DIVISOR,
        }
    }

    fn limits(&self, tenant: Tenant) -> TenantLimits {
        let held = self.held_by(tenant);
        let mut free = self.capacity.saturating_sub(self.used);
        if tenant != Tenant::Administrators {
            let reserve = self.capacity / RESERVE_DIVISOR;
            let unused_reserve = reserve.saturating_sub(self.held_by(Tenant::Administrators));
            free = free.saturating_sub(unused_reserve);
        }
        let unused = self.capacity_for(tenant).saturating_sub(held);
        let share =
            share(self.capacity, free, held).min(free.saturating_sub(self.spare)).min(unused);
        TenantLimits { held, share, free: free.min(unused) }
    }

    /// An amount that could never be granted counts as the most that is lent to the tenant.
    fn clamp(&self, tenant: Tenant, amount: usize) -> usize {
        let capacity = self.capacity_for(tenant);
        amount.min(capacity - capacity / PROTECTED_DIVISOR)
    }

    /// Zero if the holder has waiters, which come first.
    pub fn available(&self, holder: Holder) -> usize {
        let client_held = match self.accounts.get(&holder.tenant) {
            Some(account) if account.queues.contains_key(&holder.client) => return 0,
            Some(account) => account.held_by(holder.client),
            None => 0,
        };
        self.limits(holder.tenant).for_client(client_held)
    }

    /// Returns the amount that was charged.
    pub fn try_take(&mut self, holder: Holder, amount: usize) -> Option<usize> {
        let amount = self.clamp(holder.tenant, amount);
        if amount > self.available(holder) {
            return None;
        }
        self.add(holder, amount);
        Some(amount)
    }

    pub fn add(&mut self, holder: Holder, amount: usize) {
        if amount == 0 {
            return;
        }
        self.used += amount;
        let account = self.account(holder.tenant);
        account.usage.held += amount;
        *account.held_by_client.entry(holder.client).or_default() += amount;
    }

    pub fn release(&mut self, holder: Holder, amount: usize) {
        self.used -= amount;
        let account = self.account(holder.tenant);
        account.usage.held -= amount;
        let held = account.held_by_client.get_mut(&holder.client).expect("the holder was charged");
        *held -= amount;
        if *held == 0 {
            account.held_by_client.remove(&holder.client);
        }
    }

    pub fn enqueue(&mut self, holder: Holder, amount: usize, waiter: W) -> Ticket {
        let amount = self.clamp(holder.tenant, amount);
        self.sequence += 1;
        let ticket = self.sequence;
        self.waiting.insert(holder.tenant);
        self.record_cause(holder.tenant);
        let account = self.account(holder.tenant);
        account.usage.waiting += 1;
        account.usage.waits += 1;
        let new_queue = || Queue { turn: ticket, waiters: VecDeque::new() };
        let queue = account.queues.entry(holder.client).or_insert_with(new_queue);
        queue.waiters.push_back((ticket, amount, waiter));
        ticket
    }

    /// Returns false if the waiter has already been granted its amount.
    pub fn cancel(&mut self, holder: Holder, ticket: Ticket) -> bool {
        let Some(queue) = self.account(holder.tenant).queues.get(&holder.client) else {
            return false;
        };
        let found = queue.waiters.binary_search_by_key(&ticket, |(ticket, ..)| *ticket);
        found.map(|index| self.dequeue(holder, index)).is_ok()
    }

    /// Charges the next waiter that fits, and removes it from its queue.
    pub fn grant_next(&mut self) -> Option<Grant<W>> {
        let fitting = self.waiting.iter().filter_map(|&tenant| {
            let account = &self.accounts[&tenant];
            let client = account.next_client(self.limits(tenant))?;
            let order = (tenant != Tenant::Administrators, account.usage.held, account.turn);
            Some((order, Holder { tenant, client }))
        });
        let (_, holder) = fitting.min()?;
        let grant = self.dequeue(holder, 0);
        self.add(holder, grant.amount);
        self.sequence += 1;
        let turn = self.sequence;
        let account = self.account(holder.tenant);
        account.turn = turn;
        if let Some(queue) = account.queues.get_mut(&holder.client) {
            queue.turn = turn;
        }
        Some(grant)
    }

    fn dequeue(&mut self, holder: Holder, index: usize) -> Grant<W> {
        let account = self.account(holder.tenant);
        let queue = account.queues.get_mut(&holder.client).expect("the holder has waiters");
        let (_, amount, waiter) = queue.waiters.remove(index).expect("the index is in the queue");
        account.usage.waiting -= 1;
        if queue.waiters.is_empty() {
            account.queues.remove(&holder.client);
        }
        if account.queues.is_empty() {
            self.waiting.remove(&holder.tenant);
        }
        Grant { holder, amount, waiter }
    }
}
