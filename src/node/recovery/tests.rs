//! Tests of opening a damaged data directory, for each kind of damage and each placement.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use boomerang_cluster::etcd::access::AccessSettings;
use boomerang_core::GroupId;
use boomerang_raft::restore::adopt_groups;
use boomerang_schema::format::Format;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::VoteRow;
use tempfile::TempDir;

use super::*;

const GROUP: GroupId = GroupId(1);

fn open(
    path: &Path,
    placement: &Placement,
    accept_data_loss: bool,
) -> Result<OpenedStore, NodeError> {
    let opener = StoreOpener {
        path: path.to_owned(),
        node_id: 1,
        limits: StoreLimits::default(),
        placement: placement.clone(),
        accept_data_loss,
    };
    opener.open(Formats::default())
}

fn etcd() -> Placement {
    Placement::Etcd {
        endpoints: Vec::new(),
        access: AccessSettings::default(),
        replicas: 3,
        bootstrap_expect: 3,
        node_grace: Duration::ZERO,
    }
}

fn peers() -> Placement {
    Placement::Static { peers: [(1, "a:1".into()), (2, "b:1".into())].into(), replicas: 2 }
}

/// Has the only voter of [`GROUP`] vote in a term, apply up to an entry, and purge its log.
fn advance(dir: &Path, term: u64, index: u64) {
    let store = open(dir, &Placement::SingleNode, false).unwrap().store;
    let applied = Applied { term, index };
    let vote = VoteRow { term, voted_for: 1, committed: true };
    let applied_rows =
        [GroupId::SYSTEM, GROUP].map(|id| Key::applied(id).put(Format::OLDEST, &applied));
    store.write_state(applied_rows).unwrap();
    adopt_groups(&store, 1, 1, |_| Ok(Vec::new())).unwrap();
    for _ in 0..10 {
        store.write_log(vec![LogWrite::put(Key::log_vote(GROUP), Format::OLDEST, &vote)]).unwrap();
        store.sync_log().unwrap();
    }
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = [dir.to_owned(), dir.join("db")].into_iter().flat_map(fs::read_dir).flatten();
    let paths = paths.map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    paths.map(|path| (path.strip_prefix(dir).unwrap().into(), fs::read(path).unwrap())).collect()
}

fn is_log(path: &Path) -> bool {
    path.to_str().unwrap().contains("raft-") || path.ends_with("synced")
}

fn is_state(path: &Path) -> bool {
    path.starts_with("db") && !is_log(path)
}

