//! Inspects and rejects the IPv4 packets of nodes that have lost their egress.

use super::{HTTP_PORT, TCP_PORT};

/// Length of an IPv4 header without options.
const IP_HEADER_LEN: usize = 20;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const TTL: u8 = 64;
/// ICMP type and code: destination unreachable, communication administratively prohibited.
const PROHIBITED: [u8; 2] = [3, 13];
/// How much of a rejected packet the ICMP error quotes: the longest IP header, plus the eight bytes
/// by which the sender finds its socket.
const QUOTED_BYTES_MAX: usize = 68;

/// Whether a packet from a node to the test process is for a receiver. The other packets are
/// responses to clients.
pub(super) fn is_callback(packet: &[u8]) -> bool {
    let Some(header) = packet.first_chunk::<IP_HEADER_LEN>() else { return false };
    let header_len = usize::from(header[0] & 0x0f) * 4;
    let Some(&[high, low]) = packet.get(header_len..header_len + 2) else { return false };
    let source_port = u16::from_be_bytes([high, low]);
    let protocol = header[9];
    match protocol {
        TCP => ![TCP_PORT, HTTP_PORT].contains(&source_port),
        UDP => true,
        _ => false,
    }
}

/// Builds the ICMP error with which a firewall rejects `packet`. On Linux, it fails a connection
/// attempt with `EHOSTUNREACH`, but does not close an established connection. `packet` must have a
/// complete IP header.
pub(super) fn rejection(packet: &[u8]) -> Vec<u8> {
    let quoted = &packet[..packet.len().min(QUOTED_BYTES_MAX)];
    let mut message = [&PROHIBITED[..], &[0; 6][..], quoted].concat();
    let message_checksum = checksum(&message);
    message[2..4].copy_from_slice(&message_checksum);
    let length = u8::try_from(IP_HEADER_LEN + message.len()).expect("the quote is short");
    let fixed_fields = [0x45, 0, 0, length, 0, 0, 0, 0, TTL, ICMP, 0, 0];
    let source = &packet[12..16];
    let destination = &packet[16..20];
    let mut reply = [&fixed_fields[..], destination, source].concat();
    let header_checksum = checksum(&reply);
    reply[10..12].copy_from_slice(&header_checksum);
    reply.extend(message);
    reply
}

/// The Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = bytes.chunks(2).fold(0_u16, |sum, pair| {
        let word = u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of a packet from 10.77.3.1 to port 5000 of 10.77.3.200.
    fn packet(protocol: u8, source_port: u16) -> Vec<u8> {
        let mut packet =
            vec![0x45, 0, 0, 24, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 77, 3, 1, 10, 77, 3, 200];
        packet.extend(source_port.to_be_bytes());
        packet.extend(5_000_u16.to_be_bytes());
        packet
    }

    #[test]
    fn responses_to_clients_are_not_callbacks() {
        assert!(is_callback(&packet(TCP, 40_000)) && is_callback(&packet(UDP, 40_000)));
        assert!(!is_callback(&packet(TCP, TCP_PORT)) && !is_callback(&packet(TCP, HTTP_PORT)));
        assert!(!is_callback(&packet(ICMP, 40_000)));
        assert!(!is_callback(&packet(TCP, 40_000)[..21]) && !is_callback(&[]));
    }

    #[test]
    fn rejection_returns_to_the_sender_with_valid_checksums() {
        let rejected = packet(TCP, 40_000);
        let reply = rejection(&rejected);
        assert_eq!(reply[..12], [0x45, 0, 0, 52, 0, 0, 0, 0, 64, 1, 95, 103]);
        assert_eq!(reply[12..20], [10, 77, 3, 200, 10, 77, 3, 1]);
        assert_eq!(reply[20..28], [3, 13, 172, 168, 0, 0, 0, 0]);
        assert_eq!(reply[28..], rejected[..]);
    }
}
