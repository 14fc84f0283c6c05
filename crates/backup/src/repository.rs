//! Finds, lists and prunes the backups in a repository.
//!
//! A backup that is dated in the future was taken with a wrong clock, so its age is unknown. It
//! counts as older than all others.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use boomerang_core::InstantMs;
use boomerang_core::time_format::format_instant;

use crate::BackupError;
use crate::create::DURATION_MAX;
use crate::location::Location;
use crate::manifest::{MANUAL_PREFIX, Summary, parse_backup_id};
use crate::read::Backup;

/// An incomplete backup of this age is no longer being written.
const STALE_AFTER_MS: u64 = 2 * 1000 * DURATION_MAX.as_secs();
const MANIFESTS_IN_FLIGHT: usize = 8;
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// Whether a backup is dated further after `now_ms` than normal clock skew explains.
pub fn is_future_dated(taken_ms: InstantMs, now_ms: InstantMs) -> bool {
    taken_ms.saturating_sub(now_ms) > CLOCK_SKEW_MS_MAX
}

fn is_future_id(id: &str, now_ms: InstantMs) -> bool {
    parse_backup_id(id).is_some_and(|taken_ms| is_future_dated(taken_ms, now_ms))
}

fn system_time_ms() -> InstantMs {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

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
    async fn ids(&self, now_ms: InstantMs) -> Result<Vec<String>, BackupError> {
        let mut ids = self.location.list().await?.directories;
        ids.retain(|id| parse_backup_id(id).is_some());
        ids.sort_by_cached_key(|id| (!is_future_id(id, now_ms), id.clone()));
        Ok(ids)
    }

    /// A warning if any backup is dated in the future. This machine's clock may be the wrong one,
    /// and [`Repository::find`] would then miss the newest backup.
    pub async fn future_backups_warning(&self) -> Option<String> {
        let now_ms = system_time_ms();
        let ids = self.ids(now_ms).await.ok()?;
        let latest = ids.iter().rfind(|id| is_future_id(id, now_ms))?;
        Some(format!(
            "backups that are dated after this machine's time ({}) count as the oldest; to use the \
             latest of them, pass {}",
            format_instant(now_ms),
            self.location.child(latest).url
        ))
    }

    /// Lists the backups, oldest first.
    pub async fn list(&self) -> Result<Vec<Entry>, BackupError> {
        self.list_at(system_time_ms()).await
    }

    async fn list_at(&self, now_ms: InstantMs) -> Result<Vec<Entry>, BackupError> {
        let ids = self.ids(now_ms).await?;
        let mut entries = Vec::new();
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
        let mut ids = self.ids(system_time_ms()).await?;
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
        let mut clusters = BTreeSet::new();
        let mut choices = String::new();
        for Entry { url, state, .. } in self.list().await?.into_iter().rev() {
            let State::Complete(Summary { taken_ms, cluster, origin, contents, rows, .. }) = state
            else {
                continue;
            };
            let origin = origin.trim_start_matches(MANUAL_PREFIX);
            if clusters.insert((cluster.clone(), origin.to_owned())) {
                let taken = format_instant(taken_ms);
                let contents = format!("{contents}, {rows} rows");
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
        let manifest = &newest.manifest;
        // This machine's clock may be behind that of the node that took the backup.
        let now_ms = system_time_ms().max(manifest.taken_ms);
        let mut entries = self.list_at(now_ms).await?;
        // Leave the backups that were started while `newest` was being written.
        entries.retain(|entry| {
            entry.id.as_str() < newest.location.name() || is_future_dated(entry.taken_ms, now_ms)
        });
        // Counts this cluster's complete backups from newest to oldest, starting with `newest`.
        let mut seen = 1;
        let mut deleted = Vec::new();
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
    let id = location.name().to_owned();
    let url = location.url.clone();
    let state = match Backup::open(location).await {
        Ok(Some(backup)) => State::Complete(backup.manifest.summary()),
        Ok(None) => State::Incomplete,
        Err(BackupError::Corrupt { reason, .. }) => State::Unreadable(reason),
        Err(error) => State::Unreadable(error.to_string()),
    };
    Entry { taken_ms: parse_backup_id(&id).unwrap_or_default(), id, url, state }
}
