//! `boomtool listen`: a callback receiver for all protocols that prints each delivery and a final
//! summary.
//!
//! The handler prints a delivery before responding to it. Every acknowledged delivery has therefore
//! been printed, and if stdout is read slowly, the backpressure reaches the node that sends the
//! deliveries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use boomerang_core::locks::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::Notify;

use super::args::listen::{Listen, StatusArg};
use super::output::{Output, note, payload_text};
use super::{Context, ToolError, interrupted};
use boomerang_core::time_format::format_instant;
use boomerang_receiver::{
    DeliveryKind, Handler, Received, Receiver, Rejection, Reply, Tally, TallySummary, TimedReply,
};
use boomerang_wire::proto::Status;

/// Maximum number of occurrences remembered for duplicate detection. This many take about 100 MB.
const OCCURRENCES_MAX: usize = 1_000_000;

struct Listener {
    args: Listen,
    state: Mutex<State>,
    /// Notified when `--count` is reached or writing the output fails.
    done: Notify,
}

struct State {
    output: Output,
    tally: Tally,
    /// Deliveries that were failed on purpose (`--status`, `--fail-rate`).
    failed: u64,
    /// Requests that were not valid deliveries or had an invalid signature.
    rejected: u64,
    /// The error from writing to stdout, which stops the listener.
    error: Option<ToolError>,
}

/// Connects one protocol's receiver to the shared [`Listener`].
struct ListenerHandler(Arc<Listener>);

impl Handler for ListenerHandler {
    fn handle(&self, received: &Received) -> TimedReply {
        self.0.handle_delivery(received)
    }

    fn on_rejected(&self, from: SocketAddr, reason: &str) {
        self.0.state.lock().rejected += 1;
        note(&format!("rejected a request from {from}: {reason}"));
    }
}

pub(super) async fn run(args: Listen, context: &Context) -> Result<(), ToolError> {
    let on_listening = |receivers: &[Receiver]| {
        for receiver in receivers {
            note(&format!("listening on {}://{}", receiver.protocol(), receiver.local_addr()));
        }
    };
    run_until(args, context.output.clone(), interrupted(), on_listening).await
}

async fn run_until(
    args: Listen,
    output: Output,
    stop: impl Future<Output = ()>,
    on_listening: impl FnOnce(&[Receiver]),
) -> Result<(), ToolError> {
    let state =
        State { output, tally: Tally::new(OCCURRENCES_MAX), failed: 0, rejected: 0, error: None };
    let listener = Arc::new(Listener { args, state: Mutex::new(state), done: Notify::new() });
    let mut receivers = Vec::new();
    for (protocol, address) in listener.args.addresses() {
        let secret = listener.args.secret.clone();
        let receiver =
            Receiver::listen(protocol, address, secret, ListenerHandler(listener.clone())).await;
        receivers.push(
            receiver.map_err(|source| ToolError::Listen { address: address.to_owned(), source })?,
        );
    }
    on_listening(&receivers);
    tokio::select! {
        () = listener.done.notified() => {}
        () = stop => {}
    }
    for receiver in receivers {
        receiver.finish().await;
    }
    listener.print_summary()
}

impl Listener {
    fn handle_delivery(&self, received: &Received) -> TimedReply {
        let mut state = self.state.lock();
        // Do not acknowledge deliveries beyond `--count`, so that the node retries them and a later
        // `boomtool listen` can receive them.
        if self.is_complete(&state) || state.error.is_some() {
            return Reply::Silence.into();
        }
        let fail_rate = self.args.effective_fail_rate();
        let reply = match fail_rate > 0.0 && rand::random::<f64>() < fail_rate {
            true => Reply::Reject(self.rejection()),
            false => Reply::Accept,
        };
        let kind = state.tally.record(received);
        if !self.args.quiet {
            let width = self.args.width;
            let printed = state.output.line(
                || delivery_text(received, kind, &reply, width),
                || delivery_object(received, kind, &reply),
            );
            if let Err(error) = printed {
                state.error = Some(error);
                self.done.notify_one();
                return Reply::Silence.into();
            }
        }
        state.failed += u64::from(reply != Reply::Accept);
        if self.is_complete(&state) {
            self.done.notify_one();
        }
        TimedReply { reply, delay: self.args.delay }
    }

