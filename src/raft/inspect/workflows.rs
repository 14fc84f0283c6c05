//! The rows of workflows and their runs, for people. Definitions, inputs, outputs and tokens are not shown: they may hold secrets.

use std::fmt::Debug;

use boomerang_schema::StoreError;
use boomerang_schema::codec::{Stored, decode};
use boomerang_schema::keys::workflows::{Part, RunKey};
use boomerang_schema::rows::workflows::{
    AgendaRow, CatalogRow, GateRow, HeadRow, ItemsRow, PlanRow, RunHistoryRow, RunHolderRow, RunRow, RunSpec, StepRow,
    ValueRow, VersionRow, WorkflowRow,
};
use data_encoding::HEXLOWER;

/// The kind of a row, as it is counted and named.
pub(super) fn kind(key: &RunKey) -> &'static str {
    match key {
        RunKey::Part(part, ..) => match part {
            Part::Run => "run",
            Part::Head => "run-head",
            Part::Input => "run-input",
            Part::Result => "run-output",
            Part::Plan => "step-plan",
            Part::Step => "step",
            Part::Output => "step-output",
            Part::Items => "step-items",
            Part::Agenda => "run-agenda",
            Part::History => "run-history",
        },
        RunKey::Holder(..) => "run-key",
        RunKey::Gate(_) => "run-gate",
        RunKey::Listed(..) => "run-listed",
        RunKey::Expiry(..) => "run-expiry",
        RunKey::Workflow(..) => "workflow",
        RunKey::Version(..) => "workflow-version",
        RunKey::Catalog(_) => "workflow-catalog",
    }
}

/// The fields of a key.
pub(super) fn name(key: &RunKey) -> String {
    match key {
        RunKey::Part(_, id, at) => at.name(&format!("{id} {}", at.step)),
        RunKey::Holder(_, hash) | RunKey::Gate(hash) => HEXLOWER.encode(&hash.0),
        RunKey::Listed(list, id) => format!("{id} list={}", HEXLOWER.encode(&list.0)),
        RunKey::Expiry(at_ms, id) => format!("{id} at={at_ms}"),
        RunKey::Workflow(namespace, name) => format!("{name} namespace={}", namespace.0),
        RunKey::Version(namespace, name, version) => format!("{name} version={version} namespace={}", namespace.0),
        RunKey::Catalog(namespace) => format!("namespace={}", namespace.0),
    }
}

pub(super) fn shown(key: &RunKey, value: &[u8]) -> Result<String, StoreError> {
    fn whole<T: Stored + Debug>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|row| format!("{row:?}"))
    }
    fn size<T: Stored>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|_| format!("{} bytes", value.len()))
    }
    match key {
        RunKey::Part(part, ..) => match part {
            Part::Run => decode(value)
                .map(|RunRow { spec, progress }| format!("{:?} {progress:?}", RunSpec { secret: Vec::new(), ..spec })),
            Part::Head => size::<HeadRow>(value),
            Part::Input | Part::Result | Part::Output => size::<ValueRow>(value),
            Part::Plan => {
                decode(value).map(|plan: PlanRow| format!("{} {} {:?}", plan.step.id, plan.step.kind(), plan.edges))
            }
            Part::Step => whole::<StepRow>(value),
            Part::Items => size::<ItemsRow>(value),
            Part::Agenda => whole::<AgendaRow>(value),
            Part::History => whole::<RunHistoryRow>(value),
        },
        RunKey::Holder(..) => whole::<RunHolderRow>(value),
        RunKey::Gate(_) => whole::<GateRow>(value),
        RunKey::Listed(..) | RunKey::Expiry(..) => decode(value).map(|()| String::new()),
        RunKey::Workflow(..) => whole::<WorkflowRow>(value),
        RunKey::Version(..) => size::<VersionRow>(value),
        RunKey::Catalog(_) => whole::<CatalogRow>(value),
    }
}
