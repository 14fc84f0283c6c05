//! The client side of SCRAM (RFC 5802). Like Kafka, it applies no SASLprep to the credentials.

use std::io;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::{digest, hmac, pbkdf2};

use super::protocol::invalid;

/// The range that Kafka allows. Fewer would make the password easier to guess from the proof, and
/// more would let a broker waste our CPU time.
const ITERATIONS: RangeInclusive<u32> = 4096..=16_384;

#[derive(Clone, Copy)]
pub struct Algorithm(pbkdf2::Algorithm, hmac::Algorithm);

pub static SHA_256: Algorithm = Algorithm(pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256);
pub static SHA_512: Algorithm = Algorithm(pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512);

pub fn random_nonce() -> io::Result<String> {
    let bytes = ring::rand::generate::<[u8; 24]>(&ring::rand::SystemRandom::new());
    Ok(BASE64
        .encode(bytes.map_err(|_| io::Error::other("cannot generate a SCRAM nonce"))?.expose()))
}

pub struct Scram {
    algorithm: Algorithm,
    password: String,
    nonce: String,
    client_first_bare: String,
}

impl Scram {
    pub fn new(algorithm: Algorithm, username: &str, password: &str, nonce: String) -> Self {
        let username = username.replace('=', "=3D").replace(',', "=2C");
        Self {
            algorithm,
            password: password.to_owned(),
            client_first_bare: format!("n={username},r={nonce}"),
            nonce,
        }
    }

    pub fn client_first(&self) -> String {
        format!("n,,{}", self.client_first_bare)
    }

    /// Takes several milliseconds of CPU time.
    pub fn client_final(self, server_first: &[u8]) -> io::Result<(String, Verifier)> {
        let malformed = || invalid("invalid SCRAM challenge");
        let server_first = str::from_utf8(server_first).map_err(|_| malformed())?;
        let mut fields = server_first.split(',');
        let mut field = |prefix| {
            fields.next().and_then(|field| field.strip_prefix(prefix)).ok_or_else(malformed)
        };
        let nonce = field("r=")?;
        let salt = field("s=")?;
        let iterations = field("i=")?;
        if nonce.strip_prefix(&self.nonce).is_none_or(str::is_empty) {
            return Err(malformed());
        }
        let salt = BASE64.decode(salt).map_err(|_| malformed())?;
        let iterations: NonZeroU32 = iterations.parse().map_err(|_| malformed())?;
        if !ITERATIONS.contains(&iterations.get()) {
            let (min, max) = ITERATIONS.into_inner();
            return Err(invalid(format!(
                "the user has {iterations} SCRAM iterations; use {min} to {max}"
            )));
        }

        let Algorithm(derivation, mac) = self.algorithm;
        let sign = |key: &[u8], data: &str| hmac::sign(&hmac::Key::new(mac, key), data.as_bytes());
        let mut salted_password = vec![0; mac.digest_algorithm().output_len()];
        pbkdf2::derive(
            derivation,
            iterations,
            &salt,
            self.password.as_bytes(),
            &mut salted_password,
        );
        let client_key = sign(&salted_password, "Client Key");
        let stored_key = digest::digest(mac.digest_algorithm(), client_key.as_ref());
        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("{},{server_first},{without_proof}", self.client_first_bare);
        let signature = sign(stored_key.as_ref(), &auth_message);
        let proof: Vec<u8> =
            client_key.as_ref().iter().zip(signature.as_ref()).map(|(a, b)| a ^ b).collect();
        let server_key = hmac::Key::new(mac, sign(&salted_password, "Server Key").as_ref());
        Ok((
            format!("{without_proof},p={}", BASE64.encode(proof)),
            Verifier { server_key, auth_message },
        ))
    }
}

/// Checks that the server knows the user's credentials too.
pub struct Verifier {
    server_key: hmac::Key,
    auth_message: String,
}

impl Verifier {
    pub fn verify(&self, server_final: &[u8]) -> io::Result<()> {
        let field = server_final
            .split(|&byte| byte == b',')
            .next()
            .and_then(|field| field.strip_prefix(b"v="));
        let signature = field.and_then(|field| BASE64.decode(field).ok()).unwrap_or_default();
        hmac::verify(&self.server_key, self.auth_message.as_bytes(), &signature)
            .map_err(|_| invalid("the broker's SCRAM signature is wrong"))
    }
}
