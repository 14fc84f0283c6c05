//! Flags for callback timeouts, concurrency and allowed networks.

use boomerang_base::flags::{DurationMs, InvalidFlag, duration, invalid_flag, range};

use crate::CallbackSettings;
use crate::guard::AllowedNetwork;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Callbacks")]
pub struct CallbackFlags {
    /// How long a receiver may take to respond
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_TIMEOUT")]
    #[arg(default_value_t = CallbackSettings::default().response_timeout.into(), value_parser = duration("10ms", "1h"))]
    pub callback_timeout: DurationMs,
    /// Maximum callbacks in flight per origin (protocol, host and port); at most 256 if each needs
    /// its own connection
    #[arg(long, value_name = "N", env = "BOOMERANG_DESTINATION_IN_FLIGHT_MAX")]
    #[arg(default_value_t = CallbackSettings::default().in_flight_max, value_parser = range::<usize>(1, 1 << 20))]
    pub destination_in_flight_max: usize,
    /// Non-public networks that callbacks may reach, each with an optional port, for example
    /// 10.0.0.0/8,127.0.0.1:9000. By default, loopback, private and other non-public addresses are
    /// blocked; 'boomerang dev' allows loopback. Cluster nodes and etcd are always blocked
    #[arg(long, value_name = "CIDR[:PORT],...", env = "BOOMERANG_CALLBACK_ALLOW")]
    pub callback_allow: Option<String>,
}

impl CallbackFlags {
    /// Parses `--callback-allow`, and adds the loopback networks if `allow_loopback` is set.
    pub fn allowed(&self, allow_loopback: bool) -> Result<Vec<AllowedNetwork>, InvalidFlag> {
        let entries = self.callback_allow.as_deref().unwrap_or_default();
        let entries = entries.split(',').map(str::trim).filter(|text| !text.is_empty());
        let allowed = entries.map(|text| {
            text.parse::<AllowedNetwork>()
                .map_err(|reason| invalid_flag("--callback-allow", reason))
        });
        AllowedNetwork::loopback()
            .into_iter()
            .filter(|_| allow_loopback)
            .map(Ok)
            .chain(allowed)
            .collect()
    }

    /// `total_in_flight_max` limits the attempts in flight across all origins.
    pub fn settings(self, total_in_flight_max: usize) -> CallbackSettings {
        CallbackSettings {
            response_timeout: self.callback_timeout.into(),
            in_flight_max: self.destination_in_flight_max,
            total_in_flight_max,
            ..CallbackSettings::default()
        }
    }
}
