//! Tickets: who has shown its password once comes in with a ticket for a day, which costs one hash instead of argon2. So the
//! clients of a node that was started again are all back within seconds.
//!
//! ```text
//!   ends:u64  fingerprint:u64  HMAC-SHA-256 of both and the client's name, by a secret that the nodes of the cluster share
//! ```
//!
//! The fingerprint is that of what is stored about the client: with another password, other roles or another client of its
//! name, the ticket is worth nothing.

use boomerang_task::{ClientId, InstantMs};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::fingerprint::Fingerprint;

const GOOD_FOR_MS: u64 = 24 * 3_600_000;
const SIGNED_BYTES: usize = 16;
const BYTES: usize = SIGNED_BYTES + 32;

fn mac(secret: &[u8], client: &ClientId, signed: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("a key of any length will do");
    mac.update(b"ticket");
    mac.update(signed);
    mac.update(client.as_str().as_bytes());
    mac
}

/// A ticket for somebody who is in; `None` as long as the cluster has no secret.
pub fn issue(secret: &[u8], client: &ClientId, fingerprint: Fingerprint, now_ms: InstantMs) -> Option<Vec<u8>> {
    if secret.is_empty() {
        return None;
    }
    let ends_ms = now_ms.saturating_add(GOOD_FOR_MS);
    let mut ticket = [ends_ms.to_be_bytes(), fingerprint.to_bytes()].concat();
    let signature = mac(secret, client, &ticket).finalize().into_bytes();
    ticket.extend_from_slice(&signature);
    Some(ticket)
}

/// Whether the ticket is this client's, and still good.
pub fn is_good(ticket: &[u8], secret: &[u8], client: &ClientId, fingerprint: Fingerprint, now_ms: InstantMs) -> bool {
    if ticket.len() != BYTES || secret.is_empty() {
        return false;
    }
    let (signed, signature) = ticket.split_at(SIGNED_BYTES);
    let (ends_ms, of) = signed.split_at(8);
    let ends_ms = InstantMs::from_be_bytes(ends_ms.try_into().expect("eight bytes"));
    // The signature is compared in a time that does not depend on where the difference is.
    ends_ms > now_ms && of == fingerprint.to_bytes() && mac(secret, client, signed).verify_slice(signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_good_for_one_client_as_it_is_for_a_day() {
        let secret = [7; 32];
        let client = |name: &str| -> ClientId { name.parse().unwrap() };
        let (orders, now) = (Fingerprint::from_number(1), 1_000);
        let ticket = issue(&secret, &client("orders"), orders, now).unwrap();
        let good = |ticket: &[u8], secret: &[u8], name: &str, of: Fingerprint, now: InstantMs| {
            is_good(ticket, secret, &client(name), of, now)
        };
        assert!(good(&ticket, &secret, "orders", orders, now + GOOD_FOR_MS - 1));
        assert!(!good(&ticket, &secret, "orders", orders, now + GOOD_FOR_MS), "it has ended");
        assert!(!good(&ticket, &secret, "others", orders, now), "another client's");
        assert!(!good(&ticket, &secret, "orders", Fingerprint::from_number(2), now), "the password has changed");
        assert!(!good(&ticket, &[8; 32], "orders", orders, now), "another cluster's");
        assert!(!good(&ticket, &[], "orders", orders, now), "without a secret nothing is good");
        for place in 0..ticket.len() {
            let mut forged = ticket.clone();
            forged[place] ^= 1;
            assert!(!good(&forged, &secret, "orders", orders, now), "byte {place} was changed");
        }
        assert!(!good(&ticket[1..], &secret, "orders", orders, now));
        assert_eq!(issue(&[], &client("orders"), orders, now), None);
    }
}
