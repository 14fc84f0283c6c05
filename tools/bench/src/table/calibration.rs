//! A short CPU and disk benchmark, for comparing tables measured on different machines or at
//! different times.

use std::fs::{self, File};
use std::hint::black_box;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::deliveries::histogram;
use crate::load::micros;

/// Duration of each of the two measurements.
const MEASUREMENT_TIME: Duration = Duration::from_millis(300);

#[derive(Debug, Default, Serialize)]
pub(super) struct Machine {
    processor: String,
    cores: usize,
    /// Median time to sort the same 100,000 numbers.
    sort_us: u64,
    /// Time to append 4 KiB to a file and sync it.
    fsync_p50_us: u64,
    fsync_p99_us: u64,
}

impl Machine {
    /// Measures the CPU, and the disk that holds `dir`. This blocks the thread, so call it before
    /// starting other work.
    pub fn measure(dir: &Path) -> io::Result<Self> {
        let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let processor = model.map_or("an unknown processor", |(_, name)| name).to_owned();
        let numbers: Vec<u64> =
            (0..100_000u64).map(|n| (n * n).wrapping_mul(0x9e37_79b9_7f4a_7c15)).collect();
        let [sort_us, _] = timed(|| {
            black_box(&mut numbers.clone()).sort_unstable();
            Ok(())
        })?;
        let path = dir.join(format!("boomerang-bench-{:016x}", rand::random::<u64>()));
        let mut file = File::create_new(&path)?;
        let sync_times = timed(|| file.write_all(&[1; 4096]).and_then(|()| file.sync_data()));
        fs::remove_file(path)?;
        let [fsync_p50_us, fsync_p99_us] = sync_times?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self { processor, cores, sort_us, fsync_p50_us, fsync_p99_us })
    }

    pub fn text(&self) -> String {
        let Self { processor, cores, sort_us, fsync_p50_us, fsync_p99_us } = self;
        format!(
            "{cores} cores of {processor}; sorts 100,000 numbers in {sort_us} µs; fsync p50 \
             {fsync_p50_us} µs, p99 {fsync_p99_us} µs."
        )
    }
}

/// Runs `work` repeatedly and returns the p50 and p99 of its duration, in microseconds.
fn timed(mut work: impl FnMut() -> io::Result<()>) -> io::Result<[u64; 2]> {
    let mut times = histogram();
    let start = Instant::now();
    while times.is_empty() || start.elapsed() < MEASUREMENT_TIME {
        let round_start = Instant::now();
        work()?;
        times.saturating_record(micros(round_start.elapsed()));
    }
    Ok([0.5, 0.99].map(|quantile| times.value_at_quantile(quantile)))
}
