//! The panels of the report: faults, leaders, throughput, lateness and outcomes.

use boomerang_core::GroupId;
use boomerang_testkit::chart::{
    Chart, GAP, LEFT, PANEL, RIGHT, WIDTH, escaped, fits, format_coord, format_elapsed, node_class,
    round_axis_max,
};

use super::series::{FaultSpan, Series};

const LANE_HEIGHT: f64 = 17.0;
const LEADER_LANE_HEIGHT: f64 = 11.0;
/// Maximum number of Raft groups shown in the leader panel.
const GROUPS_MAX: usize = 64;
/// Lower bound of the logarithmic lateness axis.
const LATENESS_AXIS_MIN_US: f64 = 100.0;

pub fn charts(series: &Series) -> String {
    let mut drawing = Drawing { series, chart: Chart::new(series.step_us, series.end_us) };
    drawing.faults();
    drawing.leaders();
    let curves = [("registered", &series.registered), ("delivered", &series.delivered)].map(
        |(name, values)| {
            (name.to_owned(), format!("c-{name}"), values.iter().copied().map(Some).collect())
        },
    );
    drawing.chart.curves("Throughput", "per second", &curves);
    drawing.lateness();
    drawing.outcomes();
    drawing.chart.finish(series.healed_us)
}

struct Drawing<'s> {
    series: &'s Series,
    chart: Chart,
}

impl Drawing<'_> {
    fn faults(&mut self) {
        self.chart.title(
            "Faults",
            &[
                ("active".to_owned(), "c-fault".to_owned()),
                ("point event".to_owned(), "c-note".to_owned()),
            ],
        );
        let faults = &self.series.faults;
        if faults.is_empty() {
            self.chart.label(self.chart.y + 12.0, "none");
            self.chart.y += LANE_HEIGHT;
        }
        for (kind, spans) in faults {
            let lanes = lanes(spans);
            let depth = lanes.iter().max().map_or(1, |deepest| deepest + 1);
            self.chart.label(self.chart.y + 12.5, kind);
            self.stripe(depth as f64 * LANE_HEIGHT);
            for (span, lane) in spans.iter().zip(lanes) {
                self.fault(kind, span, self.chart.y + lane as f64 * LANE_HEIGHT);
            }
            self.chart.y += depth as f64 * LANE_HEIGHT;
        }
        self.chart.y += GAP;
    }

    fn stripe(&mut self, height: f64) {
        let top = format_coord(self.chart.y + 1.0);
        let width = format_coord(WIDTH - LEFT - RIGHT);
        let height = format_coord(height - 2.0);
        self.chart.append(format_args!(
            r#"<rect class="stripe" x="{LEFT}" y="{top}" width="{width}" height="{height}"/>"#
        ));
    }

    fn fault(&mut self, kind: &str, span: &FaultSpan, top: f64) {
        let from = self.chart.x(span.from_us);
        let to = self.chart.x(span.to_us);
        let time_range = if span.note {
            format_elapsed(span.from_us)
        } else {
            format!("{} to {}", format_elapsed(span.from_us), format_elapsed(span.to_us))
        };
        let tooltip = escaped(&format!("{kind}: {} ({time_range})", span.detail));
        if span.note {
            let x = format_coord(from - 1.0);
            let top = format_coord(top + 3.0);
            let shape = format!(r#"<rect class="c-note" x="{x}" y="{top}" width="2" height="11">"#);
            return self.chart.append(format_args!("{shape}<title>{tooltip}</title></rect>"));
        }
        let width = (to - from).max(2.0);
        let x = format_coord(from);
        let y = format_coord(top + 2.5);
        let width_text = format_coord(width);
        let shape = format!(
            r#"<rect class="c-fault" x="{x}" y="{y}" width="{width_text}" height="12" rx="2">"#
        );
        self.chart.append(format_args!("{shape}<title>{tooltip}</title></rect>"));
        if fits(&span.detail, width) {
            let x = format_coord(from + 4.0);
            let y = format_coord(top + 12.0);
            self.chart.append(format_args!(
                r#"<text class="in" x="{x}" y="{y}">{}</text>"#,
                escaped(&span.detail)
            ));
        }
    }

    fn leaders(&mut self) {
        let nodes = self.series.nodes.iter().take(12);
        let legend: Vec<(String, String)> =
            nodes.map(|node| (format!("node {node}"), node_class(*node))).collect();
        self.chart.title("Leaders by shard", &legend);
        if self.series.leaders.is_empty() {
            self.chart.label(self.chart.y + 9.0, "none seen");
            self.chart.y += LEADER_LANE_HEIGHT;
        }
        for (group, leaders) in self.series.leaders.iter().take(GROUPS_MAX) {
            let shard = GroupId(*group);
            self.chart.label(self.chart.y + 9.0, &format!("shard {shard}"));
            self.stripe(LEADER_LANE_HEIGHT);
            for leader in leaders {
                let from = self.chart.x(leader.from_us);
                let to = self.chart.x(leader.to_us);
                let tooltip = format!(
                    "shard {shard}: node {}, term {}, from {}",
                    leader.node,
                    leader.term,
                    format_elapsed(leader.from_us)
                );
                let x = format_coord(from);
                let y = format_coord(self.chart.y + 1.0);
                let width = format_coord((to - from).max(0.5));
                let class = node_class(leader.node);
                let height = format_coord(LEADER_LANE_HEIGHT - 2.0);
                let shape = format!(
                    r#"<rect class="{class}" x="{x}" y="{y}" width="{width}" height="{height}">"#
                );
                self.chart.append(format_args!("{shape}<title>{tooltip}</title></rect>"));
            }
            self.chart.y += LEADER_LANE_HEIGHT;
        }
        let omitted_groups = self.series.leaders.len().saturating_sub(GROUPS_MAX);
        if omitted_groups > 0 {
            self.chart.label(self.chart.y + 9.0, &format!("and {omitted_groups} more"));
            self.chart.y += LEADER_LANE_HEIGHT;
        }
        self.chart.y += GAP;
    }

    /// Draws median and maximum lateness on a logarithmic axis.
    fn lateness(&mut self) {
        let legend = [("max", "c-max"), ("median", "c-half")]
            .map(|(name, class)| (name.to_owned(), class.to_owned()));
        self.chart.title("Lateness by due time", &legend);
        let max = self.series.lateness_max_us.iter().flatten().max().copied().unwrap_or(0) as f64;
        let decades = ((max / LATENESS_AXIS_MIN_US).max(10.0).log10()).ceil();
        let ticks: Vec<(f64, String)> = (0..=decades as u32)
            .map(|decade| {
                let us = LATENESS_AXIS_MIN_US as u64 * 10u64.pow(decade);
                (f64::from(decade) / decades, tick_label(us))
            })
            .collect();
        self.chart.grid("log scale", &ticks);
        let scale = |late_us: &Option<u64>| {
            late_us.map(|us| (us as f64 / LATENESS_AXIS_MIN_US).max(1.0).log10() / decades)
        };
        let [worst, median] = [&self.series.lateness_max_us, &self.series.lateness_median_us]
            .map(|values| values.iter().map(scale).collect::<Vec<Option<f64>>>());
        // Draw the thicker median line first. The lines coincide where few tasks were due.
        self.chart.line("c-half", &median);
        self.chart.line("c-max", &worst);
        self.chart.y += PANEL + GAP;
    }

    /// Draws the operation outcomes as a stacked chart.
    fn outcomes(&mut self) {
        let series = self.series;
        let kinds = [
            ("ok", "c-ok", &series.ok),
            ("unknown", "c-unknown", &series.unknown),
            ("fail", "c-fail", &series.fail),
        ];
        let legend: Vec<(String, String)> = kinds
            .iter()
            .map(|(name, class, _)| ((*name).to_owned(), (*class).to_owned()))
            .collect();
        self.chart.title("Operation outcomes", &legend);
        let sums: Vec<f64> = (0..series.ok.len())
            .map(|step| series.ok[step] + series.fail[step] + series.unknown[step])
            .collect();
        let top = round_axis_max(sums.iter().fold(0.0, |max: f64, sum| max.max(*sum)));
        self.chart.grid_to("per second", top);
        let mut stacked_heights = vec![0.0; sums.len()];
        for (_, class, values) in kinds {
            self.chart.layer(class, &mut stacked_heights, values, top);
        }
        self.chart.y += PANEL + GAP;
    }
}

