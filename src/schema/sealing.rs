//! Encrypts ("seals") webhook secrets, header values and the credentials in URLs at rest, using
//! envelope encryption with two kinds of keys:
//!
//! - The *operator key* is in a file on every node. It encrypts ("wraps") the data keys.
//! - The *data keys* are stored in the system shard, only in wrapped form. The active one seals each
//!   secret before the secret reaches the Raft log or a row.
//!
//! A new operator key adds a data key, which becomes active once every node has loaded it. Earlier
//! data keys are kept, so a secret can be opened whether or not it has been sealed again.
//!
//! A secret's nonce is a hash of its plaintext, keyed with the first data key. Equal settings thus
//! have one policy ID, and a repeated request one hash, even across a rotation. A secret's length
//! does not change either, so [`replace_sealed`] works on encoded rows of any kind.
//!
//! Without an operator key, secrets are stored in plaintext. This module performs no I/O: the
//! caller reads the wrapped keys from the system shard and passes them to [`Keyring::load`].

use std::borrow::Cow;
use std::fmt;

use boomerang_core::locks::RwLock;
use boomerang_core::{Callback, Secret, UrlParts};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit, Mac};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::redacted::Redacted;

const KEY_BYTES: usize = 32;
/// Follows a ciphertext, so that it can be found in an encoded row.
const END_MARK: char = '.';
const _: () = assert!(Secret::NONCE_CHARS * 6 == NONCE_LEN * 8);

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

/// The encrypted data keys, as stored in the system shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKeys {
    /// The operator key that decrypts them.
    pub wrapped_by: KeyFingerprint,
    /// The operator keys that have wrapped earlier versions.
    pub retired: Vec<KeyFingerprint>,
    /// The keys, oldest first.
    sealed: Redacted<Vec<u8>>,
    pub count: u32,
    /// The number of the key that seals secrets, counted from 1.
    pub active: u32,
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

    /// Encrypts `text`. The nonce is derived from the plaintext and `nonce_key`, so only identical
    /// plaintexts share a nonce.
    fn seal(&self, nonce_key: &Self, text: &[u8]) -> Vec<u8> {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&nonce_key.0).expect("HMAC accepts any key length");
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

#[derive(Default)]
struct DataKeys {
    /// Oldest first.
    all: Vec<Key>,
    /// See [`WrappedKeys::active`].
    active: usize,
}

impl DataKeys {
    /// `None` if the cluster has no key.
    fn seal(&self, plain: &str) -> Option<Secret> {
        let sealed = self.all[..self.active].last()?.seal(&self.all[0], plain.as_bytes());
        Some(Secret::from_sealed(&format!("{}{END_MARK}", BASE64URL_NOPAD.encode(&sealed))))
    }

    /// Takes a text with the prefix of sealed secrets. Returns its key's number and the plaintext.
    fn open(&self, sealed: &str) -> Option<(usize, String)> {
        let encoded = sealed.strip_prefix(Secret::SEALED_PREFIX)?.strip_suffix(END_MARK)?;
        let sealed = BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?;
        let mut keys = self.all.iter().enumerate().rev();
        let (index, plain) = keys.find_map(|(index, key)| Some((index, key.open(&sealed)?)))?;
        Some((index + 1, String::from_utf8(plain).ok()?))
    }

    /// `None` unless a key that is older than the active one has sealed the text.
    fn reseal(&self, sealed: &str) -> Option<Secret> {
        if self.active < 2 {
            return None;
        }
        let (_, plain) = self.open(sealed).filter(|(number, _)| *number < self.active)?;
        self.seal(&plain)
    }

    /// Takes a plaintext or a sealed text. `None` if it needs no change.
    fn seal_or_reseal(&self, text: &str) -> Option<Secret> {
        if text.starts_with(Secret::SEALED_PREFIX) { self.reseal(text) } else { self.seal(text) }
    }
}

/// Calls `replace` for each text in `row` that looks like a sealed secret, and substitutes the results
/// that have the same length. Returns `None` if nothing was replaced.
pub fn replace_sealed<T: AsRef<str>>(
    row: &[u8],
    mut replace: impl FnMut(&str) -> Option<T>,
) -> Option<Vec<u8>> {
    let mut changed = None;
    for start in memchr::memmem::find_iter(row, Secret::SEALED_PREFIX) {
        let encoded = start + Secret::SEALED_PREFIX.len();
        // The next prefix ends the search, so the total work is linear.
        let is_encoded = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
        let range = start..encoded + row[encoded..].iter().take_while(is_encoded).count() + 1;
        if let Some(old) = row.get(range.clone()).and_then(|old| str::from_utf8(old).ok())
            && old.ends_with(END_MARK)
            && let Some(new) = replace(old).filter(|new| new.as_ref().len() == old.len())
        {
            changed.get_or_insert_with(|| row.to_vec())[range]
                .copy_from_slice(new.as_ref().as_bytes());
        }
    }
    changed
}

