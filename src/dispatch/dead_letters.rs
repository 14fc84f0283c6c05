//! Removes old dead letters, which are occurrences and jobs that have failed. A dead letter is
//! removed when it is older than the retention period. Each namespace also has a per-shard limit,
//! which keeps it from filling the disk. Beyond it, the clients that have the most lose their
//! oldest dead letters.
//!
//! A dead letter whose copy has not been delivered to its dead-letter URL is neither removed nor
//! counted toward the limit. Otherwise an outage of that URL would lose dead letters.
//!
//! The server log, the audit log and the metrics `dead_letters_limit_usage_ratio` and
//! `dead_letters_retention_usage_ratio` warn before any removal. The check runs once a minute, so a
//! namespace that goes from 80% to 100% of its limit within a minute is warned only just before the
//! removal. Both logs also record the removals.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::Clock;
use boomerang_base::flags::{defaults, millis, range};
use boomerang_core::{ClientNumber, DeadLetterId, GroupId, InstantMs, NamespaceId, Owner, SlotSet};
use boomerang_raft::Groups;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{AuditRow, DeadLetterRow, UsageRow};
use boomerang_schema::table;
use boomerang_schema::{StoreError, codec};
use boomerang_shard::Request;
use boomerang_store::Store;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::DispatchDeps;
use crate::propose::Proposal;
use crate::propose::slots::SlotOwners;

/// How long this node must lead the shard before it removes dead letters by age. A clock that is
/// far ahead would make them look too old, and the delay leaves time to detect such a clock.
const EXPIRY_START_DELAY: Duration = Duration::from_secs(3600);
/// How long until the scan for expired dead letters returns to those that it skipped.
const RESCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of dead letters examined per removal request.
const REMOVE_BATCH_MAX: usize = 1_000;
/// Maximum number of jobs that one log entry deletes as dead letters. A job has up to 200 rows.
pub(crate) const REMOVED_JOBS_MAX: usize = 128;
/// Approximate limit on the bytes of dead letter rows read to build one removal request.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Warning threshold, in percent of a namespace's limit or of the retention period.
pub(crate) const NEARLY_FULL_PERCENT: u64 = 80;
/// Minimum interval between repeated age warnings or removal reports in the server log and the
/// audit log.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// Sends audit log entries to the background writer that stores them.
pub type AuditSender = mpsc::UnboundedSender<AuditRow>;

/// Builds an audit entry for an action that the node took on its own. `affected` is the affected
/// client or namespace, if there is just one.
pub(crate) fn audit_entry(
    at_ms: InstantMs,
    action: &str,
    affected: Option<Owner>,
    note: String,
    count: u64,
) -> AuditRow {
    let client = affected.filter(|owner| !owner.is_whole_namespace());
    AuditRow {
        at_ms,
        client: String::new(),
        client_number: ClientNumber::default(),
        address: None,
        namespace: affected.map(|owner| owner.namespace),
        action: action.into(),
        subject: client.map(|owner| format!("#{}", owner.client.0)).unwrap_or_default(),
        note,
        count,
    }
}

/// Age and size limits for dead letters.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct DeadLetterRetention {
    /// How long to keep dead letters; forever if unset. Must match on all nodes. The audit log and
    /// the dead_letters_retention_usage_ratio metric warn before expiry, and
    /// dead_letters_expired_total counts the removals
    #[arg(long = "dead-letters-retention", value_name = "DURATION")]
    #[arg(env = "BOOMERANG_DEAD_LETTERS_RETENTION")]
    #[arg(value_parser = millis("1s", "36500d"))]
    pub age_ms: Option<u64>,
    /// Maximum number of dead letters per namespace and shard. Beyond it, the clients that have the
    /// most lose their oldest, with an audit log entry. The dead_letters_limit_usage_ratio metric
    /// warns near the limit
    #[arg(long = "dead-letters-per-namespace-max", value_name = "N")]
    #[arg(env = "BOOMERANG_DEAD_LETTERS_PER_NAMESPACE_MAX")]
    #[arg(default_value_t = 100_000, value_parser = range::<u64>(1, 1 << 40))]
    pub per_namespace_max: u64,
    /// Percentage of the disk that one namespace's dead letters may use. The space is divided among
    /// the shards. Beyond a shard's share, the clients that have the most lose their oldest
    #[arg(long = "dead-letters-disk-percent", value_name = "PERCENT")]
    #[arg(env = "BOOMERANG_DEAD_LETTERS_DISK_PERCENT")]
    #[arg(default_value_t = 10, value_parser = range::<u64>(1, 100))]
    pub disk_percent: u64,
    /// Total disk size, or `u64::MAX` if unknown.
    #[arg(skip = u64::MAX)]
    pub disk_bytes: u64,
}

