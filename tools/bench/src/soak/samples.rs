//! What nodes take as time goes on: a line for each look at them, in the folder of the soak, over all its parts; whether that grows, and a
//! page with pictures.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::Path;

use boomerang_testkit::chart::{Chart, STYLE, escaped, node_class};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const FILE: &str = "samples.jsonl";
const PARTS: &str = "parts.jsonl";
const PAGE: &str = "index.html";
const MIB: f64 = 1024.0 * 1024.0;
/// Fewer say nothing about what grows: half an hour of them.
const SAMPLES_MIN: usize = 180;

/// What one node takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub memory_bytes: u64,
    pub open_files: u64,
    /// Those of the open files that are sockets.
    #[serde(default)]
    pub sockets: u64,
    pub disk_bytes: u64,
}

/// One look.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Sample {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// Of the soak, from 1. All nodes are started anew for each.
    #[serde(default)]
    pub part: u32,
    /// Of each node; `None` when it did not run.
    pub nodes: Vec<Option<Usage>>,
    /// Since the look before.
    pub accepted_per_second: f64,
    pub refused_per_second: f64,
    pub late_us_p99: u64,
    pub late_us_max: u64,
}

/// What came of a part that was run to its end.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Part {
    pub part: u32,
    /// Time under load and faults, without the calibration before it.
    pub loaded_ms: u64,
    pub restarts: usize,
    pub slow_syncs: usize,
    /// Tasks a second.
    pub carried: f64,
    pub acknowledged: u64,
    pub lost: u64,
    pub early: u64,
    pub again: u64,
    pub wrong: Vec<String>,
}

pub(super) fn append(folder: &Path, sample: &Sample) -> io::Result<()> {
    append_line(&folder.join(FILE), sample)
}

/// Of all parts.
pub(super) fn all(folder: &Path) -> io::Result<Vec<Sample>> {
    lines(&folder.join(FILE))
}

/// Returns all parts, with this one.
pub(super) fn add_part(folder: &Path, part: &Part) -> io::Result<Vec<Part>> {
    append_line(&folder.join(PARTS), part)?;
    lines(&folder.join(PARTS))
}

fn append_line(path: &Path, line: &impl Serialize) -> io::Result<()> {
    let mut file = std::fs::File::options().create(true).append(true).open(path)?;
    writeln!(file, "{}", serde_json::to_string(line)?)
}

/// A line that was cut off is none.
fn lines<T: DeserializeOwned>(path: &Path) -> io::Result<Vec<T>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => Ok(text?.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()),
    }
}

/// One thing that is measured of each node, and by how much it may differ without growing.
struct Measure {
    /// It begins anew with each start, and so means something only of a node that is not restarted.
    of_process: bool,
    name: &'static str,
    unit: &'static str,
    of: fn(&Usage) -> f64,
    factor: f64,
    more: f64,
}

const MEASURES: [Measure; 4] = [
    Measure {
        of_process: true,
        name: "memory",
        unit: "MiB",
        of: |usage| usage.memory_bytes as f64 / MIB,
        factor: 1.25,
        more: 48.0,
    },
    Measure {
        of_process: true,
        name: "open files",
        unit: "",
        of: |usage| usage.open_files as f64,
        factor: 1.25,
        more: 64.0,
    },
    // The store's files come and go by dozens, which would hide a socket left behind by each restart of another node.
    Measure { of_process: true, name: "sockets", unit: "", of: |usage| usage.sockets as f64, factor: 1.0, more: 8.0 },
    Measure {
        of_process: false,
        name: "disk",
        unit: "MiB",
        of: |usage| usage.disk_bytes as f64 / MIB,
        factor: 1.25,
        more: 64.0,
    },
];

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

/// What a node takes more of in the last quarter of the looks than in the second: the first is the time in which caches fill. What a
/// process takes is judged of the last node, which is never restarted, and within the last part: over several, the two quarters could
/// find processes of the same age, and no leak would show.
pub(super) fn grows(samples: &[Sample]) -> Vec<String> {
    let last_part = samples.chunk_by(|one, next| one.part == next.part).next_back().unwrap_or_default();
    let nodes = samples.iter().map(|sample| sample.nodes.len()).max().unwrap_or(0);
    let mut found = Vec::new();
    for node in 0..nodes {
        for Measure { of_process, name, unit, of, factor, more } in &MEASURES {
            let samples = if *of_process { last_part } else { samples };
            if samples.len() < SAMPLES_MIN || (*of_process && node + 1 < nodes) {
                continue;
            }
            let middle = |some: &[Sample]| {
                median(some.iter().filter_map(|sample| sample.nodes.get(node)?.as_ref().map(of)).collect())
            };
            let quarter = samples.len() / 4;
            let (before, after) = (middle(&samples[quarter..2 * quarter]), middle(&samples[samples.len() - quarter..]));
            if after > before * factor + more {
                found.push(format!(
                    "node {} takes more {name} as time goes on: {before:.0} {unit}, then {after:.0}",
                    node + 1
                ));
            }
        }
    }
    found
}

