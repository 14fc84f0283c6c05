//! Tests of due times, keys and waiting steps.

use boomerang_core::Tags;
use boomerang_schema::rows::workflows::{AppKey, OnConflict};
use boomerang_schema::table::StateKey;
use boomerang_wire::proto::run::State;

use super::*;

const DELAY_MS: u64 = 10_000;

/// One callback whose payload is the input, with a concurrency limit and a short timeout.
fn echo() -> Value {
    let step = json!({"id": "a", "callback": URL, "payload": "{{input}}"});
    json!({"concurrency": {"key": "k", "limit": 1}, "timeout": "5s", "steps": [step]})
}

fn with_key(new_run: &mut NewRun, on_conflict: OnConflict) {
    new_run.spec.key = Some(AppKey { text: "k".into(), hash: KEY, on_conflict });
}

fn replacing_with_label(new_run: &mut NewRun, customer: &str) {
    with_key(new_run, OnConflict::Replace);
    new_run.spec.tags = Tags::new("", [("customer".to_owned(), customer.to_owned())]).unwrap();
}

impl TestShard {
    fn start_keyed(&mut self, on_conflict: OnConflict, input: &'static str, due: Due) -> RunReply {
        let mut requests = self.start_requests(&echo(), |new_run| {
            with_key(new_run, on_conflict);
            new_run.input = input.into();
            new_run.due = due;
        });
        self.request(requests.remove(0))
    }

    /// Returns the run's ID and whether it replaced another.
    fn start_replacing(&mut self, input: &'static str, due: Due) -> (ItemId, bool) {
        match self.start_keyed(OnConflict::Replace, input, due) {
            RunReply::Started { id, replaced, duplicate: false, .. } => (id, replaced),
            other => panic!("the run should start: {other:?}"),
        }
    }

    fn client_state(&self, id: ItemId) -> State {
        run_state(&self.run(id), self.now_ms)
    }

    fn due_payloads(&mut self) -> Vec<Bytes> {
        self.apply(self.due().0);
        self.due().1.into_iter().map(|call| call.payload).collect()
    }
}

/// Adds the requests and rows of keys and waiting steps to the golden log.
pub(super) fn extend_sample_log(shard: &mut TestShard) {
    let definition = json!({"steps": [{"id": "ok", "approval": {}, "timeout": "9s"}]});
    let [_, follower] = [(); 2]
        .map(|()| shard.start_with(&definition, |new_run| replacing_with_label(new_run, "17")));
    shard.control(follower, RunAction::Reschedule(DELAY_MS));
}

#[test]
fn scheduled_run_has_no_timeout_or_concurrency_slot_until_due() {
    let mut shard = TestShard::default();
    let later = shard.start_with(&echo(), |new_run| new_run.due = Due::In(DELAY_MS));
    let now = shard.start(&echo());
    assert_eq!([later, now].map(|id| shard.client_state(id)), [State::Scheduled, State::Running]);
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    shard.now_ms += DELAY_MS;
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    assert_eq!(shard.outcome(later), Some(Succeeded));
    shard.assert_pruned_after_retention(&[later, now]);
}

