//! The table of a node's shared resources. The reference page is generated from it.

use super::Budget;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const GIB: usize = 1 << 30;
/// What the program, its threads and the allocator need on even the smallest node. The table
/// assigns about four fifths of the memory, which on such a node would leave less than this.
const BASE_BYTES: usize = 96 * MIB;

/// A row of the table.
#[derive(Debug)]
pub struct Resource {
    /// The name in errors, alarms and metrics.
    pub name: &'static str,
    pub description: &'static str,
    pub size: Size,
}

/// How a resource's capacity follows from the node's memory.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// The resource's part of the memory, or 0 if the capacity is always `max`.
    pub percent: usize,
    /// The memory that one unit of the capacity needs.
    pub unit_bytes: usize,
    /// More memory does not raise the capacity above this.
    pub max: usize,
    /// The units that are kept for a tenant that holds none. Only for a capacity so small that all
    /// of it would otherwise be lent.
    pub spare: usize,
    /// A tenant reaches its share in normal operation, so those rejections raise no alarm.
    pub is_backpressure: bool,
}

const fn bytes(percent: usize, max: usize) -> Size {
    items(percent, 1, max)
}

const fn items(percent: usize, unit_bytes: usize, max: usize) -> Size {
    Size { percent, unit_bytes, max, spare: 0, is_backpressure: false }
}

const fn fixed(count: usize) -> Size {
    items(0, 0, count)
}

impl Resource {
    pub fn is_bytes(&self) -> bool {
        self.size.unit_bytes == 1
    }

    pub fn capacity(&self, memory_bytes: usize) -> usize {
        self.part_of(memory_bytes).clamp(1, self.size.max)
    }

    /// How many units fit in the resource's part of the memory.
    pub fn part_of(&self, memory_bytes: usize) -> usize {
        let Size { percent, unit_bytes, max, .. } = self.size;
        let divided_bytes = memory_bytes.min(memory_bytes.saturating_sub(BASE_BYTES) / 4 * 5);
        match percent {
            0 => max,
            _ => divided_bytes / 100 * percent / unit_bytes,
        }
    }
}

