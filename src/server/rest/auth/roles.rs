//! The roles that a client can be given, and what each may do.

use axum::response::Response;
use boomerang_task::Right;
use serde::Serialize;
use utoipa::ToSchema;

use super::caller::{Asker, Where};
use crate::rest::error::Refusals;
use crate::rest::json::ok;

/// All roles
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Roles {
    roles: Vec<Role>,
}

/// What a client with this role may do in a namespace; the roles of one client add up
#[derive(Debug, Serialize, ToSchema)]
struct Role {
    #[schema(example = "producer")]
    name: String,
    /// It may register tasks and submit jobs
    register: bool,
    see: Extent,
    change: Extent,
    /// It may claim jobs from any queue, and report on them
    work: bool,
    /// It may change and purge queues, and drain workers
    operate: bool,
    /// It may say who else may do what
    administer: bool,
}

/// Which tasks, jobs and dead letters: none, those of the client itself, or all in the namespace
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Extent {
    None,
    Own,
    All,
}

impl From<Option<boomerang_task::Extent>> for Extent {
    fn from(given: Option<boomerang_task::Extent>) -> Self {
        match given {
            None => Self::None,
            Some(boomerang_task::Extent::Own) => Self::Own,
            Some(boomerang_task::Extent::All) => Self::All,
        }
    }
}

impl From<boomerang_task::Role> for Role {
    fn from(role: boomerang_task::Role) -> Self {
        let extent = |right| Extent::from(role.gives(right));
        Self {
            name: role.name().to_owned(),
            register: role.gives(Right::Register).is_some(),
            see: extent(Right::See),
            change: extent(Right::Change),
            work: role.gives(Right::Work).is_some(),
            operate: role.gives(Right::Operate).is_some(),
            administer: role.gives(Right::Administer).is_some(),
        }
    }
}

/// Show the roles
///
/// They are fixed, and any client may look. `PUT /v1/clients/{name}` gives them to a client.
#[utoipa::path(
    get, path = "/v1/roles", tag = "access", operation_id = "list_roles", params(Where),
    responses((status = 200, description = "Each with its rights", body = Roles), Refusals)
)]
pub(crate) async fn list(_asker: Asker) -> Response {
    ok(&Roles { roles: boomerang_task::Role::ALL.into_iter().map(Role::from).collect() })
}