/// The operator keys and, once loaded, the data keys.
#[derive(Default)]
pub struct Keyring {
    /// The operator keys, newest first. The first is used for wrapping. The others can still unwrap
    /// data keys that were wrapped before a rotation.
    operator_keys: Vec<Key>,
    data_keys: RwLock<DataKeys>,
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
            Ok(Self { operator_keys, data_keys: RwLock::default() })
        }
    }

    /// Fingerprints of the operator keys that this node has.
    pub fn fingerprints(&self) -> Vec<KeyFingerprint> {
        self.operator_keys.iter().map(Key::fingerprint).collect()
    }

    fn unwrap_keys(&self, wrapped: &WrappedKeys) -> Result<Vec<u8>, SealingError> {
        let operator_key = self
            .operator_keys
            .iter()
            .find(|key| key.fingerprint() == wrapped.wrapped_by)
            .ok_or(SealingError::Missing(wrapped.wrapped_by))?;
        operator_key.open(&wrapped.sealed.0).ok_or(SealingError::Corrupt)
    }

    /// Unwraps the data keys stored in the system shard, and uses them from now on.
    pub fn load(&self, wrapped: &WrappedKeys) -> Result<(), SealingError> {
        let bytes = self.unwrap_keys(wrapped)?;
        let all = Vec::from_iter(bytes.as_chunks::<KEY_BYTES>().0.iter().copied().map(Key));
        let active = all.len().min(wrapped.active as usize);
        *self.data_keys.write() = DataKeys { all, active };
        Ok(())
    }

    /// How many data keys are loaded, and the number of the active one.
    pub fn data_keys(&self) -> (u32, u32) {
        let keys = self.data_keys.read();
        (keys.all.len() as u32, keys.active as u32)
    }

    /// Unless the newest operator key has wrapped `stored`, returns its replacement, which has one
    /// more data key from `random`. Only a cluster's first data key is active at once.
    pub fn rotate(
        &self,
        stored: Option<&WrappedKeys>,
        random: impl FnOnce() -> [u8; KEY_BYTES],
    ) -> Result<Option<WrappedKeys>, SealingError> {
        let Some(newest) = self
            .operator_keys
            .first()
            .filter(|key| stored.is_none_or(|stored| stored.wrapped_by != key.fingerprint()))
        else {
            return Ok(None);
        };
        let mut keys =
            stored.map(|stored| self.unwrap_keys(stored)).transpose()?.unwrap_or_default();
        keys.extend(random());
        Ok(Some(WrappedKeys {
            wrapped_by: newest.fingerprint(),
            retired: stored.map_or_else(Vec::new, |stored| {
                [&stored.retired[..], &[stored.wrapped_by]].concat()
            }),
            sealed: Redacted(newest.seal(newest, &keys)),
            count: (keys.len() / KEY_BYTES) as u32,
            active: stored.map_or(1, |stored| stored.active),
        }))
    }

    /// Encrypts the callback's secrets, header values and credentials with the active key, unless
    /// they already are. Does nothing if the cluster has no key.
    pub fn seal(&self, mut callback: Callback) -> Callback {
        for secret in callback.options.credentials_mut() {
            if let Some(sealed) = self.data_keys.read().seal_or_reseal(secret.expose()) {
                *secret = sealed;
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
            && let Some(sealed) = self.data_keys.read().seal_or_reseal(credentials)
        {
            *url = parts.with_credentials(sealed.expose());
        }
    }

    /// If an earlier data key has sealed `text`, seals it with the active one.
    pub fn reseal(&self, text: &str) -> Option<String> {
        self.data_keys.read().reseal(text).map(|sealed| sealed.expose().to_owned())
    }

    /// Reverses [`Self::seal_url`].
    pub fn open_url<'a>(&self, url: &'a str) -> Result<Cow<'a, str>, SealingError> {
        let parts = UrlParts::new(url);
        let Some(sealed) = parts.sealed_credentials() else { return Ok(url.into()) };
        let (_, credentials) = self.data_keys.read().open(sealed).ok_or(SealingError::Corrupt)?;
        Ok(parts.with_credentials(&credentials).into())
    }

    /// Decrypts a secret for use in a request. Returns a plaintext secret unchanged.
    pub fn open(&self, secret: &Secret) -> Result<Secret, SealingError> {
        if secret.sealed_text().is_none() {
            return Ok(secret.clone());
        }
        let (_, text) = self.data_keys.read().open(secret.expose()).ok_or(SealingError::Corrupt)?;
        Ok(Secret::from_plaintext(text))
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{CallbackOptions, HttpHeaders, Policy, Protocol};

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

    /// Returns a keyring with a loaded data key, and that key in wrapped form.
    fn initialized_keyring(text: &str) -> (Keyring, WrappedKeys) {
        let keyring = Keyring::parse(text).unwrap();
        let wrapped =
            keyring.rotate(None, || [9; KEY_BYTES]).unwrap().expect("a key should be created");
        keyring.load(&wrapped).unwrap();
        (keyring, wrapped)
    }

    #[test]
    fn sealed_url_credentials_round_trip() {
        let (keyring, _) = initialized_keyring(&key('a'));
        // This is nearly the longest URL.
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
        let other_key = other_keyring.rotate(None, || [8; KEY_BYTES]).unwrap().unwrap();
        other_keyring.load(&other_key).unwrap();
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
        keyring.load(&keyring.rotate(None, || [7; KEY_BYTES]).unwrap().unwrap()).unwrap();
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
        assert_eq!(keyring.rotate(None, || [9; KEY_BYTES]), Ok(None));
    }

    #[test]
    fn rotation_locks_out_the_old_keys_and_keeps_policy_ids() {
        let (old_keyring, wrapped) = initialized_keyring(&key('1'));
        let mut plain = signed_with("swordfish");
        *plain.http_url_mut().unwrap() = "http://me:pw@shop/due".into();
        plain.options.headers = HttpHeaders::new([("authorization", "token")]).unwrap();
        plain.options.extra_secrets = Box::new([Secret::new("old swordfish").unwrap()]);
        let policy = |keyring: &Keyring, callback: &Callback| {
            let mut url = "http://you:pw@shop/dead".to_owned();
            keyring.seal_url(&mut url);
            let callback = keyring.seal(callback.clone());
            Policy { callback, retry: Default::default(), dead_letter: Some(url) }
        };
        let old = policy(&old_keyring, &plain);

        let both_keys =
            Keyring::parse(&format!("# the new one first\n{}\n\n{}", key('2'), key('1'))).unwrap();
        let rotated = both_keys.rotate(Some(&wrapped), || [8; KEY_BYTES]).unwrap().unwrap();
        assert_eq!(both_keys.rotate(Some(&rotated), || unreachable!()), Ok(None));
        both_keys.load(&rotated).unwrap();
        assert_eq!(policy(&both_keys, &plain), old, "the new key should not be active yet");

        let keyring = Keyring::parse(&key('2')).unwrap();
        assert_eq!(keyring.load(&wrapped), Err(SealingError::Missing(wrapped.wrapped_by)));
        keyring.load(&WrappedKeys { active: 2, ..rotated }).unwrap();
        let new = policy(&keyring, &plain);
        assert_eq!(old_keyring.open(secret_of(&new.callback)), Err(SealingError::Corrupt));
        for (opener, sealed) in [(&keyring, &old), (&keyring, &new), (&both_keys, &new)] {
            assert_eq!(opener.open(secret_of(&sealed.callback)).unwrap().expose(), "swordfish");
        }
        assert_eq!(policy(&keyring, &old.callback), new);
        assert_eq!((new.id(), new.shared_id()), (old.id(), old.shared_id()));
        plain.options.secret = Secret::new("other").ok();
        assert_ne!(policy(&keyring, &plain).id(), new.id());

        let encode = |policy: &Policy| crate::codec::encode(crate::format::Format::NEWEST, policy);
        let reseal = |row: &[u8]| replace_sealed(row, |text| keyring.reseal(text));
        assert_eq!(reseal(&encode(&old)), Some(encode(&new)));
        assert_eq!(reseal(&encode(&new)), None);
        for imitation in ["boomerang-sealed:", "boomerang-sealed:.", "boomerang-sealed:AAAA.é"] {
            assert_eq!(reseal(imitation.as_bytes()), None);
        }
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
