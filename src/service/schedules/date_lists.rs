//! Stores, shows and removes the date lists of a namespace.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_schema::keys::calendar::{CalendarKey, CalendarPrefix};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::schedules::DatesRow;
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{Act, CalendarAct};
use boomerang_task::timetable::Dates;
use boomerang_task::{GroupId, NamespaceId};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    DateList, DeleteDateListRequest, DeleteDateListResponse, ListDateListsRequest, ListDateListsResponse,
    PutDateListRequest, PutDateListResponse,
};

use crate::admin::{administer, page};
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, Respond};
use crate::problem::Problem;
use crate::routing::pages::{ITEM_BYTES, page_bytes};

/// Lists of one namespace.
const LISTS_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 1_024;

impl Operation<Node> for PutDateListRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(put(node, &session, self).await);
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl Operation<Node> for ListDateListsRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(blocking::in_place(|| list(node, session.caller.owner.namespace, self)));
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl Operation<Node> for DeleteDateListRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(delete(node, &session, self.name).await);
    }
}

fn shown(name: String, row: DatesRow) -> DateList {
    DateList { name, dates: row.dates.texts(), note: row.note, updated_ms: row.updated_ms }
}

fn stored(node: &Node, namespace: NamespaceId) -> Result<Vec<(String, DatesRow)>, StoreError> {
    let take = |key: &[u8], value: &[u8]| match parse_state(key) {
        Some((_, Parsed::Calendar(CalendarKey::Dates(_, name)))) => {
            codec::decode(value).map(|row: DatesRow| Some((name, row)))
        }
        _ => Err(StoreError::damaged("a date list", "its key is not one")),
    };
    Ok(page(node, Key::calendar_range(GroupId::CLUSTER, CalendarPrefix::Dates(namespace)), usize::MAX, take)?.0)
}

async fn put(node: &Node, session: &Session, request: PutDateListRequest) -> Result<PutDateListResponse, Problem> {
    let (PutDateListRequest { name, dates, note }, namespace) = (request, session.caller.owner.namespace);
    Dates::check_name(&name)?;
    if note.len() > NOTE_BYTES_MAX {
        return Err(Problem::invalid(format!("note: more than {NOTE_BYTES_MAX} bytes")));
    }
    let row = DatesRow { dates: Dates::parse(&dates)?, note, updated_ms: node.clock.now_ms() };
    let others = blocking::in_place(|| stored(node, namespace))?.iter().filter(|(other, _)| *other != name).count();
    if others >= LISTS_MAX {
        return Err(Problem::new(Code::LimitReached, format!("this namespace has {LISTS_MAX} date lists; delete one")));
    }
    let act = Act::Calendar(CalendarAct::PutDates(namespace, name.clone(), row.clone()));
    administer(node, session, act, "dates.put", &name, format!("{} dates", dates.len())).await?;
    Ok(PutDateListResponse { list: Some(shown(name, row)), ..Default::default() })
}

fn list(node: &Node, namespace: NamespaceId, request: ListDateListsRequest) -> Result<ListDateListsResponse, Problem> {
    let ListDateListsRequest { name, next_token } = request;
    let mut answer = ListDateListsResponse::default();
    if !name.is_empty() {
        Dates::check_name(&name)?;
        let row = node.proposer.calendar().row(&CalendarKey::Dates(namespace, name.clone()))?;
        let row = row.ok_or_else(|| Problem::new(Code::NotFound, format!("date list '{name}' is not known")))?;
        answer.lists.push(shown(name, row));
        return Ok(answer);
    }
    let mut bytes = 0;
    for (name, row) in stored(node, namespace)?.into_iter().filter(|(name, _)| *name >= next_token) {
        let list = shown(name, row);
        bytes += ITEM_BYTES + prost::Message::encoded_len(&list);
        if bytes > page_bytes(node) && !answer.lists.is_empty() {
            answer.next_token = list.name;
            break;
        }
        answer.lists.push(list);
    }
    Ok(answer)
}

async fn delete(node: &Node, session: &Session, name: String) -> Result<DeleteDateListResponse, Problem> {
    Dates::check_name(&name)?;
    let act = Act::Calendar(CalendarAct::RemoveDates(session.caller.owner.namespace, name.clone()));
    administer(node, session, act, "dates.delete", name, "").await?;
    Ok(DeleteDateListResponse::default())
}
