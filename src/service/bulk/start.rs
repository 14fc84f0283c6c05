//! Validates and stores a bulk change, which the [runner](crate::bulk::runner) then executes.

use boomerang_core::{AccessScope, IdempotencyHash, LabelHash, Permission};
use boomerang_schema::rows::{BulkAction, BulkResource, BulkSpec};
use boomerang_shard::{BulkUpdate, Reply};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::start_bulk_change_request::Filter;
use boomerang_wire::proto::{
    ListDeadLettersRequest, ListJobsRequest, ListRunsRequest, ListTasksRequest,
    StartBulkChangeRequest, StartBulkChangeResponse, TaskState, job, run,
};
use prost::Message;

use super::{read, store, to_proto};
use crate::auth::authenticator::random_hex;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::ReadPart;
use crate::tasks::list::check_filter;
use crate::workflows::list_runs;
use crate::{Service, dead_letters, jobs};

/// Maximum size of the encoded filter, which is written to the store again after every page of
/// items.
const FILTER_BYTES_MAX: usize = 4_096;

pub(crate) async fn start(
    service: &Service,
    session: &Session,
    request: StartBulkChangeRequest,
) -> Result<StartBulkChangeResponse, Problem> {
    let caller = &session.caller;
    let spec = build_spec(&service.node, session, &request)?;
    let key =
        if request.idempotency_key.is_empty() { random_hex(16) } else { request.idempotency_key };
    // The change's number comes from the key, so a repeated request finds the same change.
    let number = u64::from_be_bytes(
        *IdempotencyHash::new(caller.owner, &key)?.0.first_chunk().expect("8 of 16 bytes"),
    );
    let update = BulkUpdate::Start(spec.clone(), caller.client.clone(), caller.roles);
    if store(service, caller.owner, number, update).await? == Reply::OverQuota {
        let text = "this client or its namespace has too many bulk changes; wait for one to \
                    finish, or stop one";
        return Err(Problem::new(Code::LimitReached, text));
    }
    let change = read(&service.node, caller.owner, number)?;
    if change.spec != spec {
        return Err(Problem::new(
            Code::Conflict,
            "the idempotency key was already used for another bulk change; use a new key",
        ));
    }
    Ok(StartBulkChangeResponse {
        change: Some(to_proto(caller.owner, change)),
        ..Default::default()
    })
}

fn build_spec(
    node: &Node,
    session: &Session,
    request: &StartBulkChangeRequest,
) -> Result<BulkSpec, Problem> {
    let action = match request.action() {
        Action::Cancel => BulkAction::Cancel,
        Action::Pause => BulkAction::Pause,
        Action::Resume => BulkAction::Resume,
        Action::Trigger => BulkAction::Trigger,
        Action::Retry => BulkAction::Retry,
        Action::Replay => BulkAction::Replay,
        Action::Purge => BulkAction::Purge,
        Action::Unspecified => {
            return Err(Problem::invalid(
                "action",
                "must be CANCEL, PAUSE, RESUME, TRIGGER, RETRY, REPLAY or PURGE",
            ));
        }
    };
    let is_for_dead_letters = matches!(action, BulkAction::Replay | BulkAction::Purge);
    if is_for_dead_letters != matches!(request.filter, Some(Filter::DeadLetters(_))) {
        return Err(Problem::invalid(
            "action",
            "must be REPLAY or PURGE for dead letters, and only for them",
        ));
    }
    let builder = FilterBuilder { node, session, action, all: request.all };
    let (resource, filter) = match request.filter.clone() {
        None => (BulkResource::Tasks, builder.tasks(ListTasksRequest::default())?),
        Some(Filter::Tasks(filter)) => (BulkResource::Tasks, builder.tasks(filter)?),
        Some(Filter::DeadLetters(filter)) => {
            (BulkResource::DeadLetters, builder.dead_letters(filter)?)
        }
        Some(_) if !matches!(action, BulkAction::Cancel | BulkAction::Retry) => {
            return Err(Problem::invalid("action", "must be CANCEL or RETRY for jobs and runs"));
        }
        Some(Filter::Jobs(filter)) => (BulkResource::Jobs, builder.jobs(filter)?),
        Some(Filter::Runs(filter)) => (BulkResource::Runs, builder.runs(filter)?),
    };
    let StartBulkChangeRequest { dry_run, force, .. } = *request;
    if force && (resource, action) != (BulkResource::Jobs, BulkAction::Retry) {
        return Err(Problem::invalid("force", "is allowed only in a retry of jobs"));
    }
    let labels = label_hashes(request.filter.as_ref());
    Ok(BulkSpec { action, resource, filter: filter.into(), labels, dry_run, force })
}

fn label_hashes(filter: Option<&Filter>) -> Vec<LabelHash> {
    let labels: &[String] = match filter {
        None => &[],
        Some(Filter::Tasks(filter)) => &filter.labels,
        Some(Filter::DeadLetters(list)) => {
            list.filter.as_ref().map_or(&[][..], |filter| &filter.labels)
        }
        Some(Filter::Jobs(filter)) => &filter.labels,
        Some(Filter::Runs(filter)) => &filter.labels,
    };
    let pairs = labels.iter().filter_map(|label| label.split_once('='));
    pairs.map(|(key, value)| LabelHash::new(key, value)).collect()
}

/// Validates a request's filter and encodes the list request that the runner sends.
struct FilterBuilder<'a> {
    node: &'a Node,
    session: &'a Session,
    action: BulkAction,
    all: bool,
}

