//! Settings for the store's disk and memory use.

use boomerang_base::flags::{defaults, mebibytes, range};

#[derive(Debug, Clone, Copy, clap::Args)]
#[command(next_help_heading = "Disk and memory")]
pub struct StoreSettings {
    /// Reject new tasks when free disk space falls below this, in MiB, plus the size of the store,
    /// which a compaction needs
    #[arg(long = "disk-free-min", value_name = "MIB", env = "BOOMERANG_DISK_FREE_MIN")]
    #[arg(default_value = "128", value_parser = mebibytes::<u64>(0, 1 << 40))]
    pub disk_free_min_bytes: u64,
    /// Disk space, in MiB, reserved for finishing accepted work when the disk is full. Half as much
    /// again is reserved for restarting on a full disk
    #[arg(long = "disk-reserve", value_name = "MIB", env = "BOOMERANG_DISK_RESERVE")]
    #[arg(default_value = "64", value_parser = mebibytes::<u64>(0, 1 << 40))]
    pub disk_reserve_bytes: u64,
    #[command(flatten)]
    pub limits: StoreLimits,
    /// Read rate of the background scrub, which checks all stored data for corruption, in MiB per
    /// second. A cluster also compares its replicas at this rate. 0 disables both
    #[arg(long = "scrub-rate", value_name = "MIB", env = "BOOMERANG_SCRUB_RATE")]
    #[arg(default_value = "4", value_parser = mebibytes::<u64>(0, 1 << 20))]
    pub scrub_bytes_per_second: u64,
}

/// Resource limits for RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct StoreLimits {
    /// `--cache-max`. See `Store::tune` for how the cache grows.
    #[arg(skip = 256_usize << 20)]
    pub cache_bytes_max: usize,
    /// `--write-buffers-max`.
    #[arg(skip = 32_usize << 20)]
    pub write_buffers_bytes_max: usize,
    // By default one thread flushes and two compact, so that a large compaction cannot block the
    // small ones.
    /// Threads for flushes and compactions. Raise it on a machine with many cores and a fast disk
    #[arg(long, value_name = "N", env = "BOOMERANG_COMPACTION_THREADS")]
    #[arg(default_value_t = 3, value_parser = range::<u16>(2, 64))]
    pub compaction_threads: u16,
    /// Limit on flush and compaction writes, in MiB per second; unlimited if unset. If it is too
    /// low for the load, new tasks are rejected until compaction catches up
    #[arg(long = "compaction-rate-max", value_name = "MIB", env = "BOOMERANG_COMPACTION_RATE_MAX")]
    #[arg(value_parser = mebibytes::<u64>(1, 1 << 20))]
    pub compaction_bytes_per_second: Option<u64>,
    /// Maximum number of open SST and blob files. RocksDB also opens a few dozen other files.
    #[arg(skip = 512_usize)]
    pub open_files_max: usize,
}

impl Default for StoreLimits {
    fn default() -> Self {
        defaults()
    }
}
