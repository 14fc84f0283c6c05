use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Holder, Tenant};
use boomerang_core::{GroupId, ItemId, Role, Slot};
use boomerang_dispatch::DispatchSettings;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::table;
use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use tokio::time::sleep;

use super::{SURVEY_PAUSE_MIN, ShardSurvey, count_overdue, survey};
use crate::auth::Origin;
use crate::auth::sessions::Session;
use crate::login::handshake::authenticate;
use crate::test_util::{
    LOCAL_SHARD, ReceiverBehavior, ScriptedResponse, TestNode, local_task, remote_task,
};

const SECOND: Duration = Duration::from_secs(1);

/// The response to a scrape.
struct Page(String);

impl Page {
    async fn scrape(fixture: &TestNode, names_max: usize) -> Self {
        fixture.service.survey_store().await;
        fixture.service.refresh_metrics(names_max);
        Self(fixture.service.metrics().text())
    }

    #[track_caller]
    fn assert(&self, series: &str, expected: Option<f64>) {
        assert_eq!(self.get(series), expected, "{series} in:\n{}", self.0);
    }

    fn get(&self, series: &str) -> Option<f64> {
        let prefix = format!("boomerang_{series} ");
        self.0.lines().find_map(|line| line.strip_prefix(prefix.as_str())?.parse().ok())
    }
}

async fn submit(fixture: &TestNode, queue: &str, delays_ms: &[u64]) {
    let job = |delay_ms: &u64| proto::NewJob { delay_ms: *delay_ms, ..Default::default() };
    let jobs = delays_ms.iter().map(job).collect();
    let request = proto::CreateJobsRequest { queue: queue.into(), jobs };
    fixture.call(&fixture.client(), request).await.unwrap();
}

