//! Flags for the service: credentials, retention and task limits.
//!
//! The flags are split into two structs so that `--help` can list the transport flags between
//! them.

use std::path::PathBuf;
use std::sync::Arc;

use boomerang_base::flags::{
    DurationMs, InvalidFlag, SecretSource, invalid_flag, millis, range, within,
};
use boomerang_core::{Limits, Retry, RetryDefaults};
use boomerang_schema::sealing::Keyring;

use crate::audit::AuditLimits;
use crate::jobs::logs::LogSettings;

/// Space in a protocol frame that is reserved for the task's fields other than the payload.
pub const FRAME_OVERHEAD_BYTES: usize = 2 * 1024;
/// Upper limit for duration flags. Small enough that adding a duration to a timestamp cannot
/// overflow.
const DURATION_MAX: DurationMs = DurationMs(u64::MAX / 4);

#[derive(Debug, Clone, clap::Args)]
pub struct ServiceSettings {
    /// File with the key that encrypts webhook secrets at rest: 64 hexadecimal digits, as generated
    /// by 'openssl rand -hex 32'. Must match on all nodes. To rotate the key, add the new key on a
    /// line above the old one, restart all nodes, and run 'boomtool cluster rotate-secrets-key'.
    /// The file's contents can be set in BOOMERANG_SECRETS_KEY instead. Without a key, secrets are
    /// stored unencrypted
    #[arg(long, value_name = "FILE", env = "BOOMERANG_SECRETS_KEY_FILE")]
    pub secrets_key_file: Option<PathBuf>,
    /// The contents of --secrets-key-file. Meant to be set in the environment, and hidden from
    /// --help because other users of the machine can read process arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_SECRETS_KEY", hide = true)]
    pub secrets_key: Option<String>,
    #[command(flatten)]
    pub audit: AuditLimits,
    #[command(flatten)]
    pub logs: LogSettings,
    /// How long a session lasts without being refreshed
    #[arg(long = "session-timeout", value_name = "DURATION", env = "BOOMERANG_SESSION_TIMEOUT")]
    #[arg(default_value = "30m", value_parser = millis("100ms", "365d"))]
    pub session_lifetime_ms: u64,
    /// Number of queues, of namespaces, and of their shares of budgets, that /metrics names; the
    /// rest are combined. Only a client with a role such as viewer@* sees names
    #[arg(long, value_name = "N", env = "BOOMERANG_METRICS_NAMES_MAX")]
    #[arg(default_value_t = 100, value_parser = range::<usize>(0, 1_000))]
    pub metrics_names_max: usize,
}

impl ServiceSettings {
    /// Reads the keys that encrypt webhook secrets. Empty if secrets are stored unencrypted.
    pub fn keyring(&self) -> Result<Arc<Keyring>, InvalidFlag> {
        const FLAG: &str = "--secrets-key-file";
        let file = self.secrets_key_file.clone();
        let text = self.secrets_key.clone();
        let Some(source) = SecretSource::choose(FLAG, file, "BOOMERANG_SECRETS_KEY", text)? else {
            return Ok(Arc::default());
        };
        Keyring::parse(&source.read(FLAG)?).map(Arc::new).map_err(|error| invalid_flag(FLAG, error))
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct TaskFlags {
    /// How far in the future a task may be due
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_DELAY_MAX")]
    #[arg(default_value_t = DurationMs(Limits::default().delay_max_ms))]
    #[arg(value_parser = range(DurationMs(1), DURATION_MAX))]
    pub delay_max: DurationMs,
    /// Shortest interval of a recurring task, unless overridden for its client
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_INTERVAL_MIN")]
    #[arg(default_value_t = DurationMs(Limits::default().interval_min_ms))]
    #[arg(value_parser = range(DurationMs(1), DURATION_MAX))]
    pub interval_min: DurationMs,
    /// How long to retry a callback that has no retry policy, from 0s (no retries) to 30d. Applies
    /// to new tasks and workflow runs
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_RETRY_WINDOW")]
    #[arg(default_value = "24h", value_parser = millis("0s", "30d"))]
    // The maximum is 30 days, so that hourly retries stay below the limit of 1,000 attempts.
    pub callback_retry_window: u64,
    /// Attempts per job, unless the job, its queue or its namespace has a retry policy [default: 36
    /// for a handler, and 3 for a command, container or workflow step]
    #[arg(long, value_name = "N", env = "BOOMERANG_JOB_ATTEMPTS")]
    #[arg(value_parser = range::<u32>(1, 1_000))]
    pub job_attempts: Option<u32>,
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_PAYLOAD_MAX")]
    #[arg(help = format!(
        "Largest payload, in bytes [default: {}, or half of --frame-max if that is less]",
        Limits::default().payload_bytes_max
    ))]
    pub payload_max: Option<usize>,
}

impl TaskFlags {
    pub fn retry(&self) -> RetryDefaults {
        RetryDefaults {
            callback: Retry::CALLBACK.spanning(self.callback_retry_window),
            job: self.job_attempts.map(|attempts_max| Retry { attempts_max, ..Retry::COMMAND }),
        }
    }

    /// `frame_bytes_max` is the value of `--frame-max`.
    pub fn limits(&self, frame_bytes_max: usize) -> Result<Limits, InvalidFlag> {
        let interval_min = self.interval_min;
        let delay_max = self.delay_max;
        if interval_min > delay_max {
            let reason = format!(
                "{interval_min} exceeds --delay-max {delay_max}; lower --interval-min or raise \
                 --delay-max"
            );
            return Err(invalid_flag("--interval-min", reason));
        }
        let payload = self
            .payload_max
            .unwrap_or(Limits::default().payload_bytes_max.min(frame_bytes_max / 2));
        Ok(Limits {
            delay_max_ms: delay_max.0,
            interval_min_ms: interval_min.0,
            payload_bytes_max: within(
                "--payload-max",
                payload,
                0,
                frame_bytes_max.saturating_sub(FRAME_OVERHEAD_BYTES),
            )?,
        })
    }
}
