//! A steady load of one-shot tasks that are not recorded in the history. Each takes only three
//! bytes of memory here, which is enough to check that none is lost or early.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::Client;
use boomerang_core::locks::Mutex;
use boomerang_core::{Callback, ClientId, Protocol, Retry};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_wire::convert::{callback_to, retry_to};
use boomerang_wire::proto;
use futures::future::join_all;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::check::{Findings, Verdict};
use crate::workload::{self, Target, WorkloadError};

const TASKS_PER_BATCH: u32 = 50;
/// Each sender has at most one batch in flight.
const SENDERS: u32 = 16;
const DELAY_MS: std::ops::Range<u64> = 500..10_000;
const PAYLOAD_BYTES: usize = 100;
/// One task in this many has an idempotency key, which expires during the test.
const KEYED_ONE_IN: usize = 500;
const KEY_TTL_MS: u64 = 60_000;
/// Enough attempts to outlast any fault.
const ATTEMPTS: u32 = 1_000;

#[derive(Debug, Clone, Copy, Default)]
struct TaskState {
    acknowledged: bool,
    delivered: bool,
    early: bool,
}

pub(super) struct BulkLoad {
    client: Client,
    callback: Callback,
    /// Time between two batches of one sender.
    interval: Duration,
    /// Indexed by the number in the task's payload.
    tasks: Arc<Mutex<Vec<TaskState>>>,
    _receiver: Receiver,
}

impl BulkLoad {
    /// `rate` is in tasks per second.
    pub async fn connect(target: &Target, rate: u32) -> Result<Self, WorkloadError> {
        let tasks = Arc::new(Mutex::new(Vec::<TaskState>::new()));
        let received_tasks = tasks.clone();
        let handler = move |received: &Received| {
            let number = str::from_utf8(&received.payload)
                .ok()
                .and_then(|text| text.trim().parse::<usize>().ok());
            // A corrupt payload leaves its task undelivered.
            let mut tasks = received_tasks.lock();
            if let Some(task) = number.and_then(|number| tasks.get_mut(number)) {
                task.delivered = true;
                task.early |= received.lateness_us().is_some_and(|late_us| late_us < 0);
            }
            Reply::Accept.into()
        };
        let address = target.receiver_host;
        let receiver = Receiver::bind(&SocketAddr::new(address, 0).to_string(), handler)
            .await
            .map_err(|source| WorkloadError::Listen { address, source })?;
        Ok(Self {
            client: workload::connect(target, &ClientId::ADMIN.parse()?, &target.password, true)
                .await?,
            callback: Callback::new(Protocol::Tcp, &receiver.local_addr().to_string())?,
            interval: Duration::from_secs(1) * TASKS_PER_BATCH * SENDERS / rate,
            tasks,
            _receiver: receiver,
        })
    }

    pub async fn run(&self, stop: &CancellationToken) {
        let send_batches = async |sender: u32| {
            tokio::time::sleep(self.interval * sender / SENDERS).await;
            let mut ticks = tokio::time::interval(self.interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while stop.run_until_cancelled(ticks.tick()).await.is_some() {
                self.send_batch().await;
            }
        };
        join_all((0..SENDERS).map(send_batches)).await;
    }

    async fn send_batch(&self) {
        let numbers = {
            let mut tasks = self.tasks.lock();
            let numbers = tasks.len()..tasks.len() + TASKS_PER_BATCH as usize;
            tasks.resize(numbers.end, TaskState::default());
            numbers
        };
        let batch = numbers.clone().map(|number| self.task(number)).collect();
        // No guarantee applies to a task that was not acknowledged.
        let results =
            async { self.client.send_tasks(batch).await?.await }.await.unwrap_or_default();
        for (task, result) in self.tasks.lock()[numbers].iter_mut().zip(results) {
            task.acknowledged = result.is_ok();
        }
    }

    fn task(&self, number: usize) -> proto::Task {
        let is_keyed = number.is_multiple_of(KEYED_ONE_IN);
        proto::Task {
            payload: format!("{number:<PAYLOAD_BYTES$}").into(),
            delay_ms: rand::random_range(DELAY_MS),
            idempotency_key: if is_keyed { number.to_string() } else { String::new() },
            idempotency_ttl_ms: if is_keyed { KEY_TTL_MS } else { 0 },
            callback: Some(callback_to(&self.callback)),
            retry: Some(retry_to(&Retry { attempts_max: ATTEMPTS, ..Retry::default() })),
            ..Default::default()
        }
    }

    pub fn verdict(&self) -> Verdict {
        check(&self.tasks.lock())
    }
}

fn check(tasks: &[TaskState]) -> Verdict {
    let mut findings = Findings::new(
        "bulk",
        "Every acknowledged task of the bulk load is delivered, and none early",
    );
    for (number, task) in tasks.iter().enumerate() {
        if task.acknowledged && !task.delivered {
            findings.add([], format!("bulk task {number}: acknowledged, but never delivered"));
        }
        if task.early {
            findings.add([], format!("bulk task {number}: arrived before it was due"));
        }
    }
    let acknowledged = tasks.iter().filter(|task| task.acknowledged).count() as u64;
    if acknowledged == 0 {
        findings.add([], "no activity: no bulk task was acknowledged".to_owned());
    }
    findings.verdict(vec![("sent", tasks.len() as u64), ("acknowledged", acknowledged)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_early_tasks_are_violations() {
        let valid = TaskState { acknowledged: true, delivered: true, early: false };
        let unacknowledged = TaskState::default();
        assert!(check(&[valid, unacknowledged]).holds());
        let lost = TaskState { delivered: false, ..valid };
        let early = TaskState { early: true, ..valid };
        assert_eq!(check(&[valid, lost, early]).violations.len(), 2);
        assert!(!check(&[unacknowledged]).holds(), "a load without tasks should not pass");
    }
}
