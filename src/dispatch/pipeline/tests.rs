//! Tests of the dispatcher's decisions about due tasks, run step by step without Raft.

use std::time::Duration;

use boomerang_base::clock::ManualClock;
use boomerang_callback::{CallbackSettings, CallbackTransport};
use boomerang_core::{
    Callback, Delivery, InstantMs, Missed, Policy, PolicyId, Recurrence, Retry, Slot,
};
use boomerang_raft::Observer;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::rows::{Payload, PolicyRow, ShardMetaRow, TaskKind, TaskRow};
use boomerang_shard::{DueQueue, Effect};
use boomerang_store::memory::MemoryDisk;
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use tokio::sync::mpsc;

use super::*;
use crate::DispatchSettings;

const GROUP: GroupId = GroupId(1);
const TERM: u64 = 3;
const NOW_MS: InstantMs = 1_000_000;
const POLICY: PolicyId = PolicyId([7; 16]);

/// A transport whose receivers never respond.
struct UnresponsiveTransport;

impl CallbackTransport for UnresponsiveTransport {
    fn send(&self, _: Delivery, _: Duration) -> BoxFuture<'static, Result<(), Failure>> {
        pending().boxed()
    }
}

/// A dispatcher for one shard. All tasks share an origin that has capacity for one attempt.
struct Fixture {
    leader_state: Arc<LeaderState>,
    store: Store,
    dispatcher: Dispatcher,
    receiver: mpsc::UnboundedReceiver<DispatchMessage>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_url("tcp://receiver:1")
    }

    fn with_url(url: &str) -> Self {
        let store = MemoryDisk::default().open();
        let clock = Arc::new(ManualClock::at_ms(NOW_MS));
        let leader_state =
            LeaderState::new(store.clone(), clock.clone(), DispatchSettings::default(), 1);
        let settings = CallbackSettings {
            connections_max: 1,
            in_flight_max: 1,
            ..CallbackSettings::default()
        };
        let callbacks = Callbacks::with_transport(settings, Arc::new(UnresponsiveTransport));
        callbacks.set_listener(leader_state.clone());
        let callback = Callback::from_url(url).unwrap().unwrap();
        let policy = PolicyRow {
            tasks: 1,
            policy: Policy { callback, retry: Retry::default(), dead_letter: None },
        };
        store.write_state([Key::policy(GROUP, POLICY).put(Format::NEWEST, &policy)]).unwrap();
        let (receiver, _) = leader_state.become_leader(GROUP, TERM).unwrap();
        leader_state
            .in_term(GROUP, TERM, |led| Some(led.timers.extend_window((InstantMs::MAX, None))))
            .unwrap();
        let context = DispatcherContext {
            leader_state: leader_state.clone(),
            clock,
            store: store.clone(),
            callbacks,
            metrics: Arc::new(Metrics::new()),
        };
        Self { leader_state, store, dispatcher: Dispatcher::new(GROUP, TERM, context), receiver }
    }

    /// Stores due tasks and returns their IDs.
    fn store_due_tasks(
        &self,
        tasks: u64,
        first_due_ms: InstantMs,
        recurrence: Option<Recurrence>,
    ) -> Vec<ItemId> {
        let ids: Vec<ItemId> = (0..tasks).map(|n| ItemId::new(0, Slot(0), n)).collect();
        let row = TaskRow {
            owner: Owner::default(),
            client: "me".parse().unwrap(),
            policy: POLICY,
            url_path: Box::default(),
            policy_bytes: 0,
            delay_start_ms: 0,
            expires_after_ms: 0,
            first_due_ms,
            first_occurrence: 0,
            recurrence,
            version: 1,
            tags: None,
            kind: TaskKind::Created,
            payload: Payload::Inline(bytes::Bytes::new()),
            headers: None,
            schedule: None,
        };
        let rows = ids.iter().map(|id| Key::task(GROUP, *id).put(Format::NEWEST, &row));
        self.store.write_state(rows).unwrap();
        let meta = ShardMetaRow { watermark_ms: InstantMs::MAX, ..ShardMetaRow::default() };
        let scheduled: Vec<Effect> = ids
            .iter()
            .map(|id| Effect::Scheduled {
                id: *id,
                due_ms: first_due_ms,
                queue: DueQueue::default(),
            })
            .collect();
        self.leader_state.applied(GROUP, &meta, &scheduled);
        ids
    }

    /// Runs one driver iteration and all resulting actions.
    fn dispatch(&mut self) -> Vec<FollowUp> {
        self.leader_state.run_iteration(&|_, _, _| panic!("unexpected watermark request"));
        let mut messages = Vec::new();
        while let Ok(message) = self.receiver.try_recv() {
            messages.push(message);
        }
        assert!(self.dispatcher.accept(&mut messages).is_empty(), "no origin should be down");
        let follow_ups = std::iter::from_fn(|| self.dispatcher.run_next().unwrap());
        follow_ups.filter(|output| !matches!(output, FollowUp::Nothing)).collect()
    }
}

