//! Generates malformed frames: random bytes, and truncated or bit-flipped requests.

use boomerang_wire::proto::{self, BoomerangEnvelope, boomerang_envelope::Payload};
use prost::Message;
use rand::{RngExt, rngs::StdRng};

use super::raw::{NoFrame, RawConnection};

/// Limit on frames per connection. Responses are read only at the end, so they must fit in the
/// socket buffers.
const FRAMES_MAX: u32 = 500;
/// A frame length above the limit for unauthenticated connections, and below the limit for
/// authenticated ones.
const LARGE_FRAME_BYTES: u32 = 100_000;

fn random_bytes(rng: &mut StdRng, len_max: usize) -> Vec<u8> {
    (0..rng.random_range(0..len_max)).map(|_| rng.random()).collect()
}

fn random_text(rng: &mut StdRng) -> String {
    String::from_utf8_lossy(&random_bytes(rng, 30)).into_owned()
}

fn random_request(rng: &mut StdRng) -> Payload {
    match rng.random_range(0..6) {
        // Rare, because password hashing costs more than all other requests together.
        0 if rng.random_ratio(1, 20) => {
            let client_id = random_text(rng);
            let password = random_text(rng);
            Payload::AuthHandshake(proto::AuthHandshake {
                client_id,
                password,
                ..Default::default()
            })
        }
        0 | 1 => {
            let payload = random_bytes(rng, 200).into();
            let name = random_text(rng);
            Payload::RegistrationRequest(proto::Task {
                payload,
                name,
                delay_ms: rng.random(),
                ..Default::default()
            })
        }
        2 => Payload::CancellationRequest(proto::CancellationRequest { task_id: random_text(rng) }),
        3 => Payload::GetTaskRequest(proto::GetTaskRequest {
            task_id: random_text(rng),
            history: rng.random(),
            ..Default::default()
        }),
        4 => Payload::ReplayDeadLetterRequest(proto::ReplayDeadLetterRequest {
            dead_letter_id: random_text(rng),
            payload: Some(random_text(rng).into()),
        }),
        // A response, which is not valid as a request.
        _ => Payload::ErrorResponse(proto::ErrorResponse {
            status: rng.random(),
            error_message: random_text(rng),
        }),
    }
}

/// A malformed frame body. An empty `session_id` means no session.
fn random_body(rng: &mut StdRng, session_id: &str) -> Vec<u8> {
    if rng.random_ratio(1, 4) {
        return random_bytes(rng, 300);
    }
    let payload = Some(random_request(rng));
    let mut body = BoomerangEnvelope {
        unique_id: None,
        session_id: session_id.to_owned(),
        request_id: 0,
        payload,
    }
    .encode_to_vec();
    if rng.random() {
        body.truncate(rng.random_range(0..=body.len()));
    } else {
        // Leave the session ID intact, or the frames would all be rejected as unauthenticated.
        let from = session_id.len() + 2;
        for _ in 0..rng.random_range(1..8) {
            let index = rng.random_range(from.min(body.len() - 1)..body.len());
            body[index] ^= 1 << rng.random_range(0..8);
        }
    }
    body
}

/// Sends up to `frames_max` malformed frames, then ends the connection in a randomly chosen way.
/// Asserts that every frame gets a response, and returns the number of frames.
pub fn send_malformed(
    raw: &mut RawConnection,
    rng: &mut StdRng,
    session_id: &str,
    frames_max: u32,
) -> u32 {
    let count = rng.random_range(1..=FRAMES_MAX.min(frames_max));
    let mut buffer = Vec::new();
    for _ in 0..count {
        let body = random_body(rng, session_id);
        buffer.extend(u32::try_from(body.len()).unwrap().to_be_bytes());
        buffer.extend(body);
    }
    let oversized = match rng.random_range(0..3) {
        // A truncated frame.
        0 => {
            buffer.extend([0, 0, 1, 0, 7, 7]);
            false
        }
        // An oversized frame: the server responds and closes the connection. On an unauthenticated
        // connection, also send the start of the body, because the server checks it for a session
        // ID before rejecting the frame.
        1 if session_id.is_empty() => {
            buffer.extend(LARGE_FRAME_BYTES.to_be_bytes());
            buffer.extend([0; 128]);
            true
        }
        1 => {
            buffer.extend(u32::MAX.to_be_bytes());
            true
        }
        _ => false,
    };
    raw.send_bytes(&buffer);
    if !oversized {
        raw.finish();
    }
    let mut responses = 0;
    loop {
        match raw.next() {
            Ok(_) => responses += 1,
            Err(NoFrame::Closed) => break,
            Err(NoFrame::TimedOut) => {
                panic!("timed out after responses to {responses} of {count} frames")
            }
        }
    }
    assert_eq!(responses, count + u32::from(oversized), "every frame should get a response");
    count
}
