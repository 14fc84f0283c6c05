//! Tests of how job IDs are assigned.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Rows;

use super::*;
use crate::{Import, Migration};

fn submit() -> JobRequest {
    submission(NewJob::default(), 0)
}

#[test]
fn new_id_needs_no_lookup() {
    struct NoJobReads;

    impl Rows for NoJobReads {
        fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
            let (_, key) = StateKey::parse(key.as_ref()).unwrap();
            assert!(!matches!(key, StateKey::Job(_)), "{key} should not be read");
            Ok(None)
        }
    }

    let requests = vec![Request::Job(Box::new(submit())); 2];
    let batch = Batch { now_ms: 1, requests, ..Batch::default() };
    let mut meta = ShardMetaRow::default();
    crate::apply(GroupId(1), &mut Overlay::new(&NoJobReads), &mut meta, batch).unwrap();
    assert!(meta.job_id_max.is_some());
}

#[test]
fn id_of_imported_job_is_skipped() {
    let mut source = TestShard::default();
    source.request(1, submit());
    // Without its partition's row, the target repeats the ID, as a colliding queue would.
    let id = *source.jobs().keys().next().unwrap();
    let key = Key::from(Key::job(GroupId(1), id));
    let rows = vec![(key.as_ref()[2..].to_vec().into(), source.rows.0[&key].clone().into())];
    let mut target = TestShard::default();
    for phase in Import::all(Vec::new(), rows) {
        let migration = Migration { number: 1, initial_shards: 1, phase };
        target.apply(1, Request::Migration(Box::new(migration)));
    }
    target.request(0, submit());
    assert_eq!(target.jobs().len(), 2);
}
