//! Credentials and TLS settings for etcd: user and password, client certificate, and CA.

use std::path::PathBuf;

use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{InvalidFlag, SecretSource};
use etcd_client::{Certificate, ConnectOptions, Identity, TlsOptions};

/// etcd access settings as given in the flags.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AccessSettings {
    pub user: Option<(String, SecretSource)>,
    /// Whether any endpoint uses `https://`.
    pub tls: bool,
    /// CA file to use instead of the system's trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity: Option<TlsFiles>,
}

/// [`AccessSettings`] with the files loaded.
#[derive(Clone, Default)]
pub struct Access {
    user: Option<(String, String)>,
    tls: Option<TlsOptions>,
}

impl Access {
    pub fn read(settings: &AccessSettings) -> Result<Self, InvalidFlag> {
        let user = match &settings.user {
            None => None,
            Some((name, password)) => Some((name.clone(), password.read("--etcd-password-file")?)),
        };
        if !settings.tls {
            if user.is_some() {
                tracing::warn!(
                    "the --etcd-user password is sent unencrypted because --etcd uses http:// URLs"
                );
            }
            return Ok(Self { user, tls: None });
        }
        // Read the files now, so that errors are reported at startup rather than on each etcd call.
        let mut tls = match &settings.ca {
            None => TlsOptions::new().with_native_roots(),
            Some(path) => {
                let pem = PemFile::new("--etcd-ca", path).read()?;
                TlsOptions::new().ca_certificate(Certificate::from_pem(pem))
            }
        };
        if let Some(TlsFiles { cert, key, .. }) = &settings.identity {
            tls = tls.identity(Identity::from_pem(cert.read()?, key.read()?));
        }
        Ok(Self { user, tls: Some(tls) })
    }

    pub fn apply_to(&self, mut options: ConnectOptions) -> ConnectOptions {
        if let Some((name, password)) = &self.user {
            // Fetch a new auth token when the current one expires.
            options = options.with_user(name, password).with_auto_token_refresh(true);
        }
        match &self.tls {
            Some(tls) => options.with_tls(tls.clone()),
            None => options,
        }
    }
}
