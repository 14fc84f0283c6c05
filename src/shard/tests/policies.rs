//! Tests of tasks that share a policy although each has its own URL.

use super::*;

fn calling(url: &str) -> Policy {
    let callback = Callback::from_url(url).unwrap().unwrap();
    Policy { callback, ..policy(Retry { attempts_max: 1, ..three_attempts().retry }) }
}

#[test]
fn url_path_stays_with_its_task() {
    let first = calling("https://u:p@shop/orders/1?a=b");
    let second = calling("https://u:p@shop/orders/2");
    let stored = |shard: &TestShard, name: &str| {
        let (task, _) = read_task(&shard.rows, GROUP, id_of(name)).unwrap().unwrap();
        read_policy(&shard.rows, GROUP, &task).unwrap().unwrap()
    };
    let mut shard = script::shard_after(first.clone(), 1, "create a due=5");
    shard.apply(vec![script::batch(second.clone(), 1, script::request("create b due=9000"))]);
    assert_eq!(shard.policies(), [calling("https://u:p@shop")]);
    assert_eq!((stored(&shard, "a"), stored(&shard, "b")), (first.clone(), second));

    let edit = script::request("edit b to=elsewhere:1 not-dispatched");
    shard.apply(vec![script::batch(three_attempts(), 2, edit)]);
    assert_eq!(stored(&shard, "b").callback.endpoint.as_str(), "elsewhere:1");

    let Request::Settle(settle) = script::request("settle a 0.1 ok") else { unreachable!() };
    let outcome = Outcome::Failed(Failure::new(FailureClass::Timeout, "timed out"));
    let failure = Request::Settle(Settle { outcome, ..settle });
    shard.apply(vec![script::batch(three_attempts(), 5, failure)]);
    let row: DeadLetterRow = shard.get(&Key::dead_letter(GROUP, dead_letter_id("a@5"))).unwrap();
    assert_eq!(row.policy, first, "a dead letter should keep the whole URL");
}
