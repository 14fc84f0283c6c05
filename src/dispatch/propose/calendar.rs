//! Reads the calendar (time zones and date lists) from this node's replica of the system shard, and
//! uses it to compile timetables. A timetable is a task's rules for its due times.
//!
//! A plan (the computed next due time of a task) records the calendar revision that it used, so
//! that it can be recomputed when the calendar changes. The revision is read before the data, so
//! the data is never older than the recorded revision. The data can be newer, which only causes an
//! unnecessary recomputation.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::locks::Mutex;
use boomerang_core::timetable::{CompiledTimetable, Context, Dates, UTC, Zone};
use boomerang_core::{Invalid, NamespaceId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::schedules::{AnchoredTimetable, CalendarRow, StoredTimetable};
use boomerang_store::Store;

/// Maximum number of entries in the time zone cache, and also in the date list cache. A date list
/// takes up to 16 kB, and a namespace can have 256.
const CACHE_ENTRIES_MAX: usize = 1_024;
/// Once a namespace has this many costly evaluations waiting, its further costly plans are
/// deferred. The limit is needed because a task that waits for its plan counts towards the node's
/// limit on attempts in flight.
pub(super) const BACKLOG_MAX: usize = 1_024;

/// Why this node cannot evaluate a timetable at the moment.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// Cached access to the calendar. There is one instance per node.
pub struct Calendar {
    store: Store,
    zones: RevisionCache<String, Zone>,
    dates: RevisionCache<(NamespaceId, String), Dates>,
    /// Held while the initial zone data is stored, so that it is proposed only once.
    pub seeding: tokio::sync::Mutex<()>,
    /// Held during a costly evaluation, that is, one that may enumerate many past due times.
    pub(super) costly: tokio::sync::Mutex<()>,
    /// One lock per namespace, taken before `costly`. Each namespace therefore has at most one
    /// evaluation waiting for `costly`, and namespaces take turns. Each waiter holds a clone of the
    /// `Arc`, so the reference count gives the namespace's backlog.
    namespace_locks: Mutex<HashMap<NamespaceId, Arc<tokio::sync::Mutex<()>>>>,
}

/// Caches values with the calendar revision at which they were read. Cleared when full.
struct RevisionCache<K, V>(Mutex<HashMap<K, (u64, V)>>);

impl<K: Eq + Hash, V: Clone> RevisionCache<K, V> {
    fn new() -> Self {
        Self(Mutex::new(HashMap::new()))
    }

    fn get(
        &self,
        key: K,
        revision: u64,
        read: impl FnOnce() -> Result<V, PlanError>,
    ) -> Result<V, PlanError> {
        if let Some((_, value)) =
            self.0.lock().get(&key).filter(|(cached_revision, _)| *cached_revision >= revision)
        {
            return Ok(value.clone());
        }
        let value = read()?;
        let mut cache = self.0.lock();
        if cache.len() >= CACHE_ENTRIES_MAX {
            cache.clear();
        }
        cache.insert(key, (revision, value.clone()));
        Ok(value)
    }
}

impl Calendar {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            zones: RevisionCache::new(),
            dates: RevisionCache::new(),
            seeding: Default::default(),
            costly: Default::default(),
            namespace_locks: Mutex::new(HashMap::new()),
        }
    }

    /// Runs `work`, which evaluates a timetable. Costly evaluations run one at a time without
    /// blocking the async runtime, so that malicious timetables use at most one core and stall no
    /// shard.
    pub async fn evaluate<T>(
        &self,
        namespace: NamespaceId,
        is_costly: bool,
        work: impl FnOnce() -> T,
    ) -> T {
        if !is_costly {
            return work();
        }
        let namespace_lock = self.namespace_locks.lock().entry(namespace).or_default().clone();
        let _first_in_namespace = namespace_lock.lock().await;
        let _guard = self.costly.lock().await;
        blocking::in_place(work)
    }

    pub(super) fn is_backlogged(&self, namespace: NamespaceId) -> bool {
        self.namespace_locks
            .lock()
            .get(&namespace)
            .is_some_and(|lock| Arc::strong_count(lock) > BACKLOG_MAX)
    }

    pub fn zone_revision(&self, name: &str) -> Result<Option<u64>, StoreError> {
        Ok(Key::zone(name).read(&self.store)?.map(|zone| zone.revision))
    }

    pub fn version(&self) -> Result<CalendarRow, StoreError> {
        Ok(Key::calendar().read(&self.store)?.unwrap_or_default())
    }

    /// Looks up a time zone. Until the cluster has zone data, falls back to the data bundled with
    /// this release. Only previews use the fallback, because a create request stores the zone data
    /// first.
    pub fn zone(&self, name: &str, version: &CalendarRow) -> Result<Zone, PlanError> {
        if name == UTC {
            return Ok(Zone::utc());
        }
        if version.zones_revision == 0 {
            return Ok(Zone::bundled(name)?);
        }
        self.zones.get(name.to_owned(), version.zones_revision, || {
            let unknown = || {
                Invalid::new(
                    "zone",
                    format!("'{name:.64}' not found; use an IANA name such as Europe/Berlin"),
                )
            };
            let row = Key::zone(name).read(&self.store)?.ok_or_else(unknown)?;
            Ok(Zone::from_tzif(name, &row.tzif)?)
        })
    }

    /// Compiles a timetable. Also returns the calendar revision if the timetable depends on the
    /// calendar. If the timetable excludes a date list that has been deleted, that list counts as
    /// empty.
    pub fn compile(
        &self,
        namespace: NamespaceId,
        stored: &StoredTimetable,
    ) -> Result<(CompiledTimetable, Option<u64>), PlanError> {
        let uses_calendar = stored.uses_calendar();
        let version = if uses_calendar { self.version()? } else { CalendarRow::default() };
        let context_of = |anchored: &AnchoredTimetable| {
            self.zone(anchored.timetable.zone_name(), &version)
                .map(|zone| Context::new(zone, anchored.seed, anchored.anchor_ms))
        };
        let mut context = context_of(&stored.own)?;
        for (name, excluded) in &stored.excluded {
            context
                .schedules
                .push((name.clone(), excluded.timetable.compile(&context_of(excluded)?)?));
        }
        for name in &stored.own.timetable.except_dates {
            let dates = self.dates.get((namespace, name.clone()), version.revision, || {
                let row = Key::dates(namespace, name).read(&self.store)?;
                Ok(row.map(|row| row.dates).unwrap_or_default())
            })?;
            context.dates.push((name.clone(), dates));
        }
        Ok((stored.own.timetable.compile(&context)?, uses_calendar.then_some(version.revision)))
    }
}