/// Formats an axis label. `us` is a duration in microseconds and must be a power of ten.
fn tick_label(us: u64) -> String {
    match us {
        0..1_000 => format!("{} ms", us as f64 / 1e3),
        1_000..1_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}

/// Assigns each span a lane (row), so that overlapping spans are drawn in different lanes.
fn lanes(spans: &[FaultSpan]) -> Vec<usize> {
    let mut lane_free_us: Vec<u64> = Vec::new();
    spans
        .iter()
        .map(|span| {
            let lane = lane_free_us
                .iter()
                .position(|free_us| *free_us <= span.from_us)
                .unwrap_or(lane_free_us.len());
            if lane == lane_free_us.len() {
                lane_free_us.push(0);
            }
            lane_free_us[lane] = span.to_us.max(span.from_us + 1);
            lane
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_labels_are_round_numbers() {
        assert_eq!(
            [100, 1_000, 100_000, 10_000_000].map(tick_label),
            ["0.1 ms", "1 ms", "100 ms", "10 s"]
        );
    }

    #[test]
    fn overlapping_spans_get_separate_lanes() {
        let span =
            |from_us, to_us| FaultSpan { from_us, to_us, note: false, detail: String::new() };
        assert_eq!(lanes(&[span(0, 10), span(5, 20), span(10, 12), span(11, 30)]), [0, 1, 0, 2]);
    }
}
