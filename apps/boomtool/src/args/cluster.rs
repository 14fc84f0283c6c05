//! Arguments of `boomtool cluster`.

use clap::{Args, Subcommand, ValueEnum};

use boomerang_core::{GroupId, SHARDS_MAX};

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show each node's address, state, replicas and leaderships
    #[command(
        long_about = "Show each node's address, state, replicas and leaderships.\n\nSTATE is \
                      'ok', 'unreachable' (since the time shown), 'stalled' (with the cause, \
                      such as a hung disk), 'draining' (its replicas move to other nodes), 'disk \
                      low' (it accepts no new work), 'avoids leadership' (see 'transfer-leaders'), \
                      'under-replicated' (some of its replicas are stuck or lost) or 'not \
                      ready' (starting or stopping). CLOCK is how far the node's clock is \
                      ahead of the responding node's. You can connect to any node.",
        after_help = "\
Examples:
  boomtool cluster status
  boomtool cluster status --json | jq 'select(.reachable == false or .disk_low or .draining)'"
    )]
    Status,
    /// Show each shard's replicas, leader and replication lag
    #[command(
        long_about = "Show each shard's replicas, leader and replication lag.\n\nEach replica is \
                      shown as its node ID, with its lag in log entries if it has any. '*' marks \
                      the leader, '?' a learner, '+' a replica being added and '-' a replica \
                      being removed. STATE is 'ok', 'moving', 'under-replicated' (too few voters, \
                      or some are unreachable, stalled, stuck or lost) or 'no leader'. A stuck \
                      replica has stopped catching up. A lost one is on a node that came back \
                      with an empty disk or an old snapshot. The shard 'system' holds \
                      cluster-wide data, such as clients and their credentials.",
        after_help = "\
Examples:
  boomtool cluster shards
  boomtool cluster shards --json | jq 'select(.state != \"ok\")'"
    )]
    Shards,
    /// Show which shard owns which slots
    #[command(
        long_about = "Show which shard owns which slots.\n\nEvery task and idempotency key \
                      belongs permanently to one of 4,096 slots, and each slot is owned by one \
                      shard. A task's slot is encoded in its ID: the three hexadecimal digits \
                      after the 7 that starts the third group.",
        after_help = "\
Examples:
  boomtool cluster slots
  boomtool cluster slots --json | jq 'select(.first <= 1000 and 1000 <= .last)'"
    )]
    Slots,
    /// Check that the replicas of each shard hold identical data
    #[command(
        long_about = "Check that the replicas of each shard hold identical data.\n\nEvery replica \
                      computes a digest of its data at the same Raft log index, and the digests \
                      are compared. The cluster keeps serving requests, but each node reads all \
                      of its replicas once. RESULT is 'equal', 'DIFFERENT', or the reason why no \
                      comparison was possible. The exit code is 1 unless every shard is 'equal'.",
        after_help = "\
Examples:
  boomtool cluster verify
  boomtool cluster verify --json | jq 'select(.agree == false)'"
    )]
    Verify,
    /// Move one replica of a shard to another node
    #[command(
        long_about = "Move one replica of a shard to another node.\n\nThe new replica catches up \
                      first, so no task is lost or delayed. The cluster keeps nodes evenly \
                      loaded, so it may move another replica in the opposite direction. Requires \
                      etcd.",
        after_help = "\
Examples:
  boomtool cluster move 3 --from 1 --to 4"
    )]
    Move(MoveArgs),
    /// Move all replicas off a node, and assign it no new ones
    #[command(
        long_about = "Move all replicas off a node, and assign it no new ones.\n\nShows progress \
                      until the node has no replicas; it can then be shut down permanently. \
                      Ctrl-C stops waiting, but the drain continues. If fewer nodes remain than \
                      the replication factor, shards continue with fewer replicas. Requires etcd.",
        after_help = "\
Examples:
  boomtool cluster drain 3              # the node can be stopped afterwards
  boomtool cluster drain 3 --no-wait"
    )]
    Drain {
        /// Node ID
        node: u64,
        /// Return without waiting for the drain to finish
        #[arg(long)]
        no_wait: bool,
    },
    /// Check that stopping a node or a zone would leave every shard with a quorum
    #[command(
        long_about = "Check that stopping a node or a zone would leave every shard with a \
                      quorum.\n\nOnly \
                      voters that are healthy and caught up count. If a shard needs the node, the \
                      command prints the reason and exits with code 1. It does not reserve \
                      anything, so check and stop one node or zone at a time.",
        after_help = "\
Examples:
  boomtool cluster ok-to-stop 3
  boomtool cluster ok-to-stop --zone b --json | jq '.blockers[]'"
    )]
    OkToStop {
        /// Node ID
        #[arg(required_unless_present = "zone", conflicts_with = "zone")]
        node: Option<u64>,
        /// Check all nodes of this zone together
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        zone: Option<String>,
    },
    /// Move leadership, but no replicas, off a node
    #[command(
        long_about = "Move leadership, but no replicas, off a node.\n\nShows progress until the \
                      node leads no shard. Ctrl-C stops waiting, but the transfers continue. \
                      Leadership does not move back until you pass --undo or the node restarts. \
                      The node can still be elected if no other node can.",
        after_help = "\
Examples:
  boomtool cluster transfer-leaders 3
  boomtool cluster transfer-leaders 3 --undo"
    )]
    TransferLeaders {
        /// Node ID
        node: u64,
        /// Let the node lead again
        #[arg(long)]
        undo: bool,
        /// Return without waiting for the transfers to finish
        #[arg(long)]
        no_wait: bool,
    },
    /// Finish a rotation of the secrets key, and tell when the old key can be removed
    #[command(
        long_about = "Finish a rotation of the secrets key, and tell when the old key can be \
                      removed.\n\nFirst put the new key on the first line of --secrets-key-file, \
                      and restart every node. The command waits until the nodes use a new data \
                      key, and then encrypts the stored secrets with it. That reads all data at \
                      least once. It is safe to interrupt and repeat.",
        after_help = "\
Examples:
  boomtool cluster rotate-secrets-key"
    )]
    RotateSecretsKey,
    /// Free the disk space of deleted data now
    #[command(
        long_about = "Free the disk space of deleted data now.\n\nNodes do this by themselves \
                      once enough data has been deleted. This command rewrites a node's store \
                      however little that frees, and shows the progress. The node keeps serving \
                      requests, and needs free space for the data that remains. Ctrl-C stops \
                      waiting, but the running compaction continues.",
        after_help = "\
Examples:
  boomtool cluster compact      # every node, one at a time
  boomtool cluster compact 3"
    )]
    Compact {
        /// Node ID [default: every node]
        node: Option<u64>,
    },
    /// Increase the number of shards, and redistribute slots across them
    #[command(
        long_about = "Increase the number of shards, and redistribute slots across them.\n\nEach \
                      shard is a Raft group with its own leader, so more shards let the cluster \
                      use more CPUs and disks. Slots are copied to the new shards while the \
                      cluster keeps serving them. Their requests and due tasks wait only for the \
                      switch at the end of each copy. Waits until slots are evenly distributed; \
                      Ctrl-C stops waiting, but the migration continues. The number of shards \
                      cannot be reduced. Repeat the command to follow a rebalance, or to continue \
                      a cancelled one.",
        after_help = "\
Examples:
  boomtool cluster rebalance --shards 16
  boomtool cluster rebalance --cancel"
    )]
    Rebalance {
        /// Target number of shards
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
        #[arg(required_unless_present = "cancel")]
        shards: Option<u16>,
        /// Stop moving slots. The added shards keep those that they have received
        #[arg(long, conflicts_with = "shards")]
        cancel: bool,
        /// Return without waiting for the migration to finish
        #[arg(long)]
        no_wait: bool,
    },
    /// Finalize a rolling upgrade once every node runs the new release
    #[command(
        long_about = "Finalize a rolling upgrade once every node runs the new release.\n\nNodes \
                      are upgraded one at a time. Until you run this command, they write only the \
                      old storage format, so you can still roll back. Afterwards they write the \
                      new format, which some features require, and older releases cannot start on \
                      their data. The command fails while a node is unreachable, unless --lost \
                      names it.",
        after_help = "\
Examples:
  boomtool cluster status               # does every node run the new release?
  boomtool cluster upgrade --dry-run
  boomtool cluster upgrade
  boomtool cluster upgrade --lost 3     # node 3 is permanently lost"
    )]
    Upgrade {
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Upgrade without this node, which is permanently lost; repeatable
        #[arg(long, value_name = "NODE")]
        lost: Vec<u64>,
    },
    /// Rewind shard time after a skewed clock has advanced it into the future
    #[command(
        long_about = "Rewind shard time after a skewed clock has advanced it into the \
                      future.\n\nA shard's time never decreases on its own, and task delays count \
                      from it. If a leader's clock was ahead and this went undetected, new tasks \
                      are late by the same amount. This command resets each shard's time to its \
                      current leader's clock. First fix the clocks and restart the affected \
                      nodes, because a running node follows a backward clock change only \
                      slowly. Recurring tasks and schedules continue from the current time. \
                      Delays, sleeps and timeouts that began during the skew start \
                      again.\n\nEarly deliveries cannot be \
                      recalled. Tasks that may have been dispatched early, with no recorded \
                      outcome, are delivered again when due. Idempotency keys, history and dead \
                      letters from that period are retained longer than usual.",
        after_help = "\
Examples:
  boomtool cluster status                   # do the clocks agree?
  boomtool cluster repair-clock --dry-run   # how far is each shard ahead?
  boomtool cluster repair-clock"
    )]
    RepairClock {
        /// Show how far each shard is ahead without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Get a stopped shard past the log entry that it cannot apply
    #[command(
        long_about = "Get a stopped shard past the log entry that it cannot apply.\n\nThe alarm \
                      'shard_stopped' names the shard and the entry. This command lists the \
                      entry's requests and asks for confirmation. Every replica then drops them, \
                      including those that are down now. Their callers were told that the outcome \
                      is unknown.\n\nThe command refuses if the requests may have been \
                      acknowledged. Follow the runbook 'Stopped shard' first, or the same request \
                      may stop the shard again.",
        after_help = "\
Examples:
  boomtool cluster skip-entry 3 48211 --dry-run
  boomtool cluster skip-entry system 907 --yes"
    )]
    SkipEntry(SkipEntryArgs),
    /// Resume delivery after a restore from a backup, or after a long downtime
    #[command(
        long_about = "Resume delivery after a restore from a backup, or after a long \
                      downtime.\n\nA restored cluster sends \
                      no callbacks and leases no jobs until you run this command. --overdue \
                      decides what happens to the tasks from the backup that are due by then. The \
                      old cluster may have delivered some of them. Workflow runs, jobs in queues \
                      and tasks created after the restore always continue.\n\nA node without \
                      peers also pauses if its system clock is more than 21 days ahead of its last \
                      run. If that clock is right, run this command. If it is wrong, correct it \
                      and restart the node instead.\n\nIf some shards \
                      cannot be resumed, run the command again. It does not change shards that \
                      are already resumed.",
        after_help = "\
Examples:
  boomtool cluster resume --dry-run               # count the overdue tasks
  boomtool cluster resume --overdue fire
  boomtool cluster resume --overdue dead-letter   # decide later, with 'dlq replay'"
    )]
    Resume(ResumeArgs),
    /// Allow a drained node to host replicas again
    #[command(after_help = "\
