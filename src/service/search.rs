//! Finds tasks, jobs, runs, schedules and dead letters by ID, key or label.
//!
//! A search has no index of its own. It reads one page from each list that can match, with the
//! caller's session, so the permissions and scan limits of those lists apply. It reads one list at
//! a time, because a request's memory budget covers one page, and a client has few reader threads.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{DeadLetterId, InstantMs, ItemId};
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::search_result::Kind;
use boomerang_wire::proto::{
    self, DeadLetterFilter, ListJobsRequest, ListRunsRequest, ListTasksRequest, SearchGap,
    SearchRequest, SearchResponse, SearchResult, TaskState, WaitingOn, waiting_on,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::erased::call;
use crate::routing::pages::page_budget;

const QUERY_BYTES_MAX: usize = 1_024;
/// For all sources together.
const TIME_LIMIT: Duration = Duration::from_secs(5);
/// The part of a response that is reserved for `incomplete`.
const GAP_BYTES: usize = 2_048;
/// The task list includes schedules.
const TASK_KINDS: &[Kind] = &[Kind::Task, Kind::Schedule];

pub(crate) async fn search(
    service: &Service,
    session: &Arc<Session>,
    request: SearchRequest,
) -> Result<SearchResponse, Problem> {
    let SearchRequest { query, limit } = request;
    check_field_size("query", query.len(), QUERY_BYTES_MAX)?;
    if query.is_empty() {
        return Err(Problem::invalid("query", "must not be empty"));
    }
    // A redirect would fail the lookup of an ID in another node's shard.
    let session = Arc::new(Session::internal(session.caller.clone(), None, session.limits));
    let deadline = Instant::now() + TIME_LIMIT;
    let mut sources = Sources { node: &service.node, session, limit, deadline, calls: Vec::new() };
    sources.add_ids(&query);
    if query.contains('=') {
        sources.add_lists("", vec![query.clone()]);
    }
    // A key can contain '=' too, as Base64 does.
    sources.add_lists(&query, Vec::new());
    sources.add_jobs(ListJobsRequest { concurrency_key: query.clone(), ..Default::default() });
    sources.add_schedules(&query);
    let mut results: Vec<SearchResult> = Vec::new();
    let mut gaps: BTreeMap<Kind, String> = BTreeMap::new();
    for source in sources.calls {
        let (found, source_gaps) = source.await;
        results.extend(found);
        gaps.extend(source_gaps);
    }
    // Two sources can find the same item, and it can change between their reads.
    results.sort_by(|a, b| (a.kind, &a.id).cmp(&(b.kind, &b.id)));
    results.dedup_by(|a, b| a.kind == b.kind && a.id == b.id);
    results.sort_by_key(|result| (!result.parent.is_empty(), Reverse(result.at_ms)));

    let mut budget = page_budget(&service.node, limit);
    budget.bytes = budget.bytes.saturating_sub(GAP_BYTES);
    let overflow = (0..results.len()).find(|&index| !budget.admit(index, &results[index]));
    for result in results.split_off(overflow.unwrap_or(results.len())) {
        gaps.entry(result.kind())
            .or_insert_with(|| "more items match than the limit allows".into());
    }
    let incomplete = gaps.into_iter().map(|(kind, reason)| SearchGap { kind: kind.into(), reason });
    Ok(SearchResponse { results, incomplete: incomplete.collect(), ..Default::default() })
}

/// What one source has found, and why it may have missed items of each kind.
type Findings = (Vec<SearchResult>, Vec<(Kind, String)>);

/// The calls that one search makes.
struct Sources<'a> {
    node: &'a Node,
    session: Arc<Session>,
    limit: u32,
    deadline: Instant,
    calls: Vec<BoxFuture<'a, Findings>>,
}

