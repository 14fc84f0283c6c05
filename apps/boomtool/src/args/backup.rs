//! Arguments of `boomtool backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Take a backup of the running cluster (admin only)
    #[command(
        long_about = "Take a backup of the running cluster (admin only).\n\nThe backup is a \
                      snapshot of all shards at one instant. boomtool reads it from one node and \
                      stores it itself, so a directory is on this machine, and S3 uses this \
                      process's AWS_* variables. It contains payloads, password hashes and \
                      secrets, but not job logs or the --secrets-key-file key. Restore it with \
                      'boomerang restore'.",
        after_help = "\
Examples:
  boomtool backup create --to /var/backups/boomerang --keep 7
  AWS_REGION=eu-west-1 boomtool backup create --to s3://backups/boomerang --json"
    )]
    Create {
        /// Repository to add the backup to: a path, file:///DIR or s3://BUCKET/PREFIX
        #[arg(long, value_name = "URL")]
        to: String,
        /// After a successful backup, delete all but the newest N manual backups of this cluster.
        /// Those from before it was restored or recreated are kept
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
        keep: Option<u16>,
        /// Encrypt the backup to these age public keys. Any one of the private keys restores it
        #[arg(long, value_name = "KEYS", env = "BOOMERANG_BACKUP_ENCRYPT_TO")]
        #[arg(value_delimiter = ',')]
        encrypt_to: Vec<String>,
    },
    /// List the backups in a repository, oldest first
    #[command(
        long_about = "List the backups in a repository, oldest first.\n\nSTATE is 'complete', \
                      'incomplete' (still being written, or interrupted) or 'unreadable'. Only \
                      the manifests are read; use 'verify' to check the data. Needs no running \
                      node.",
        after_help = "\
Examples:
  boomtool backup list /var/backups/boomerang
  boomtool backup list --from s3://backups/boomerang --json | jq -r .url"
    )]
    List(BackupUrl),
    /// Read a whole backup and check that it is intact
    #[command(
        long_about = "Read a whole backup and check that it is intact.\n\nIf the URL names a \
                      repository, its newest complete backup is checked. Needs no running node.",
        after_help = "\
Examples:
  boomtool backup verify /var/backups/boomerang
  boomtool backup verify --from s3://backups/boomerang/20300131T080000.000Z-9f2c41d7"
    )]
    Verify {
        #[command(flatten)]
        url: BackupUrl,
        /// File with the age private key of an encrypted backup. Without it, only the checksums of
        /// such a backup are checked
        #[arg(long, value_name = "FILE", env = "BOOMERANG_PRIVATE_KEY_FILE")]
        private_key_file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct BackupUrl {
    /// A path, file:///DIR or s3://BUCKET/PREFIX
    pub url: Option<String>,
    /// The URL as a flag, as in 'boomerang restore'
    #[arg(long, value_name = "URL")]
    pub from: Option<String>,
}
