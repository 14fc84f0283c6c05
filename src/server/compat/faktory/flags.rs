//! The flags of the listener for Faktory's clients.

use std::path::PathBuf;

use boomerang_base::flags::{WrongFlag, contents, wrong};
use boomerang_task::{ClientId, NamespaceName};

/// The protocol hashes the secret with a fast hash, so a short one could be guessed from one overheard greeting.
const SECRET_BYTES_MIN: usize = 16;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Clients of Faktory")]
pub struct FaktoryFlags {
    /// Where clients and workers of Faktory connect, usually at port 7419. Without it, their protocol is not spoken
    #[arg(long, value_name = "ADDR", env = "BOOMERANG_FAKTORY_ADDR")]
    pub faktory_addr: Option<String>,
    /// File with the password that they give: at least 16 characters, as 'openssl rand -hex 16' makes them. The text can be given in
    /// BOOMERANG_FAKTORY_SECRET as well. 'boomerang dev' needs none
    #[arg(long, value_name = "FILE", env = "BOOMERANG_FAKTORY_SECRET_FILE")]
    pub faktory_secret_file: Option<PathBuf>,
    /// Not in --help: whoever is on the machine can read arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_FAKTORY_SECRET", hide = true)]
    pub faktory_secret: Option<String>,
    /// Registered client that Faktory connections act as. It needs the role producer to push,
    /// worker to fetch, and operator for FLUSH and QUEUE
    #[arg(long, value_name = "CLIENT", env = "BOOMERANG_FAKTORY_CLIENT", default_value = "faktory")]
    pub faktory_client: ClientId,
    /// The namespace that they work in; without it, the first one in which that client has a role
    #[arg(long, value_name = "NAME", env = "BOOMERANG_FAKTORY_NAMESPACE")]
    pub faktory_namespace: Option<String>,
}

/// Who gets in, and as whom.
#[derive(Debug, Clone)]
pub struct FaktorySettings {
    /// `None` lets everybody in.
    pub secret: Option<Vec<u8>>,
    pub client: ClientId,
    pub namespace: Option<NamespaceName>,
}

impl FaktoryFlags {
    /// `open`: `boomerang dev`, the only node that may listen without a secret.
    pub fn check(self, open: bool) -> Result<FaktorySettings, WrongFlag> {
        const FLAG: &str = "--faktory-secret-file";
        let secret = match (self.faktory_secret_file, self.faktory_secret.filter(|text| !text.is_empty())) {
            (Some(_), Some(_)) => return Err(wrong(FLAG, "cannot be given together with BOOMERANG_FAKTORY_SECRET")),
            (Some(path), None) => Some(contents(FLAG, &path)?.trim_ascii().to_vec()),
            (None, Some(text)) => Some(text.into_bytes()),
            (None, None) if open || self.faktory_addr.is_none() => None,
            (None, None) => return Err(wrong(FLAG, "is needed with --faktory-addr, or else BOOMERANG_FAKTORY_SECRET")),
        };
        if secret.as_ref().is_some_and(|secret| secret.len() < SECRET_BYTES_MIN) {
            return Err(wrong(FLAG, format!("the secret is shorter than {SECRET_BYTES_MIN} bytes")));
        }
        let namespace = self.faktory_namespace.as_deref().map(str::parse::<NamespaceName>).transpose();
        Ok(FaktorySettings {
            secret,
            client: self.faktory_client,
            namespace: namespace.map_err(|error| wrong("--faktory-namespace", error.to_string()))?,
        })
    }
}
