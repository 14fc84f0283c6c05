//! Collects measurements and failures, and formats them as Markdown and JSON.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::{Value, json};

use super::calibration::Machine;
use super::goals::{Figure, figures, format_number};
use crate::args::TableBench;
use crate::report::Report;
use boomtool::{ToolError, error_chain, note};

pub(super) struct Results<'a> {
    pub args: &'a TableBench,
    /// Cluster size of the column being measured: 1 or 3.
    pub nodes: u16,
    machine: Machine,
    started_at: Instant,
    /// Measured values, by figure name and cluster size.
    values: BTreeMap<(String, u16), f64>,
    reports: Vec<Value>,
    remarks: Vec<String>,
    failures: Vec<String>,
}

impl<'a> Results<'a> {
    pub fn new(args: &'a TableBench, machine: Machine) -> Self {
        let (values, reports, remarks, failures) = Default::default();
        Self {
            args,
            nodes: 1,
            machine,
            started_at: Instant::now(),
            values,
            reports,
            remarks,
            failures,
        }
    }

    /// The selected cluster sizes, one per table column.
    pub fn columns(&self) -> Vec<u16> {
        [1, 3].into_iter().filter(|nodes| self.args.nodes.contains(nodes)).collect()
    }

    /// Prints a progress line, even if standard error is not a terminal.
    pub fn log_progress(&self, text: &str) {
        if !self.args.quiet {
            note(&format!(
                "[{:>3} s] {}: {text}",
                self.started_at.elapsed().as_secs(),
                title(self.nodes)
            ));
        }
    }

    /// Records a figure. It appears in the table only if its row is selected.
    pub fn record(&mut self, name: &str, value: f64) {
        self.log_progress(&format!("{name} {}", format_number(value)));
        self.values.insert((name.to_owned(), self.nodes), value);
    }

    /// Adds a line below the table.
    pub fn remark(&mut self, text: &str) {
        self.remarks.push(format!("{}, {text}", title(self.nodes)));
    }

    /// Adds a detailed report to the JSON output.
    pub fn attach(&mut self, label: &str, report: Value) {
        self.reports.push(json!({ "label": label, "nodes": self.nodes, "report": report }));
    }

    /// Returns the value, or records the error as a failure and returns `None`.
    pub fn check<T>(&mut self, label: &str, result: Result<T, ToolError>) -> Option<T> {
        if let Err(error) = &result {
            let text = format!("{label}: {}", error_chain(error));
            self.log_progress(&text);
            self.failures.push(format!("{}, {text}", title(self.nodes)));
        }
        result.ok()
    }

    /// Attaches a report to the JSON output and returns it. If the report shows a failed check,
    /// records the failure but still returns the report.
    pub fn add_report(&mut self, label: &str, result: Result<Report, ToolError>) -> Option<Report> {
        let report = self.check(label, result)?;
        self.attach(label, report.to_json());
        self.check(label, report.verdict());
        let registering_ms = report.extra.get("registering_ms").and_then(Value::as_u64);
        if report.configuration["lead_ms"]
            .as_u64()
            .is_some_and(|lead_ms| registering_ms > Some(lead_ms))
        {
            self.remark(&format!(
                "{label}: unreliable, because tasks were still being created when the first \
                 was due"
            ));
        }
        Some(report)
    }

    pub fn verdict(&self) -> Result<(), ToolError> {
        if self.failures.is_empty() {
            Ok(())
        } else {
            Err(ToolError::Failed(self.failures.join("; ")))
        }
    }

    fn value(&self, figure: &Figure, nodes: u16) -> Option<f64> {
        self.values.get(&(figure.name.to_owned(), nodes)).copied()
    }

    pub fn to_json(&self) -> Value {
        let mut cells = Vec::new();
        for figure in figures(self.args) {
            for nodes in self.columns() {
                let (Some(goal), value) = (figure.goal(nodes), self.value(&figure, nodes)) else {
                    continue;
                };
                let met = value.and_then(|value| goal.is_met_by(value));
                cells.push(json!({ "name": figure.name, "nodes": nodes, "value": value, "goal": goal, "met": met }));
            }
        }
        json!({
            "bench": "table",
            "machine": self.machine,
            "scale": self.args.scale,
            "server": self.server(),
            "took_s": self.started_at.elapsed().as_secs(),
            "debug_assertions": cfg!(debug_assertions),
            "figures": cells,
            "remarks": self.remarks,
            "failures": self.failures,
            "reports": self.reports,
        })
    }

