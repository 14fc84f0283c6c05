//! Arguments of `boomtool client`, `namespace`, `quota` and `audit`.

use clap::{Args, Subcommand, ValueEnum};

use super::delivery::{PolicyArgs, RetryArgs};
use super::queue::parse_rate;
use super::{parse_bytes, parse_nonzero, valid};
use boomerang_client::api::Span;
use boomerang_core::{ClientId, NamespaceName, ScopedRole};

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create or update a client, including the defaults for its tasks
    #[command(after_help = "\
Roles apply to the namespace of --namespace unless written as ROLE@NAMESPACE:
  producer   creates tasks, and reads and changes its own (default)
  operator   reads, cancels, reschedules, pauses and replays any client's work
  viewer     reads everything
  worker     claims jobs from queues
  admin      has all permissions, and manages clients

Examples:
  boomtool client add orders --new-password s3cret --callback tcp://orders.internal:9980
  boomtool namespace add shop
  boomtool client add night-shift --new-password s3cret --role operator@shop --role viewer
  boomtool client add guest --new-password s3cret --delay-max 7d --payload-max 4KiB
  head -c 24 /dev/urandom | base64 | tee pw | boomtool client add orders --new-password -")]
    Add(Box<ClientAdd>),
    /// List clients and their roles
    #[command(after_help = "\
Examples:
  boomtool client list
  boomtool client list --json | jq -r .name")]
    List,
    /// Remove a client and its API keys
    #[command(after_help = "\
If the client has tasks, --tasks is required.

Examples:
  boomtool client remove orders
  boomtool client remove orders --tasks cancel")]
    Remove {
        /// Client ID
        #[arg(value_name = "ID", value_parser = valid::<ClientId>)]
        client_id: String,
        /// What to do with the client's tasks
        #[arg(long, value_enum, value_name = "ACTION")]
        tasks: Option<RemovedTasksArg>,
    },
    /// Create an API key for a client; the key is printed only once
    #[command(after_help = "\
Examples:
  boomtool client key orders --label ci --valid-for 90d
  export BOOMERANG_TOKEN=$(boomtool client key orders --json | jq -r .key)")]
    Key {
        /// Client ID
        #[arg(value_name = "ID", value_parser = valid::<ClientId>)]
        client_id: String,
        /// Description of the key's purpose
        #[arg(long, default_value = "", value_name = "TEXT")]
        label: String,
        /// Lifetime of the key [default: until revoked]
        #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
        valid_for: Option<Span>,
    },
    /// List API keys with their client, expiry and last use
    #[command(after_help = "\
Examples:
  boomtool client keys
  boomtool client keys orders")]
    Keys {
        /// Only keys of this client
        #[arg(value_name = "ID", value_parser = valid::<ClientId>)]
        client_id: Option<String>,
    },
    /// Replace an API key and print the new one; the old key stays valid for --overlap
    #[command(after_help = "\
Examples:
  boomtool client rotate-key 3f2a91c0 --overlap 1d --valid-for 90d")]
    RotateKey {
        /// ID of the key to replace
        #[arg(value_name = "KEYID")]
        key_id: String,
        /// How long the old key remains valid
        #[arg(long, default_value = "1h", value_name = "DURATION")]
        overlap: Span,
        /// Lifetime of the new key [default: until revoked]
        #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
        valid_for: Option<Span>,
    },
    /// Revoke an API key
    #[command(after_help = "\
Examples:
  boomtool client revoke-key 3f2a91c0")]
    RevokeKey {
        /// Key ID, as printed by 'client key'
        #[arg(value_name = "KEYID")]
        key_id: String,
    },
}

/// The values of `client remove --tasks`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RemovedTasksArg {
    /// Deliver the tasks as scheduled
    Keep,
    /// Cancel the tasks
    Cancel,
}