impl Default for DeadLetterRetention {
    fn default() -> Self {
        defaults()
    }
}

/// Limits on the dead letters of a namespace or client in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterLimits {
    pub dead_letters: u64,
    pub bytes: u64,
}

impl DeadLetterRetention {
    /// The limits that apply to `group` on this node.
    pub fn limits_of(
        &self,
        group: GroupId,
        groups: &Groups,
        owners: &SlotOwners,
    ) -> Result<DeadLetterLimits, StoreError> {
        let slots_of = |group| owners.owned(group).map(|owned| u64::from(owned.len()));
        let shards = groups.all().into_iter().filter(|group| group.id.shard().is_some());
        let node_slots = shards.map(|group| slots_of(group.id)).sum::<Result<u64, StoreError>>()?;
        Ok(self.shard_limits(slots_of(group)?, node_slots))
    }

    /// The limits for one shard. `slots` is the number of slots that the shard owns, and
    /// `node_slots` is the total for all shards on this node. The disk allowance is divided in that
    /// proportion.
    fn shard_limits(&self, slots: u64, node_slots: u64) -> DeadLetterLimits {
        let bytes = u128::from(self.disk_bytes) * u128::from(self.disk_percent * slots);
        let bytes = bytes / u128::from(100 * node_slots.max(1));
        DeadLetterLimits {
            dead_letters: self.per_namespace_max,
            bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
        }
    }
}

impl DeadLetterLimits {
    fn allows(self, usage: &UsageRow) -> bool {
        usage.dead_letters <= self.dead_letters && usage.dead_letter_bytes <= self.bytes
    }

    /// Usage of whichever limit is closer to being reached, in percent.
    fn usage_percent(self, usage: &UsageRow) -> u64 {
        let percent = |used: u64, limit: u64| used.saturating_mul(100) / limit.max(1);
        percent(usage.dead_letters, self.dead_letters)
            .max(percent(usage.dead_letter_bytes, self.bytes))
    }

    /// The highest limits per client that keep these clients together within `self` (max-min
    /// fairness). A limit is `u64::MAX` if their total is within it already.
    fn per_client(self, clients: &[(Owner, UsageRow)]) -> Self {
        let limit = |mut remaining: u64, amount: fn(&UsageRow) -> u64| {
            let mut amounts: Vec<u64> = clients.iter().map(|(_, usage)| amount(usage)).collect();
            amounts.sort_unstable();
            for (index, amount) in amounts.iter().enumerate() {
                let share = remaining / (amounts.len() - index) as u64;
                if *amount > share {
                    return share;
                }
                remaining -= amount;
            }
            u64::MAX
        };
        Self {
            dead_letters: limit(self.dead_letters, |usage| usage.dead_letters),
            bytes: limit(self.bytes, |usage| usage.dead_letter_bytes),
        }
    }
}

/// Dead letter expiry state for one term in which this node leads a shard.
pub(crate) struct DeadLetterExpiry {
    group: GroupId,
    /// Where the scan for expired dead letters starts. Earlier rows have been skipped or deleted,
    /// and their tombstones would slow the scan.
    from: Key,
    /// When to reset `from`. Set once the scan has skipped a dead letter with a pending copy.
    rescan_at: Option<Instant>,
    /// Where the next round continues in the index of each client that is still over its limit.
    excess_from: BTreeMap<Owner, Key>,
    expiry_starts_at: Instant,
    /// Namespaces that have already been reported as near their limit.
    warned: HashSet<Owner>,
    /// When the last warning about approaching the retention period was logged.
    last_age_warning: Option<Instant>,
    /// Removal counts, keyed by the client that exceeded its limit. The `None` key counts removals
    /// by age.
    removals: HashMap<Option<Owner>, Removals>,
    clock: Arc<dyn Clock>,
    audit: AuditSender,
}