/// Writes the HTML report, replacing any previous one.
pub(super) fn draw(folder: &Path, samples: &[Sample], parts: &[Part]) -> io::Result<()> {
    let mut page = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/><title>Boomerang soak</title>\n\
         <style>{STYLE}</style></head><body><main>\n<h1>Boomerang soak</h1>\n<ul>\n"
    );
    for Part { part, loaded_ms, restarts, slow_syncs, carried, acknowledged, lost, early, again, wrong } in parts {
        let wrong: String = wrong.iter().map(|text| format!("; {}", escaped(text))).collect();
        let _ = writeln!(
            page,
            "<li>Part {part}: {} minutes, {restarts} restarts, {slow_syncs} slow syncs, {carried:.0} tasks a second carried; \
             {acknowledged} acknowledged, {lost} lost, {early} early, {again} delivered again{wrong}</li>",
            loaded_ms / 60_000
        );
    }
    let _ = writeln!(page, "</ul>\n<p>{} samples; the time axis omits the breaks between parts</p>", samples.len());
    let nodes = samples.iter().map(|sample| sample.nodes.len()).max().unwrap_or(0);
    let step_us = crate::load::micros(super::SAMPLE_EVERY);
    let mut chart = Chart::new(step_us, step_us * samples.len() as u64);
    for Measure { name, unit, of, .. } in &MEASURES {
        let of_node = |node: usize| {
            let values = samples.iter().map(|sample| sample.nodes.get(node)?.as_ref().map(of)).collect();
            (format!("node {}", node + 1), node_class(node as u64 + 1), values)
        };
        chart.curves(name, unit, &(0..nodes).map(of_node).collect::<Vec<_>>());
    }
    let line = |name: &str, class: &str, of: fn(&Sample) -> f64| {
        (name.to_owned(), class.to_owned(), samples.iter().map(|sample| Some(of(sample))).collect())
    };
    let accepted = line("accepted", "c-registered", |sample| sample.accepted_per_second);
    let rejected = line("rejected", "c-max", |sample| sample.refused_per_second);
    chart.curves("registrations", "per second", &[accepted, rejected]);
    let p99 = line("p99", "c-half", |sample| sample.late_us_p99 as f64 / 1e3);
    let max = line("max", "c-max", |sample| sample.late_us_max as f64 / 1e3);
    chart.curves("lateness", "ms", &[p99, max]);
    let _ = writeln!(page, "{}</main></body></html>", chart.finish(None));
    std::fs::write(folder.join(PAGE), page)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(count: usize, memory: impl Fn(usize) -> f64) -> Vec<Sample> {
        let usage =
            |at| Usage { memory_bytes: (memory(at) * MIB) as u64, open_files: 100, sockets: 50, disk_bytes: 1 << 30 };
        let nodes = |at: usize| vec![(!at.is_multiple_of(7)).then(|| usage(at * 2)), Some(usage(at))];
        (0..count).map(|at| Sample { at_ms: at as u64 * 10_000, nodes: nodes(at), ..Sample::default() }).collect()
    }

    #[test]
    fn what_grows_is_told_and_what_fills_up_at_first_is_not() {
        assert_eq!(grows(&samples(400, |at| 300.0_f64.min(at as f64 * 5.0))), [""; 0], "caches fill");
        let found = grows(&samples(400, |at| 100.0 + at as f64));
        assert_eq!(found, ["node 2 takes more memory as time goes on: 250 MiB, then 450"]);
        assert_eq!(grows(&samples(100, |at| at as f64 * 50.0)), [""; 0], "too short to tell");
    }

    #[test]
    fn a_leak_is_found_though_each_part_begins_with_new_processes() {
        let mut both = samples(400, |at| 100.0 + 2.0 * (at % 200) as f64);
        both[200..].iter_mut().for_each(|sample| sample.part = 1);
        assert_eq!(grows(&both), ["node 2 takes more memory as time goes on: 250 MiB, then 450"]);
    }

    #[test]
    fn one_socket_more_every_two_minutes_is_found_within_an_hour() {
        let mut hour = samples(360, |_| 100.0);
        for (at, sample) in (0..).zip(&mut hour) {
            let usage = sample.nodes[1].as_mut().unwrap();
            usage.sockets += at / 12;
            usage.open_files += at / 12;
        }
        let found = grows(&hour);
        assert!(matches!(&found[..], [only] if only.contains("more sockets")), "{found:?}");
    }

    /// The figures of jepsen/RECORD.md, 63.
    #[test]
    fn a_log_that_a_restarted_node_never_shortens_is_found_within_an_hour() {
        let mut hour = samples(360, |_| 100.0);
        for (at, sample) in (0..).zip(&mut hour) {
            if let Some(usage) = &mut sample.nodes[0] {
                usage.disk_bytes = (120 + 330 * at / 360) << 20;
            }
        }
        let found = grows(&hour);
        assert!(matches!(&found[..], [only] if only.contains("node 1 takes more disk")), "{found:?}");
    }

    #[test]
    fn parts_of_a_soak_go_on_in_one_file_and_one_page() {
        let folder = tempfile::tempdir().unwrap();
        let all_of_them = samples(5, |_| 10.0);
        all_of_them.iter().for_each(|sample| append(folder.path(), sample).unwrap());
        assert_eq!(all(folder.path()).unwrap(), all_of_them);
        add_part(folder.path(), &Part { part: 1, lost: 7, ..Part::default() }).unwrap();
        let parts = add_part(folder.path(), &Part { part: 2, wrong: vec!["a < b".into()], ..Part::default() }).unwrap();
        draw(folder.path(), &all_of_them, &parts).unwrap();
        let page = std::fs::read_to_string(folder.path().join(PAGE)).unwrap();
        assert!(page.contains(">memory</text>") && page.contains("node 2") && !page.contains("NaN"), "{page}");
        assert!(page.contains("7 lost") && page.contains("a &lt; b"), "what an earlier part found stays: {page}");
    }
}