/// Arguments of `client add`.
#[derive(Debug, Args)]
pub struct ClientAdd {
    /// Client ID
    #[arg(value_name = "ID", value_parser = valid::<ClientId>)]
    pub client_id: String,
    /// Password to set; '-' reads one line from standard input
    #[arg(long, value_name = "TEXT")]
    pub new_password: String,
    /// Role to grant: ROLE, ROLE@NAMESPACE, or ROLE@* for all namespaces; repeatable
    #[arg(long = "role", value_name = "ROLE", value_parser = valid::<ScopedRole>)]
    pub roles: Vec<String>,
    /// Grant all permissions; same as --role admin@*
    #[arg(long)]
    pub admin: bool,
    /// Maximum delay of the client's tasks; can only lower the node's limit
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    pub delay_max: Option<Span>,
    /// Maximum payload size, such as 65536, 64KiB or 1MiB; can only lower the node's limit
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    #[arg(hide_short_help = true)]
    pub payload_max: Option<u64>,
    /// Minimum interval of the client's recurring tasks; may be above or below the node's limit
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    pub interval_min: Option<Span>,
    /// Defaults for the client's tasks.
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Debug, Subcommand)]
pub enum NamespaceCommand {
    /// Create a namespace, or update its description or history feed
    #[command(after_help = "\
Examples:
  boomtool namespace add shop --note 'orders and invoices'
  boomtool namespace add shop --history-feed 24h
  boomtool client add till --new-password s3cret --role producer@shop
  boomtool --namespace shop task list")]
    Add {
        /// Namespace name; may contain a-z, 0-9, '-', '_' and '.'
        #[arg(value_parser = valid::<NamespaceName>)]
        name: String,
        /// Description of the namespace
        #[arg(long, default_value = "", value_name = "TEXT")]
        note: String,
        /// Enable the history feed, and retain its records for this long
        #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
        history_feed: Option<Span>,
        /// Size limit of the history feed [default: 4GiB]
        #[arg(long, value_name = "BYTES", value_parser = parse_bytes, requires = "history_feed")]
        history_feed_max_bytes: Option<u64>,
        /// Disable the history feed; its records remain until they expire
        #[arg(long, conflicts_with_all = ["history_feed", "history_feed_max_bytes"])]
        no_history_feed: bool,
    },
    /// Set the non-public networks that the namespace's callbacks may reach, and its brokers
    ///
    /// The entries replace the current ones, and apply in addition to the server's
    /// --callback-allow. Every client of the namespace can then send requests to them.
    ///
    /// Every server in a broker's URL needs an entry kafka://HOST, nats://HOST or amqp://HOST, which
    /// covers TLS too. If HOST is a name with a non-public address, also list its network.
    #[command(after_help = "\
Examples:
  boomtool namespace allow shop 10.1.2.0/24:8080 10.1.3.7:443
  boomtool namespace allow shop 'kafka://*.kafka.internal:9092' 10.1.4.0/24:9092
  boomtool namespace allow shop --none")]
    Allow {
        /// Namespace name
        #[arg(value_parser = valid::<NamespaceName>)]
        name: String,
        /// Networks, addresses or brokers, each with an optional port
        #[arg(value_name = "ENTRY", required_unless_present = "none")]
        networks: Vec<String>,
        /// Remove all of the namespace's entries
        #[arg(long, conflicts_with = "networks")]
        none: bool,
    },
    /// Set the namespace's default retry policy for callbacks or for jobs
    ///
    /// The policy applies to work that has none of its own. Without retry flags, the namespace
    /// returns to the server's default.
    #[command(after_help = "\
Examples:
  boomtool namespace retry shop callbacks --attempts 50 --retry-interval-max 10m
  boomtool namespace retry shop jobs    # use the server's default again")]
    Retry {
        /// Namespace name
        #[arg(value_parser = valid::<NamespaceName>)]
        name: String,
        /// Kind of work
        kind: WorkKind,
        #[command(flatten)]
        retry: RetryArgs,
    },
    /// Stop a namespace's logins, requests, deliveries and claims
    ///
    /// Its data stays, and administrators of all namespaces can still read and change it. A job
    /// whose lease runs out returns to its queue at the resume, without using an attempt.
    #[command(after_help = "\
Examples:
  boomtool namespace suspend shop")]
    Suspend {
        /// Namespace name
        #[arg(value_parser = valid::<NamespaceName>)]
        name: String,
    },
    /// End a suspension, and deliver what has become due
    #[command(after_help = "\
Examples:
  boomtool namespace resume shop")]
    Resume {
        /// Namespace name
        #[arg(value_parser = valid::<NamespaceName>)]
        name: String,
    },
    /// List the namespaces in which you have a role
    #[command(after_help = "\
Examples:
  boomtool namespace list")]
    List,
    /// Erase a namespace, or everything in it that has a label, from the cluster and its disks
    ///
    /// Shows what it would erase, asks for confirmation, and waits until every node has removed the
    /// data from its disk. It cannot be stopped or undone. Existing backups keep the data.
    #[command(after_help = "\
Examples:
  boomtool namespace erase shop --label customer=42 --dry-run
  boomtool namespace erase shop --all")]
    Erase(EraseArgs),
    /// List the unfinished and the latest erasures
    #[command(after_help = "\
Examples:
  boomtool namespace erasures")]
    Erasures,
}

