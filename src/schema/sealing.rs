//! Encrypts ("seals") webhook secrets, header values and the credentials in URLs at rest, using
//! envelope encryption with two keys:
//!
//! - The *operator key* is in a file on every node. It encrypts ("wraps") the cluster key.
//! - The *cluster key* is stored in the system shard, only in wrapped form. It seals each secret
//!   before the secret reaches the Raft log or a policy row.
//!
//! Rotating the operator key rewraps only the cluster key; no secret is rewritten. Encryption is
//! deterministic, so tasks with equal settings still share one policy row.
//!
//! Without an operator key, secrets are stored in plaintext. This module performs no I/O: the
//! caller reads the wrapped key from the system shard and passes it to
//! [`Keyring::load_cluster_key`].

use std::borrow::Cow;
use std::fmt;

use boomerang_core::locks::RwLock;
use boomerang_core::{Callback, Secret, UrlParts};
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit, Mac};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::redacted::Redacted;

const KEY_BYTES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealingError {
    #[error(
        "no key found: expected a line of 64 hexadecimal digits; generate one with 'openssl rand \
         -hex 32'"
    )]
    NoKey,
    #[error("line {0} is not 64 hexadecimal digits; generate a key with 'openssl rand -hex 32'")]
    InvalidKey(usize),
    #[error(
        "this cluster's webhook secrets are sealed with key {0}, which this node does not have; \
         provide it with --secrets-key-file"
    )]
    Missing(KeyFingerprint),
    #[error("a webhook secret is corrupt or belongs to another cluster")]
    Corrupt,
}

/// Identifies an operator key without revealing it: the first four bytes of its SHA-256 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyFingerprint(pub [u8; 4]);

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// The encrypted cluster key, as stored in the system shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The operator key that decrypts it.
    pub wrapped_by: KeyFingerprint,
    sealed: Redacted<Vec<u8>>,
}

#[derive(Clone)]
struct Key([u8; KEY_BYTES]);

impl Key {
    fn fingerprint(&self) -> KeyFingerprint {
        let digest = Sha256::digest(self.0);
        KeyFingerprint(digest[..4].try_into().expect("slice has 4 bytes"))
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(
            UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("key has the right length"),
        )
    }

    /// Encrypts `text`. The nonce is derived from the plaintext, so only identical plaintexts share
    /// a nonce.
    fn seal(&self, text: &[u8]) -> Vec<u8> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts any key length");
        mac.update(text);
        let nonce: [u8; NONCE_LEN] =
            mac.finalize().into_bytes()[..NONCE_LEN].try_into().expect("slice has nonce length");
        let mut sealed = text.to_vec();
        let ring_nonce = Nonce::assume_unique_for_key(nonce);
        self.cipher()
            .seal_in_place_append_tag(ring_nonce, Aad::empty(), &mut sealed)
            .expect("input is within the size limit");
        [&nonce[..], &sealed].concat()
    }

    fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, text) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut text = text.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = self.cipher().open_in_place(nonce, Aad::empty(), &mut text).ok()?;
        Some(opened.to_vec())
    }
}

/// The operator keys and, once loaded, the cluster key.
#[derive(Default)]
pub struct Keyring {
    /// The operator keys, newest first. The first is used for wrapping. The others can still unwrap
    /// a cluster key that was wrapped before a rotation.
    operator_keys: Vec<Key>,
    cluster_key: RwLock<Option<Key>>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring")
    }
}

impl Keyring {
    /// Parses a key file: one key per line, newest first. Ignores blank lines and lines that start
    /// with `#`.
    pub fn parse(text: &str) -> Result<Self, SealingError> {
        let lines = text.lines().map(str::trim).zip(1..);
        let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let operator_keys = lines.map(|(line, number)| {
            let key = HEXLOWER_PERMISSIVE
                .decode(line.as_bytes())
                .ok()
                .and_then(|bytes| bytes.try_into().ok());
            key.map(Key).ok_or(SealingError::InvalidKey(number))
        });
        let operator_keys = operator_keys.collect::<Result<Vec<_>, _>>()?;
        if operator_keys.is_empty() {
            Err(SealingError::NoKey)
        } else {
            Ok(Self { operator_keys, cluster_key: RwLock::default() })
        }
    }

    /// Fingerprints of the operator keys that this node has.
    pub fn fingerprints(&self) -> Vec<KeyFingerprint> {
        self.operator_keys.iter().map(Key::fingerprint).collect()
    }

    /// Unwraps the cluster key stored in the system shard, and uses it from now on.
    pub fn load_cluster_key(&self, wrapped: &WrappedKey) -> Result<(), SealingError> {
        let operator_key = self
            .operator_keys
            .iter()
            .find(|key| key.fingerprint() == wrapped.wrapped_by)
            .ok_or(SealingError::Missing(wrapped.wrapped_by))?;
        let key = operator_key
            .open(&wrapped.sealed.0)
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or(SealingError::Corrupt)?;
        *self.cluster_key.write() = Some(Key(key));
        Ok(())
    }

