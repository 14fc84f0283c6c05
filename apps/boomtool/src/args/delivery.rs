//! Callback and retry flags, shared by the commands for tasks, schedules, jobs, queues and clients.

use std::collections::BTreeMap;

use clap::Args;

use super::{choice, described, parse_nonzero};
use crate::secrets;
use boomerang_client::api::{Backoff, Callback, RetryPolicy, Span};
use boomerang_core::{Invalid, Secret};

/// Callback, retry and dead-letter settings.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Delivery")]
pub struct PolicyArgs {
    #[command(flatten)]
    pub callback: CallbackArgs,
    #[command(flatten)]
    pub retry: RetryArgs,
    /// Receiver of a copy of each dead letter, in the format of --callback. If the value is not a
    /// callback URL, no copy is sent, and the value is just stored with the dead letter
    #[arg(long, value_name = "URL")]
    #[arg(hide_short_help = true)]
    pub dead_letters: Option<String>,
}

/// The receiver of a task, and how to call it.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub struct CallbackArgs {
    /// Receiver: an http(s), grpc(s), tcp or udp URL
    ///
    /// Also accepts destination://NAME/PATH, queue://NAME and workflow://NAME.
    #[arg(long, value_name = "URL", value_parser = parse_callback)]
    pub callback: Option<String>,
    /// Named receiver to use instead of --callback; see 'destination put'
    #[arg(long, value_name = "NAME", conflicts_with = "callback")]
    pub destination: Option<String>,
    /// Path to append to the URL of --destination, such as /orders/17
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub path: Option<String>,
    /// HTTP only: POST, PUT, PATCH, DELETE or GET [default: POST]
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub method: Option<String>,
    /// HTTP only: request header as 'NAME: VALUE'; repeatable
    ///
    /// Other users of this machine can see command-line arguments. To hide a value, write
    /// '${VARIABLE}' in single quotes, or use @FILE to read one header per line from a file.
    #[arg(long = "header", value_name = "HEADER", value_parser = parse_headers)]
    #[arg(hide_short_help = true)]
    pub headers: Vec<HeaderLines>,
    /// HTTP only: sign deliveries with this Standard Webhooks secret ('whsec_' followed by base64,
    /// or any other text). '${VARIABLE}' and @FILE work as in --header
    #[arg(long, value_name = "TEXT", value_parser = parse_secret)]
    #[arg(hide_short_help = true)]
    pub secret: Option<Secret>,
    /// Maximum duration of one attempt
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    pub timeout: Option<Span>,
    /// UDP only: wait for a reply datagram. Otherwise an attempt succeeds once it is sent
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub acknowledge: bool,
    /// HTTP without TLS only: use HTTP/2 with prior knowledge
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub http2: bool,
    /// HTTP only: follow redirects. Otherwise a redirect fails the attempt
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub follow_redirects: bool,
}

/// Retry settings for a job or for each occurrence of a task.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct RetryArgs {
    /// Maximum number of attempts, including the first
    ///
    /// Without any retry flag, the default policy applies: unless configured otherwise, a callback
    /// or handler is retried for at least 24 hours, and a command or container gets 3 attempts. The
    /// other retry flags require --attempts. They default to exponential backoff from 1s to 1h,
    /// with 20% jitter for callbacks.
    #[arg(long, value_name = "N")]
    pub attempts: Option<u32>,
    /// How the delay between attempts grows
    #[arg(long, value_name = "KIND", value_parser = choice::<Backoff>(described(BACKOFFS)))]
    #[arg(hide_short_help = true)]
    pub backoff: Option<Backoff>,
    /// Delay before the first retry
    #[arg(long, value_name = "DURATION")]
    #[arg(hide_short_help = true)]
    pub retry_interval: Option<Span>,
    /// Maximum delay with exponential backoff [default: 1h, or 7d if --retry-interval is longer]
    #[arg(long, value_name = "DURATION")]
    #[arg(hide_short_help = true)]
    pub retry_interval_max: Option<Span>,
    /// Increase each delay by a random amount, up to this percentage
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    #[arg(hide_short_help = true)]
    pub jitter_percent: Option<u32>,
}

/// The values of `--backoff`.
const BACKOFFS: &[(&str, &str)] =
    &[("fixed", "Constant delay"), ("exponential", "The delay doubles after each attempt")];

impl CallbackArgs {
    /// `None` if no flag was given.
    pub fn into_callback(self) -> Result<Option<Callback>, Invalid> {
        if self == Self::default() {
            return Ok(None);
        }
        if self.callback.is_none() && self.destination.is_none() {
            return Err(Invalid::among(
                &[
                    "--path",
                    "--method",
                    "--header",
                    "--secret",
                    "--timeout",
                    "--acknowledge",
                    "--http2",
                    "--follow-redirects",
                ],
                "require --callback or --destination",
            ));
        }
        Ok(Some(Callback {
            url: self.callback,
            destination: self.destination,
            path: self.path,
            method: self.method.map(|method| method.to_ascii_uppercase()),
            headers: header_map(&self.headers)?,
            secret: self.secret.map(|secret| secret.expose().to_owned()),
            timeout: self.timeout,
            acknowledge: self.acknowledge,
            http2: self.http2,
            follow_redirects: self.follow_redirects,
        }))
    }
}

