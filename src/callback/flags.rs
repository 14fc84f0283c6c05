//! Flags for callback timeouts, concurrency and allowed networks.

use std::time::Duration;

use boomerang_base::flags::{InvalidFlag, defaults, duration, invalid_flag, range, split_list};

use crate::guard::AllowedNetwork;

#[derive(Debug, Clone, Copy, clap::Args)]
pub struct CallbackSettings {
    #[arg(skip = Duration::from_secs(3))]
    pub connect_timeout: Duration,
    // A callback can override it.
    /// How long a receiver may take to respond
    #[arg(long = "callback-timeout", value_name = "DURATION", env = "BOOMERANG_CALLBACK_TIMEOUT")]
    #[arg(default_value = "10s", value_parser = duration("10ms", "1h"))]
    pub response_timeout: Duration,
    /// Maximum open connections per TCP origin.
    #[arg(skip = 64_usize)]
    pub connections_max: usize,
    /// Maximum requests in flight on one TCP connection, if the receiver echoes request IDs.
    #[arg(skip = 1_024_usize)]
    pub pipeline_max: usize,
    /// Connections and origin state are dropped after being unused for this long.
    #[arg(skip = Duration::from_secs(60))]
    pub idle_timeout: Duration,
    // Further attempts join the origin's wait queue.
    /// Maximum callbacks in flight per origin (protocol, host and port); at most 256 if each needs
    /// its own connection
    #[arg(id = "destination-in-flight-max", long = "destination-in-flight-max", value_name = "N")]
    #[arg(env = "BOOMERANG_DESTINATION_IN_FLIGHT_MAX")]
    #[arg(default_value_t = 2_048, value_parser = range::<usize>(1, 1 << 20))]
    pub in_flight_max: usize,
    /// Maximum attempts in flight across all origins. Each attempt costs at least this
    /// fraction of the `attempts` budget.
    #[arg(skip = 16_384_usize)]
    pub total_in_flight_max: usize,
    /// A further per-origin limit for transports that may need one socket per attempt.
    #[arg(skip = 256_usize)]
    pub unmultiplexed_in_flight_max: usize,
    /// Maximum open sockets across all origins, including idle pooled connections.
    #[arg(skip = 32_768_usize)]
    pub sockets_max: usize,
    /// How long a circuit breaker initially stays open. Each failed probe (a single trial attempt)
    /// doubles this time, up to `cool_down_max`.
    #[arg(skip = Duration::from_secs(1))]
    pub cool_down_min: Duration,
    #[arg(skip = Duration::from_secs(30))]
    pub cool_down_max: Duration,
}

impl Default for CallbackSettings {
    fn default() -> Self {
        defaults()
    }
}

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Callbacks")]
pub struct CallbackFlags {
    #[command(flatten)]
    pub settings: CallbackSettings,
    /// Non-public networks that callbacks of the namespace 'default' may reach, each with an
    /// optional port, and the brokers that it may use, for example
    /// 10.1.2.0/24:8080,kafka://*.example.com:9092. An entry that ends in '@*' applies to all
    /// namespaces; for one namespace, see 'boomtool namespace allow'. By default, non-public
    /// addresses and all brokers are blocked; 'boomerang dev' allows loopback. Cluster nodes and
    /// etcd are always blocked
    #[arg(long, value_name = "ENTRY[@*],...", env = "BOOMERANG_CALLBACK_ALLOW")]
    pub callback_allow: Option<String>,
}

impl CallbackFlags {
    /// Parses `--callback-allow`, and adds the loopback networks if `allow_loopback` is set.
    pub fn allowed(&self, allow_loopback: bool) -> Result<Vec<AllowedNetwork>, InvalidFlag> {
        let entries = split_list(self.callback_allow.as_deref().unwrap_or_default());
        let allowed: Result<Vec<_>, String> = entries.map(str::parse).collect();
        let mut allowed = allowed.map_err(|reason| invalid_flag("--callback-allow", reason))?;
        if allow_loopback {
            allowed.extend(AllowedNetwork::loopback());
        }
        Ok(allowed)
    }
}
