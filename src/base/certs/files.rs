//! Files in PEM. Each comes with the flag that names it, so that whoever has given a wrong one is told which.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest, Sha256};

use crate::flags::{WrongFlag, contents, wrong};

/// What begins anything in PEM.
const BEGINNING: &[u8] = b"-----BEGIN ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PemFile {
    flag: &'static str,
    path: PathBuf,
}

impl PemFile {
    pub fn new(flag: &'static str, path: impl Into<PathBuf>) -> Self {
        Self { flag, path: path.into() }
    }

    /// All of it, when it holds anything in PEM.
    pub fn text(&self) -> Result<Vec<u8>, WrongFlag> {
        let text = contents(self.flag, &self.path)?;
        match text.windows(BEGINNING.len()).any(|part| part == BEGINNING) {
            true => Ok(text),
            false => Err(self.unusable("holds nothing in PEM")),
        }
    }

    pub fn unusable(&self, why: impl fmt::Display) -> WrongFlag {
        wrong(self.flag, format!("{}: {why}", self.path.display()))
    }

    /// At least one.
    fn certificates(&self, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, WrongFlag> {
        let found = CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>();
        let found = found.map_err(|error| self.unusable(error))?;
        if found.is_empty() { Err(self.unusable("holds no certificate")) } else { Ok(found) }
    }

    fn authorities(&self, text: &[u8]) -> Result<RootCertStore, WrongFlag> {
        let mut roots = RootCertStore::empty();
        for authority in self.certificates(text)? {
            roots.add(authority).map_err(|error| self.unusable(error))?;
        }
        Ok(roots)
    }
}

impl fmt::Display for PemFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.path.display(), self.flag)
    }
}

/// By what a listener shows who it is, and finds out who calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    pub cert: PemFile,
    pub key: PemFile,
    /// Who signs the certificates of those who call. `None`: nobody is asked for one.
    pub callers_ca: Option<PemFile>,
    /// Who signs the certificates of nodes, for a listener where others call: none of them may sign for these, too.
    pub nodes_ca: Option<PemFile>,
}

/// What is in [`TlsFiles`].
pub struct TlsParts {
    /// The certificate that is shown, and those between it and its authority.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// Who signs the certificates of those who call; empty when nobody is asked for one.
    pub callers: Arc<RootCertStore>,
    /// Of all files: another one when any of them has changed.
    pub digest: [u8; 32],
}

impl TlsFiles {
    pub fn read(&self) -> Result<TlsParts, WrongFlag> {
        let mut digest = Sha256::new();
        let mut text = |file: &PemFile| {
            let text = file.text()?;
            digest.update(Sha256::digest(&text));
            Ok(text)
        };
        let chain = self.cert.certificates(&text(&self.cert)?)?;
        let key = PrivateKeyDer::from_pem_slice(&text(&self.key)?).map_err(|error| self.key.unusable(error))?;
        let mut authorities = |file: &Option<PemFile>| match file {
            Some(file) => file.authorities(&text(file)?),
            None => Ok(RootCertStore::empty()),
        };
        let (callers, nodes) = (authorities(&self.callers_ca)?, authorities(&self.nodes_ca)?);
        if let (Some(callers_ca), Some(nodes_ca)) = (&self.callers_ca, &self.nodes_ca)
            && share_a_key(&callers, &nodes)
        {
            let why = format!(
                "holds an authority of {nodes_ca}: whoever has a certificate of that one is a node, so clients need \
                 another; 'boomerang certs --client NAME' makes it"
            );
            return Err(callers_ca.unusable(why));
        }
        Ok(TlsParts { chain, key, callers: Arc::new(callers), digest: digest.finalize().into() })
    }
}

/// An authority is its key: it may have several certificates.
fn share_a_key(some: &RootCertStore, others: &RootCertStore) -> bool {
    let keys = |store: &RootCertStore| -> Vec<_> {
        store.roots.iter().map(|root| root.subject_public_key_info.clone()).collect()
    };
    let others = keys(others);
    keys(some).iter().any(|key| others.contains(key))
}
