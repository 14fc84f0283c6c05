//! Callback and retry flags, shared by the commands for tasks, schedules, jobs, queues and clients.

use std::collections::HashMap;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{millis, parse_timeout};
use crate::secrets;
use boomerang_client::TaskSettings;
use boomerang_core::time_format::parse_duration;
use boomerang_core::{Backoff, BrokerUrl, Callback, Invalid, Protocol, Retry, Secret};
use boomerang_wire::convert::{callback_from, callback_to, retry_from};
use boomerang_wire::proto::{self, retry_policy::Strategy};

/// Callback, retry and dead-letter settings.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Delivery")]
pub struct PolicyArgs {
    /// Receiver: an http(s), grpc(s), tcp or udp URL
    ///
    /// Also accepts destination://NAME/PATH, queue://NAME and workflow://NAME.
    #[arg(long, value_name = "URL", value_parser = parse_callback)]
    pub callback: Option<Callback>,
    /// Named receiver to use instead of --callback; see 'destination put'
    #[arg(long, value_name = "NAME", conflicts_with = "callback", value_parser = parse_destination)]
    pub destination: Option<String>,
    /// Path to append to the URL of --destination, such as /orders/17
    #[arg(long, value_name = "PATH")]
    #[arg(hide_short_help = true)]
    pub path: Option<String>,
    /// HTTP only: POST, PUT, PATCH, DELETE or GET [default: POST]
    #[arg(long, value_name = "METHOD")]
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
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(hide_short_help = true)]
    pub timeout: Option<Duration>,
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
    #[command(flatten)]
    pub retry: RetryArgs,
    /// Receiver of a copy of each dead letter, in the format of --callback. If the value is not a
    /// callback URL, no copy is sent, and the value is just stored with the dead letter
    #[arg(long, value_name = "URL", value_parser = parse_dead_letters)]
    #[arg(hide_short_help = true)]
    pub dead_letters: Option<String>,
}

/// Retry settings for a job or for each occurrence of a task.
#[derive(Debug, Clone, Default, Args)]
pub struct RetryArgs {
    /// Maximum number of attempts, including the first
    ///
    /// Without any retry flag, the default policy applies: unless configured otherwise, a callback
    /// is retried for at least 24 hours, and a job gets 3 attempts. The other retry flags require
    /// --attempts. They default to exponential backoff from 1s to 1h, with 20% jitter for
    /// callbacks.
    #[arg(long, value_name = "N")]
    pub attempts: Option<u32>,
    /// How the delay between attempts grows
    #[arg(long, value_name = "KIND")]
    #[arg(hide_short_help = true)]
    pub backoff: Option<BackoffArg>,
    /// Delay before the first retry
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(hide_short_help = true)]
    pub retry_interval: Option<Duration>,
    /// Maximum delay with exponential backoff
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(hide_short_help = true)]
    pub retry_interval_max: Option<Duration>,
    /// Increase each delay by a random amount, up to this percentage
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    #[arg(hide_short_help = true)]
    pub jitter_percent: Option<u8>,
}

/// The values of `--backoff`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BackoffArg {
    /// Constant delay
    Fixed,
    /// The delay doubles after each attempt
    Exponential,
}

impl PolicyArgs {
    /// The callback with its options, or `None` without `--callback` or `--destination`.
    pub fn callback(&self) -> Result<Option<Callback>, Invalid> {
        let options = proto::CallbackConfig {
            method: self.method.as_deref().unwrap_or_default().to_ascii_uppercase(),
            headers: header_map(&self.headers)?,
            secret: self.secret.as_ref().map_or("", Secret::expose).to_owned(),
            timeout_ms: self.timeout.map_or(0, millis),
            acknowledge: self.acknowledge,
            http2: self.http2,
            follow_redirects: self.follow_redirects,
            ..Default::default()
        };
        let (protocol, endpoint) = match (&self.callback, &self.destination, &self.path) {
            (_, Some(_), Some(path)) if !path.starts_with(['/', '?']) => {
                return Err(Invalid::new("--path: must start with '/' or '?'"));
            }
            (_, Some(name), path) => (
                i32::from(proto::callback_config::Protocol::Destination),
                format!("{name}{}", path.as_deref().unwrap_or_default()),
            ),
            (_, None, Some(_)) => return Err(Invalid::new("--path: requires --destination")),
            (Some(callback), None, None) => {
                let target = callback_to(callback);
                (target.protocol, target.endpoint)
            }
            (None, None, None) if options == proto::CallbackConfig::default() => return Ok(None),
            (None, None, None) => {
                return Err(Invalid::new(
                    "--method, --header, --secret, --timeout, --acknowledge, --http2, \
                     --follow-redirects: require --callback or --destination",
                ));
            }
        };
        callback_from(&proto::CallbackConfig { protocol, endpoint, ..options }).map(Some)
    }