fn waiting(namespace: &str, queue: &str) -> String {
    format!(r#"queue_jobs{{namespace="{namespace}",queue="{queue}",state="waiting"}}"#)
}

#[tokio::test(start_paused = true)]
async fn hung_disk_makes_tasks_overdue() {
    let fixture = TestNode::start().await;
    for delay_ms in [60_000, 70_000, 3_000_000] {
        fixture.call(&fixture.client(), proto::Task { delay_ms, ..local_task() }).await.unwrap();
    }
    Page::scrape(&fixture, 100).await.assert("tasks_overdue", Some(0.0));
    fixture.hang_disk();
    sleep(100 * SECOND).await;
    let page = Page::scrape(&fixture, 100).await;
    page.assert("tasks_overdue", Some(2.0));
    page.assert("tasks_pending", Some(3.0));
    let age = page.get("oldest_overdue_task_age_seconds").unwrap();
    assert!((40.0..42.0).contains(&age), "the first task is 40 s late, not {age} s");

    let group = GroupId::of_shard(LOCAL_SHARD);
    let now_ms = fixture.service.now_ms();
    let limited = survey::read_unsent(&fixture.node, group, now_ms, 1).unwrap();
    assert_eq!(limited.len(), 1, "the scan should stop at its limit");
}

#[tokio::test(start_paused = true)]
async fn tasks_of_migrating_slots_hide_no_others() {
    let fixture = TestNode::start().await;
    for delay_ms in [60_000, 70_000] {
        fixture.call(&fixture.client(), proto::Task { delay_ms, ..local_task() }).await.unwrap();
    }
    let node = &fixture.node;
    let group = GroupId::of_shard(LOCAL_SHARD);
    let owned = node.proposer.slots().owned(group).unwrap();
    let slot = (0..).map(Slot).find(|slot| !owned.contains(*slot)).unwrap();
    let (first, row) = table::DueIndex::range(group).first(&node.store).unwrap().unwrap();
    let key = Key::due_index(group, first.due_ms + 1, ItemId::new(1, slot, 1));
    node.store.write_state([key.put(Format::NEWEST, &row)]).unwrap();
    assert_eq!(survey::read_unsent(node, group, node.clock.now_ms(), 2).unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn attempt_in_flight_is_not_overdue() {
    let fixture = TestNode::start().await;
    fixture.create_and_dispatch(ReceiverBehavior::Wait).await;
    sleep(5 * SECOND).await;
    let page = Page::scrape(&fixture, 100).await;
    page.assert("tasks_pending", Some(1.0));
    page.assert("tasks_overdue", Some(0.0));
}

#[tokio::test(start_paused = true)]
async fn paused_task_is_not_overdue_but_paused_shard_is() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let task = || proto::Task { delay_ms: 60_000, ..local_task() };
    fixture.call(&fixture.client(), task()).await.unwrap();
    let task_id = fixture.call(&fixture.client(), task()).await.unwrap().task_id;
    let pause = proto::PauseTaskRequest { task_id, paused: true, ..Default::default() };
    fixture.call(&fixture.client(), pause).await.unwrap();
    let fixture = fixture.restore_after(600_000, DispatchSettings::default()).await;
    let page = Page::scrape(&fixture, 100).await;
    page.assert("tasks_overdue", Some(1.0));
}

#[tokio::test(start_paused = true)]
async fn activity_and_metric_count_the_same_attempts() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let retry =
        Some(proto::RetryPolicy { max_attempts: 2, interval_ms: 1_000, ..Default::default() });
    let task = proto::Task { delay_ms: 1, retry, ..local_task() };
    fixture.call(&fixture.client(), task).await.unwrap();
    fixture.wait_for_attempts(2).await;
    sleep(2 * SECOND).await;
    let metrics = fixture.service.metrics();
    let activity = fixture.call(&fixture.admin(), proto::GetActivityRequest {}).await.unwrap();
    assert_eq!((activity.lateness_us.values().sum::<u64>(), metrics.lateness.count()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn rejected_logins_are_counted() {
    let fixture = TestNode::start().await;
    let login = fixture.service.login();
    let address = SocketAddr::from(([10, 0, 0, 1], 1));
    let handshake = proto::AuthHandshake { token: "wrong".into(), ..Default::default() };
    authenticate(login, handshake, &Origin { address, cert_identity: None }, Default::default())
        .await
        .unwrap_err();
    login.check_secret(address.ip(), "", || false).unwrap_err();
    login.check_secret(address.ip(), "", || true).unwrap();
    Page::scrape(&fixture, 100).await.assert("logins_rejected_total", Some(2.0));
}

#[test]
fn old_survey_shows_a_growing_backlog() {
    let shard = ShardSurvey {
        group: GroupId(1),
        unsent_due_ms: vec![10_000, 20_000],
        usage: Vec::new(),
        partitions: Vec::new(),
    };
    for (at_ms, expected) in [(11_000, (0, 0.0)), (15_000, (1, 5.0)), (70_000, (2, 60.0))] {
        assert_eq!(count_overdue(&[&shard], at_ms), expected, "at {at_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn busiest_queues_are_named_and_the_rest_are_merged() {
    let fixture = TestNode::start().await.with_all_shards().await;
    submit(&fixture, "a", &[0]).await;
    submit(&fixture, "b", &[0, 0, 3_600_000]).await;
    submit(&fixture, "c", &[3_600_000]).await;
    sleep(30 * SECOND).await;
    let page = Page::scrape(&fixture, 100).await;
    let age = |queue: &str| {
        let labels = format!(r#"namespace="default",queue="{queue}""#);
        page.get(&format!("queue_oldest_ready_job_age_seconds{{{labels}}}")).unwrap()
    };
    assert!((30.0..32.0).contains(&age("b")), "{}", age("b"));
    assert_eq!(age("c"), 0.0, "a delayed job is not ready");

    let page = Page::scrape(&fixture, 1).await;
    page.assert(&waiting("default", "a"), None);
    page.assert(&waiting("default", "b"), Some(3.0));
    page.assert(&waiting("(other)", "(other)"), Some(2.0));

    let page = Page::scrape(&fixture, 0).await;
    page.assert(r#"namespace_tasks{namespace="(other)"}"#, Some(5.0));
    assert!(!page.0.contains("\"default\""), "no name should be disclosed:\n{}", page.0);
}

/// Creates the namespace, and returns a session of its administrator.
async fn tenant(fixture: &TestNode, name: &str) -> Arc<Session> {
    let request = proto::PutNamespaceRequest { name: name.into(), ..Default::default() };
    fixture.call(&fixture.admin(), request).await.unwrap();
    fixture.admin_of(name)
}

#[tokio::test(start_paused = true)]
async fn load_is_attributed_to_its_namespace() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let shop = tenant(&fixture, "shop").await;
    tokio::spawn(fixture.service.monitor_load(100));
    fixture.set_receiver_behavior(ReceiverBehavior::Reject);
    let payload = vec![0; 5_000].into();
    fixture.call(&shop, proto::Task { payload, ..local_task() }).await.unwrap();
    fixture.call(&shop, proto::Task { delay_ms: 1, ..local_task() }).await.unwrap();
    fixture.expect_rejection(&shop, proto::Task { delay_ms: u64::MAX, ..local_task() }).await;
    sleep(3 * SECOND).await;

    let page = Page::scrape(&fixture, 100).await;
    let of_shop = |name: &str| page.get(&format!(r#"namespace_{name}{{namespace="shop"}}"#));
    assert_eq!([of_shop("requests_total"), of_shop("rejections_total")], [Some(3.0), Some(1.0)]);
    assert!(of_shop("deliveries_total") >= Some(1.0), "{}", page.0);
    assert_eq!(of_shop("failures_total"), of_shop("deliveries_total"));
    assert!(of_shop("stored_bytes") > Some(5_000.0), "{}", page.0);
    page.assert(r#"namespace_deliveries_total{namespace="default"}"#, Some(0.0));

    let load = crate::admin::load::of_cluster(&fixture.service).await.unwrap();
    let busiest = &load.namespaces[0];
    assert_eq!((busiest.namespace.as_str(), load.is_complete), ("shop", true));
    assert_eq!(Some(busiest.stored_bytes as f64), of_shop("stored_bytes"));
    assert!(busiest.rejections_per_second > 0.0 && busiest.failures_per_second > 0.0, "{load:?}");
}

#[tokio::test(start_paused = true)]
async fn namespace_with_many_queues_leaves_names_for_others() {
    let fixture = TestNode::start().await.with_all_shards().await;
    for queue in ["a", "b", "c"] {
        submit(&fixture, queue, &[0, 0]).await;
    }
    let request = proto::CreateJobsRequest { queue: "mail".into(), jobs: vec![Default::default()] };
    fixture.call(&tenant(&fixture, "shop").await, request).await.unwrap();
    let page = Page::scrape(&fixture, 2).await;
    page.assert(&waiting("shop", "mail"), Some(1.0));
    page.assert(&waiting("(other)", "(other)"), Some(4.0));
}

#[tokio::test(start_paused = true)]
async fn queue_reports_when_its_oldest_due_job_became_ready() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let created_ms = fixture.service.now_ms();
    submit(&fixture, "a", &[10_000, 3_600_000]).await;
    let oldest_ms = async || {
        let request = proto::ListQueuesRequest::default();
        fixture.call(&fixture.admin(), request).await.unwrap().queues[0].oldest_ms
    };
    assert_eq!(oldest_ms().await, None, "no job is due");
    sleep(30 * SECOND).await;
    let ready_after_ms = oldest_ms().await.unwrap() - created_ms;
    assert!((10_000..12_000).contains(&ready_after_ms), "{ready_after_ms}");
}

#[tokio::test(start_paused = true)]
async fn missing_handler_is_an_alarm_after_a_minute_until_a_worker_has_it() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let register = async |handlers: &[&str]| {
        let profile = proto::WorkerProfile {
            handlers: handlers.iter().map(|name| (*name).to_owned()).collect(),
            heartbeat_interval_ms: 600_000,
            ..Default::default()
        };
        let request = proto::HeartbeatWorkerRequest {
            worker_id: format!("w{}", handlers.len()),
            profile: Some(profile),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), request).await.unwrap();
    };
    let alarms = async |session: Arc<Session>| -> Vec<String> {
        let alarms = fixture.service.alarms(&session).await.unwrap().into_iter();
        let alarms = alarms.filter(|alarm| alarm.kind == proto::AlarmKind::NoHandler);
        alarms.map(|alarm| alarm.text).collect()
    };
    register(&["old"]).await;
    let job = |(handler, delay_ms): (&str, u64)| proto::NewJob {
        input: Some(proto::JobInput { handler: handler.into(), ..Default::default() }),
        delay_ms,
        ..Default::default()
    };
    let jobs = [("old", 0), ("new", 0), ("later", 3_600_000)].map(job).to_vec();
    let request = proto::CreateJobsRequest { queue: "mail".into(), jobs };
    fixture.call(&fixture.client(), request).await.unwrap();
    sleep(50 * SECOND).await;
    assert!(alarms(fixture.admin()).await.is_empty(), "a short wait");

    sleep(20 * SECOND).await;
    let text = "Jobs in queue 'mail' have waited more than a minute. No active worker has the \
                handler 'new'.";
    assert_eq!(alarms(fixture.admin()).await, [text]);
    assert_eq!(alarms(fixture.client()).await, [text]);
    assert!(alarms(fixture.other_client()).await.is_empty(), "the jobs are another client's");
    let series = r#"queue_missing_handlers{namespace="default",queue="mail"}"#;
    Page::scrape(&fixture, 100).await.assert(series, Some(1.0));

    register(&["old", "new"]).await;
    sleep(2 * SURVEY_PAUSE_MIN).await;
    assert!(alarms(fixture.admin()).await.is_empty(), "the alarm should end");
    Page::scrape(&fixture, 100).await.assert(series, Some(0.0));
}

async fn budget_alarms(fixture: &TestNode, session: &Arc<Session>) -> Vec<String> {
    let alarms = fixture.service.alarms(session).await.unwrap().into_iter();
    let alarms = alarms.filter(|alarm| alarm.kind == proto::AlarmKind::BudgetExhausted);
    let node = format!("node {}", fixture.node.cluster.node_id());
    alarms.map(|alarm| alarm.text.replace(&node, "node N")).collect()
}

#[tokio::test(start_paused = true)]
async fn long_wait_is_an_alarm_that_shows_a_tenant_only_its_own_name() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let noisy = tenant(&fixture, "noisy").await;
    let quiet = tenant(&fixture, "quiet").await;
    tokio::spawn(fixture.service.monitor_budgets(100));
    let budget = &fixture.node.budgets.responses;
    let held = budget.charge(noisy.caller.holder(), budget.capacity());
    assert!(budget.acquire_or_notify(quiet.caller.holder(), 1, drop).is_none());
    sleep(2 * SECOND).await;
    assert!(budget_alarms(&fixture, &fixture.admin()).await.is_empty(), "a short wait");
    sleep(4 * SECOND).await;
    let text = "The 'responses' budget of node N has delayed work of namespace 'quiet'. Others \
                hold most of it.";
    assert_eq!(budget_alarms(&fixture, &quiet).await, [text]);
    let full_text = format!("{text} Largest holder: namespace 'noisy'.");
    assert_eq!(budget_alarms(&fixture, &fixture.admin()).await, [full_text]);
    assert!(budget_alarms(&fixture, &noisy).await.is_empty());
    let page = Page::scrape(&fixture, 100).await;
    for metric in ["budget_waiters", "budget_waits_total", "budget_exhausted"] {
        page.assert(&format!(r#"{metric}{{resource="responses",namespace="quiet"}}"#), Some(1.0));
    }
    let capacity = Some(budget.capacity() as f64);
    page.assert(r#"budget_capacity{resource="responses"}"#, capacity);
    page.assert(r#"budget_held{resource="responses",namespace="noisy"}"#, capacity);

    budget.try_acquire(noisy.caller.holder(), 1).unwrap_err();
    sleep(3 * SECOND).await;
    let text = "The 'responses' budget of node N has rejected work of namespace 'noisy'. Its own \
                share is used up.";
    assert_eq!(budget_alarms(&fixture, &noisy).await, [text]);
    drop(held);
    sleep(33 * SECOND).await;
    assert!(budget_alarms(&fixture, &fixture.admin()).await.is_empty(), "the alarms should end");
}

#[tokio::test(start_paused = true)]
async fn lone_namespace_gets_an_alarm_for_a_stall_but_not_for_backpressure() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let busy = tenant(&fixture, "busy").await;
    tokio::spawn(fixture.service.monitor_budgets(100));
    let holder = busy.caller.holder();
    let budgets = &fixture.node.budgets;
    let overload = async |seconds: u32| {
        for _ in 0..seconds {
            let _ = budgets.proposals.reject(holder);
            budgets.attempts.count_wait(holder.tenant);
            sleep(SECOND).await;
        }
    };
    overload(20).await;
    assert!(budget_alarms(&fixture, &busy).await.is_empty());
    overload(20).await;
    let text = "The 'attempts' budget of node N has delayed work of namespace 'busy'. Its own \
                share is used up.";
    assert_eq!(budget_alarms(&fixture, &busy).await, [text]);
}

#[tokio::test(start_paused = true)]
async fn budget_series_beyond_the_limit_are_combined() {
    let fixture = TestNode::start().await;
    tokio::spawn(fixture.service.monitor_budgets(1));
    let budget = &fixture.node.budgets.responses;
    let holder = |tenant| Holder { tenant, client: 1 };
    let _held = budget.charge(holder(Tenant::Administrators), budget.capacity());
    for tenant in [Tenant::Administrators, Tenant::Anonymous, Tenant::Anonymous] {
        budget.try_acquire(holder(tenant), 1).unwrap_err();
    }
    sleep(SECOND).await;
    let page = Page::scrape(&fixture, 1).await;
    for (namespace, rejections, exhausted) in [
        ("(administrators)", Some(1.0), Some(1.0)),
        ("(anonymous)", None, None),
        ("(other)", Some(2.0), Some(1.0)),
    ] {
        let labels = format!(r#"{{resource="responses",namespace="{namespace}"}}"#);
        page.assert(&format!("budget_rejections_total{labels}"), rejections);
        page.assert(&format!("budget_exhausted{labels}"), exhausted);
    }
}

#[tokio::test(start_paused = true)]
async fn frequent_scrapes_share_one_survey() {
    const SERIES: &str = r#"namespace_tasks{namespace="default"}"#;
    let fixture = TestNode::start().await;
    Page::scrape(&fixture, 100).await.assert(SERIES, Some(0.0));
    fixture.create_task().await;
    Page::scrape(&fixture, 100).await.assert(SERIES, Some(0.0));
    sleep(SURVEY_PAUSE_MIN).await;
    Page::scrape(&fixture, 100).await.assert(SERIES, Some(1.0));
}

#[tokio::test(start_paused = true)]
async fn workers_and_quota_usage_are_reported() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.create_task().await;
    let quota = Some(proto::Quota { tasks: 4, ..Default::default() });
    let request = proto::PutQuotaRequest { quota, ..Default::default() };
    fixture.call(&fixture.admin(), request).await.unwrap();
    let profile =
        Some(proto::WorkerProfile { slots: 3, heartbeat_interval_ms: 5_000, ..Default::default() });
    let beat =
        proto::HeartbeatWorkerRequest { worker_id: "w".into(), profile, ..Default::default() };
    fixture.call(&fixture.with_role(Role::Worker), beat).await.unwrap();
    let page = Page::scrape(&fixture, 100).await;
    page.assert(r#"quota_usage_ratio{resource="tasks"}"#, Some(0.25));
    page.assert(r#"workers{state="active"}"#, Some(1.0));
    page.assert("worker_slots", Some(3.0));
}

#[tokio::test(start_paused = true)]
async fn requests_are_counted_by_code_and_long_polls_are_not_timed() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.create_task().await;
    let worker = fixture.with_role(Role::Worker);
    fixture.expect_rejection(&worker, local_task()).await;
    // This is the entry point of TCP and gRPC.
    let request = Payload::RegistrationRequest(local_task());
    fixture.service.clone().respond(fixture.client(), request).await.unwrap();
    let poll = proto::PollQueuesRequest {
        queues: vec!["q".into()],
        worker_id: "w".into(),
        slots: 1,
        wait_ms: 20_000,
        free: None,
        prefetch: false,
    };
    submit(&fixture, "q", &[10_000]).await;
    fixture.call(&worker, poll).await.unwrap();
    let page = Page::scrape(&fixture, 100).await;
    page.assert(r#"requests_total{operation="create_task",code="ok"}"#, Some(2.0));
    page.assert(r#"requests_total{operation="create_task",code="unauthorized"}"#, Some(1.0));
    page.assert(r#"request_duration_seconds_count{operation="create_task"}"#, Some(3.0));
    page.assert(r#"requests_total{operation="create_jobs",code="ok"}"#, Some(1.0));
    page.assert(r#"requests_total{operation="poll_queues",code="ok"}"#, Some(1.0));
    page.assert(r#"request_duration_seconds_count{operation="poll_queues"}"#, None);
}

#[tokio::test(start_paused = true)]
async fn forwarded_request_counts_once() {
    const SERIES: &str = r#"requests_total{operation="create_task",code="ok"}"#;
    let leader = TestNode::start().await.with_all_shards().await;
    let response = leader.call(&leader.client(), remote_task()).await.unwrap();
    let response = ScriptedResponse::respond(response.into());
    let (fixture, peer) = TestNode::start().await.with_scripted_leader([response]);
    fixture.call(&fixture.client_without_redirects(), remote_task()).await.unwrap();
    Page::scrape(&fixture, 100).await.assert(SERIES, Some(1.0));

    let forwarded = peer.requests().remove(0);
    Box::pin(crate::api::execute_forwarded(&leader.node, leader.client(), forwarded)).await;
    let page = Page::scrape(&leader, 100).await;
    page.assert("tasks_pending", Some(2.0));
    page.assert(SERIES, Some(1.0));
}
