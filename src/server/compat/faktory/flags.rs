//! Flags for the Faktory listener.

use std::path::PathBuf;

use boomerang_base::flags::{InvalidFlag, SecretSource, invalid_flag};
use boomerang_core::{ClientId, NamespaceName};

/// Minimum length of the shared secret. The protocol uses a fast hash, so a short secret could be
/// brute-forced from one captured handshake.
const SECRET_BYTES_MIN: usize = 16;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Faktory clients")]
pub struct FaktoryFlags {
    /// Listen address for Faktory clients and workers, usually on port 7419. If unset, the Faktory
    /// protocol is disabled
    #[arg(long, value_name = "ADDR", env = "BOOMERANG_FAKTORY_ADDR")]
    pub faktory_addr: Option<String>,
    /// File with the password for Faktory clients, at least 16 characters. Generate one with
    /// 'openssl rand -hex 16'. Alternatively, set the password in BOOMERANG_FAKTORY_SECRET.
    /// Optional for 'boomerang dev'
    #[arg(long, value_name = "FILE", env = "BOOMERANG_FAKTORY_SECRET_FILE")]
    pub faktory_secret_file: Option<PathBuf>,
    /// Hidden from --help because other users of the machine can read command-line arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_FAKTORY_SECRET", hide = true)]
    pub faktory_secret: Option<String>,
    /// Registered client that Faktory connections act as. It needs the producer role to push, the
    /// worker role to fetch, and the operator role for FLUSH and QUEUE
    #[arg(
        long,
        value_name = "CLIENT",
        env = "BOOMERANG_FAKTORY_CLIENT",
        default_value = "faktory"
    )]
    pub faktory_client: ClientId,
    /// Namespace for Faktory connections, in which --faktory-client must have a role
    #[arg(long, value_name = "NAME", env = "BOOMERANG_FAKTORY_NAMESPACE")]
    #[arg(default_value = NamespaceName::DEFAULT)]
    pub faktory_namespace: NamespaceName,
}

/// How Faktory connections authenticate, and which client they act as.
#[derive(Debug, Clone)]
pub struct FaktorySettings {
    /// Shared secret. `None` disables authentication.
    pub secret: Option<Vec<u8>>,
    pub client: ClientId,
    /// Never derived from the client's roles, because any namespace's administrator can register
    /// an unused name.
    pub namespace: NamespaceName,
}

impl FaktoryFlags {
    /// Validates the flags. `open` is true for `boomerang dev`, the only mode that may listen
    /// without a secret.
    pub fn check(self, open: bool) -> Result<FaktorySettings, InvalidFlag> {
        const FLAG: &str = "--faktory-secret-file";
        const VARIABLE: &str = "BOOMERANG_FAKTORY_SECRET";
        let source =
            SecretSource::choose(FLAG, self.faktory_secret_file, VARIABLE, self.faktory_secret)?;
        let secret = match source {
            Some(SecretSource::Text(text)) => Some(text.into_bytes()),
            Some(file) => Some(file.read(FLAG)?.trim_ascii().into()),
            None if open || self.faktory_addr.is_none() => None,
            None => {
                let reason = format!("is required with --faktory-addr, unless {VARIABLE} is set");
                return Err(invalid_flag(FLAG, reason));
            }
        };
        if secret.as_ref().is_some_and(|secret| secret.len() < SECRET_BYTES_MIN) {
            return Err(invalid_flag(
                FLAG,
                format!("the secret is shorter than {SECRET_BYTES_MIN} bytes"),
            ));
        }
        Ok(FaktorySettings {
            secret,
            client: self.faktory_client,
            namespace: self.faktory_namespace,
        })
    }
}
