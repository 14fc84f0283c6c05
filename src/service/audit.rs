//! What this node sees at its listeners and the cluster is to remember: API keys that are used, logins that are refused, and
//! what administrators have done that group 0 has no part in.
//!
//! It is gathered in memory and told once a minute, so that a flood of logins writes little: those of one address within a
//! minute are one entry, and of many addresses only some are named. Who leads group 0 stores it, and forgets entries of the
//! audit log that are too old, and refused logins that are too many: strangers do not push out what administrators have done.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_dispatch::propose::{Ask, Refused};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{AccessMetaRow, AuditRow};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{Request, Seen};
use boomerang_store::Store;
use boomerang_task::locks::Mutex;
use boomerang_task::{ClientId, ClientNumber, GroupId, InstantMs};

use crate::auth::caller::Caller;
use crate::auth::source_network;
use crate::node::Node;
use crate::routing::forward;

const TOLD_EVERY: Duration = Duration::from_secs(60);
/// Addresses of refused logins that are named, for each time it is told.
const ADDRESSES_MAX: usize = 100;
/// API keys whose use is told at a time; the others are told when they are used again.
const KEYS_MAX: usize = 10_000;
/// Entries that wait for a leader to store them.
const ENTRIES_MAX: usize = 1_000;
/// Entries of the audit log that are looked at to find those that are too old.
const LOOKED_AT_MAX: usize = 10_000;

/// Buffers audit entries and reports them to the leader of group 0.
pub(crate) struct AuditService {
    pub node: Arc<Node>,
    pub buffer: AuditBuffer,
}

/// How long the audit log is kept, and how many refused logins of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditLimits {
    pub kept_ms: u64,
    pub refused_max: u64,
}

impl Default for AuditLimits {
    fn default() -> Self {
        Self { kept_ms: 365 * 24 * 3_600_000, refused_max: 100_000 }
    }
}

/// What was seen and is not told yet.
#[derive(Default)]
pub struct AuditBuffer {
    gathered: Mutex<Gathered>,
}

#[derive(Default)]
struct Gathered {
    keys: HashMap<String, InstantMs>,
    refused: HashMap<IpAddr, Logins>,
    /// Of addresses that are not named.
    others: Logins,
    entries: Vec<AuditRow>,
}

/// Those that were refused.
#[derive(Debug, Clone, Default)]
struct Logins {
    count: u64,
    last_ms: InstantMs,
    /// Who the last one claimed to be; empty when that is no name.
    client: String,
}

impl Logins {
    fn note(&mut self, client: &str, now_ms: InstantMs) {
        self.count += 1;
        self.last_ms = now_ms;
        // Strangers write this, and administrators read it.
        self.client = client.parse::<ClientId>().map(|client| client.to_string()).unwrap_or_default();
    }

    fn entry(self, address: Option<IpAddr>) -> AuditRow {
        let note = match address {
            Some(_) => String::new(),
            None => format!("from other addresses than the {ADDRESSES_MAX} that are named"),
        };
        AuditRow {
            at_ms: self.last_ms,
            client: self.client,
            client_number: ClientNumber::default(),
            address,
            namespace: None,
            action: AuditRow::LOGIN_REFUSED.into(),
            subject: String::new(),
            note,
            count: self.count,
        }
    }
}

/// What somebody has done, for the audit log. What an administrator of all namespaces does is for others like it: it may
/// concern any of them.
pub fn done_by(caller: &Caller, action: &str, subject: impl ToString, note: impl ToString) -> AuditRow {
    AuditRow {
        client: caller.client.to_string(),
        client_number: caller.owner.client,
        address: Some(caller.address),
        namespace: caller.administers_within(),
        ..done_by_node(action, subject, note)
    }
}

/// What the node has done by itself.
pub fn done_by_node(action: &str, subject: impl ToString, note: impl ToString) -> AuditRow {
    AuditRow {
        // That of the log.
        at_ms: 0,
        client: String::new(),
        client_number: ClientNumber::default(),
        address: None,
        namespace: None,
        action: action.to_owned(),
        subject: subject.to_string(),
        note: note.to_string(),
        count: 1,
    }
}

impl AuditBuffer {
    pub fn key_used(&self, key_id: &str, now_ms: InstantMs) {
        let mut gathered = self.gathered.lock();
        if let Some(used_ms) = gathered.keys.get_mut(key_id) {
            *used_ms = now_ms;
        } else if gathered.keys.len() < KEYS_MAX {
            gathered.keys.insert(key_id.to_owned(), now_ms);
        }
    }

    /// A login that came with a wrong password, key or token, or after too many of them.
    pub fn login_refused(&self, from: IpAddr, client: &str, now_ms: InstantMs) {
        let mut gathered = self.gathered.lock();
        let from = source_network(from);
        let logins = if gathered.refused.contains_key(&from) || gathered.refused.len() < ADDRESSES_MAX {
            gathered.refused.entry(from).or_default()
        } else {
            &mut gathered.others
        };
        logins.note(client, now_ms);
    }

    /// For the audit log, at the next opportunity.
    fn put(&self, entry: AuditRow) {
        let mut gathered = self.gathered.lock();
        if gathered.entries.len() < ENTRIES_MAX {
            gathered.entries.push(entry);
        }
    }

