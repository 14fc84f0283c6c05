//! Formats workflow and workflow run rows for display. Definitions, inputs, outputs and tokens are
//! omitted, because they may contain secrets.

use std::fmt::Debug;

use boomerang_schema::StoreError;
use boomerang_schema::codec::{Stored, decode};
use boomerang_schema::keys::workflows::{RunKey, RunRowKind};
use boomerang_schema::rows::workflows::{
    AppKeyRow, CatalogRow, ConcurrencyLimitRow, HeadRow, ItemsRow, RunHistoryRow, RunKeyHolderRow,
    RunRow, RunSpec, StepDefinitionRow, StepRow, ValueRow, VersionRow, WorkflowRow, WorklistRow,
};
use data_encoding::HEXLOWER;

/// The row kind, as used in row listings and in the summary's row counts.
pub(super) fn kind(key: &RunKey) -> &'static str {
    match key {
        RunKey::Row(row_kind, ..) => match row_kind {
            RunRowKind::Run => "run",
            RunRowKind::Head => "run-head",
            RunRowKind::Input => "run-input",
            RunRowKind::Result => "run-output",
            RunRowKind::StepDefinition => "step-definition",
            RunRowKind::Step => "step",
            RunRowKind::Output => "step-output",
            RunRowKind::Items => "step-items",
            RunRowKind::Worklist => "run-worklist",
            RunRowKind::History => "run-history",
        },
        RunKey::KeyHolder(..) => "run-key",
        RunKey::ConcurrencyLimit(_) => "run-concurrency-limit",
        RunKey::Listed(..) => "run-listed",
        RunKey::Expiry(..) => "run-expiry",
        RunKey::Workflow(..) => "workflow",
        RunKey::Version(..) => "workflow-version",
        RunKey::Catalog(_) => "workflow-catalog",
        RunKey::AppKey(..) => "run-app-key",
        RunKey::WaitingStep(..) => "step-waiting",
    }
}

/// Formats the fields of a key.
pub(super) fn key_text(key: &RunKey) -> String {
    match key {
        RunKey::Row(_, id, step_ref) | RunKey::WaitingStep(id, step_ref) => {
            step_ref.name(&format!("{id} {}", step_ref.step))
        }
        RunKey::KeyHolder(_, hash) | RunKey::AppKey(_, hash) | RunKey::ConcurrencyLimit(hash) => {
            HEXLOWER.encode(&hash.0)
        }
        RunKey::Listed(list, id) => format!("{id} list={}", HEXLOWER.encode(&list.0)),
        RunKey::Expiry(at_ms, id) => format!("{id} at={at_ms}"),
        RunKey::Workflow(namespace, name) => format!("{name} namespace={}", namespace.0),
        RunKey::Version(namespace, name, version) => {
            format!("{name} version={version} namespace={}", namespace.0)
        }
        RunKey::Catalog(namespace) => format!("namespace={}", namespace.0),
    }
}

pub(super) fn value_text(key: &RunKey, value: &[u8]) -> Result<String, StoreError> {
    fn debug_text<T: Stored + Debug>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|row| format!("{row:?}"))
    }
    fn size_text<T: Stored>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|_| format!("{} bytes", value.len()))
    }
    match key {
        RunKey::Row(row_kind, ..) => match row_kind {
            RunRowKind::Run => decode(value).map(|RunRow { spec, progress }| {
                format!("{:?} {progress:?}", RunSpec { secret: Vec::new(), ..spec })
            }),
            RunRowKind::Head => size_text::<HeadRow>(value),
            RunRowKind::Input | RunRowKind::Result | RunRowKind::Output => {
                size_text::<ValueRow>(value)
            }
            RunRowKind::StepDefinition => decode(value).map(|definition: StepDefinitionRow| {
                format!("{} {} {:?}", definition.step.id, definition.step.kind(), definition.edges)
            }),
            RunRowKind::Step => debug_text::<StepRow>(value),
            RunRowKind::Items => size_text::<ItemsRow>(value),
            RunRowKind::Worklist => debug_text::<WorklistRow>(value),
            RunRowKind::History => debug_text::<RunHistoryRow>(value),
        },
        RunKey::KeyHolder(..) => debug_text::<RunKeyHolderRow>(value),
        RunKey::ConcurrencyLimit(_) => debug_text::<ConcurrencyLimitRow>(value),
        RunKey::AppKey(..) => debug_text::<AppKeyRow>(value),
        RunKey::Listed(..) | RunKey::Expiry(..) | RunKey::WaitingStep(..) => {
            decode(value).map(|()| String::new())
        }
        RunKey::Workflow(..) => debug_text::<WorkflowRow>(value),
        RunKey::Version(..) => size_text::<VersionRow>(value),
        RunKey::Catalog(_) => debug_text::<CatalogRow>(value),
    }
}
