//! Flags for the service: credentials, retention and task limits.
//!
//! The flags are split into several structs so that `--help` can list the transport flags between
//! them.

use std::path::PathBuf;
use std::sync::Arc;

use boomerang_base::flags::{DurationMs, InvalidFlag, duration, invalid_flag, range, within};
use boomerang_core::{Limits, Retry, RetryDefaults};
use boomerang_schema::sealing::Keyring;

use crate::audit::AuditLimits;
use crate::auth::authenticator::PASSWORD_BYTES_MAX;
use crate::auth::flags::TokenFlags;
use crate::auth::jwt::TokenSettings;
use crate::jobs::logs::LogSettings;

/// Maximum number of concurrent sessions per node.
const SESSIONS_MAX: usize = 100_000;
/// Space in a protocol frame that is reserved for the task's fields other than the payload.
pub const FRAME_OVERHEAD_BYTES: usize = 2 * 1024;
/// Upper limit for duration flags. Small enough that adding a duration to a timestamp cannot
/// overflow.
const DURATION_MAX: DurationMs = DurationMs(u64::MAX / 4);

#[derive(Debug, Clone, clap::Args)]
pub struct AdminFlags {
    /// Password of the `admin` client, set at the first start. If omitted, one is generated and
    /// written to `<data-dir>/admin-password`
    #[arg(long, value_name = "PASSWORD", env = "BOOMERANG_ADMIN_PASSWORD", hide_env_values = true)]
    pub admin_password: Option<String>,
}

#[derive(Debug, Clone, clap::Args)]
pub struct StateFlags {
    /// File with the key that encrypts webhook secrets at rest: 64 hexadecimal digits, as generated
    /// by 'openssl rand -hex 32'. Must match on all nodes. To rotate the key, add the new key on a
    /// line above the old one, restart all nodes, then remove the old key. The file's contents can
    /// be set in BOOMERANG_SECRETS_KEY instead. Without a key, secrets are stored unencrypted
    #[arg(long, value_name = "FILE", env = "BOOMERANG_SECRETS_KEY_FILE")]
    pub secrets_key_file: Option<PathBuf>,
    /// The contents of --secrets-key-file. Meant to be set in the environment, and hidden from
    /// --help because other users of the machine can read process arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_SECRETS_KEY", hide = true)]
    pub secrets_key: Option<String>,
    /// How long to keep audit log entries; see 'boomtool audit'
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_AUDIT_RETENTION")]
    #[arg(default_value_t = DurationMs(AuditLimits::default().retention_ms))]
    #[arg(value_parser = range(DurationMs(60_000), DURATION_MAX))]
    pub audit_retention: DurationMs,
    /// Maximum number of audit log entries for rejected logins
    #[arg(long, value_name = "N", env = "BOOMERANG_AUDIT_REJECTED_LOGINS_MAX")]
    #[arg(default_value_t = AuditLimits::default().rejected_logins_max, value_parser = range::<u64>(1, 100_000_000))]
    pub audit_rejected_logins_max: u64,
    /// Number of nodes that store each job's log; must match on all nodes
    #[arg(long, value_name = "N", env = "BOOMERANG_JOB_LOG_REPLICAS")]
    #[arg(default_value_t = LogSettings::default().replicas, value_parser = range::<usize>(1, 16))]
    pub job_log_replicas: usize,
    /// Disk space, in MiB, for all job logs on this node; the oldest are deleted first [default:
    /// 10240, or a tenth of the disk if that is less]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_JOB_LOGS_MAX", value_parser = range::<u64>(1, 200_000))]
    pub job_logs_max: Option<u64>,
    /// How long a session lasts without being refreshed
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_SESSION_TIMEOUT")]
    #[arg(default_value = "30m", value_parser = duration("100ms", "365d"))]
    pub session_timeout: DurationMs,
    /// Number of queues, and of namespaces, that /metrics names; the busiest are chosen and the
    /// rest are combined. /metrics needs no credentials, so use 0 to keep all names private
    #[arg(long, value_name = "N", env = "BOOMERANG_METRICS_NAMES_MAX")]
    #[arg(default_value_t = 100, value_parser = range::<usize>(0, 1_000))]
    pub metrics_names_max: usize,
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
    pub interval_min: DurationMs,
    /// How long to retry a callback that has no retry policy, from 0s (no retries) to 30d. Applies
    /// to new tasks and workflow runs
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_RETRY_WINDOW")]
    #[arg(default_value = "24h", value_parser = duration("0s", "30d"))]
    // The maximum is 30 days, so that hourly retries stay below the limit of 1,000 attempts.
    pub callback_retry_window: DurationMs,
    /// Attempts per job in a new queue that has no retry policy
    #[arg(long, value_name = "N", env = "BOOMERANG_JOB_ATTEMPTS")]
    #[arg(default_value_t = RetryDefaults::default().job.attempts_max)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub job_attempts: u32,
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_PAYLOAD_MAX")]
    #[arg(help = format!(
        "Largest payload, in bytes [default: {}, or half of --frame-max if that is less]",
        Limits::default().payload_bytes_max
    ))]
    pub payload_max: Option<usize>,
}

