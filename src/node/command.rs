//! What the subcommands of [`crate::cli`] share.

use std::error::Error;
use std::io::Write;

use tokio::runtime::{Builder, Runtime};

/// Exit code for a usage error or an invalid configuration.
pub(crate) const INVALID: u8 = 2;

/// Why a command failed. An [`InvalidFlag`](boomerang_base::flags::InvalidFlag) is a usage
/// error.
pub(crate) type CommandError = Box<dyn Error>;

/// Writes to stdout. A closed stdout must not interrupt a command or change its exit code.
pub(crate) fn show(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

pub(crate) fn start_runtime(builder: &mut Builder) -> Result<Runtime, String> {
    builder.enable_all().build().map_err(|error| format!("cannot start the runtime: {error}"))
}
