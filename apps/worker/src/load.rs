//! Measures the machine's CPU and memory use, and decides whether the machine is overloaded.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use tracing::info;

use crate::lease::now;
use crate::settings::Settings;

/// Minimum time between measurements. CPU use is the average since the previous one.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(crate) struct MachineLoad {
    pub cpu_millis: u32,
    pub memory_bytes: u64,
    pub is_overloaded: bool,
}

#[derive(Default)]
pub(crate) struct LoadMeter {
    load: Option<MachineLoad>,
    valid_until: Duration,
    /// CPU time from boot until the last measurement, in clock ticks.
    total_ticks: u64,
    idle_ticks: u64,
}

impl LoadMeter {
    /// Returns a recent measurement, or `None` if the system provides none.
    pub fn read(&mut self, settings: &Settings) -> Option<MachineLoad> {
        let now = now();
        if now >= self.valid_until {
            self.valid_until = now + INTERVAL;
            self.load = self.measure(settings.proc_dir.as_ref()?, settings.load_max.into());
        }
        self.load
    }

    fn measure(&mut self, proc_dir: &Path, percent_max: u64) -> Option<MachineLoad> {
        let stat = read_to_string(proc_dir.join("stat")).ok()?;
        let meminfo = read_to_string(proc_dir.join("meminfo")).ok()?;
        let total_kib = *numbers(&meminfo, "MemTotal:")?.first()?;
        let used_kib = total_kib.saturating_sub(*numbers(&meminfo, "MemAvailable:")?.first()?);
        // User, nice, system, idle, iowait, irq, softirq and steal.
        let ticks: [u64; 8] = *numbers(&stat, "cpu ")?.first_chunk()?;
        let [_, _, _, idle, iowait, ..] = ticks;
        let total_ticks: u64 = ticks.iter().sum();
        let idle_ticks = idle + iowait;
        let elapsed = total_ticks.saturating_sub(self.total_ticks);
        let busy = elapsed.saturating_sub(idle_ticks.saturating_sub(self.idle_ticks));
        self.total_ticks = total_ticks;
        self.idle_ticks = idle_ticks;

        let cpu_percent = busy * 100 / elapsed.max(1);
        let memory_percent = used_kib * 100 / total_kib.max(1);
        let is_overloaded = cpu_percent.max(memory_percent) > percent_max;
        let was_overloaded = self.load.is_some_and(|load| load.is_overloaded);
        if is_overloaded && !was_overloaded {
            info!(cpu_percent, memory_percent, "machine overloaded; pausing jobs with resources");
        } else if was_overloaded && !is_overloaded {
            info!(cpu_percent, memory_percent, "machine recovered; resuming jobs with resources");
        }
        let cores = stat.matches("\ncpu").count() as u64;
        let cpu_millis = (cores * 10 * cpu_percent) as u32;
        Some(MachineLoad { cpu_millis, memory_bytes: used_kib << 10, is_overloaded })
    }
}

/// The numbers on the line that starts with `prefix`.
fn numbers(text: &str, prefix: &str) -> Option<Vec<u64>> {
    let line = text.lines().find_map(|line| line.strip_prefix(prefix))?;
    Some(line.split_whitespace().map_while(|word| word.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_use_is_measured_since_the_previous_measurement() {
        let dir = tempfile::tempdir().unwrap();
        let meminfo = "MemTotal: 1000 kB\nMemFree: 1 kB\nMemAvailable: 600 kB\n";
        std::fs::write(dir.path().join("meminfo"), meminfo).unwrap();
        let mut meter = LoadMeter::default();
        for (user, idle, percent_max, expected) in [
            (100, 900, 90, (200, false)),
            (195, 905, 90, (1_900, true)),
            (295, 905, 100, (2_000, false)),
            (295, 905, 90, (0, false)),
        ] {
            let stat = format!("cpu  {user} 0 0 {idle} 0 0 0 0 7 0\ncpu0 0\ncpu1 0\nintr 0\n");
            std::fs::write(dir.path().join("stat"), &stat).unwrap();
            let load = meter.measure(dir.path(), percent_max).unwrap();
            assert_eq!((load.cpu_millis, load.is_overloaded), expected, "{stat}");
            assert_eq!(load.memory_bytes, 400 << 10);
        }
    }
}