    /// The response to a delivery that is failed on purpose.
    fn rejection(&self) -> Rejection {
        let status = self.args.status.iter().find_map(|status| match status {
            StatusArg::Status(status) => Some(*status),
            StatusArg::Code(_) => None,
        });
        let http_status = self.args.status.iter().find_map(|status| match status {
            StatusArg::Code(code) => Some(*code),
            StatusArg::Status(_) => None,
        });
        Rejection {
            status: status.unwrap_or(Status::Error),
            http_status,
            retry_after: self.args.retry_after,
            ..Rejection::new("simulated failure from boomtool listen")
        }
    }

    fn is_complete(&self, state: &State) -> bool {
        self.args.count.is_some_and(|count| state.tally.deliveries() >= count)
    }

    fn print_summary(&self) -> Result<(), ToolError> {
        let mut state = self.state.lock();
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        let summary = state.tally.summary();
        let text = || summary_text(&summary, state.failed, state.rejected);
        let object = || {
            let mut object = json!(summary);
            object["failed"] = json!(state.failed);
            object["refused"] = json!(state.rejected);
            object
        };
        if self.args.quiet {
            state.output.line(text, object)?;
        } else {
            note(&if state.output.json { object().to_string() } else { text() });
        }
        match self.args.count {
            Some(count) if !self.is_complete(&state) => Err(ToolError::Failed(format!(
                "stopped after {} of {count} deliveries",
                summary.deliveries
            ))),
            _ => Ok(()),
        }
    }
}

fn delivery_text(received: &Received, kind: DeliveryKind, reply: &Reply, width: usize) -> String {
    let lateness =
        received.lateness_us().map_or("no due time".into(), |us| format!("{} ms", millis_text(us)));
    let mut line = format!(
        "{}  {lateness:>12}  {:<4}  {}  attempt {}  occurrence {}  fence {}.{}  {}",
        format_instant(arrived_us(received) / 1000),
        received.protocol.to_string(),
        received.task_id,
        received.attempt,
        received.occurrence,
        received.fence.term,
        received.fence.seq,
        payload_text(&received.payload, width),
    );
    if !received.name.is_empty() {
        line.push_str(&format!("  name {}", payload_text(received.name.as_bytes(), width)));
    }
    if let Some(dead_letter) = &received.dead_letter {
        line.push_str(&format!(
            "  DEAD LETTER {}",
            payload_text(dead_letter.error.as_bytes(), width)
        ));
    }
    line.push_str(match kind {
        DeliveryKind::New => "",
        DeliveryKind::Duplicate => "  DUPLICATE",
        DeliveryKind::Stale => "  STALE",
    });
    line.push_str(if *reply == Reply::Accept { "" } else { "  FAILED" });
    line
}

fn delivery_object(received: &Received, kind: DeliveryKind, reply: &Reply) -> Value {
    let kind = match kind {
        DeliveryKind::New => "new",
        DeliveryKind::Duplicate => "duplicate",
        DeliveryKind::Stale => "stale",
    };
    let dead_letter = received.dead_letter.as_ref();
    let mut object = json!({
        "arrived_us": arrived_us(received),
        "lateness_us": received.lateness_us(),
        "protocol": received.protocol.to_string(),
        "task_id": received.task_id.to_string(),
        "client_id": received.client_id,
        "name": received.name,
        "attempt": received.attempt,
        "occurrence": received.occurrence,
        "due_ms": received.due_ms,
        "fence_term": received.fence.term,
        "fence_seq": received.fence.seq,
        "novelty": kind,
        "accepted": *reply == Reply::Accept,
        "from": received.from.to_string(),
        "dead_letter_id": dead_letter.map(|dead_letter| &dead_letter.id),
        "dead_letter_error": dead_letter.map(|dead_letter| &dead_letter.error),
    });
    if let Some(http) = &received.http {
        let headers = http.headers.iter().map(|(name, value)| {
            (name.to_string(), json!(String::from_utf8_lossy(value.as_bytes())))
        });
        let headers: Map<String, Value> = headers.collect();
        let version = format!("{:?}", http.version);
        object["http"] = json!({
            "target": http.target,
            "version": version,
            "signed": http.signed,
            "headers": headers,
        });
    }
    match std::str::from_utf8(&received.payload) {
        Ok(text) => object["payload"] = text.into(),
        Err(_) => object["payload_base64"] = data_encoding::BASE64.encode(&received.payload).into(),
    }
    object
}

