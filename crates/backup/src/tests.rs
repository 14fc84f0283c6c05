//! Creates, verifies and prunes backups of a fake node in a temporary directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use age::x25519::Identity;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_wire::proto::backup_request::Step;
use boomerang_wire::proto::{
    BackupPage, BackupRequest, BackupResponse, BackupShard, BackupSnapshot,
};
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use tempfile::TempDir;

use crate::create::{CHUNK_BYTES, encode_chunk};
use crate::manifest::{MANIFEST_FILE, backup_id, chunk_name, parse_backup_id};
use crate::{
    Backup, BackupError, Kind, Manifest, PublicKeys, Repository, Rows, Source, SourceError, State,
};

const NOW_MS: u64 = 1_896_076_800_000;
const HOUR_MS: u64 = 3_600_000;
/// The number of rows in each Raft group: enough for one chunk, for several chunks, and none.
const ROWS: [u32; 3] = [5, 500, 0];
const PAGE_ROWS: u32 = 20;
/// By this read, several chunks are already stored.
const TROUBLE_READ: u32 = 20;
/// The second chunk of group 1.
const CHUNK: &str = "0001-000001.lz4";

/// Encodes one row per number: the number as its key and 40 bytes as its value, each with a length.
fn frame(numbers: impl IntoIterator<Item = u32>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in numbers {
        for field in [number.to_be_bytes().as_slice(), [7; 40].as_slice()] {
            bytes.extend((field.len() as u32).to_be_bytes());
            bytes.extend(field);
        }
    }
    bytes
}

/// What a [`FakeNode`] does at read number [`TROUBLE_READ`].
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    Never,
    Transient,
    Permanent,
    Hang,
}

struct FakeNode {
    cluster: &'static str,
    origin: &'static str,
    taken_ms: u64,
    trouble: Trouble,
    reads: Mutex<u32>,
    /// `stored_at` of the `End` request.
    ended: Mutex<Option<String>>,
}

impl FakeNode {
    fn new(cluster: &'static str, taken_ms: u64, trouble: Trouble) -> Self {
        let reads = Mutex::new(0);
        let ended = Mutex::new(None);
        Self { cluster, origin: "first", taken_ms, trouble, reads, ended }
    }
}

impl Source for FakeNode {
    fn step(&self, request: BackupRequest) -> BoxFuture<'_, Result<BackupResponse, SourceError>> {
        let mut response = BackupResponse::default();
        match request.step.unwrap() {
            Step::Begin(_) => {
                let shard = |group| BackupShard { group, tasks: 10, ..Default::default() };
                response.snapshot = Some(BackupSnapshot {
                    taken_ms: self.taken_ms,
                    cluster: self.cluster.into(),
                    origin: self.origin.into(),
                    initial_shards: 1,
                    shards: (0..3).map(shard).collect(),
                    ..Default::default()
                });
            }
            Step::Read(read) => {
                let mut reads = self.reads.lock();
                *reads += 1;
                if *reads == TROUBLE_READ && self.trouble == Trouble::Hang {
                    return pending().boxed();
                }
                if *reads == TROUBLE_READ && self.trouble != Trouble::Never {
                    let is_transient = self.trouble == Trouble::Transient;
                    let failure = SourceError { error: "unreachable".into(), is_transient };
                    return futures::future::err(failure).boxed();
                }
                let from = read.after.first_chunk::<4>().map_or(0, |n| u32::from_be_bytes(*n));
                let total = ROWS[read.group as usize];
                let until = total.min(from + PAGE_ROWS);
                let next = if until < total { until.to_be_bytes().to_vec() } else { Vec::new() };
                response.page = Some(BackupPage {
                    rows: frame(from..until).into(),
                    next: next.into(),
                    ..Default::default()
                });
            }
            Step::End(end) => *self.ended.lock() = Some(end.stored_at),
        }
        futures::future::ok(response).boxed()
    }
}