#[derive(Debug, Clone)]
pub struct ServiceSettings {
    pub admin_password: Option<String>,
    pub session_lifetime_ms: u64,
    pub sessions_max: usize,
    pub metrics_names_max: usize,
    pub limits: Limits,
    pub retry: RetryDefaults,
    pub audit: AuditLimits,
    pub logs: LogSettings,
    /// The keys that encrypt webhook secrets. Empty if secrets are stored unencrypted.
    pub keyring: Arc<Keyring>,
    /// `None` disables JWT authentication.
    pub tokens: Option<TokenSettings>,
}

impl ServiceSettings {
    /// Validates the flags. `frame_bytes_max` is the value of `--frame-max`.
    pub fn from_flags(
        admin: AdminFlags,
        state: StateFlags,
        tasks: TaskFlags,
        tokens: TokenFlags,
        frame_bytes_max: usize,
    ) -> Result<Self, InvalidFlag> {
        let limits = tasks.limits(frame_bytes_max)?;
        let admin_password = admin.admin_password.filter(|password| !password.is_empty());
        if admin_password.as_ref().is_some_and(|password| password.len() > PASSWORD_BYTES_MAX) {
            return Err(invalid_flag(
                "--admin-password",
                format!("is longer than {PASSWORD_BYTES_MAX} bytes"),
            ));
        }
        Ok(Self {
            admin_password,
            session_lifetime_ms: state.session_timeout.0,
            sessions_max: SESSIONS_MAX,
            metrics_names_max: state.metrics_names_max,
            limits,
            retry: RetryDefaults {
                callback: Retry::CALLBACK.spanning(tasks.callback_retry_window.0),
                job: Retry { attempts_max: tasks.job_attempts, ..RetryDefaults::default().job },
            },
            audit: AuditLimits {
                retention_ms: state.audit_retention.0,
                rejected_logins_max: state.audit_rejected_logins_max,
            },
            logs: LogSettings {
                replicas: state.job_log_replicas,
                bytes_max: state.job_logs_max.map(|mib| mib << 20),
            },
            keyring: keyring(
                state.secrets_key_file,
                state.secrets_key.filter(|text| !text.is_empty()),
            )?,
            tokens: tokens.check()?,
        })
    }
}

impl TaskFlags {
    fn limits(&self, frame_bytes_max: usize) -> Result<Limits, InvalidFlag> {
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
            interval_min_ms: within("--interval-min", interval_min, DurationMs(1), delay_max)?.0,
            payload_bytes_max: within(
                "--payload-max",
                payload,
                0,
                frame_bytes_max.saturating_sub(FRAME_OVERHEAD_BYTES),
            )?,
        })
    }
}

fn keyring(file: Option<PathBuf>, text: Option<String>) -> Result<Arc<Keyring>, InvalidFlag> {
    const FLAG: &str = "--secrets-key-file";
    let text = match (file, text) {
        (None, None) => return Ok(Arc::default()),
        (Some(_), Some(_)) => {
            return Err(invalid_flag(FLAG, "cannot be given together with BOOMERANG_SECRETS_KEY"));
        }
        (None, Some(text)) => text,
        (Some(path), None) => std::fs::read_to_string(&path).map_err(|error| {
            invalid_flag(FLAG, format!("cannot read {}: {error}", path.display()))
        })?,
    };
    Keyring::parse(&text).map(Arc::new).map_err(|error| invalid_flag(FLAG, error.to_string()))
}
