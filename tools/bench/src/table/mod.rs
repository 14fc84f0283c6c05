//! `boomerang-bench table`: every figure that has a goal, in one run. `docs/PERFORMANCE.md` describes the method.
//!
//! - `goals`: the figures, their sizes and goals; `results`: what was measured, as Markdown and JSON
//! - `rows`: the order of the measurements, and which share their nodes; `testbed`: the measurements
//! - `wheel`: the row that another program measures; `calibration`: how fast this machine is

mod calibration;
mod goals;
mod results;
mod rows;
mod testbed;
mod wheel;

use super::args::{Row, TableBench};
use boomtool::{Global, Output, ToolError};
use calibration::Machine;
use results::Sheet;

pub(super) async fn run(args: TableBench, global: &Global, output: &Output) -> Result<(), ToolError> {
    let folder = std::env::temp_dir();
    let machine = Machine::measure(&folder).map_err(|source| ToolError::Written { path: folder, source })?;
    let mut sheet = Sheet::new(&args, machine);
    for nodes in sheet.columns() {
        sheet.nodes = nodes;
        if let Some(program) = args.wheel.as_ref().filter(|_| nodes == 1 && args.wants(&[Row::Wheel])) {
            let result = wheel::measure(program, &mut sheet).await;
            sheet.check("wheel", result);
        }
        rows::measure(global, &mut sheet).await;
    }
    let object = sheet.object();
    let saved = args.save.clone().map_or(Ok(()), |path| {
        std::fs::write(&path, format!("{object}\n")).map_err(|source| ToolError::Written { path, source })
    });
    let printed = output.line(|| sheet.markdown(), || object);
    sheet.verdict().and(saved).and(printed)
}
