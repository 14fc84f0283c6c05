//! Piles requests onto one workflow run. See [`crate::tests::pile_up`].

use super::*;
use crate::tests::pile_up::{
    ENTRIES_PER_ROUND, START_MS, apply_pile, due_task, extreme_number, extreme_time, pick, settle,
};

const KINDS: usize = 10;
const SIGNAL_STEP: StepNumber = 0;

fn definition(rng: &mut StdRng) -> Value {
    let mut steps = vec![json!({"id": "go", "signal": "go", "timeout": "1ms"})];
    steps.extend((0..6).map(|number| ModelStep::random(number, rng).step(number)));
    steps.extend([
        json!({"id": "nap", "sleep": "365d"}),
        json!({"id": "wide", "for_each": pick(rng, &[1, 300]), "callback": URL}),
    ]);
    json!({"steps": steps, "finally": {"callback": URL}})
}

fn run_request(
    (rows, id): (&MemoryRows, ItemId),
    rng: &mut StdRng,
    kind: usize,
    now_ms: u64,
) -> Option<Request> {
    let step = rng.random_range(0..10);
    let action = match kind {
        0..4 => {
            let (task_id, task, cursor) = due_task(rows, rng)?;
            let request = match task.kind.workflow_kind() {
                Some(WorkflowTaskKind::Deliver(_)) => settle(task_id, &cursor, kind > 1, rng),
                _ => Request::Wake(task_id),
            };
            return (cursor.due_ms <= now_ms).then_some(request);
        }
        4 => RunAction::Pause(rng.random()),
        5 => RunAction::Cancel(rng.random_bool(0.5).then(|| step.into()), "enough".into()),
        6 | 7 => retry_from(rng.random_bool(0.5).then_some(step)),
        8 => {
            let result = pick(rng, &[Ok("1".into()), Err("no".to_owned())]);
            RunAction::Resolve(SIGNAL_STEP.into(), Wait::Signal, result)
        }
        _ => RunAction::Reschedule(extreme_time(rng, now_ms)),
    };
    Some(Request::Run(Box::new(RunRequest::Control(id, "me".parse().unwrap(), action))))
}

#[test]
fn requests_pile_up_on_one_run() {
    for seed in rounds(2) {
        let rng = &mut seed.rng();
        let mut shard = TestShard { now_ms: START_MS, ..TestShard::default() };
        let timeout_ms = rng.random_bool(0.3).then(|| extreme_number(rng));
        let due = Due::In(pick(rng, &[0, 0, 0, 1_000]));
        let id = shard.start_with(&definition(rng), |new_run| {
            new_run.spec.timeout_ms = timeout_ms;
            new_run.due = due;
        });
        for _ in 0..ENTRIES_PER_ROUND {
            let state = (&mut shard.rows, &mut shard.meta);
            apply_pile(state, Batch::default(), KINDS, rng, |rows, rng, kind, now_ms| {
                run_request((rows, id), rng, kind, now_ms)
            });
        }
        // Whatever has happened, the run can end, and leaves nothing behind.
        shard.now_ms = shard.meta.now_ms;
        shard.run_until_idle(&[]);
        shard.control(id, RunAction::Pause(false));
        shard.control(id, cancel());
        shard.run_until_idle(&[]);
        shard.assert_pruned_after_retention(&[id]);
    }
}
