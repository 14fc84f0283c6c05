//! A benchmark's report, printed as one JSON object or as human-readable text.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::deliveries::{DeliveryStats, rate, rounded};
use super::load::{RegistrationStats, micros};
use boomerang_receiver::Percentiles;
use boomtool::{Output, ToolError, millis, note};

/// The field of [`Report::extra`] that counts the failed requests of each kind, if there is one.
pub(super) const FAILED_BY_KIND: &str = "failed_by_kind";

/// Task counts. Some benchmarks count jobs, workflow runs or steps instead.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub sent: u64,
    pub acknowledged: u64,
    /// Rejected for overload, which is not a failure.
    pub rejected: u64,
    pub fired: u64,
    pub lost: u64,
    pub early: u64,
    pub duplicates: u64,
}

/// A goal for a latency or a rate. It depends on the machine, so it never affects the exit code.
pub(super) struct Timing {
    pub name: String,
    pub measured: String,
    pub goal: String,
    pub is_met: bool,
}

impl Timing {
    /// A goal that `measured_us` is at most `goal_us`.
    pub fn at_most(name: String, measured_us: u64, goal_us: u64) -> Self {
        let format_ms = |us: u64| format!("{} ms", rounded(us as f64 / 1_000.0, 1));
        Self {
            name,
            measured: format_ms(measured_us),
            goal: format_ms(goal_us),
            is_met: measured_us <= goal_us,
        }
    }

    /// The report field for `timings`. As text, each becomes a line that the test runner's
    /// summary collects: `timing: NAME: MEASURED (goal GOAL) met|missed`.
    pub fn field(timings: &[Self]) -> (String, Value) {
        let line = |Self { name, measured, goal, is_met }: &Self| {
            format!("{name}: {measured} (goal {goal}) {}", if *is_met { "met" } else { "missed" })
        };
        ("timing".to_owned(), timings.iter().map(line).collect())
    }
}

/// The result of one benchmark.
pub(super) struct Report {
    pub bench: &'static str,
    /// The benchmark's settings by name, including those left at their defaults.
    pub configuration: Value,
    pub counts: Counts,
    pub per_second: f64,
    pub latency_us: Percentiles,
    /// `None` if the benchmark fires no tasks.
    pub lateness_us: Option<Percentiles>,
    /// Whether faults were injected, in which case duplicate deliveries are not a failure.
    pub expect_faults: bool,
    /// Failed checks that are specific to this benchmark.
    pub violations: Vec<String>,
    /// Report fields that are specific to this benchmark.
    pub extra: Map<String, Value>,
    /// Number of failed requests, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl Report {
    /// Builds the report for a benchmark that does not wait for deliveries.
    pub fn from_registrations(
        bench: &'static str,
        configuration: Value,
        registrations: RegistrationStats,
        extra: Map<String, Value>,
    ) -> Self {
        let RegistrationStats {
            sent, acknowledged, rejected, elapsed, latency_us, failures, ..
        } = registrations;
        let acknowledged = acknowledged.len() as u64;
        Self {
            bench,
            configuration,
            counts: Counts { sent, acknowledged, rejected, ..Default::default() },
            per_second: rate(acknowledged, micros(elapsed)),
            latency_us: Percentiles::from_histogram(&latency_us),
            lateness_us: None,
            expect_faults: false,
            violations: Vec::new(),
            extra,
            failures,
        }
    }

