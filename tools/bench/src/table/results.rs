//! What was measured and what went wrong, as Markdown and as JSON.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::{Value, json};

use super::calibration::Machine;
use super::goals::{Figure, figures, number};
use crate::args::TableBench;
use crate::report::Report;
use boomtool::{ToolError, chain, note};

pub(super) struct Sheet<'a> {
    pub args: &'a TableBench,
    /// The column that is being filled in: 1 or 3.
    pub nodes: u16,
    machine: Machine,
    began: Instant,
    values: BTreeMap<(String, u16), f64>,
    reports: Vec<Value>,
    remarks: Vec<String>,
    failures: Vec<String>,
}

impl<'a> Sheet<'a> {
    pub fn new(args: &'a TableBench, machine: Machine) -> Self {
        let (values, reports, remarks, failures) = Default::default();
        Self { args, nodes: 1, machine, began: Instant::now(), values, reports, remarks, failures }
    }

    pub fn columns(&self) -> Vec<u16> {
        [1, 3].into_iter().filter(|nodes| self.args.nodes.contains(nodes)).collect()
    }

    /// A line of progress, also where standard error is a log.
    pub fn tell(&self, text: &str) {
        if !self.args.quiet {
            note(&format!("[{:>3} s] {}: {text}", self.began.elapsed().as_secs(), title(self.nodes)));
        }
    }

    /// Enters a figure; it is printed if its row was asked for.
    pub fn put(&mut self, name: &str, value: f64) {
        self.tell(&format!("{name} {}", number(value)));
        self.values.insert((name.to_owned(), self.nodes), value);
    }

    /// Adds a line below the table.
    pub fn remark(&mut self, text: &str) {
        self.remarks.push(format!("{}, {text}", title(self.nodes)));
    }

    /// Adds details to the JSON.
    pub fn attach(&mut self, what: &str, report: Value) {
        self.reports.push(json!({ "of": what, "nodes": self.nodes, "report": report }));
    }

    /// The value, or `None` after the error was written down.
    pub fn check<T>(&mut self, what: &str, result: Result<T, ToolError>) -> Option<T> {
        if let Err(error) = &result {
            let text = format!("{what}: {}", chain(error));
            self.tell(&text);
            self.failures.push(format!("{}, {text}", title(self.nodes)));
        }
        result.ok()
    }

    /// Files a report. One that tells of a broken promise is a failure, and is returned all the same.
    pub fn file(&mut self, what: &str, result: Result<Report, ToolError>) -> Option<Report> {
        let report = self.check(what, result)?;
        self.attach(what, report.object());
        self.check(what, report.verdict());
        let registering_ms = report.more.get("registering_ms").and_then(Value::as_u64);
        if report.configuration["lead_ms"].as_u64().is_some_and(|lead_ms| registering_ms > Some(lead_ms)) {
            self.remark(&format!("{what}: disturbed, as tasks were still being registered when the first came due"));
        }
        Some(report)
    }

    pub fn verdict(&self) -> Result<(), ToolError> {
        if self.failures.is_empty() { Ok(()) } else { Err(ToolError::Undone(self.failures.join("; "))) }
    }

    fn value(&self, figure: &Figure, nodes: u16) -> Option<f64> {
        self.values.get(&(figure.name.to_owned(), nodes)).copied()
    }

    pub fn object(&self) -> Value {
        let mut cells = Vec::new();
        for figure in figures(self.args) {
            for nodes in self.columns() {
                let (Some(goal), value) = (figure.goal(nodes), self.value(&figure, nodes)) else { continue };
                let met = value.and_then(|value| goal.is_met_by(value));
                cells.push(json!({ "name": figure.name, "nodes": nodes, "value": value, "goal": goal, "met": met }));
            }
        }
        json!({
            "bench": "table",
            "machine": self.machine,
            "scale": self.args.scale,
            "server": self.server(),
            "took_s": self.began.elapsed().as_secs(),
            "debug_assertions": cfg!(debug_assertions),
            "figures": cells,
            "remarks": self.remarks,
            "failures": self.failures,
            "reports": self.reports,
        })
    }

