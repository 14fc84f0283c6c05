//! Revoked certificates, and connections that end when their certificate is revoked.
//!
//! A certificate is revoked by its public key. A fingerprint would not do: the holder of a
//! certificate can derive a second valid ECDSA signature for it, which changes the fingerprint.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use boomerang_core::locks::RwLock;
use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::files::PemFile;
use crate::flags::InvalidFlag;

/// A DER-encoded `SubjectPublicKeyInfo`.
type PublicKey = Arc<[u8]>;

fn public_key(certificate: &CertificateDer<'_>) -> Result<PublicKey, rustls::Error> {
    Ok(ParsedCertificate::try_from(certificate)?.subject_public_key_info().as_ref().into())
}

/// The keys of the revoked certificates. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct RevocationList(Arc<RwLock<BTreeSet<PublicKey>>>);

impl RevocationList {
    /// Adds the certificates in `file`. Removes none, because the file may be half written.
    pub(super) fn load(&self, file: &PemFile) -> Result<(), InvalidFlag> {
        for certificate in file.read_certificates()? {
            let key = public_key(&certificate).map_err(|error| file.error(error))?;
            if self.0.write().insert(key) {
                tracing::info!(%file, "certificate revoked");
            }
        }
        Ok(())
    }

    /// Returns `None` if the other end of the connection presented no certificate.
    pub fn status(&self, connection: &CommonState) -> Option<CertStatus> {
        let key = public_key(connection.peer_certificates()?.first()?).ok()?;
        Some(CertStatus { list: self.clone(), key })
    }
}

/// Tells whether one certificate is revoked, also by a later change to the list.
#[derive(Debug, Clone)]
pub struct CertStatus {
    list: RevocationList,
    key: PublicKey,
}

impl CertStatus {
    pub fn is_revoked(&self) -> bool {
        self.list.0.read().contains(&self.key)
    }
}

/// A connection whose reads and writes fail once the other end's certificate is revoked.
pub struct Revocable<S> {
    pub stream: S,
    pub status: Option<CertStatus>,
}

impl<S: Unpin> Revocable<S> {
    fn checked(&mut self) -> io::Result<Pin<&mut S>> {
        if self.status.as_ref().is_some_and(CertStatus::is_revoked) {
            tracing::warn!("connection closed: its certificate is in --revoked-certs");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "revoked certificate"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().checked()?.poll_read(context, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().checked()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().checked()?.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
