//! Standard Webhooks signatures, which authenticate the sender and protect a delivery against
//! tampering and late replays.
//!
//! The signature is an HMAC-SHA-256 of `<webhook-id>.<webhook-timestamp>.<body>`. The
//! `webhook-signature` header holds a space-separated list of `v1,<base64>` values. It has more
//! than one during secret rotation.

use std::time::{SystemTime, UNIX_EPOCH};

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use boomerang_core::Secret;

/// Maximum difference between a signature's timestamp and the local clock, in seconds. Limits
/// replay attacks.
pub const TOLERANCE_S: u64 = 300;

fn mac(secret: &Secret, id: &str, timestamp: &str, body: &[u8]) -> Hmac<Sha256> {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(&secret.key()).expect("HMAC accepts keys of any length");
    for part in [id.as_bytes(), b".", timestamp.as_bytes(), b".", body] {
        mac.update(part);
    }
    mac
}

/// Returns the value for the `webhook-signature` header. `timestamp` is Unix time in seconds.
pub fn sign(secret: &Secret, id: &str, timestamp: u64, body: &[u8]) -> String {
    let tag = mac(secret, id, &timestamp.to_string(), body).finalize().into_bytes();
    format!("v1,{}", STANDARD.encode(tag))
}

/// Verifies the three `webhook-*` headers against the body. The error is a human-readable reason.
pub fn verify(
    secret: &Secret,
    headers: &HeaderMap,
    body: &[u8],
    now: SystemTime,
) -> Result<(), String> {
    let header = |name: &str| {
        let value =
            headers.get(name).ok_or_else(|| format!("not signed: missing header {name}"))?;
        value.to_str().map_err(|_| format!("{name}: must be ASCII text"))
    };
    let id = header("webhook-id")?;
    let timestamp = header("webhook-timestamp")?;
    let signatures = header("webhook-signature")?;
    let signed_at: u64 = timestamp
        .parse()
        .map_err(|_| format!("webhook-timestamp: '{timestamp}' is not a number"))?;
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    if now.abs_diff(signed_at) > TOLERANCE_S {
        return Err(format!(
            "webhook-timestamp: {signed_at} is over {TOLERANCE_S} s from the receiver's clock"
        ));
    }
    let mac = mac(secret, id, timestamp, body);
    let matches = |signature: &str| {
        let tag = signature.strip_prefix("v1,").and_then(|encoded| STANDARD.decode(encoded).ok());
        // The comparison takes constant time.
        tag.is_some_and(|tag| mac.clone().verify_slice(&tag).is_ok())
    };
    if signatures.split_ascii_whitespace().any(matches) {
        Ok(())
    } else {
        Err("webhook-signature: does not match".into())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn headers(id: &str, timestamp: &str, signature: &str) -> HeaderMap {
        let pairs = [
            ("webhook-id", id),
            ("webhook-timestamp", timestamp),
            ("webhook-signature", signature),
        ];
        pairs
            .into_iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn matches_standard_webhooks_test_vector() {
        // From the reference libraries of Standard Webhooks.
        let secret = Secret::new("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let body = br#"{"test": 2432232314}"#;
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let timestamp = 1_614_265_330;
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(sign(&secret, id, timestamp, body), signature);
        let now = UNIX_EPOCH + Duration::from_secs(timestamp + TOLERANCE_S);
        verify(&secret, &headers(id, "1614265330", signature), body, now).unwrap();
        verify(
            &secret,
            &headers(id, "1614265330", &format!("v1,AAAA v2,x {signature}")),
            body,
            now,
        )
        .unwrap();
    }

    #[test]
    fn tampered_or_expired_delivery_is_rejected() {
        let secret = Secret::new("plain").unwrap();
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000);
        let signature = sign(&secret, "a", 1_000_000, b"body");
        verify(&secret, &headers("a", "1000000", &signature), b"body", now).unwrap();
        for (headers, body, delay_s, expected) in [
            (headers("b", "1000000", &signature), "body", 0, "does not match"),
            (headers("a", "1000001", &signature), "body", 0, "does not match"),
            (headers("a", "1000000", &signature), "bodY", 0, "does not match"),
            (headers("a", "1000000", "v1,AAAA"), "body", 0, "does not match"),
            (headers("a", "1000000", ""), "body", 0, "does not match"),
            (
                headers("a", "1000000", &signature),
                "body",
                TOLERANCE_S + 1,
                "from the receiver's clock",
            ),
            (headers("a", "x", &signature), "body", 0, "not a number"),
            (HeaderMap::new(), "body", 0, "missing header webhook-id"),
        ] {
            let error =
                verify(&secret, &headers, body.as_bytes(), now + Duration::from_secs(delay_s))
                    .unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let other_secret = Secret::new("other").unwrap();
        assert!(verify(&other_secret, &headers("a", "1000000", &signature), b"body", now).is_err());
    }
}