impl FilterBuilder<'_> {
    fn tasks(&self, given: ListTasksRequest) -> Result<Vec<u8>, Problem> {
        let finished = given.finished;
        let mut filter =
            ListTasksRequest { limit: 0, next_token: String::new(), finished: None, ..given };
        self.check_size(filter.encoded_len(), "task")?;
        check_filter(self.node, self.session, &filter).map_err(in_filter)?;
        if filter.state() == TaskState::Unspecified {
            self.check_finished(finished)?;
            match self.action {
                BulkAction::Retry => filter.set_state(TaskState::Failed),
                // Paused tasks sort after all others, so the scan can skip the rest.
                BulkAction::Resume => filter.set_state(TaskState::Paused),
                _ => filter.finished = Some(false),
            }
        }
        // The runner lists tasks as the caller, who may be able to view more clients' tasks than it
        // can change. Jobs and runs need no such restriction, because their lists report the
        // caller's permissions.
        filter.client_id = self.resolve_client(&filter.client_id)?;
        Ok(filter.encode_to_vec())
    }

    fn jobs(&self, given: ListJobsRequest) -> Result<Vec<u8>, Problem> {
        let finished = given.finished;
        let mut filter = ListJobsRequest {
            limit: 0,
            next_token: String::new(),
            finished: None,
            with_input: false,
            ..given
        };
        self.check_size(filter.encoded_len(), "job")?;
        self.check_list(&filter, jobs::list::read_part)?;
        if self.action == BulkAction::Retry && jobs::list::selects_failures(&filter) {
            filter.finished = finished;
        } else if filter.state() == job::State::Any {
            self.check_finished(finished)?;
            match self.action {
                BulkAction::Retry => filter.set_state(job::State::Failed),
                _ => filter.finished = Some(false),
            }
        }
        if !filter.client_id.is_empty() {
            filter.client_id = self.resolve_client(&filter.client_id)?;
        }
        Ok(filter.encode_to_vec())
    }

    fn runs(&self, given: ListRunsRequest) -> Result<Vec<u8>, Problem> {
        let finished = given.finished;
        let mut filter =
            ListRunsRequest { limit: 0, next_token: String::new(), finished: None, ..given };
        self.check_size(filter.encoded_len(), "run")?;
        self.check_list(&filter, list_runs::read_part)?;
        if filter.state() == run::State::Any {
            self.check_finished(finished)?;
            match self.action {
                BulkAction::Retry => filter.set_state(run::State::Failed),
                _ => filter.finished = Some(false),
            }
        }
        if !filter.client_id.is_empty() {
            filter.client_id = self.resolve_client(&filter.client_id)?;
        }
        Ok(filter.encode_to_vec())
    }

    /// Keeps `limit`, which here applies to the whole change.
    fn dead_letters(&self, given: ListDeadLettersRequest) -> Result<Vec<u8>, Problem> {
        // A repeated page can exceed the limit, and a purge cannot be undone.
        if given.limit > 0 && self.action == BulkAction::Purge {
            return Err(Problem::invalid("filter.limit", "cannot be used in a purge"));
        }
        let mut filter = given.filter.unwrap_or_default();
        self.check_size(filter.encoded_len(), "dead letter")?;
        // As with tasks, the list does not say which items the caller may change.
        filter.client_id = self.resolve_client(&filter.client_id).map_err(in_filter)?;
        let request = ListDeadLettersRequest {
            filter: Some(filter),
            limit: given.limit,
            next_token: String::new(),
            ids_only: true,
        };
        self.check_list(&request, dead_letters::read::read_part)?;
        Ok(request.encode_to_vec())
    }

    fn check_size(&self, bytes: usize, item: &str) -> Result<(), Problem> {
        match bytes {
            0 if !self.all => Err(Problem::invalid(
                "filter",
                format!("is empty; set 'all' to change every {item}"),
            )),
            ..=FILTER_BYTES_MAX => Ok(()),
            _ => Err(Problem::invalid(
                "filter",
                format!("{bytes} bytes, the limit is {FILTER_BYTES_MAX}"),
            )),
        }
    }

    /// Validates a list request by reading it from no shards.
    fn check_list<R, T>(&self, filter: &R, read: ReadPart<R, T>) -> Result<(), Problem> {
        read(self.node, self.session, filter, &[]).map(drop).map_err(in_filter)
    }

    /// Rejects a `finished` that excludes every item to which the action applies. Overriding it
    /// would change exactly the items that the caller meant to leave alone.
    fn check_finished(&self, finished: Option<bool>) -> Result<(), Problem> {
        match (self.action == BulkAction::Retry, finished) {
            (true, Some(false)) => Err(Problem::invalid(
                "filter.finished",
                "a retry without 'state' applies only to failed items; omit it",
            )),
            (false, Some(true)) => Err(Problem::invalid(
                "filter.finished",
                "this action applies only to unfinished items; omit it",
            )),
            _ => Ok(()),
        }
    }

    /// Resolves a client filter to the clients whose items the caller may change. This is done
    /// once, because a client name may be reassigned while the change runs.
    fn resolve_client(&self, client: &str) -> Result<String, Problem> {
        let caller = &self.session.caller;
        Ok(match self.node.directory.scope(self.session, client, Permission::Change)? {
            AccessScope::Own(owner) if owner == caller.owner => caller.client.to_string(),
            AccessScope::Own(owner) => owner.client.to_string(),
            AccessScope::Namespace(_) => String::new(),
        })
    }
}

/// Prefixes the field name in a list request's validation error.
fn in_filter(problem: Problem) -> Problem {
    problem.map_invalid(|invalid| invalid.within("filter"))
}
