//! Sets quotas and reports usage.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{
    AccessScope, ClientId, Invalid, NamespaceId, NamespaceName, Owner, Permission, Quota,
};
use boomerang_schema::table;
use boomerang_shard::AdminAction;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    GetStatsRequest, GetStatsResponse, PutQuotaRequest, PutQuotaResponse, Usage,
};

use super::{administer, client_in_scope, scan_page, unknown_namespace};
use crate::Service;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::usage;
use crate::routing::pages::gather_permit;

const CLIENTS_MAX: usize = 1_000;
/// Number of owners (clients or namespaces) whose usage is counted in one cluster-wide request.
/// Bounds how long each node scans its shards before other requests can run.
const OWNERS_PER_BATCH: usize = 64;
/// After a quota has postponed an occurrence, the usage reports `postponed` until this long after
/// the new due time. Without this margin, a rate quota's brief postponements would rarely show.
const POSTPONED_FOR_MS: u64 = 10_000;

/// Sets the quota of one client, or the quota shared by all clients of a namespace.
pub(crate) async fn put(
    service: &Service,
    session: &Session,
    request: PutQuotaRequest,
) -> Result<PutQuotaResponse, Problem> {
    let node = &service.node;
    let PutQuotaRequest { client_id, namespace, quota } = request;
    let quota = quota.ok_or_else(|| {
        Invalid::new("quota", "is required; send an empty quota to remove all limits")
    })?;
    let quota = quota_from_proto(quota);
    let namespace = match namespace.as_str() {
        "" => session.caller.owner.namespace,
        name => {
            let name: NamespaceName = name.parse()?;
            let id = node.directory.namespace(&name)?.ok_or_else(|| unknown_namespace(&name))?;
            if session.caller.admin_namespace().is_some_and(|admin_namespace| admin_namespace != id)
            {
                session.caller.check(Permission::ManageCluster)?;
            }
            id
        }
    };
    let owner = match client_id.as_str() {
        "" => {
            // Require an administrator of all namespaces. Otherwise a namespace administrator could
            // raise its own namespace's quota.
            session.caller.check(Permission::ManageCluster)?;
            Owner::whole_namespace(namespace)
        }
        _ if quota.clients.is_some() => {
            return Err(Problem::invalid("clients", "applies only to the quota of a namespace"));
        }
        name => {
            let client: ClientId = name.parse()?;
            Owner { client: client_in_scope(node, session, &client)?.number, namespace }
        }
    };
    let subject = if client_id.is_empty() { "all clients" } else { &client_id };
    let note = format!("in namespace {}: {}", namespace.0, display_text(&quota));
    administer(node, session, AdminAction::PutQuota(owner, quota), "quota.put", subject, note)
        .await?;
    Ok(PutQuotaResponse::default())
}

pub(super) fn quota_from_proto(quota: proto::Quota) -> Quota {
    let limit = |value| Some(value).filter(|value| *value > 0);
    Quota {
        tasks: limit(quota.tasks),
        payload_bytes: limit(quota.payload_bytes),
        dead_letters: limit(quota.dead_letters),
        registrations_per_second: limit(quota.registrations_per_second),
        clients: limit(quota.clients),
        queues: limit(quota.queues),
    }
}

/// Converts a quota to its protobuf form, in which 0 means unlimited.
fn quota_to_proto(quota: Quota) -> proto::Quota {
    proto::Quota {
        tasks: quota.tasks.unwrap_or_default(),
        payload_bytes: quota.payload_bytes.unwrap_or_default(),
        dead_letters: quota.dead_letters.unwrap_or_default(),
        registrations_per_second: quota.registrations_per_second.unwrap_or_default(),
        clients: quota.clients.unwrap_or_default(),
        queues: quota.queues.unwrap_or_default(),
    }
}

fn display_text(quota: &Quota) -> String {
    let Quota { tasks, payload_bytes, dead_letters, registrations_per_second, clients, queues } =
        *quota;
    let limits = [
        ("tasks", tasks),
        ("payload bytes", payload_bytes),
        ("dead letters", dead_letters),
        ("registrations per second", registrations_per_second),
        ("clients", clients),
        ("queues", queues),
    ];
    let limits: Vec<String> =
        limits.iter().filter_map(|(unit, limit)| Some(format!("{} {unit}", (*limit)?))).collect();
    if limits.is_empty() { "no limit".to_owned() } else { limits.join(", ") }
}

