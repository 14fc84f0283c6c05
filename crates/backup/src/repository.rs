//! Finds, lists and prunes the backups in a repository.

use std::collections::BTreeSet;
use std::fmt;

use boomerang_task::InstantMs;
use boomerang_task::time_format::format_instant;

use crate::BackupError;
use crate::create::DURATION_MAX;
use crate::location::Location;
use crate::manifest::{MANUAL_PREFIX, Summary, parse_backup_id};
use crate::read::Backup;

/// An incomplete backup of this age is no longer being written.
const STALE_AFTER_MS: u64 = 2 * 1000 * DURATION_MAX.as_secs();
const MANIFESTS_IN_FLIGHT: usize = 8;

/// A local directory or an S3 prefix that holds backups. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) location: Location,
}

/// A backup's directory in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The directory's name.
    pub id: String,
    pub url: String,
    /// The time in `id`.
    pub taken_ms: InstantMs,
    pub state: State,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The manifest is valid. The chunks have not been checked.
    Complete(Summary),
    /// The backup is still being written, was interrupted, or is being deleted.
    Incomplete,
    /// The manifest cannot be used, for this reason.
    Unreadable(String),
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url())
    }
}

impl Repository {
    /// Parses a path, `file:///dir` or `s3://bucket/prefix`, and for S3 the `AWS_*` variables.
    /// Does not access the repository.
    pub fn open(url: &str) -> Result<Self, BackupError> {
        let environment: Vec<(String, String)> = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let location = Location::parse(url, &environment).map_err(BackupError::Config)?;
        Ok(Self { location })
    }

    pub fn url(&self) -> &str {
        &self.location.url
    }

    /// Whether the repository is a directory on this machine.
    pub fn is_local(&self) -> bool {
        self.location.is_local()
    }

    /// Creates a local repository's directory if it is missing.
    pub async fn ensure_exists(&self) -> Result<(), BackupError> {
        self.location.create(false).await
    }

    /// The names of the backups' directories, oldest first.
    async fn ids(&self) -> Result<Vec<String>, BackupError> {
        let mut ids = self.location.list().await?.directories;
        ids.retain(|id| parse_backup_id(id).is_some());
        ids.sort_unstable();
        Ok(ids)
    }

    /// Lists the backups, oldest first.
    pub async fn list(&self) -> Result<Vec<Entry>, BackupError> {
        let (ids, mut entries) = (self.ids().await?, Vec::new());
        for batch in ids.chunks(MANIFESTS_IN_FLIGHT) {
            let reads: Vec<_> = batch.iter().map(|id| entry(self.location.child(id))).collect();
            entries.extend(futures::future::join_all(reads).await);
        }
        Ok(entries)
    }

    /// Opens the backup that the URL names, or else the newest complete backup in the repository.
    /// Fails if that backup's manifest is unreadable: using an older backup instead would silently
    /// lose data.
    pub async fn find(&self) -> Result<Backup, BackupError> {
        let url = self.url().to_owned();
        if parse_backup_id(self.location.name()).is_some() {
            return Backup::open(self.location.clone()).await?.ok_or(BackupError::Incomplete(url));
        }
        let mut ids = self.ids().await?;
        while let Some(id) = ids.pop() {
            if let Some(backup) = Backup::open(self.location.child(&id)).await? {
                return Ok(backup);
            }
        }
        // The URL may name a backup that was copied under another name.
        Backup::open(self.location.clone()).await?.ok_or(BackupError::NoBackup(url))
    }

    /// Like [`Repository::find`], but fails instead of choosing between the backups of several
    /// clusters. A successor's backups are newer even if it started empty, and only the operator
    /// knows whether it did.
    pub async fn find_unambiguous(&self) -> Result<Backup, BackupError> {
        let backup = self.find().await?;
        if backup.url() == self.url() {
            return Ok(backup);
        }
        let (mut clusters, mut choices) = (BTreeSet::new(), String::new());
        for Entry { url, state, .. } in self.list().await?.into_iter().rev() {
            let State::Complete(Summary { taken_ms, cluster, origin, tasks, rows, .. }) = state
            else {
                continue;
            };
            let origin = origin.trim_start_matches(MANUAL_PREFIX);
            if clusters.insert((cluster.clone(), origin.to_owned())) {
                let taken = format_instant(taken_ms);
                let contents = format!("{tasks} tasks, {rows} rows");
                choices += &format!("\n  '{cluster}' at {taken}, {contents}:\n    --from {url}");
            }
        }
        match clusters.len() {
            0 | 1 => Ok(backup),
            count => Err(BackupError::Ambiguous { url: self.url().to_owned(), count, choices }),
        }
    }

    /// Applies retention after `newest` was created in this repository. Keeps `newest` and the
    /// `keep - 1` complete backups before it, and deletes older ones with the same cluster name and
    /// [origin](crate::Manifest::origin). Also deletes stale incomplete backups. Returns the URLs
    /// of the deleted backups.
    pub async fn prune(&self, newest: &Backup, keep: usize) -> Result<Vec<String>, BackupError> {
        let (mut entries, manifest) = (self.list().await?, &newest.manifest);
        // Later backups do not count. If a wrong clock dated them, they would displace good ones.
        entries.retain(|entry| entry.id.as_str() < newest.location.name());
        let (mut seen, mut deleted) = (1, Vec::new());
        while let Some(entry) = entries.pop() {
            let is_expired = match &entry.state {
                State::Complete(old)
                    if old.cluster == manifest.cluster && old.origin == manifest.origin =>
                {
                    seen += 1;
                    seen > keep
                }
                State::Incomplete => entry.taken_ms + STALE_AFTER_MS < manifest.taken_ms,
                State::Complete(_) | State::Unreadable(_) => false,
            };
            if is_expired {
                self.location.child(&entry.id).delete_backup().await?;
                deleted.push(entry.url);
            }
        }
        Ok(deleted)
    }
}

async fn entry(location: Location) -> Entry {
    let (id, url) = (location.name().to_owned(), location.url.clone());
    let state = match Backup::open(location).await {
        Ok(Some(backup)) => State::Complete(backup.manifest.summary()),
        Ok(None) => State::Incomplete,
        Err(BackupError::Corrupt { reason, .. }) => State::Unreadable(reason),
        Err(error) => State::Unreadable(error.to_string()),
    };
    Entry { taken_ms: parse_backup_id(&id).unwrap_or_default(), id, url, state }
}
