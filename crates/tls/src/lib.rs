//! Selects the cryptography for all TLS connections of Boomerang's programs.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns ring, which also encrypts secrets and verifies JWTs.
#[expect(deprecated, reason = "ring has no post-quantum key exchange")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Makes [`provider`] the default of the process, for libraries that take no provider.
pub fn install_provider() {
    // Fails only if it is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}
