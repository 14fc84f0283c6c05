//! `boomerang restore`: builds the data directory of a single node from a backup.
//!
//! The node hosts every group. It grows into a cluster as any single node does: started with
//! `--etcd`, it sends snapshots to the empty nodes that join it.

use std::path::PathBuf;

use boomerang_backup::{
    Backup, Manifest, Progress, Repository, Rows, format_size, is_future_dated,
};
use boomerang_base::clock::wall_ms;
use boomerang_base::flags::{invalid_flag, range};
use boomerang_cluster::identity;
use boomerang_core::time_format::{format_duration, format_instant};
use boomerang_core::{ClientId, InstantMs};
use boomerang_raft::identity::ClusterId;
use boomerang_raft::restore::adopt_groups;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{AccessMetaRow, AuditRow, ClientRow, Redacted};
use boomerang_service::audit::node_entry;
use boomerang_service::auth::authenticator::{PASSWORD_BYTES_MAX, random_bytes};
use boomerang_service::auth::hash_password;
use boomerang_store::Store;
use boomerang_store::data_dir::{Identity, RestoreDir};
use boomerang_store::export::Staging;
use boomerang_store::space;
use tokio::runtime::{Builder, Runtime};

use crate::bootstrap::CLUSTER_SECRET_BYTES;
use crate::command::{CommandError, show, start_runtime};
use crate::file_limits;
use crate::settings::check_cluster_name;

#[derive(Debug, clap::Args)]
pub struct RestoreOptions {
    /// A backup, or a repository to take the newest complete backup from if all are of one cluster:
    /// a path, file:///DIR or s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL")]
    from: String,
    /// Data directory to create; must be empty or missing
    #[arg(long, value_name = "DIR", env = "BOOMERANG_DATA_DIR")]
    data_dir: PathBuf,
    /// ID of the restored node
    #[arg(long, value_name = "N", env = "BOOMERANG_NODE_ID")]
    #[arg(default_value_t = 1, value_parser = range(1, u64::MAX - 1))]
    node_id: u64,
    /// Name of the new cluster [default: the name in the backup]
    #[arg(long, value_name = "NAME", env = "BOOMERANG_CLUSTER")]
    cluster: Option<String>,
    /// Replace the password of the `admin` client [default: the password in the backup]
    #[arg(long, value_name = "PASSWORD", env = "BOOMERANG_NEW_ADMIN_PASSWORD")]
    #[arg(hide_env_values = true)]
    new_admin_password: Option<String>,
    /// File with the age private key of an encrypted backup
    #[arg(long, value_name = "FILE", env = "BOOMERANG_PRIVATE_KEY_FILE")]
    private_key_file: Option<PathBuf>,
}

/// Restores the backup and prints the next steps. After an error, the data directory is empty or
/// unchanged.
pub(crate) fn run(options: &RestoreOptions) -> Result<(), CommandError> {
    file_limits::raise_limit();
    let password = options.new_admin_password.as_deref();
    if password.is_some_and(|password| !(1..=PASSWORD_BYTES_MAX).contains(&password.len())) {
        let reason = format!("must have 1 to {PASSWORD_BYTES_MAX} bytes");
        return Err(invalid_flag("--new-admin-password", reason).into());
    }
    let repository =
        Repository::open(&options.from).map_err(|error| invalid_flag("--from", error))?;
    let runtime = start_runtime(&mut Builder::new_multi_thread())?;
    let mut backup = runtime.block_on(repository.find_unambiguous())?;
    backup.unlock(options.private_key_file.as_deref())?;
    if let Some(warning) = runtime.block_on(repository.future_backups_warning()) {
        tracing::warn!(warning, "the repository has backups from the future");
    }
    let manifest = &backup.manifest;
    let identity = Identity {
        format: supported_format(manifest)?,
        cluster: options.cluster.clone().unwrap_or_else(|| manifest.cluster.clone()),
        node_id: options.node_id,
        shards: manifest.initial_shards,
    };
    check_cluster_name(&identity.cluster)?;
    let dir = RestoreDir::create(&options.data_dir, &identity)?;
    let needed = manifest.summary().bytes;
    let free = space::free_bytes(&options.data_dir).unwrap_or(u64::MAX);
    if free < needed {
        let [free, needed] = [free, needed].map(format_size);
        return Err(
            format!("--data-dir has {free} free, but the backup needs more than {needed}").into()
        );
    }
    tracing::info!(backup = backup.url(), size = format_size(needed), "restoring");
    let store = Store::open(&dir.database())?;
    let cluster_id = ClusterId::random();
    let result = import_rows(&runtime, &backup, &store, &dir)
        .and_then(|()| set_admin_password(&store, identity.format, password))
        .and_then(|()| add_audit_entry(&store, identity.format, &backup, password.is_some()))
        .and_then(|()| adopt(&store, manifest, options.node_id, cluster_id));
    store.stop();
    drop(store);
    result?;
    dir.commit()?;
    // The store has the ID, so the node writes this copy if it is missing.
    let _ = identity::write_file(&options.data_dir, cluster_id);
    show(&next_steps(options, &backup, &identity));
    Ok(())
}