#[test]
fn paused_run_stays_scheduled_and_cancelled_run_skips_finally() {
    let mut shard = TestShard::default();
    let definition = json!({"steps": [call("a", &[])], "finally": {"callback": URL}});
    let id = shard.start_with(&definition, |new_run| new_run.due = Due::In(DELAY_MS));
    shard.control(id, RunAction::Pause(true));
    shard.now_ms += DELAY_MS;
    shard.run_until_idle(&[]);
    assert_eq!(shard.run(id).phase, Phase::Scheduled);
    shard.control(id, cancel());
    assert_eq!((shard.run_until_idle(&[]).len(), shard.outcome(id)), (0, Some(Cancelled)));
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn queued_run_is_rescheduled_but_started_run_is_not() {
    let mut shard = TestShard::default();
    let [running, queued] = [(); 2].map(|()| shard.start(&echo()));
    let reply = shard.control(running, RunAction::Reschedule(DELAY_MS));
    assert!(matches!(reply, RunReply::Rejected(RunRejection::TooLate(_))), "{reply:?}");
    shard.control(queued, RunAction::Reschedule(DELAY_MS));
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    assert_eq!(shard.client_state(queued), State::Scheduled);
    shard.now_ms = DELAY_MS;
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    shard.assert_pruned_after_retention(&[running, queued]);
}

#[test]
fn replace_keeps_id_and_restarts_delay() {
    let mut shard = TestShard::default();
    let (id, _) = shard.start_replacing("1000", Due::In(DELAY_MS));
    shard.now_ms += DELAY_MS / 2;
    assert_eq!(shard.start_replacing("2", Due::In(DELAY_MS)), (id, true));
    let kept = shard.start_keyed(OnConflict::Keep, "3", Due::default());
    assert!(
        matches!(kept, RunReply::Started { id: found, duplicate: true, .. } if found == id),
        "{kept:?}"
    );
    assert_eq!(
        shard.start_keyed(OnConflict::Reject, "4", Due::default()),
        RunReply::Rejected(RunRejection::KeyInUse(id))
    );
    shard.now_ms += DELAY_MS / 2;
    assert!(shard.due_payloads().is_empty(), "the first due time should no longer apply");
    shard.now_ms += DELAY_MS / 2;
    assert_eq!(shard.due_payloads(), ["2"]);
    shard.run_until_idle(&[]);
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn label_index_follows_replace_and_prune() {
    let mut shard = TestShard::default();
    let ids = ["17", "18"].map(|customer| {
        shard.start_with(&echo(), |new_run| {
            replacing_with_label(new_run, customer);
            new_run.due = Due::In(DELAY_MS);
        })
    });
    let entries = table::RunByLabel::range(GROUP).all_rows(&shard.rows).unwrap();
    let entries = Vec::from_iter(entries.iter().map(|(key, ())| (key.label.as_str(), key.id)));
    assert_eq!(entries, [("customer=18", ids[0])]);
    shard.now_ms += DELAY_MS;
    shard.run_until_idle(&[]);
    shard.assert_pruned_after_retention(&ids);
}

#[test]
fn retried_run_keeps_a_future_due_time_and_can_be_replaced() {
    let mut shard = TestShard::default();
    let (id, _) = shard.start_replacing("1", Due::In(DELAY_MS));
    shard.control(id, cancel());
    assert_eq!(shard.control(id, retry_from(None)), RunReply::Done);
    assert!(shard.run_until_idle(&[]).is_empty());
    assert_eq!(shard.client_state(id), State::Scheduled);
    assert_eq!(shard.start_replacing("2", Due::default()).0, id);
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn run_that_is_being_cancelled_absorbs_no_new_one() {
    let mut shard = TestShard::default();
    let definition = json!({"steps": [{"id": "a", "sleep": "1h"}], "finally": {"callback": URL}});
    let keep = |new_run: &mut NewRun| with_key(new_run, OnConflict::Keep);
    let first = shard.start_with(&definition, keep);
    shard.control(first, cancel());
    let second = shard.start_with(&definition, keep);
    assert_ne!(first, second);
    assert_eq!(shard.client_state(second), State::Queued);
}

#[test]
fn run_that_has_timed_out_absorbs_no_new_one() {
    let mut shard = TestShard::default();
    let steps = json!([{"id": "a", "sleep": "1h"}]);
    let definition = json!({"timeout": "1m", "steps": steps, "finally": {"callback": URL}});
    let keep = |new_run: &mut NewRun| with_key(new_run, OnConflict::Keep);
    let first = shard.start_with(&definition, keep);
    shard.now_ms += 60_000;
    shard.control(first, RunAction::Pause(false));
    assert_ne!(shard.start_with(&definition, keep), first);
}

#[test]
fn size_of_a_start_counts_its_nested_schemas() {
    let nested = (0..10).fold(json!({}), |inner, _| json!({"properties": {"a": inner}}));
    let properties = BTreeMap::from_iter((0..100).map(|number| (format!("p{number}"), &nested)));
    let steps = json!([{"id": "a", "sleep": "1h"}]);
    let definition = json!({"input": {"properties": properties}, "steps": steps});
    let start = TestShard::default().start_requests(&definition, |_| {}).remove(0);
    // Each schema takes over 600 bytes in memory, and callers allow for a factor of eight.
    assert!(8 * start.bytes() > 1_100 * 600, "{}", start.bytes());
}

#[test]
fn follower_waits_for_its_predecessor() {
    let mut shard = TestShard::default();
    let definition = json!({"steps": [{"id": "a", "callback": URL, "payload": "{{input}}"}]});
    let [first, follower, replacement] = ["1", "2", "3"].map(|input| {
        shard.start_with(&definition, |new_run| {
            with_key(new_run, OnConflict::Replace);
            new_run.input = input.into();
        })
    });
    assert!(first != follower && follower == replacement);
    assert_eq!(shard.client_state(follower), State::Queued);
    assert_eq!(shard.due_payloads(), ["1"]);
    shard.apply(vec![shard.due().1[0].settle(true)]);
    assert_eq!(shard.due_payloads(), ["3"]);
    shard.run_until_idle(&[]);
    shard.assert_pruned_after_retention(&[first, follower]);
}

#[test]
fn predecessor_holds_key_again_after_follower_is_cancelled() {
    let mut shard = TestShard::default();
    let (first, _) = shard.start_replacing("1", Due::default());
    let (follower, replaced) = shard.start_replacing("2", Due::default());
    assert!(replaced);
    shard.control(follower, cancel());
    assert_eq!(
        shard.control(follower, retry_from(None)),
        RunReply::Rejected(RunRejection::KeyInUse(first))
    );
    shard.run_until_idle(&[]);
    assert_eq!(shard.control(follower, retry_from(None)), RunReply::Done);
    assert_eq!(
        shard.start_keyed(OnConflict::Reject, "3", Due::default()),
        RunReply::Rejected(RunRejection::KeyInUse(follower))
    );
    shard.run_until_idle(&[]);
    shard.assert_pruned_after_retention(&[first, follower]);
}

#[test]
fn replace_with_another_definition_cancels_unstarted_holder() {
    let mut shard = TestShard::default();
    let (old, _) = shard.start_replacing("1", Due::In(DELAY_MS));
    let new = shard.start_with(&diamond(300), |new_run| {
        with_key(new_run, OnConflict::Replace);
        new_run.spec.serial = 2;
    });
    assert_eq!(shard.run_until_idle(&[]).len(), 302);
    assert_eq!([old, new].map(|id| shard.outcome(id)), [Some(Cancelled), Some(Succeeded)]);
    shard.assert_pruned_after_retention(&[old, new]);
}

#[test]
fn run_is_waiting_only_while_no_step_executes() {
    let mut shard = TestShard::default();
    let id = shard.start(&json!({"steps": [
        {"id": "go", "signal": "go", "timeout": "9s"},
        {"id": "each", "for_each": 2, "approval": {}},
        call("a", &[]),
    ]}));
    assert_eq!(shard.client_state(id), State::Running);
    shard.run_until_idle(&[]);
    assert_eq!(shard.client_state(id), State::Waiting);
    let is_waiting_step =
        |key: &&Key| matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::WaitingStep(_))));
    assert_eq!(shard.rows.0.keys().filter(is_waiting_step).count(), 3);
    shard.control(id, cancel());
    shard.assert_pruned_after_retention(&[id]);
}