#[derive(Default)]
struct Removals {
    /// Number of dead letters removed since the last report.
    count: u64,
    last_report: Option<Instant>,
}

impl DeadLetterExpiry {
    pub fn new(group: GroupId, deps: &DispatchDeps) -> Self {
        Self {
            group,
            from: table::DeadLetter::range(group).from,
            rescan_at: None,
            excess_from: BTreeMap::new(),
            expiry_starts_at: Instant::now() + EXPIRY_START_DELAY,
            warned: HashSet::new(),
            last_age_warning: None,
            removals: HashMap::new(),
            clock: deps.clock.clone(),
            audit: deps.audit.clone(),
        }
    }

    /// Restarts the scan after slots migrate in, because their dead letters may be older than the
    /// scan position.
    pub fn restart_scan(&mut self) {
        self.from = table::DeadLetter::range(self.group).from;
    }

    /// Runs one round of warnings and removals. Returns whether more may need removal.
    pub async fn run_once(&mut self, deps: &DispatchDeps) -> Result<bool, StoreError> {
        let may_expire = Instant::now() >= self.expiry_starts_at;
        self.warn_about_age(deps)?;
        let more_old = may_expire && self.remove_old(deps).await?;
        let more_excess = self.remove_excess(deps).await?;
        self.report_removals(|last_report| {
            last_report.is_none_or(|last_report| last_report.elapsed() >= REPORT_INTERVAL)
        });
        Ok(more_old || more_excess)
    }

    fn warn_about_age(&mut self, deps: &DispatchDeps) -> Result<(), StoreError> {
        let Some(retention_ms) = deps.leader_state.settings().dead_letters.age_ms else {
            return Ok(());
        };
        let now_ms = deps.clock.now_ms();
        let group = self.group;
        let owned = deps.proposer.slots().owned(group)?;
        let oldest_ms = blocking::in_place(|| oldest_ms(group, &deps.store, &self.from, &owned))?;
        let age_ms = oldest_ms.map_or(0, |died_ms| now_ms.saturating_sub(died_ms));
        let percent = age_ms * 100 / retention_ms.max(1);
        deps.leader_state.in_any_term(group, |led| led.usage.dead_letters_age = percent);
        if percent >= NEARLY_FULL_PERCENT
            && self.last_age_warning.is_none_or(|warned_at| warned_at.elapsed() >= REPORT_INTERVAL)
        {
            self.last_age_warning = Some(Instant::now());
            tracing::warn!(shard = %group, percent, "dead letters are near the end of their retention period and will be removed");
            let reason =
                format!("the oldest dead letter has reached {percent}% of the retention period");
            let _ = self.audit.send(audit_entry(
                now_ms,
                "dead_letters.nearly_too_old",
                None,
                reason,
                1,
            ));
        }
        Ok(())
    }