impl Sources<'_> {
    /// `read` returns the results in a response, and its next page token.
    fn add<R: Request>(
        &mut self,
        kinds: &'static [Kind],
        request: R,
        read: fn(R::Response) -> (Vec<SearchResult>, String),
    ) {
        let response = call(self.node, self.session.clone(), request).boxed();
        let deadline = self.deadline;
        let findings = async move {
            let page = timeout_at(deadline, response).await.map(|response| response.map(read));
            let (results, reason) = match page {
                Ok(Ok((results, next_token))) if next_token.is_empty() => (results, None),
                Ok(Ok((results, _))) => {
                    (results, Some("not all items were examined, so more may match".to_owned()))
                }
                Ok(Err(problem)) if problem.code == Code::NotFound => (Vec::new(), None),
                Ok(Err(problem)) => (Vec::new(), Some(problem.text)),
                Err(_) => (Vec::new(), Some("some shards did not respond in time".to_owned())),
            };
            let gaps = kinds.iter().filter_map(|kind| Some((*kind, reason.clone()?)));
            (results, gaps.collect::<Vec<_>>())
        };
        self.calls.push(findings.boxed());
    }

    fn add_ids(&mut self, id: &str) {
        if id.parse::<ItemId>().is_ok() {
            let task = proto::GetTaskRequest { task_id: id.into(), ..Default::default() };
            self.add(TASK_KINDS, task, |found| (convert(found.task, from_task), String::new()));
            let job = proto::GetJobRequest { job_id: id.into(), ..Default::default() };
            self.add(&[Kind::Job], job, |found| (convert(found.job, from_job), String::new()));
            let run = proto::GetRunRequest { run_id: id.into(), ..Default::default() };
            self.add(&[Kind::Run], run, |found| (convert(found.run, from_run), String::new()));
        } else if id.parse::<DeadLetterId>().is_ok() {
            let request = proto::GetDeadLetterRequest { dead_letter_id: id.into() };
            self.add(&[Kind::DeadLetter], request, |found| {
                (convert(found.dead_letter, from_dead_letter), String::new())
            });
        }
    }

    /// Lists the items of every kind that have a key or a label.
    fn add_lists(&mut self, key: &str, labels: Vec<String>) {
        let limit = self.limit;
        self.add_tasks(
            TASK_KINDS,
            ListTasksRequest { key: key.into(), labels: labels.clone(), ..Default::default() },
        );
        self.add_jobs(ListJobsRequest {
            key: key.into(),
            labels: labels.clone(),
            ..Default::default()
        });
        let runs = ListRunsRequest {
            key: key.into(),
            labels: labels.clone(),
            limit,
            ..Default::default()
        };
        self.add(&[Kind::Run], runs, |page| (convert(page.runs, from_run), page.next_token));
        // A failed job stands for its dead letter.
        let filter =
            DeadLetterFilter { key: key.into(), labels, tasks_only: true, ..Default::default() };
        let request =
            proto::ListDeadLettersRequest { filter: Some(filter), limit, ..Default::default() };
        self.add(&[Kind::DeadLetter], request, |page| {
            (convert(page.dead_letters, from_dead_letter), page.next_token)
        });
    }

    fn add_schedules(&mut self, name: &str) {
        for finished in [Some(false), Some(true)] {
            let is_schedule = Some(true);
            let request =
                ListTasksRequest { name: name.into(), is_schedule, finished, ..Default::default() };
            self.add_tasks(&[Kind::Schedule], request);
        }
    }

    fn add_tasks(&mut self, kinds: &'static [Kind], filter: ListTasksRequest) {
        let request = ListTasksRequest { limit: self.limit, ..filter };
        self.add(kinds, request, |page| (convert(page.tasks, from_task), page.next_token));
    }

    fn add_jobs(&mut self, filter: ListJobsRequest) {
        // List top-level jobs and child jobs separately. Children are newer than their parent and
        // have its labels, so they would crowd it out. They have no key.
        let top_level_filters = if filter.key.is_empty() { &[true, false][..] } else { &[true] };
        for &top_level in top_level_filters {
            let request =
                ListJobsRequest { limit: self.limit, top_level: Some(top_level), ..filter.clone() };
            self.add(&[Kind::Job], request, |page| (convert(page.jobs, from_job), page.next_token));
        }
    }
}