    /// The server's program and the flags that were chosen for it.
    fn server(&self) -> String {
        let server = &self.args.server;
        let mut words = Vec::from_iter(server.node_nice.map(|nice| format!("nice -n {nice}")));
        words.push(server.boomerang.as_ref().map_or("boomerang".into(), |path| path.display().to_string()));
        words.extend(server.shards.map(|shards| format!("--shards={shards}")));
        words.extend(server.node_flags.iter().cloned());
        words.join(" ")
    }

    pub fn markdown(&self) -> String {
        let (columns, scale, took_s) = (self.columns(), self.args.scale, self.began.elapsed().as_secs());
        let line = |first: &str, cells: &dyn Fn(u16) -> String| {
            format!("| {first} | {} |", columns.iter().map(|nodes| cells(*nodes)).collect::<Vec<_>>().join(" | "))
        };
        let sizes = if scale < 1.0 { " (fewer tasks than the goals are meant for)" } else { "" };
        let build = if cfg!(debug_assertions) { " by a debug build" } else { "" };
        let mut lines = vec![
            self.machine.text(),
            format!("`{}` at scale {scale}{sizes}, measured in {took_s} s{build}.\n", self.server()),
            line("Work", &|nodes| format!("{} | Goal", title(nodes))),
            line("---", &|_| "---: | ---:".into()),
        ];
        lines.extend(figures(self.args).iter().map(|figure| line(&figure.work, &|nodes| self.cells(figure, nodes))));
        lines.push(String::new());
        lines.extend(self.remarks.iter().map(|remark| format!("- {remark}")));
        lines.extend(self.failures.iter().map(|failure| format!("- **Failed:** {failure}")));
        lines.join("\n").trim_end().to_owned()
    }

    /// The figure and its goal.
    fn cells(&self, figure: &Figure, nodes: u16) -> String {
        let Some(goal) = figure.goal(nodes) else { return "|".into() };
        let value = match self.value(figure, nodes) {
            Some(value) if goal.is_met_by(value) == Some(false) => format!("{} **missed**", number(value)),
            Some(value) => number(value),
            None => "not measured".into(),
        };
        format!("{value} | {}", goal.text())
    }
}

fn title(nodes: u16) -> &'static str {
    if nodes == 1 { "One node" } else { "Three nodes" }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::args::BenchCommand;
    use crate::load::Registering;
    use crate::tests::{parse, run_line};

    pub fn args(flags: &str) -> TableBench {
        let BenchCommand::Table(args) = parse(&format!("table --quiet {flags}")).unwrap().command else {
            unreachable!()
        };
        args
    }

    #[test]
    fn a_missed_goal_is_shown_and_a_broken_promise_fails() {
        let args = args("--rows single,memory --scale 10");
        let mut sheet = Sheet::new(&args, Machine::default());
        sheet.put("single_per_second", 45_007.4);
        sheet.put("memory_mb", 150.0);
        sheet.nodes = 3;
        sheet.put("single_per_second", 20_000.0);
        let text = sheet.markdown();
        assert!(text.contains("| 45,007 **missed** | ≥ 60,000 | 20,000 | ≥ 20,000 |"), "{text}");
        assert!(
            text.ends_with("100,000,000 beyond the window: MB a node | 150 | ≤ 200 | not measured | ≤ 200 |"),
            "{text}"
        );
        assert_eq!(sheet.object()["figures"][0]["met"], false);
        sheet.verdict().unwrap();

        let mut report = Report::of_registrations("fire", json!({}), Registering::new(), Default::default());
        report.counts.early = 2;
        assert!(sheet.file("fire", Ok(report)).is_some(), "its figures are still wanted");
        assert_eq!(sheet.verdict().unwrap_err().to_string(), "Three nodes, fire: 2 came early");
    }

    #[tokio::test]
    async fn rows_are_tried_and_printed_after_one_has_failed() {
        let (text, result) = run_line("table --quiet --nodes 1 --rows alone,disk --boomerang /nowhere").await;
        assert_eq!((text.matches("cannot start /nowhere").count(), result.unwrap_err().exit_code()), (2, 1), "{text}");
    }
}