    /// The flags as per-task delivery settings.
    pub fn settings(&self) -> Result<TaskSettings, Invalid> {
        let callback = self.callback()?;
        let is_callback = callback.as_ref().is_none_or(|target| !target.is_long_running());
        Ok(TaskSettings {
            callback,
            retry: if is_callback { self.retry.callback_retry()? } else { self.retry.retry()? },
            dead_letters: self.dead_letters.clone(),
        })
    }
}

impl RetryArgs {
    /// The retry policy for a job or workflow. `None` if no retry flag was given.
    pub fn retry(&self) -> Result<Option<Retry>, Invalid> {
        self.with_default_jitter(0)
    }

    /// The retry policy for a callback. `None` if no retry flag was given.
    pub fn callback_retry(&self) -> Result<Option<Retry>, Invalid> {
        let is_fixed = self.backoff == Some(BackoffArg::Fixed);
        let backoff = if is_fixed { Backoff::Fixed } else { Backoff::Exponential };
        self.with_default_jitter(Retry::callback_jitter_percent(backoff))
    }

    /// Omitted flags get the same defaults as in the REST API.
    fn with_default_jitter(&self, default_percent: u8) -> Result<Option<Retry>, Invalid> {
        let Self { attempts, backoff, retry_interval, retry_interval_max, jitter_percent } = *self;
        let max_attempts = match attempts {
            Some(0) => return Err(Invalid::new("--attempts: must be at least 1")),
            Some(attempts) => attempts,
            None if backoff.is_none()
                && retry_interval.is_none()
                && retry_interval_max.is_none()
                && jitter_percent.is_none() =>
            {
                return Ok(None);
            }
            // A retry policy must include the number of attempts, and only the server knows the
            // default.
            None => {
                return Err(Invalid::new(
                    "--attempts: is required with other retry flags; add it, or omit them to use \
                     the default policy",
                ));
            }
        };
        let is_fixed = backoff == Some(BackoffArg::Fixed);
        let policy = proto::RetryPolicy {
            max_attempts,
            strategy: i32::from(if is_fixed { Strategy::Fixed } else { Strategy::Exponential }),
            interval_ms: retry_interval.map_or(Retry::CALLBACK.interval_ms, millis),
            max_interval_ms: retry_interval_max.map_or(0, millis),
            jitter_percent: jitter_percent.unwrap_or(default_percent).into(),
        };
        retry_from(&policy).map(Some)
    }
}

/// The names and values from one `--header` flag.
#[derive(Debug, Clone)]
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
pub(super) fn header_map(flags: &[HeaderLines]) -> Result<HashMap<String, String>, Invalid> {
    let mut headers = HashMap::new();
    for (name, value) in flags.iter().flat_map(|lines| &lines.0) {
        if headers.insert(name.to_ascii_lowercase(), value.clone()).is_some() {
            return Err(Invalid::new(format!("--header: '{name}' is given twice")));
        }
    }
    Ok(headers)
}

/// Rejects a name that would be split into a name and a path.
pub fn parse_destination(name: &str) -> Result<String, String> {
    match name.is_empty() || name.contains(['/', '?']) {
        true => Err("is not a destination name; give the path separately".into()),
        false => Ok(name.to_owned()),
    }
}