fn convert<T>(
    items: impl IntoIterator<Item = T>,
    from: fn(T) -> SearchResult,
) -> Vec<SearchResult> {
    items.into_iter().map(from).collect()
}

/// The end time, or else the due time, or else the creation time. An item that is paused or waits
/// for a signal has no due time.
fn shown_time(ended_ms: InstantMs, due_ms: InstantMs, created_ms: InstantMs) -> InstantMs {
    [ended_ms, due_ms].into_iter().find(|at_ms| *at_ms > 0).unwrap_or(created_ms)
}

fn from_task(task: proto::TaskDetails) -> SearchResult {
    let state = task.state();
    let failure = task.last_failure.filter(|_| state != TaskState::Succeeded);
    let kind = if task.schedule { Kind::Schedule } else { Kind::Task };
    SearchResult {
        kind: kind.into(),
        id: task.task_id,
        at_ms: shown_time(task.ended_ms, task.expiration_ms, task.created_ms),
        state: state.as_str_name().to_ascii_lowercase(),
        name: task.name,
        key: task.key,
        labels: task.labels,
        queue: String::new(),
        error: failure.map(|failure| failure.text).unwrap_or_default(),
        waiting_on: task.waiting_on,
        cancelled_by: task.cancelled_by,
        client_id: task.client_id,
        parent: String::new(),
    }
}

fn from_job(job: proto::Job) -> SearchResult {
    let state = job.state();
    let attempt_error = job.attempts.into_iter().next().map(|attempt| attempt.error);
    SearchResult {
        kind: Kind::Job.into(),
        id: job.job_id,
        at_ms: shown_time(job.ended_ms, job.due_ms, job.created_ms),
        state: state.as_str_name().to_ascii_lowercase(),
        name: if job.name.is_empty() { job.handler } else { job.name },
        key: job.key,
        labels: job.labels,
        queue: job.queue,
        error: job.failure.map(|failure| failure.text).or(attempt_error).unwrap_or_default(),
        waiting_on: job.waiting_on,
        cancelled_by: job.cancelled_by,
        client_id: job.client_id,
        parent: job.parent,
    }
}

fn from_run(run: proto::Run) -> SearchResult {
    let state = run.state();
    let waiting_step = run.waiting_for.first().map(|step| WaitingOn {
        reason: waiting_on::Reason::Signal.into(),
        message: format!("step '{}' waits for its {}", step.step, step.kind),
        ..Default::default()
    });
    SearchResult {
        kind: Kind::Run.into(),
        id: run.run_id,
        at_ms: shown_time(run.ended_ms, run.due_ms, run.created_ms),
        state: state.as_str_name().to_ascii_lowercase(),
        name: if run.name.is_empty() { run.workflow } else { run.name },
        key: run.key,
        labels: run.labels,
        queue: String::new(),
        error: run.reason,
        waiting_on: run.waiting_on.or(waiting_step),
        cancelled_by: run.cancelled_by,
        client_id: run.client_id,
        parent: String::new(),
    }
}

