//! Arguments of `boomtool destination`.

use clap::{Args, Subcommand};

use super::delivery::{HeaderLines, header_map, parse_headers, parse_secret};
use super::parse_nonzero;
use super::queue::RateArgs;
use crate::secrets::read_flag;
use boomerang_client::api::{BrokerCredentials, BrokerTls, NewDestination, Span};
use boomerang_core::{Invalid, Secret};
use boomerang_wire::proto::PutDestinationRequest;

#[derive(Debug, Subcommand)]
pub enum DestinationCommand {
    /// Create or replace a destination; the change also applies to existing tasks
    ///
    /// Omitted settings return to their defaults, but stored secrets, headers and broker
    /// credentials are kept. If the URL's scheme or servers change, they must be given again or
    /// removed. Limits apply to the whole cluster, and waiting for a limit does not use an attempt.
    #[command(after_help = "\
Examples:
  boomtool destination put crm --url https://crm.example/hooks --rate-limit 50/s --secret new
  boomtool destination put crm --url https://crm.example/v2 --secret new --secret old --dry-run
  boomtool destination put orders --url kafka://kafka-1:9092,kafka-2:9092/orders
  boomtool task create '{}' --delay 30d --destination crm --path /orders/17")]
    Put(Box<Put>),
    /// Connect to a destination as a delivery would, without delivering anything
    ///
    /// For a broker, also logs in and looks up the topic, exchange or stream. The exit code is 0
    /// only if the test passes. To test settings before storing them, use 'destination put --test'.
    #[command(after_help = "\
Examples:
  boomtool destination test crm")]
    Test(DestinationArg),
    /// Show a destination, without its secrets and header values
    #[command(after_help = "\
Examples:
  boomtool destination get crm")]
    Get(DestinationArg),
    /// List destinations
    #[command(after_help = "\
Examples:
  boomtool destination list")]
    List,
    /// Pause a destination; its tasks wait without using attempts
    #[command(after_help = "\
Examples:
  boomtool destination pause crm")]
    Pause(DestinationArg),
    /// Resume a paused destination
    #[command(after_help = "\
Examples:
  boomtool destination resume crm")]
    Resume(DestinationArg),
    /// Delete a destination; the attempts of tasks that still use it fail
    #[command(after_help = "\
Examples:
  boomtool destination delete crm --yes")]
    Delete {
        #[command(flatten)]
        destination: DestinationArg,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct DestinationArg {
    /// Destination name
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
}

/// Arguments of `destination put`.
#[derive(Debug, Args)]
pub struct Put {
    /// Destination name; may contain letters, digits, '-', '_' and '.'
    name: String,
    /// Base URL: http, https, grpc, tcp, udp, nats, kafka or amqp
    ///
    /// A broker is nats://SERVERS/SUBJECT, kafka://SERVERS/TOPIC or
    /// amqp://SERVERS/VHOST?exchange=E&routing_key=K. The schemes nats+tls, kafka+tls and amqps use
    /// TLS. The URL must not contain credentials. A broker must be allowed first; see 'boomtool
    /// namespace allow'.
    ///
    /// Query parameters: server_name with TLS; inbox_prefix for NATS; compression, tombstones,
    /// token_url, scope and extension.NAME for Kafka.
    #[arg(long)]
    url: String,
    /// HTTP only: method for callbacks that set none [default: POST]
    #[arg(long)]
    method: Option<String>,
    /// Timeout for callbacks that set none
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    timeout: Option<Span>,
    /// Signing secret; repeat to sign with several during a rotation
    ///
    /// '${VARIABLE}' and @FILE work as in --header.
    #[arg(long = "secret", value_name = "TEXT", value_parser = parse_secret)]
    secrets: Vec<Secret>,
    /// Remove the stored secrets
    #[arg(long, conflicts_with = "secrets")]
    #[arg(hide_short_help = true)]
    no_secrets: bool,
    /// HTTP and brokers: header as 'NAME: VALUE'; repeatable
    ///
    /// Other users of this machine can see command-line arguments. To hide a value, write
    /// '${VARIABLE}' in single quotes, or use @FILE to read one header per line from a file.
    #[arg(long = "header", value_name = "HEADER", value_parser = parse_headers)]
    headers: Vec<HeaderLines>,
    /// Remove the stored headers
    #[arg(long, conflicts_with = "headers")]
    #[arg(hide_short_help = true)]
    no_headers: bool,
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(flatten)]
    rate: RateArgs,
    /// Maximum attempts in flight [default: no limit]
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Comma-separated clients that may use the destination, or '*' for all
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    allowed_clients: Vec<String>,
    /// Show what would change without storing anything
    #[arg(long)]
    dry_run: bool,
    /// Test the settings like 'destination test', and store them only if the test passes
    #[arg(long)]
    pub test: bool,
}

/// The credentials and TLS settings of a broker.
#[derive(Debug, Args)]
struct BrokerArgs {
    /// User name for the broker
    ///
    /// A user name and password, a token or an NKey replaces all stored broker credentials.
    #[arg(long, value_name = "TEXT", value_parser = read_flag)]
    broker_username: Option<String>,
    /// Password for the broker; accepts '${VARIABLE}' and @FILE
    #[arg(long, value_name = "TEXT", value_parser = read_flag, group = "broker_secret")]
    broker_password: Option<String>,
    /// Kafka only: plain, scram-sha-256, scram-sha-512 or oauthbearer [default: oauthbearer with a
    /// token or a token_url, otherwise the stored one or plain]
    #[arg(long, value_name = "NAME", requires = "broker_secret")]
    #[arg(hide_short_help = true)]
    broker_mechanism: Option<String>,
    /// NATS token, or a fixed token for Kafka's oauthbearer; accepts '${VARIABLE}' and @FILE
    #[arg(long, value_name = "TEXT", value_parser = read_flag, group = "broker_secret")]
    #[arg(hide_short_help = true)]
    broker_token: Option<String>,
    /// NATS only: NKey seed or contents of a .creds file; accepts '${VARIABLE}' and @FILE
    #[arg(long, value_name = "TEXT", value_parser = read_flag)]
    #[arg(hide_short_help = true)]
    broker_nkey: Option<String>,
    /// Remove the stored broker credentials
    #[arg(long, hide_short_help = true, conflicts_with_all = [
        "broker_username", "broker_password", "broker_token", "broker_nkey",
    ])]
    no_broker_credentials: bool,
    /// PEM file with the broker's CA, or its own certificate to pin it [default: the node's system roots]
    ///
    /// --broker-ca, --broker-cert and --broker-key together replace all stored TLS settings.
    #[arg(long, value_name = "FILE", value_parser = read_file)]
    broker_ca: Option<String>,
    /// PEM file with a client certificate for the broker
    #[arg(long, value_name = "FILE", value_parser = read_file, requires = "broker_key")]
    #[arg(hide_short_help = true)]
    broker_cert: Option<String>,
    /// PEM file with the private key of --broker-cert
    #[arg(long, value_name = "FILE", value_parser = read_file, requires = "broker_cert")]
    #[arg(hide_short_help = true)]
    broker_key: Option<String>,
    /// Remove the stored TLS settings of the broker
    #[arg(long, hide_short_help = true, conflicts_with_all = ["broker_ca", "broker_cert"])]
    no_broker_tls: bool,
}

