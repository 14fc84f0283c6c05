//! Value parsers and errors shared by the server's command-line flags.
//!
//! Clap applies defaults and checks single values. Each crate checks its own flag combinations.

use std::ffi::OsStr;
use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

pub use boomerang_core::time_format::DurationMs;
use clap::builder::TypedValueParser;
use clap::{Arg, Command};

/// An invalid flag value. The message starts with the flag's name.
#[derive(Debug, thiserror::Error)]
#[error("{flag}: {reason}")]
pub struct InvalidFlag {
    flag: String,
    reason: String,
}

pub fn invalid_flag(flag: &str, reason: impl Into<String>) -> InvalidFlag {
    InvalidFlag { flag: flag.to_owned(), reason: reason.into() }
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

/// Parses a duration within inclusive bounds such as `"1s"` and `"30d"`.
pub fn duration(min: &'static str, max: &'static str) -> impl TypedValueParser<Value = DurationMs> {
    range(min.parse().expect("a valid lower bound"), max.parse().expect("a valid upper bound"))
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