    async fn remove_old(&mut self, deps: &DispatchDeps) -> Result<bool, StoreError> {
        let retention_ms = deps.leader_state.settings().dead_letters.age_ms.unwrap_or(u64::MAX);
        let before_ms = deps.clock.now_ms().saturating_sub(retention_ms);
        if self.rescan_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.restart_scan();
        }
        let Candidates { dead_letters, has_skipped, next, more } =
            blocking::in_place(|| find_old(self.group, &deps.store, &self.from, before_ms))?;
        if !dead_letters.is_empty() && !self.remove(deps, dead_letters, None).await {
            return Ok(false);
        }
        if has_skipped && self.rescan_at.is_none() {
            self.rescan_at = Some(Instant::now() + RESCAN_INTERVAL);
        }
        if let Some(next) = next {
            self.from = next;
        }
        Ok(more)
    }

    async fn remove_excess(&mut self, deps: &DispatchDeps) -> Result<bool, StoreError> {
        let slots = Key::slots().read(&deps.store)?;
        let shard = GroupId::shard(self.group);
        if slots.and_then(|row| row.migration).is_some_and(|migration| {
            shard == Some(migration.slot_move.from) || shard == Some(migration.slot_move.to)
        }) {
            // During a slot migration, the shard stores dead letters that it does not own or count.
            return Ok(false);
        }
        let retention = deps.leader_state.settings().dead_letters;
        let limits = retention.limits_of(self.group, &deps.groups, deps.proposer.slots())?;
        let excess_from = std::mem::take(&mut self.excess_from);
        let UsageScan { max_percent, nearly_full, excess } =
            blocking::in_place(|| find_excess(self.group, &deps.store, limits, &excess_from))?;
        deps.leader_state.in_any_term(self.group, |led| led.usage.dead_letters_limit = max_percent);
        for (owner, percent) in nearly_full {
            if self.warned.insert(owner) {
                let group = self.group;
                let namespace_number = owner.namespace.0;
                tracing::warn!(shard = %group, namespace_number, percent, "namespace is near its dead letter limit; the oldest will be removed above it");
                let reason = format!(
                    "the namespace is at {percent}% of its per-shard limit; above 100% the oldest \
                     are removed"
                );
                let _ = self.audit.send(audit_entry(
                    self.clock.now_ms(),
                    "dead_letters.nearly_full",
                    Some(owner),
                    reason,
                    1,
                ));
            }
        }
        for (owner, Candidates { dead_letters, next, more, .. }) in excess {
            let is_removed =
                dead_letters.is_empty() || self.remove(deps, dead_letters, Some(owner)).await;
            if let Some(next) = next.filter(|_| is_removed && more) {
                self.excess_from.insert(owner, next);
            }
        }
        Ok(!self.excess_from.is_empty())
    }

    /// Returns whether the removal was committed. `owner` is the key in `removals`.
    async fn remove(
        &mut self,
        deps: &DispatchDeps,
        dead_letters: Vec<DeadLetterId>,
        owner: Option<Owner>,
    ) -> bool {
        // The shard skips those that it has imported but does not own yet.
        let Ok(owned) = deps.proposer.slots().owned(self.group) else { return false };
        let count = dead_letters.iter().filter(|id| owned.contains(id.task.slot())).count() as u64;
        let result = deps
            .proposer
            .submit_and_wait(self.group, Proposal::Plain(Request::Expire(dead_letters)))
            .await;
        match &result {
            Ok(_) => self.removals.entry(owner).or_default().count += count,
            Err(error) => {
                tracing::debug!(shard = %self.group, %error, "failed to remove dead letters, retrying");
            }
        }
        result.is_ok()
    }

    /// Reports removals to the server log and the audit log. For each entry of `removals`,
    /// `should_report` receives the time of the last report and decides whether to report again
    /// now.
    fn report_removals(&mut self, should_report: impl Fn(Option<Instant>) -> bool) {
        for (owner, removals) in &mut self.removals {
            if removals.count == 0 || !should_report(removals.last_report) {
                continue;
            }
            let group = self.group;
            let count = removals.count;
            let reason = match owner {
                Some(_) => "the namespace exceeded its limit, so this client's oldest were removed",
                None => "older than the retention period",
            };
            let entry = audit_entry(
                self.clock.now_ms(),
                "dead_letters.removed",
                *owner,
                reason.into(),
                count,
            );
            let namespace_number = owner.map(|owner| owner.namespace.0);
            tracing::warn!(shard = %group, namespace_number, client = entry.subject, count, reason, "removed dead letters");
            // Ignore a send error, because the channel has no receiver in a simulation.
            let _ = self.audit.send(entry);
            *removals = Removals { count: 0, last_report: Some(Instant::now()) };
        }
    }
}

/// Reports any remaining removals when the term ends.
impl Drop for DeadLetterExpiry {
    fn drop(&mut self) {
        self.report_removals(|_| true);
    }
}

/// Up to one request's worth of dead letters to remove.
#[derive(Debug, Default, PartialEq)]
struct Candidates {
    /// Oldest first.
    dead_letters: Vec<DeadLetterId>,
    /// The scan passed a dead letter that has a pending copy.
    has_skipped: bool,
    /// The key after the last one scanned, or `None` if none was.
    next: Option<Key>,
    /// There may be further candidates from `next` on.
    more: bool,
}

