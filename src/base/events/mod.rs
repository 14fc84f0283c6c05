//! A node's recent events, for live monitoring.
//!
//! Events are best effort: the oldest are evicted, emitters never wait for readers, and correctness
//! never depends on them. A task's history is the authoritative record. Each namespace has its own
//! buffer, and the largest buffer is evicted from first.
//!
//! Individual events are rate limited per namespace and per client. The excess is reported as one
//! summary event per second and type, with a count.

pub mod activity;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use activity::{Activity, Load, Tally};
use boomerang_core::locks::Mutex;
use boomerang_core::{
    AccessScope, ClientId, GroupId, InstantMs, ItemId, NamespaceId, Owner, Tags, WorkerId,
};
use tokio::sync::watch;

/// Applies until [`Events::set_capacity`] is called.
const DEFAULT_BYTES_MAX: usize = 1 << 20;
/// Estimated memory that an event or a label uses beyond its fields: pointers and padding.
const OVERHEAD_BYTES: usize = 64;
/// An eviction drops this fraction of the largest buffer, so that few events pay for the search.
const EVICTION_DIVISOR: usize = 8;
/// Maximum number of individual events per client and second.
const PER_CLIENT_MAX: u32 = 200;
/// Maximum number of individual events per namespace and second.
const PER_NAMESPACE_MAX: u32 = 2_000;
const SECOND_MS: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventType {
    Created,
    Changed,
    Paused,
    Resumed,
    Cancelled,
    /// An attempt was sent.
    Dispatched,
    Acknowledged,
    /// An attempt failed and will be retried.
    Retried,
    /// The final attempt failed.
    Dead,
    /// Occurrences that could not start on time were skipped or merged into another.
    Missed,
    /// This node became the leader of a shard.
    LeadershipGained,
    /// This node stopped leading a shard.
    LeadershipLost,
    /// A node responded for the first time, or after being down.
    NodeUp,
    /// A node has not responded for three seconds.
    NodeDown,
    /// A worker registered, or sent a heartbeat after being declared dead.
    WorkerUp,
    /// A worker missed three heartbeats.
    WorkerDead,
    /// A workflow run started.
    RunStarted,
    /// A workflow run or some of its steps changed state.
    RunChanged,
    /// A workflow run finished.
    RunEnded,
}

/// The clients that an event concerns. For a task, `owner` and `controller` are the same client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Audience {
    /// The client whose quota the object uses. The event counts against this client's event rate
    /// limit, and matches when events are filtered by this client. Being the owner does not by
    /// itself allow a client to see the event.
    pub owner: Owner,
    /// The client that may read and change the object. The event counts as its activity.
    pub controller: Owner,
    /// The client that started a workflow run. It may read the run too.
    pub starter: Option<Owner>,
}

impl Audience {
    /// Whether a caller with this read scope may read the object, and so receive its events.
    pub fn includes(self, access_scope: AccessScope) -> bool {
        access_scope.contains(self.controller)
            || self.starter.is_some_and(|starter| access_scope.contains(starter))
    }
}

impl From<Owner> for Audience {
    fn from(owner: Owner) -> Self {
        Self { owner, controller: owner, starter: None }
    }
}

/// The task that an event is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub id: ItemId,
    /// Name of the client that owns the task.
    pub client: ClientId,
    pub tags: Tags,
}

/// Optional details of an event. Fields that do not apply keep their default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Details {
    pub occurrence: u64,
    /// Starts at 1; 0 if the event is not about an attempt.
    pub attempt: u32,
    pub due_ms: InstantMs,
    /// Why an attempt failed.
    pub failure: String,
    /// A job's correlation ID; empty for other events.
    pub correlation_id: String,
}

