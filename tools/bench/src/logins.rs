//! `boomerang-bench logins`: how a password-guessing attack affects other clients.
//!
//! Registrations are sent at a fixed rate, regardless of responses. Each round measures this load
//! alone, and then during an attack: logins with wrong passwords, each on a new connection.
//!
//! The logins use both existing and unknown client names. They come from many loopback addresses,
//! so a limit per address is not enough to stop them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::locks::Mutex;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{AuthHandshake, BoomerangEnvelope, Status};
use boomerang_wire::{FRAME_BYTES_MAX, decode_envelope, encode_frame, frame_codec};
use bytes::BytesMut;
use futures::StreamExt;
use serde_json::{Map, Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use tokio_util::codec::FramedRead;
use tokio_util::task::AbortOnDropHandle;

use super::args::{LoginsBench, RequestKind};
use super::deliveries::rate;
use super::load::{micros, put_client};
use super::local_cluster::LocalCluster;
use super::overload::{LoadGenerator, RequestStats, wait_for_pending};
use super::report::{Counts, Report, Timing};
use super::{Bench, configuration};
use boomerang_core::Protocol;
use boomerang_receiver::Percentiles;
use boomtool::{Global, ToolError, millis};

/// The goal is that the attack increases p99 registration latency by at most this factor.
const SLOWDOWN_MAX: u64 = 2;
/// Number of existing clients to attack. The attack also uses the same number of unknown names.
const NAMES: u64 = 20;
/// Timeout for one login attempt, including connecting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of login attempts in flight. Each uses a file descriptor in this process and on
/// the node.
const LOGINS_IN_FLIGHT_MAX: u32 = 2_000;
/// The latency is inconclusive if the attack reaches less than this percentage of `--logins`.
const ATTEMPTED_PERCENT_MIN: u64 = 90;
/// Number of rounds. Each round measures once without the attack and once with it, so that
/// background work such as compaction affects both measurements.
const ROUNDS: u32 = 6;
/// Unmeasured time at the start of each measurement.
const WARM_UP: Duration = Duration::from_millis(500);
/// Interval at which the attack wakes up to start the logins whose time has come.
const TICK: Duration = Duration::from_millis(2);

pub(super) async fn run(args: LoginsBench, global: &Global) -> Result<Report, ToolError> {
    let LoginsBench { rate: per_second, logins, addresses, time, open_loop, server } = args;
    let cluster = LocalCluster::start(1, server, global, open_loop.quiet).await?;
    let load = open_loop.load();
    let params = json!({ "rate": per_second, "logins": logins, "addresses": addresses, "time_ms": millis(time) });
    let configuration = configuration(&load, cluster.configuration(), params);
    // No deliveries are expected.
    let bench = Bench::connect(&load, cluster.options(), Protocol::Tcp, 0).await?;
    add_clients(&bench).await?;
    let generator = LoadGenerator::new(bench, vec![RequestKind::Single], 1);
    let offered_rates = BTreeMap::from([(RequestKind::Single, per_second as f64)]);
    let node = cluster.addresses()[0].parse().expect("a local node has a valid address");
    let attempts = Arc::new(LoginAttempts::new());
    let mut attack_time = Duration::ZERO;
    let mut baseline = Vec::new();
    let mut under_attack = Vec::new();
    let mut total = RequestStats::new();
    // Returns the stats after the warm-up. `total` includes the warm-up.
    let mut measure = async || {
        let mut stats = RequestStats::new();
        for time in [WARM_UP, time / ROUNDS] {
            generator.offer(&offered_rates, time, open_loop.inflight_max).await;
            stats =
                std::mem::replace(&mut *generator.stats(RequestKind::Single), RequestStats::new());
            total.add(&stats);
        }
        stats
    };
    for _ in 0..ROUNDS {
        generator.bench.progress.phase("registering", 0);
        baseline.push(measure().await);
        generator.bench.progress.phase("registering during login attack", 0);
        let start = Instant::now();
        let attack = AbortOnDropHandle::new(tokio::spawn(guess_passwords(
            node,
            logins,
            addresses,
            attempts.clone(),
        )));
        under_attack.push(measure().await);
        drop(attack);
        attack_time += start.elapsed();
        attempts.wait_until_finished().await;
    }
    let mut counts = Counts {
        sent: total.offered() - total.not_sent,
        acknowledged: total.accepted,
        rejected: total.rejected,
        ..Default::default()
    };

    let tracker = std::mem::take(&mut *generator.tracker());
    let lower_bound = tracker.pending_bounds().0;
    counts.lost = wait_for_pending(&cluster, lower_bound)
        .await
        .map_or(0, |pending| lower_bound.saturating_sub(pending));
    let exited = cluster.exited_nodes();
    let mut violations: Vec<String> =
        exited.iter().map(|node| format!("node {node} exited unexpectedly")).collect();
    let results = attempts.results.lock().clone();
    let attempted: u64 = results.values().sum();
    let logins_per_second = rate(attempted, micros(attack_time));
    let timings = [slowdown(&baseline, &under_attack), attack_rate(logins, logins_per_second)];
    if let Some(accepted_logins) = results.get(Status::Ok.as_str_name()) {
        violations.push(format!("{accepted_logins} logins with a wrong password were accepted"));
    }
    if logins > 0 && attempted == 0 {
        violations.push("the attack attempted no logins".to_owned());
    }
    if median_p99_us(&baseline).is_some() && median_p99_us(&under_attack).is_none() {
        violations.push("the attack kept over 1% of registrations from being stored".to_owned());
    }
    let baseline = sum(&baseline);
    let under_attack = sum(&under_attack);
    let latency_us = Percentiles::from_histogram(&under_attack.accepted_us);
    let extra = Map::from_iter([
        ("baseline_us".to_owned(), json!(Percentiles::from_histogram(&baseline.accepted_us))),
        ("under_attack_us".to_owned(), json!(latency_us)),
        ("logins_per_second".to_owned(), json!(logins_per_second)),
        (
            "logins".to_owned(),
            results.into_iter().map(|(result, times)| (result, json!(times))).collect::<Value>(),
        ),
        ("not_sent".to_owned(), json!(total.not_sent)),
        Timing::field(&timings),
    ]);
    Ok(Report {
        bench: "logins",
        configuration,
        counts,
        per_second: rate(under_attack.accepted, micros(time)),
        latency_us,
        lateness_us: None,
        expect_faults: false,
        violations,
        extra,
        failures: total.failures,
    })
}

/// Registers the clients whose passwords the attack guesses.
async fn add_clients(bench: &Bench) -> Result<(), ToolError> {
    for number in 0..NAMES {
        let password = format!("{:032x}", rand::random::<u128>());
        put_client(&bench.clients[0], &client_name(number), &password, Vec::new()).await?;
    }
    Ok(())
}

/// Compares the rate that the attack reached with `--logins`.
fn attack_rate(logins: u64, logins_per_second: f64) -> Timing {
    let rate_min = logins * ATTEMPTED_PERCENT_MIN / 100;
    Timing {
        name: "logins, rate of the attack".to_owned(),
        measured: format!("{logins_per_second}/s"),
        goal: format!("{rate_min}/s"),
        is_met: logins_per_second >= rate_min as f64,
    }
}

fn sum(rounds: &[RequestStats]) -> RequestStats {
    let mut total = RequestStats::new();
    rounds.iter().for_each(|round| total.add(round));
    total
}

/// The p99 latency over all offered registrations, treating those not accepted as infinitely slow.
/// `None` if more than 1% were not accepted.
fn p99_us(stats: &RequestStats) -> Option<u64> {
    let quantile = 0.99 * stats.offered() as f64 / stats.accepted.max(1) as f64;
    (quantile <= 1.0).then(|| stats.accepted_us.value_at_quantile(quantile))
}

/// The median of the rounds' p99 latencies, so that a brief disk stall in one round does not affect
/// the result. `None` if the median round has no p99 (see [`p99_us`]).
fn median_p99_us(rounds: &[RequestStats]) -> Option<u64> {
    let mut p99s_us: Vec<u64> =
        rounds.iter().map(|round| p99_us(round).unwrap_or(u64::MAX)).collect();
    p99s_us.sort_unstable();
    Some(p99s_us[p99s_us.len() / 2]).filter(|median| *median < u64::MAX)
}

/// Compares the p99 latency during the attack with that of the baseline.
fn slowdown(baseline: &[RequestStats], under_attack: &[RequestStats]) -> Timing {
    let name = "logins, p99 of registrations during the attack".to_owned();
    let measured = match (median_p99_us(baseline), median_p99_us(under_attack)) {
        (Some(baseline_us), Some(under_attack_us)) => {
            return Timing::at_most(name, under_attack_us, SLOWDOWN_MAX * baseline_us);
        }
        (Some(_), None) => "over 1% not stored",
        (None, _) => "overloaded even without the attack; lower --rate",
    };
    let goal = format!("{SLOWDOWN_MAX} times the baseline");
    Timing { name, measured: measured.to_owned(), goal, is_met: false }
}

/// Counts login attempts by response status or error, and limits the number in flight.
struct LoginAttempts {
    results: Mutex<BTreeMap<String, u64>>,
    permits: Arc<Semaphore>,
}

impl LoginAttempts {
    fn new() -> Self {
        Self {
            results: Mutex::default(),
            permits: Arc::new(Semaphore::new(LOGINS_IN_FLIGHT_MAX as usize)),
        }
    }

    async fn wait_until_finished(&self) {
        let _all = self.permits.acquire_many(LOGINS_IN_FLIGHT_MAX).await;
    }
}

fn client_name(number: u64) -> String {
    format!("client-{number}")
}

/// Attempts `per_second` logins per second with wrong passwords, until the future is dropped.
async fn guess_passwords(
    node: SocketAddr,
    per_second: u64,
    addresses: u32,
    attempts: Arc<LoginAttempts>,
) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let start = Instant::now();
    let mut number = 0;
    loop {
        let now = ticks.tick().await.into_std();
        while number * 1_000_000 < micros(now.saturating_duration_since(start)) * per_second {
            number += 1;
            let Ok(permit) = attempts.permits.clone().try_acquire_owned() else { continue };
            let attempts = attempts.clone();
            tokio::spawn(async move {
                let response =
                    tokio::time::timeout(RESPONSE_TIMEOUT, log_in(node, number, addresses)).await;
                let response = match response {
                    Ok(Ok(status)) => status.as_str_name().to_owned(),
                    Ok(Err(error)) => error.kind().to_string(),
                    Err(_) => "response timed out".to_owned(),
                };
                *attempts.results.lock().entry(response).or_default() += 1;
                drop(permit);
            });
        }
    }
}

