//! Webhook secrets as they are stored: sealed with a key that is stored nowhere as it is.
//!
//! ```text
//!   the operator's key (a file, on every node) --wraps--> the cluster's key (group 0) --seals--> each secret (log, policies)
//! ```
//!
//! So the operator's key can be changed by wrapping the cluster's anew, and nothing else is written again. The same secret
//! is sealed to the same text each time: tasks with equal settings share them.
//!
//! Without an operator's key, secrets are stored as they are. This room knows no disk: whoever knows group 0 tells it the
//! wrapped key ([`Keyring::learn`]).

use std::fmt;

use boomerang_task::locks::RwLock;
use boomerang_task::{Callback, Secret};
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit, Mac};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const KEY_BYTES: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealingError {
    #[error("there is no key in it: a line of 64 hexadecimal digits is wanted, as 'openssl rand -hex 32' makes one")]
    NoKey,
    #[error("line {0} is not 64 hexadecimal digits, as 'openssl rand -hex 32' makes them")]
    NotAKey(usize),
    #[error(
        "the webhook secrets of this cluster are sealed with key {0}, which this node does not have: give it by \
         --secrets-key-file"
    )]
    Missing(KeyName),
    #[error("a webhook secret is damaged, or of another cluster")]
    Damaged,
}

/// By which an operator's key is known without being shown: the beginning of its hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyName(pub [u8; 4]);

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// The cluster's key as group 0 has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// By which it is opened.
    pub by: KeyName,
    sealed: Vec<u8>,
}

#[derive(Clone)]
struct Key([u8; KEY_BYTES]);

impl Key {
    fn name(&self) -> KeyName {
        let digest = Sha256::digest(self.0);
        KeyName(digest[..4].try_into().expect("four of thirty-two bytes"))
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("a key of its length"))
    }

    /// The nonce follows from the text, so two texts have the same one only if they are the same.
    fn seal(&self, text: &[u8]) -> Vec<u8> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("a key of any length will do");
        mac.update(text);
        let nonce: [u8; NONCE_LEN] = mac.finalize().into_bytes()[..NONCE_LEN].try_into().expect("a part of them");
        let mut sealed = text.to_vec();
        let nonce_of_ring = Nonce::assume_unique_for_key(nonce);
        self.cipher().seal_in_place_append_tag(nonce_of_ring, Aad::empty(), &mut sealed).expect("it is short");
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

/// The operator's keys, and the cluster's once it is known.
#[derive(Default)]
pub struct Keyring {
    /// The first one wraps; all of them open.
    own: Vec<Key>,
    clusters: RwLock<Option<Key>>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring")
    }
}