fn from_dead_letter(letter: proto::DeadLetter) -> SearchResult {
    SearchResult {
        kind: Kind::DeadLetter.into(),
        id: letter.dead_letter_id,
        at_ms: letter.died_ms,
        state: "failed".into(),
        name: letter.name,
        key: letter.key,
        labels: letter.labels,
        error: letter.failure.map(|failure| failure.text).unwrap_or_default(),
        client_id: letter.client_id,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::{ReceiverBehavior, TestNode, unrouted_task};

    fn task(key: &str) -> proto::Task {
        let labels = [("customer".to_owned(), "17".to_owned())].into();
        proto::Task { key: key.into(), labels, ..unrouted_task() }
    }

    async fn find(node: &TestNode, query: &str, limit: u32) -> SearchResponse {
        node.call(&node.client(), SearchRequest { query: query.into(), limit }).await.unwrap()
    }

    fn summary(response: &SearchResponse) -> Vec<(Kind, &str)> {
        response.results.iter().map(|result| (result.kind(), result.state.as_str())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn finds_finished_and_unfinished_items_newest_first() {
        let node = TestNode::start().await.with_all_shards().await;
        let client = node.client();
        node.set_receiver_behavior(ReceiverBehavior::Reject);
        node.call(&client, proto::Task { delay_ms: 1, ..task("welcome") }).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let task_id = node.call(&client, task("reminder")).await.unwrap().task_id;
        let cancel = proto::CancellationRequest { task_id: task_id.clone() };
        node.call(&client, cancel).await.unwrap();
        let job = proto::NewJob {
            labels: task("").labels,
            concurrency_key: "tenant".into(),
            delay_ms: 60_000,
            ..Default::default()
        };
        let create = proto::CreateJobsRequest { queue: "q".into(), jobs: vec![job] };
        node.call(&client, create).await.unwrap();
        let schedule = proto::Task {
            name: "digest".into(),
            schedule: true,
            repeat_interval_ms: 3_600_000,
            ..task("")
        };
        node.call(&client, schedule).await.unwrap();

        let all = [
            (Kind::Schedule, "scheduled"),
            (Kind::Job, "scheduled"),
            (Kind::Task, "cancelled"),
            (Kind::Task, "failed"),
            (Kind::DeadLetter, "failed"),
        ];
        for (query, expected) in [
            ("customer=17", &all[..]),
            ("customer=1*", &all[..]),
            ("customer=1", &all[..0]),
            ("digest", &all[..1]),
            ("tenant", &all[1..2]),
            ("reminder", &all[2..3]),
            (task_id.as_str(), &all[2..3]),
            ("welcome", &all[3..]),
        ] {
            let response = find(&node, query, 0).await;
            assert_eq!(summary(&response), expected, "{query}");
            assert_eq!(response.incomplete, [], "{query}");
        }
        assert_eq!(find(&node, "reminder", 0).await.results[0].cancelled_by, "orders");

        let cut = find(&node, "customer=17", 4).await;
        let kinds: Vec<Kind> = cut.incomplete.iter().map(SearchGap::kind).collect();
        assert_eq!((cut.results.len(), kinds), (4, vec![Kind::DeadLetter]));
    }

    #[tokio::test(start_paused = true)]
    async fn job_payloads_do_not_limit_the_results() {
        let node = TestNode::start().await.with_all_shards().await;
        let payload = vec![b'x'; 200_000].into();
        let input = Some(proto::JobInput { handler: "send".into(), payload, ..Default::default() });
        let job = proto::NewJob { input, labels: task("").labels, ..Default::default() };
        for _ in 0..8 {
            let create = proto::CreateJobsRequest { queue: "q".into(), jobs: vec![job.clone()] };
            node.call(&node.client(), create).await.unwrap();
        }
        let response = find(&node, "customer=17", 0).await;
        let names = Vec::from_iter(response.results.iter().map(|result| result.name.as_str()));
        assert_eq!(names, ["send"; 8]);
        assert_eq!(response.incomplete, []);
    }

    #[tokio::test(start_paused = true)]
    async fn finds_key_that_looks_like_label() {
        let node = TestNode::start().await.with_all_shards().await;
        node.call(&node.client(), task("YQ==")).await.unwrap();
        let response = find(&node, "YQ==", 0).await;
        assert_eq!(summary(&response), [(Kind::Task, "scheduled")]);
    }

    #[tokio::test(start_paused = true)]
    async fn unavailable_shard_makes_every_kind_incomplete() {
        let node = TestNode::start().await.with_another_node();
        let response = find(&node, "customer=17", 0).await;
        assert_eq!(response.incomplete.len(), 5, "{response:?}");
    }
}
