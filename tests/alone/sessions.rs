//! How long ten thousand clients take to come back to a node that was restarted.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use boomerang_testkit::{allow_many_files, assert_timing, blocking};
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};
use boomerang_wire::{FRAME_BYTES_MAX, PROTOCOL, decode_envelope, frame_codec};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio_util::codec::FramedRead;

use crate::alone;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::raw::{Raw, frame};

/// From the start of a node until all sessions are open that its clients had before.
const BACK_WITHIN: Duration = Duration::from_secs(10);

/// Shakes hands with a ticket and no password, on a connection of its own from one of a thousand addresses.
async fn come_back(to: SocketAddr, number: u32, ticket: Bytes) -> (TcpStream, Status) {
    let socket = TcpSocket::new_v4().unwrap();
    let from = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number % 1_000);
    socket.bind((from, 0).into()).unwrap();
    let mut stream = socket.connect(to).await.unwrap();
    let handshake =
        proto::AuthHandshake { client_id: "admin".into(), protocol: PROTOCOL, ticket, ..Default::default() };
    let payload = Some(Payload::AuthHandshake(handshake));
    stream.write_all(&frame(&proto::BoomerangEnvelope { payload, ..Default::default() })).await.unwrap();
    let mut answers = FramedRead::new(stream, frame_codec(FRAME_BYTES_MAX));
    let answer = answers.next().await.expect("an answer").unwrap();
    match decode_envelope(answer.freeze()).unwrap().payload {
        Some(Payload::AuthResponse(answer)) => (answers.into_inner(), answer.status()),
        other => panic!("not an answer to a handshake: {other:?}"),
    }
}

#[test]
#[ignore = "ci: load test"]
fn all_who_were_in_are_back_within_seconds_after_a_restart() {
    let _alone = alone();
    // Both ends of each are files, here and at the node.
    let files = allow_many_files();
    let (sessions, flags) =
        if files >= 20_000 { (10_000, &["--connections-max", "10010"][..]) } else { (files / 4, &[][..]) };
    let mut node = NodeProcess::start_on_a_fixed_port(flags);
    let by_password = proto::AuthHandshake {
        client_id: "admin".into(),
        password: ADMIN_PASSWORD.into(),
        protocol: PROTOCOL,
        wants_ticket: true,
        ..Default::default()
    };
    let ticket = match Raw::connect(node.started.tcp).ask("", Payload::AuthHandshake(by_password)) {
        Payload::AuthResponse(answer) => answer.ticket,
        other => panic!("not an answer to a handshake: {other:?}"),
    };
    node.kill();
    node.restart();
    let begun = Instant::now();
    let all = (0..u32::try_from(sessions).unwrap()).map(|n| come_back(node.started.tcp, n, ticket.clone()));
    let back = blocking(join_all(all));
    let took = begun.elapsed();
    let refused = back.iter().filter(|(_, status)| *status != Status::Ok).count();
    assert_eq!(refused, 0, "sessions of {sessions} that are not back");
    eprintln!("{sessions} sessions are back after {took:?}");
    assert_timing!(took < BACK_WITHIN, "{sessions} sessions took {took:?}");
}