impl Keyring {
    /// Of what the operator gives: a key a line, the newest first. Empty lines and those that begin with `#` say nothing.
    pub fn read(text: &str) -> Result<Self, SealingError> {
        let lines = text.lines().map(str::trim).zip(1..);
        let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let own = lines.map(|(line, number)| {
            let key = HEXLOWER_PERMISSIVE.decode(line.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
            key.map(Key).ok_or(SealingError::NotAKey(number))
        });
        let own = own.collect::<Result<Vec<_>, _>>()?;
        if own.is_empty() { Err(SealingError::NoKey) } else { Ok(Self { own, clusters: RwLock::default() }) }
    }

    /// The operator's keys that this node has.
    pub fn names(&self) -> Vec<KeyName> {
        self.own.iter().map(Key::name).collect()
    }

    /// Takes note of the key that group 0 has.
    pub fn learn(&self, wrapped: &WrappedKey) -> Result<(), SealingError> {
        let own = self.own.iter().find(|key| key.name() == wrapped.by).ok_or(SealingError::Missing(wrapped.by))?;
        let key = own.open(&wrapped.sealed).and_then(|bytes| bytes.try_into().ok()).ok_or(SealingError::Damaged)?;
        *self.clusters.write() = Some(Key(key));
        Ok(())
    }

    /// What group 0 is to have instead of `stored`, if anything: a key of `random` bytes that is new, or the one it has,
    /// wrapped by the newest key of the operator.
    pub fn wrap_anew(
        &self,
        stored: Option<&WrappedKey>,
        random: impl FnOnce() -> [u8; KEY_BYTES],
    ) -> Result<Option<WrappedKey>, SealingError> {
        let Some(newest) = self.own.first().filter(|key| stored.is_none_or(|stored| stored.by != key.name())) else {
            return Ok(None);
        };
        let key = match stored {
            Some(stored) => {
                self.learn(stored)?;
                self.clusters.read().clone().expect("it was just learned").0
            }
            None => random(),
        };
        Ok(Some(WrappedKey { by: newest.name(), sealed: newest.seal(&key) }))
    }

    /// As it is to be stored: as it is, as long as the cluster has no key.
    pub fn seal(&self, mut callback: Callback) -> Callback {
        let secret = callback.options.secret.as_mut().filter(|secret| secret.sealed_text().is_none());
        if let (Some(secret), Some(key)) = (secret, &*self.clusters.read()) {
            *secret = Secret::from_sealed(&BASE64.encode(&key.seal(secret.expose().as_bytes())));
        }
        callback
    }

    /// To sign with.
    pub fn open(&self, secret: &Secret) -> Result<Secret, SealingError> {
        let Some(sealed) = secret.sealed_text() else { return Ok(secret.clone()) };
        let key = self.clusters.read().clone().ok_or(SealingError::Damaged)?;
        let bytes = BASE64.decode(sealed.as_bytes()).ok().and_then(|sealed| key.open(&sealed));
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(SealingError::Damaged)?;
        Secret::new(&text).map_err(|_| SealingError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::{CallbackOptions, Protocol};

    use super::*;

    fn key(digit: char) -> String {
        digit.to_string().repeat(64)
    }

    fn signed_with(secret: &str) -> Callback {
        let options = CallbackOptions { secret: Some(Secret::new(secret).unwrap()), ..CallbackOptions::default() };
        Callback::new(Protocol::Http, "http://shop/due").unwrap().with(options).unwrap()
    }

    fn secret_of(callback: &Callback) -> &Secret {
        callback.options.secret.as_ref().unwrap()
    }

    /// Whose cluster has a key.
    fn in_use(text: &str) -> (Keyring, WrappedKey) {
        let keyring = Keyring::read(text).unwrap();
        let wrapped = keyring.wrap_anew(None, || [9; KEY_BYTES]).unwrap().expect("there is none");
        keyring.learn(&wrapped).unwrap();
        (keyring, wrapped)
    }

    #[test]
    fn a_secret_is_stored_sealed_and_opened_to_sign_with() {
        let (keyring, _) = in_use(&key('1'));
        let sealed = keyring.seal(signed_with("whsec_c3dvcmRmaXNo"));
        assert!(!format!("{:?}", secret_of(&sealed).expose()).contains("c3dvcmRmaXNo"));
        assert_eq!(keyring.open(secret_of(&sealed)).unwrap(), *secret_of(&signed_with("whsec_c3dvcmRmaXNo")));
        assert_eq!(keyring.seal(signed_with("whsec_c3dvcmRmaXNo")), sealed, "equal settings stay equal");
        assert_ne!(keyring.seal(signed_with("another")), sealed);
        assert_eq!(keyring.seal(sealed.clone()), sealed, "once is enough");
        let (other, _) = in_use(&key('2'));
        other.learn(&other.wrap_anew(None, || [8; KEY_BYTES]).unwrap().unwrap()).unwrap();
        assert_eq!(other.open(secret_of(&sealed)), Err(SealingError::Damaged), "another cluster's");
    }

    #[test]
    fn without_a_key_a_secret_is_stored_as_it_is() {
        let keyring = Keyring::default();
        let plain = signed_with("swordfish");
        assert_eq!(keyring.seal(plain.clone()), plain);
        assert_eq!(keyring.open(secret_of(&plain)).unwrap(), *secret_of(&plain));
        assert_eq!(keyring.wrap_anew(None, || [9; KEY_BYTES]), Ok(None));
    }

    #[test]
    fn the_operators_key_is_changed_without_touching_a_secret() {
        let (old, wrapped) = in_use(&key('1'));
        let sealed = old.seal(signed_with("swordfish"));
        let both = Keyring::read(&format!("# the new one first\n{}\n\n{}", key('2'), key('1'))).unwrap();
        let again =
            both.wrap_anew(Some(&wrapped), || unreachable!("there is a key")).unwrap().expect("a newer one wraps");
        assert_eq!(both.wrap_anew(Some(&again), || unreachable!()), Ok(None), "once is enough");
        let new = Keyring::read(&key('2')).unwrap();
        assert_eq!(new.learn(&wrapped), Err(SealingError::Missing(wrapped.by)));
        new.learn(&again).unwrap();
        assert_eq!(new.open(secret_of(&sealed)).unwrap().expose(), "swordfish");
    }

    #[test]
    fn what_is_no_key_is_refused_by_its_line() {
        assert_eq!(Keyring::read("# nothing\n").err(), Some(SealingError::NoKey));
        assert_eq!(Keyring::read(&format!("{}\nsecret", key('1'))).err(), Some(SealingError::NotAKey(2)));
    }
}
