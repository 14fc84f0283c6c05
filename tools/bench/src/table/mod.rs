//! `bench table`: every figure that has a goal, in one run. `docs/PERFORMANCE.md` describes the method.
//!
//! - `goals`: the figures, their sizes and goals; `sheet`: what was measured, as Markdown and JSON
//! - `rows`: the order of the measurements, and which share their nodes; `site`: the measurements
//! - `wheel`: the row that another program measures; `machine`: how fast this machine is

mod goals;
mod machine;
mod rows;
mod sheet;
mod site;
mod wheel;

use super::args::{Row, TableBench};
use crate::{Context, ToolError};
use machine::Machine;
use sheet::Sheet;

pub(super) async fn run(args: TableBench, context: &Context) -> Result<(), ToolError> {
    let folder = std::env::temp_dir();
    let machine = Machine::measure(&folder).map_err(|source| ToolError::Written { path: folder, source })?;
    let mut sheet = Sheet::new(&args, machine);
    for nodes in sheet.columns() {
        sheet.nodes = nodes;
        if let Some(program) = args.wheel.as_ref().filter(|_| nodes == 1 && args.wants(&[Row::Wheel])) {
            let result = wheel::measure(program, &mut sheet).await;
            sheet.check("wheel", result);
        }
        rows::measure(&context.global, &mut sheet).await;
    }
    let object = sheet.object();
    let saved = args.save.clone().map_or(Ok(()), |path| {
        std::fs::write(&path, format!("{object}\n")).map_err(|source| ToolError::Written { path, source })
    });
    let printed = context.output.line(|| sheet.markdown(), || object);
    sheet.verdict().and(saved).and(printed)
}
