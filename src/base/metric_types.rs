//! Metric types that `prometheus_client` lacks: histograms and request counters that take no lock,
//! and labeled gauges and counters whose series are replaced together.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::Owner;
use boomerang_core::locks::Mutex;
use prometheus_client::encoding::{EncodeGaugeValue, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::clock::Clock;
use crate::metrics::Metrics;

/// Bucket bounds from 0.1 ms to an hour. Lateness and fsyncs normally take a few milliseconds; the
/// upper buckets show failovers and outages.
const DEFAULT_BOUNDS_US: &[u64] = &[
    100,
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    15_000_000,
    60_000_000,
    300_000_000,
    3_600_000_000,
];
/// Bucket bounds from 1 ms to 10 s. They are few, because each operation has its own histogram.
const REQUEST_BOUNDS_US: &[u64] = &[
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000,
];

/// A histogram of durations, exported in seconds. Clones share the same counts.
#[derive(Debug, Clone)]
pub struct Histogram(Arc<Buckets>);

#[derive(Debug)]
struct Buckets {
    bounds_us: &'static [u64],
    /// One count per bound, and one for longer durations. The counts are not cumulative.
    counts: Box<[AtomicU64]>,
    sum_us: AtomicU64,
}

fn zeros(count: usize) -> Box<[AtomicU64]> {
    (0..count).map(|_| AtomicU64::new(0)).collect()
}

impl Default for Histogram {
    fn default() -> Self {
        Self::new(DEFAULT_BOUNDS_US)
    }
}

impl Histogram {
    /// `bounds_us` are the buckets' inclusive upper bounds, in ascending order.
    pub fn new(bounds_us: &'static [u64]) -> Self {
        let counts = zeros(bounds_us.len() + 1);
        Self(Arc::new(Buckets { bounds_us, counts, sum_us: AtomicU64::new(0) }))
    }

    pub fn observe(&self, duration: Duration) {
        self.observe_us(duration.as_micros() as u64);
    }

    fn observe_us(&self, micros: u64) {
        let Buckets { bounds_us, counts, sum_us } = &*self.0;
        let bucket = bounds_us.partition_point(|bound_us| *bound_us < micros);
        counts[bucket].fetch_add(1, Ordering::Relaxed);
        sum_us.fetch_add(micros, Ordering::Relaxed);
    }

    pub fn count(&self) -> u64 {
        self.0.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.0.sum_us.load(Ordering::Relaxed))
    }
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = self.0.bounds_us.iter().map(|bound_us| *bound_us as f64 / 1e6);
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let buckets: Vec<(f64, u64)> = bounds.chain([f64::INFINITY]).zip(counts).collect();
        let count: u64 = buckets.iter().map(|(_, count)| *count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum().as_secs_f64(), count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Measures the lateness of one attempt at the moment that a transport sends it, for both
/// `/metrics` and `/v1/activity`. Clones share the measurement, which is recorded at most once. The
/// default value records nothing.
#[derive(Clone, Default)]
pub struct LatenessTimer(Option<Arc<PendingLateness>>);

struct PendingLateness {
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    owner: Owner,
    due_us: u64,
    is_recorded: AtomicBool,
}

impl LatenessTimer {
    pub fn new(metrics: Arc<Metrics>, clock: Arc<dyn Clock>, owner: Owner, due_us: u64) -> Self {
        let is_recorded = AtomicBool::new(false);
        Self(Some(Arc::new(PendingLateness { metrics, clock, owner, due_us, is_recorded })))
    }

    /// Records that the attempt is being sent now.
    pub fn record(&self) {
        self.record_earlier(Duration::ZERO);
    }

    /// Records that the attempt was sent `ago` before now.
    pub fn record_earlier(&self, ago: Duration) {
        if let Some(pending) = &self.0
            && !pending.is_recorded.swap(true, Ordering::Relaxed)
        {
            let now_us = pending.clock.now_us();
            let late_us = now_us.saturating_sub(pending.due_us + ago.as_micros() as u64);
            pending.metrics.lateness.observe_us(late_us);
            pending.metrics.events.count_lateness(now_us / 1000, pending.owner, late_us);
        }
    }
}

impl fmt::Debug for LatenessTimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LatenessTimer").field(&self.0.as_ref().map(|timer| timer.due_us)).finish()
    }
}

