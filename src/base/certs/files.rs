//! Reads PEM files. Each path is stored with the command-line flag that set it, so that errors can
//! name the flag.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest, Sha256};

use crate::flags::{InvalidFlag, invalid_flag, read_flag_file};

const PEM_HEADER: &[u8] = b"-----BEGIN ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PemFile {
    flag: &'static str,
    path: PathBuf,
}

impl PemFile {
    pub fn new(flag: &'static str, path: impl Into<PathBuf>) -> Self {
        Self { flag, path: path.into() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the whole file. Fails if it contains no PEM block.
    pub fn read(&self) -> Result<Vec<u8>, InvalidFlag> {
        let text = read_flag_file(self.flag, &self.path)?;
        match text.windows(PEM_HEADER.len()).any(|part| part == PEM_HEADER) {
            true => Ok(text),
            false => Err(self.error("contains no PEM data")),
        }
    }

    /// Reads a list of certificates, which may be an empty file.
    pub(super) fn read_certificates(&self) -> Result<Vec<CertificateDer<'static>>, InvalidFlag> {
        let text = read_flag_file(self.flag, &self.path)?;
        if text.trim_ascii().is_empty() { Ok(Vec::new()) } else { self.certificates(&text) }
    }

    /// Builds an error that names this file and its flag.
    pub fn error(&self, reason: impl fmt::Display) -> InvalidFlag {
        invalid_flag(self.flag, format!("{}: {reason}", self.path.display()))
    }

    /// Parses the certificates in the PEM data. Fails if there are none.
    fn certificates(&self, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, InvalidFlag> {
        let certificates = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(|error| self.error(error))?;
        if certificates.is_empty() {
            Err(self.error("contains no certificate"))
        } else {
            Ok(certificates)
        }
    }

    fn authorities(&self, text: &[u8]) -> Result<RootCertStore, InvalidFlag> {
        let mut roots = RootCertStore::empty();
        for authority in self.certificates(text)? {
            roots.add(authority).map_err(|error| self.error(error))?;
        }
        Ok(roots)
    }
}

impl fmt::Display for PemFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path.display(), self.flag)
    }
}

/// The files that a TLS listener uses to identify itself and to verify callers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    pub cert: PemFile,
    pub key: PemFile,
    /// CA that signs the callers' certificates. `None` means no certificate is requested.
    pub callers_ca: Option<PemFile>,
    /// CA that signs node certificates. It is set only on client listeners, to check that
    /// `callers_ca` shares no key with it. Otherwise a client's certificate would authenticate as a
    /// node.
    pub nodes_ca: Option<PemFile>,
    /// Certificates that are no longer accepted.
    pub revoked: Option<PemFile>,
}

/// The parsed contents of [`TlsFiles`].
pub struct TlsMaterial {
    /// The listener's certificate, followed by any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// Trusted CAs for callers' certificates. Empty if no certificate is requested.
    pub callers: Arc<RootCertStore>,
    /// Hash of all the files, used to detect changes.
    pub digest: [u8; 32],
}

impl TlsFiles {
    pub fn read(&self) -> Result<TlsMaterial, InvalidFlag> {
        let mut digest = Sha256::new();
        let mut read_and_hash = |file: &PemFile| {
            let text = file.read()?;
            digest.update(Sha256::digest(&text));
            Ok(text)
        };
        let chain = self.cert.certificates(&read_and_hash(&self.cert)?)?;
        let key = PrivateKeyDer::from_pem_slice(&read_and_hash(&self.key)?)
            .map_err(|error| self.key.error(error))?;
        let mut authorities = |file: &Option<PemFile>| match file {
            Some(file) => file.authorities(&read_and_hash(file)?),
            None => Ok(RootCertStore::empty()),
        };
        let callers = authorities(&self.callers_ca)?;
        let nodes = authorities(&self.nodes_ca)?;
        if let (Some(callers_ca), Some(nodes_ca)) = (&self.callers_ca, &self.nodes_ca)
            && share_a_key(&callers, &nodes)
        {
            let reason = format!(
                "shares a CA with {nodes_ca}, whose certificates authenticate nodes; create a \
                 separate client CA with 'boomerang certs --client NAME'"
            );
            return Err(callers_ca.error(reason));
        }
        Ok(TlsMaterial { chain, key, callers: Arc::new(callers), digest: digest.finalize().into() })
    }
}

/// Compares CAs by public key, because one CA may have several certificates.
fn share_a_key(first: &RootCertStore, second: &RootCertStore) -> bool {
    let keys = |store: &RootCertStore| -> Vec<_> {
        store.roots.iter().map(|root| root.subject_public_key_info.clone()).collect()
    };
    let second = keys(second);
    keys(first).iter().any(|key| second.contains(key))
}
