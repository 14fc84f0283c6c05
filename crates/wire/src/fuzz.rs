//! Entry point for the fuzz target `fuzz/fuzz_targets/frames.rs` and for a short randomized test.
//!
//! Fuzzes [`FrameDecoder`] and the envelope decoder. For any input, nothing may panic, no frame may
//! exceed the limits, and every decoded envelope must survive a round trip through the encoder.

use bytes::BytesMut;
use tokio_util::codec::Decoder;

use super::frames::{FrameDecoder, UNAUTHENTICATED_BYTES_MAX};
use super::{decode_envelope, encode_frame};

/// Small enough for a fuzzer to reach, but above the limit for unauthenticated peers.
const FUZZ_FRAME_BYTES_MAX: usize = 2 * UNAUTHENTICATED_BYTES_MAX;
/// The only session ID that the decoder accepts. A frame that starts with it may exceed the limit
/// for unauthenticated peers.
const SESSION_ID: &str = "a session";

/// Feeds `data` to the decoder in chunks, like a network would. Returns the number of envelopes
/// decoded.
pub fn frames(data: &[u8]) -> usize {
    let mut decoder = FrameDecoder::new(FUZZ_FRAME_BYTES_MAX, |id: &str| id == SESSION_ID);
    let mut buffer = BytesMut::new();
    let mut decoded = 0;
    // Derive the chunk size from the last byte, because the first is 0 in every valid stream.
    let chunk_len = data.last().map_or(1, |byte| usize::from(*byte) + 1);
    for chunk in data.chunks(chunk_len) {
        buffer.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut buffer) {
                Err(_) => return decoded,
                Ok(None) => break,
                Ok(Some(frame)) => {
                    assert!(frame.len() <= FUZZ_FRAME_BYTES_MAX);
                    let Ok(envelope) = decode_envelope(frame) else { continue };
                    decoded += 1;
                    let mut reencoded = BytesMut::new();
                    encode_frame(&envelope, &mut reencoded);
                    let round_tripped = decode_envelope(reencoded.freeze().split_off(4))
                        .expect("a re-encoded envelope should decode");
                    assert_eq!(envelope, round_tripped);
                }
            }
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{self, BoomerangEnvelope, boomerang_envelope::Payload};
    use boomerang_testkit::seed;
    use rand::{RngExt, rngs::StdRng};

    const INPUTS: usize = 50_000;

    fn text(rng: &mut StdRng) -> String {
        (0..rng.random_range(0..20)).map(|_| rng.random_range('a'..='z')).collect()
    }

    fn envelope(rng: &mut StdRng) -> BoomerangEnvelope {
        let payload: Vec<u8> = (0..rng.random_range(0..60)).map(|_| rng.random()).collect();
        let payload = match rng.random_range(0..7) {
            0 => Payload::AuthHandshake(proto::AuthHandshake {
                client_id: text(rng),
                password: text(rng),
                ..Default::default()
            }),
            1 => Payload::RegistrationRequest(proto::Task {
                payload: payload.into(),
                delay_ms: rng.random(),
                ..Default::default()
            }),
            2 => Payload::CancellationRequest(proto::CancellationRequest { task_id: text(rng) }),
            3 => Payload::SessionRefresh(proto::SessionRefreshRequest::default()),
            4 => Payload::CallbackRequest(proto::CallbackRequest {
                task_id: text(rng),
                payload: payload.into(),
                ..Default::default()
            }),
            5 => Payload::ListTasksRequest(proto::ListTasksRequest {
                client_id: text(rng),
                limit: rng.random(),
                ..Default::default()
            }),
            _ => Payload::ClientRegistration(proto::ClientRegistrationRequest {
                client_id: text(rng),
                callback: Some(proto::CallbackConfig {
                    protocol: rng.random_range(0..6),
                    endpoint: text(rng),
                    ..Default::default()
                }),
                retry: Some(proto::RetryPolicy {
                    max_attempts: rng.random(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
        };
        BoomerangEnvelope { session_id: text(rng), payload: Some(payload), ..Default::default() }
    }

    /// An envelope that exceeds the limit for unauthenticated peers.
    fn large(session_id: &str) -> BoomerangEnvelope {
        let task = proto::Task {
            payload: vec![b'x'; UNAUTHENTICATED_BYTES_MAX].into(),
            ..Default::default()
        };
        let payload = Some(Payload::RegistrationRequest(task));
        BoomerangEnvelope { session_id: session_id.into(), payload, ..Default::default() }
    }

    /// Returns one to four encoded frames, and their count.
    fn stream(rng: &mut StdRng) -> (Vec<u8>, usize) {
        let count = rng.random_range(1..=4);
        let mut out = BytesMut::new();
        for _ in 0..count {
            let is_large = rng.random_ratio(1, 50);
            encode_frame(&if is_large { large(SESSION_ID) } else { envelope(rng) }, &mut out);
        }
        (out.to_vec(), count)
    }

    #[test]
    fn random_inputs_uphold_invariants() {
        let seed = seed::one();
        let mut rng = seed.rng();
        let mut sent = 0;
        let mut decoded = 0;
        let mut flipped = 0;
        let mut flipped_decoded = 0;
        for input in 0..INPUTS {
            let (mut bytes, count) = stream(&mut rng);
            match input % 5 {
                // Unmodified: every frame decodes, whatever the chunk size.
                0 => assert_eq!(frames(&bytes), count),
                // Truncated: at least the last frame is lost.
                1 => {
                    bytes.truncate(rng.random_range(0..bytes.len()));
                    assert!(frames(&bytes) < count);
                }
                // A few flipped bits: most of the unaffected frames still decode.
                2 => {
                    for _ in 0..rng.random_range(1..4) {
                        let at = rng.random_range(0..bytes.len());
                        bytes[at] ^= 1 << rng.random_range(0..8);
                    }
                    flipped += count;
                    flipped_decoded += frames(&bytes);
                }
                // Trailing garbage: the valid frames before it still decode.
                3 => {
                    bytes.extend((0..rng.random_range(0..100)).map(|_| rng.random::<u8>()));
                    assert!(frames(&bytes) >= count);
                }
                _ => {
                    let noise: Vec<u8> =
                        (0..rng.random_range(0..300)).map(|_| rng.random()).collect();
                    frames(&noise);
                    continue;
                }
            }
            sent += count;
            decoded += frames(&bytes);
        }
        println!("{decoded} of {sent} decoded; with flipped bits {flipped_decoded} of {flipped}");
        assert!(decoded * 2 > sent, "{decoded} of {sent}");
        assert!(flipped_decoded * 4 > flipped, "{flipped_decoded} of {flipped}");
        assert!(flipped_decoded < flipped, "bit flips should corrupt some frames");
    }

    #[test]
    fn large_unauthenticated_frame_is_rejected() {
        for (session_id, decoded) in [("", 1), ("unknown", 1), (SESSION_ID, 3)] {
            let mut bytes = BytesMut::new();
            for envelope in [BoomerangEnvelope::default(), large(session_id), large("")] {
                encode_frame(&envelope, &mut bytes);
            }
            assert_eq!(frames(&bytes), decoded, "in session '{session_id}'");
        }
    }

    /// A length above the limit ends the stream before the frame's body is read.
    #[test]
    fn oversized_frame_is_rejected() {
        let seed = seed::one();
        let mut rng = seed.rng();
        let (valid_frames, count) = stream(&mut rng);
        let mut bytes = valid_frames.clone();
        bytes.extend((FUZZ_FRAME_BYTES_MAX as u32 + 1).to_be_bytes());
        bytes.extend(vec![0; FUZZ_FRAME_BYTES_MAX + 1]);
        bytes.extend(&valid_frames);
        assert_eq!(frames(&bytes), count);
    }
}