/// Attempts one login on a new connection, from one of `addresses` loopback addresses.
async fn log_in(node: SocketAddr, number: u64, addresses: u32) -> std::io::Result<Status> {
    let from = Ipv4Addr::new(127, 1, 0, 1).to_bits()
        + u32::try_from(number % u64::from(addresses)).expect("remainder fits in a u32");
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::from_bits(from), 0).into())?;
    let mut stream = socket.connect(node).await?;
    let handshake = AuthHandshake {
        client_id: client_name(number % (2 * NAMES)),
        password: format!("guess {number}"),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    let mut frame = BytesMut::new();
    encode_frame(
        &BoomerangEnvelope {
            payload: Some(Payload::AuthHandshake(handshake)),
            ..Default::default()
        },
        &mut frame,
    );
    stream.write_all(&frame).await?;
    let response = FramedRead::new(stream, frame_codec(FRAME_BYTES_MAX)).next().await;
    let response = response.ok_or(std::io::ErrorKind::UnexpectedEof)??;
    match decode_envelope(response.freeze())?.payload {
        Some(Payload::AuthResponse(response)) => Ok(response.status()),
        other => Err(std::io::Error::new(std::io::ErrorKind::InvalidData, format!("{other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    fn request_stats(accepted_us: u64, accepted: u64, rejected: u64) -> RequestStats {
        let mut stats = RequestStats::new();
        stats.accepted_us.record_n(accepted_us, accepted).unwrap();
        stats.accepted = accepted;
        stats.rejected = rejected;
        stats
    }

    #[test]
    fn rejections_count_as_slow_registrations() {
        let baseline = request_stats(1_000, 1_000, 0);
        for (under_attack, measured, is_met) in [
            (request_stats(2_000, 1_000, 0), "2 ms", true),
            (request_stats(2_000, 995, 5), "2 ms", true),
            (request_stats(2_100, 1_000, 0), "2.1 ms", false),
            (request_stats(1_000, 980, 20), "over 1% not stored", false),
        ] {
            let timing = slowdown(from_ref(&baseline), &[under_attack]);
            assert_eq!((&*timing.measured, timing.is_met), (measured, is_met));
        }
        let overloaded = slowdown(&[request_stats(1, 1, 1)], from_ref(&baseline));
        assert!(!overloaded.is_met && overloaded.measured.contains("--rate"));
        let stall = request_stats(70_000, 1_000, 0);
        let one_stall = [baseline.clone(), stall.clone(), baseline.clone()];
        assert!(
            slowdown(from_ref(&baseline), &one_stall).is_met,
            "one slow round of three should be ignored"
        );
        assert!(!slowdown(from_ref(&baseline), &[stall.clone(), stall, baseline.clone()]).is_met);
    }
}