    /// The server binary and its flags, as a command line.
    fn server(&self) -> String {
        let server = &self.args.server;
        let mut words = Vec::from_iter(server.node_nice.map(|nice| format!("nice -n {nice}")));
        words.push(
            server.boomerang.as_ref().map_or("boomerang".into(), |path| path.display().to_string()),
        );
        words.extend(server.shards.map(|shards| format!("--shards={shards}")));
        words.extend(server.node_flags.iter().cloned());
        words.join(" ")
    }

    pub fn markdown(&self) -> String {
        let columns = self.columns();
        let scale = self.args.scale;
        let took_s = self.started_at.elapsed().as_secs();
        let line = |first: &str, cells: &dyn Fn(u16) -> String| {
            format!(
                "| {first} | {} |",
                columns.iter().map(|nodes| cells(*nodes)).collect::<Vec<_>>().join(" | ")
            )
        };
        let sizes = if scale < 1.0 { " (fewer tasks than the goals assume)" } else { "" };
        let build = if cfg!(debug_assertions) { " by a debug build" } else { "" };
        let mut lines = vec![
            self.machine.text(),
            format!(
                "`{}` at scale {scale}{sizes}, measured in {took_s} s{build}.\n",
                self.server()
            ),
            line("Work", &|nodes| format!("{} | Goal", title(nodes))),
            line("---", &|_| "---: | ---:".into()),
        ];
        lines.extend(
            figures(self.args)
                .iter()
                .map(|figure| line(&figure.description, &|nodes| self.cells(figure, nodes))),
        );
        lines.push(String::new());
        lines.extend(self.remarks.iter().map(|remark| format!("- {remark}")));
        lines.extend(self.failures.iter().map(|failure| format!("- **Failed:** {failure}")));
        lines.join("\n").trim_end().to_owned()
    }

    /// Formats the two Markdown cells for a figure: its value and its goal.
    fn cells(&self, figure: &Figure, nodes: u16) -> String {
        let Some(goal) = figure.goal(nodes) else { return "|".into() };
        let value = match self.value(figure, nodes) {
            Some(value) if goal.is_met_by(value) == Some(false) => {
                format!("{} **missed**", format_number(value))
            }
            Some(value) => format_number(value),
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
    use crate::load::RegistrationStats;
    use crate::tests::{parse, run_line};

    pub fn args(flags: &str) -> TableBench {
        let BenchCommand::Table(args) = parse(&format!("table --quiet {flags}")).unwrap().command
        else {
            unreachable!()
        };
        args
    }

    #[test]
    fn missed_goal_is_marked_and_violation_fails() {
        let args = args("--rows single,memory --scale 10");
        let mut results = Results::new(&args, Machine::default());
        results.record("single_per_second", 45_007.4);
        results.record("memory_mb", 150.0);
        results.nodes = 3;
        results.record("single_per_second", 20_000.0);
        let text = results.markdown();
        assert!(text.contains("| 45,007 **missed** | ≥ 60,000 | 20,000 | ≥ 20,000 |"), "{text}");
        assert!(
            text.ends_with(
                "100,000,000 beyond the window: MB per node | 150 | ≤ 200 | not measured | ≤ 200 |"
            ),
            "{text}"
        );
        assert_eq!(results.to_json()["figures"][0]["met"], false);
        results.verdict().unwrap();

        let mut report = Report::from_registrations(
            "fire",
            json!({}),
            RegistrationStats::new(),
            Default::default(),
        );
        report.counts.early = 2;
        assert!(
            results.add_report("fire", Ok(report)).is_some(),
            "a failing report should still be returned"
        );
        assert_eq!(
            results.verdict().unwrap_err().to_string(),
            "Three nodes, fire: 2 arrived early"
        );
    }

    #[tokio::test]
    async fn remaining_rows_run_after_a_failure() {
        let (text, result) =
            run_line("table --quiet --nodes 1 --rows alone,disk --boomerang /nowhere").await;
        assert_eq!(
            (text.matches("/nowhere does not exist").count(), result.unwrap_err().exit_code()),
            (2, 1),
            "{text}"
        );
    }
}
