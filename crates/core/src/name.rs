//! Names: strings that are validated when they are parsed.

use super::Invalid;

/// Defines a name type. `$check` validates a `&str`.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $check:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub struct $name(String);

        impl $name {
            /// Returns the name as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = Invalid;

            fn from_str(text: &str) -> Result<Self, Invalid> {
                $check(text).map(|()| Self(text.to_owned()))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}
pub(crate) use name;

const NAME_BYTES_MAX: usize = 128;

/// Checks the name of a queue, worker, workflow, event or signal. It has 1 to 128 letters, digits
/// and `-_.:@`, and starts with a letter, a digit or `_`, so it is safe to use in a path.
pub fn check_name(field: &str, text: &str) -> Result<(), Invalid> {
    if text.len() <= NAME_BYTES_MAX && is_name(text, "-.:@") {
        return Ok(());
    }
    Err(Invalid::new(
        field,
        format!(
            "must be 1 to {NAME_BYTES_MAX} letters, digits and '-_.:@', and begin with a letter, a \
             digit or '_'"
        ),
    ))
}

/// Whether `text` has only letters, digits, `_` and, after its first character, `punctuation`.
pub(crate) fn is_name(text: &str, punctuation: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.starts_with(is_word) && text.chars().all(|c| is_word(c) || punctuation.contains(c))
}
