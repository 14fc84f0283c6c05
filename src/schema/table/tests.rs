use boomerang_seed as seed;
use rand::RngExt;

use super::*;
use crate::codec;
use crate::format::Format;
use crate::keys::prefix_end;
use crate::overlay::MemoryRows;

const GROUP: GroupId = GroupId(3);

fn id() -> ItemId {
    ItemId::new(1, Slot(2), 3)
}

/// A tag that is scanned must not become a point lookup while the prefix extractor keeps its name.
/// A tag that is added later needs no entry here.
#[test]
fn existing_tags_keep_their_lookup_mode() {
    let scanned = [2, 7, 11, 12, 13, 15, 18, 25, 40, 41, 42, 47, 62, 63, 70, 85, 91, 96, 100];
    assert_eq!(PREFIX_EXTRACTOR_NAME, "read-alone-2", "list the scanned tags of the new name");
    for tag in scanned.into_iter().chain([105, 106, 112]) {
        let is_point_lookup = StateKey::flags(&[0, 1, tag]).is_point_lookup();
        assert!(!is_point_lookup, "making tag {tag} POINT requires a new extractor name");
    }
}

#[test]
fn due_index_keys_sort_by_due_time_then_id() {
    let seed = seed::one();
    let mut rng = seed.rng();
    let mut pairs: Vec<(u64, ItemId)> = (0..2_000)
        .map(|_| {
            let due = rng.random::<u64>() >> rng.random_range(0..64);
            (due, ItemId::new(rng.random::<u64>() >> 16, Slot(3), rng.random()))
        })
        .collect();
    let mut keys: Vec<Key> =
        pairs.iter().map(|(due, id)| Key::due_index(GROUP, *due, *id).into()).collect();
    pairs.sort();
    keys.sort();
    for ((due_ms, id), key) in pairs.into_iter().zip(keys) {
        let expected = StateKey::DueIndex(DueIndex { due_ms, id });
        assert_eq!(StateKey::parse(key.as_ref()), Some((GROUP, expected)));
        let range = DueIndex::range(GROUP).at_least(due_ms);
        assert!(range.from <= key && key < range.until);
        assert!(DueIndex::range(GROUP).below(due_ms).until <= key);
    }
}

#[test]
fn group_range_contains_only_own_keys() {
    let (from, until) = Key::group_range(GROUP);
    for key in [&*Key::task(GROUP, id()), &Key::shard_meta(GROUP), &Key::log_lost(GROUP)] {
        assert!(from <= *key && *key < until);
    }
    assert!(*Key::task(GroupId(4), id()) >= until);
    assert!(*Key::client("x") < from);
    assert!(*Key::node_opened() > Key::group_range(GroupId(4096)).1);
}

#[test]
fn log_keys_round_trip() {
    let parse = |key: &Key| LogKey::parse(key.as_ref()).unwrap();
    assert_eq!(parse(&Key::log_vote(GROUP)), (GROUP, LogKey::LogVote(LogVote {})));
    let index = u64::MAX;
    assert_eq!(parse(&Key::log_entry(GROUP, index)), (GROUP, LogKey::LogEntry(LogEntry { index })));
    assert!(*Key::log_entry(GROUP, index) < Key::log_end(GROUP));
    assert_eq!(parse(&Key::log_lease()), (NODE, LogKey::LogLease(LogLease {})));
}

#[test]
fn unknown_keys_do_not_parse() {
    for bytes in [&b""[..], b"\0", b"\0\x01\x01short", b"\0\x01\x63", b"\0\x01\x08\x63"] {
        assert_eq!(StateKey::parse(bytes), None, "{bytes:?}");
        assert_eq!(LogKey::parse(bytes), None, "{bytes:?}");
    }
}

#[test]
fn parked_keys_are_grouped_by_destination() {
    let [short, long] = ["crm", "crm-2"]
        .map(|name| DestinationId { namespace: NamespaceId(7), name: name.parse().unwrap() });
    let key = Key::parked(GROUP, &short, InstantMs::MAX, id());
    let end = Parked::range(GROUP).destination(&short).until;
    assert!(*key < end && end < *Key::parked(GROUP, &long, 0, id()));
    let expected = Parked { destination: short, due_ms: InstantMs::MAX, id: id() };
    assert_eq!(StateKey::parse(key.as_ref()), Some((GROUP, StateKey::Parked(expected))));
}

#[test]
fn key_has_name_fields_and_slot() {
    let parse = |key: &Key| StateKey::parse(key.as_ref()).unwrap().1;
    let key = parse(&Key::due_index(GROUP, 5, id()));
    assert_eq!(key.to_string(), format!("due_index due_ms=5 id={}", id()));
    assert_eq!(key.slot(), Some(Slot(2)));
    assert_eq!(parse(&Key::feed(GROUP, NamespaceId(7))).slot(), None);
}

#[test]
fn scans_return_consecutive_pages() {
    let row =
        |at_ms| (Key::run_expiry(GROUP, at_ms, id()).into(), codec::encode(Format::NEWEST, &()));
    let mut rows = MemoryRows((0..9).map(row).collect());
    let times = |page: Vec<(RunExpiry, ())>| Vec::from_iter(page.iter().map(|(key, ())| key.at_ms));
    let mut range = RunExpiry::range(GROUP).at_least(1).below(8);
    assert_eq!(times(range.scan(&rows, 2).unwrap()), [1, 2]);
    assert_eq!(times(range.scan_back(&rows, 2).unwrap()), [7, 6]);
    assert_eq!(times(range.clone().scan_back(&rows, 4).unwrap()), [5, 4, 3]);
    assert_eq!(times(range.scan(&rows, 4).unwrap()), [3, 4, 5]);
    assert!(range.is_empty() && range.scan(&rows, 4).unwrap().is_empty());

    rows.0.insert(RunExpiry::range(GROUP).from, Vec::new());
    let error = RunExpiry::range(GROUP).all_rows(&rows).unwrap_err();
    assert_eq!(error.to_string(), "run_expiry is corrupt: a key is malformed");
}

#[test]
fn opaque_and_redacted_values_are_not_printed() {
    let print = |key: &Key, value: Vec<u8>| {
        let (_, key) = StateKey::parse(key.as_ref()).unwrap();
        format!("{:?}", key.decode(&value).unwrap())
    };
    let input = codec::encode(Format::NEWEST, &JobInputRow("secret".into()));
    assert_eq!(print(&Key::job_input(GROUP, id()), input), "None");
    let meta = AccessMetaRow { secret: Redacted(vec![77]), ..Default::default() };
    let text = print(&Key::access_meta(), codec::encode(Format::NEWEST, &meta));
    assert!(text.contains("secret: ***") && !text.contains("77"), "{text}");
}

#[test]
fn prefix_end_is_the_exclusive_upper_bound() {
    assert_eq!(prefix_end(b"ab").unwrap(), b"ac");
    assert_eq!(prefix_end(&[1, 255, 255]).unwrap(), [2]);
    assert_eq!(prefix_end(&[255]), None);
    assert_eq!(prefix_end(&[]), None);
}