/// The object that an event refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventTarget {
    Task(Audience, Box<Subject>, Details),
    /// Replaces the events of one audience and event type that were not recorded individually
    /// during one second. Holds their count.
    Summary(Audience, u64),
    Group(GroupId),
    /// Another node, by ID.
    Node(u64),
    /// A worker and the client that owns it.
    Worker(Owner, WorkerId),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Never earlier than the previous event's time.
    pub at_ms: InstantMs,
    /// Sequence number on this node, starting at 1.
    pub number: u64,
    pub event_type: EventType,
    pub target: EventTarget,
}

impl Event {
    /// `None` for an event about the cluster.
    fn namespace(&self) -> Option<NamespaceId> {
        match &self.target {
            EventTarget::Task(audience, ..) | EventTarget::Summary(audience, _) => {
                Some(audience.owner.namespace)
            }
            EventTarget::Worker(owner, _) => Some(owner.namespace),
            EventTarget::Group(_) | EventTarget::Node(_) => None,
        }
    }

    fn bytes(&self) -> usize {
        let target_bytes = match &self.target {
            EventTarget::Task(_, subject, details) => {
                size_of::<Subject>()
                    + subject.client.as_str().len()
                    + subject.tags.bytes()
                    + subject.tags.labels().len() * OVERHEAD_BYTES
                    + details.failure.capacity()
                    + details.correlation_id.capacity()
            }
            EventTarget::Worker(_, id) => id.as_str().len(),
            _ => 0,
        };
        size_of::<Self>() + OVERHEAD_BYTES + target_bytes
    }
}

/// The events of one node.
pub struct Events {
    ring: Mutex<Ring>,
    /// The requests' part of the load. It has its own lock, so that they do not delay deliveries.
    requests: Mutex<BTreeMap<NamespaceId, Load>>,
    last_number: watch::Sender<u64>,
}

#[derive(Default)]
struct Buffer {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
}

/// The buffers, whose total size is bounded, and the state of the rate limits.
#[derive(Default)]
struct Ring {
    /// By [`Event::namespace`].
    buffers: BTreeMap<Option<NamespaceId>, Buffer>,
    bytes: usize,
    bytes_max: usize,
    /// The earliest time that the next event may have.
    last_ms: InstantMs,
    /// The sequence number of the latest event.
    number: u64,
    /// The Unix second that the rate limit counters below apply to.
    second: u64,
    emitted_by_namespace: BTreeMap<NamespaceId, u32>,
    emitted_by_owner: BTreeMap<Owner, u32>,
    /// The counts for the next summary events.
    omitted: BTreeMap<(Audience, EventType), u64>,
    activity: Activity,
    /// The deliveries and failures since the last call of [`Events::take_load`].
    load: BTreeMap<NamespaceId, Load>,
}

impl Subject {
    pub fn new(id: ItemId, client: &ClientId, tags: Option<&Tags>) -> Self {
        Self { id, client: client.clone(), tags: tags.cloned().unwrap_or_default() }
    }
}

impl Ring {
    fn count(&mut self, now_ms: InstantMs, audience: Audience, event_type: EventType, count: u64) {
        self.activity.count(now_ms, audience.controller, event_type, count);
        let load = self.load.entry(audience.owner.namespace);
        match event_type {
            EventType::Dispatched => load.or_default().deliveries += count,
            EventType::Retried | EventType::Dead => load.or_default().failures += count,
            _ => {}
        }
    }

    fn has_capacity(&self, owner: Owner) -> bool {
        let in_namespace = self.emitted_by_namespace.get(&owner.namespace);
        in_namespace.is_none_or(|emitted| *emitted < PER_NAMESPACE_MAX)
            && self.emitted_by_owner.get(&owner).is_none_or(|emitted| *emitted < PER_CLIENT_MAX)
    }