/// The label names and values of one series.
pub type Labels = Vec<(&'static str, String)>;

/// A gauge with labels. Clones share the same series.
#[derive(Debug, Clone, Default)]
pub struct LabeledGauge<V = i64>(Arc<Mutex<Vec<(Labels, V)>>>);

impl<V> LabeledGauge<V> {
    /// Replaces all series, so that none outlives the object that it describes.
    pub fn replace(&self, series: impl IntoIterator<Item = (Labels, V)>) {
        let series: Vec<(Labels, V)> = series.into_iter().collect();
        *self.0.lock() = series;
    }
}

impl<V: EncodeGaugeValue> EncodeMetric for LabeledGauge<V> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let series = self.0.lock();
        for (labels, value) in series.iter() {
            if labels.is_empty() {
                encoder.encode_gauge(value)?;
            } else {
                encoder.encode_family(labels)?.encode_gauge(value)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Like [`LabeledGauge`], for values that only increase while their series exists.
#[derive(Debug, Clone, Default)]
pub struct LabeledCounter(LabeledGauge<u64>);

impl LabeledCounter {
    pub fn replace(&self, series: impl IntoIterator<Item = (Labels, u64)>) {
        self.0.replace(series);
    }
}

impl EncodeMetric for LabeledCounter {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Self(LabeledGauge(series)) = self;
        for (labels, count) in series.lock().iter() {
            encoder.encode_family(labels)?.encode_counter::<NoLabelSet, u64, u64>(count, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// Response counts and durations by operation. Operations and response codes are identified by
/// index, so counting a request needs no lookup. A series is exported once it is not zero. Clones
/// share the same counts.
#[derive(Debug, Clone, Default)]
pub struct Requests(Arc<OnceLock<RequestTable>>);

#[derive(Debug)]
struct RequestTable {
    codes: Vec<&'static str>,
    operations: Vec<OperationCounts>,
}

#[derive(Debug)]
struct OperationCounts {
    name: String,
    /// Indexed like [`RequestTable::codes`].
    responses: Box<[AtomicU64]>,
    durations: Histogram,
}

impl Requests {
    /// Sets the label values. Only the first call has an effect, and nothing is counted before it.
    pub fn define(&self, operations: Vec<String>, codes: Vec<&'static str>) {
        let counts = |name: String| OperationCounts {
            name,
            responses: zeros(codes.len()),
            durations: Histogram::new(REQUEST_BOUNDS_US),
        };
        let operations: Vec<OperationCounts> = operations.into_iter().map(counts).collect();
        let _ = self.0.set(RequestTable { codes, operations });
    }

    /// Counts one response. `operation` and `code` index the lists given to [`Requests::define`].
    pub fn count(&self, operation: usize, code: usize, duration: Option<Duration>) {
        let Some(table) = self.0.get() else { return };
        let counts = &table.operations[operation];
        counts.responses[code].fetch_add(1, Ordering::Relaxed);
        if let Some(duration) = duration {
            counts.durations.observe(duration);
        }
    }
}

impl EncodeMetric for Requests {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Some(table) = self.0.get() else { return Ok(()) };
        for operation in &table.operations {
            for (code, count) in table.codes.iter().zip(operation.responses.iter()) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    let labels = [("operation", operation.name.as_str()), ("code", *code)];
                    encoder
                        .encode_family(&labels)?
                        .encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
                }
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// Exports the durations in [`Requests`], which itself exports the counts.
#[derive(Debug)]
pub(crate) struct RequestDurations(pub Requests);

impl EncodeMetric for RequestDurations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let Self(Requests(table)) = self;
        let Some(table) = table.get() else { return Ok(()) };
        for operation in &table.operations {
            if operation.durations.count() > 0 {
                let labels = [("operation", operation.name.as_str())];
                operation.durations.encode(encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_buckets_are_cumulative_and_inclusive() {
        let metrics = Metrics::new();
        for millis in [1, 2, 7_200_000] {
            metrics.lateness.observe(Duration::from_millis(millis));
        }
        let text = metrics.text();
        for sample in [
            "bucket{le=\"0.0005\"} 0",
            "bucket{le=\"0.001\"} 1",
            "bucket{le=\"0.0025\"} 2",
            "bucket{le=\"+Inf\"} 3",
            "count 3",
        ] {
            assert!(text.contains(&format!("boomerang_lateness_seconds_{sample}\n")), "{text}");
        }
        assert_eq!(metrics.lateness.sum(), Duration::from_millis(7_200_003));
    }

    #[test]
    fn table_yields_names_and_help() {
        let text = Metrics::new().text();
        for line in [
            "# HELP process_open_fds Open file descriptors.\n",
            "# HELP boomerang_tasks_pending Pending tasks in the shards that this node leads, \
             including those that drive workflow runs.\n",
            "# UNIT boomerang_lateness_seconds seconds\n",
        ] {
            assert!(text.contains(line), "expected {line:?} in {text}");
        }
    }

    #[test]
    fn replaced_series_disappear() {
        let metrics = Metrics::new();
        for peer in ["2", "3"] {
            metrics.peer_up.replace([(vec![("peer", peer.to_owned())], 1)]);
        }
        let text = metrics.text();
        let is_sample = |line: &&str| line.starts_with("boomerang_peer_up");
        let samples: Vec<&str> = text.lines().filter(is_sample).collect();
        assert_eq!(samples, ["boomerang_peer_up{peer=\"3\"} 1"]);
    }
}