    /// Builds the report for a benchmark whose tasks fire. `bench_fields` holds the benchmark's
    /// additional report fields.
    pub fn from_deliveries(
        bench: &'static str,
        configuration: Value,
        registrations: RegistrationStats,
        stats: DeliveryStats,
        expect_faults: bool,
        bench_fields: Map<String, Value>,
    ) -> Self {
        if registrations.late > 0 {
            note(&format!(
                "{} tasks were already due when acknowledged, which counts as lateness; increase \
                 --lead",
                registrations.late
            ));
        }
        let mut extra = Map::from_iter([
            ("registered_late".to_owned(), json!(registrations.late)),
            ("registering_ms".to_owned(), json!(millis(registrations.elapsed))),
            ("duplicates_without_larger_fence".to_owned(), json!(stats.duplicates_not_larger)),
            ("duplicates_with_the_same_fence".to_owned(), json!(stats.duplicates_same_fence)),
            ("early_us_max".to_owned(), json!(stats.early_us_max)),
            ("unexpected".to_owned(), json!(stats.unexpected)),
        ]);
        extra.extend(bench_fields);
        Self {
            bench,
            configuration,
            counts: Counts {
                sent: registrations.sent,
                acknowledged: registrations.acknowledged.len() as u64,
                rejected: registrations.rejected,
                fired: stats.fired,
                lost: stats.lost.len() as u64,
                early: stats.early,
                duplicates: stats.duplicates,
            },
            per_second: stats.per_second(),
            latency_us: Percentiles::from_histogram(&registrations.latency_us),
            lateness_us: Some(stats.lateness_us),
            expect_faults,
            violations: Vec::new(),
            extra,
            failures: registrations.failures,
        }
    }

    pub fn print(&self, output: &Output) -> Result<(), ToolError> {
        output.line(|| self.to_text(), || self.to_json())
    }

    /// Returns an error (exit code 1) if a guarantee was violated, a request failed or a check
    /// failed.
    pub fn verdict(&self) -> Result<(), ToolError> {
        let Counts { sent, acknowledged, rejected, lost, early, duplicates, .. } = self.counts;
        let mut violations = Vec::new();
        let unacknowledged = sent.saturating_sub(acknowledged + rejected);
        if unacknowledged > 0 {
            violations.push(match self.extra.get(FAILED_BY_KIND) {
                Some(kinds) => {
                    format!("{unacknowledged} of {sent} failed ({})", format_pairs(kinds))
                }
                None if rejected > 0 => {
                    format!("{unacknowledged} of {sent} were neither acknowledged nor rejected")
                }
                None => format!("{unacknowledged} of {sent} were not acknowledged"),
            });
        }
        if lost > 0 {
            violations.push(format!("{lost} of {acknowledged} acknowledged were lost"));
        }
        if early > 0 {
            violations.push(format!("{early} arrived early"));
        }
        if duplicates > 0 && !self.expect_faults {
            violations.push(format!("{duplicates} duplicate deliveries without a fault"));
        }
        violations.extend(self.violations.iter().cloned());
        if violations.is_empty() { Ok(()) } else { Err(ToolError::Failed(violations.join(", "))) }
    }

    pub fn to_json(&self) -> Value {
        let Counts { sent, acknowledged, rejected, fired, lost, early, duplicates } = self.counts;
        let mut object = self.extra.clone();
        for (name, value) in [
            ("bench", json!(self.bench)),
            ("configuration", self.configuration.clone()),
            ("sent", json!(sent)),
            ("acknowledged", json!(acknowledged)),
            ("rejected", json!(rejected)),
            ("fired", json!(fired)),
            ("lost", json!(lost)),
            ("early", json!(early)),
            ("duplicates", json!(duplicates)),
            (
                "duplicates_without_a_fault",
                if self.expect_faults { Value::Null } else { json!(duplicates) },
            ),
            ("per_second", json!(self.per_second)),
            ("latency_us", json!(self.latency_us)),
            ("failures", json!(self.failures)),
            // Results from a debug build are not representative.
            ("debug_assertions", json!(cfg!(debug_assertions))),
        ] {
            object.insert(name.to_owned(), value);
        }
        if let Some(lateness_us) = &self.lateness_us {
            object.insert("lateness_us".to_owned(), json!(lateness_us));
        }
        Value::Object(object)
    }