fn supported_format(manifest: &Manifest) -> Result<Format, String> {
    let format = u8::try_from(manifest.format).ok().map(Format);
    format.filter(|format| (Format::OLDEST..=Format::NEWEST).contains(format)).ok_or_else(|| {
        format!(
            "the backup has storage format {}, which this release cannot read; restore it with \
             release {}, which wrote it",
            manifest.format, manifest.release
        )
    })
}

/// Writes each shard's rows to an SST file and ingests it. Meanwhile, `runtime` downloads and
/// decompresses the next chunks.
fn import_rows(
    runtime: &Runtime,
    backup: &Backup,
    store: &Store,
    dir: &RestoreDir,
) -> Result<(), CommandError> {
    let mut chunks = backup.chunks();
    let progress = boomerang_cli::Progress::new("restoring");
    let mut next = runtime.block_on(chunks.next_chunk())?;
    while let Some(group) = next.as_ref().map(|(group, _)| *group) {
        let mut staging = Staging::start(store, group, dir.staging())?;
        while let Some((_, bytes)) = next.take_if(|(next_group, _)| *next_group == group) {
            let rows: Vec<(&[u8], &[u8])> = Rows(&bytes).collect();
            staging.add(rows.as_slice())?;
            let Progress { done, total, bytes } = chunks.progress();
            progress.update(done, Some(total), format_size(bytes));
            next = runtime.block_on(chunks.next_chunk())?;
        }
        staging.finish()?.ingest()?;
    }
    Ok(())
}

/// Replaces the admin password, if one is given. Only an administrator can resume delivery, and a
/// generated password was lost with the old data directory.
fn set_admin_password(
    store: &Store,
    format: Format,
    password: Option<&str>,
) -> Result<(), CommandError> {
    let Some(password) = password else { return Ok(()) };
    let key = Key::client(ClientId::ADMIN);
    let Some(admin) = key.read(store)? else {
        let reason = "the backup has no 'admin' client; use 'boomerang serve --admin-password'";
        return Err(invalid_flag("--new-admin-password", reason).into());
    };
    let admin = ClientRow { password_hash: Redacted(hash_password(password)), ..admin };
    store.write_state([key.put(format, &admin)])?;
    Ok(())
}

fn add_audit_entry(
    store: &Store,
    format: Format,
    backup: &Backup,
    replaces_password: bool,
) -> Result<(), CommandError> {
    let taken = format_instant(backup.manifest.taken_ms);
    let password = if replaces_password { "; the admin password was replaced" } else { "" };
    let note = format!("a backup taken at {taken}{password}");
    let at_ms = wall_ms();
    let entry = AuditRow { at_ms, ..node_entry("cluster.restore", backup.url(), note) };
    let meta = Key::access_meta().read(store)?.unwrap_or_default();
    // Entry numbers start at 1.
    let number = meta.audit_next.max(1);
    let meta = AccessMetaRow { audit_next: number.saturating_add(1), ..meta };
    store.write_state([
        Key::audit(number).put(format, &entry),
        Key::access_meta().put(format, &meta),
    ])?;
    Ok(())
}

