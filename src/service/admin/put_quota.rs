//! Says how much a client may have, or all clients of a namespace together.

use std::sync::Arc;

use boomerang_shard::Act;
use boomerang_task::{ClientId, Invalid, NamespaceName, Owner, Quota, Right};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{QuotaRequest, QuotaResponse};

use super::{administer, client_within};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;

impl Operation<Node> for QuotaRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(put(node, &session, self).await);
    }
}

async fn put(node: &Node, session: &Session, request: QuotaRequest) -> Result<QuotaResponse, Problem> {
    let QuotaRequest { client_id, namespace, quota } = request;
    let quota = quota.ok_or_else(|| Invalid::new("quota: is missing; an empty one is no limit"))?;
    let quota = quota_from(quota);
    let namespace = match namespace.as_str() {
        "" => session.caller.owner.namespace,
        name => {
            let name: NamespaceName = name.parse()?;
            let row = node.directory.namespaces()?.remove(&name);
            let row = row.ok_or_else(|| Problem::new(Code::NotFound, format!("namespace '{name}' is not known")))?;
            if session.caller.administers_within().is_some_and(|within| within != row.id) {
                session.caller.check(Right::Steer)?;
            }
            row.id
        }
    };
    let of = match client_id.as_str() {
        "" => {
            // Whoever administers one namespace would raise its own limit.
            session.caller.check(Right::Steer)?;
            Owner::everybody_in(namespace)
        }
        name => {
            let client: ClientId = name.parse()?;
            Owner { client: client_within(node, session, &client)?.number, namespace }
        }
    };
    let who = if client_id.is_empty() { "all clients" } else { &client_id };
    let note = format!("in namespace {}: {}", namespace.0, shown(&quota));
    administer(node, session, Act::PutQuota(of, quota), "quota.put", who, note).await?;
    Ok(QuotaResponse::default())
}

fn quota_from(quota: proto::Quota) -> Quota {
    let limit = |most| Some(most).filter(|most| *most > 0);
    Quota {
        tasks: limit(quota.tasks),
        payload_bytes: limit(quota.payload_bytes),
        dead_letters: limit(quota.dead_letters),
        registrations_per_second: limit(quota.registrations_per_second),
    }
}

/// As a message has it.
pub(crate) fn quota_to(quota: Quota) -> proto::Quota {
    proto::Quota {
        tasks: quota.tasks.unwrap_or_default(),
        payload_bytes: quota.payload_bytes.unwrap_or_default(),
        dead_letters: quota.dead_letters.unwrap_or_default(),
        registrations_per_second: quota.registrations_per_second.unwrap_or_default(),
    }
}

