//! Endpoints for date lists: named sets of dates that timetables can exclude.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::schedules::date_lists::{DateList, DateLists, NewDateList};
use boomerang_model::{Cursor, page_cursor};
use boomerang_wire::proto::{DeleteDateListRequest, ListDateListsRequest, PutDateListRequest};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, ok};

/// Create or replace a date list
///
/// Requires an administrator of the namespace.
#[boomerang_openapi::endpoint(
    put, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "put_date_list", request_body = NewDateList,
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), NamespaceParam),
    responses((status = 200, description = "The stored date list", body = DateList), ErrorResponses)
)]
pub(crate) async fn put(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(body): Json<NewDateList>,
) -> Result<Response, Failure> {
    let response = caller
        .call(PutDateListRequest { name, dates: body.dates, note: body.note.unwrap_or_default() })
        .await?;
    Ok(ok(&DateList::from(response.list.ok_or_else(Failure::incomplete)?)))
}

/// Get a date list
#[boomerang_openapi::endpoint(
    get, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "get_date_list",
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), NamespaceParam),
    responses((status = 200, description = "The date list", body = DateList), ErrorResponses)
)]
pub(crate) async fn show(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let found = caller.call(ListDateListsRequest { name, ..Default::default() }).await?.lists.pop();
    Ok(ok(&DateList::from(found.ok_or_else(Failure::incomplete)?)))
}

/// Delete a date list
///
/// Timetables that still refer to the list no longer exclude its dates.
#[boomerang_openapi::endpoint(
    delete, path = "/v1/date-lists/{name}", tag = "schedules", operation_id = "delete_date_list",
    params(("name" = String, Path, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "holidays"), NamespaceParam),
    responses((status = 204, description = "The date list was deleted"), ErrorResponses)
)]
pub(crate) async fn remove(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(DeleteDateListRequest { name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List date lists
#[boomerang_openapi::endpoint(
    get, path = "/v1/date-lists", tag = "schedules", operation_id = "list_date_lists", params(Cursor),
    responses((status = 200, description = "A page of date lists, sorted by name", body = DateLists), ErrorResponses)
)]
pub(crate) async fn list(
    caller: HttpCaller,
    Query(filter): Query<Cursor>,
) -> Result<Response, Failure> {
    let request = ListDateListsRequest {
        next_token: filter.cursor.unwrap_or_default(),
        ..Default::default()
    };
    let page = caller.call(request).await?;
    Ok(ok(&DateLists {
        lists: page.lists.into_iter().map(DateList::from).collect(),
        next: page_cursor(page.next_token),
    }))
}
