//! Remembers *latent corruption*: damaged data that the node can keep running without, for now.
//!
//! Unlike [`Store::recorded_corruption`], this record does not make the next start discard the
//! store. Several nodes may have one, and restarting them all must not cost the cluster its quorum.

use std::path::{Path, PathBuf};

use tokio::sync::SetOnce;

use crate::Store;

/// File in the database directory that holds the reason.
const FILE: &str = "latent-corruption";

#[derive(Default)]
pub struct LatentCorruption {
    /// `None` if the store is read-only or simulated.
    file: Option<PathBuf>,
    reason: SetOnce<String>,
}

impl LatentCorruption {
    /// Reads the record, if any, of the database at `path`.
    pub(crate) fn load(path: &Path) -> Self {
        let file = path.join(FILE);
        // A crash can leave the file empty.
        let reason = std::fs::read_to_string(&file)
            .ok()
            .map(|reason| if reason.is_empty() { "unknown file".to_owned() } else { reason });
        Self { file: Some(file), reason: SetOnce::new_with(reason) }
    }

    /// Keeps only the first reason. May block.
    pub(crate) fn record(&self, reason: &str) {
        if self.reason.set(reason.to_owned()).is_ok()
            && let Some(file) = &self.file
        {
            // If this write fails, the scrub finds the corruption again after a restart.
            let _ = std::fs::write(file, reason);
        }
    }

    /// Describes the first corruption found. Never empty, and never blocks.
    pub fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Waits until there is a [`LatentCorruption::reason`].
    pub async fn found(&self) -> &str {
        self.reason.wait().await
    }
}

impl Store {
    pub fn latent_corruption(&self) -> &LatentCorruption {
        &self.latent_corruption
    }
}
