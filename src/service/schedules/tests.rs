//! End-to-end timetable tests on one node, from the request to the task history. The test clock
//! starts on 2027-01-15 at 08:00 UTC.

use std::time::Duration;

use boomerang_core::timetable::{
    BACKFILL_BASE, Context, Overlap, Timetable, Zone, bundled_zones, seed,
};
use boomerang_dispatch::DispatchSettings;
use boomerang_shard::CHILD_TASKS_MAX;
use boomerang_wire::convert::{task_for_job, timetable_to};
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::occurrence::{Outcome, Reason};
use boomerang_wire::proto::{GetTaskRequest, Occurrence, Task, TaskDetails};
use tokio::time::sleep;

use crate::test_util::{HOUR_MS, TestNode, assert_problem};

fn each_second() -> Timetable {
    Timetable::cron("* * * * * *")
}

fn schedule(timetable: &Timetable) -> Task {
    Task {
        name: "s".into(),
        schedule: true,
        timetable: Some(timetable_to(timetable).into()),
        ..Task::default()
    }
}

async fn details(fixture: &TestNode) -> TaskDetails {
    fixture
        .call(&fixture.client(), GetTaskRequest { task_id: "@s".into(), ..Default::default() })
        .await
        .unwrap()
        .task
        .unwrap()
}