fn shown(quota: &Quota) -> String {
    let Quota { tasks, payload_bytes, dead_letters, registrations_per_second } = *quota;
    let limits = [
        ("tasks", tasks),
        ("bytes of payloads", payload_bytes),
        ("dead letters", dead_letters),
        ("registrations a second", registrations_per_second),
    ];
    let limits: Vec<String> = limits.iter().filter_map(|(of, most)| Some(format!("{} {of}", (*most)?))).collect();
    if limits.is_empty() { "no limit".to_owned() } else { limits.join(", ") }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto::detail::UsedUp;
    use boomerang_wire::proto::{
        CancellationRequest, ClientRegistrationRequest, NamespaceRequest, Task, TriggerTaskRequest, UpdateTaskRequest,
        UsageRequest,
    };

    use super::*;
    use crate::test_util::{TestNode, anywhere, check, in_an_hour};

    async fn client(rig: &TestNode, name: &str) -> Arc<Session> {
        let client = ClientRegistrationRequest { client_id: name.into(), password: "x".into(), ..Default::default() };
        rig.ask(&rig.admin(), client).await.unwrap();
        rig.session_of(name)
    }

    fn quota_of(client: &str, quota: proto::Quota) -> QuotaRequest {
        QuotaRequest { client_id: client.into(), namespace: String::new(), quota: Some(quota) }
    }

    fn tasks(tasks: u64) -> proto::Quota {
        proto::Quota { tasks, ..Default::default() }
    }

    fn with_payload(bytes: usize) -> Task {
        Task { payload: vec![0; bytes].into(), ..in_an_hour() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_has_no_more_tasks_than_it_may_and_room_for_another_when_one_ends() {
        let rig = TestNode::start().await;
        let shop = client(&rig, "shop").await;
        let other = client(&rig, "other").await;
        rig.ask(&rig.admin(), quota_of("shop", tasks(3))).await.unwrap();
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(rig.ask(&shop, in_an_hour()).await.unwrap().task_id);
        }
        let refusal = rig.refusal(&shop, in_an_hour()).await;
        check("one more", &refusal, Code::LimitReached, "quota: this client may have 3 tasks");
        assert_eq!(refusal.detail.unwrap().used_up(), UsedUp::Tasks);
        rig.ask(&other, in_an_hour()).await.expect("nobody limits it");
        rig.ask(&shop, CancellationRequest { task_id: ids.remove(0) }).await.unwrap();
        rig.ask(&shop, in_an_hour()).await.expect("one has ended");
        assert!(rig.ask(&shop, in_an_hour()).await.is_err());
        rig.ask(&rig.admin(), quota_of("shop", proto::Quota::default())).await.unwrap();
        rig.ask(&shop, in_an_hour()).await.expect("nobody limits it any more");
        let usage = rig.ask(&shop, UsageRequest::default()).await.unwrap();
        assert_eq!(usage.client.unwrap().tasks, 4);
        assert_eq!(usage.namespace, None, "it does not see what others have");
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_stored_before_is_answered_whatever_there_is_room_for() {
        let rig = TestNode::start().await.with_all_shards().await;
        let shop = client(&rig, "shop").await;
        rig.ask(&rig.admin(), quota_of("shop", tasks(1))).await.unwrap();
        let keyed = |key: &str| Task { dedup_key: key.into(), ..anywhere() };
        let first = rig.ask(&shop, keyed("a")).await.unwrap();
        let again = rig.ask(&shop, keyed("a")).await.unwrap();
        assert!(again.duplicate && again.task_id == first.task_id, "{again:?}");
        check("another", &rig.refusal(&shop, keyed("b")).await, Code::LimitReached, "1 tasks");
        let other = Task { payload: b"another".as_slice().into(), ..keyed("a") };
        check("the same key for another", &rig.refusal(&shop, other).await, Code::Conflict, &first.task_id);
        let nightly = Task { name: "nightly".into(), schedule: true, repeat_interval_ms: 5_000, ..Task::default() };
        check("a schedule", &rig.refusal(&shop, nightly.clone()).await, Code::LimitReached, "1 tasks");
        rig.ask(&shop, CancellationRequest { task_id: first.task_id }).await.unwrap();
        rig.ask(&shop, nightly.clone()).await.unwrap();
        let hourly = Task { repeat_interval_ms: 3_600_000, ..nightly };
        assert!(rig.ask(&shop, hourly).await.unwrap().replaced, "it takes the place of the one before");
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_and_registrations_are_limited_and_a_batch_has_what_there_is() {
        use boomerang_wire::proto::RegistrationBatch;
        let rig = TestNode::start().await;
        let shop = client(&rig, "shop").await;
        let quota = proto::Quota { payload_bytes: 2_600, registrations_per_second: 5, ..Default::default() };
        rig.ask(&rig.admin(), quota_of("shop", quota)).await.unwrap();
        rig.ask(&shop, with_payload(2_000)).await.unwrap();
        check("too large", &rig.refusal(&shop, with_payload(1_000)).await, Code::LimitReached, "2600 bytes");
        rig.ask(&shop, with_payload(500)).await.unwrap();
        let batch = RegistrationBatch { tasks: vec![in_an_hour(); 6], origin: None };
        let answers = rig.ask(&shop, batch).await.unwrap().responses;
        let refused: Vec<_> = answers.iter().filter(|answer| answer.status != 0).collect();
        assert_eq!(refused.len(), 3, "three of five are left in this second: {answers:?}");
        let detail = refused[0].detail.clone().unwrap();
        assert_eq!(detail.used_up(), UsedUp::RegistrationsPerSecond);
        tokio::time::sleep(std::time::Duration::from_millis(detail.retry_after_ms)).await;
        rig.ask(&shop, in_an_hour()).await.expect("it is another second");
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_there_does_not_grow_beyond_a_quota() {
        let rig = TestNode::start().await;
        let shop = client(&rig, "shop").await;
        let tick = Task { repeat_interval_ms: 3_600_000, ..with_payload(900) };
        let tick = rig.ask(&shop, tick).await.unwrap().task_id;
        let quota = proto::Quota { payload_bytes: 1_000, ..tasks(2) };
        rig.ask(&rig.admin(), quota_of("shop", quota)).await.unwrap();
        let update = |bytes: usize| UpdateTaskRequest {
            task_id: tick.clone(),
            payload: Some(vec![0; bytes].into()),
            ..Default::default()
        };
        check("too large", &rig.refusal(&shop, update(1_001)).await, Code::LimitReached, "1000 bytes");
        rig.ask(&shop, update(10)).await.expect("it becomes smaller");
        rig.ask(&shop, with_payload(1)).await.unwrap();
        let trigger = TriggerTaskRequest { task_id: tick, ..Default::default() };
        let refusal = rig.refusal(&shop, trigger.clone()).await;
        check("one more of it", &refusal, Code::LimitReached, "2 tasks");
        check("others", &rig.refusal(&rig.stranger(), trigger).await, Code::NotFound, "is not known");
    }

    #[tokio::test(start_paused = true)]
    async fn clients_share_what_their_namespace_may_have() {
        let rig = TestNode::start().await;
        let (one, two) = (client(&rig, "one").await, client(&rig, "two").await);
        rig.ask(&rig.admin(), quota_of("", tasks(2))).await.unwrap();
        rig.ask(&one, in_an_hour()).await.unwrap();
        rig.ask(&two, in_an_hour()).await.unwrap();
        let refusal = rig.refusal(&one, in_an_hour()).await;
        check("a third", &refusal, Code::LimitReached, "the clients of this namespace together may have 2 tasks");
        assert!(refusal.detail.unwrap().of_namespace);
        let usage = rig.ask(&rig.admin(), UsageRequest { each: true, ..Default::default() }).await.unwrap();
        assert_eq!(usage.namespace.unwrap().tasks, 2);
        let each: Vec<_> = usage.clients.iter().map(|usage| (usage.client_id.as_str(), usage.tasks)).collect();
        assert_eq!(each, [("one", 1), ("two", 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_may_limit_whom() {
        let rig = TestNode::start().await;
        client(&rig, "shop").await;
        rig.ask(&rig.admin(), NamespaceRequest { name: "other".into(), ..Default::default() }).await.unwrap();
        let keeper = rig.admin_of("other");
        let refusal = rig.refusal(&keeper, quota_of("", tasks(9))).await;
        check("its own namespace", &refusal, Code::Unauthorized, "all namespaces");
        let elsewhere = QuotaRequest { namespace: "default".into(), ..quota_of("shop", tasks(9)) };
        check("another namespace", &rig.refusal(&keeper, elsewhere).await, Code::Unauthorized, "all namespaces");
        let nowhere = QuotaRequest { namespace: "nowhere".into(), ..quota_of("shop", tasks(9)) };
        check("no namespace", &rig.refusal(&rig.admin(), nowhere).await, Code::NotFound, "nowhere");
        check("nobody", &rig.refusal(&rig.admin(), quota_of("nobody", tasks(9))).await, Code::NotFound, "nobody");
        check("a client", &rig.refusal(&rig.client(), quota_of("shop", tasks(9))).await, Code::Unauthorized, "");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backfill_needs_room_for_its_occurrences() {
        let rig = TestNode::start().await;
        let shop = client(&rig, "shop").await;
        let hourly = Task { repeat_interval_ms: 3_600_000, delay_ms: 1, ..with_payload(100) };
        let task_id = rig.ask(&shop, hourly).await.unwrap().task_id;
        rig.attempted(1).await;
        let past = proto::BackfillTaskRequest { task_id, from_ms: 0, until_ms: u64::MAX };
        // The first occurrence is over when that is stored, a moment after it was acknowledged.
        while rig.ask(&shop, past.clone()).await.unwrap().occurrences == 0 {}
        let bytes = proto::Quota { payload_bytes: 199, ..Default::default() };
        for (quota, text) in [(tasks(1), "1 tasks"), (bytes, "199 bytes")] {
            rig.ask(&rig.admin(), quota_of("shop", quota)).await.unwrap();
            check(text, &rig.refusal(&shop, past.clone()).await, Code::LimitReached, text);
        }
        let none = proto::BackfillTaskRequest { until_ms: 0, ..past.clone() };
        rig.ask(&shop, none).await.expect("no occurrences need no room");
        rig.ask(&rig.admin(), quota_of("shop", tasks(3))).await.unwrap();
        assert_eq!(rig.ask(&shop, past).await.unwrap().occurrences, 1, "there is room for it now");
    }

    #[tokio::test(start_paused = true)]
    async fn dead_letters_are_replayed_whatever_the_quota() {
        let rig = TestNode::start().await;
        rig.register().await;
        let letter = rig.bury().await;
        rig.ask(&rig.admin(), quota_of("", proto::Quota { dead_letters: 1, ..tasks(1) })).await.unwrap();
        check("a new task", &rig.refusal(&rig.client(), in_an_hour()).await, Code::LimitReached, "1 dead letters");
        let replay = proto::ReplayDeadLettersRequest { dead_letter_ids: vec![letter], ..Default::default() };
        let replayed = rig.ask(&rig.client(), replay).await.unwrap().replayed;
        assert!(!replayed[0].task_id.is_empty(), "it is a task again: {replayed:?}");
    }
}