Examples:
  boomtool cluster undrain 3")]
    Undrain {
        /// Node ID
        node: u64,
    },
    /// Remove a permanently stopped node from the cluster
    #[command(
        long_about = "Remove a permanently stopped node from the cluster.\n\nOther nodes stop \
                      contacting it, and its ID can be reused. The command fails while the node \
                      is running or still has replicas assigned. A drained node's replicas move \
                      immediately; a lost node's replicas move automatically after a delay. \
                      Requires etcd.",
        after_help = "\
Examples:
  boomtool cluster drain 3              # then stop it
  boomtool cluster forget 3"
    )]
    Forget {
        /// Node ID
        node: u64,
    },
}

/// Arguments of `cluster resume`.
#[derive(Debug, Args)]
pub struct ResumeArgs {
    /// What to do with overdue tasks
    #[arg(long, value_name = "ACTION", required_unless_present = "dry_run")]
    pub overdue: Option<OverdueArg>,
    /// Count the overdue tasks without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Dead-letter overdue tasks even if namespaces then exceed their limit and lose dead letters
    #[arg(long)]
    pub force: bool,
}

/// The values of `--overdue`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OverdueArg {
    /// Deliver them, as after any downtime
    Fire,
    /// Record them as skipped; recurring tasks continue with their next occurrence
    Skip,
    /// Like skip, but keep each task's pending occurrence as a dead letter
    DeadLetter,
}

/// Arguments of `cluster move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Shard number, as printed by 'cluster shards'
    #[arg(value_parser = clap::value_parser!(u16).range(..i64::from(SHARDS_MAX)))]
    pub shard: u16,
    /// Node that currently hosts the replica
    #[arg(long, value_name = "NODE")]
    pub from: u64,
    /// Node to move the replica to
    #[arg(long, value_name = "NODE")]
    pub to: u64,
    /// Return without waiting for the move to finish
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Args)]
pub struct SkipEntryArgs {
    /// Shard number, or 'system'
    pub shard: GroupId,
    /// Index of the log entry
    pub index: u64,
    /// Show the entry's requests without dropping them
    #[arg(long)]
    pub dry_run: bool,
    /// Drop the requests even if they may have been acknowledged
    #[arg(long)]
    pub accept_loss: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
