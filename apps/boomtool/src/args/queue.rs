//! Arguments of `boomtool queue`.

use clap::{Args, Subcommand};

use super::delivery::RetryArgs;
use super::{parse_bytes, parse_nonzero, valid};
use boomerang_client::api::{QueueSettings, Span};
use boomerang_core::{Invalid, QueueName};

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// List queues and their job counts
    #[command(after_help = "\
Examples:
  boomtool queue list
  boomtool queue list --output yaml    # with all their settings")]
    List,
    /// Create or update a queue and show its settings; omitted settings are unchanged
    #[command(after_help = "\
Examples:
  boomtool queue set mail --rate-limit 100/m --attempts 10
  boomtool queue set video --partitions 4 --lease 2m --keep 7d")]
    Set(Box<QueueSet>),
    /// Stop leasing jobs to workers; running jobs continue and new jobs are accepted
    #[command(after_help = "\
Examples:
  boomtool queue pause mail")]
    Pause(QueueNameArg),
    /// Resume a paused queue
    #[command(after_help = "\
Examples:
  boomtool queue resume mail")]
    Resume(QueueNameArg),
    /// Permanently delete a queue's pending jobs
    #[command(after_help = "\
Examples:
  boomtool queue purge mail
  boomtool queue purge mail --everything --yes")]
    Purge {
        #[command(flatten)]
        queue: QueueNameArg,
        /// Also delete finished jobs and cancel running jobs
        #[arg(long)]
        everything: bool,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// Delete an empty queue and its settings
    #[command(after_help = "\
Examples:
  boomtool queue purge mail --everything --yes    # finished jobs count too
  boomtool queue delete mail")]
    Delete(QueueNameArg),
    /// Print the number of pending jobs: those that are scheduled, queued or retrying
    #[command(after_help = "\
Examples:
  boomtool queue depth mail
  boomtool queue depth mail --json | jq '.counts.pending + .counts.running'")]
    Depth(QueueNameArg),
}

#[derive(Debug, Args)]
pub struct QueueNameArg {
    /// Queue name
    #[arg(value_name = "QUEUE", value_parser = valid::<QueueName>)]
    pub name: String,
}

/// Arguments of `queue set`.
#[derive(Debug, Args)]
pub struct QueueSet {
    #[command(flatten)]
    pub queue: QueueNameArg,
    /// Number of partitions, up to 64; fixed at creation. 1 keeps strict order, and more spread the
    /// queue over shards [initially: 1]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Number of priority levels, up to 100 [initially: 10]
    #[arg(long, value_name = "N")]
    priorities: Option<u32>,
    /// Time without a heartbeat before a job is reassigned; applies to new jobs [initially: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    lease: Option<Span>,
    #[command(flatten)]
    rate: RateArgs,
    /// Maximum running jobs per concurrency key; 0 means no limit
    #[arg(long, value_name = "N")]
    concurrency_per_key: Option<u32>,
    /// Maximum pending jobs; further jobs are rejected. 0 means no limit
    #[arg(long, value_name = "N")]
    max_length: Option<u64>,
    /// Retention of finished jobs, results and logs [initially: 1d]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    keep: Option<Span>,
    /// Size limit for finished jobs; the oldest are deleted first [initially: 256MiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    keep_bytes: Option<u64>,
    /// Size limit for the queue's logs on each node [initially: 1GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    log_bytes: Option<u64>,
    /// Receiver of a copy of each dead letter, such as a URL or destination://NAME; applies to new
    /// jobs. '' removes it
    #[arg(long, value_name = "URL")]
    dead_letters: Option<String>,
    #[command(flatten, next_help_heading = "Retries (for new jobs; replaced as a whole)")]
    retry: RetryArgs,
}

impl QueueSet {
    /// The settings given on the command line. Omitted ones are `None`.
    pub fn settings(&self) -> Result<QueueSettings, Invalid> {
        let (rate_limit, rate_period) = self.rate.fields()?;
        Ok(QueueSettings {
            partitions: self.partitions,
            priorities: self.priorities,
            lease: self.lease,
            retry: self.retry.policy()?,
            rate_limit,
            rate_period,
            concurrency_per_key: self.concurrency_per_key,
            max_length: self.max_length,
            paused: None,
            keep: self.keep,
            keep_bytes: self.keep_bytes,
            log_bytes: self.log_bytes,
            dead_letters: self.dead_letters.clone(),
            ..Default::default()
        })
    }
}

/// The rate limit of a queue or destination.
#[derive(Debug, Args)]
pub struct RateArgs {
    /// Maximum attempts per period: 5/s, 100/10m, or 0 for no limit
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate_limit: Option<(u32, Option<Span>)>,
    /// Period of a --rate-limit that names none [initially: 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    rate_period: Option<Span>,
}

impl RateArgs {
    /// `rate_limit` and `rate_period`. Omitted ones are `None`.
    pub(super) fn fields(&self) -> Result<(Option<u32>, Option<Span>), Invalid> {
        let period = self.rate_limit.and_then(|(_, period)| period);
        if period.is_some() && self.rate_period.is_some() {
            return Err(Invalid::new("--rate-period: --rate-limit already names a period"));
        }
        Ok((self.rate_limit.map(|(limit, _)| limit), period.or(self.rate_period)))
    }
}

/// Parses `5`, `5/s` or `100/10m` into a count and its period.
pub(super) fn parse_rate(text: &str) -> Result<(u32, Option<Span>), String> {
    let (count, period) = match text.split_once('/') {
        Some((count, unit)) if unit.starts_with(char::is_alphabetic) => {
            (count, Some(parse_nonzero(&format!("1{unit}"))?))
        }
        Some((count, period)) => (count, Some(parse_nonzero(period)?)),
        None => (text, None),
    };
    let count = count.parse().map_err(|_| "is not a rate; use a value like 5/s or 100/10m")?;
    Ok((count, period))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_may_name_its_period() {
        let seconds = |seconds: u64| Some(Span(seconds * 1_000));
        assert_eq!(
            ["5", "5/s", "100/10m"].map(parse_rate),
            [Ok((5, None)), Ok((5, seconds(1))), Ok((100, seconds(600)))]
        );
        assert!(["", "x/s", "5/", "5/0s", "5/x"].into_iter().all(|text| parse_rate(text).is_err()));
    }
}
