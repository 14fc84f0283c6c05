//! The rooms of a node, put together once: for a process, and for a node of the simulation.
//!
//! Whoever asks brings what differs between the two: the store and its writer, the clock, the network between nodes, and what
//! carries callbacks. It comes in two steps, because between them the others must be served, and this node gets what it is to
//! hold: those who begin a group together speak to each other.
//!
//! ```text
//!   Foundation::lay   groups, ledger, cluster; they look after themselves from here on
//!        |            ... peers are served; placement has this node hold its replicas ...
//!   Foundation::build proposer, firing
//!        v
//!      Rooms          ... listeners for clients ...
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::TaskTracker;

use crate::callback::Callbacks;
use crate::clock::Clock;
use crate::firing::dead_letters::AuditNotes;
use crate::firing::hand_over::hand_over;
use crate::firing::runs::RunReporter;
use crate::firing::{self, Firing, FiringSettings, Ledger};
use crate::metrics::Metrics;
use crate::placement::outcomes::Outcomes;
use crate::placement::{Cluster, HandOver, clock_guard};
use crate::propose::slots::SlotOwners;
use crate::propose::{self, DiskState, Proposer};
use crate::raft::groups::{self, GroupError};
use crate::raft::log_kept::LogKept;
use crate::raft::{Groups, Observer, PeerNetwork, ReplicaId};
use crate::store::Store;
use crate::store::writer::Writer;
use crate::task::GroupId;

/// What a node is made of.
pub struct NodeParts {
    /// Name of the cluster: nodes of another one are refused.
    pub cluster: String,
    pub node_id: u64,
    /// How many the cluster began with.
    pub shards: u16,
    pub store: Store,
    pub writer: Writer,
    /// Where snapshots are put together before they replace a replica.
    pub staging: PathBuf,
    pub clock: Arc<dyn Clock>,
    pub network: PeerNetwork,
    pub log_kept: LogKept,
    pub firing: FiringSettings,
    pub audit: AuditNotes,
    pub metrics: Arc<Metrics>,
    /// Told of what is applied, in this order, after the ledger.
    pub observers: Vec<Arc<dyn Observer>>,
}

/// A node that holds groups, and does not fire yet.
pub struct Foundation {
    pub groups: Groups,
    pub cluster: Cluster,
    pub ledger: Arc<Ledger>,
    pub slots: Arc<SlotOwners>,
    pub outcomes: Arc<Outcomes>,
    store: Store,
    clock: Arc<dyn Clock>,
    firing: FiringSettings,
    audit: AuditNotes,
    metrics: Arc<Metrics>,
    helpers: JoinSet<()>,
}

/// A node that takes on work and fires. Ends when it is dropped, without order; see [`Firing::drain`] and [`Groups::stop`].
pub struct Rooms {
    pub groups: Groups,
    pub cluster: Cluster,
    pub ledger: Arc<Ledger>,
    pub proposer: Proposer,
    pub firing: Firing,
    /// What looks after groups and clocks.
    pub helpers: JoinSet<()>,
}

impl Foundation {
    /// Opens the groups that the store holds.
    pub async fn lay(parts: NodeParts) -> Result<Self, GroupError> {
        let NodeParts {
            cluster,
            node_id,
            shards,
            store,
            writer,
            staging,
            clock,
            network,
            log_kept,
            firing,
            audit,
            metrics,
            observers,
        } = parts;
        let ledger = Ledger::new(store.clone(), clock.clone(), firing, shards);
        let slots = SlotOwners::new(store.clone(), shards)?;
        let runs = Arc::new(RunReporter { ledger: ledger.clone(), metrics: metrics.clone() });
        let first: [Arc<dyn Observer>; 3] = [slots.clone(), ledger.clone(), runs];
        let observers: Vec<_> = first.into_iter().chain(observers).collect();
        let groups = Groups::start(groups::GroupsParts {
            cluster,
            node_id,
            store: store.clone(),
            writer,
            staging,
            network: network.clone(),
            observer: Arc::new(observers),
            log_kept,
        })
        .await?;
        let cluster = Cluster::new(groups.clone(), network);
        let mut helpers = JoinSet::new();
        // From the very first: what is led from here on is stored, and fires by this clock.
        helpers.spawn(groups.alarmed("who looks after the groups", groups.clone().look_after()));
        helpers.spawn(groups.alarmed("who compares the clocks", clock_guard::watch(cluster.clone(), clock.clone())));
        let outcomes = Arc::new(Outcomes::new(cluster.clone()));
        Ok(Self { groups, cluster, ledger, slots, outcomes, store, clock, firing, audit, metrics, helpers })
    }

    /// Does `work` for as long as the node runs.
    pub fn help(&mut self, who: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.helpers.spawn(self.groups.alarmed(who, work));
    }

    /// How placement gives the lead of a group away.
    pub fn hand_over(&self) -> Arc<dyn HandOver> {
        Arc::new(HandOvers { groups: self.groups.clone(), ledger: self.ledger.clone() })
    }

    /// From here on this node takes on work, as far as `disk` lets it, and whatever it leads fires.
    /// What is due leaves on `departures`.
    pub fn build(self, disk: watch::Receiver<DiskState>, callbacks: Callbacks, departures: Handle) -> Rooms {
        let Self { groups, cluster, ledger, slots, outcomes, store, clock, firing, audit, metrics, helpers } = self;
        let proposer = Proposer::start(propose::ProposerParts {
            groups: groups.clone(),
            clock: clock.clone(),
            dispatches: ledger.clone(),
            disk,
            store: store.clone(),
            slots,
            history_each: if firing.history_ms > 0 { firing.history_each } else { 0 },
        });
        outcomes.propose_with(proposer.clone());
        let firing = Firing::start(firing::FiringParts {
            ledger: ledger.clone(),
            clock,
            store,
            groups: groups.clone(),
            proposer: proposer.clone(),
            callbacks,
            metrics,
            departures,
            work: Handle::current(),
            deliveries: TaskTracker::new(),
            audit,
            next_leader: outcomes,
        });
        Rooms { groups, cluster, ledger, proposer, firing, helpers }
    }
}

/// Firing rests before another node leads.
struct HandOvers {
    groups: Groups,
    ledger: Arc<Ledger>,
}

impl HandOver for HandOvers {
    fn hand_over(&self, group: GroupId, to: ReplicaId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(group) = self.groups.get(group) else { return };
            if let Err(error) = hand_over(&self.ledger, &group, Some(to), &BTreeSet::new()).await {
                tracing::warn!(%error, "leadership was not handed over");
            }
        })
    }
}