#[derive(Debug, Args)]
pub struct EraseArgs {
    /// Namespace name
    #[arg(value_parser = valid::<NamespaceName>)]
    pub name: String,
    /// Erase the tasks, jobs and runs with this label, and all that they have left behind
    #[arg(long, value_name = "KEY=VALUE", required_unless_present = "all")]
    pub label: Option<String>,
    /// Erase the whole namespace, and the clients that have roles only there
    #[arg(long, conflicts_with = "label")]
    pub all: bool,
    /// Only count what would be erased
    #[arg(long)]
    pub dry_run: bool,
    /// Skip the count and the confirmation prompt
    #[arg(long)]
    pub yes: bool,
    /// Return once the erasure has started
    #[arg(long)]
    pub no_wait: bool,
}

/// The kinds of work that have a default retry policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WorkKind {
    Callbacks,
    Jobs,
}

#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Set the quota of a client or of the whole namespace (admin only)
    #[command(after_help = "\
Omitted limits become unlimited. Once a limit is reached, new tasks are rejected;
existing tasks are not affected.

Examples:
  boomtool quota set orders --tasks 100000 --rate 500
  boomtool quota set --all --tasks 1000000 --payload-bytes 2GiB   # the whole namespace
  boomtool quota set orders                                       # remove all limits")]
    Set(QuotaSet),
    /// Show usage and quotas
    #[command(after_help = "\
Examples:
  boomtool quota show
  boomtool quota show --each --json | jq 'select(.tasks > 1000)'")]
    Show {
        /// Client to show [default: the logged-in client]
        #[arg(value_name = "CLIENT", value_parser = valid::<ClientId>)]
        client_id: Option<String>,
        /// Also list every client in the namespace
        #[arg(long)]
        each: bool,
    },
}

/// Arguments of `quota set`.
#[derive(Debug, Args)]
pub struct QuotaSet {
    /// Client whose quota to set
    #[arg(value_name = "CLIENT", required_unless_present = "all", value_parser = valid::<ClientId>)]
    pub client_id: Option<String>,
    /// Limit the combined usage of all clients in the namespace
    #[arg(long, conflicts_with = "client_id")]
    pub all: bool,
    /// Maximum number of pending tasks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub tasks: Option<u64>,
    /// Maximum total size of tasks, jobs, runs, dead letters and history, such as 64KiB or 1MiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub payload_bytes: Option<u64>,
    /// Maximum number of stored dead letters
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub dead_letters: Option<u64>,
    /// Maximum new tasks per second
    #[arg(long, value_name = "N", value_parser = parse_per_second)]
    pub rate: Option<u64>,
    /// Maximum number of clients in the namespace [default: 1000]
    #[arg(long, value_name = "N", conflicts_with = "client_id")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub clients: Option<u64>,
    /// Maximum number of queues in the namespace, or that a client's jobs create [default: 1000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub queues: Option<u64>,
}

/// Parses `5` or `5/s`.
fn parse_per_second(text: &str) -> Result<u64, String> {
    match parse_rate(text)? {
        (0, _) => Err("must not be zero".into()),
        (_, Some(period)) if period != Span(1_000) => {
            Err("a quota counts per second; use a value like 5/s".into())
        }
        (count, _) => Ok(count.into()),
    }
}

/// Arguments of `audit`.
#[derive(Debug, Args)]
#[command(after_help = "\
Entries are listed newest first. Rejected logins are aggregated by address and minute.

Examples:
  boomtool audit
  boomtool audit --limit 1000 --json | jq 'select(.action == \"login.refused\")'")]
pub struct AuditArgs {
    /// Maximum number of entries to show
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}