fn arrived_us(received: &Received) -> u64 {
    let since_epoch = received.arrived_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// Formats microseconds as signed milliseconds with 3 decimals.
fn millis_text(us: i64) -> String {
    let sign = if us < 0 { '-' } else { '+' };
    format!("{sign}{}.{:03}", us.unsigned_abs() / 1000, us.unsigned_abs() % 1000)
}

fn summary_text(summary: &TallySummary, failed: u64, rejected: u64) -> String {
    let lateness = &summary.lateness_us;
    let [p50, p90, p99, p999, max] =
        [lateness.p50, lateness.p90, lateness.p99, lateness.p999, lateness.max]
            .map(|us| format!("{}.{:03}", us / 1000, us % 1000));
    format!(
        "fired {}  deliveries {}  duplicates {} ({} stale)  early {}  failed {failed}  rejected \
         {rejected}  lateness ms: p50 {p50}  p90 {p90}  p99 {p99}  p999 {p999}  max {max}",
        summary.fired, summary.deliveries, summary.duplicates, summary.stale, summary.early,
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::net::TcpStream;
    use tokio::sync::oneshot;

    use prost::Message as _;

    use super::super::args::{Cli, Command, Format};
    use super::super::tests::CapturedOutput;
    use super::*;
    use boomerang_client::fake::{Peer, task_id};
    use boomerang_wire::proto::{CallbackRequest, Status, boomerang_envelope::Payload};

    fn delivery(random: u64) -> Payload {
        Payload::CallbackRequest(CallbackRequest {
            task_id: task_id(random).to_string(),
            payload: "hello".into(),
            attempt: 1,
            due_ms: 1_700_000_000_000,
            fence_term: 2,
            fence_seq: 17,
            ..Default::default()
        })
    }

    /// Runs `listen` with `flags` until `stop` fires. Returns a connection for sending deliveries
    /// to it, its captured output and its Tokio task handle.
    async fn start(
        flags: &str,
        stop: oneshot::Receiver<()>,
    ) -> (Peer, CapturedOutput, tokio::task::JoinHandle<Result<(), ToolError>>) {
        let line = format!("boomtool listen --tcp 127.0.0.1:0 {flags}");
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Listen(args) = cli.command else { unreachable!() };
        let printed = CapturedOutput::default();
        let output = Output::new(printed.clone(), cli.global.format(), false);
        let (address_tx, address_rx) = oneshot::channel();
        let on_listening =
            move |receivers: &[Receiver]| address_tx.send(receivers[0].local_addr()).unwrap();
        let stop = async { stop.await.unwrap_or(()) };
        let listener = tokio::spawn(run_until(*args, output, stop, on_listening));
        let sender = Peer::new(TcpStream::connect(address_rx.await.unwrap()).await.unwrap());
        (sender, printed, listener)
    }

    #[tokio::test]
    async fn acknowledges_deliveries_and_exits_after_count() {
        let (_stop, stop_rx) = oneshot::channel();
        let (mut sender, printed, listener) = start("--count 2", stop_rx).await;
        for request_id in [1, 2] {
            sender.send(request_id, delivery(request_id)).await;
            let envelope = sender.next().await.unwrap();
            let Some(Payload::CallbackResponse(response)) = envelope.payload else {
                panic!("expected a callback response")
            };
            assert_eq!((envelope.request_id, response.status()), (request_id, Status::Ok));
        }
        listener.await.unwrap().unwrap();
        let text = printed.text();
        assert_eq!(text.lines().count(), 2);
        for part in [
            &task_id(1).to_string(),
            "attempt 1",
            "occurrence 0",
            "fence 2.17",
            "\"hello\"",
            " ms  ",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[tokio::test]
    async fn quiet_prints_the_summary_only() {
        let (_stop, stop_rx) = oneshot::channel();
        let (mut sender, printed, listener) =
            start("--count 2 --quiet --json --status error", stop_rx).await;
        for request_id in [1, 2] {
            sender.send(request_id, delivery(7)).await;
            let envelope = sender.next().await.unwrap();
            let Some(Payload::CallbackResponse(response)) = envelope.payload else {
                panic!("expected a callback response")
            };
            assert_eq!(response.status(), Status::Error);
        }
        listener.await.unwrap().unwrap();
        let summary: Value = serde_json::from_str(&printed.text()).unwrap();
        assert_eq!(
            (&summary["fired"], &summary["duplicates"], &summary["early"]),
            (&json!(1), &json!(1), &json!(0))
        );
        assert!(summary["lateness_us"]["p999"].as_u64().unwrap() > 0, "{summary}");
    }

    #[tokio::test]
    async fn interrupt_fails_only_if_count_is_not_reached() {
        for (flags, succeeds) in [("--json", true), ("--json --count 5", false)] {
            let (stop, stop_rx) = oneshot::channel();
            let (mut sender, printed, listener) = start(flags, stop_rx).await;
            sender.send(1, delivery(1)).await;
            sender.next().await.unwrap();
            stop.send(()).unwrap();
            let result = listener.await.unwrap();
            assert_eq!(result.is_ok(), succeeds, "{flags}: {result:?}");
            let object: Value = serde_json::from_str(&printed.text()).unwrap();
            assert_eq!((&object["payload"], &object["fence_seq"]), (&json!("hello"), &json!(17)));
        }
    }

    #[tokio::test]
    async fn closed_pipe_exits_without_acknowledging() {
        struct Closed;
        impl std::io::Write for Closed {
            fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
                Err(std::io::ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> std::io::Result<()> {
                Ok(())
            }
        }
        let cli = Cli::try_parse_from(["boomtool", "listen", "--tcp", "127.0.0.1:0"]).unwrap();
        let Command::Listen(args) = cli.command else { unreachable!() };
        let (address_tx, address_rx) = oneshot::channel();
        let on_listening =
            move |receivers: &[Receiver]| address_tx.send(receivers[0].local_addr()).unwrap();
        let output = Output::new(Closed, Format::Table, false);
        let listener = tokio::spawn(run_until(*args, output, std::future::pending(), on_listening));
        let mut sender = Peer::new(TcpStream::connect(address_rx.await.unwrap()).await.unwrap());
        sender.send(1, delivery(1)).await;
        assert!(
            sender.next().await.is_none(),
            "a delivery that was not printed should not be acknowledged"
        );
        assert_eq!(listener.await.unwrap().unwrap_err().exit_code(), 0);
    }

    #[tokio::test]
    async fn address_in_use_error_has_hint() {
        let occupied_socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let line = format!("listen --tcp {}", occupied_socket.local_addr().unwrap());
        let error = super::super::tests::boomtool(&line).await.1.unwrap_err();
        assert!(error.to_string().starts_with("cannot listen on 127.0.0.1:"), "{error}");
        assert!(error.hint().unwrap().contains("port 0"));
    }

    #[tokio::test]
    async fn listens_on_all_protocols_at_once() {
        let line = "boomtool listen --tcp 127.0.0.1:0 --grpc 127.0.0.1:0 --http 127.0.0.1:0 --udp \
                    127.0.0.1:0 --count 4";
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Listen(args) = cli.command else { unreachable!() };
        let printed = CapturedOutput::default();
        let (address_tx, address_rx) = oneshot::channel();
        let on_listening = move |receivers: &[Receiver]| {
            address_tx
                .send(receivers.iter().map(Receiver::local_addr).collect::<Vec<_>>())
                .unwrap();
        };
        let output = Output::new(printed.clone(), Format::Table, false);
        let listener = tokio::spawn(run_until(*args, output, std::future::pending(), on_listening));
        let [tcp, grpc, http, udp] = address_rx.await.unwrap().try_into().unwrap();
        let Payload::CallbackRequest(request) = delivery(1) else { unreachable!() };

        let mut sender = Peer::new(TcpStream::connect(tcp).await.unwrap());
        sender.send(1, delivery(1)).await;
        sender.next().await.unwrap();
        let grpc = format!("http://{grpc}");
        let mut sender =
            boomerang_wire::proto::boomerang_callback_client::BoomerangCallbackClient::connect(
                grpc,
            )
            .await
            .unwrap();
        sender.on_task_expired(CallbackRequest { fence_seq: 16, ..request.clone() }).await.unwrap();
        boomerang_tls::install_provider();
        let post = reqwest::Client::new().post(format!("http://{http}/x"));
        let post = post
            .header("X-Boomerang-Task-Id", task_id(2).to_string())
            .header("X-Boomerang-Name", "n");
        assert_eq!(post.send().await.unwrap().status(), 204);
        let sender = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        sender.send_to(&request.encode_to_vec(), udp).await.unwrap();

        listener.await.unwrap().unwrap();
        let text = printed.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        for (line, protocol, end) in [
            (lines[0], "  tcp   ", "\"hello\""),
            (lines[1], "  grpc  ", "  STALE"),
            (lines[2], "  http  ", "  name \"n\""),
            (lines[3], "  udp   ", "  DUPLICATE"),
        ] {
            assert!(line.contains(protocol) && line.ends_with(end), "{line}");
        }
    }

    #[tokio::test]
    async fn unsigned_request_is_rejected_and_counted() {
        let line = "boomtool listen --http 127.0.0.1:0 --secret s --quiet --json --status 429 \
                    --retry-after 3s";
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        let Command::Listen(args) = cli.command else { unreachable!() };
        let secret = args.secret.clone().unwrap();
        let printed = CapturedOutput::default();
        let (address_tx, address_rx) = oneshot::channel();
        let (stop, stop_rx) = oneshot::channel();
        let on_listening =
            move |receivers: &[Receiver]| address_tx.send(receivers[0].local_addr()).unwrap();
        let output = Output::new(printed.clone(), Format::Json, false);
        let listener =
            tokio::spawn(run_until(*args, output, async { stop_rx.await.unwrap() }, on_listening));
        let url = format!("http://{}/", address_rx.await.unwrap());
        boomerang_tls::install_provider();
        let post = || {
            reqwest::Client::new()
                .post(&url)
                .header("X-Boomerang-Task-Id", task_id(1).to_string())
                .body("x")
        };
        assert_eq!(post().send().await.unwrap().status(), 401);
        let now = std::time::SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let signature = boomerang_receiver::signature::sign(&secret, "m", now, b"x");
        let signed = post().header("webhook-id", "m").header("webhook-timestamp", now.to_string());
        let response = signed.header("webhook-signature", signature).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), response.headers()["retry-after"].to_str().unwrap()),
            (429, "3")
        );
        stop.send(()).unwrap();
        listener.await.unwrap().unwrap();
        let summary: Value = serde_json::from_str(&printed.text()).unwrap();
        assert_eq!(
            (&summary["refused"], &summary["failed"], &summary["fired"]),
            (&json!(1), &json!(1), &json!(1))
        );
    }

    #[tokio::test]
    async fn status_and_fail_rate_control_response() {
        for (flags, should_fail) in
            [("", false), ("--status overloaded", true), ("--fail-rate 0 --status 503", false)]
        {
            let (_stop, stop_rx) = oneshot::channel();
            let (mut sender, printed, listener) =
                start(&format!("--count 1 --json {flags}"), stop_rx).await;
            sender.send(1, delivery(1)).await;
            let Some(Payload::CallbackResponse(response)) = sender.next().await.unwrap().payload
            else {
                panic!()
            };
            let expected = if should_fail { Status::Overloaded } else { Status::Ok };
            assert_eq!(response.status(), expected, "{flags}");
            listener.await.unwrap().unwrap();
            let object: Value = serde_json::from_str(&printed.text()).unwrap();
            assert_eq!(object["accepted"], !should_fail);
        }
    }

    #[test]
    fn milliseconds_have_a_sign_and_three_decimals() {
        assert_eq!(["+0.482", "-0.001", "+12.000"], [482, -1, 12_000].map(millis_text));
    }
}
