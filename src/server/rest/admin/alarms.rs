//! `GET /v1/alarms`. The rules are in [`boomerang_service::admin::alarms`].

use axum::extract::State;
use axum::response::Response;
use boomerang_model::admin::overview::{Alarm, AlarmKind, AlarmSeverity, Alarms};
use boomerang_service::admin::alarms;

use crate::rest::Rest;
use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::ok;

/// List active alarms
///
/// Every client gets alarms about missing leaders and paused delivery. Task and quota alarms are
/// limited to what the caller may read. Node alarms are returned only to administrators of all
/// namespaces.
#[boomerang_openapi::endpoint(
    get, path = "/v1/alarms", tag = "overview", operation_id = "list_alarms", params(NamespaceParam),
    responses((status = 200, description = "The alarms, as seen by the responding node", body = Alarms), ErrorResponses)
)]
pub(crate) async fn list(
    State(rest): State<Rest>,
    caller: HttpCaller,
) -> Result<Response, Failure> {
    let caller = caller.without_redirect();
    let found = rest.service.alarms(caller.session()).await?;
    Ok(ok(&Alarms { alarms: found.into_iter().map(to_model).collect() }))
}

fn to_model(alarm: alarms::Alarm) -> Alarm {
    let alarms::Alarm { kind, severity, text, advice, subject } = alarm;
    let kind = match kind {
        alarms::AlarmKind::NoLeader => AlarmKind::NoLeader,
        alarms::AlarmKind::Paused => AlarmKind::Paused,
        alarms::AlarmKind::QuorumLost => AlarmKind::QuorumLost,
        alarms::AlarmKind::NodeDown => AlarmKind::NodeDown,
        alarms::AlarmKind::NodeStalled => AlarmKind::NodeStalled,
        alarms::AlarmKind::StoreCorrupt => AlarmKind::StoreCorrupt,
        alarms::AlarmKind::DiskLow => AlarmKind::DiskLow,
        alarms::AlarmKind::CompactionBehind => AlarmKind::CompactionBehind,
        alarms::AlarmKind::ClockSkew => AlarmKind::ClockSkew,
        alarms::AlarmKind::Relaying => AlarmKind::Relaying,
        alarms::AlarmKind::UnderReplicated => AlarmKind::UnderReplicated,
        alarms::AlarmKind::TooFewNodes => AlarmKind::TooFewNodes,
        alarms::AlarmKind::ReplicasDiverged => AlarmKind::ReplicasDiverged,
        alarms::AlarmKind::NoController => AlarmKind::NoController,
        alarms::AlarmKind::Overdue => AlarmKind::Overdue,
        alarms::AlarmKind::DeadLetters => AlarmKind::DeadLetters,
        alarms::AlarmKind::BackupFailing => AlarmKind::BackupFailing,
        alarms::AlarmKind::Quota => AlarmKind::Quota,
        alarms::AlarmKind::Incomplete => AlarmKind::Incomplete,
    };
    let severity = match severity {
        alarms::Severity::Critical => AlarmSeverity::Critical,
        alarms::Severity::Warning => AlarmSeverity::Warning,
    };
    Alarm { kind, severity, text, advice, subject }
}