#[tokio::test]
async fn waiting_tasks_use_no_in_flight_capacity() {
    let mut fixture = Fixture::new();
    fixture.store_due_tasks(3, NOW_MS, None);
    let outputs = fixture.dispatch();
    assert!(
        matches!(outputs[..], [FollowUp::Deliver(_)]),
        "expected one delivery, got {} outputs",
        outputs.len()
    );
    assert_eq!(
        fixture.leader_state.counts().in_flight,
        1,
        "tasks in the origin's wait queue should not count as in flight"
    );
}

#[tokio::test]
async fn waiting_task_is_reread_only_if_it_may_have_changed() {
    use crate::propose::DispatchTracker;

    for was_held in [false, true] {
        let mut fixture = Fixture::new();
        let ids = fixture.store_due_tasks(2, NOW_MS, None);
        let Some(FollowUp::Deliver(first)) = fixture.dispatch().pop() else {
            panic!("expected one delivery")
        };
        let waiting_id = ids.into_iter().find(|id| *id != first.delivery.id.task).unwrap();
        // Postpone the waiting task directly in the store. Like a pause, this sends no effect
        // to the leader state. If the dispatcher uses its cached row, it still delivers the
        // task. If it reads the row again, it sees the later due time and delivers nothing.
        let (_, cursor) =
            boomerang_shard::read_task(&fixture.store, GROUP, waiting_id).unwrap().unwrap();
        let later = codec::encode(Format::NEWEST, &CursorRow { due_ms: NOW_MS + 1_000, ..cursor });
        fixture
            .store
            .write_state([(Key::cursor(GROUP, waiting_id).into(), Write::Put(later))])
            .unwrap();
        if was_held {
            fixture.leader_state.hold(GROUP, TERM, waiting_id);
            fixture.leader_state.release(GROUP, TERM, waiting_id);
        }
        // Free the origin's only permit, which admits the waiting task.
        drop(first);
        assert_eq!(
            fixture.dispatch().is_empty(),
            was_held,
            "the row should be read again only after a hold"
        );
    }
}

#[tokio::test]
async fn task_that_is_being_parked_is_not_in_flight() {
    use boomerang_shard::DispatchStatus;

    use crate::propose::DispatchTracker;

    let mut fixture = Fixture::new();
    let id = fixture.store_due_tasks(1, NOW_MS, None)[0];
    let state = fixture.leader_state.clone();
    state.run_iteration(&|_, _, _| panic!("unexpected watermark request"));
    let Ok(DispatchMessage::Due(due)) = fixture.receiver.try_recv() else {
        panic!("the task should be due")
    };
    state.in_term(GROUP, TERM, |led| led.attempts.mark_read(&due));
    assert_eq!(state.in_term(GROUP, TERM, |led| led.start_parking(id, 2, NOW_MS)), Some(false));
    assert!(!state.is_in_flight(GROUP, id));
    assert_eq!(state.hold(GROUP, TERM, id), DispatchStatus::NotDispatched);

    state.abort_parking(GROUP, TERM, id, 1).unwrap();
    assert_eq!(state.counts().in_flight, 1, "a reply for an older version should be ignored");
    state.abort_parking(GROUP, TERM, id, 2).unwrap();
    assert!(fixture.dispatch().is_empty(), "the task should stay on hold");
    state.release(GROUP, TERM, id);
    assert!(matches!(fixture.dispatch()[..], [FollowUp::Deliver(_)]));
}

