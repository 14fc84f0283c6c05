//! Stores, lists and deletes a namespace's date lists: named sets of dates, such as holidays, that
//! timetables refer to.

use boomerang_core::NamespaceId;
use boomerang_core::timetable::Dates;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::DatesRow;
use boomerang_schema::{StoreError, table};
use boomerang_shard::{AdminAction, CalendarChange};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    DateList, DeleteDateListRequest, DeleteDateListResponse, ListDateListsRequest,
    ListDateListsResponse, PutDateListRequest, PutDateListResponse,
};

use crate::Service;
use crate::admin::administer;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_bytes;
use crate::scan::PageBudget;

/// Maximum number of date lists per namespace.
const LISTS_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 1_024;

fn to_proto(name: String, row: DatesRow) -> DateList {
    DateList { name, dates: row.dates.to_strings(), note: row.note, updated_ms: row.updated_ms }
}

fn read_date_lists(
    node: &Node,
    namespace: NamespaceId,
) -> Result<Vec<(String, DatesRow)>, StoreError> {
    let rows = table::Dates::range().namespace(namespace).all_rows(&node.store)?;
    Ok(rows.into_iter().map(|(key, row)| (key.name, row)).collect())
}

pub(crate) async fn put(
    service: &Service,
    session: &Session,
    request: PutDateListRequest,
) -> Result<PutDateListResponse, Problem> {
    let node = &service.node;
    let PutDateListRequest { name, dates, note } = request;
    let namespace = session.caller.owner.namespace;
    Dates::check_name(&name)?;
    if note.len() > NOTE_BYTES_MAX {
        return Err(Problem::invalid("note", format!("must be at most {NOTE_BYTES_MAX} bytes")));
    }
    let row = DatesRow { dates: Dates::parse(&dates)?, note, updated_ms: node.clock.now_ms() };
    let lists =
        node.read_record(session.caller.holder(), || read_date_lists(node, namespace)).await?;
    let other_list_count = lists.iter().filter(|(list_name, _)| *list_name != name).count();
    if other_list_count >= LISTS_MAX {
        return Err(Problem::new(
            Code::LimitReached,
            format!(
                "this namespace already has the maximum of {LISTS_MAX} date lists; delete one \
                 first"
            ),
        ));
    }
    let action =
        AdminAction::Calendar(CalendarChange::PutDates(namespace, name.clone(), row.clone()));
    administer(node, session, action, "dates.put", &name, format!("{} dates", dates.len())).await?;
    Ok(PutDateListResponse { list: Some(to_proto(name, row)), ..Default::default() })
}

pub(crate) fn list(
    service: &Service,
    session: &Session,
    request: &ListDateListsRequest,
) -> Result<ListDateListsResponse, Problem> {
    let node = &service.node;
    let ListDateListsRequest { name, next_token } = request.clone();
    let namespace = session.caller.owner.namespace;
    let mut response = ListDateListsResponse::default();
    if !name.is_empty() {
        Dates::check_name(&name)?;
        let row = Key::dates(namespace, &name).read(&node.store)?;
        let row = row
            .ok_or_else(|| Problem::new(Code::NotFound, format!("date list '{name}' not found")))?;
        response.lists.push(to_proto(name, row));
        return Ok(response);
    }
    let mut budget = PageBudget { items: LISTS_MAX, bytes: page_bytes(node) };
    for (name, row) in
        read_date_lists(node, namespace)?.into_iter().filter(|(name, _)| *name >= next_token)
    {
        let list = to_proto(name, row);
        if !budget.admit(response.lists.len(), &list) {
            response.next_token = list.name;
            break;
        }
        response.lists.push(list);
    }
    Ok(response)
}

pub(crate) async fn delete(
    service: &Service,
    session: &Session,
    request: DeleteDateListRequest,
) -> Result<DeleteDateListResponse, Problem> {
    let name = request.name;
    Dates::check_name(&name)?;
    let action = AdminAction::Calendar(CalendarChange::RemoveDates(
        session.caller.owner.namespace,
        name.clone(),
    ));
    administer(&service.node, session, action, "dates.delete", name, "").await?;
    Ok(DeleteDateListResponse::default())
}