/// When the oldest dead letter of the `owned` slots died. During a slot migration, the shard also
/// stores others. If too many of them come first, the result is a lower bound.
fn oldest_ms(
    group: GroupId,
    store: &Store,
    from: &Key,
    owned: &SlotSet,
) -> Result<Option<InstantMs>, StoreError> {
    let mut oldest_ms = None;
    let mut rows = 0;
    let mut bytes = 0;
    table::DeadLetter::range(group).start_at(from.clone()).visit_encoded(store, |key, value| {
        rows += 1;
        bytes += value.len();
        if owned.contains(key.id.task.slot()) || rows == REMOVE_BATCH_MAX || bytes >= READ_BYTES_MAX
        {
            oldest_ms = Some(key.id.died_ms);
        }
        Ok(oldest_ms.is_none())
    })?;
    Ok(oldest_ms)
}

/// Finds dead letters created before `before_ms`, starting at `from`.
fn find_old(
    group: GroupId,
    store: &Store,
    from: &Key,
    before_ms: InstantMs,
) -> Result<Candidates, StoreError> {
    let mut found = Candidates::default();
    let mut rows = 0;
    let mut bytes = 0;
    let mut jobs = 0;
    let range = table::DeadLetter::range(group).below(before_ms).start_at(from.clone());
    range.visit_encoded(store, |key, value| {
        let row: DeadLetterRow = codec::decode(value)?;
        match row.has_pending_copy() {
            true => found.has_skipped = true,
            false => found.dead_letters.push(key.id),
        }
        rows += 1;
        bytes += value.len();
        jobs += usize::from(row.is_job);
        found.next = Some(Key::dead_letter(group, key.id).join(&[0]));
        found.more =
            rows == REMOVE_BATCH_MAX || bytes >= READ_BYTES_MAX || jobs == REMOVED_JOBS_MAX;
        Ok(!found.more)
    })?;
    Ok(found)
}

#[derive(Debug, Default, PartialEq)]
struct UsageScan {
    /// Highest usage of the limit by any namespace, in percent.
    max_percent: u64,
    /// Namespaces at or above [`NEARLY_FULL_PERCENT`], with their percentages.
    nearly_full: Vec<(Owner, u64)>,
    /// For each client over its part of the limit, the oldest dead letters.
    excess: Vec<(Owner, Candidates)>,
}

fn find_excess(
    group: GroupId,
    store: &Store,
    limits: DeadLetterLimits,
    excess_from: &BTreeMap<Owner, Key>,
) -> Result<UsageScan, StoreError> {
    let mut scan = UsageScan::default();
    let mut namespaces = BTreeMap::<NamespaceId, Vec<(Owner, UsageRow)>>::new();
    table::Usage::range(group).visit(store, |table::Usage { owner }, usage| {
        let usage = usage.without_pending_copies();
        if owner.is_whole_namespace() {
            let percent = limits.usage_percent(&usage);
            scan.max_percent = scan.max_percent.max(percent);
            if percent >= NEARLY_FULL_PERCENT {
                scan.nearly_full.push((owner, percent));
            }
        } else if usage.dead_letters > 0 {
            namespaces.entry(owner.namespace).or_default().push((owner, usage));
        }
        true
    })?;
    for clients in namespaces.into_values() {
        let limits = limits.per_client(&clients);
        for (owner, usage) in clients.into_iter().filter(|(_, usage)| !limits.allows(usage)) {
            let oldest =
                oldest_excess(group, store, owner, usage, limits, excess_from.get(&owner))?;
            scan.excess.push((owner, oldest));
        }
    }
    Ok(scan)
}

