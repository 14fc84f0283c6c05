//! Stores a bulk change, which [`bulk`](crate::bulk::runner) then carries out.

use std::sync::Arc;

use boomerang_schema::rows::{BulkAction, BulkOrder};
use boomerang_shard::{BULK_KEPT_MAX, BulkStep, Reply};
use boomerang_task::{DedupHash, Reach, Right};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{ListTasksRequest, StartBulkRequest, StartBulkResponse, TaskState};
use prost::Message;

use super::{read, shown, store};
use crate::auth::authenticator::random_hex;
use crate::auth::sessions::Session;
use crate::bulk::BulkService;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::tasks::list::check_filter;

/// Size of an encoded filter; it is written again with each page of tasks.
const FILTER_BYTES_MAX: usize = 4_096;

impl Operation<BulkService> for StartBulkRequest {
    async fn here(self, service: &Arc<BulkService>, session: Arc<Session>, respond: Respond<Self>) {
        // Rare, and large: not a part of what each connection keeps.
        respond(Box::pin(start(service, &session, self)).await);
    }
}

async fn start(
    service: &BulkService,
    session: &Session,
    request: StartBulkRequest,
) -> Result<StartBulkResponse, Problem> {
    let caller = &session.caller;
    let order = order(&service.node, session, &request)?;
    let key = if request.dedup_key.is_empty() { random_hex(16) } else { request.dedup_key };
    let number = u64::from_be_bytes(*DedupHash::new(caller.owner, &key)?.0.first_chunk().expect("8 of 16 bytes"));
    let step = BulkStep::Start(order.clone(), caller.client.clone(), caller.roles);
    if store(service, caller.owner, number, step).await? == Reply::NoRoom {
        let text = format!("this client has {BULK_KEPT_MAX} bulk changes running: wait for one to end, or stop it");
        return Err(Problem::new(Code::LimitReached, text));
    }
    let change = read(&service.node, caller.owner, number)?;
    if change.order != order {
        return Err(Problem::new(Code::Conflict, "the key was used for another bulk change; nothing was started"));
    }
    Ok(StartBulkResponse { change: Some(shown(caller.owner, change)), ..Default::default() })
}

fn order(node: &Node, session: &Session, request: &StartBulkRequest) -> Result<BulkOrder, Problem> {
    let action = match request.action() {
        Action::Cancel => BulkAction::Cancel,
        Action::Pause => BulkAction::Pause,
        Action::Resume => BulkAction::Resume,
        Action::Trigger => BulkAction::Trigger,
        Action::Unspecified => return Err(Problem::invalid("action: is none of CANCEL, PAUSE, RESUME and TRIGGER")),
    };
    let mut filter =
        ListTasksRequest { limit: 0, next_token: String::new(), ..request.filter.clone().unwrap_or_default() };
    match filter.encoded_len() {
        0 if !request.all => {
            return Err(Problem::invalid("filter: says nothing; with 'all' it means everything there is"));
        }
        ..=FILTER_BYTES_MAX => {}
        bytes => return Err(Problem::invalid(format!("filter: {bytes} bytes, the limit is {FILTER_BYTES_MAX}"))),
    }
    check_filter(node, session, &filter).map_err(|problem| match problem.code {
        Code::InvalidRequest => Problem::invalid(format!("filter.{}", problem.text)),
        _ => problem,
    })?;
    if action == BulkAction::Resume && filter.state() == TaskState::Unspecified {
        // Paused tasks lie behind all others, which need not be read.
        filter.set_state(TaskState::Paused);
    }
    // A caller may see more than it may change, and a name may go to another client while this runs.
    filter.client_id = match node.directory.scope(session, &filter.client_id, Right::Change)? {
        Reach::Own(owner) if owner == session.caller.owner => session.caller.client.to_string(),
        Reach::Own(owner) => owner.client.to_string(),
        Reach::Namespace(_) => String::new(),
    };
    Ok(BulkOrder { action, filter: filter.encode_to_vec().into(), dry_run: request.dry_run })
}
