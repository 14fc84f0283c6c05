//! Injects faults into a real cluster.
//!
//! Each [`FaultKind`] has its own module, or shares one with a similar kind. Injecting a fault
//! returns an [`ActiveFault`], which is always ended, even if the test run is stopped. Faults are
//! injected in rounds. Nodes that are still down after a round are restarted before the next one,
//! and after the last round [`heal()`] undoes anything that remains.
//!
//! [`schedule`] derives the order and timing of faults from a seed alone. [`run`](run::run())
//! executes the schedule and records it in the history. A fault's target is chosen at injection
//! time, preferring current leaders.
//!
//! A shard with three replicas tolerates the loss of one. A schedule therefore never overlaps two
//! *hard* faults, which make a machine unavailable ([`FaultKind::is_hard`]). Only `majority`,
//! `blackout` and some partitions deliberately affect more machines than a shard tolerates.
//!
//! No schedule destroys the state of a quorum. A fault that erases, rolls back or corrupts a disk
//! starts only while all shards are fully replicated, and lasts until they are again. If that wait
//! fails, all faults that [destroy state](FaultKind::destroys_state) are skipped until the cluster
//! has recovered.

mod bit_rot;
mod clock;
mod disk_full;
mod drain;
mod egress;
mod etcd;
mod heal;
mod hung_disk;
mod intruders;
mod kill;
mod links;
mod majority;
mod moves;
mod old_snapshot;
mod partition;
mod pause;
mod power;
pub mod rebalance;
mod rolling;
pub mod run;
pub mod schedule;
mod targets;
mod torn_log;
mod wipe;

use std::fmt;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use rand::rngs::StdRng;

use crate::cluster::links::{Egress, Host};
use crate::cluster::{Cluster, ClusterError};

pub use clock::EARLY_US_MAX;
pub use heal::heal;

/// How long the cluster may take to deliver on time again after a fault.
pub const RECOVERY_US: u64 = 15_000_000;
/// In the history, these phrases mark the partitions that have an availability bound.
pub const ISOLATED: &str = "isolated from the other nodes";
pub const ONE_LINK_CUT: &str = "cut off from one peer";
/// In the history, this phrase marks a partition of one node that lets heartbeats through.
pub const LARGE_WRITES_STALLED: &str = "has connections that stall on large writes";
/// In the history, this phrase marks a hung disk whose node did not give up its shards.
pub const KEPT_LEADERSHIP: &str = "kept its leadership while the disk was frozen";

/// The kinds of fault that can be injected into a real cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    Kill,
    Pause,
    Partition,
    Slow,
    Lossy,
    /// Skews clocks by too little to trigger the server's clock guard, which would stop
    /// dispatching.
    Clock,
    /// Skews one clock by seconds to hours.
    ClockWild,
    DiskFull,
    /// Blocks all writes to one disk.
    HungDisk,
    /// Silently drops one node's packets to the receivers.
    EgressDrop,
    /// Rejects one node's packets to the receivers.
    EgressReject,
    EtcdKill,
    EtcdCut,
    RollingRestart,
    Drain,
    Move,
    /// Deletes one node's data. The node keeps its ID.
    Wipe,
    /// Like `Wipe`, but etcd loses its data too.
    WipeWithEtcd,
    /// Like `Wipe`, but the node gets a new ID.
    Replace,
    /// Restarts one node from an earlier copy of its data.
    OldSnapshot,
    /// Starts one node on a data directory of an earlier installation.
    ForeignVolume,
    /// Starts a second process on a copy of a running node's data.
    ClonedNode,
    TornLog,
    /// Flips one bit in synced data.
    BitRot,
    /// Cuts power to one machine, which loses its unsynced writes.
    Power,
    Majority,
    /// Cuts power to all machines at once.
    Blackout,
    /// Adds a shard, and kills a node during a slot migration.
    Rebalance,
}