/// The oldest dead letters that must be removed to bring a client within `limits`. `from` continues
/// an earlier scan of the client's index.
fn oldest_excess(
    group: GroupId,
    store: &Store,
    owner: Owner,
    mut usage: UsageRow,
    limits: DeadLetterLimits,
    from: Option<&Key>,
) -> Result<Candidates, StoreError> {
    let range = table::ClientDeadLetter::range(group).owner(owner);
    let entries =
        range.start_at(from.cloned().unwrap_or_default()).scan(store, REMOVE_BATCH_MAX)?;
    let mut found = Candidates { more: entries.len() == REMOVE_BATCH_MAX, ..Candidates::default() };
    let mut jobs = 0;
    for (table::ClientDeadLetter { id: dead_letter, .. }, ()) in entries {
        if limits.allows(&usage) || jobs == REMOVED_JOBS_MAX {
            found.more = !limits.allows(&usage);
            break;
        }
        // The dead letter may have been replayed or purged since the index was scanned.
        let row = Key::dead_letter(group, dead_letter).read(store)?;
        match row {
            Some(row) if row.has_pending_copy() => found.has_skipped = true,
            Some(row) => {
                usage = usage.without_dead_letter(row.counted_bytes);
                jobs += usize::from(row.is_job);
                found.dead_letters.push(dead_letter);
            }
            None => {}
        }
        found.next = Some(Key::client_dead_letter(group, owner, dead_letter).join(&[0]));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use boomerang_core::{Callback, Failure, FailureClass, ItemId, Policy, Retry, Slot};
    use boomerang_schema::format::Format;
    use boomerang_schema::overlay::Write;
    use boomerang_schema::rows::{CopyState, Payload};
    use boomerang_store::memory::MemoryDisk;

    use super::*;

    fn usage_row(dead_letters: u64, dead_letter_bytes: u64) -> UsageRow {
        UsageRow { dead_letters, dead_letter_bytes, ..UsageRow::default() }
    }

    fn dead_letter(died_ms: InstantMs) -> DeadLetterId {
        DeadLetterId::first(ItemId::new(1, Slot(0), died_ms), died_ms)
    }

    fn put_dead_letter(store: &Store, died_ms: InstantMs, bytes: usize, copy: CopyState) {
        let group = GroupId(1);
        let owner = Owner::default();
        let id = dead_letter(died_ms);
        let callback = Callback::client_default();
        let row = DeadLetterRow {
            owner,
            client: "orders".parse().unwrap(),
            policy: Policy { callback, retry: Retry::default(), dead_letter: None },
            payload: Payload::Inline(vec![0_u8; bytes].into()),
            tags: None,
            occurrence: 0,
            due_ms: 0,
            attempts: 1,
            failure: Failure::new(FailureClass::Timeout, "t"),
            copy,
            counted_bytes: 0,
            headers: None,
            ended_task: None,
            is_job: false,
            expires_after_ms: 0,
        };
        let writes = [
            Key::dead_letter(group, id).put(Format::NEWEST, &row),
            Key::client_dead_letter(group, owner, id).put(Format::NEWEST, &()),
        ];
        store.write_state(writes).unwrap();
    }

    #[test]
    fn scans_continue_past_pending_copies() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let last = REMOVE_BATCH_MAX as u64;
        for died_ms in 0..last {
            put_dead_letter(&store, died_ms, 0, CopyState::InProgress(dead_letter(died_ms).task));
        }
        put_dead_letter(&store, last, 0, CopyState::Delivered);
        let start = table::DeadLetter::range(group).from;
        let limits = DeadLetterLimits { dead_letters: 0, bytes: 0 };
        for is_by_age in [true, false] {
            let find = |from: Option<&Key>| match is_by_age {
                true => find_old(group, &store, from.unwrap_or(&start), last + 1),
                false => {
                    oldest_excess(group, &store, Owner::default(), usage_row(1, 0), limits, from)
                }
            };
            let first = find(None).unwrap();
            assert!(first.dead_letters.is_empty() && first.has_skipped && first.more, "{first:?}");
            let second = find(first.next.as_ref()).unwrap();
            assert_eq!((second.dead_letters, second.more), (vec![dead_letter(last)], false));
        }
    }

    #[test]
    fn age_ignores_a_limited_number_of_dead_letters_in_other_slots() {
        let store = MemoryDisk::default().open();
        let oldest = |owned: &SlotSet| oldest_ms(GroupId(1), &store, &Key::first(), owned).unwrap();
        put_dead_letter(&store, 5, 0, CopyState::None);
        assert_eq!(oldest(&SlotSet::default()), None);
        put_dead_letter(&store, 6, READ_BYTES_MAX, CopyState::None);
        put_dead_letter(&store, 7, 0, CopyState::None);
        assert_eq!(oldest(&SlotSet::default()), Some(6));
        assert_eq!(oldest(&[Slot(0)].into_iter().collect()), Some(5));
    }

    #[test]
    fn one_request_removes_a_limited_number_of_jobs() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let count = REMOVED_JOBS_MAX as u64 + 1;
        for died_ms in 0..count {
            put_dead_letter(&store, died_ms, 0, CopyState::None);
            let key = Key::dead_letter(group, dead_letter(died_ms));
            let row = DeadLetterRow { is_job: true, ..key.read(&store).unwrap().unwrap() };
            store.write_state([key.put(Format::NEWEST, &row)]).unwrap();
        }
        let limits = DeadLetterLimits { dead_letters: 0, bytes: 0 };
        for found in [
            find_old(group, &store, &table::DeadLetter::range(group).from, count),
            oldest_excess(group, &store, Owner::default(), usage_row(count, 0), limits, None),
        ] {
            let found = found.unwrap();
            assert_eq!((found.dead_letters.len(), found.more), (REMOVED_JOBS_MAX, true));
        }
    }

    #[test]
    fn largest_clients_lose_when_namespace_exceeds_its_limit() {
        let retention = DeadLetterRetention {
            per_namespace_max: 5,
            disk_percent: 10,
            disk_bytes: 10_000,
            ..DeadLetterRetention::default()
        };
        let limits = retention.shard_limits(50, 100);
        assert_eq!(limits, DeadLetterLimits { dead_letters: 5, bytes: 500 });
        let used = |dead_letters, dead_letter_bytes| {
            limits.usage_percent(&usage_row(dead_letters, dead_letter_bytes))
        };
        assert_eq!([used(0, 0), used(4, 100), used(1, 450), used(10, 0)], [0, 80, 90, 200]);
        let allows = |dead_letters, dead_letter_bytes| {
            limits.allows(&usage_row(dead_letters, dead_letter_bytes))
        };
        assert_eq!([allows(5, 500), allows(6, 0), allows(1, 501)], [true, false, false]);

        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let owner_of = |client| Owner { client: ClientNumber(client), ..Owner::default() };
        for (client, dead_letters) in [(0, 9), (1, 1), (2, 2), (3, 6)] {
            let row = codec::encode(Format::NEWEST, &usage_row(dead_letters, 0));
            store
                .write_state([(Key::usage(group, owner_of(client)).into(), Write::Put(row))])
                .unwrap();
        }
        let scan = find_excess(group, &store, limits, &BTreeMap::new()).unwrap();
        assert_eq!(
            (scan.max_percent, scan.nearly_full),
            (180, vec![(owner_of(0), 180)]),
            "the namespace should be reported"
        );
        assert_eq!(
            scan.excess,
            [(owner_of(3), Candidates::default())],
            "only the largest client should be listed, even if its dead letters are already gone"
        );
    }

    #[test]
    fn finds_only_expired_dead_letters_in_bounded_batches() {
        let store = MemoryDisk::default().open();
        let group = GroupId(1);
        let put = |died_ms, bytes| put_dead_letter(&store, died_ms, bytes, CopyState::None);
        (5..9).for_each(|died_ms| put(died_ms, 10));
        let first = table::DeadLetter::range(group).from;
        let find_from = |from: &Key, before_ms| {
            let found = find_old(group, &store, from, before_ms).unwrap();
            (found.dead_letters, found.more)
        };
        let find = |before_ms| find_from(&first, before_ms);
        assert_eq!(find(5), (vec![], false));
        assert_eq!(find(7), (vec![dead_letter(5), dead_letter(6)], false));
        put(6, READ_BYTES_MAX);
        assert_eq!(
            find(9),
            (vec![dead_letter(5), dead_letter(6)], true),
            "the batch should end at the byte limit"
        );
        let from = Key::dead_letter(group, dead_letter(6));
        assert_eq!(find_from(&from, 8), (vec![dead_letter(6)], true));
        assert_eq!(
            find_from(&from, 5),
            (vec![], false),
            "a cutoff before the scan position should find nothing"
        );
    }
}
