//! What went wrong with what is stored.

use std::path::Path;

use crate::format::FormatError;

/// A storage error is the node's end: whoever meets one stops rather than answers.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {verb} {what}: {source}")]
    Engine {
        verb: &'static str,
        what: &'static str,
        is_corruption: bool,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{what} is damaged: {why}")]
    Damaged { what: &'static str, why: String },
    #[error("the store is closed, and writes nothing more")]
    Closed,
    #[error("cannot {verb} {path}: {source}")]
    File { verb: &'static str, path: String, source: std::io::Error },
    #[error(transparent)]
    Format(#[from] FormatError),
}

impl StoreError {
    pub fn damaged(what: &'static str, why: impl Into<String>) -> Self {
        Self::Damaged { what, why: why.into() }
    }

    /// Whether something that is stored cannot be read as it was written.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Engine { is_corruption, .. } => *is_corruption,
            Self::Damaged { .. } => true,
            Self::Closed | Self::File { .. } | Self::Format(_) => false,
        }
    }

    pub fn file(verb: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.display().to_string();
        move |source| Self::File { verb, path, source }
    }
}

impl From<StoreError> for std::io::Error {
    fn from(error: StoreError) -> Self {
        std::io::Error::other(error)
    }
}