/// Parses a callback URL. The scheme selects the protocol.
pub fn parse_callback(url: &str) -> Result<Callback, String> {
    const HINT: &str = "use tcp://host:port, udp://host:port, http://host/path, \
                        https://host/path, grpc://host:port, queue://name or workflow://name";
    let Some((scheme, rest)) = url.split_once("://") else {
        return Err(format!("'{url}' has no scheme; {HINT}"));
    };
    let callback = match scheme {
        "grpcs" => Callback::new(Protocol::Grpc, &format!("https://{rest}")),
        _ if BrokerUrl::protocol_of(url).is_some() => {
            return Err(BrokerUrl::NEEDS_DESTINATION.to_owned());
        }
        _ => match Callback::from_url(url) {
            Some(callback) => callback,
            None => return Err(format!("'{scheme}' is not a callback protocol; {HINT}")),
        },
    };
    callback.map_err(|error| format!("{error}; {HINT}"))
}

/// Rejects a broker's URL, which a node would accept but send no copies to.
pub fn parse_dead_letters(text: &str) -> Result<String, String> {
    match BrokerUrl::protocol_of(text) {
        Some(_) => Err(BrokerUrl::NEEDS_DESTINATION.to_owned()),
        None => Ok(text.to_owned()),
    }
}

pub(super) fn parse_secret(text: &str) -> Result<Secret, String> {
    Secret::new(&secrets::read_flag(text)?).map_err(|error| error.to_string())
}

/// Parses `20` or `20%`.
fn parse_percent(text: &str) -> Result<u8, String> {
    let number =
        text.strip_suffix('%').unwrap_or(text).parse().ok().filter(|percent| *percent <= 100);
    number.ok_or_else(|| format!("'{text}' is not a percentage; use a whole number from 0 to 100"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_selects_protocol() {
        for (url, protocol, endpoint) in [
            ("tcp://h:1", Protocol::Tcp, "h:1"),
            ("udp://[::1]:2", Protocol::Udp, "[::1]:2"),
            ("http://h/x", Protocol::Http, "http://h/x"),
            ("https://h:8443/x?y=1", Protocol::Http, "https://h:8443/x?y=1"),
            ("grpc://h:3", Protocol::Grpc, "h:3"),
            ("queue://mail", Protocol::Queue, "mail"),
            ("grpcs://h:3", Protocol::Grpc, "https://h:3"),
        ] {
            let callback = parse_callback(url).unwrap();
            assert_eq!(
                (callback.protocol, callback.endpoint.as_str()),
                (protocol, endpoint),
                "{url}"
            );
        }
    }

    #[test]
    fn broker_url_needs_a_destination() {
        assert_eq!(parse_callback("kafka://h/t").unwrap_err(), BrokerUrl::NEEDS_DESTINATION);
        assert_eq!(parse_dead_letters("kafka://h/t").unwrap_err(), BrokerUrl::NEEDS_DESTINATION);
        assert_eq!(parse_dead_letters("archive").unwrap(), "archive");
    }

    #[test]
    fn callback_options_require_matching_callback() {
        let callback = |url: &str| parse_callback(url).unwrap();
        let args = PolicyArgs {
            callback: Some(callback("udp://h:1")),
            acknowledge: true,
            ..Default::default()
        };
        assert!(args.callback().unwrap().unwrap().options.acknowledge);
        let args = PolicyArgs {
            callback: Some(callback("tcp://h:1")),
            acknowledge: true,
            ..Default::default()
        };
        assert!(args.callback().unwrap_err().to_string().contains("applies only to udp callbacks"));
        let args = PolicyArgs { secret: Some(Secret::new("x").unwrap()), ..Default::default() };
        assert!(args.callback().unwrap_err().to_string().contains("--callback"));
        assert_eq!(PolicyArgs::default().settings().unwrap(), TaskSettings::default());
    }

    #[test]
    fn retry_defaults_depend_on_the_target() {
        assert_eq!(RetryArgs::default().retry().unwrap(), None);
        let settings = |url: &str, retry: RetryArgs| {
            PolicyArgs { callback: Some(parse_callback(url).unwrap()), retry, ..Default::default() }
                .settings()
        };
        for (url, jitter_percent) in [("http://h/", 20), ("queue://q", 0)] {
            let retry =
                settings(url, RetryArgs { attempts: Some(9), ..Default::default() }).unwrap().retry;
            assert_eq!(retry, Some(Retry { attempts_max: 9, jitter_percent, ..Retry::CALLBACK }));
            let args = RetryArgs { jitter_percent: Some(9), ..Default::default() };
            assert!(settings(url, args).unwrap_err().to_string().starts_with("--attempts: "));
        }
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