pub(crate) fn response_bytes(request: &GetStatsRequest, frame_bytes_max: usize) -> usize {
    if request.each { frame_bytes_max } else { 0 }
}

/// Reports the usage and quotas of clients and namespaces.
pub(crate) async fn usage(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: GetStatsRequest,
) -> Result<GetStatsResponse, Problem> {
    let caller = &session.caller;
    let target = match (
        request.client_id.as_str(),
        service.node.directory.scope(session, &request.client_id, Permission::Read)?,
    ) {
        ("", _) | (_, AccessScope::Namespace(_)) => (caller.client.to_string(), caller.owner),
        (name, AccessScope::Own(owner)) => (name.to_owned(), owner),
    };
    // The response relies on this order: the client, the namespace, and then each of its clients.
    let mut subjects = vec![target];
    let visible_namespace = match caller.access_scope(Permission::Read) {
        AccessScope::Namespace(namespace) => Some(namespace),
        AccessScope::Own(_) => None,
    };
    if let Some(namespace) = visible_namespace {
        subjects.push((String::new(), Owner::whole_namespace(namespace)));
        if request.each {
            // This scan costs as much as a page of a list request, so it also runs on a reader
            // thread.
            let reader_service = service.clone();
            let read = move |_: &Node, _: &Session| clients_in(&reader_service, namespace);
            subjects.extend(service.node.read_page(session.clone(), read).await?);
        }
    }
    let owners: Vec<Owner> = subjects.iter().map(|(_, target)| *target).collect();
    let mut loads = Vec::with_capacity(owners.len());
    for batch in owners.chunks(OWNERS_PER_BATCH) {
        let _permit = gather_permit(&service.node, session).await?;
        loads.extend(usage::cluster_usage(&service.node, &service.quotas, batch).await.stored);
    }
    let mut usages = subjects.into_iter().zip(loads).map(|((client_id, target), load)| Usage {
        client_id,
        tasks: load.amount.tasks,
        payload_bytes: load.total_bytes(),
        dead_letters: load.dead_letters,
        dead_letter_bytes: load.dead_letter_bytes,
        idempotency_key_bytes: load.idempotency_key_bytes,
        history_bytes: load.history_bytes,
        postponed: load.postponed_until_ms + POSTPONED_FOR_MS > service.node.clock.now_ms(),
        quota: Some(quota_to_proto(service.quotas.get(target))),
    });
    let client = usages.next();
    let namespace = visible_namespace.and_then(|_| usages.next());
    Ok(GetStatsResponse { client, namespace, clients: usages.collect(), ..Default::default() })
}

