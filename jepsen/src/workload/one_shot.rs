//! Tasks that are due once, with short or long delays. While they are pending, get and list
//! requests read them.

use boomerang_core::ItemId;
use rand::RngExt;

use super::WorkloadProcess;
use crate::history::{Due, Registration};
use crate::payload::Payload;

/// How many of its latest tasks a process keeps as targets for get requests.
const RECENT_TASKS_MAX: usize = 32;
/// Enough attempts to outlast any period in which the receiver is unreachable.
pub(super) const ATTEMPTS: u32 = 1_000;
const DELAY_MS_MAX: u64 = 20_000;

pub(super) async fn run(process: &mut WorkloadProcess) {
    let mut recent_tasks: Vec<(Payload, ItemId)> = Vec::new();
    while process.tick().await {
        if !recent_tasks.is_empty() && process.rng.random_ratio(1, 3) {
            let (payload, task) = recent_tasks[process.rng.random_range(0..recent_tasks.len())];
            process.requester.get(payload, task).await;
            continue;
        }
        if process.rng.random_ratio(1, 40) {
            process.requester.list().await;
            continue;
        }
        let payload = Payload::plain(process.shared.new_token());
        if let Some(task) = register(process, payload).await {
            if recent_tasks.len() == RECENT_TASKS_MAX {
                recent_tasks.remove(0);
            }
            recent_tasks.push((payload, task));
        }
    }
}

async fn register(process: &mut WorkloadProcess, payload: Payload) -> Option<ItemId> {
    // Most tasks are due within seconds. The rest are due late enough to stay in the on-disk
    // due-time index across leader changes.
    let delay_ms = match process.rng.random_range(0..10) {
        0 => process.rng.random_range(0..50),
        1..7 => process.rng.random_range(50..4_000),
        _ => process.rng.random_range(4_000..DELAY_MS_MAX),
    };
    let due = match process.rng.random_ratio(1, 4) {
        true => Due::At(process.now_ms() + delay_ms),
        false => Due::In(delay_ms),
    };
    let registration = Registration { due, ..process.registration(payload, ATTEMPTS) };
    let request = process.request(payload, ATTEMPTS);
    process.requester.register(registration, request).await.map(|registered| registered.task_id)
}
