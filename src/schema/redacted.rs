//! Keeps stored secrets out of debug output.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A field that `Debug`, and therefore `boomerang inspect`, never prints.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redacted<T>(pub T);

impl<T> fmt::Debug for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
