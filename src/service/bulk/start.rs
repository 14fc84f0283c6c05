//! Validates and stores a bulk change, which the [runner](crate::bulk::runner) then executes.

use std::sync::Arc;

use boomerang_schema::rows::{BulkAction, BulkSpec};
use boomerang_shard::{BULK_RETAINED_MAX, BulkStep, Reply};
use boomerang_task::{AccessScope, DedupHash, Permission};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{ListTasksRequest, StartBulkRequest, StartBulkResponse, TaskState};
use prost::Message;

use super::{read, store, to_proto};
use crate::auth::authenticator::random_hex;
use crate::auth::sessions::Session;
use crate::bulk::BulkService;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::tasks::list::check_filter;

/// Maximum size of the encoded filter, which is written to the store again after every page of
/// tasks.
const FILTER_BYTES_MAX: usize = 4_096;

impl Operation<BulkService> for StartBulkRequest {
    async fn execute_local(
        self,
        service: &Arc<BulkService>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        // Boxed so that this large, rarely used future does not enlarge every connection's future.
        respond(Box::pin(start(service, &session, self)).await);
    }
}

async fn start(
    service: &BulkService,
    session: &Session,
    request: StartBulkRequest,
) -> Result<StartBulkResponse, Problem> {
    let caller = &session.caller;
    let spec = build_spec(&service.node, session, &request)?;
    let key =
        if request.idempotency_key.is_empty() { random_hex(16) } else { request.idempotency_key };
    let number = u64::from_be_bytes(
        *DedupHash::new(caller.owner, &key)?.0.first_chunk().expect("8 of 16 bytes"),
    );
    let step = BulkStep::Start(spec.clone(), caller.client.clone(), caller.roles);
    if store(service, caller.owner, number, step).await? == Reply::OverQuota {
        let text = format!(
            "this client has {BULK_RETAINED_MAX} bulk changes running; wait for one to finish, or \
             stop one"
        );
        return Err(Problem::new(Code::LimitReached, text));
    }
    let change = read(&service.node, caller.owner, number)?;
    if change.spec != spec {
        return Err(Problem::new(
            Code::Conflict,
            "the idempotency key was already used for another bulk change; use a new key",
        ));
    }
    Ok(StartBulkResponse { change: Some(to_proto(caller.owner, change)), ..Default::default() })
}

fn build_spec(
    node: &Node,
    session: &Session,
    request: &StartBulkRequest,
) -> Result<BulkSpec, Problem> {
    let action = match request.action() {
        Action::Cancel => BulkAction::Cancel,
        Action::Pause => BulkAction::Pause,
        Action::Resume => BulkAction::Resume,
        Action::Trigger => BulkAction::Trigger,
        Action::Unspecified => {
            return Err(Problem::invalid("action: must be CANCEL, PAUSE, RESUME or TRIGGER"));
        }
    };
    let mut filter = ListTasksRequest {
        limit: 0,
        next_token: String::new(),
        ..request.filter.clone().unwrap_or_default()
    };
    match filter.encoded_len() {
        0 if !request.all => {
            return Err(Problem::invalid("filter: is empty; set 'all' to change every task"));
        }
        ..=FILTER_BYTES_MAX => {}
        bytes => {
            return Err(Problem::invalid(format!(
                "filter: {bytes} bytes, the limit is {FILTER_BYTES_MAX}"
            )));
        }
    }
    check_filter(node, session, &filter).map_err(|problem| match problem.code {
        Code::InvalidRequest => Problem::invalid(format!("filter.{}", problem.text)),
        _ => problem,
    })?;
    if action == BulkAction::Resume && filter.state() == TaskState::Unspecified {
        // Paused tasks sort after all others, so the scan can skip the rest.
        filter.set_state(TaskState::Paused);
    }
    // Resolve the filter's client now. The runner lists tasks as the caller, who may be able to
    // view more clients' tasks than it can change. Also, a client name may be reassigned while the
    // change runs.
    filter.client_id = match node.directory.scope(session, &filter.client_id, Permission::Change)? {
        AccessScope::Own(owner) if owner == session.caller.owner => {
            session.caller.client.to_string()
        }
        AccessScope::Own(owner) => owner.client.to_string(),
        AccessScope::Namespace(_) => String::new(),
    };
    Ok(BulkSpec { action, filter: filter.encode_to_vec().into(), dry_run: request.dry_run })
}
