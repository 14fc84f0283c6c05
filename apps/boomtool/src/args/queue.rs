//! Arguments of `boomtool queue`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, value_parser};

use super::delivery::RetryArgs;
use super::{choice, described, parse_bytes, parse_nonzero, valid};
use boomerang_client::api::{OnWorkerDead, QueueSettings, Span};
use boomerang_core::{Invalid, QueueName};

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// List queues and their job counts
    #[command(after_help = "\
Examples:
  boomtool queue list
  boomtool queue list --output yaml    # with all their settings")]
    List,
    /// Show a queue's settings, job counts, workers, recent activity and busiest keys
    #[command(after_help = "\
Examples:
  boomtool queue get mail")]
    Get(QueueNameArg),
    /// Create or update a queue and show its settings; omitted settings are unchanged
    #[command(after_help = "\
Examples:
  boomtool queue set mail --rate-limit 100/m --attempts 10
  boomtool queue set sync --concurrency-per-key 2 --rate-limit-per-key 5/s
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
    /// List a queue's concurrency keys, longest backlog first
    #[command(after_help = "\
Examples:
  boomtool queue keys sync
  boomtool queue keys sync --key customer-17")]
    Keys {
        #[command(flatten)]
        queue: QueueNameArg,
        /// Only this key
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        key: Option<String>,
        /// Only keys that are paused or have their own limits
        #[arg(long)]
        overridden: bool,
        /// Maximum number of keys to show, up to 1000 [default: 100]
        #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_000))]
        limit: Option<u32>,
    },
    /// Give one concurrency key its own limits; omitted limits are unchanged
    #[command(after_help = "\
Examples:
  boomtool queue set-key sync customer-17 --concurrency 10 --rate-limit 50")]
    SetKey {
        #[command(flatten)]
        key: QueueKeyArg,
        /// Maximum running jobs with this key; 0 means no limit
        #[arg(long, value_name = "N", required_unless_present = "rate_limit")]
        concurrency: Option<u32>,
        /// Maximum attempts with this key per rate period of the queue; 0 means no limit
        #[arg(long, value_name = "N")]
        rate_limit: Option<u32>,
    },
    /// Stop leasing the jobs of one concurrency key
    #[command(after_help = "\
Examples:
  boomtool queue pause-key sync customer-17")]
    PauseKey(QueueKeyArg),
    /// Resume a paused concurrency key
    #[command(after_help = "\
Examples:
  boomtool queue resume-key sync customer-17")]
    ResumeKey(QueueKeyArg),
    /// Remove a concurrency key's own limits, its pause, and any block that a worker has put on it
    #[command(after_help = "\
Examples:
  boomtool queue reset-key sync customer-17")]
    ResetKey(QueueKeyArg),
}

#[derive(Debug, Args)]
pub struct QueueNameArg {
    /// Queue name
    #[arg(value_name = "QUEUE", value_parser = valid::<QueueName>)]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct QueueKeyArg {
    #[command(flatten)]
    pub queue: QueueNameArg,
    /// Concurrency key
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub key: String,
}

/// The values of `--on-worker-dead`.
const ON_WORKER_DEAD: &[(&str, &str)] = &[
    ("requeue", "Requeue them after three of the worker's heartbeat intervals"),
    ("wait", "Wait for their full lease"),
];

/// Arguments of `queue set`.
#[derive(Debug, Args)]
pub struct QueueSet {
    #[command(flatten)]
    pub queue: QueueNameArg,
    /// Number of partitions, up to 64, which spread the queue over shards; fixed at creation
    /// [initially: 1]
    #[arg(long, value_name = "N")]
    partitions: Option<u32>,
    /// Number of priority levels, up to 100 [initially: 10]
    #[arg(long, value_name = "N")]
    priorities: Option<u32>,
    /// Time without a heartbeat before a job is reassigned; applies to new jobs [initially: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    lease: Option<Span>,
    /// What happens to the jobs of a dead worker [initially: requeue]
    #[arg(long, value_name = "ACTION", value_parser = choice::<OnWorkerDead>(described(ON_WORKER_DEAD)))]
    #[arg(hide_short_help = true)]
    on_worker_dead: Option<OnWorkerDead>,
    #[command(flatten)]
    rate: RateArgs,
    /// Like --rate-limit, for each concurrency key; same period
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    rate_limit_per_key: Option<(u32, Option<Span>)>,
    /// Maximum running jobs, with one partition; 0 means no limit
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Maximum running jobs per concurrency key; 0 means no limit
    #[arg(long, value_name = "N")]
    concurrency_per_key: Option<u32>,
    /// Run each concurrency key's new jobs one at a time, in order
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    ordered: Option<bool>,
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
        let key_period = self.rate_limit_per_key.and_then(|(_, period)| period);
        if rate_period.zip(key_period).is_some_and(|(period, key_period)| period != key_period) {
            return Err(Invalid::new(
                "--rate-limit-per-key",
                "a queue has one rate period; use the same for both limits",
            ));
        }
        Ok(QueueSettings {
            partitions: self.partitions,
            priorities: self.priorities,
            lease: self.lease,
            retry: self.retry.policy()?,
            rate_limit,
            rate_period: rate_period.or(key_period),
            concurrency_per_key: self.concurrency_per_key,
            max_length: self.max_length,
            paused: None,
            keep: self.keep,
            keep_bytes: self.keep_bytes,
            log_bytes: self.log_bytes,
            dead_letters: self.dead_letters.clone(),
            concurrency: self.concurrency,
            rate_limit_per_key: self.rate_limit_per_key.map(|(limit, _)| limit),
            ordered: self.ordered,
            on_worker_dead: self.on_worker_dead,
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
            return Err(Invalid::new("--rate-period", "--rate-limit already names a period"));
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