struct Fixture {
    repository: Repository,
    encrypt_to: PublicKeys,
    dir: PathBuf,
    _temp: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("my backups").join("prod");
        Self {
            repository: Repository::open(dir.to_str().unwrap()).unwrap(),
            encrypt_to: PublicKeys::default(),
            dir,
            _temp: temp,
        }
    }

    async fn create(&self, node: &FakeNode, kind: Kind) -> Result<Backup, BackupError> {
        self.repository.create(node, kind, &self.encrypt_to, &|_| {}, pending().boxed()).await
    }

    async fn backup(&self, taken_ms: u64) -> Backup {
        self.create(&FakeNode::new("prod", taken_ms, Trouble::Never), Kind::Manual).await.unwrap()
    }

    fn path(&self, backup: &Backup) -> PathBuf {
        self.dir.join(backup.location.name())
    }

    async fn verify(&self) -> Result<(), BackupError> {
        self.repository.find().await?.verify(&|_| {}).await
    }

    async fn states(&self) -> Vec<State> {
        self.repository.list().await.unwrap().into_iter().map(|entry| entry.state).collect()
    }
}

fn edit(path: &Path, change: fn(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[tokio::test(start_paused = true)]
async fn backup_round_trips_despite_transient_failure() {
    let fixture = Fixture::new();
    let node = FakeNode::new("prod", NOW_MS, Trouble::Transient);
    let created = fixture.create(&node, Kind::Manual).await.unwrap();
    assert_eq!(node.ended.lock().as_deref(), Some(created.url()));
    let backup = Repository::open(created.url()).unwrap().find().await.unwrap();
    assert_eq!(backup.manifest, created.manifest);
    let mut chunks = backup.chunks();
    let mut found = vec![Vec::new(); 3];
    while let Some((group, bytes)) = chunks.next_chunk().await.unwrap() {
        assert!(bytes.len() <= CHUNK_BYTES, "{} bytes", bytes.len());
        found[usize::from(group.0)].extend(bytes);
    }
    assert_eq!(found, ROWS.map(|rows| frame(0..rows)));
    assert_eq!(Rows(&found[0]).last(), Some(([0_u8, 0, 0, 4].as_slice(), [7_u8; 40].as_slice())));
    let summary = backup.manifest.summary();
    assert_eq!(
        (summary.contents.tasks, summary.rows, summary.bytes),
        (30, 505, chunks.progress().bytes)
    );
    assert_eq!(fixture.states().await, [State::Complete(summary)]);
}

#[tokio::test]
#[expect(deprecated, reason = "see `encryption`")]
async fn encrypted_backup_is_read_with_any_of_its_keys_and_no_other() {
    let mut fixture = Fixture::new();
    let keys = [(); 3].map(|()| Identity::generate());
    let public_keys = keys.each_ref().map(|key| key.to_public().to_string());
    fixture.encrypt_to = PublicKeys::parse(&public_keys[..2]).unwrap();
    let mut backup = fixture.backup(NOW_MS).await;
    let key_file = fixture.dir.join("key");
    for (key, fits) in keys.iter().zip([true, true, false]) {
        fs::write(&key_file, format!("# comment\n{}\n", key.to_string().expose_secret())).unwrap();
        assert_eq!(backup.unlock(Some(&key_file)).is_ok(), fits);
        backup.verify(&|_| {}).await.unwrap();
        match backup.chunks().next_chunk().await {
            Ok(chunk) => assert!(fits && chunk.unwrap().1 == frame(0..ROWS[0])),
            Err(error) => assert!(!fits && error.to_string().contains(&public_keys[1]), "{error}"),
        }
    }
    edit(&fixture.path(&backup).join(format!("{CHUNK}.age")), |bytes| bytes[300] ^= 1);
    let error = fixture.verify().await.unwrap_err().to_string();
    assert!(error.contains("checksum does not match"), "damage shows without a key: {error}");

    let newer = fixture.backup(NOW_MS + 1).await;
    fixture.repository.prune(&newer, 1).await.unwrap();
    assert!(!fixture.path(&backup).exists(), "retention should delete encrypted chunks");
    let private_key = keys[0].to_string();
    let error = PublicKeys::parse(&[private_key.expose_secret()]).unwrap_err().to_string();
    assert!(!error.contains("AGE-SECRET"), "{error}");
}

#[tokio::test]
async fn only_the_owner_can_read_a_backup() {
    let fixture = Fixture::new();
    let dir = fixture.path(&fixture.backup(NOW_MS).await);
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&fixture.dir), mode(&dir)), (0o700, 0o700));
    assert_eq!((mode(&dir.join(CHUNK)), mode(&dir.join(MANIFEST_FILE))), (0o600, 0o600));
}

