//! What the flags of all rooms share: how a value is read, and the error that names the flag.
//!
//! Each room declares its own flags and checks them; [`boomerang::settings`] puts them together.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use boomerang_task::when::parse_duration;

/// A value that cannot be used, by the name of its flag.
#[derive(Debug, thiserror::Error)]
#[error("{flag}: {why}")]
pub struct WrongFlag {
    flag: String,
    why: String,
}

pub fn wrong(flag: &str, why: impl Into<String>) -> WrongFlag {
    WrongFlag { flag: flag.to_owned(), why: why.into() }
}

/// What is in the file that a flag names.
pub fn contents(flag: &str, path: &Path) -> Result<Vec<u8>, WrongFlag> {
    std::fs::read(path).map_err(|error| wrong(flag, format!("cannot read {}: {error}", path.display())))
}

/// `value`, unless it is below `min` or above `max`.
pub fn within<T: PartialOrd + Display>(flag: &str, value: T, min: T, max: T) -> Result<T, WrongFlag> {
    if value < min || value > max {
        return Err(wrong(flag, format!("{value} is not within {min} and {max}")));
    }
    Ok(value)
}

/// A duration as people write it, for example `10m`.
pub fn duration(flag: &str, text: Option<&str>) -> Result<Option<Duration>, WrongFlag> {
    text.map(|text| parse_duration(text).map_err(|why| wrong(flag, why))).transpose()
}

/// The same, in milliseconds.
pub fn duration_ms(flag: &str, text: Option<&str>) -> Result<Option<u64>, WrongFlag> {
    let duration = duration(flag, text)?;
    Ok(duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
}

/// A setting as people read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShownSetting {
    /// The flag, without dashes.
    pub name: String,
    pub value: String,
    /// By a flag, a variable or a file.
    pub is_given: bool,
}
