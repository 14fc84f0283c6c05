//! Encrypts chunks in the [age](https://age-encryption.org/v1) format, to X25519 keys.

#![expect(deprecated, reason = "the `age` program of Debian 12 has no post-quantum keys")]

use std::io::{self, Read, Write};
use std::path::Path;

use age::x25519::{Identity, Recipient};

use crate::BackupError;

/// Each key adds about 100 bytes to every chunk.
pub(crate) const PUBLIC_KEYS_MAX: usize = 16;
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// The keys that a backup is encrypted to. Without any, it is not encrypted.
#[derive(Debug, Clone, Default)]
pub struct PublicKeys(Vec<Recipient>);

impl PublicKeys {
    /// The error does not repeat the text, which may be a private key.
    pub fn parse(keys: &[impl AsRef<str>]) -> Result<Self, BackupError> {
        if keys.len() > PUBLIC_KEYS_MAX {
            return Err(BackupError::Config(format!("the limit is {PUBLIC_KEYS_MAX} keys")));
        }
        let parsed = keys.iter().map(|key| key.as_ref().trim().parse());
        parsed.collect::<Result<_, _>>().map(Self).map_err(|_| {
            BackupError::Config(
                "must be an X25519 public key that starts with 'age1', as 'age-keygen' prints it"
                    .to_owned(),
            )
        })
    }

    pub(crate) fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(Recipient::to_string).collect()
    }

    pub(crate) fn encrypt(&self, plain: Vec<u8>) -> Vec<u8> {
        if self.0.is_empty() {
            return plain;
        }
        let recipients = self.0.iter().map(|key| key as &dyn age::Recipient);
        let encryptor = age::Encryptor::with_recipients(recipients).expect("X25519 keys combine");
        let encrypt = || {
            let mut writer = encryptor.wrap_output(Vec::new())?;
            writer.write_all(&plain)?;
            writer.finish()
        };
        encrypt().expect("writing to a Vec cannot fail")
    }
}

/// The key that decrypts one backup.
#[derive(Clone)]
pub(crate) struct PrivateKey(Identity);

impl PrivateKey {
    /// Reads a file as `age-keygen` writes it, and returns its keys.
    pub fn read_all(path: &Path) -> Result<Vec<Self>, BackupError> {
        let invalid = |reason: String| BackupError::Config(format!("{}: {reason}", path.display()));
        let text = std::fs::File::open(path)
            .and_then(|file| io::read_to_string(file.take(KEY_FILE_BYTES_MAX)))
            .map_err(|error| invalid(error.to_string()))?;
        let lines = text.lines().map(str::trim).zip(1..);
        let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let parse = |(line, number): (&str, u32)| {
            line.parse().map(Self).map_err(|_| {
                invalid(format!("line {number} is not a key that starts with 'AGE-SECRET-KEY-1'"))
            })
        };
        lines.map(parse).collect()
    }

    pub fn public_key(&self) -> String {
        self.0.to_public().to_string()
    }

    pub fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        age::decrypt(&self.0, encrypted).ok()
    }
}