async fn wait_for_occurrence(fixture: &TestNode, occurrence: u64) {
    fixture
        .wait_until("the occurrence is reached", async || {
            (details(fixture).await.occurrence >= occurrence).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn creating_a_schedule_after_its_end_is_too_late() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let end_ms = fixture.node.clock.now_ms() + 2_500;
    let recurrence = proto::Recurrence { until_ms: end_ms, ..Default::default() };
    let tasks = [
        schedule(&Timetable { end_ms: Some(end_ms), ..each_second() }),
        schedule(&Timetable { at_ms: vec![end_ms], ..Timetable::default() }),
        Task {
            repeat_interval_ms: 1_000,
            recurrence: Some(recurrence),
            timetable: None,
            ..schedule(&each_second())
        },
    ];
    sleep(Duration::from_secs(5)).await;
    for task in tasks {
        let problem = fixture.call(&fixture.client(), task).await.unwrap_err();
        assert_problem("an ended schedule", &problem, Code::TooLate, "no due time left");
    }
    // Ending a live schedule in that way would leave it running.
    fixture.call(&fixture.client(), schedule(&each_second())).await.unwrap();
    let ended = schedule(&Timetable { end_ms: Some(end_ms), ..each_second() });
    assert!(fixture.call(&fixture.client(), ended).await.unwrap_err().text.contains("never due"));
}

async fn move_berlin_to_london(fixture: &TestNode) {
    let (_, london) = bundled_zones().find(|(name, _)| *name == "Europe/London").unwrap();
    let zones = vec![proto::ZoneData { name: "Europe/Berlin".into(), tzif: london.into() }];
    let update = proto::UpdateZonesRequest { zones, version: "test".into(), dry_run: false };
    assert_eq!(
        fixture.call(&fixture.admin(), update).await.unwrap().changed_zones,
        ["Europe/Berlin"]
    );
}

/// Reads all pages of the schedule's history, oldest entry first.
async fn full_history(fixture: &TestNode) -> Vec<Occurrence> {
    let mut entries = Vec::new();
    let mut history_token = String::new();
    loop {
        let request = GetTaskRequest {
            task_id: "@s".into(),
            history: true,
            history_limit: 2,
            history_token,
            ..Default::default()
        };
        let page = fixture.call(&fixture.client(), request).await.unwrap();
        entries.extend(page.history);
        history_token = page.next_history_token;
        if history_token.is_empty() {
            entries.reverse();
            return entries;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn history_records_each_due_time_once_across_pause() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture
        .call(&fixture.client(), schedule(&Timetable { spread_ms: 300, ..each_second() }))
        .await
        .unwrap();
    wait_for_occurrence(&fixture, 2).await;
    let pause = |paused, note: &str| proto::PauseTaskRequest {
        task_id: "@s".into(),
        paused,
        note: note.into(),
    };
    fixture.call(&fixture.client(), pause(true, "repairs")).await.unwrap();
    assert_eq!(details(&fixture).await.pause_note, "repairs");
    sleep(Duration::from_millis(3_500)).await;
    let resumed = fixture.call(&fixture.client(), pause(false, "")).await.unwrap();
    assert!(
        resumed.scheduled_time_ms > fixture.node.clock.now_ms(),
        "resume must return a future due time: {resumed:?}"
    );
    assert_eq!(details(&fixture).await.pause_note, "");
    wait_for_occurrence(&fixture, 7).await;
    let entries = full_history(&fixture).await;
    let actual: Vec<_> = entries
        .iter()
        .map(|entry| (entry.occurrence, entry.count, entry.outcome(), entry.reason()))
        .collect();
    let acknowledged = |number| (number, 1, Outcome::Succeeded, Reason::NoReason);
    assert_eq!(
        actual,
        [
            acknowledged(0),
            acknowledged(1),
            (2, 3, Outcome::Skipped, Reason::Paused),
            acknowledged(5),
            acknowledged(6)
        ]
    );
    for entry in &entries {
        assert_eq!(entry.due_ms, entries[0].due_ms + 1_000 * entry.occurrence, "{entry:?}");
        assert!(
            entry.attempts == 0 || entry.fired_ms >= entry.due_ms + entry.spread_ms,
            "an occurrence should not be dispatched early: {entry:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn occurrences_over_history_limit_appear_as_gap() {
    let fixture = TestNode::start_with(DispatchSettings {
        history_per_namespace_max: Some(4),
        ..Default::default()
    })
    .await;
    let fixture = fixture.with_all_shards().await;
    fixture.call(&fixture.client(), schedule(&each_second())).await.unwrap();
    wait_for_occurrence(&fixture, 13).await;
    // The schedule itself keeps the first ten.
    assert_eq!(
        full_history(&fixture).await[10..],
        [Occurrence { occurrence: 10, count: 3, ..Default::default() }]
    );
}

#[tokio::test(start_paused = true)]
async fn last_occurrences_outlast_retention_and_replacement() {
    for overlap in [Overlap::Skip, Overlap::Allow] {
        let fixture = TestNode::start().await.with_all_shards().await;
        let now_ms = fixture.node.clock.now_ms();
        let at_ms = vec![now_ms + 2_000, now_ms + 3_000, now_ms + 4_000, now_ms + 999 * HOUR_MS];
        let first = schedule(&Timetable { at_ms, overlap, ..Timetable::default() });
        let first_id = fixture.call(&fixture.client(), first.clone()).await.unwrap().task_id;
        sleep(Duration::from_secs(6)).await;
        let recent = full_history(&fixture).await;
        assert_eq!(recent.len(), 3, "{recent:?}");

        fixture.advance_shard_time(48 * HOUR_MS).await;
        assert_eq!(full_history(&fixture).await, recent);

        let yearly = schedule(&Timetable::cron("0 0 1 1 *"));
        assert!(fixture.call(&fixture.client(), yearly.clone()).await.unwrap().replaced);
        let earlier =
            recent.into_iter().map(|entry| Occurrence { task_id: first_id.clone(), ..entry });
        assert_eq!(full_history(&fixture).await, Vec::from_iter(earlier));

        let delete = proto::CancellationRequest { task_id: "@s".into() };
        fixture.call(&fixture.client(), delete).await.unwrap();
        fixture.call(&fixture.client(), yearly).await.unwrap();
        assert_eq!(full_history(&fixture).await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_is_part_of_the_definition_and_counts_per_occurrence() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture.call(&fixture.client(), schedule(&each_second())).await.unwrap();
    let expiring = Task { expires_after_ms: 900, ..schedule(&each_second()) };
    assert!(fixture.call(&fixture.client(), expiring).await.unwrap().replaced);
    wait_for_occurrence(&fixture, 3).await;
    let entries = full_history(&fixture).await;
    assert!(entries.iter().all(|entry| entry.outcome() == Outcome::Succeeded), "{entries:?}");
}

#[tokio::test(start_paused = true)]
async fn history_warns_before_dropping_entries() {
    // History usage is checked once a minute.
    let fixture = TestNode::start_with(DispatchSettings {
        history_per_namespace_max: Some(10),
        ..Default::default()
    })
    .await;
    let mut fixture = fixture.with_all_shards().await;
    fixture.call(&fixture.client(), schedule(&Timetable::cron("30 * * * * *"))).await.unwrap();
    assert_eq!(fixture.removals.recv().await.unwrap().action, "history.nearly_full");
    assert!(
        (80..=100).contains(&fixture.leader_state().counts().history_limit_percent),
        "history usage should be 80% to 100% of the limit"
    );
    assert_eq!(fixture.removals.recv().await.unwrap().action, "history.left_out");
}

#[tokio::test(start_paused = true)]
async fn zone_and_date_list_updates_move_next_due_time() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let noon = Timetable {
        zone: Some("Europe/Berlin".into()),
        except_dates: vec!["off".into()],
        ..Timetable::cron("0 12 * * *")
    };
    assert_problem(
        "no list",
        &fixture.expect_rejection(&fixture.client(), schedule(&noon)).await,
        Code::InvalidRequest,
        "except_dates",
    );
    let exclude_date = |date: &str| proto::PutDateListRequest {
        name: "off".into(),
        dates: vec![date.into()],
        note: String::new(),
    };
    fixture.call(&fixture.admin(), exclude_date("2027-12-25")).await.unwrap();
    let first_ms =
        fixture.call(&fixture.client(), schedule(&noon)).await.unwrap().scheduled_time_ms;
    let is_delayed_by = async |hours: u64| {
        (details(&fixture).await.expiration_ms == first_ms + hours * HOUR_MS).then_some(())
    };

    move_berlin_to_london(&fixture).await;
    fixture
        .wait_until("the due time follows the new zone rules", async || is_delayed_by(1).await)
        .await;

    fixture.call(&fixture.admin(), exclude_date("2027-01-15")).await.unwrap();
    fixture.wait_until("the excluded date is skipped", async || is_delayed_by(25).await).await;
    fixture
        .call(&fixture.admin(), proto::DeleteDateListRequest { name: "off".into() })
        .await
        .unwrap();
    fixture.wait_until("the date is no longer skipped", async || is_delayed_by(1).await).await;
}

#[tokio::test(start_paused = true)]
async fn excluded_schedule_applies_to_previews_and_backfills() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture
        .call(
            &fixture.client(),
            Task { name: "odd".into(), ..schedule(&Timetable::cron("0 1-23/2 * * *")) },
        )
        .await
        .unwrap();
    let even_hours = schedule(&Timetable {
        except_schedules: vec!["odd".into()],
        ..Timetable::cron("0 * * * *")
    });
    let ten_am_ms =
        fixture.call(&fixture.client(), even_hours.clone()).await.unwrap().scheduled_time_ms;
    assert!(fixture.call(&fixture.client(), even_hours).await.unwrap().duplicate);
    let preview =
        proto::PreviewScheduleRequest { task_id: "@s".into(), count: 1, ..Default::default() };
    let due_times = fixture.call(&fixture.client(), preview).await.unwrap().instants;
    let actual: Vec<_> =
        due_times.iter().map(|entry| (entry.due_ms, entry.excluded_by.as_str())).collect();
    assert_eq!(actual, [(ten_am_ms - HOUR_MS, "schedule:odd"), (ten_am_ms, "")]);

    let backfill = proto::BackfillTaskRequest {
        task_id: "@s".into(),
        from_ms: ten_am_ms - 6 * HOUR_MS,
        until_ms: u64::MAX,
    };
    assert_eq!(fixture.call(&fixture.client(), backfill).await.unwrap().occurrences, 3);
    let entries = fixture
        .wait_until("all three occurrences have run", async || {
            Some(full_history(&fixture).await).filter(|entries| entries.len() == 3)
        })
        .await;
    let numbers: Vec<_> = entries.iter().map(|entry| entry.occurrence).collect();
    assert_eq!(numbers, [6, 4, 2].map(|hours| BACKFILL_BASE + ten_am_ms - hours * HOUR_MS));
}

#[tokio::test(start_paused = true)]
async fn occurrence_cancels_previous_job() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let callback = task_for_job("mail", &proto::NewJob::default()).callback;
    let task = Task {
        callback,
        ..schedule(&Timetable { overlap: Overlap::CancelPrevious, ..each_second() })
    };
    fixture.call(&fixture.client(), task).await.unwrap();
    wait_for_occurrence(&fixture, 3).await;
    let list = proto::ListJobsRequest { queue: "mail".into(), ..Default::default() };
    let jobs = async || fixture.call(&fixture.client(), list.clone()).await.unwrap().jobs.len();
    fixture
        .wait_until("the third job is submitted", async || (jobs().await == 3).then_some(()))
        .await;
    let actual: Vec<_> = full_history(&fixture)
        .await
        .iter()
        .map(|entry| (entry.occurrence, entry.reason()))
        .collect();
    assert_eq!(
        actual,
        [(0, Reason::Superseded), (1, Reason::Superseded)],
        "the third occurrence is in flight and must not appear as a gap"
    );
    let poll = proto::PollQueuesRequest {
        queues: vec!["mail".into()],
        worker_id: "w".into(),
        slots: 9,
        wait_ms: 100,
        free: None,
        prefetch: false,
    };
    assert_eq!(
        fixture.call(&fixture.admin(), poll).await.unwrap().leases.len(),
        1,
        "only the latest job should be left"
    );
}

#[tokio::test(start_paused = true)]
async fn previous_job_is_cancelled_after_an_edit_of_the_target() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let callback = |queue| task_for_job(queue, &proto::NewJob::default()).callback;
    let timetable = Timetable { overlap: Overlap::CancelPrevious, ..each_second() };
    let task = Task { callback: callback("old"), ..schedule(&timetable) };
    fixture.call(&fixture.client(), task).await.unwrap();
    let list = proto::ListJobsRequest { queue: "old".into(), ..Default::default() };
    let jobs = async || fixture.call(&fixture.client(), list.clone()).await.map(|page| page.jobs);
    fixture.wait_until("a job is submitted", async || jobs().await.ok()?.pop()).await;
    let edit = proto::UpdateTaskRequest {
        task_id: "@s".into(),
        callback: callback("new"),
        ..Default::default()
    };
    fixture.call(&fixture.client(), edit).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let states: Vec<_> = jobs().await.unwrap().iter().map(proto::Job::state).collect();
    assert_eq!(states, [proto::job::State::Cancelled]);
}

#[tokio::test(start_paused = true)]
async fn replaced_schedule_keeps_control_of_its_job() {
    use proto::job::State::{Cancelled, Queued};

    for overlap in [Overlap::Skip, Overlap::Allow, Overlap::CancelPrevious] {
        let fixture = TestNode::start().await.with_all_shards().await;
        let client = fixture.client();
        let put = async |queue| {
            let callback = task_for_job(queue, &proto::NewJob::default()).callback;
            let task = Task { callback, ..schedule(&Timetable { overlap, ..each_second() }) };
            fixture.call(&client, task).await.unwrap();
        };
        let list = proto::ListJobsRequest { queue: "old".into(), ..Default::default() };
        let old_job = async || fixture.call(&client, list.clone()).await.ok()?.jobs.pop();
        let state_later = async || {
            sleep(Duration::from_secs(3)).await;
            old_job().await.unwrap().state()
        };
        put("old").await;
        fixture.wait_until("a job is submitted", &old_job).await;
        sleep(Duration::from_millis(100)).await;
        if overlap == Overlap::Skip {
            let pause = proto::PauseTaskRequest {
                task_id: "@s".into(),
                paused: true,
                ..Default::default()
            };
            fixture.call(&client, pause).await.unwrap();
        }
        put("new").await;
        put("newer").await;
        let expected = if overlap == Overlap::CancelPrevious { Cancelled } else { Queued };
        assert_eq!(state_later().await, expected, "{overlap:?}");
        fixture.call(&client, proto::CancellationRequest { task_id: "@s".into() }).await.unwrap();
        assert_eq!(state_later().await, Cancelled, "{overlap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn changed_schedule_waits_for_its_previous_job() {
    let by_timetable = schedule(&each_second());
    let by_interval = Task { timetable: None, repeat_interval_ms: 1_000, ..by_timetable.clone() };
    for task in [by_timetable, by_interval] {
        let fixture = TestNode::start().await.with_all_shards().await;
        let client = fixture.client();
        let put = async |queue| {
            let callback = task_for_job(queue, &proto::NewJob::default()).callback;
            fixture.call(&client, Task { callback, ..task.clone() }).await.unwrap();
        };
        let job_in = async |queue: &str| {
            let list = proto::ListJobsRequest { queue: queue.into(), ..Default::default() };
            fixture.call(&client, list).await.ok()?.jobs.pop()
        };
        put("old").await;
        let old = fixture.wait_until("a job is submitted", async || job_in("old").await).await;
        for queue in ["new", "newer"] {
            put(queue).await;
            sleep(Duration::from_secs(3)).await;
            assert_eq!([job_in("new").await, job_in("newer").await], [None, None]);
        }
        fixture.call(&client, proto::CancelJobRequest { job_id: old.job_id }).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert!(job_in("new").await.is_some());
        assert_eq!(job_in("newer").await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn schedule_that_cannot_keep_up_raises_an_alarm() {
    let by_timetable = schedule(&Timetable::cron("*/10 * * * * *"));
    let by_interval = Task { timetable: None, repeat_interval_ms: 10_000, ..by_timetable.clone() };
    for task in [by_timetable, by_interval] {
        let fixture = TestNode::start().await.with_all_shards().await;
        let client = fixture.client();
        let callback = task_for_job("q", &proto::NewJob::default()).callback;
        fixture.call(&client, Task { callback, ..task }).await.unwrap();
        let has_alarm = async |session| {
            let alarms = fixture.service.alarms(&session).await.unwrap();
            alarms.iter().any(|alarm| alarm.kind == proto::AlarmKind::ScheduleBehind)
        };
        let end_job_after = async |seconds| {
            let list = proto::ListJobsRequest {
                queue: "q".into(),
                state: proto::job::State::Queued.into(),
                ..Default::default()
            };
            let queued = async || fixture.call(&client, list.clone()).await.ok()?.jobs.pop();
            let mut job = queued().await;
            for _ in 0..20 {
                if job.is_none() {
                    sleep(Duration::from_secs(1)).await;
                    job = queued().await;
                }
            }
            sleep(Duration::from_secs(seconds)).await;
            let was_raised = has_alarm(fixture.client()).await;
            let job_id = job.expect("an occurrence has submitted a job").job_id;
            let cancel = proto::CancelJobRequest { job_id };
            fixture.call(&client, cancel).await.unwrap();
            was_raised
        };
        assert!(!end_job_after(1).await, "on time");
        assert!(end_job_after(70).await, "one occurrence holds back the others");
        assert!(!end_job_after(1).await, "it has skipped only once");
        for _ in 0..3 {
            end_job_after(25).await;
        }
        assert!(!has_alarm(fixture.other_client()).await);
        assert!(end_job_after(0).await, "it has skipped three times in a row");
        end_job_after(0).await;
        assert!(!end_job_after(0).await, "it has caught up");
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_a_schedule_cancels_its_jobs() {
    for (overlap, count) in [(Overlap::Skip, 1), (Overlap::Allow, 3), (Overlap::CancelPrevious, 3)]
    {
        let fixture = TestNode::start().await.with_all_shards().await;
        let callback = task_for_job("mail", &proto::NewJob::default()).callback;
        fixture
            .call(
                &fixture.client(),
                Task { callback, ..schedule(&Timetable { overlap, ..each_second() }) },
            )
            .await
            .unwrap();
        let jobs = async || {
            fixture.call(&fixture.client(), proto::ListJobsRequest::default()).await.unwrap().jobs
        };
        fixture
            .wait_until("the jobs are submitted", async || {
                (jobs().await.len() == count).then_some(())
            })
            .await;

        let cancel = proto::CancellationRequest { task_id: "@s".into() };
        assert!(fixture.call(&fixture.client(), cancel).await.unwrap().in_flight, "{overlap:?}");
        sleep(Duration::from_secs(5)).await;
        let states: Vec<_> = jobs().await.iter().map(proto::Job::state).collect();
        assert_eq!(states, vec![proto::job::State::Cancelled; count], "{overlap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_occurrences_are_skipped_beyond_cap() {
    let fixture = TestNode::start().await.with_all_shards().await;
    // No worker leases the jobs, so no occurrence finishes.
    let callback = task_for_job("mail", &proto::NewJob::default()).callback;
    let task =
        Task { callback, ..schedule(&Timetable { overlap: Overlap::Allow, ..each_second() }) };
    let first_ms = fixture.call(&fixture.client(), task).await.unwrap().scheduled_time_ms;
    let cap = CHILD_TASKS_MAX as u64;
    wait_for_occurrence(&fixture, cap + 2).await;
    let entries = full_history(&fixture).await;
    let actual: Vec<_> = entries
        .iter()
        .map(|entry| (entry.occurrence, entry.due_ms, entry.outcome(), entry.reason()))
        .collect();
    let skipped =
        |number: u64| (number, first_ms + 1_000 * number, Outcome::Skipped, Reason::OverCap);
    assert_eq!(
        actual,
        [skipped(cap), skipped(cap + 1)],
        "the first {cap} occurrences are in flight and must not appear as a gap"
    );
}

#[tokio::test(start_paused = true)]
async fn zone_update_does_not_repeat_finished_occurrence() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let soon_s = fixture.node.clock.now_ms() % HOUR_MS / 1_000 + 5;
    let daily = schedule(&Timetable::cron(&format!(
        "CRON_TZ=Europe/Berlin {} {} 9 * * *",
        soon_s % 60,
        soon_s / 60
    )));
    let ran_ms = fixture.call(&fixture.client(), daily.clone()).await.unwrap().scheduled_time_ms;
    wait_for_occurrence(&fixture, 1).await;
    move_berlin_to_london(&fixture).await;
    let is_tomorrow =
        async || (details(&fixture).await.expiration_ms == ran_ms + 25 * HOUR_MS).then_some(());
    fixture.wait_until("the schedule is due tomorrow", &is_tomorrow).await;
    let preview =
        proto::PreviewScheduleRequest { task_id: "@s".into(), count: 1, ..Default::default() };
    assert_eq!(
        fixture.call(&fixture.client(), preview).await.unwrap().instants[0].due_ms,
        ran_ms + 25 * HOUR_MS
    );
    assert!(
        fixture
            .call(&fixture.client(), Task { payload: "new".into(), ..daily })
            .await
            .unwrap()
            .replaced
    );
    fixture.wait_until("the replacement is due tomorrow too", &is_tomorrow).await;
}

#[tokio::test(start_paused = true)]
async fn occurrence_cancels_previous_workflow_run() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let text = r#"{"steps": [{"id": "a", "signal": "go"}]}"#.into();
    fixture
        .call(
            &fixture.client(),
            proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() },
        )
        .await
        .unwrap();
    let protocol = proto::callback_config::Protocol::Workflow.into();
    let callback =
        Some(proto::CallbackConfig { protocol, endpoint: "w".into(), ..Default::default() });
    let timetable = Timetable { overlap: Overlap::CancelPrevious, count: Some(3), ..each_second() };
    fixture
        .call(&fixture.client(), Task { callback, payload: "{}".into(), ..schedule(&timetable) })
        .await
        .unwrap();
    let list_runs = async || {
        fixture.call(&fixture.client(), proto::ListRunsRequest::default()).await.unwrap().runs
    };
    let runs = fixture
        .wait_until("three workflow runs have started", async || {
            Some(list_runs().await).filter(|runs| runs.len() == 3)
        })
        .await;
    let cancelled = runs.iter().filter(|run| run.state() == proto::run::State::Cancelled);
    assert_eq!(cancelled.count(), 2, "{runs:?}");
}

/// The values of `H` cron fields depend on no cluster state, so boomtool can compute the same due
/// times offline.
#[tokio::test(start_paused = true)]
async fn hashed_cron_depends_only_on_namespace_and_name() {
    let fixture = TestNode::start().await.with_all_shards().await;
    fixture
        .call(
            &fixture.admin(),
            proto::PutNamespaceRequest { name: "shop".into(), ..Default::default() },
        )
        .await
        .unwrap();
    let timetable = Timetable::cron("H H H 1 6 *");
    for (namespace, session) in [("default", fixture.client()), ("shop", fixture.admin_of("shop"))]
    {
        let offline =
            timetable.compile(&Context::new(Zone::utc(), seed(namespace, "s"), 0)).unwrap();
        let due_ms = fixture.call(&session, schedule(&timetable)).await.unwrap().scheduled_time_ms;
        assert_eq!(due_ms, offline.first(fixture.node.clock.now_ms()).unwrap(), "in {namespace}");
    }
}

#[tokio::test(start_paused = true)]
async fn timetable_and_its_copies_count_against_byte_quota() {
    let fixture = TestNode::start().await.with_all_shards().await;
    let quota = Some(proto::Quota { payload_bytes: 1_000, ..Default::default() });
    fixture
        .call(&fixture.admin(), proto::PutQuotaRequest { quota, ..Default::default() })
        .await
        .unwrap();
    let now_ms = fixture.node.clock.now_ms();
    let hours = |count: u64| {
        schedule(&Timetable {
            at_ms: (1..=count).map(|hour| now_ms + hour * HOUR_MS).collect(),
            ..Timetable::default()
        })
    };
    fixture.call(&fixture.client(), hours(100)).await.unwrap();
    let copy = schedule(&Timetable {
        except_schedules: vec!["s".into()],
        ..Timetable::cron("30 * * * *")
    });
    for (case, task) in [("larger", hours(130)), ("a copy", Task { name: "t".into(), ..copy })] {
        assert_problem(
            case,
            &fixture.expect_rejection(&fixture.client(), task).await,
            Code::LimitReached,
            "1000 bytes",
        );
    }
    assert!(
        fixture.call(&fixture.client(), hours(90)).await.unwrap().replaced,
        "a smaller timetable should need no additional quota"
    );
    let usage = fixture.call(&fixture.client(), proto::GetStatsRequest::default()).await.unwrap();
    let usage = usage.client.unwrap();
    let bytes = usage.payload_bytes - usage.history_bytes;
    assert!((720..900).contains(&bytes), "90 times of 8 bytes should count: {usage:?}");
}
