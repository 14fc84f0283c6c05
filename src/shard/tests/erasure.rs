//! Erases a label and a namespace while a random log keeps changing their items.

use boomerang_core::LabelHash;
use boomerang_schema::rows::erasure::{ErasingRow, Selection};
use bytes::Bytes;

use super::*;
use crate::erase::{EraseRequest, find};

/// Does the leader's part of an erasure, in small pieces.
pub(crate) struct Eraser {
    selection: Selection,
    is_configured: bool,
    cursor: Bytes,
    has_found: bool,
}

impl Eraser {
    pub fn new(namespace: NamespaceId, label: Option<(&str, &str)>) -> Self {
        let label = label.map(|(key, value)| LabelHash::new(key, value));
        let selection = Selection { namespace, label };
        Self { selection, is_configured: false, cursor: Bytes::new(), has_found: false }
    }

    /// The next request, or `None` once a pass has found nothing.
    pub fn next(&mut self, rows: &MemoryRows, rng: &mut StdRng) -> Option<Request> {
        let request = |request| Some(Request::Erase(Box::new(request)));
        if !std::mem::replace(&mut self.is_configured, true) {
            let version = Key::erasing(GROUP).read(rows).unwrap().unwrap_or_default().version + 1;
            let selections = vec![self.selection];
            return request(EraseRequest::Configure(ErasingRow { version, selections }));
        }
        let slots = (0..SLOTS).map(Slot).collect();
        loop {
            let cursor = std::mem::take(&mut self.cursor);
            let found = find(rows, GROUP, &slots, self.selection, cursor).unwrap();
            let keys = found.rows.into_iter().map(|(key, _)| key);
            let keys = Vec::from_iter(keys.take(rng.random_range(1..6)));
            match (keys.last(), found.next) {
                (Some(last), _) => {
                    self.cursor = [&last[..], &[0]].concat().into();
                    self.has_found = true;
                    return request(EraseRequest::Rows(self.selection, keys));
                }
                (None, Some(next)) => self.cursor = next,
                (None, None) if std::mem::take(&mut self.has_found) => {}
                (None, None) => return None,
            }
        }
    }
}

/// The key of each task, job, run and dead letter that a client can see, and whether it has `label`.
fn items(rows: &MemoryRows, (key, value): (&str, &str)) -> BTreeMap<Key, bool> {
    let item = |(row_key, row): (&Key, &[u8])| {
        let tags = match StateKey::parse(row_key.as_ref()).unwrap().1 {
            StateKey::Task(_) => {
                let task: TaskRow = codec::decode(row).unwrap();
                (!task.kind.is_internal()).then_some(task.tags)?
            }
            StateKey::DeadLetter(_) => codec::decode::<DeadLetterRow>(row).unwrap().tags,
            StateKey::Job(_) => Some(codec::decode::<rows::jobs::JobRow>(row).unwrap().spec.tags),
            StateKey::Run(_) => {
                Some(codec::decode::<rows::workflows::RunRow>(row).unwrap().spec.tags.clone())
            }
            _ => return None,
        };
        let has_label = tags.iter().flat_map(Tags::labels).any(|it| it.0 == key && it.1 == value);
        Some((row_key.clone(), has_label))
    };
    rows.0.iter().filter_map(|(key, row)| item((key, row))).collect()
}

/// Erases `label` and then the namespace, each during a part of `log`. Every row that the first
/// erasure leaves without its item also outlasts the second.
pub(crate) fn check_erasures(
    log: Vec<Batch>,
    namespace: NamespaceId,
    label: (&str, &str),
    rng: &mut StdRng,
) {
    let mut shard = TestShard::default();
    let part_max = log.len() / 2 + 1;
    let mut log = log.into_iter();
    for erased_label in [Some(label), None] {
        shard.apply_unvalidated(log.by_ref().take(rng.random_range(0..part_max) + 1).collect());
        let mut eraser = Eraser::new(namespace, erased_label);
        let mut requests = 0;
        while let Some(request) = eraser.next(&shard.rows, rng) {
            requests += 1;
            assert!(requests < 5_000, "the erasure should end, but is at {request:?}");
            let before = items(&shard.rows, label);
            let batch = Batch { requests: vec![request], ..Batch::default() };
            shard.apply_unvalidated(vec![batch]);
            let after = items(&shard.rows, label);
            let mut others = before.iter().filter(|(_, has_label)| !**has_label);
            let lost = others.find(|(key, _)| !after.contains_key(key));
            assert!(erased_label.is_none() || lost.is_none(), "{lost:?} has no label");
            shard.apply_unvalidated(log.by_ref().take(rng.random_range(0..3)).collect());
        }
        if erased_label.is_some() {
            // The shard keeps rejecting the label, so no later request can bring it back.
            let mut later = shard.clone();
            for batch in std::iter::once(Batch::default()).chain(log.clone()) {
                later.apply_unvalidated(vec![batch]);
                assert!(!items(&later.rows, label).values().any(|has_label| *has_label));
                assert_eq!(eraser.next(&later.rows, rng), None);
            }
        }
    }
    // Some logs also have requests for the system shard.
    let left = shard.rows.0.keys().map(|key| StateKey::parse(key.as_ref()).unwrap());
    let left = left.filter(|(group, _)| *group == GROUP).map(|(_, key)| key);
    let left = Vec::from_iter(left.filter(|key| {
        use StateKey as K;
        !matches!(key, K::Erasing(_) | K::IdempotencyExpiry(_) | K::Sender(_))
    }));
    assert!(left.is_empty(), "{left:?}");
    let ShardMetaRow { pending, dead_letters, parked, active_runs, .. } = shard.meta;
    assert_eq!([pending, dead_letters, parked, active_runs], [0; 4]);
}

#[test]
fn erasing_tasks_leaves_no_row() {
    for seed in seed::rounds(10) {
        let rng = &mut seed.rng();
        check_erasures(random_log(rng), NamespaceId::DEFAULT, ("k", "v"), rng);
    }
}

#[test]
fn erasing_tasks_keeps_the_invariants() {
    for seed in seed::rounds(2) {
        let rng = &mut seed.rng();
        let mut shard = TestShard::default();
        let mut eraser = Eraser::new(NamespaceId::DEFAULT, Some(("k", "v")));
        for (index, mut batch) in random_log(rng).into_iter().enumerate() {
            if index >= 60 {
                batch.requests.splice(0..0, eraser.next(&shard.rows, rng));
            }
            shard.apply(vec![batch]);
        }
    }
}
