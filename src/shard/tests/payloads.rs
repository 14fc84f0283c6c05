//! Tests of where payloads are stored.

use super::*;

/// An empty store in which reading a payload or its reference count fails the test.
struct NoPayloadReads;

impl Rows for NoPayloadReads {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        let (_, key) = StateKey::parse(key.as_ref()).unwrap();
        assert!(!matches!(key, StateKey::Payload(_) | StateKey::PayloadUses(_)), "read {key}");
        Ok(None)
    }
}

#[test]
fn large_payload_leaves_task_row_small_and_costs_no_read() {
    let Request::Create(create) = script::request("create a due=5") else { unreachable!() };
    let create = Request::Create(Create { payload: vec![7; 1_000].into(), ..create });
    let batch = script::batch(three_attempts(), 1, create);
    let mut rows = Overlay::new(&NoPayloadReads);
    apply(GROUP, &mut rows, &mut ShardMetaRow::default(), batch).unwrap();
    let task = rows.get_encoded(&Key::task(GROUP, id_of("a"))).unwrap().unwrap();
    assert!(task.len() < 256, "the task row has {} bytes", task.len());
}