impl RetryArgs {
    /// `None` if no flag was given.
    pub fn policy(self) -> Result<Option<RetryPolicy>, Invalid> {
        let Self { attempts, backoff, retry_interval, retry_interval_max, jitter_percent } = self;
        match (attempts, backoff, retry_interval.or(retry_interval_max), jitter_percent) {
            (Some(attempts), ..) => {
                let defaults = RetryPolicy::exponential(attempts);
                Ok(Some(RetryPolicy {
                    attempts,
                    backoff: backoff.unwrap_or(defaults.backoff),
                    interval: retry_interval.unwrap_or(defaults.interval),
                    interval_max: retry_interval_max,
                    jitter_percent,
                }))
            }
            (None, None, None, None) => Ok(None),
            // A retry policy must include the number of attempts, and only the server knows the
            // default.
            _ => Err(Invalid::new(
                "--attempts",
                "is required with other retry flags; add it, or omit them to use the default \
                 policy",
            )),
        }
    }
}

/// The names and values from one `--header` flag.
#[derive(Debug, Clone, PartialEq)]
pub struct HeaderLines(pub Vec<(String, String)>);

/// Parses `NAME: VALUE`, or `@FILE` for a file with one such header per line.
pub(super) fn parse_headers(text: &str) -> Result<HeaderLines, String> {
    let parse_line = |line: &str| match line.split_once(':') {
        Some((name, value)) => Ok((name.trim().to_owned(), value.trim().to_owned())),
        None => Err("write each header as 'NAME: VALUE'".to_owned()),
    };
    let contents = secrets::read_flag(text)?;
    // Split only files, so that a line break in a variable cannot add a header.
    let lines: Vec<&str> = match text.starts_with('@') {
        true => contents.lines().filter(|line| !line.trim().is_empty()).collect(),
        false => vec![contents.as_str()],
    };
    lines.into_iter().map(parse_line).collect::<Result<_, _>>().map(HeaderLines)
}

/// Combines all `--header` flags. Names become lowercase.
pub(super) fn header_map(flags: &[HeaderLines]) -> Result<BTreeMap<String, String>, Invalid> {
    let mut headers = BTreeMap::new();
    for (name, value) in flags.iter().flat_map(|lines| &lines.0) {
        if headers.insert(name.to_ascii_lowercase(), value.clone()).is_some() {
            return Err(Invalid::new("--header", format!("'{name}' is given twice")));
        }
    }
    Ok(headers)
}

/// Validates a callback URL, and translates `grpcs://` to the REST API's form.
pub fn parse_callback(url: &str) -> Result<String, String> {
    let url = match url.strip_prefix("grpcs://") {
        Some(endpoint) => format!("grpc://https://{endpoint}"),
        None => url.to_owned(),
    };
    Callback::from(url.as_str()).into_message().map(|_| url).map_err(|error| error.to_string())
}

pub(super) fn parse_secret(text: &str) -> Result<Secret, String> {
    Secret::new(&secrets::read_flag(text)?).map_err(|error| error.to_string())
}

/// Parses `20` or `20%`.
fn parse_percent(text: &str) -> Result<u32, String> {
    let number =
        text.strip_suffix('%').unwrap_or(text).parse().ok().filter(|percent| *percent <= 100);
    number.ok_or_else(|| format!("'{text}' is not a percentage; use a whole number from 0 to 100"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpcs_selects_tls() {
        let url = parse_callback("grpcs://h:3").unwrap();
        let callback = Callback::from(url.as_str()).into_message().unwrap();
        assert_eq!(
            (callback.protocol(), callback.endpoint.as_str()),
            (boomerang_wire::proto::callback_config::Protocol::Grpc, "https://h:3")
        );
    }

    #[test]
    fn broker_url_needs_a_destination() {
        let error = parse_callback("kafka://h/t").unwrap_err();
        assert!(error.ends_with(boomerang_core::BrokerUrl::NEEDS_DESTINATION), "{error}");
    }

    #[test]
    fn options_require_their_main_flag() {
        assert!(CallbackArgs::default().into_callback().unwrap().is_none());
        let args = CallbackArgs { http2: true, ..Default::default() };
        assert!(args.into_callback().unwrap_err().to_string().contains("--callback"));
        assert!(RetryArgs::default().policy().unwrap().is_none());
        let args = RetryArgs { jitter_percent: Some(9), ..Default::default() };
        assert!(args.policy().unwrap_err().to_string().starts_with("--attempts: "));
    }

    #[test]
    fn headers_come_from_flags_files_and_the_environment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "A: 1:2\n\nB: ${literal}\n").unwrap();
        let flags = [format!("@{}", file.path().display()), "C: in ${PATH}".to_owned()];
        let flags = flags.map(|flag| parse_headers(&flag).unwrap());
        let headers = header_map(&flags).unwrap();
        assert_eq!((headers["a"].as_str(), headers["b"].as_str()), ("1:2", "${literal}"));
        assert_eq!(headers["c"], format!("in {}", std::env::var("PATH").unwrap()));
        assert!(header_map(&[flags[0].clone(), parse_headers("a: 3").unwrap()]).is_err());
        assert!(parse_headers("no colon").is_err());
    }

    #[test]
    fn percentage_must_be_from_0_to_100() {
        assert_eq!(["0", "20", "100%"].map(parse_percent), [Ok(0), Ok(20), Ok(100)]);
        assert!(["101", "-1", "x", "", "1.5"].into_iter().all(|text| parse_percent(text).is_err()));
    }
}
