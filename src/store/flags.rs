//! The flags of this room: how much disk and memory it keeps free, keeps back and uses.

use boomerang_base::flags::{WrongFlag, within};

use crate::Means;

const MIB: u64 = 1024 * 1024;
const DISK_FREE_MIN_MIB: u64 = 128;
const DISK_RESERVE_MIB: u64 = 64;
/// More than any disk has.
const CACHE_MIB_MAX: usize = 1 << 20;
const WRITE_BUFFERS_MIB_MAX: usize = 1 << 16;
const BACKGROUND_JOBS_MAX: u16 = 64;
const MERGE_RATE_MIB_MAX: u64 = 1 << 20;
const DISK_MIB_MAX: u64 = 1 << 40;

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Disk and memory")]
pub struct StoreFlags {
    /// With less free space than this, in MiB, new tasks are refused [default: 128]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_DISK_FREE_MIN")]
    pub disk_free_min: Option<u64>,
    /// Space kept back, in MiB, for finishing what was accepted when the disk is full [default: 64]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_DISK_RESERVE")]
    pub disk_reserve: Option<u64>,
    /// Memory, in MiB, for parts of the store that are read again. A node uses 4 until it reads much, then 16 and
    /// about 6 for each million tasks; with less, indexes and filters are read from the disk again and again [default: 256]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_CACHE_MAX")]
    pub cache_max: Option<usize>,
    /// Memory, in MiB, for what was stored last and is not in files yet. With more, fewer and larger files are written and merged:
    /// worth it where tasks live for seconds, or are registered in masses [default: 32]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_WRITE_BUFFERS_MAX")]
    pub write_buffers_max: Option<usize>,
    /// Threads that write and merge files. More help a machine with many processors and a fast disk [default: 3]
    #[arg(long, value_name = "N", env = "BOOMERANG_BACKGROUND_JOBS")]
    pub background_jobs: Option<u16>,
    /// Files are written and merged at no more than this, in MiB a second, so that other users of the disk are left some of it. Too little
    /// for what is registered, and new tasks are refused until merges have caught up [default: no limit]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_MERGE_RATE_MAX")]
    pub merge_rate_max: Option<u64>,
}

/// What this room runs with.
#[derive(Debug, Clone, Copy)]
pub struct StoreSettings {
    /// Below this, new tasks are refused.
    pub disk_free_min_bytes: u64,
    /// Kept back for finishing what was accepted, when the disk is full.
    pub disk_reserve_bytes: u64,
    pub means: Means,
}

impl StoreFlags {
    pub fn check(self) -> Result<StoreSettings, WrongFlag> {
        let free_min = self.disk_free_min.unwrap_or(DISK_FREE_MIN_MIB);
        let reserve = self.disk_reserve.unwrap_or(DISK_RESERVE_MIB);
        let mut means = Means::default();
        if let Some(cache) = self.cache_max {
            means.cache_bytes_max = within("--cache-max", cache, 1, CACHE_MIB_MAX)? * 1024 * 1024;
        }
        if let Some(buffers) = self.write_buffers_max {
            let buffers = within("--write-buffers-max", buffers, 4, WRITE_BUFFERS_MIB_MAX)?;
            means.write_buffers_bytes_max = buffers * 1024 * 1024;
        }
        if let Some(jobs) = self.background_jobs {
            means.background_jobs = within("--background-jobs", jobs, 2, BACKGROUND_JOBS_MAX)?;
        }
        if let Some(rate) = self.merge_rate_max {
            means.merge_bytes_per_second = Some(within("--merge-rate-max", rate, 1, MERGE_RATE_MIB_MAX)? * MIB);
        }
        Ok(StoreSettings {
            disk_free_min_bytes: within("--disk-free-min", free_min, 0, DISK_MIB_MAX)? * MIB,
            disk_reserve_bytes: within("--disk-reserve", reserve, 0, DISK_MIB_MAX)? * MIB,
            means,
        })
    }
}
