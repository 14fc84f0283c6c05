//! Lists of dates that timetables exclude by name.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::schedules::date_lists::{DateList, DateLists, NewDateList};
use boomerang_model::{Cursor, next_of};
use boomerang_wire::proto::{DeleteDateListRequest, ListDateListsRequest, PutDateListRequest};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, ok};

/// Make or replace a date list
///
/// For administrators of the namespace.
#[utoipa::path(
    put, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "put_date_list", request_body = NewDateList,
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), Where),
    responses((status = 200, description = "It is stored", body = DateList), Refusals)
)]
pub(crate) async fn put(
    asker: HttpCaller,
    Path(name): Path<String>,
    Json(given): Json<NewDateList>,
) -> Result<Response, Failure> {
    let done = asker.ask(PutDateListRequest { name, dates: given.dates, note: given.note.unwrap_or_default() }).await?;
    Ok(ok(&DateList::from(done.list.ok_or_else(Failure::incomplete)?)))
}

/// Show a date list
#[utoipa::path(
    get, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "get_date_list",
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), Where),
    responses((status = 200, description = "As it stands now", body = DateList), Refusals)
)]
pub(crate) async fn show(asker: HttpCaller, Path(name): Path<String>) -> Result<Response, Failure> {
    let found = asker.ask(ListDateListsRequest { name, ..Default::default() }).await?.lists.pop();
    Ok(ok(&DateList::from(found.ok_or_else(Failure::incomplete)?)))
}

/// Delete a date list
///
/// Timetables that still name it exclude nothing by it.
#[utoipa::path(
    delete, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "delete_date_list",
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), Where),
    responses((status = 204, description = "It is gone"), Refusals)
)]
pub(crate) async fn remove(asker: HttpCaller, Path(name): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(DeleteDateListRequest { name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List date lists
#[utoipa::path(
    get, path = "/v1/date-lists", tag = "schedules", operation_id = "list_date_lists", params(Cursor),
    responses((status = 200, description = "A page of them, by name", body = DateLists), Refusals)
)]
pub(crate) async fn list(asker: HttpCaller, Query(filter): Query<Cursor>) -> Result<Response, Failure> {
    let request = ListDateListsRequest { next_token: filter.cursor.unwrap_or_default(), ..Default::default() };
    let page = asker.ask(request).await?;
    Ok(ok(&DateLists { lists: page.lists.into_iter().map(DateList::from).collect(), next: next_of(page.next_token) }))
}