    fn to_text(&self) -> String {
        let Counts { sent, acknowledged, rejected, fired, lost, early, duplicates } = self.counts;
        let rejected = if rejected > 0 { format!("  rejected {rejected}") } else { String::new() };
        let mut lines = vec![
            format!("bench {}  {}", self.bench, format_pairs(&self.configuration)),
            format!(
                "sent {sent}  acknowledged {acknowledged}{rejected}  fired {fired}  lost {lost}  \
                 early {early}  duplicates {duplicates}"
            ),
            format!("per second {}", self.per_second),
            format!("latency ms   {}", format_percentiles(&self.latency_us)),
        ];
        lines.extend(
            self.lateness_us
                .iter()
                .map(|lateness_us| format!("lateness ms  {}", format_percentiles(lateness_us))),
        );
        for (name, value) in &self.extra {
            match value {
                Value::Null => {}
                Value::Object(values) if values.is_empty() => {}
                Value::Array(values) if values.is_empty() => {}
                Value::Array(values) if values.iter().all(Value::is_number) => {
                    lines.push(format_rates(name, values))
                }
                Value::Array(values) if values.iter().all(Value::is_string) => lines.extend(
                    values.iter().filter_map(Value::as_str).map(|text| format!("{name}: {text}")),
                ),
                Value::Array(values) => lines.extend(values.iter().map(format_pairs)),
                value => lines.push(format!("{name}: {}", format_pairs(value))),
            }
        }
        lines.extend(
            self.failures.iter().map(|(message, count)| format!("failed {count} times: {message}")),
        );
        lines.join("\n")
    }
}

/// Formats a series of rates, followed by the ratio of the last to the first.
fn format_rates(name: &str, values: &[Value]) -> String {
    let rates: Vec<String> = values.iter().map(Value::to_string).collect();
    let first = values[0].as_f64().unwrap_or(0.0);
    let last = values[values.len() - 1].as_f64().unwrap_or(0.0);
    let ratio = rounded(last / first, 2);
    format!("{name}: per second {}  (the last is {ratio} of the first)", rates.join(" "))
}

/// Formats a JSON object as `name value` pairs.
fn format_pairs(object: &Value) -> String {
    let Value::Object(object) = object else { return object.to_string() };
    let pair = |(name, value): (&String, &Value)| match value {
        Value::String(text) => format!("{name} {text}"),
        value => format!("{name} {value}"),
    };
    object.iter().map(pair).collect::<Vec<_>>().join("  ")
}