impl FaultKind {
    pub const ALL: [FaultKind; 28] = [
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Partition,
        FaultKind::Slow,
        FaultKind::Lossy,
        FaultKind::Clock,
        FaultKind::ClockWild,
        FaultKind::DiskFull,
        FaultKind::HungDisk,
        FaultKind::EgressDrop,
        FaultKind::EgressReject,
        FaultKind::EtcdKill,
        FaultKind::EtcdCut,
        FaultKind::RollingRestart,
        FaultKind::Drain,
        FaultKind::Move,
        FaultKind::Wipe,
        FaultKind::WipeWithEtcd,
        FaultKind::Replace,
        FaultKind::OldSnapshot,
        FaultKind::ForeignVolume,
        FaultKind::ClonedNode,
        FaultKind::TornLog,
        FaultKind::BitRot,
        FaultKind::Power,
        FaultKind::Majority,
        FaultKind::Blackout,
        FaultKind::Rebalance,
    ];

    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Kill => "kill",
            FaultKind::Pause => "pause",
            FaultKind::Partition => "partition",
            FaultKind::Slow => "slow",
            FaultKind::Lossy => "lossy",
            FaultKind::Clock => "clock",
            FaultKind::ClockWild => "clock-wild",
            FaultKind::DiskFull => "disk-full",
            FaultKind::HungDisk => "hung-disk",
            FaultKind::EgressDrop => "egress-drop",
            FaultKind::EgressReject => "egress-reject",
            FaultKind::EtcdKill => "etcd-kill",
            FaultKind::EtcdCut => "etcd-cut",
            FaultKind::RollingRestart => "rolling-restart",
            FaultKind::Drain => "drain",
            FaultKind::Move => "move",
            FaultKind::Wipe => "wipe",
            FaultKind::WipeWithEtcd => "wipe-with-etcd",
            FaultKind::Replace => "replace",
            FaultKind::OldSnapshot => "old-snapshot",
            FaultKind::ForeignVolume => "foreign-volume",
            FaultKind::ClonedNode => "cloned-node",
            FaultKind::TornLog => "torn-log",
            FaultKind::BitRot => "rot",
            FaultKind::Power => "power",
            FaultKind::Majority => "majority",
            FaultKind::Blackout => "blackout",
            FaultKind::Rebalance => "rebalance",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Whether the fault makes a machine unavailable, or needs all machines to be available. Two
    /// hard faults never overlap.
    pub fn is_hard(self) -> bool {
        match self {
            FaultKind::Kill
            | FaultKind::Pause
            | FaultKind::Partition
            | FaultKind::ClockWild
            | FaultKind::DiskFull
            | FaultKind::HungDisk
            | FaultKind::RollingRestart
            | FaultKind::Wipe
            | FaultKind::WipeWithEtcd
            | FaultKind::Replace
            | FaultKind::OldSnapshot
            | FaultKind::ForeignVolume
            | FaultKind::ClonedNode
            | FaultKind::TornLog
            | FaultKind::BitRot
            | FaultKind::Power
            | FaultKind::Majority
            | FaultKind::Blackout
            | FaultKind::Rebalance => true,
            FaultKind::Slow
            | FaultKind::Lossy
            | FaultKind::Clock
            | FaultKind::EgressDrop
            | FaultKind::EgressReject
            | FaultKind::EtcdKill
            | FaultKind::EtcdCut
            | FaultKind::Drain
            | FaultKind::Move => false,
        }
    }

    /// Whether the soft fault `soft` may be added to a round that has this fault.
    fn allows(self, soft: FaultKind) -> bool {
        match (self, soft) {
            // This fault decides when etcd is reachable.
            (FaultKind::ForeignVolume, FaultKind::EtcdKill | FaultKind::EtcdCut) => false,
            _ => self != soft,
        }
    }

    /// Whether the fault discards or damages data on a node's disk.
    pub fn destroys_state(self) -> bool {
        matches!(
            self,
            FaultKind::Wipe
                | FaultKind::WipeWithEtcd
                | FaultKind::Replace
                | FaultKind::OldSnapshot
                | FaultKind::TornLog
                | FaultKind::BitRot
                | FaultKind::Power
                | FaultKind::Blackout
        )
    }

    /// How late a task may be while this is the only active fault. `None` if there is no bound.
    pub fn lateness_max(self) -> Option<Duration> {
        match self {
            FaultKind::HungDisk => Some(Duration::from_secs(5)),
            FaultKind::EgressDrop | FaultKind::EgressReject => Some(Duration::from_secs(15)),
            _ => None,
        }
    }

    /// Whether clients must be served soon while this is the only active fault. For a partition,
    /// that also depends on its shape.
    pub fn has_availability_bound(self) -> bool {
        matches!(self, FaultKind::Kill | FaultKind::Pause | FaultKind::Power | FaultKind::Partition)
    }

