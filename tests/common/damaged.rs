//! What is no request, of every kind there is: noise, and requests that were damaged on the way.

use boomerang_wire::proto::{self, BoomerangEnvelope, boomerang_envelope::Payload};
use prost::Message;
use rand::{RngExt, rngs::StdRng};

use super::raw::{NoFrame, Raw};

/// Frames on one connection, at most: their answers fit into what the system keeps for whoever reads later.
const FRAMES_MAX: u32 = 500;
/// More than a stranger may announce, and less than somebody who is known.
const LARGE: u32 = 100_000;

fn bytes(rng: &mut StdRng, most: usize) -> Vec<u8> {
    (0..rng.random_range(0..most)).map(|_| rng.random()).collect()
}

fn text(rng: &mut StdRng) -> String {
    String::from_utf8_lossy(&bytes(rng, 30)).into_owned()
}

fn request(rng: &mut StdRng) -> Payload {
    match rng.random_range(0..6) {
        // Seldom: passwords cost more than all the rest.
        0 if rng.random_ratio(1, 20) => {
            let (client_id, password) = (text(rng), text(rng));
            Payload::AuthHandshake(proto::AuthHandshake { client_id, password, ..Default::default() })
        }
        0 | 1 => {
            let (payload, name) = (bytes(rng, 200).into(), text(rng));
            Payload::RegistrationRequest(proto::Task { payload, name, delay_ms: rng.random(), ..Default::default() })
        }
        2 => Payload::CancellationRequest(proto::CancellationRequest { task_id: text(rng) }),
        3 => Payload::GetTaskRequest(proto::GetTaskRequest {
            task_id: text(rng),
            history: rng.random(),
            ..Default::default()
        }),
        4 => Payload::ReplayDeadLettersRequest(proto::ReplayDeadLettersRequest {
            dead_letter_ids: vec![text(rng)],
            next_token: text(rng),
            ..Default::default()
        }),
        // An answer, which nobody asks for.
        _ => Payload::ErrorResponse(proto::ErrorResponse { status: rng.random(), error_message: text(rng) }),
    }
}

/// What a frame holds, in this session ("" is none).
fn body(rng: &mut StdRng, session_id: &str) -> Vec<u8> {
    if rng.random_ratio(1, 4) {
        return bytes(rng, 300);
    }
    let payload = Some(request(rng));
    let mut body = BoomerangEnvelope { session_id: session_id.to_owned(), request_id: 0, payload }.encode_to_vec();
    if rng.random() {
        body.truncate(rng.random_range(0..=body.len()));
    } else {
        // Not in the name of the session, or all of them would be a stranger's.
        let from = session_id.len() + 2;
        for _ in 0..rng.random_range(1..8) {
            let at = rng.random_range(from.min(body.len() - 1)..body.len());
            body[at] ^= 1 << rng.random_range(0..8);
        }
    }
    body
}

/// Sends up to `most` frames on one connection, and ends it in one of the ways there are. Each frame must have been
/// answered. Returns how many there were.
pub fn send_damaged(raw: &mut Raw, rng: &mut StdRng, session_id: &str, most: u32) -> u32 {
    let count = rng.random_range(1..=FRAMES_MAX.min(most));
    let mut out = Vec::new();
    for _ in 0..count {
        let body = body(rng, session_id);
        out.extend(u32::try_from(body.len()).unwrap().to_be_bytes());
        out.extend(body);
    }
    let refused = match rng.random_range(0..3) {
        // A frame that does not come to its end.
        0 => {
            out.extend([0, 0, 1, 0, 7, 7]);
            false
        }
        // One that is too large for a stranger, who may still name a session, or for anybody: it is answered, and the last.
        1 if session_id.is_empty() => {
            out.extend(LARGE.to_be_bytes());
            out.extend([0; 128]);
            true
        }
        1 => {
            out.extend(u32::MAX.to_be_bytes());
            true
        }
        _ => false,
    };
    raw.send_bytes(&out);
    if !refused {
        raw.finish();
    }
    let mut answers = 0;
    loop {
        match raw.next() {
            Ok(_) => answers += 1,
            Err(NoFrame::Closed) => break,
            Err(NoFrame::TimedOut) => panic!("{answers} of {count} frames were answered, and then nothing came"),
        }
    }
    assert_eq!(answers, count + u32::from(refused), "each frame is answered");
    count
}
