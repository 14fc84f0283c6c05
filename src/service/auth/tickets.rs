//! Tickets: signed credentials that let a client skip password hashing for a day after it has
//! presented its password. Checking a ticket costs one HMAC instead of Argon2, so all clients of a
//! restarted node can reconnect within seconds.
//!
//! ```text
//!   expiry:u64  fingerprint:u64  HMAC-SHA-256(cluster secret, both fields and the client name)
//! ```
//!
//! The fingerprint covers the client's stored record. A ticket becomes invalid when the password or
//! roles change, or when the client is deleted and created again.

use boomerang_core::{ClientId, InstantMs};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::fingerprint::Fingerprint;

const LIFETIME_MS: u64 = 24 * 3_600_000;
const SIGNED_BYTES: usize = 16;
const TICKET_BYTES: usize = SIGNED_BYTES + 32;

fn mac(secret: &[u8], client: &ClientId, signed: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.update(b"ticket");
    mac.update(signed);
    mac.update(client.as_str().as_bytes());
    mac
}

/// Issues a ticket to an authenticated client. `None` until the cluster has a secret.
pub fn issue(
    secret: &[u8],
    client: &ClientId,
    fingerprint: Fingerprint,
    now_ms: InstantMs,
) -> Option<Vec<u8>> {
    if secret.is_empty() {
        return None;
    }
    let expires_ms = now_ms.saturating_add(LIFETIME_MS);
    let mut ticket = [expires_ms.to_be_bytes(), fingerprint.to_bytes()].concat();
    let signature = mac(secret, client, &ticket).finalize().into_bytes();
    ticket.extend_from_slice(&signature);
    Some(ticket)
}

/// Whether the ticket is authentic and unexpired, and matches this client and fingerprint.
pub fn is_valid(
    ticket: &[u8],
    secret: &[u8],
    client: &ClientId,
    fingerprint: Fingerprint,
    now_ms: InstantMs,
) -> bool {
    if ticket.len() != TICKET_BYTES || secret.is_empty() {
        return false;
    }
    let (signed, signature) = ticket.split_at(SIGNED_BYTES);
    let (expires_ms, ticket_fingerprint) = signed.split_at(8);
    let expires_ms = InstantMs::from_be_bytes(expires_ms.try_into().expect("eight bytes"));
    // `verify_slice` compares in constant time.
    expires_ms > now_ms
        && ticket_fingerprint == fingerprint.to_bytes()
        && mac(secret, client, signed).verify_slice(signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_is_bound_to_client_fingerprint_and_lifetime() {
        let secret = [7; 32];
        let client = |name: &str| -> ClientId { name.parse().unwrap() };
        let fingerprint = Fingerprint::from_number(1);
        let now = 1_000;
        let ticket = issue(&secret, &client("orders"), fingerprint, now).unwrap();
        let accepts =
            |ticket: &[u8], secret: &[u8], name: &str, fingerprint: Fingerprint, now: InstantMs| {
                is_valid(ticket, secret, &client(name), fingerprint, now)
            };
        assert!(accepts(&ticket, &secret, "orders", fingerprint, now + LIFETIME_MS - 1));
        assert!(
            !accepts(&ticket, &secret, "orders", fingerprint, now + LIFETIME_MS),
            "an expired ticket should be rejected"
        );
        assert!(
            !accepts(&ticket, &secret, "others", fingerprint, now),
            "another client's ticket should be rejected"
        );
        assert!(
            !accepts(&ticket, &secret, "orders", Fingerprint::from_number(2), now),
            "a ticket should be rejected after the client's record changes"
        );
        assert!(
            !accepts(&ticket, &[8; 32], "orders", fingerprint, now),
            "another cluster's ticket should be rejected"
        );
        assert!(
            !accepts(&ticket, &[], "orders", fingerprint, now),
            "a ticket should be rejected without a cluster secret"
        );
        for index in 0..ticket.len() {
            let mut forged = ticket.clone();
            forged[index] ^= 1;
            assert!(
                !accepts(&forged, &secret, "orders", fingerprint, now),
                "a ticket with byte {index} changed should be rejected"
            );
        }
        assert!(!accepts(&ticket[1..], &secret, "orders", fingerprint, now));
        assert_eq!(issue(&[], &client("orders"), fingerprint, now), None);
    }
}