/// A data directory, and its files as they were at two earlier times.
struct Fixture {
    dir: TempDir,
    earlier_term: BTreeMap<PathBuf, Vec<u8>>,
    same_term: BTreeMap<PathBuf, Vec<u8>>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        identity::write_file(dir.path(), ClusterId(7)).unwrap();
        // An empty store beside that file counts as lost.
        drop(open(dir.path(), &etcd(), false).unwrap());
        advance(dir.path(), 1, 10);
        let earlier_term = files(dir.path());
        advance(dir.path(), 2, 20);
        let same_term = files(dir.path());
        advance(dir.path(), 2, 30);
        Self { dir, earlier_term, same_term }
    }

    /// Replaces the files that match `is_part` with the matching files of `source`.
    fn replace(&self, is_part: fn(&Path) -> bool, source: &BTreeMap<PathBuf, Vec<u8>>) {
        for path in files(self.dir.path()).keys().filter(|path| is_part(path)) {
            fs::remove_file(self.dir.path().join(path)).unwrap();
        }
        for (path, bytes) in source.iter().filter(|(path, _)| is_part(path)) {
            fs::write(self.dir.path().join(path), bytes).unwrap();
        }
    }

    fn last_file(&self, prefix: &str) -> PathBuf {
        let mut names = files(self.dir.path()).into_keys();
        self.dir
            .path()
            .join(names.rfind(|path| path.to_str().unwrap().starts_with(prefix)).unwrap())
    }

    fn edit(&self, prefix: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let path = self.last_file(prefix);
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    fn remove(&self, prefix: &str) {
        fs::remove_file(self.last_file(prefix)).unwrap();
    }

    fn write_log(&self, write: impl FnOnce(&Store) -> LogWrite) {
        let store = Store::open(&self.dir.path().join("db")).unwrap();
        store.write_log(vec![write(&store)]).and_then(|()| store.sync_log()).unwrap();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The files do not belong together, or not to this node.
    Mixed,
    /// The Raft log is unreadable or older than the state.
    LostWrites,
    /// The state is unreadable or older than the log's purged entries.
    LostState,
}

/// The kind of defect, a part of its description, and how to cause it.
type Case = (Kind, &'static str, fn(&Fixture));

const CASES: [Case; 14] = [
    (Kind::Mixed, "RocksDB database", |it| it.replace(is_state, &Fixture::new().same_term)),
    (Kind::Mixed, "to node 2", |it| it.write_log(|store| store.pairing_write(2))),
    (Kind::Mixed, "another cluster", |it| it.write_log(|_| identity::to_write(ClusterId(8)))),
    (Kind::Mixed, "before 0.1.0", |it| it.write_log(|_| LogWrite::delete(Key::log_pairing()))),
    (Kind::LostWrites, "ends in term 1", |it| it.replace(is_log, &it.earlier_term)),
    (Kind::LostWrites, "ends at entry 20", |it| it.replace(is_log, &it.same_term)),
    (Kind::LostWrites, "has no replica", |it| it.replace(is_log, &BTreeMap::new())),
    (Kind::LostWrites, "cannot be read", |it| it.remove("db/raft-log")),
    (Kind::LostWrites, "cannot be read", |it| {
        it.remove("synced");
        it.edit("db/raft-log", |bytes| bytes[30] ^= 1);
    }),
    (Kind::LostState, "has purged 30", |it| it.replace(is_state, &it.same_term)),
    (Kind::LostState, "CURRENT is missing", |it| it.remove("db/CURRENT")),
    (Kind::LostState, "the database", |it| it.edit("db/CURRENT", |bytes| bytes[9] ^= 1)),
    (Kind::LostState, "the database", |it| it.edit("db/MANIFEST", |bytes| bytes.truncate(100))),
    (Kind::LostState, "the database", |it| {
        it.edit("db/MANIFEST", |bytes| bytes.truncate(bytes.len() - 100));
    }),
];

#[test]
fn refused_start_changes_no_file() {
    for (kind, reason, damage) in CASES {
        let fixture = Fixture::new();
        let dir = fixture.dir.path();
        damage(&fixture);
        let before = files(dir);
        // The placements and values of `--accept-data-loss` with which the node must not start.
        let mut refusing = vec![(Placement::SingleNode, false), (peers(), false)];
        refusing.extend((kind != Kind::LostWrites).then_some((Placement::SingleNode, true)));
        refusing.extend((kind == Kind::Mixed).then_some((etcd(), false)));
        for (placement, accepts) in refusing {
            let error = open(dir, &placement, accepts).err().expect(reason).to_string();
            assert!(error.contains(reason), "expected {reason:?} in: {error}");
            let offers_flag = kind == Kind::LostWrites && placement == Placement::SingleNode;
            assert_eq!(error.contains("--accept-data-loss"), offers_flag, "{error}");
            assert!(files(dir) == before, "the files were changed after: {error}");
        }
    }
}

#[test]
fn damaged_store_is_moved_aside_with_its_evidence() {
    for (kind, reason, damage) in CASES.into_iter().filter(|(kind, ..)| *kind != Kind::Mixed) {
        let fixture = Fixture::new();
        let dir = fixture.dir.path();
        damage(&fixture);
        for is_first in [true, false] {
            let OpenedStore { store, damaged } = open(dir, &etcd(), false).unwrap();
            assert_eq!(damaged, is_first, "{reason}");
            assert_eq!(Key::applied(GROUP).read(&store).unwrap(), None, "{reason}");
        }
        fs::remove_dir_all(dir.join("db")).unwrap();
        fs::rename(dir.join("corrupt-db-1"), dir.join("db")).unwrap();
        let error = open(dir, &peers(), false).err().expect(reason).to_string();
        assert!(error.contains(reason), "expected {reason:?} in: {error}");
        if kind == Kind::LostWrites {
            drop(open(dir, &etcd(), true).unwrap());
            let OpenedStore { store, damaged } = open(dir, &etcd(), false).unwrap();
            assert!(
                !damaged && store.get_log(&Key::log_lost(GROUP)).unwrap().is_some(),
                "{reason}"
            );
        }
    }
}

#[test]
fn accepted_loss_keeps_the_state() {
    for (_, reason, damage) in CASES.into_iter().filter(|(kind, ..)| *kind == Kind::LostWrites) {
        let fixture = Fixture::new();
        damage(&fixture);
        for accepts in [true, false] {
            let opened = open(fixture.dir.path(), &Placement::SingleNode, accepts).unwrap();
            assert_eq!(opened.damaged, accepts, "{reason}");
            let applied = Key::applied(GROUP).read(&opened.store).unwrap();
            assert_eq!(applied, Some(Applied { term: 2, index: 30 }), "{reason}");
            assert!(!consistency::has_lost(&opened.store).unwrap());
        }
    }
}

#[test]
fn deleted_store_is_replaced_only_with_etcd() {
    let fixture = Fixture::new();
    let dir = fixture.dir.path();
    fs::remove_dir_all(dir.join("db")).unwrap();
    assert!(
        open(dir, &Placement::SingleNode, false).is_err() && open(dir, &peers(), false).is_err()
    );
    assert!(!dir.join("db").exists());
    open(dir, &etcd(), false).unwrap();
}

#[test]
fn corruption_found_at_runtime_resets_store_only_with_etcd() {
    for (placement, resets) in [(Placement::SingleNode, false), (etcd(), true)] {
        let dir = Fixture::new().dir;
        fs::write(dir.path().join("db/corruption-detected"), "block checksum mismatch").unwrap();
        assert_eq!(open(dir.path(), &placement, false).unwrap().damaged, resets);
        assert_eq!(dir.path().join("corrupt-db-1").exists(), resets);
        assert!(
            !dir.path().join("corrupt-db-1/corruption-detected").exists(),
            "the old store should have no corruption record, so that it can be restored"
        );
    }
}