    /// Returns the wrapped key that should replace `stored` in the system shard, or `None` if no
    /// change is needed. The cluster key is wrapped with the newest operator key. If no cluster key
    /// is stored yet, `random` generates one.
    pub fn rewrap(
        &self,
        stored: Option<&WrappedKey>,
        random: impl FnOnce() -> [u8; KEY_BYTES],
    ) -> Result<Option<WrappedKey>, SealingError> {
        let Some(newest) = self
            .operator_keys
            .first()
            .filter(|key| stored.is_none_or(|stored| stored.wrapped_by != key.fingerprint()))
        else {
            return Ok(None);
        };
        let key = match stored {
            Some(stored) => {
                self.load_cluster_key(stored)?;
                self.cluster_key.read().clone().expect("cluster key was just loaded").0
            }
            None => random(),
        };
        Ok(Some(WrappedKey {
            wrapped_by: newest.fingerprint(),
            sealed: Redacted(newest.seal(&key)),
        }))
    }

    /// Encrypts the callback's secrets, header values and credentials for storage, unless they are
    /// already sealed. Does nothing if the cluster has no key.
    pub fn seal(&self, mut callback: Callback) -> Callback {
        for secret in callback.options.credentials_mut() {
            if secret.sealed_text().is_none()
                && let Some(key) = &*self.cluster_key.read()
            {
                *secret =
                    Secret::from_sealed(&BASE64.encode(&key.seal(secret.expose().as_bytes())));
            }
        }
        if let Some(url) = callback.http_url_mut() {
            self.seal_url(url);
        }
        callback
    }

    /// Like [`Self::seal`], for the user name and password in a URL. The result is still a URL.
    pub fn seal_url(&self, url: &mut String) {
        let parts = UrlParts::new(url);
        if let Some(credentials) = parts.credentials
            && parts.sealed_credentials().is_none()
            && let Some(key) = &*self.cluster_key.read()
        {
            // A `/` would end the credentials.
            let sealed = BASE64.encode(&key.seal(credentials.as_bytes())).replace('/', "_");
            *url = parts.with_credentials(Secret::from_sealed(&sealed).expose());
        }
    }

