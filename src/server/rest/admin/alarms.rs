//! `GET /v1/alarms`. The rules are in [`boomerang_service::admin::alarms`].

use axum::extract::State;
use axum::response::Response;
use boomerang_model::admin::overview::{Alarm, AlarmKind, Alarms, Severity};
use boomerang_service::admin::alarms;

use crate::rest::Rest;
use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::ok;

/// Show what is wrong right now
///
/// Any client is told of missing leaders; of tasks and quotas as far as it sees them; of nodes if it administers all namespaces.
#[utoipa::path(
    get, path = "/v1/alarms", tag = "overview", operation_id = "list_alarms", params(Where),
    responses((status = 200, description = "As the answering node sees it", body = Alarms), Refusals)
)]
pub(crate) async fn list(State(rest): State<Rest>, asker: HttpCaller) -> Result<Response, Failure> {
    let asker = asker.of_many();
    let found = rest.service.alarms(asker.session()).await?;
    Ok(ok(&Alarms { alarms: found.into_iter().map(encode).collect() }))
}

fn encode(alarm: alarms::Alarm) -> Alarm {
    let alarms::Alarm { kind, severity, text, advice, subject } = alarm;
    let kind = match kind {
        alarms::AlarmKind::NoLeader => AlarmKind::NoLeader,
        alarms::AlarmKind::NodeDown => AlarmKind::NodeDown,
        alarms::AlarmKind::DiskLow => AlarmKind::DiskLow,
        alarms::AlarmKind::ClockSkew => AlarmKind::ClockSkew,
        alarms::AlarmKind::UnderReplicated => AlarmKind::UnderReplicated,
        alarms::AlarmKind::Overdue => AlarmKind::Overdue,
        alarms::AlarmKind::DeadLetters => AlarmKind::DeadLetters,
        alarms::AlarmKind::Quota => AlarmKind::Quota,
        alarms::AlarmKind::Incomplete => AlarmKind::Incomplete,
    };
    let severity = match severity {
        alarms::Severity::Critical => Severity::Critical,
        alarms::Severity::Warning => Severity::Warning,
    };
    Alarm { kind, severity, text, advice, subject }
}
