//! Arguments of `boomtool destination`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::delivery::{HeaderLines, header_map, parse_headers, parse_secret};
use super::queue::RateArgs;
use super::{millis, parse_timeout};
use boomerang_task::{Invalid, Secret};
use boomerang_wire::proto::put_destination_request::{HttpHeaders, Secrets};
use boomerang_wire::proto::{DestinationSettings, PutDestinationRequest};

#[derive(Debug, Subcommand)]
pub enum DestinationCommand {
    /// Create or replace a destination; the change also applies to existing tasks
    ///
    /// Omitted settings return to their defaults, but stored secrets and headers are kept. If the
    /// URL's origin changes, they must be given again or removed. Limits apply to the whole
    /// cluster, and waiting for a limit does not use an attempt.
    #[command(after_help = "\
Examples:
  boomtool destination put crm --url https://crm.example/hooks --rate-limit 50/s --secret new
  boomtool destination put crm --url https://crm.example/v2 --secret new --secret old --dry-run
  boomtool task create '{}' --delay 30d --destination crm --path /orders/17")]
    Put(Box<Put>),
    /// Show a destination, without its secrets and header values
    #[command(after_help = "\
Examples:
  boomtool destination get crm")]
    Get(DestinationName),
    /// List destinations
    #[command(after_help = "\
Examples:
  boomtool destination list")]
    List,
    /// Pause a destination; its tasks wait without using attempts
    #[command(after_help = "\
Examples:
  boomtool destination pause crm")]
    Pause(DestinationName),
    /// Resume a paused destination
    #[command(after_help = "\
Examples:
  boomtool destination resume crm")]
    Resume(DestinationName),
    /// Delete a destination; the attempts of tasks that still use it fail
    #[command(after_help = "\
Examples:
  boomtool destination delete crm --yes")]
    Delete {
        #[command(flatten)]
        destination: DestinationName,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct DestinationName {
    /// Destination name
    #[arg(value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
}

/// Arguments of `destination put`.
#[derive(Debug, Args)]
pub struct Put {
    /// Destination name; may contain letters, digits, '-', '_' and '.'
    #[arg(value_name = "NAME")]
    name: String,
    /// Base URL: http, https, grpc, tcp or udp, without credentials
    #[arg(long, value_name = "URL")]
    url: String,
    /// HTTP only: method for callbacks that set none [default: POST]
    #[arg(long, value_name = "METHOD")]
    method: Option<String>,
    /// Timeout for callbacks that set none
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Signing secret; repeat to sign with several during a rotation
    ///
    /// '${VARIABLE}' and @FILE work as in --header.
    #[arg(long = "secret", value_name = "TEXT", value_parser = parse_secret)]
    secrets: Vec<Secret>,
    /// Remove the stored secrets
    #[arg(long, conflicts_with = "secrets")]
    #[arg(hide_short_help = true)]
    no_secrets: bool,
    /// HTTP only: request header as 'NAME: VALUE'; repeatable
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
}

impl Put {
    pub fn into_request(self) -> Result<PutDestinationRequest, Invalid> {
        let (rate_limit, rate_period_ms) = self.rate.fields()?;
        let secrets = self.secrets.iter().map(|secret| secret.expose().to_owned()).collect();
        let headers = HttpHeaders { values: header_map(&self.headers)? };
        Ok(PutDestinationRequest {
            name: self.name,
            settings: Some(DestinationSettings {
                url: self.url,
                method: self.method.unwrap_or_default().to_ascii_uppercase(),
                timeout_ms: self.timeout.map_or(0, millis),
                rate_limit: rate_limit.unwrap_or(0),
                rate_period_ms: rate_period_ms.unwrap_or(0),
                concurrency: self.concurrency.unwrap_or(0),
                allowed_clients: self.allowed_clients,
            }),
            secrets: (self.no_secrets || !self.secrets.is_empty())
                .then_some(Secrets { values: secrets }),
            headers: (self.no_headers || !self.headers.is_empty()).then_some(headers),
            dry_run: self.dry_run,
        })
    }
}