#[tokio::test(start_paused = true)]
async fn failed_or_cancelled_backup_is_deleted_and_releases_the_snapshot() {
    let fixture = Fixture::new();
    for (trouble, cancel_after_s, expected) in [
        (Trouble::Permanent, 100_000, "cannot read the snapshot: unreachable"),
        (Trouble::Hang, 60, "the backup was interrupted"),
        (Trouble::Hang, 100_000, "the backup did not finish within 12 hours"),
    ] {
        let node = FakeNode::new("prod", NOW_MS, trouble);
        let cancel = tokio::time::sleep(std::time::Duration::from_secs(cancel_after_s)).boxed();
        let result = fixture
            .repository
            .create(&node, Kind::Manual, &fixture.encrypt_to, &|_| {}, cancel)
            .await;
        assert_eq!(result.err().expect(expected).to_string(), expected);
        assert_eq!((*node.reads.lock(), fs::read_dir(&fixture.dir).unwrap().count()), (20, 0));
        assert_eq!(node.ended.lock().as_deref(), Some(""), "{expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn killed_backup_is_incomplete_and_skipped() {
    let fixture = Fixture::new();
    let older = fixture.backup(NOW_MS).await;
    let node = FakeNode::new("prod", NOW_MS + 1, Trouble::Hang);
    let killed = tokio::time::timeout(
        std::time::Duration::from_secs(60),
        fixture.create(&node, Kind::Manual),
    );
    assert!(killed.await.is_err());
    let entries = fixture.repository.list().await.unwrap();
    assert_eq!(entries[1].state, State::Incomplete);
    assert!(fixture.dir.join(&entries[1].id).join(CHUNK).exists());
    assert_eq!(fixture.repository.find().await.unwrap().url(), older.url());
    let named = Repository::open(&entries[1].url).unwrap().find().await;
    assert!(matches!(named, Err(BackupError::Incomplete(_))));
}

#[tokio::test]
async fn corruption_of_the_newest_backup_is_reported() {
    type Damage = fn(&Path);
    let cases: [(&str, Damage, &str); 9] = [
        (CHUNK, |path| fs::remove_file(path).unwrap(), "it is missing"),
        (CHUNK, |path| edit(path, |bytes| bytes[9] ^= 1), "checksum does not match"),
        (CHUNK, |path| edit(path, |bytes| bytes.truncate(9)), "it is truncated"),
        (CHUNK, |path| edit(path, |bytes| bytes.push(0)), "it is larger than"),
        (
            CHUNK,
            |path| {
                fs::remove_file(path).unwrap();
                std::os::unix::fs::symlink("/dev/zero", path).unwrap();
            },
            "not a regular file",
        ),
        (MANIFEST_FILE, |path| edit(path, |bytes| bytes.truncate(200)), "EOF while parsing"),
        (
            MANIFEST_FILE,
            |path| {
                let text = fs::read_to_string(path).unwrap();
                fs::write(path, text.replace("prod", "test")).unwrap();
            },
            "checksum does not match",
        ),
        (MANIFEST_FILE, |path| fs::write(path, r#"{"version": 2}"#).unwrap(), "newer release"),
        (
            MANIFEST_FILE,
            |path| fs::File::create(path).unwrap().set_len(1 << 30).unwrap(),
            "it is larger than",
        ),
    ];
    let fixture = Fixture::new();
    fixture.backup(NOW_MS).await;
    fixture.verify().await.unwrap();
    for (file, damage, expected) in cases {
        let dir = fixture.path(&fixture.backup(NOW_MS + 1).await);
        damage(&dir.join(file));
        let error = fixture.verify().await.expect_err(expected).to_string();
        assert!(error.contains(expected), "{file}: {error}");
        let is_unreadable = matches!(fixture.states().await[1], State::Unreadable(_));
        assert_eq!(is_unreadable, file == MANIFEST_FILE, "{file}: {error}");
        fs::remove_dir_all(dir).unwrap();
    }
}

#[tokio::test]
async fn hostile_manifest_with_valid_checksum_is_rejected() {
    type Change = fn(&mut Manifest);
    let cases: [(Change, &str); 11] = [
        (|m| m.cluster = "x; rm -rf /".into(), "a name is invalid"),
        (|m| m.secrets_key = "\u{1b}[2J".into(), "a name is invalid"),
        (|m| m.taken_ms = u64::MAX, "its time is out of range"),
        (|m| m.initial_shards = 0, "initial shard count"),
        (|m| m.initial_shards = 3, "a shard is missing"),
        (|m| m.shards[2].group = GroupId(1), "a shard is missing"),
        (|m| m.shards[2].group = GroupId(u16::MAX), "a shard is missing"),
        (|m| m.shards[1].chunks[0].raw_bytes = usize::MAX, "a chunk is too large"),
        (|m| m.shards[1].chunks[0].stored_bytes = usize::MAX, "a chunk is too large"),
        (|m| m.shards[1].chunks[0].raw_bytes -= 1, "does not decompress"),
        (|m| m.shards[1].chunks[0].rows = u64::MAX, "rows instead of"),
    ];
    let fixture = Fixture::new();
    let backup = fixture.backup(NOW_MS).await;
    for (change, expected) in cases {
        let mut manifest = backup.manifest.clone();
        change(&mut manifest);
        fs::write(fixture.path(&backup).join(MANIFEST_FILE), manifest.encode()).unwrap();
        let error = fixture.verify().await.expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(fixture.states().await.len(), 1, "listing should survive: {expected}");
    }
}

#[tokio::test]
async fn chunk_may_hold_a_row_of_the_largest_frame_size() {
    let fixture = Fixture::new();
    let mut manifest = fixture.backup(NOW_MS).await.manifest;
    manifest.shards[1].chunks[0].raw_bytes = (64 << 20) + 1_024;
    assert_eq!(manifest.validate(), Ok(()));
}

#[tokio::test]
async fn malformed_rows_with_valid_checksum_are_rejected() {
    let fixture = Fixture::new();
    let backup = fixture.backup(NOW_MS).await;
    for (raw, expected) in [
        (frame([100, 100]), "out of order"),
        // The previous chunk ends with a higher key.
        (frame([1, 2]), "out of order"),
        (frame([100, 101])[..60].to_vec(), "truncated"),
        (vec![0xff; 8], "truncated"),
    ] {
        let mut manifest = backup.manifest.clone();
        let (chunk, stored) = encode_chunk(&raw, 2, &fixture.encrypt_to);
        manifest.shards[1].chunks[1] = chunk;
        fs::write(fixture.path(&backup).join(chunk_name(GroupId(1), 1)), stored).unwrap();
        fs::write(fixture.path(&backup).join(MANIFEST_FILE), manifest.encode()).unwrap();
        let error = fixture.verify().await.expect_err(expected).to_string();
        assert!(error.contains(CHUNK) && error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn retention_deletes_only_old_backups_of_the_same_cluster() {
    let fixture = Fixture::new();
    let hours_ago = |hours: u64| NOW_MS - hours * HOUR_MS;
    let mut kept = Vec::new();
    for (cluster, origin, kind) in [
        ("staging", "first", Kind::Manual),
        ("prod", "predecessor", Kind::Manual),
        ("prod", "first", Kind::Scheduled),
    ] {
        let node = FakeNode { origin, ..FakeNode::new(cluster, hours_ago(90), Trouble::Never) };
        kept.push(fixture.path(&fixture.create(&node, kind).await.unwrap()));
    }
    let mut dirs = Vec::new();
    for hours in [80, 70, 60, 50, 2, 1] {
        dirs.push(fixture.path(&fixture.backup(hours_ago(hours)).await));
    }
    // Without a manifest, a backup is incomplete: `stale` was abandoned, and `running` is recent.
    let [unreadable, annotated, expired, stale, previous, running] =
        <[PathBuf; 6]>::try_from(dirs).unwrap();
    fs::write(unreadable.join(MANIFEST_FILE), "{").unwrap();
    fs::write(annotated.join("notes.txt"), "mine").unwrap();
    fs::remove_file(stale.join(MANIFEST_FILE)).unwrap();
    fs::remove_file(running.join(MANIFEST_FILE)).unwrap();
    let foreign = fixture.dir.join("2020-photos");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join(CHUNK), "mine").unwrap();
    std::os::unix::fs::symlink(&foreign, fixture.dir.join(backup_id(hours_ago(99), 1))).unwrap();
    // A thousand years ahead.
    let future = fixture.path(&fixture.backup(NOW_MS + 8_760_000 * HOUR_MS).await);
    let concurrent = fixture.path(&fixture.backup(NOW_MS + 1).await);
    let newest = fixture.backup(NOW_MS).await;

    assert_eq!(fixture.repository.prune(&newest, 2).await.unwrap().len(), 4);
    assert!(!expired.exists() && !stale.exists() && !future.exists());
    assert_eq!(fs::read_dir(&annotated).unwrap().count(), 1, "only the notes should remain");
    kept.extend([unreadable, previous, running, foreign, concurrent, fixture.path(&newest)]);
    for dir in kept {
        assert!(dir.join(CHUNK).exists(), "{} should be kept", dir.display());
    }
}

#[tokio::test]
async fn repository_with_backups_of_several_clusters_is_ambiguous() {
    for (cluster, origin) in [("staging", "first"), ("prod", "successor")] {
        let fixture = Fixture::new();
        let oldest = fixture.backup(NOW_MS).await;
        let node = FakeNode::new("prod", NOW_MS + 1, Trouble::Never);
        let scheduled = fixture.create(&node, Kind::Scheduled).await.unwrap();
        assert_eq!(fixture.repository.find_unambiguous().await.unwrap().url(), scheduled.url());

        let node = FakeNode { origin, ..FakeNode::new(cluster, NOW_MS + 2, Trouble::Never) };
        let newest = fixture.create(&node, Kind::Manual).await.unwrap();
        let error = fixture.repository.find_unambiguous().await.err().expect(origin).to_string();
        let is_listed = [&oldest, &scheduled, &newest].map(|backup| error.contains(backup.url()));
        assert_eq!(is_listed, [false, true, true], "{error}");
        assert!(error.contains("'prod' at 2030-01-31T08:00:00.001Z, 30 tasks"), "{error}");
        let named = Repository::open(scheduled.url()).unwrap();
        assert_eq!(named.find_unambiguous().await.unwrap().url(), scheduled.url());
    }
}

#[tokio::test]
async fn future_backup_is_found_only_if_there_is_no_other() {
    let fixture = Fixture::new();
    let future = fixture.backup(NOW_MS + 8_760_000 * HOUR_MS).await;
    assert_eq!(fixture.repository.find().await.unwrap().url(), future.url());
    let past = fixture.backup(1_700_000_000_000).await;
    assert_eq!(fixture.repository.find_unambiguous().await.unwrap().url(), past.url());
    let warning = fixture.repository.future_backups_warning().await.unwrap();
    assert!(warning.contains(future.url()), "{warning}");
}

#[tokio::test]
async fn renamed_backup_is_found() {
    let fixture = Fixture::new();
    let renamed = fixture.dir.join("before-upgrade");
    fs::rename(fixture.path(&fixture.backup(NOW_MS).await), &renamed).unwrap();
    assert!(matches!(fixture.verify().await, Err(BackupError::NoBackup(_))));
    let backup = Repository::open(renamed.to_str().unwrap()).unwrap().find().await.unwrap();
    backup.verify(&|_| {}).await.unwrap();
}

#[test]
fn invalid_urls_are_rejected_without_being_repeated() {
    for url in ["", "s3:bucket", "gs://b", "file://relative/x", "s3://key:hunter2@b", "s3://b?x"] {
        let error = Repository::open(url).expect_err(url).to_string();
        assert!(error.starts_with("must ") && !error.contains("hunter2"), "{url}: {error}");
    }
    assert_eq!(Repository::open("/var/my backups/").unwrap().url(), "file:///var/my%20backups");
}

#[test]
fn only_exact_backup_ids_parse() {
    assert_eq!(backup_id(NOW_MS + 5, 0xab), "20300131T080000.005Z-000000ab");
    assert_eq!(parse_backup_id("20300131T080000.005Z-000000ab"), Some(NOW_MS + 5));
    for id in ["", "..", "20300131T080000Z-000000ab", "20300131T080000.005Z-ab", "203é0131-0"] {
        assert_eq!(parse_backup_id(id), None, "{id}");
    }
}