    /// Reverses [`Self::seal_url`].
    pub fn open_url<'a>(&self, url: &'a str) -> Result<Cow<'a, str>, SealingError> {
        let parts = UrlParts::new(url);
        let Some(sealed) = parts.sealed_credentials() else { return Ok(url.into()) };
        let credentials = self.open(&Secret::from_plaintext(sealed.replace('_', "/")))?;
        Ok(parts.with_credentials(credentials.expose()).into())
    }

    /// Decrypts a secret for use in a request. Returns a plaintext secret unchanged.
    pub fn open(&self, secret: &Secret) -> Result<Secret, SealingError> {
        let Some(sealed) = secret.sealed_text() else { return Ok(secret.clone()) };
        let key = self.cluster_key.read().clone().ok_or(SealingError::Corrupt)?;
        let bytes = BASE64.decode(sealed.as_bytes()).ok().and_then(|sealed| key.open(&sealed));
        let text =
            bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(SealingError::Corrupt)?;
        Ok(Secret::from_plaintext(text))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{CallbackOptions, HttpHeaders, Protocol};

    use super::*;

    fn key(digit: char) -> String {
        digit.to_string().repeat(64)
    }

    fn signed_with(secret: &str) -> Callback {
        let options = CallbackOptions {
            secret: Some(Secret::new(secret).unwrap()),
            ..CallbackOptions::default()
        };
        Callback::new(Protocol::Http, "http://shop/due").unwrap().with_options(options).unwrap()
    }

    fn secret_of(callback: &Callback) -> &Secret {
        callback.options.secret.as_ref().unwrap()
    }

    /// Returns a keyring with a loaded cluster key, and that key in wrapped form.
    fn initialized_keyring(text: &str) -> (Keyring, WrappedKey) {
        let keyring = Keyring::parse(text).unwrap();
        let wrapped =
            keyring.rewrap(None, || [9; KEY_BYTES]).unwrap().expect("a key should be created");
        keyring.load_cluster_key(&wrapped).unwrap();
        (keyring, wrapped)
    }

    #[test]
    fn sealed_url_credentials_round_trip() {
        let (keyring, _) = initialized_keyring(&key('a'));
        // This is nearly the longest URL, and its ciphertext is certain to contain `/`.
        let url = format!("https://me:{}@shop/a@b", "swordfish".repeat(225));
        let sealed = keyring.seal(Callback::from_url(&url).unwrap().unwrap());
        let stored = sealed.endpoint.as_str();
        assert!(!stored.contains("swordfish"), "{stored}");
        assert_eq!(UrlParts::new(stored).without_credentials(), "https://shop/a@b");
        assert_eq!(keyring.seal(sealed.clone()), sealed, "sealing should be idempotent");
        assert_eq!(Callback::from_dead_letter(stored).as_ref(), Some(&sealed));
        assert_eq!(keyring.open_url(stored).unwrap(), url);
    }

    #[test]
    fn sealed_secret_round_trips() {
        let (keyring, _) = initialized_keyring(&key('1'));
        let sealed = keyring.seal(signed_with("whsec_c3dvcmRmaXNo"));
        assert!(!format!("{:?}", secret_of(&sealed).expose()).contains("c3dvcmRmaXNo"));
        assert_eq!(
            keyring.open(secret_of(&sealed)).unwrap(),
            *secret_of(&signed_with("whsec_c3dvcmRmaXNo"))
        );
        assert_eq!(
            keyring.seal(signed_with("whsec_c3dvcmRmaXNo")),
            sealed,
            "sealing should be deterministic"
        );
        assert_ne!(keyring.seal(signed_with("another")), sealed);
        assert_eq!(keyring.seal(sealed.clone()), sealed, "sealing should be idempotent");
        let (other_keyring, _) = initialized_keyring(&key('2'));
        let other_key = other_keyring.rewrap(None, || [8; KEY_BYTES]).unwrap().unwrap();
        other_keyring.load_cluster_key(&other_key).unwrap();
        assert_eq!(
            other_keyring.open(secret_of(&sealed)),
            Err(SealingError::Corrupt),
            "another cluster's key should not open the secret"
        );
    }

    #[test]
    fn broker_credentials_are_sealed() {
        let secret = || Secret::new("swordfish").ok();
        let mut options = boomerang_core::BrokerOptions::default();
        options.credentials.password = secret();
        options.tls.key = secret();
        let mut plain = Callback::new(boomerang_core::Protocol::Nats, "nats://h/s").unwrap();
        plain.options.broker = Some(Box::new(options));
        let keyring = Keyring::parse(&key('1')).unwrap();
        keyring
            .load_cluster_key(&keyring.rewrap(None, || [7; KEY_BYTES]).unwrap().unwrap())
            .unwrap();
        let sealed = keyring.seal(plain).options.broker.unwrap();
        assert_eq!(
            sealed.secrets().filter(|(_, secret)| secret.sealed_text().is_some()).count(),
            2
        );
    }

    #[test]
    fn header_values_and_extra_secrets_are_sealed() {
        let (keyring, _) = initialized_keyring(&key('1'));
        // The header value is longer than a signing secret may be.
        let mut plain = signed_with("swordfish");
        let token = "swordfish".repeat(100);
        plain.options.headers = HttpHeaders::new([("authorization", token)]).unwrap();
        plain.options.extra_secrets = Box::new([Secret::new("old swordfish").unwrap()]);
        let mut sealed = keyring.seal(plain.clone());
        assert_eq!(sealed.options.credentials_mut().count(), 3);
        for secret in sealed.options.credentials_mut() {
            assert!(!secret.expose().contains("swordfish"));
            *secret = keyring.open(secret).unwrap();
        }
        assert_eq!(sealed, plain);
    }

    #[test]
    fn secret_stays_plaintext_without_key() {
        let keyring = Keyring::default();
        let plain = signed_with("swordfish");
        assert_eq!(keyring.seal(plain.clone()), plain);
        assert_eq!(keyring.open(secret_of(&plain)).unwrap(), *secret_of(&plain));
        assert_eq!(keyring.rewrap(None, || [9; KEY_BYTES]), Ok(None));
    }

    #[test]
    fn key_rotation_keeps_secrets_readable() {
        let (old_keyring, wrapped) = initialized_keyring(&key('1'));
        let sealed = old_keyring.seal(signed_with("swordfish"));
        let both_keys =
            Keyring::parse(&format!("# the new one first\n{}\n\n{}", key('2'), key('1'))).unwrap();
        let rewrapped = both_keys
            .rewrap(Some(&wrapped), || unreachable!("the stored key should be reused"))
            .unwrap()
            .expect("the cluster key should be rewrapped with the newer key");
        assert_eq!(
            both_keys.rewrap(Some(&rewrapped), || unreachable!()),
            Ok(None),
            "a second rewrap should change nothing"
        );
        let new_keyring = Keyring::parse(&key('2')).unwrap();
        assert_eq!(
            new_keyring.load_cluster_key(&wrapped),
            Err(SealingError::Missing(wrapped.wrapped_by))
        );
        new_keyring.load_cluster_key(&rewrapped).unwrap();
        assert_eq!(new_keyring.open(secret_of(&sealed)).unwrap().expose(), "swordfish");
    }

    #[test]
    fn invalid_key_is_rejected_with_line_number() {
        assert_eq!(Keyring::parse("# nothing\n").err(), Some(SealingError::NoKey));
        assert_eq!(
            Keyring::parse(&format!("{}\nsecret", key('1'))).err(),
            Some(SealingError::InvalidKey(2))
        );
    }
}
