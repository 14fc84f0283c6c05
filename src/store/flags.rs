//! Flags for the store's disk and memory use.

use boomerang_base::flags::range;

use crate::StoreLimits;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Disk and memory")]
pub struct StoreFlags {
    /// Reject new tasks when free disk space falls below this, in MiB, plus the size of the store,
    /// which a compaction needs
    #[arg(long, value_name = "MIB", env = "BOOMERANG_DISK_FREE_MIN")]
    #[arg(default_value_t = 128, value_parser = range::<u64>(0, 1 << 40))]
    pub disk_free_min: u64,
    /// Disk space, in MiB, reserved for finishing accepted work when the disk is full. Half as much
    /// again is reserved for restarting on a full disk
    #[arg(long, value_name = "MIB", env = "BOOMERANG_DISK_RESERVE")]
    #[arg(default_value_t = 64, value_parser = range::<u64>(0, 1 << 40))]
    pub disk_reserve: u64,
    /// Maximum block cache size, in MiB. A node uses 4 MiB under light read load, and otherwise 16
    /// MiB plus about 6 MiB per million tasks. With a lower limit, it rereads indexes and filters
    /// from disk
    #[arg(long, value_name = "MIB", env = "BOOMERANG_CACHE_MAX")]
    #[arg(default_value_t = StoreLimits::default().cache_bytes_max >> 20, value_parser = range::<usize>(1, 1 << 20))]
    pub cache_max: usize,
    /// Maximum memory for write buffers, in MiB. More means fewer flushes and compactions, which
    /// helps with short-lived tasks and bulk creation
    #[arg(long, value_name = "MIB", env = "BOOMERANG_WRITE_BUFFERS_MAX")]
    #[arg(default_value_t = StoreLimits::default().write_buffers_bytes_max >> 20, value_parser = range::<usize>(4, 1 << 16))]
    pub write_buffers_max: usize,
    /// Threads for flushes and compactions. Raise it on a machine with many cores and a fast disk
    #[arg(long, value_name = "N", env = "BOOMERANG_COMPACTION_THREADS")]
    #[arg(default_value_t = StoreLimits::default().compaction_threads, value_parser = range::<u16>(2, 64))]
    pub compaction_threads: u16,
    /// Limit on flush and compaction writes, in MiB per second; unlimited if unset. If it is too
    /// low for the load, new tasks are rejected until compaction catches up
    #[arg(long, value_name = "MIB", env = "BOOMERANG_COMPACTION_RATE_MAX", value_parser = range::<u64>(1, 1 << 20))]
    pub compaction_rate_max: Option<u64>,
    /// Read rate of the background scrub, which checks all stored data for corruption, in MiB per
    /// second. A cluster also compares its replicas at this rate. 0 disables both
    #[arg(long, value_name = "MIB", env = "BOOMERANG_SCRUB_RATE")]
    #[arg(default_value_t = 4, value_parser = range::<u64>(0, 1 << 20))]
    pub scrub_rate: u64,
}

/// The values of [`StoreFlags`], with sizes converted to bytes.
#[derive(Debug, Clone, Copy)]
pub struct StoreSettings {
    /// New tasks are rejected when less than this would be free during a full compaction.
    pub disk_free_min_bytes: u64,
    /// Space reserved for finishing accepted work when the disk is full.
    pub disk_reserve_bytes: u64,
    /// 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    pub limits: StoreLimits,
}

impl StoreFlags {
    pub fn settings(self) -> StoreSettings {
        StoreSettings {
            disk_free_min_bytes: self.disk_free_min << 20,
            disk_reserve_bytes: self.disk_reserve << 20,
            scrub_bytes_per_second: self.scrub_rate << 20,
            limits: StoreLimits {
                cache_bytes_max: self.cache_max << 20,
                write_buffers_bytes_max: self.write_buffers_max << 20,
                compaction_threads: self.compaction_threads,
                compaction_bytes_per_second: self.compaction_rate_max.map(|mib| mib << 20),
                ..StoreLimits::default()
            },
        }
    }
}