/// Makes this node the only member of every group, in a cluster with a new ID.
fn adopt(
    store: &Store,
    manifest: &Manifest,
    node_id: u64,
    cluster_id: ClusterId,
) -> Result<(), CommandError> {
    // The restored cluster's fencing tokens are derived from this time.
    let now_ms = wall_ms();
    let shards = manifest.initial_shards;
    let cookie_secret = random_bytes(CLUSTER_SECRET_BYTES);
    store.write_log(vec![store.pairing_write(node_id), identity::to_write(cluster_id)])?;
    adopt_groups(store, node_id, shards, |group| {
        boomerang_shard::restored_rows(group, shards, now_ms, &cookie_secret, store)
    })?;
    Ok(())
}

fn clock_repair_step(now_ms: InstantMs) -> String {
    format!(
        "
The backup is dated after this machine's time, {now}. If that time is right, the old
cluster's clock was ahead, so run this before step 4:
     boomtool cluster repair-clock
Otherwise set the time and restore again, because fencing tokens are derived from it.
",
        now = format_instant(now_ms),
    )
}

fn next_steps(options: &RestoreOptions, backup: &Backup, identity: &Identity) -> String {
    let summary = backup.manifest.summary();
    let Identity { cluster, node_id, shards, .. } = identity;
    let now_ms = wall_ms();
    let (age, clock_step) = if is_future_dated(summary.taken_ms, now_ms) {
        ("in the future".to_owned(), clock_repair_step(now_ms))
    } else {
        let age_ms = now_ms.saturating_sub(summary.taken_ms);
        (format!("{} ago", format_duration(age_ms / 1000 * 1000)), String::new())
    };
    let (key_flag, key_note) = match summary.secrets_key.as_str() {
        "" => ("", String::new()),
        key => (
            " --secrets-key-file FILE",
            format!("   FILE must contain the old cluster's key, which has fingerprint {key}.\n"),
        ),
    };
    format!(
        "\
Restored {url}
It was taken of cluster '{old_cluster}' at {taken} ({age}), and has {contents}.

1. Make sure that no node of the old cluster is running.
2. Start this node, with your usual other flags:
     boomerang serve --data-dir {dir} --cluster {cluster} --node-id {node_id}{key_flag}
{key_note}   For a cluster, add --etcd; etcd must have no keys for cluster '{cluster}'. Start this \
         node first.
   Then start the others on empty directories, each with its own --node-id and:
     --cluster {cluster} --shards {shards} --etcd URL{key_flag}
3. The backup brings back whatever was erased after {taken}. Repeat those erasures:
     boomtool namespace erase NAME --all    (or --label KEY=VALUE)
4. Delivery is paused. Count the overdue tasks, then resume it without --dry-run:
     boomtool cluster resume --overdue fire --dry-run
{clock_step}",
        url = backup.url(),
        old_cluster = summary.cluster,
        taken = format_instant(summary.taken_ms),
        contents = summary.contents,
        dir = options.data_dir.display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(taken_ms: InstantMs, format: u32) -> Manifest {
        let manifest = serde_json::json!({
            "taken_ms": taken_ms, "cluster": "prod", "origin": "", "release": "9.0.0",
            "format": format, "initial_shards": 1, "secrets_key": "", "shards": [],
            "encrypted_to": [],
        });
        serde_json::from_value(manifest).unwrap()
    }

    #[test]
    fn unsupported_format_names_the_release() {
        let oldest = u32::from(Format::OLDEST.0);
        let newest = u32::from(Format::NEWEST.0);
        assert_eq!(supported_format(&manifest(0, newest)).unwrap(), Format::NEWEST);
        for format in [oldest - 1, newest + 1, newest + 256] {
            let error = supported_format(&manifest(0, format)).unwrap_err();
            assert!(error.contains("release 9.0.0"), "{error}");
        }
    }
}
