//! Takes backups on a schedule.
//!
//! The repository is the only record of past backups, so a restart or a leader change neither skips
//! nor repeats one. Every node lists the repository when a backup is due, and at least hourly. The
//! system shard's leader takes the backup. The other nodes only watch, so that each of them reports
//! the alarm and the time of the last backup.
//!
//! A cluster that starts empty or was restored must not harm the backups of its predecessor, which
//! has the same name. Each backup therefore records an *origin*, which is different in every new or
//! restored cluster. Retention deletes only backups of its own origin. Until a cluster has a
//! scheduled backup of its own, it continues its predecessor's schedule, so that it does not
//! immediately add a newer, possibly empty backup.

use std::sync::Arc;
use std::time::Duration;

use boomerang_backup::{
    BackupError, Entry, Kind, Progress, PublicKeys, Repository, Source, SourceError, State,
    is_future_dated,
};
use boomerang_base::flags::{InvalidFlag, invalid_flag, millis, non_empty, range};
use boomerang_base::metrics::to_gauge;
use boomerang_core::{GroupId, InstantMs};
use boomerang_raft::Groups;
use boomerang_service::Service;
use boomerang_wire::proto::{BackupRequest, BackupResponse, Status};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

const LIST_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Delay before trying again while a backup is due. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// A node that is not the leader raises the alarm when a backup has been due for this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Backups")]
pub struct BackupFlags {
    /// Take backups on a schedule and store them here: a path, file:///DIR or s3://BUCKET/PREFIX.
    /// AWS_* variables configure S3. Set it on every node; in a cluster, a directory must be shared
    /// storage
    #[arg(long, value_name = "URL", env = "BOOMERANG_BACKUP_TO")]
    pub backup_to: Option<String>,
    /// Time between scheduled backups
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_BACKUP_INTERVAL")]
    #[arg(default_value = "6h", value_parser = millis("1s", "365d"))]
    pub backup_interval: u64,
    /// Number of scheduled backups to keep. Manual backups and those of other clusters are never
    /// deleted
    #[arg(long, value_name = "N", env = "BOOMERANG_BACKUP_KEEP")]
    #[arg(default_value_t = 28, value_parser = range::<usize>(1, 10_000))]
    pub backup_keep: usize,
    /// Encrypt scheduled backups to these age public keys, separated by commas. Any one of the
    /// private keys restores them
    #[arg(long, value_name = "KEYS", env = "BOOMERANG_BACKUP_ENCRYPT_TO")]
    pub backup_encrypt_to: Option<String>,
}

#[derive(Debug, Clone)]
pub struct BackupSettings {
    pub(crate) repository: Repository,
    interval_ms: u64,
    keep: usize,
    encrypt_to: PublicKeys,
}

impl BackupFlags {
    /// Returns `None` if scheduled backups are off. Does not access the repository, because a node
    /// must be able to start while it is unavailable.
    pub fn check(self) -> Result<Option<BackupSettings>, InvalidFlag> {
        // An empty value is invalid, because it is more likely a failed command than a choice.
        let keys = Vec::from_iter(self.backup_encrypt_to.iter().flat_map(|keys| keys.split(',')));
        let encrypt_to =
            PublicKeys::parse(&keys).map_err(|error| invalid_flag("--backup-encrypt-to", error))?;
        let Some(url) = non_empty(self.backup_to) else { return Ok(None) };
        let repository =
            Repository::open(&url).map_err(|error| invalid_flag("--backup-to", error))?;
        Ok(Some(BackupSettings {
            repository,
            interval_ms: self.backup_interval,
            keep: self.backup_keep,
            encrypt_to,
        }))
    }
}

pub struct BackupScheduler {
    pub settings: BackupSettings,
    pub cluster: String,
    pub service: Arc<Service>,
    pub groups: Groups,
}

impl BackupScheduler {
    /// Runs until dropped.
    pub async fn run(self) {
        let metrics = self.service.metrics().clone();
        let BackupSettings { repository, interval_ms, .. } = &self.settings;
        metrics.backup_interval_seconds.set(to_gauge(*interval_ms / 1000));
        if repository.is_local() && !self.service.router().is_single_node() {
            tracing::warn!(url = repository.url(), "--backup-to must be shared by all nodes");
        }
        let delay_max = RETRY_DELAY_MAX.min(Duration::from_millis(*interval_ms));
        let delay_min = RETRY_DELAY_MIN.min(delay_max);
        let mut retry_delay = delay_min;
        let mut due_since = None;
        // When this node's last successful backup started. It prevents a tight loop if that backup
        // is unreadable or wrongly dated.
        let mut started_ms = 0;
        let up_since_ms = self.service.now_ms();
        loop {
            let is_failing = match self.back_up_if_due(up_since_ms, &mut started_ms).await {
                Ok(Some(wait)) => {
                    metrics.backup_failing.set(0);
                    retry_delay = delay_min;
                    due_since = None;
                    sleep(wait.min(LIST_INTERVAL_MAX)).await;
                    continue;
                }
                Ok(None) => due_since.get_or_insert_with(Instant::now).elapsed() >= OVERDUE_AFTER,
                Err(error) => {
                    tracing::error!(%error, retry_delay_ms = retry_delay.as_millis(), "scheduled backup failed");
                    metrics.backup_failures.inc();
                    true
                }
            };
            if is_failing {
                metrics.backup_failing.set(1);
            }
            sleep(retry_delay).await;
            retry_delay = delay_max.min(retry_delay * 2);
        }
    }