/// Defines [`Budgets`] from the table. A field's doc comment is the resource's description.
macro_rules! resources {
    (
        budgets { $($(#[doc = $budget_doc:literal])+ $budget:ident: $budget_size:expr,)+ }
        caches { $($(#[doc = $cache_doc:literal])+ $cache:ident: $cache_size:expr,)+ }
    ) => {
        /// A node's budgets, and the capacities of its caches.
        pub struct Budgets {
            $($(#[doc = $budget_doc])+ pub $budget: Budget,)+
            $($(#[doc = $cache_doc])+ pub $cache: usize,)+
        }

        impl Budgets {
            /// The resources that are divided among tenants.
            pub const BUDGETS: &[Resource] =
                &[$(resources!(@row $budget, $budget_size, $($budget_doc)+),)+];
            /// The resources whose contents are evicted, or stay on disk, when they are full.
            pub const CACHES: &[Resource] =
                &[$(resources!(@row $cache, $cache_size, $($cache_doc)+),)+];

            pub fn new(memory_bytes: usize) -> Self {
                let mut rows = Self::BUDGETS.iter().chain(Self::CACHES);
                let mut next_row = || rows.next().expect("each field has a row");
                let budget = |row: &'static Resource| Budget::new(row, row.capacity(memory_bytes));
                Self {
                    $($budget: budget(next_row()),)+
                    $($cache: next_row().capacity(memory_bytes),)+
                }
            }

            pub fn all(&self) -> Vec<&Budget> {
                vec![$(&self.$budget,)+]
            }
        }
    };
    (@row $name:ident, $size:expr, $($doc:literal)+) => {
        Resource { name: stringify!($name), description: concat!($($doc),+), size: $size }
    };
}

resources! {
    budgets {
        /// Client connections, with their buffers, request headers, long polls and small responses.
        /// When it is full, the node closes connections that are unauthenticated or beyond their
        /// namespace's share, starting with the IP address that has the most of them.
        connections: bytes(10, 32 * GIB),

        /// Requests that are being received, decoded or handled. A request waits up to a second,
        /// and then fails with `overloaded`. On TCP, a large frame waits without a limit.
        requests: bytes(8, GIB),

        /// Responses above 16 KiB that are being built, or that the caller has not read yet. A
        /// request that could have such a response waits up to a second, and then fails with
        /// `overloaded`. Jobs with large payloads stay in their queues meanwhile.
        responses: bytes(6, 256 * MIB),

        /// Open event and log streams. Further streams fail with `limit_reached`.
        streams: items(1, 32 * KIB, 1_024),

        /// Sessions, at 1 KiB each plus their default policy. A login always gets a session. If it
        /// is over the caller's share, it counts as a rejection, and ends the least recently used
        /// session of the largest client in the largest namespace. That client logs in again.
        sessions: Size { is_backpressure: true, ..bytes(2, 128 * MIB) },

        /// Logins that verify a JWT, or ask the system shard's leader for a client or API key that
        /// this node does not have. An invalid JWT counts for 20 ms. Source addresses take turns.
        /// After 3 seconds, a login fails with `overloaded`.
        credential_lookups: fixed(16),

        /// Logins that wait for a response from the OpenID Connect provider. Source addresses take
        /// turns. After 10 seconds, a login fails and the user must try again.
        oidc_requests: fixed(8),

        /// Threads that hash passwords, at most one for every two cores. A new password is charged
        /// to the caller who sets it. A login is charged to the namespace of its client, unless its
        /// address has recently sent a wrong password for that client. After waiting for 3 to 30
        /// seconds, the request fails with `overloaded`.
        password_hashes: items(4, 20 * MIB, 4),

        /// Threads that read lists and counts. One is kept for a namespace that is using none. A
        /// request waits for up to 1 second, and then fails with `overloaded`.
        readers: Size { spare: 1, ..fixed(3) },

        /// Threads that read single records: 16, or 4 per core if that is more. A request waits for
        /// up to 5 seconds, and then fails with `overloaded`.
        record_readers: fixed(16),

        /// Lists of queues and alarms that are reading the partitions of 8 queues. They take turns,
        /// and fail with `overloaded` after waiting for 5 seconds.
        queue_reads: Size { spare: 1, ..fixed(3) },

        /// Threads that compile workflow definitions and preview schedules. A request waits for up
        /// to 5 seconds, and then fails with `overloaded`. Even the smallest node has one thread.
        compilers: items(2, 48 * MIB, 2),

        /// Requests that a connection does not wait for, such as lists, job submissions and
        /// forwarded requests. Each counts as 4 KiB plus its size. The connection waits for up to
        /// 10 seconds, and the request then fails with `overloaded`.
        background_requests: bytes(1, 20 * MIB),

        /// Calls to other nodes for queues and workflow runs (4 KiB each), create requests that are
        /// subject to a quota (4 KiB plus their size), and reads from all nodes (up to 1 MiB each).
        /// A read fails with `overloaded` after 1 second, and the others after 5 to 10.
        peer_calls: bytes(1, 20 * MIB),

        /// Polls that wait on several partitions (2 KiB per partition), and requests that wait on
        /// another node (at most 6,144). Further polls check one partition per 100 ms on average
        /// instead of waiting, and readers of job logs check at short intervals. Other requests
        /// fail with `overloaded` after 5 seconds.
        long_polls: bytes(1, 256 * MIB),

        /// Job log text that is being written. Further appends fail with `overloaded`.
        job_log_appends: bytes(1, 64 * MIB),

        /// The first due jobs of each concurrency key, in the queue partitions that workers poll.
        /// Delayed jobs do not count. A partition whose keys do not all fit serves them in turns.
        /// If a partition does not fit at all, polls of it fail with `overloaded`.
        ready_jobs: bytes(2, 512 * MIB),

        /// Timers, and due tasks that wait for a receiver (`--timers-max`). If too many are due
        /// within 10 seconds, the namespaces that have the most get their further tasks from disk
        /// as the earlier ones finish. Its metrics show only those waits, not what is held.
        timers: items(6, 64, 4_000_000),

        /// Callback attempts in flight, with their payloads and responses. Further attempts wait,
        /// so their tasks are delivered late.
        attempts: bytes(5, 4 * GIB),

        /// Connections to receivers and brokers, with their buffers. An attempt that needs another
        /// one waits while idle connections are closed. If none is idle, it fails as `CIRCUIT_OPEN`
        /// and follows its retry policy.
        callback_connections: bytes(6, 4 * GIB),

        /// Attempts and probes that this node sends through other nodes, or for them. An attempt
        /// that waits for ten seconds fails as `CIRCUIT_OPEN` and follows its retry policy.
        relayed_attempts: bytes(1, 128 * MIB),

        /// DNS lookups of receivers' host names, counted once for each name server that is asked.
        /// The limit is lower if `ulimit -n` is below 22,528. A namespace's share is divided by
        /// domain instead of by client. A lookup waits up to two seconds, and then its attempt
        /// fails as `UNREACHABLE`.
        name_lookups: fixed(256),

        /// Writes that wait to be replicated. Each counts as 1 KiB plus its payload. New work fails
        /// with `overloaded`, while cancellations, heartbeats and outcomes wait. The rejections
        /// include those of an overloaded node.
        proposals: Size { is_backpressure: true, ..bytes(2, 128 * MIB) },
    }
    caches {
        /// Blocks that the store has read from disk (`--cache-max`). The largest size holds the
        /// indexes and filters of over 100 million rows.
        block_cache: bytes(7, 256 * MIB),

        /// Writes that the store has not flushed: `--write-buffers-max`, and as much again if
        /// flushes fall behind during a bulk load. When it is full, writes wait.
        write_buffers: bytes(6, 64 * MIB),

        /// Raft log entries on their way to followers. When a shard's part is full, its leader
        /// waits for an acknowledgment before it sends more.
        replication: bytes(2, GIB),

        /// Recent events. The namespace that has the most loses its oldest.
        events: bytes(1, 4 * MIB),

        /// Entries in the index of job log files: one per file, and eight per queue. Beyond them,
        /// the namespace that has the most loses its oldest files.
        job_log_index: items(1, 256, 200_000),

        /// Host names with their addresses. When the cache is full, the namespace with the most
        /// names loses them.
        resolved_names: fixed(4_096),

        /// TLS sessions that webhooks can resume, one per namespace and host.
        tls_sessions: items(1, 16 * KIB, 4_096),

        /// Rows of due tasks that wait for their destination. Rows that do not fit are read again.
        task_rows: bytes(1, 16 * MIB),

        /// Compiled workflow definitions. The namespace that has the most loses its definitions
        /// first, and compiles them again when it needs them.
        definitions: bytes(2, 64 * MIB),
    }
}

impl Default for Budgets {
    /// The budgets of a node with 4 GiB, for tests.
    fn default() -> Self {
        Self::new(4 * GIB)
    }
}
