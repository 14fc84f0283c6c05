//! `--memory-max`, from which all budgets and caches are sized, and the flags that must fit in it.

use std::fmt;

use boomerang_base::budget::Budgets;
use boomerang_base::flags::{InvalidFlag, invalid_flag, mebibytes, range};

use crate::os;
use crate::settings::Settings;

const MIB: usize = 1 << 20;
const MEMORY_MIB_MIN: usize = 256;
/// The memory must be at least this many times `--frame-max`, so that the largest request or
/// response takes only about a tenth of its budget.
const FRAMES_MIN: usize = 128;
/// Like [`FRAMES_MIN`], for `--payload-max`. Each shard may hold a few payloads for replication.
const PAYLOADS_MIN: usize = 256;
/// If flushes lag during a bulk load, RocksDB keeps this many times `--write-buffers-max` before it
/// stops writes.
const WRITE_BUFFERS_FACTOR: usize = 2;

#[derive(Debug, Clone, Copy, clap::Args)]
#[command(next_help_heading = "Disk and memory")]
pub struct MemoryFlags {
    /// Memory that the node may use, in MiB; at least 256. Sizes all budgets and caches [default:
    /// the cgroup's limit, or else half of the machine's memory]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_MEMORY_MAX")]
    #[arg(value_parser = mebibytes::<usize>(MEMORY_MIB_MIN, 1 << 24))]
    pub memory_max: Option<usize>,
    /// Maximum block cache size, in MiB. A node uses 4 MiB under light read load, and otherwise 16
    /// MiB plus about 6 MiB per million tasks. With a lower limit, it rereads indexes and filters
    /// from disk [default: a part of --memory-max, up to 256]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_CACHE_MAX")]
    #[arg(value_parser = mebibytes::<usize>(1, 1 << 20))]
    pub cache_max: Option<usize>,
    /// Memory for write buffers, in MiB. More means fewer flushes and compactions, which helps with
    /// short-lived tasks and bulk creation [default: a part of --memory-max, up to 32]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_WRITE_BUFFERS_MAX")]
    #[arg(value_parser = mebibytes::<usize>(4, 1 << 16))]
    pub write_buffers_max: Option<usize>,
    /// Maximum number of timers in memory; --timer-window is shortened to fit [default: as many as
    /// fit in a part of --memory-max, up to 4000000]
    #[arg(long, value_name = "N", env = "BOOMERANG_TIMERS_MAX")]
    #[arg(value_parser = range::<usize>(1_000, 1 << 31))]
    pub timers_max: Option<usize>,
}

/// The effective `--memory-max`.
#[derive(Debug, Clone, Copy)]
pub struct MemoryLimit {
    pub bytes: usize,
    /// Where the value comes from, for display.
    source: &'static str,
    /// The most that the cgroup or the machine provides.
    available_bytes: usize,
}

impl MemoryLimit {
    pub(crate) fn detect(flag: Option<usize>) -> Self {
        Self::choose(flag, os::cgroup_memory_bytes(), os::machine_memory_bytes())
    }

    fn choose(flag: Option<usize>, cgroup_bytes: Option<usize>, machine_bytes: usize) -> Self {
        // cgroup v1 reports a huge number if there is no limit.
        let cgroup_bytes = cgroup_bytes.filter(|bytes| *bytes < machine_bytes);
        let (bytes, source) = match (flag, cgroup_bytes) {
            (Some(bytes), _) => (bytes, "--memory-max"),
            (None, Some(bytes)) => (bytes, "the cgroup's limit"),
            (None, None) => (machine_bytes / 2, "half of the machine's memory"),
        };
        let available_bytes = cgroup_bytes.unwrap_or(machine_bytes);
        match bytes / MIB {
            ..MEMORY_MIB_MIN => {
                Self { bytes: MEMORY_MIB_MIN * MIB, source: "the minimum", available_bytes }
            }
            mib => Self { bytes: mib * MIB, source, available_bytes },
        }
    }

    pub(crate) fn mib(&self) -> usize {
        self.bytes / MIB
    }

    /// The memory that the node really has, in MiB, if that is less than the limit.
    pub(crate) fn lower_available_mib(&self) -> Option<usize> {
        (self.available_bytes < self.bytes).then_some(self.available_bytes / MIB)
    }

    pub(crate) fn log(&self) {
        tracing::info!(memory_max_mib = self.mib(), source = self.source, "memory limit set");
        if let Some(available_mib) = self.lower_available_mib() {
            tracing::warn!(available_mib, "less memory is available than the node may use");
        }
    }
}

impl fmt::Display for MemoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB ({})", self.mib(), self.source)
    }
}

impl MemoryFlags {
    /// Sets the cache sizes in `settings`. Fails if a flag does not fit in the memory.
    pub(crate) fn fit(self, settings: &mut Settings) -> Result<(), InvalidFlag> {
        let memory = settings.memory;
        let defaults = Budgets::new(memory.bytes);
        let store = &mut settings.store.limits;
        store.cache_bytes_max = self.cache_max.unwrap_or(defaults.block_cache);
        store.write_buffers_bytes_max =
            self.write_buffers_max.unwrap_or(defaults.write_buffers / WRITE_BUFFERS_FACTOR);
        settings.dispatch.timers_max = self.timers_max.unwrap_or(defaults.timers.capacity());
        settings.dispatch.row_cache_bytes = defaults.task_rows;

        let check = |flag: &str, value: usize, allowed: usize, unit: usize| {
            let reason = format!(
                "must be at most {} with a memory limit of {memory}; lower it or raise \
                 --memory-max",
                allowed / unit
            );
            if value > allowed { Err(invalid_flag(flag, reason)) } else { Ok(()) }
        };
        let part = |name: &str| {
            let row = Budgets::BUDGETS.iter().chain(Budgets::CACHES).find(|row| row.name == name);
            row.expect("the resource is in the table").part_of(memory.bytes)
        };
        let write_buffers = part("write_buffers") / WRITE_BUFFERS_FACTOR;
        let server = &settings.server;
        check("--cache-max", store.cache_bytes_max, part("block_cache"), MIB)?;
        check("--write-buffers-max", store.write_buffers_bytes_max, write_buffers, MIB)?;
        check("--timers-max", settings.dispatch.timers_max, part("timers"), 1)?;
        check("--frame-max", server.tcp.frame_bytes_max, memory.bytes / FRAMES_MIN, 1)?;
        check("--payload-max", server.limits.payload_bytes_max, memory.bytes / PAYLOADS_MIN, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_comes_from_flag_then_cgroup_then_machine() {
        for (flag, cgroup, machine, expected, lower_available) in [
            (Some(512), Some(1_024), 8_192, "512 MiB (--memory-max)", None),
            (Some(2_048), Some(1_024), 8_192, "2048 MiB (--memory-max)", Some(1_024)),
            (None, Some(1_024), 8_192, "1024 MiB (the cgroup's limit)", None),
            (None, Some(1 << 40), 8_192, "4096 MiB (half of the machine's memory)", None),
            (None, None, 8_192, "4096 MiB (half of the machine's memory)", None),
            (None, Some(128), 8_192, "256 MiB (the minimum)", Some(128)),
        ] {
            let bytes = |mib: usize| mib * MIB;
            let limit = MemoryLimit::choose(flag.map(bytes), cgroup.map(bytes), bytes(machine));
            assert_eq!(limit.to_string(), expected);
            assert_eq!(limit.lower_available_mib(), lower_available, "{expected}");
        }
    }
}
