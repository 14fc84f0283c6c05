//! Simulated callback receivers. They record each delivery and respond as its payload specifies.
//!
//! During the fault phase, requests and responses can be delayed or lost. If the payload has the
//! `fenced` flag, the receiver uses fencing tokens to ignore duplicate deliveries. Other deliveries
//! are simply accepted or rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{Delivery, Failure, FailureClass, Protocol};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio_util::sync::CancellationToken;

use crate::effects::Effects;
use crate::history::{self, EventType, Recorder};
use crate::payload::Payload;
use crate::workload::flows::receiver::IncomingAttempt;

/// The callback URL of timetables and workflow steps. No other simulated callback uses HTTP.
pub const FLOWS_URL: &str = "http://flows.example/hook";
/// One-way latency between a node and a receiver.
const LATENCY_MS: (u64, u64) = (1, 15);
const SLOW_LATENCY_MS: (u64, u64) = (100, 1_200);

pub struct Receivers {
    recorder: Recorder,
    state: Mutex<State>,
    /// True during the fault phase, when requests and responses may be delayed or lost.
    faults_active: AtomicBool,
}

struct State {
    rng: SmallRng,
    effects: Effects,
}

/// Network behavior for one delivery, chosen when it is dispatched.
struct Transit {
    request_latency: Duration,
    response_latency: Duration,
    request_lost: bool,
    response_lost: bool,
}

impl Receivers {
    pub fn new(recorder: Recorder, rng: SmallRng) -> Self {
        let state = Mutex::new(State { rng, effects: Effects::default() });
        Self { recorder, state, faults_active: AtomicBool::new(false) }
    }

    pub fn set_faults_active(&self, faults_active: bool) {
        self.faults_active.store(faults_active, Ordering::SeqCst);
    }

    pub fn faults_active(&self) -> bool {
        self.faults_active.load(Ordering::SeqCst)
    }

    fn random_transit(&self) -> Transit {
        let faults_active = self.faults_active.load(Ordering::SeqCst);
        let rng = &mut self.state.lock().rng;
        let slow = faults_active && rng.random_bool(0.03);
        let (min_ms, max_ms) = if slow { SLOW_LATENCY_MS } else { LATENCY_MS };
        let mut latency = || Duration::from_millis(rng.random_range(min_ms..max_ms));
        let request_latency = latency();
        let response_latency = latency();
        let request_lost = faults_active && rng.random_bool(0.03);
        let response_lost = faults_active && rng.random_bool(0.05);
        Transit { request_latency, response_latency, request_lost, response_lost }
    }

    /// Records a delivery and returns the response body, or `None` to reject it.
    fn receive(&self, delivery: &Delivery) -> Option<Bytes> {
        if delivery.policy.callback.protocol == Protocol::Http {
            let Delivery { task, occurrence, attempt, due_ms, fence, .. } = *delivery;
            let incoming = IncomingAttempt {
                payload: &delivery.payload,
                task,
                occurrence,
                attempt,
                due_ms,
                fence,
            };
            return incoming.receive(&self.recorder);
        }
        // The payload's token identifies the task in the history. An unparsable payload gets token
        // 0, which the checkers report as never registered.
        let payload = Payload::parse(&delivery.payload).unwrap_or_default();
        let accepted = delivery.attempt > payload.rejections;
        let effect = payload.fenced.then(|| {
            let effects = &mut self.state.lock().effects;
            effects.try_apply(delivery.task, delivery.occurrence, delivery.fence, accepted)
        });
        self.recorder.record(EventType::Delivered(history::Delivery {
            token: payload.token,
            task: delivery.task.to_string(),
            occurrence: delivery.occurrence,
            attempt: delivery.attempt,
            version: payload.version,
            due_ms: delivery.due_ms,
            fence: delivery.fence,
            accepted,
            effect,
            dead_letter: delivery.dead_letter.is_some(),
            datagram: false,
        }));
        accepted.then(Bytes::new)
    }
}

/// Sends the callbacks of one incarnation (one start of a node) to the simulated receivers.
pub struct SimCallbackTransport {
    pub receivers: Arc<Receivers>,
    pub stopped: CancellationToken,
}

impl boomerang_callback::CallbackTransport for SimCallbackTransport {
    fn send(
        &self,
        delivery: Delivery,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(), Failure>> {
        self.send_with_output(delivery, timeout).map_ok(drop).boxed()
    }

    fn send_with_output(
        &self,
        delivery: Delivery,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let receivers = self.receivers.clone();
        let stopped = self.stopped.clone();
        let attempt = async move {
            if stopped.is_cancelled() {
                return std::future::pending().await;
            }
            let transit = receivers.random_transit();
            let (sender, response) = tokio::sync::oneshot::channel();
            // Once sent, the request arrives even if the sending node crashes.
            tokio::spawn(async move {
                tokio::time::sleep(transit.request_latency).await;
                if transit.request_lost {
                    return std::future::pending().await;
                }
                let result = receivers.receive(&delivery);
                if transit.response_lost {
                    return std::future::pending().await;
                }
                tokio::time::sleep(transit.response_latency).await;
                let _ = sender.send(result);
            });
            let response = tokio::time::timeout(timeout, response).await;
            if stopped.is_cancelled() {
                return std::future::pending().await;
            }
            match response {
                Ok(Ok(Some(body))) => Ok(body),
                Ok(Ok(None)) => {
                    Err(Failure::new(FailureClass::BadStatus, "receiver rejected the attempt"))
                }
                Ok(Err(_)) | Err(_) => {
                    Err(Failure::new(FailureClass::Timeout, "response timed out"))
                }
            }
        };
        attempt.boxed()
    }
}