fn format_percentiles(percentiles: &Percentiles) -> String {
    let Percentiles { p50, p90, p99, p999, max } = percentiles;
    let [p50, p90, p99, p999, max] =
        [p50, p90, p99, p999, max].map(|us| format!("{}.{:03}", us / 1000, us % 1000));
    format!("p50 {p50}  p90 {p90}  p99 {p99}  p999 {p999}  max {max}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(counts: Counts) -> Report {
        Report {
            bench: "fire",
            configuration: json!({ "tasks": 2, "protocol": "tcp" }),
            counts,
            per_second: 12.5,
            latency_us: Percentiles { p50: 1_234, p90: 2, p99: 3, p999: 4, max: 5 },
            lateness_us: None,
            expect_faults: false,
            violations: Vec::new(),
            extra: Map::from_iter([("unexpected".to_owned(), json!(0))]),
            failures: BTreeMap::new(),
        }
    }

    #[test]
    fn json_has_all_documented_fields() {
        let report = Report {
            lateness_us: Some(report(Counts::default()).latency_us),
            ..report(Counts::default())
        };
        let object = report.to_json();
        for field in [
            "bench",
            "configuration",
            "sent",
            "acknowledged",
            "fired",
            "lost",
            "early",
            "duplicates",
        ] {
            assert!(!object[field].is_null(), "{field}: {object}");
        }
        for distribution in ["latency_us", "lateness_us"] {
            for field in ["p50", "p90", "p99", "p999", "max"] {
                assert!(object[distribution][field].is_u64(), "{distribution}.{field}: {object}");
            }
        }
        assert_eq!((&object["per_second"], &object["unexpected"]), (&json!(12.5), &json!(0)));
        let slices = Map::from_iter([("slices".to_owned(), json!([200.0, 150.5, 100.0]))]);
        let line = "slices: per second 200.0 150.5 100.0  (the last is 0.5 of the first)";
        assert_eq!(
            Report { extra: slices, ..self::report(Counts::default()) }.to_text().lines().last(),
            Some(line)
        );
        assert!(
            report.to_text().contains("latency ms   p50 1.234  p90 0.002"),
            "{}",
            report.to_text()
        );
        assert!(
            report.to_text().starts_with("bench fire  protocol tcp  tasks 2\n"),
            "{}",
            report.to_text()
        );
    }

    #[test]
    fn each_timing_has_a_line_and_none_fails_the_verdict() {
        let timings = [
            Timing::at_most("fast".to_owned(), 50_000, 50_000),
            Timing::at_most("slow".to_owned(), 76_420, 50_000),
        ];
        let extra = Map::from_iter([Timing::field(&timings)]);
        let report = Report { extra, ..report(Counts::default()) };
        let lines =
            "\ntiming: fast: 50 ms (goal 50 ms) met\ntiming: slow: 76.4 ms (goal 50 ms) missed";
        assert!(report.to_text().ends_with(lines), "{}", report.to_text());
        report.verdict().unwrap();
    }

    #[test]
    fn verdict_fails_on_violations_and_unexpected_duplicates() {
        let valid_counts = Counts { sent: 5, acknowledged: 5, fired: 5, ..Counts::default() };
        report(valid_counts).verdict().unwrap();
        let with_duplicates =
            Report { expect_faults: true, ..report(Counts { duplicates: 2, ..valid_counts }) };
        with_duplicates.verdict().unwrap();
        assert_eq!(
            (
                &with_duplicates.to_json()["duplicates"],
                &with_duplicates.to_json()["duplicates_without_a_fault"]
            ),
            (&json!(2), &json!(null))
        );
        report(Counts { acknowledged: 2, rejected: 3, ..valid_counts }).verdict().unwrap();
        let slow = Report { violations: vec!["it is slow".into()], ..report(valid_counts) };
        assert_eq!(slow.verdict().unwrap_err().to_string(), "it is slow");
        assert_eq!(
            report(Counts { duplicates: 2, ..valid_counts }).to_json()["duplicates_without_a_fault"],
            2
        );
        for (counts, message) in [
            (Counts { acknowledged: 4, ..valid_counts }, "1 of 5 were not acknowledged"),
            (Counts { fired: 4, lost: 1, ..valid_counts }, "1 of 5 acknowledged were lost"),
            (Counts { early: 3, ..valid_counts }, "3 arrived early"),
            (
                Counts { acknowledged: 2, rejected: 2, ..valid_counts },
                "1 of 5 were neither acknowledged nor rejected",
            ),
            (Counts { duplicates: 2, ..valid_counts }, "2 duplicate deliveries without a fault"),
        ] {
            let error = report(counts).verdict().unwrap_err();
            assert_eq!((error.to_string().as_str(), error.exit_code()), (message, 1));
        }
    }

    #[test]
    fn verdict_names_each_kind_of_failure() {
        let kinds = json!({ "not_leader": 3, "timeout": 1 });
        let extra = Map::from_iter([(FAILED_BY_KIND.to_owned(), kinds)]);
        let counts = Counts { sent: 9, acknowledged: 3, rejected: 2, ..Counts::default() };
        let error = Report { extra, ..report(counts) }.verdict().unwrap_err();
        assert_eq!(error.to_string(), "4 of 9 failed (not_leader 3  timeout 1)");
    }
}