#[tokio::test]
async fn rescheduled_task_is_not_dispatched_twice() {
    let mut fixture = Fixture::new();
    let id = fixture.store_due_tasks(1, NOW_MS, None)[0];
    assert!(matches!(fixture.dispatch()[..], [FollowUp::Deliver(_)]));
    // The dispatcher can read an unblocked task before the effect arrives.
    let meta = ShardMetaRow { watermark_ms: InstantMs::MAX, ..ShardMetaRow::default() };
    let effect = Effect::Rescheduled { id, due_ms: NOW_MS, queue: DueQueue::default() };
    fixture.leader_state.applied(GROUP, &meta, &[effect]);
    assert!(fixture.dispatch().is_empty(), "the attempt should stay in flight");
    assert_eq!(fixture.leader_state.counts().in_flight, 1);
}

#[tokio::test]
async fn missed_or_overlapping_task_is_advanced_before_delivery() {
    let mut fixture = Fixture::new();
    let each_second = |overlap| Recurrence {
        interval_ms: 1_000,
        missed: Missed::Skip,
        overlap,
        count: None,
        until_ms: None,
    };
    let ids = fixture.store_due_tasks(1, NOW_MS - 600_000, Some(each_second(false)));
    let outputs = fixture.dispatch();
    let [FollowUp::Advance(id, Transition::CatchUp { id: transition_id, occurrence })] =
        outputs[..]
    else {
        panic!("expected one catch-up, got {} outputs", outputs.len())
    };
    assert_eq!((id, transition_id, occurrence), (ids[0], ids[0], 0));
    // A task whose occurrences may overlap is delivered through a child task.
    let mut fixture = Fixture::new();
    let ids = fixture.store_due_tasks(1, NOW_MS, Some(each_second(true)));
    let outputs = fixture.dispatch();
    let [FollowUp::Advance(_, Transition::Detach { id, occurrence: 0 })] = outputs[..] else {
        panic!("expected one detach, got {} outputs", outputs.len())
    };
    assert_eq!(id, ids[0]);
}

#[tokio::test]
async fn new_leader_repeats_a_late_submission() {
    let mut fixture = Fixture::with_url("queue://mail");
    let due_ms = NOW_MS - 600_000;
    let leader_state = fixture.leader_state.clone();
    let id = fixture.store_due_tasks(1, due_ms, Some(Recurrence::every(1_000)))[0];
    assert!(
        matches!(fixture.dispatch()[..], [FollowUp::Advance(..)]),
        "the occurrence should count as missed, because no previous leader can have sent it"
    );

    let term = TERM + 1;
    fixture.receiver = leader_state.become_leader(GROUP, term).unwrap().0;
    fixture.dispatcher.term = term;
    leader_state
        .in_term(GROUP, term, |led| Some(led.timers.extend_window((InstantMs::MAX, None))))
        .unwrap();
    fixture.store_due_tasks(1, due_ms, Some(Recurrence::every(1_000)));
    let Some(FollowUp::Deliver(outgoing)) = fixture.dispatch().pop() else {
        panic!("the occurrence should be redelivered, not treated as missed")
    };
    assert_eq!(outgoing.job.as_ref().unwrap().key, format!("{id}/0/1"));
}
