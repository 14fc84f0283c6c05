//! Named destinations: endpoints that callbacks refer to by name.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Invalid;

const NAME_BYTES_MAX: usize = 64;

/// Name of a destination within its namespace. Has 1 to 64 letters, digits and `-_.`, and starts
/// with a letter, a digit or `_`, so it is safe to use in a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DestinationName(pub(crate) String);

impl DestinationName {
    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DestinationName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        if text.len() <= NAME_BYTES_MAX
            && text.starts_with(is_word)
            && text.chars().all(|c| is_word(c) || "-.".contains(c))
        {
            return Ok(Self(text.to_owned()));
        }
        Err(Invalid::new(format!(
            "destination: the name must be 1 to {NAME_BYTES_MAX} letters, digits and '-_.', and \
             begin with a letter, a digit or '_'"
        )))
    }
}

impl fmt::Display for DestinationName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Splits an endpoint such as `crm/orders/17` into the destination's name and the path.
pub(crate) fn split_endpoint(endpoint: &str) -> (&str, &str) {
    endpoint.split_at(endpoint.find(['/', '?']).unwrap_or(endpoint.len()))
}
