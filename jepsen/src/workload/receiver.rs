//! Callback receivers for every protocol. They record each delivery and respond as its payload
//! specifies.
//!
//! If the payload has the `fenced` flag, they also use fencing tokens to ignore duplicate
//! deliveries (see [`crate::effects`]).

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{Callback, Protocol};
use boomerang_receiver::{Received, Receiver, Reply, TimedReply};

use super::CALLBACK_TIMEOUT_MS;
use super::flows::receiver::IncomingAttempt;
use crate::effects::Effects;
use crate::history::{Delivery, EventType, Recorder};
use crate::payload::Payload;

const PROTOCOLS: [Protocol; 4] = [Protocol::Tcp, Protocol::Http, Protocol::Grpc, Protocol::Udp];
/// Percentage of fenced occurrences whose first attempt gets no response.
const SILENT_PERCENT: u64 = 5;
/// Percentage of fenced occurrences that get a delayed response.
const LATE_PERCENT: u64 = 10;

pub struct Receivers {
    by_protocol: Vec<Receiver>,
    /// Receives timetable and workflow callbacks. It has its own port, and so its own circuit
    /// breaker, so that failures of these callbacks do not delay other tasks.
    flows: Receiver,
    host: IpAddr,
}

struct Sink {
    recorder: Recorder,
    effects: Mutex<Effects>,
}

impl Receivers {
    pub async fn start(host: IpAddr, recorder: Recorder) -> std::io::Result<Self> {
        let sink = Arc::new(Sink { recorder, effects: Mutex::default() });
        let mut by_protocol = Vec::new();
        for protocol in PROTOCOLS {
            let sink = sink.clone();
            let handler = move |received: &Received| sink.receive(received);
            by_protocol.push(
                Receiver::listen(protocol, &SocketAddr::new(host, 0).to_string(), None, handler)
                    .await?,
            );
        }
        let handler = move |received: &Received| {
            let Received { task_id: task, occurrence, attempt, due_ms, fence, .. } = *received;
            let incoming = IncomingAttempt {
                payload: &received.payload,
                task,
                occurrence,
                attempt,
                due_ms,
                fence,
            };
            TimedReply::from(incoming.receive(&sink.recorder).map_or_else(
                || Reply::reject("rejected as specified by the payload"),
                Reply::Output,
            ))
        };
        let flows =
            Receiver::listen(Protocol::Http, &SocketAddr::new(host, 0).to_string(), None, handler)
                .await?;
        Ok(Self { by_protocol, flows, host })
    }

    pub fn flows_url(&self) -> String {
        format!("http://{}/", self.flows.local_addr())
    }

    pub fn callback(&self, protocol: Protocol) -> Callback {
        let receiver = self.by_protocol.iter().find(|receiver| receiver.protocol() == protocol);
        let port = receiver.expect("every protocol has a receiver").local_addr().port();
        let address = SocketAddr::new(self.host, port);
        let endpoint = match protocol {
            Protocol::Http | Protocol::Grpc => format!("http://{address}"),
            Protocol::Tcp | Protocol::Udp => address.to_string(),
            Protocol::Queue
            | Protocol::Workflow
            | Protocol::Destination
            | Protocol::Nats
            | Protocol::Kafka
            | Protocol::Amqp => {
                unreachable!("queue, workflow and destination callbacks have no receiver")
            }
        };
        Callback::new(protocol, &endpoint).expect("an address is a valid endpoint")
    }

    /// The URL to which the cluster sends copies of dead letters.
    pub fn dead_letter_url(&self) -> String {
        format!("tcp://{}", self.callback(Protocol::Tcp).endpoint)
    }
}

impl Sink {
    fn receive(&self, received: &Received) -> TimedReply {
        // The payload's token identifies the task in the history. An unparsable payload gets token
        // 0, which the checkers report as never registered.
        let payload = Payload::parse(&received.payload).unwrap_or_default();
        let is_dead_letter = received.dead_letter.is_some();
        let response =
            if is_dead_letter { Reply::Accept.into() } else { choose_response(&payload, received) };
        // Hold the lock while recording, so that the history lists deliveries in the order in which
        // their fencing tokens were checked.
        let mut effects = self.effects.lock();
        let effect = (payload.fenced && !is_dead_letter).then(|| {
            let accepted = received.attempt > payload.rejections;
            effects.try_apply(received.task_id, received.occurrence, received.fence, accepted)
        });
        self.recorder.record(EventType::Delivered(Delivery {
            token: payload.token,
            task: received.task_id.to_string(),
            occurrence: received.occurrence,
            attempt: received.attempt,
            version: payload.version,
            due_ms: received.due_ms,
            fence: received.fence,
            accepted: response.reply == Reply::Accept,
            effect,
            dead_letter: is_dead_letter,
            datagram: received.protocol == Protocol::Udp,
        }));
        response
    }
}

/// Chooses the response. The choice is deterministic for a given delivery.
fn choose_response(payload: &Payload, received: &Received) -> TimedReply {
    if received.attempt <= payload.rejections {
        return Reply::reject(format!("rejecting the first {} attempts", payload.rejections))
            .into();
    }
    let mut hasher = DefaultHasher::new();
    (payload.token, received.occurrence).hash(&mut hasher);
    let roll = hasher.finish() % 100;
    match payload.fenced {
        true if received.attempt == 1 && roll < SILENT_PERCENT => Reply::Silence.into(),
        true if roll < SILENT_PERCENT + LATE_PERCENT => TimedReply {
            reply: Reply::Accept,
            delay: Duration::from_millis(CALLBACK_TIMEOUT_MS / 2),
        },
        _ => Reply::Accept.into(),
    }
}
