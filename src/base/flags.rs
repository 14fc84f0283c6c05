//! Value parsers and errors shared by the server's command-line flags.
//!
//! A component's settings struct derives [`Args`], so one field declares a flag's name, help, range
//! and default, and holds its value in the unit that the code uses. Only settings that depend on
//! several flags are computed afterwards, by the crate that declares those flags.

use std::ffi::OsStr;
use std::fmt::{self, Display};
use std::ops::Shl;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

pub use boomerang_core::time_format::DurationMs;
use clap::builder::TypedValueParser;
use clap::{Arg, Args, Command};

/// An invalid flag value. The message starts with the flag's name.
#[derive(Debug, thiserror::Error)]
#[error("{flag}: {reason}")]
pub struct InvalidFlag {
    flag: String,
    reason: String,
}

pub fn invalid_flag(flag: &str, reason: impl Display) -> InvalidFlag {
    InvalidFlag { flag: flag.to_owned(), reason: reason.to_string() }
}

/// Reads the file at `path`. An error names `flag`.
pub fn read_flag_file(flag: &str, path: &Path) -> Result<Vec<u8>, InvalidFlag> {
    std::fs::read(path)
        .map_err(|error| invalid_flag(flag, format!("cannot read {}: {error}", path.display())))
}

/// Checks inclusive bounds that depend on other flags. For fixed bounds, use [`range`].
pub fn within<T: PartialOrd + Display>(
    flag: &str,
    value: T,
    min: T,
    max: T,
) -> Result<T, InvalidFlag> {
    if value < min || value > max {
        return Err(invalid_flag(flag, format!("must be from {min} to {max}, got {value}")));
    }
    Ok(value)
}

/// Parses a value from `min` to `max`, inclusive.
pub fn range<T>(min: T, max: T) -> impl TypedValueParser<Value = T>
where
    T: FromStr<Err: Display> + PartialOrd + Display + Copy + Send + Sync + 'static,
{
    move |text: &str| match text.parse::<T>() {
        Ok(value) if (min..=max).contains(&value) => Ok(value),
        Ok(_) => Err(format!("must be from {min} to {max}")),
        Err(error) => Err(error.to_string()),
    }
}

/// Parses a duration within inclusive bounds such as `"1s"` and `"30d"`, into milliseconds.
pub fn millis(min: &'static str, max: &'static str) -> impl TypedValueParser<Value = u64> {
    let bound = |text: &str| text.parse::<DurationMs>().expect("a valid bound");
    range(bound(min), bound(max)).map(|duration| duration.0)
}

/// Like [`millis`], but yields a [`Duration`].
pub fn duration(min: &'static str, max: &'static str) -> impl TypedValueParser<Value = Duration> {
    millis(min, max).map(Duration::from_millis)
}

/// Parses from `min` to `max` MiB, into bytes.
pub fn mebibytes<T>(min: T, max: T) -> impl TypedValueParser<Value = T>
where
    T: FromStr<Err: Display> + PartialOrd + Display + Copy + Send + Sync + 'static,
    T: Shl<u32, Output = T>,
{
    range(min, max).map(|mib| mib << 20)
}

/// The settings that result if no flag and no environment variable is set.
pub fn defaults<T: Args>() -> T {
    let command = T::augment_args(Command::new("defaults")).mut_args(|flag| flag.env(None));
    T::from_arg_matches(&command.get_matches_from(["defaults"])).expect("no flag is required")
}

/// Treats an empty value, typically a blank environment variable, as unset.
pub fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// The entries of a comma-separated list, trimmed and without empty ones.
pub fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

/// Checks that both values are set, or neither. An error names `flags`.
pub fn together<A, B>(
    flags: &str,
    first: Option<A>,
    second: Option<B>,
) -> Result<Option<(A, B)>, InvalidFlag> {
    if first.is_some() != second.is_some() {
        return Err(invalid_flag(flags, "must be set together"));
    }
    Ok(first.zip(second))
}

/// A secret that is in a file, or was set directly in an environment variable.
#[derive(Clone, PartialEq, Eq)]
pub enum SecretSource {
    File(PathBuf),
    Text(String),
}

impl SecretSource {
    /// Combines the value of `flag`, which names a file, with that of the alternative `variable`.
    pub fn choose(
        flag: &str,
        file: Option<PathBuf>,
        variable: &str,
        text: Option<String>,
    ) -> Result<Option<Self>, InvalidFlag> {
        match (file, non_empty(text)) {
            (Some(_), Some(_)) => {
                Err(invalid_flag(flag, format!("cannot be used together with {variable}")))
            }
            (file, text) => Ok(file.map(Self::File).or(text.map(Self::Text))),
        }
    }

    /// Returns the secret, without the line break at the end of a file. An error names `flag`.
    pub fn read(&self, flag: &str) -> Result<String, InvalidFlag> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => {
                let text = String::from_utf8(read_flag_file(flag, path)?)
                    .map_err(|error| invalid_flag(flag, format!("{}: {error}", path.display())))?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
        }
    }
}

impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretSource")
    }
}

/// Replaces an empty value, typically a blank environment variable, with the flag's default.
#[derive(Clone)]
pub struct OrDefault<P>(pub P);

impl<P: TypedValueParser> TypedValueParser for OrDefault<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let default =
            arg.and_then(|arg| arg.get_default_values().first()).filter(|_| value.is_empty());
        self.0.parse_ref(command, arg, default.map_or(value, |default| default.as_os_str()))
    }
}

/// A setting formatted for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingView {
    /// The flag, without dashes.
    pub name: String,
    pub value: String,
    /// True if set by a flag, an environment variable or the config file.
    pub is_explicit: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Args)]
    struct Example {
        #[arg(long, default_value = "2", value_parser = mebibytes::<u64>(1, 4))]
        size: u64,
        #[arg(long, default_value = "1m", value_parser = millis("1s", "1h"))]
        age: u64,
        #[arg(long, env = "PATH")]
        path: Option<String>,
    }

    #[test]
    fn defaults_are_converted_and_ignore_the_environment() {
        assert_eq!(defaults::<Example>(), Example { size: 2 << 20, age: 60_000, path: None });
    }
}