    fn push(&mut self, at_ms: InstantMs, event_type: EventType, target: EventTarget) {
        self.last_ms = self.last_ms.max(at_ms);
        self.number += 1;
        let event = Event { at_ms: self.last_ms, number: self.number, event_type, target };
        let bytes = event.bytes();
        let buffer = self.buffers.entry(event.namespace()).or_default();
        buffer.events.push_back(Arc::new(event));
        buffer.bytes += bytes;
        self.bytes += bytes;
        while self.bytes > self.bytes_max {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let largest = self.buffers.values_mut().max_by_key(|buffer| buffer.bytes);
        let Buffer { events, bytes } = largest.expect("only a full ring evicts");
        let evicted = events.drain(..events.len().div_ceil(EVICTION_DIVISOR));
        let freed: usize = evicted.map(|event| event.bytes()).sum();
        events.shrink_to(2 * events.len());
        *bytes -= freed;
        self.bytes -= freed;
    }

    /// When a new second begins, resets the rate limits and emits summaries of the omitted events.
    fn roll_over(&mut self, now_ms: InstantMs) {
        let second = now_ms / SECOND_MS;
        if second <= self.second {
            return;
        }
        self.second = second;
        self.emitted_by_namespace.clear();
        self.emitted_by_owner.clear();
        for ((audience, event_type), count) in std::mem::take(&mut self.omitted) {
            self.push(now_ms, event_type, EventTarget::Summary(audience, count));
        }
    }
}

impl Default for Events {
    fn default() -> Self {
        let ring = Ring { bytes_max: DEFAULT_BYTES_MAX, ..Ring::default() };
        Self {
            ring: Mutex::new(ring),
            requests: Mutex::default(),
            last_number: watch::Sender::new(0),
        }
    }
}

impl Events {
    /// Forgets a namespace's events, because they may describe erased items.
    pub fn clear(&self, namespace: NamespaceId) {
        let mut ring = self.ring.lock();
        ring.bytes -= ring.buffers.remove(&Some(namespace)).map_or(0, |buffer| buffer.bytes);
    }

    pub fn set_capacity(&self, bytes: usize) {
        self.ring.lock().bytes_max = bytes;
    }

    /// Whether the next event of `owner` would be recorded individually. If not, the caller can
    /// skip building its [`Subject`].
    pub fn has_capacity(&self, now_ms: InstantMs, owner: Owner) -> bool {
        let mut ring = self.ring.lock();
        ring.roll_over(now_ms);
        ring.has_capacity(owner)
    }

    /// Records an event about a task, job or workflow run. If `subject` is `None` or the rate limit
    /// is exceeded, the event is not recorded individually but is counted in a summary event.
    pub fn emit(
        &self,
        now_ms: InstantMs,
        event_type: EventType,
        audience: impl Into<Audience>,
        subject: Option<Subject>,
        details: Details,
    ) {
        let audience: Audience = audience.into();
        let owner = audience.owner;
        let mut ring = self.ring.lock();
        ring.roll_over(now_ms);
        ring.count(now_ms, audience, event_type, 1);
        let Some(subject) = subject.filter(|_| ring.has_capacity(owner)) else {
            *ring.omitted.entry((audience, event_type)).or_default() += 1;
            return;
        };
        *ring.emitted_by_namespace.entry(owner.namespace).or_default() += 1;
        *ring.emitted_by_owner.entry(owner).or_default() += 1;
        ring.push(now_ms, event_type, EventTarget::Task(audience, Box::new(subject), details));
        let number = ring.number;
        drop(ring);
        self.last_number.send_replace(number);
    }

    /// Counts events without recording them individually. Their total is published as a summary
    /// event in the next second.
    pub fn count(
        &self,
        now_ms: InstantMs,
        event_type: EventType,
        audience: impl Into<Audience>,
        count: u64,
    ) {
        let audience: Audience = audience.into();
        let mut ring = self.ring.lock();
        ring.roll_over(now_ms);
        ring.count(now_ms, audience, event_type, count);
        *ring.omitted.entry((audience, event_type)).or_default() += count;
    }

