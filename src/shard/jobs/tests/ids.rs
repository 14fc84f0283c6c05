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

#[test]
fn copy_of_a_dead_letter_skips_an_id_that_is_in_use() {
    let tasks_after_expiry = |existing: &[(Key, Vec<u8>)]| {
        let dead_letter = Some("http://dead/".to_owned());
        let spec = JobSpec { expires_after_ms: 10, dead_letter, ..JobSpec::default() };
        let mut shard = TestShard::default();
        shard.request(1, submission(NewJob { spec, ..NewJob::default() }, 0));
        let id = *shard.jobs().keys().next().unwrap();
        shard.rows.0.extend(existing.iter().cloned());
        let requests = vec![Request::Job(Box::new(JobRequest::Deadline(id)))];
        let batch = Batch { now_ms: 1_000_000, requests, ..Batch::default() };
        let mut overlay = Overlay::new(&shard.rows);
        crate::apply(GroupId(1), &mut overlay, &mut shard.meta, batch).unwrap();
        let writes = overlay.into_writes();
        shard.rows.store(writes);
        let is_task =
            |key: &Key| matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::Task(_))));
        Vec::from_iter(shard.rows.0.into_iter().filter(|(key, _)| is_task(key)))
    };
    assert_eq!(tasks_after_expiry(&tasks_after_expiry(&[])).len(), 2);
}