    /// Returns the time until the next backup, or `None` if one is due but another node must take
    /// it.
    async fn back_up_if_due(
        &self,
        up_since_ms: InstantMs,
        started_ms: &mut InstantMs,
    ) -> Result<Option<Duration>, BackupError> {
        let BackupSettings { repository, interval_ms, keep, encrypt_to } = &self.settings;
        let origin = self.service.backup_origin();
        let metrics = self.service.metrics();
        let record_success = |taken_ms: InstantMs| {
            metrics.backup_last_success_timestamp_seconds.set(to_gauge(taken_ms / 1000));
        };
        repository.ensure_exists().await?;
        let entries = repository.list().await?;
        let now_ms = self.service.now_ms();
        let system_shard = self.groups.get(GroupId::SYSTEM);
        let is_leader = system_shard.and_then(|group| group.leads(Duration::ZERO)).is_some();
        // The leader ignores backups of other origins that were taken after it started. They are
        // from `boomtool` or from another cluster with this name, and could postpone this cluster's
        // first backup forever. Other nodes count them, because a drained one has no known origin.
        let others_until_ms = if is_leader { up_since_ms } else { InstantMs::MAX };
        let last_ms = last_backup_ms(&entries, &self.cluster, &origin, now_ms, others_until_ms);
        let last_ms = last_ms.max(*started_ms);
        record_success(last_ms);
        if now_ms < last_ms + interval_ms {
            return Ok(Some(Duration::from_millis(last_ms + interval_ms - now_ms)));
        }
        if !is_leader {
            return Ok(None);
        }
        let report = |progress: Progress| tracing::debug!(?progress, "backup in progress");
        let backup = repository.create(
            self,
            Kind::Scheduled,
            encrypt_to,
            &report,
            std::future::pending().boxed(),
        );
        let backup = Box::pin(backup).await?;
        let summary = backup.manifest.summary();
        tracing::info!(url = backup.url(), bytes = summary.bytes, "backup stored");
        let is_encrypted = |entry: &Entry| matches!(&entry.state, State::Complete(other) if other.origin == origin && !other.encrypted_to.is_empty());
        if !backup.manifest.is_encrypted() && entries.iter().any(is_encrypted) {
            tracing::warn!(
                "this node lacks --backup-encrypt-to, but earlier backups are encrypted"
            );
        }
        *started_ms = now_ms;
        record_success(summary.taken_ms);
        match repository.prune(&backup, *keep).await {
            Ok(deleted) => {
                for url in deleted {
                    tracing::info!(url, "old backup deleted");
                }
            }
            Err(error) => {
                tracing::error!(%error, "cannot delete old backups");
                metrics.backup_failures.inc();
            }
        }
        Ok(Some(Duration::ZERO))
    }
}

impl Source for BackupScheduler {
    fn step(&self, request: BackupRequest) -> BoxFuture<'_, Result<BackupResponse, SourceError>> {
        Box::pin(async move {
            let response = self.service.backup_step(request).await;
            if response.status() == Status::Ok {
                return Ok(response);
            }
            let is_transient = matches!(response.status(), Status::Overloaded | Status::NotLeader)
                || response.detail.is_some_and(|detail| detail.maybe_done);
            Err(SourceError { error: response.error_message.into(), is_transient })
        })
    }
}

/// The time of the newest complete backup of `origin`, or else of the newest that any cluster named
/// `cluster` took up to `others_until_ms`. 0 if there is none.
fn last_backup_ms(
    entries: &[Entry],
    cluster: &str,
    origin: &str,
    now_ms: InstantMs,
    others_until_ms: InstantMs,
) -> InstantMs {
    let candidates = entries.iter().filter_map(|entry| match &entry.state {
        State::Complete(summary) if summary.cluster == cluster => {
            Some((summary.origin == origin, entry.taken_ms))
        }
        _ => None,
    });
    let newest = candidates
        .filter(|(is_own, taken_ms)| *is_own || *taken_ms <= others_until_ms)
        .filter(|(_, taken_ms)| !is_future_dated(*taken_ms, now_ms))
        // `is_own` sorts first, so any own backup beats all others.
        .max();
    newest.map_or(0, |(_, taken_ms)| taken_ms)
}

#[cfg(test)]
mod tests {
    use boomerang_backup::Summary;

    use super::*;

    fn complete(cluster: &str, origin: &str, taken_ms: InstantMs) -> Entry {
        let summary = Summary {
            taken_ms,
            cluster: cluster.into(),
            origin: origin.into(),
            secrets_key: String::new(),
            encrypted_to: Vec::new(),
            contents: Default::default(),
            rows: 0,
            bytes: 0,
        };
        Entry { id: String::new(), url: String::new(), taken_ms, state: State::Complete(summary) }
    }

    #[test]
    fn schedule_follows_own_backups_or_else_the_predecessors() {
        let entries = [
            complete("prod", "own", 10),
            complete("prod", "predecessor", 20),
            complete("staging", "own", 30),
            Entry { state: State::Incomplete, ..complete("prod", "own", 40) },
            complete("prod", "own", 3_600_000),
        ];
        assert_eq!(last_backup_ms(&entries, "prod", "own", 50, 50), 10);
        assert_eq!(last_backup_ms(&entries, "prod", "new", 50, 50), 20);
        assert_eq!(last_backup_ms(&entries, "other", "new", 50, 50), 0);
    }

    #[test]
    fn later_backups_of_other_origins_do_not_postpone_the_first() {
        let entries = [
            complete("prod", "predecessor", 10),
            complete("prod", "manual-new", 30),
            complete("prod", "namesake", 40),
        ];
        assert_eq!(last_backup_ms(&entries, "prod", "new", 50, 20), 10);
        assert_eq!(last_backup_ms(&entries, "prod", "namesake", 50, 20), 40);
    }
}