    /// Returns the reason if `cluster` does not support this fault.
    pub fn unsupported_reason(self, cluster: &Cluster) -> Option<&'static str> {
        match self {
            FaultKind::Partition
            | FaultKind::Slow
            | FaultKind::Lossy
            | FaultKind::EgressDrop
            | FaultKind::EgressReject
            | FaultKind::EtcdCut
                if !cluster.has_network() =>
            {
                Some("the machines have no network namespaces")
            }
            FaultKind::DiskFull | FaultKind::HungDisk | FaultKind::Power | FaultKind::Blackout
                if !cluster.has_disks() =>
            {
                Some("the machines have no disk images")
            }
            FaultKind::ForeignVolume if !cluster.settings().foreign_volumes => {
                Some("the cluster had no earlier installation")
            }
            _ => None,
        }
    }

    async fn inject(self, cluster: &Cluster, rng: &mut StdRng) -> Result<ActiveFault, InjectError> {
        match self {
            FaultKind::Kill => kill::inject(cluster, rng).await,
            FaultKind::Pause => pause::inject(cluster, rng),
            FaultKind::Partition => partition::inject(cluster, rng),
            FaultKind::Slow => links::inject_slow(cluster, rng),
            FaultKind::Lossy => links::inject_lossy(cluster, rng),
            FaultKind::Clock => clock::inject_small_skew(cluster, rng),
            FaultKind::ClockWild => clock::inject_large_skew(cluster, rng).await,
            FaultKind::DiskFull => disk_full::inject(cluster, rng),
            FaultKind::HungDisk => hung_disk::inject(cluster, rng).await,
            FaultKind::EgressDrop => egress::inject(cluster, rng, Egress::Drop),
            FaultKind::EgressReject => egress::inject(cluster, rng, Egress::Reject),
            FaultKind::EtcdKill => etcd::kill(cluster).await,
            FaultKind::EtcdCut => etcd::disconnect(cluster, rng),
            FaultKind::RollingRestart => rolling::inject(cluster, rng),
            FaultKind::Drain => drain::inject(cluster, rng).await,
            FaultKind::Move => moves::inject(cluster, rng).await,
            FaultKind::Wipe => wipe::keep_id(cluster, rng, false).await,
            FaultKind::WipeWithEtcd => wipe::keep_id(cluster, rng, true).await,
            FaultKind::Replace => wipe::replace(cluster, rng).await,
            FaultKind::OldSnapshot => old_snapshot::inject(cluster, rng).await,
            FaultKind::ForeignVolume => intruders::foreign_volume(cluster, rng).await,
            FaultKind::ClonedNode => intruders::cloned_node(cluster, rng).await,
            FaultKind::TornLog => torn_log::inject(cluster, rng).await,
            FaultKind::BitRot => bit_rot::inject(cluster, rng).await,
            FaultKind::Power => power::cut_one(cluster, rng).await,
            FaultKind::Majority => majority::inject(cluster, rng).await,
            FaultKind::Blackout => power::cut_all(cluster).await,
            FaultKind::Rebalance => rebalance::inject(cluster, rng).await,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An injected fault. It stays active until [`ActiveFault::end`] is awaited; dropping it does not
/// heal it.
struct ActiveFault {
    /// Description for the history.
    detail: String,
    end: BoxFuture<'static, Result<String, ClusterError>>,
}

impl ActiveFault {
    /// `end` heals the fault and returns a description of the result. It returns
    /// [`ClusterError::NoEffect`] if the fault is healed but had no effect.
    fn new(
        detail: impl Into<String>,
        end: impl Future<Output = Result<String, ClusterError>> + Send + 'static,
    ) -> Self {
        Self { detail: detail.into(), end: end.boxed() }
    }

    /// A fault that has stopped the nodes on `hosts`. Ending it restarts them.
    fn nodes_down(detail: impl Into<String>, cluster: &Cluster, hosts: Vec<Host>) -> Self {
        let cluster = cluster.clone();
        Self::new(detail, async move {
            // Restart concurrently, because a node may need its peers to become ready.
            let durations =
                try_join_all(hosts.iter().map(|host| targets::start_and_wait(&cluster, *host)))
                    .await?;
            let longest = durations.into_iter().max().unwrap_or_default();
            Ok(format!("machines {hosts:?} restarted and ready after {longest:.1?}"))
        })
    }
}

/// Why a fault was not injected. Nodes stopped by a partial injection are restarted before the next
/// round.
#[derive(Debug, thiserror::Error)]
enum InjectError {
    #[error("{0}")]
    Skipped(String),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}
