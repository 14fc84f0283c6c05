//! Flags for callback timeouts, concurrency and allowed networks.

use boomerang_base::flags::{DurationMs, WrongFlag, duration, range, wrong};

use crate::CallbackSettings;
use crate::guard::Allowed;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Callbacks")]
pub struct CallbackFlags {
    /// How long a receiver may take to respond
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_TIMEOUT")]
    #[arg(default_value_t = CallbackSettings::default().answer_timeout.into(), value_parser = duration("10ms", "1h"))]
    pub callback_timeout: DurationMs,
    /// Maximum callbacks in flight per destination; at most 256 if each needs its own connection
    #[arg(long, value_name = "N", env = "BOOMERANG_DESTINATION_IN_FLIGHT_MAX")]
    #[arg(default_value_t = CallbackSettings::default().in_flight_max, value_parser = range::<usize>(1, 1 << 20))]
    pub destination_in_flight_max: usize,
    /// Networks, and ports of them, that callbacks may go to besides the public network: this machine, private networks
    /// and the like are refused otherwise. 'boomerang dev' allows this machine. For example 10.0.0.0/8,127.0.0.1:9000.
    /// Nodes of the cluster and its etcd are refused even so
    #[arg(long, value_name = "CIDR[:PORT],...", env = "BOOMERANG_CALLBACK_ALLOW")]
    pub callback_allow: Option<String>,
}

impl CallbackFlags {
    /// `open`: this machine, too.
    pub fn allowed(&self, open: bool) -> Result<Vec<Allowed>, WrongFlag> {
        let given = self.callback_allow.as_deref().unwrap_or_default();
        let given = given.split(',').map(str::trim).filter(|text| !text.is_empty());
        let allowed = given.map(|text| text.parse::<Allowed>().map_err(|why| wrong("--callback-allow", why)));
        Allowed::loopback().into_iter().filter(|_| open).map(Ok).chain(allowed).collect()
    }

    /// `in_flight_of_all_max` limits the attempts in flight across all destinations.
    pub fn settings(self, in_flight_of_all_max: usize) -> CallbackSettings {
        CallbackSettings {
            answer_timeout: self.callback_timeout.into(),
            in_flight_max: self.destination_in_flight_max,
            in_flight_of_all_max,
            ..CallbackSettings::default()
        }
    }
}