/// Returns the clients that have a role or a quota in the namespace, keyed by name.
fn clients_in(
    service: &Service,
    namespace: NamespaceId,
) -> Result<BTreeMap<String, Owner>, Problem> {
    let mut clients = BTreeMap::new();
    let mut names = BTreeMap::new();
    scan_page(&service.node, table::Client::range(), CLIENTS_MAX, |key, row| {
        names.insert(row.number, key.name.clone());
        let has_role = !row.grants.roles_in(namespace).is_empty();
        Ok(has_role.then(|| clients.insert(key.name, Owner { client: row.number, namespace })))
    })?;
    for owner in
        service.quotas.owners_in(namespace).into_iter().filter(|owner| !owner.is_whole_namespace())
    {
        let name = names.get(&owner.client).cloned().unwrap_or_else(|| owner.client.to_string());
        clients.insert(name, owner);
    }
    // Omit the built-in administrator: it has a role in every namespace, but creates tasks only
    // in the one that it is using.
    clients.remove(ClientId::ADMIN);
    Ok(clients.into_iter().take(CLIENTS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::detail::UsedUp;
    use boomerang_wire::proto::{
        CancellationRequest, ClientRegistrationRequest, PutNamespaceRequest, Task,
        TriggerTaskRequest, UpdateTaskRequest,
    };

    use super::*;
    use crate::test_util::{TestNode, assert_problem, local_task, unrouted_task};

    async fn register_client(fixture: &TestNode, name: &str) -> Arc<Session> {
        let client = ClientRegistrationRequest {
            client_id: name.into(),
            password: "x".into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), client).await.unwrap();
        fixture.session_of(name)
    }

    fn quota_of(client: &str, quota: proto::Quota) -> PutQuotaRequest {
        PutQuotaRequest { client_id: client.into(), namespace: String::new(), quota: Some(quota) }
    }

    fn tasks(tasks: u64) -> proto::Quota {
        proto::Quota { tasks, ..Default::default() }
    }

    fn with_payload(bytes: usize) -> Task {
        Task { payload: vec![0; bytes].into(), ..local_task() }
    }

    #[tokio::test(start_paused = true)]
    async fn task_quota_is_enforced_and_freed_by_cancellation() {
        let fixture = TestNode::start().await;
        let shop = register_client(&fixture, "shop").await;
        let other_client = register_client(&fixture, "other").await;
        fixture.call(&fixture.admin(), quota_of("shop", tasks(3))).await.unwrap();
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(fixture.call(&shop, local_task()).await.unwrap().task_id);
        }
        let rejection = fixture.expect_rejection(&shop, local_task()).await;
        assert_problem(
            "over the quota",
            &rejection,
            Code::LimitReached,
            "quota: this client may have 3 tasks",
        );
        assert_eq!(rejection.detail.unwrap().used_up(), UsedUp::Tasks);
        fixture
            .call(&other_client, local_task())
            .await
            .expect("the quota should not affect another client");
        fixture.call(&shop, CancellationRequest { task_id: ids.remove(0) }).await.unwrap();
        fixture.call(&shop, local_task()).await.expect("the cancellation should free quota");
        assert!(fixture.call(&shop, local_task()).await.is_err());
        fixture.call(&fixture.admin(), quota_of("shop", proto::Quota::default())).await.unwrap();
        fixture.call(&shop, local_task()).await.expect("an empty quota should remove the limit");
        let usage = fixture.call(&shop, GetStatsRequest::default()).await.unwrap();
        assert_eq!(usage.client.unwrap().tasks, 4);
        assert_eq!(usage.namespace, None, "a producer should not see namespace usage");
    }

    #[tokio::test(start_paused = true)]
    async fn duplicates_and_replacements_succeed_at_full_quota() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let shop = register_client(&fixture, "shop").await;
        fixture.call(&fixture.admin(), quota_of("shop", tasks(1))).await.unwrap();
        let task_with_key = |key: &str| Task { idempotency_key: key.into(), ..unrouted_task() };
        let first = fixture.call(&shop, task_with_key("a")).await.unwrap();
        let again = fixture.call(&shop, task_with_key("a")).await.unwrap();
        assert!(again.duplicate && again.task_id == first.task_id, "{again:?}");
        assert_problem(
            "new key",
            &fixture.expect_rejection(&shop, task_with_key("b")).await,
            Code::LimitReached,
            "1 tasks",
        );
        let different_task = Task { payload: b"another".as_slice().into(), ..task_with_key("a") };
        assert_problem(
            "same key, different task",
            &fixture.expect_rejection(&shop, different_task).await,
            Code::Conflict,
            &first.task_id,
        );
        let nightly = Task {
            name: "nightly".into(),
            schedule: true,
            repeat_interval_ms: 5_000,
            ..Task::default()
        };
        assert_problem(
            "a schedule",
            &fixture.expect_rejection(&shop, nightly.clone()).await,
            Code::LimitReached,
            "1 tasks",
        );
        fixture.call(&shop, CancellationRequest { task_id: first.task_id }).await.unwrap();
        fixture.call(&shop, nightly.clone()).await.unwrap();
        let hourly = Task { repeat_interval_ms: 3_600_000, ..nightly };
        assert!(
            fixture.call(&shop, hourly).await.unwrap().replaced,
            "a replacement should need no extra quota"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn byte_and_rate_quotas_apply_and_batch_is_partly_accepted() {
        use boomerang_wire::proto::CreateTasksRequest;
        let fixture = TestNode::start().await;
        let shop = register_client(&fixture, "shop").await;
        let quota = proto::Quota {
            payload_bytes: 3_600,
            registrations_per_second: 5,
            ..Default::default()
        };
        fixture.call(&fixture.admin(), quota_of("shop", quota)).await.unwrap();
        fixture.call(&shop, with_payload(2_000)).await.unwrap();
        assert_problem(
            "too large",
            &fixture.expect_rejection(&shop, with_payload(1_600)).await,
            Code::LimitReached,
            "3600 bytes",
        );
        fixture.call(&shop, with_payload(100)).await.unwrap();
        let batch = CreateTasksRequest { tasks: vec![local_task(); 6], origin: None };
        let responses = fixture.call(&shop, batch).await.unwrap().responses;
        let rejected: Vec<_> = responses.iter().filter(|response| response.status != 0).collect();
        assert_eq!(
            rejected.len(),
            3,
            "3 of 6 should be rejected, as 2 of this second's 5 registrations are used: {responses:?}"
        );
        let detail = rejected[0].detail.clone().unwrap();
        assert_eq!(detail.used_up(), UsedUp::RegistrationsPerSecond);
        tokio::time::sleep(std::time::Duration::from_millis(detail.retry_after_ms)).await;
        fixture.call(&shop, local_task()).await.expect("the rate limit should have reset");
    }

    #[tokio::test(start_paused = true)]
    async fn update_and_trigger_respect_quota() {
        let fixture = TestNode::start().await;
        let shop = register_client(&fixture, "shop").await;
        let tick = Task { repeat_interval_ms: 3_600_000, ..with_payload(900) };
        let tick = fixture.call(&shop, tick).await.unwrap().task_id;
        let quota = proto::Quota { payload_bytes: 1_000, ..tasks(2) };
        fixture.call(&fixture.admin(), quota_of("shop", quota)).await.unwrap();
        let update = |bytes: usize| UpdateTaskRequest {
            task_id: tick.clone(),
            payload: Some(vec![0; bytes].into()),
            ..Default::default()
        };
        assert_problem(
            "too large",
            &fixture.expect_rejection(&shop, update(1_001)).await,
            Code::LimitReached,
            "1000 bytes",
        );
        fixture.call(&shop, update(10)).await.expect("a smaller payload should need no quota");
        let long_url = format!("http://receiver/{}", "x".repeat(1_000));
        let callback = boomerang_core::Callback::from_url(&long_url).unwrap().unwrap();
        let callback = Some(boomerang_wire::convert::callback_to(&callback));
        let longer = UpdateTaskRequest { callback, payload: None, ..update(0) };
        let rejection = fixture.expect_rejection(&shop, longer).await;
        assert_problem("longer callback", &rejection, Code::LimitReached, "1000 bytes");
        fixture.call(&shop, with_payload(1)).await.unwrap();
        let trigger = TriggerTaskRequest { task_id: tick, ..Default::default() };
        let rejection = fixture.expect_rejection(&shop, trigger.clone()).await;
        assert_problem("trigger", &rejection, Code::LimitReached, "2 tasks");
        assert_problem(
            "another client",
            &fixture.expect_rejection(&fixture.other_client(), trigger).await,
            Code::NotFound,
            "not found",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn clients_share_namespace_quota() {
        let fixture = TestNode::start().await;
        let one = register_client(&fixture, "one").await;
        let two = register_client(&fixture, "two").await;
        fixture.call(&fixture.admin(), quota_of("", tasks(2))).await.unwrap();
        fixture.call(&one, local_task()).await.unwrap();
        fixture.call(&two, local_task()).await.unwrap();
        let rejection = fixture.expect_rejection(&one, local_task()).await;
        assert_problem(
            "third task",
            &rejection,
            Code::LimitReached,
            "this namespace may have 2 tasks",
        );
        assert!(rejection.detail.unwrap().of_namespace);
        let usage = fixture
            .call(&fixture.admin(), GetStatsRequest { each: true, ..Default::default() })
            .await
            .unwrap();
        assert_eq!(usage.namespace.unwrap().tasks, 2);
        let per_client: Vec<_> =
            usage.clients.iter().map(|usage| (usage.client_id.as_str(), usage.tasks)).collect();
        assert_eq!(per_client, [("one", 1), ("two", 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn setting_quota_checks_permission_and_target() {
        let fixture = TestNode::start().await;
        register_client(&fixture, "shop").await;
        fixture
            .call(
                &fixture.admin(),
                PutNamespaceRequest { name: "other".into(), ..Default::default() },
            )
            .await
            .unwrap();
        let namespace_admin = fixture.admin_of("other");
        let rejection = fixture.expect_rejection(&namespace_admin, quota_of("", tasks(9))).await;
        assert_problem("its own namespace", &rejection, Code::Unauthorized, "all namespaces");
        let other_namespace =
            PutQuotaRequest { namespace: "default".into(), ..quota_of("shop", tasks(9)) };
        assert_problem(
            "another namespace",
            &fixture.expect_rejection(&namespace_admin, other_namespace).await,
            Code::Unauthorized,
            "all namespaces",
        );
        let unknown_namespace =
            PutQuotaRequest { namespace: "nowhere".into(), ..quota_of("shop", tasks(9)) };
        assert_problem(
            "unknown namespace",
            &fixture.expect_rejection(&fixture.admin(), unknown_namespace).await,
            Code::NotFound,
            "nowhere",
        );
        assert_problem(
            "unknown client",
            &fixture.expect_rejection(&fixture.admin(), quota_of("nobody", tasks(9))).await,
            Code::NotFound,
            "nobody",
        );
        assert_problem(
            "non-admin caller",
            &fixture.expect_rejection(&fixture.client(), quota_of("shop", tasks(9))).await,
            Code::Unauthorized,
            "",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn backfill_needs_quota_for_its_occurrences() {
        let fixture = TestNode::start().await;
        let shop = register_client(&fixture, "shop").await;
        let hourly = Task { repeat_interval_ms: 3_600_000, delay_ms: 1, ..with_payload(100) };
        let task_id = fixture.call(&shop, hourly).await.unwrap().task_id;
        fixture.wait_for_attempts(1).await;
        let backfill = proto::BackfillTaskRequest { task_id, from_ms: 0, until_ms: u64::MAX };
        // The first occurrence counts as past only once its outcome is replicated, shortly after
        // the receiver acknowledges it.
        while fixture.call(&shop, backfill.clone()).await.unwrap().occurrences == 0 {}
        let bytes = proto::Quota { payload_bytes: 199, ..Default::default() };
        for (quota, text) in [(tasks(1), "1 tasks"), (bytes, "199 bytes")] {
            fixture.call(&fixture.admin(), quota_of("shop", quota)).await.unwrap();
            assert_problem(
                text,
                &fixture.expect_rejection(&shop, backfill.clone()).await,
                Code::LimitReached,
                text,
            );
        }
        let empty_range = proto::BackfillTaskRequest { until_ms: 0, ..backfill.clone() };
        fixture.call(&shop, empty_range).await.expect("an empty backfill should need no quota");
        fixture.call(&fixture.admin(), quota_of("shop", tasks(3))).await.unwrap();
        assert_eq!(
            fixture.call(&shop, backfill).await.unwrap().occurrences,
            1,
            "the raised quota should allow the backfill"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn replay_ignores_quota() {
        let fixture = TestNode::start().await;
        fixture.create_task().await;
        let dead_letter_id = fixture.create_dead_letter().await;
        fixture
            .call(&fixture.admin(), quota_of("", proto::Quota { dead_letters: 1, ..tasks(1) }))
            .await
            .unwrap();
        assert_problem(
            "a new task",
            &fixture.expect_rejection(&fixture.client(), local_task()).await,
            Code::LimitReached,
            "1 dead letters",
        );
        let replay = proto::ReplayDeadLetterRequest { dead_letter_id, payload: None };
        let replayed = fixture.call(&fixture.client(), replay).await.unwrap();
        assert!(!replayed.task_id.is_empty(), "the replay should create a task: {replayed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn usage_checks_permissions_and_reader_capacity() {
        let fixture = TestNode::start().await;
        fixture.create_task().await;
        let usage_of = |client: &str| GetStatsRequest { client_id: client.into(), each: false };
        let own_usage = fixture.call(&fixture.client(), usage_of("")).await.unwrap();
        assert_eq!((own_usage.client.unwrap().tasks, own_usage.namespace), (1, None));
        let rejection =
            fixture.expect_rejection(&fixture.client(), usage_of("another-client")).await;
        assert_problem("another client", &rejection, Code::Unauthorized, "its own objects");
        let saturation_guard = crate::test_util::take_share(
            &fixture.node.budgets.readers,
            fixture.admin().caller.holder(),
        );
        let each = GetStatsRequest { each: true, ..GetStatsRequest::default() };
        assert_problem(
            "busy readers",
            &fixture.expect_rejection(&fixture.admin(), each.clone()).await,
            Code::Overloaded,
            "readers",
        );
        drop(saturation_guard);
        fixture
            .call(&fixture.admin(), each)
            .await
            .expect("the request should succeed once a reader is free");
    }
}