    pub fn count_request(&self, namespace: NamespaceId, is_rejected: bool) {
        let mut requests = self.requests.lock();
        let load = requests.entry(namespace).or_default();
        load.requests += 1;
        load.rejections += u64::from(is_rejected);
    }

    /// Returns the load since the last call.
    pub fn take_load(&self) -> BTreeMap<NamespaceId, Load> {
        let mut all = std::mem::take(&mut *self.requests.lock());
        let attempts = std::mem::take(&mut self.ring.lock().load);
        for (namespace, Load { deliveries, failures, .. }) in attempts {
            let load = all.entry(namespace).or_default();
            *load = Load { deliveries, failures, ..*load };
        }
        all
    }

    /// Records that a first attempt of `owner` was sent `late_us` after its due time.
    pub fn count_lateness(&self, now_ms: InstantMs, owner: Owner, late_us: u64) {
        self.ring.lock().activity.count_lateness(now_ms, owner, late_us);
    }

    /// Returns the counts visible to `access_scope` for the second that starts at `at_ms`. Counts
    /// are retained for one minute.
    pub fn activity(&self, at_ms: InstantMs, access_scope: AccessScope) -> Tally {
        self.ring.lock().activity.sum_at(at_ms, access_scope)
    }

    /// Records an event about a Raft group, a node or a worker. These are not rate limited.
    pub fn emit_unthrottled(&self, now_ms: InstantMs, event_type: EventType, target: EventTarget) {
        let mut ring = self.ring.lock();
        ring.push(now_ms, event_type, target);
        let number = ring.number;
        drop(ring);
        self.last_number.send_replace(number);
    }

    /// Returns, in order, the events of `namespace` and of the cluster that follow `after` and have
    /// a time of at most `until_ms`. `after` is a position: (time, sequence number).
    pub fn since(
        &self,
        namespace: NamespaceId,
        now_ms: InstantMs,
        after: (InstantMs, u64),
        until_ms: InstantMs,
    ) -> Vec<Arc<Event>> {
        let mut ring = self.ring.lock();
        ring.roll_over(now_ms);
        // Stamp future events later than `until_ms`, so that this reader cannot miss them.
        ring.last_ms = ring.last_ms.max(until_ms.saturating_add(1));
        // Return copies, so that the caller can filter them without holding the lock.
        let mut found = Vec::new();
        for key in [None, Some(namespace)] {
            let Some(Buffer { events, .. }) = ring.buffers.get(&key) else { continue };
            let first = events.partition_point(|event| (event.at_ms, event.number) <= after);
            let end = events.partition_point(|event| event.at_ms <= until_ms);
            found.extend(events.range(first..end.max(first)).cloned());
        }
        drop(ring);
        found.sort_by_key(|event| event.number);
        found
    }

    /// Subscribes to the latest sequence number. Summary events do not trigger a notification.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.last_number.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, Slot};

    use super::*;

    fn owner(number: u64) -> Owner {
        Owner { client: ClientNumber(number), namespace: NamespaceId::DEFAULT }
    }

    fn subject() -> Option<Subject> {
        let client = "orders".parse().unwrap();
        Some(Subject { id: ItemId::new(1, Slot(0), 1), client, tags: Tags::default() })
    }

    fn events_after(
        events: &Events,
        after: (InstantMs, u64),
        now_ms: InstantMs,
    ) -> Vec<Arc<Event>> {
        events.since(NamespaceId::DEFAULT, now_ms, after, now_ms)
    }