    fn take(&self) -> Seen {
        let Gathered { keys, refused, others, mut entries } = std::mem::take(&mut *self.gathered.lock());
        let refused = refused.into_iter().map(|(address, logins)| logins.entry(Some(address)));
        entries.extend(refused.chain((others.count > 0).then(|| others.entry(None))));
        entries.sort_by_key(|entry| entry.at_ms);
        Seen { keys: keys.into_iter().collect(), entries, ..Seen::default() }
    }

    /// It was not stored; it is told again.
    fn take_back(&self, seen: Seen) {
        seen.keys.iter().for_each(|(key_id, used_ms)| self.key_used(key_id, *used_ms));
        seen.entries.into_iter().for_each(|entry| self.put(entry));
    }
}

/// Tells what was seen, as long as the node runs.
pub(crate) async fn run(service: Arc<AuditService>, limits: AuditLimits) {
    loop {
        tokio::time::sleep(TOLD_EVERY).await;
        tell(&service, Some(limits)).await;
    }
}

/// Has an entry stored that no request to group 0 stores by itself. When nobody leads the group it waits here.
pub(crate) async fn note(service: &AuditService, entry: AuditRow) {
    service.buffer.put(AuditRow { at_ms: service.node.clock.now_ms(), ..entry });
    tell(service, None).await;
}

/// Has the cluster remember what was seen by now. With limits, the leader also forgets what is beyond them.
pub(crate) async fn tell(service: &AuditService, limits: Option<AuditLimits>) {
    let mut seen = service.buffer.take();
    let is_led_here = service.node.router.is_alone() || service.node.router.leads(GroupId::CLUSTER).is_some();
    if let Some(limits) = limits.filter(|_| is_led_here) {
        let now_ms = service.node.clock.now_ms();
        match blocking::in_place(|| beyond(&service.node.store, limits, now_ms)) {
            Ok(beyond) => seen = Seen { keys: seen.keys, entries: seen.entries, ..beyond },
            Err(error) => tracing::error!(%error, "cannot read the audit log"),
        }
    }
    if seen == Seen::default() {
        return;
    }
    let stored = match is_led_here {
        true => store(&service.node, seen.clone()).await.is_ok(),
        false => forward::report(&service.node, &seen).await,
    };
    if !stored {
        tracing::debug!("nobody stores now what was seen; it is told again");
        service.buffer.take_back(seen);
    }
}

/// Stores what this or another node has seen, if this one leads group 0.
pub(crate) async fn store(node: &Node, seen: Seen) -> Result<(), Refused> {
    node.proposer.ask(GroupId::CLUSTER, Ask::Plain(Request::Seen(seen))).await.map(|_| ())
}

/// What is to be forgotten now: entries that are too old, and the oldest refused logins when they are too many.
fn beyond(store: &Store, limits: AuditLimits, now_ms: InstantMs) -> Result<Seen, StoreError> {
    let meta: AccessMetaRow = get_row(store, &Key::access_meta())?.unwrap_or_default();
    let kept_from_ms = now_ms.saturating_sub(limits.kept_ms);
    let mut beyond = Seen::default();
    for (number, row) in entries(store, meta.audit_from, meta.audit_next)? {
        if row.at_ms >= kept_from_ms {
            break;
        }
        beyond.forget_before = number + 1;
    }
    let too_many = meta.refused.saturating_sub(limits.refused_max);
    if too_many > 0 {
        for (number, row) in entries(store, meta.refused_from.max(beyond.forget_before), meta.audit_next)? {
            if beyond.forget_refused.len() as u64 == too_many {
                break;
            }
            if row.is_refused_login() {
                beyond.forget_refused.push(number);
            }
            beyond.refused_from = number + 1;
        }
    }
    Ok(beyond)
}

/// Entries from one number to another, as far as they are looked at.
fn entries(store: &Store, from: u64, until: u64) -> Result<Vec<(u64, AuditRow)>, StoreError> {
    let (from, until) = (Key::audit(from), Key::audit(until));
    let rows = if from < until { store.scan_state(&from, &until, LOOKED_AT_MAX)? } else { Vec::new() };
    let entry = |(key, value): (Vec<u8>, Vec<u8>)| {
        let Some((_, Parsed::Audit(number))) = parse_state(&key) else {
            return Err(StoreError::damaged("the audit log", "a key is not one of its own"));
        };
        Ok((number, codec::decode(&value)?))
    };
    rows.into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_logins_is_few_entries() {
        let audit_buffer = AuditBuffer::default();
        for n in 0..10_000u32 {
            let from = IpAddr::from([10, 0, (n / 200 % 5) as u8, (n % 200) as u8]);
            audit_buffer.login_refused(from, &format!("client-{n}"), n.into());
        }
        let seen = audit_buffer.take();
        assert_eq!(seen.entries.len(), ADDRESSES_MAX + 1);
        assert_eq!(seen.entries.iter().map(|entry| entry.count).sum::<u64>(), 10_000, "each is counted");
        assert_eq!(seen.entries.iter().filter(|entry| entry.address.is_none()).count(), 1);
        assert_eq!(audit_buffer.take(), Seen::default(), "it is told once");
    }

    #[test]
    fn what_was_not_stored_is_told_again() {
        let audit_buffer = AuditBuffer::default();
        audit_buffer.key_used("k", 5);
        audit_buffer.key_used("k", 7);
        audit_buffer.login_refused([10, 0, 0, 1].into(), "orders", 6);
        let seen = audit_buffer.take();
        assert_eq!(seen.keys, [("k".to_owned(), 7)]);
        audit_buffer.take_back(seen.clone());
        assert_eq!(audit_buffer.take(), seen);
    }
}