fn read_file(path: &str) -> Result<String, String> {
    read_flag(&format!("@{path}"))
}

impl Put {
    pub fn into_request(self) -> Result<PutDestinationRequest, Invalid> {
        let (rate_limit, rate_period) = self.rate.fields()?;
        let broker = self.broker;
        let secrets = self.secrets.iter().map(|secret| secret.expose().to_owned()).collect();
        let headers = header_map(&self.headers)?;
        let credentials = BrokerCredentials {
            username: broker.broker_username,
            password: broker.broker_password,
            mechanism: broker.broker_mechanism,
            token: broker.broker_token,
            nkey: broker.broker_nkey,
        };
        let BrokerCredentials { username, password, token, nkey, .. } = &credentials;
        let has_credentials = [username, password, token, nkey].into_iter().any(Option::is_some);
        let tls =
            BrokerTls { ca: broker.broker_ca, cert: broker.broker_cert, key: broker.broker_key };
        let destination = NewDestination {
            url: self.url,
            method: self.method.map(|method| method.to_ascii_uppercase()),
            timeout: self.timeout,
            // For the next four, `None` keeps the stored value.
            secrets: (self.no_secrets || !self.secrets.is_empty()).then_some(secrets),
            headers: (self.no_headers || !self.headers.is_empty()).then_some(headers),
            credentials: (broker.no_broker_credentials || has_credentials).then_some(credentials),
            tls: (broker.no_broker_tls || tls.ca.is_some() || tls.cert.is_some()).then_some(tls),
            rate_limit,
            rate_period,
            concurrency: self.concurrency,
            allowed_clients: self.allowed_clients,
        };
        Ok(PutDestinationRequest {
            name: self.name,
            dry_run: self.dry_run,
            ..destination.into_message()
        })
    }
}