    #[test]
    fn busy_client_is_summarized_without_limiting_others() {
        let events = Events::default();
        for _ in 0..1_000 {
            events.emit(5_000, EventType::Created, owner(1), subject(), Details::default());
        }
        assert!(!events.has_capacity(5_000, owner(1)) && events.has_capacity(5_000, owner(2)));
        events.emit(5_001, EventType::Cancelled, owner(2), subject(), Details::default());
        assert_eq!(events_after(&events, (0, 0), 5_999).len(), PER_CLIENT_MAX as usize + 1);
        let all = events_after(&events, (0, 0), 6_000);
        let last = all.last().unwrap();
        assert_eq!(
            (last.event_type, &last.target),
            (
                EventType::Created,
                &EventTarget::Summary(owner(1).into(), 1_000 - u64::from(PER_CLIENT_MAX))
            )
        );
        assert!(events.has_capacity(6_000, owner(1)), "the limit should reset every second");
        let after = (last.at_ms, last.number);
        assert_eq!(events_after(&events, after, 6_000), [], "no event should follow the last one");
        events.emit_unthrottled(5_999, EventType::LeadershipGained, EventTarget::Group(GroupId(1)));
        assert_eq!(
            events_after(&events, (6_000, u64::MAX), 6_001).len(),
            1,
            "an event with an older timestamp should not be missed"
        );
    }

    #[test]
    fn owner_pays_for_events_that_only_the_controller_sees() {
        let events = Events::default();
        let audience = Audience { owner: owner(1), controller: owner(2), starter: None };
        for _ in 0..=PER_CLIENT_MAX {
            events.emit(5_000, EventType::Dead, audience, subject(), Details::default());
        }
        events.count(5_000, EventType::Dead, audience, 1);
        assert!(!events.has_capacity(5_000, owner(1)) && events.has_capacity(5_000, owner(2)));
        assert_eq!(
            events_after(&events, (0, 0), 6_000).last().unwrap().target,
            EventTarget::Summary(audience, 2)
        );
        assert_eq!(events.activity(5_000, AccessScope::Own(owner(1))), Tally::default());
        assert_eq!(
            events.activity(5_000, AccessScope::Own(owner(2))).events[&EventType::Dead],
            u64::from(PER_CLIENT_MAX) + 2
        );
    }

    #[test]
    fn namespace_with_many_clients_suppresses_and_evicts_only_its_own_events() {
        let events = Events::default();
        let attacker = |client| Owner { client: ClientNumber(client), namespace: NamespaceId(7) };
        events.emit(4_000, EventType::Created, owner(1), subject(), Details::default());
        for client in 1..=3_000 {
            let details = Details { failure: "x".repeat(1_000), ..Details::default() };
            events.emit(5_000, EventType::Dead, attacker(client), subject(), details);
        }
        assert!(!events.has_capacity(5_000, attacker(9_999)));
        events.emit(5_000, EventType::Cancelled, owner(1), subject(), Details::default());
        let kept = events_after(&events, (0, 0), 5_000);
        let types: Vec<EventType> = kept.iter().map(|event| event.event_type).collect();
        assert_eq!(types, [EventType::Created, EventType::Cancelled]);
        let activity = events.activity(5_000, AccessScope::Own(owner(1)));
        assert_eq!(activity.events.get(&EventType::Cancelled), Some(&1));

        let retained = events.since(NamespaceId(7), 5_000, (0, 0), 5_000).len();
        assert!((1..DEFAULT_BYTES_MAX / 1_000).contains(&retained), "{retained} large events");
        let activity = events.activity(5_000, AccessScope::Namespace(NamespaceId(7)));
        assert_eq!(activity.events[&EventType::Dead], 3_000);
    }

    #[test]
    fn oldest_events_are_evicted_and_time_is_monotonic() {
        let events = Events::default();
        for n in 0..10_000 {
            events.emit_unthrottled(
                7_000 - n % 2,
                EventType::LeadershipGained,
                EventTarget::Group(GroupId(1)),
            );
        }
        let all = events_after(&events, (0, 0), 9_000);
        assert!(all[0].number > 1, "the oldest events should be evicted");
        assert_eq!(all[0].number + all.len() as u64, 10_001, "the newest should all remain");
        assert!(
            all.windows(2)
                .all(|pair| (pair[0].at_ms, pair[0].number) < (pair[1].at_ms, pair[1].number))
        );
    }
}
