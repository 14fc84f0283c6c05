//! Types that nodes exchange for quota enforcement, and their protobuf conversions.

use std::time::Duration;

use boomerang_core::{ClientNumber, GroupId, NamespaceId, Owner, Quota, QuotaResource};
use boomerang_wire::peer;

/// A number of tasks and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub tasks: u64,
    pub bytes: u64,
}

impl Amount {
    pub fn add(&mut self, other: Self) {
        self.tasks = self.tasks.saturating_add(other.tasks);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }

    pub fn subtract(&mut self, other: Self) {
        self.tasks = self.tasks.saturating_sub(other.tasks);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

/// The capacity that a client requests for its create requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaDemand {
    /// The client that requests the capacity. Never a whole namespace.
    pub owner: Owner,
    pub amount: Amount,
    /// See [`Quotas::reserve_calls`](super::Quotas::reserve_calls).
    pub is_calls: bool,
}

impl QuotaDemand {
    /// Whether the amount is empty. Such a demand is a *probe*: it checks whether one more task
    /// would be admitted. It uses no capacity and does not count against the creation rate.
    pub(super) fn is_probe(self) -> bool {
        self.amount == Amount::default()
    }

    /// The amount to compare with the quota. For a probe, this is one task.
    pub(super) fn needed(self) -> Amount {
        if self.is_probe() { Amount { tasks: 1, bytes: 0 } } else { self.amount }
    }
}

/// The quota limit that prevented a full grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaShortfall {
    pub resource: QuotaResource,
    pub limit: u64,
    /// Whether the namespace's quota was exhausted, rather than the client's.
    pub of_namespace: bool,
    /// Time until more capacity is available. Zero if waiting does not help because usage must drop
    /// first.
    pub retry_after: Duration,
    pub usage: Box<QuotaUsage>,
}

/// The part of a demand that was granted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QuotaGrant {
    pub amount: Amount,
    pub shortfall: Option<QuotaShortfall>,
}

/// The quota usage of one client or namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The bytes include dead letters and idempotency keys, but not history.
    pub amount: Amount,
    pub dead_letters: u64,
    pub dead_letter_bytes: u64,
    pub idempotency_key_bytes: u64,
    pub history_bytes: u64,
    /// See [`UsageRow::postponed_until_ms`](boomerang_schema::rows::UsageRow::postponed_until_ms).
    pub postponed_until_ms: u64,
}

impl QuotaUsage {
    pub fn add(&mut self, other: Self) {
        self.amount.add(other.amount);
        self.dead_letters += other.dead_letters;
        self.dead_letter_bytes += other.dead_letter_bytes;
        self.idempotency_key_bytes += other.idempotency_key_bytes;
        self.history_bytes += other.history_bytes;
        self.postponed_until_ms = self.postponed_until_ms.max(other.postponed_until_ms);
    }

    /// The usage that counts against `quota`. History counts only up to its share of the quota,
    /// because the rest may have been stored before the quota was set.
    pub fn counted_by(self, quota: Quota) -> Self {
        Self { history_bytes: self.history_bytes.min(quota.history_bytes_max()), ..self }
    }

    pub fn total_bytes(&self) -> u64 {
        self.amount.bytes.saturating_add(self.history_bytes)
    }
}

/// One node's usage report. The per-owner lists are in the order of the requested owners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// The sequence number of the last coordinator response that the node received.
    pub acked_sequence: u64,
    /// Capacity reserved for create requests that are not yet stored or rejected.
    pub in_flight: Vec<Amount>,
    pub shards: Vec<ShardUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardUsage {
    pub group: GroupId,
    pub is_leader: bool,
    pub by_owner: Vec<QuotaUsage>,
}

pub(crate) fn owner_to_proto(owner: Owner) -> peer::Owner {
    peer::Owner { client: owner.client.0, namespace: owner.namespace.0 }
}

pub fn owner_from_proto(owner: peer::Owner) -> Owner {
    Owner { client: ClientNumber(owner.client), namespace: NamespaceId(owner.namespace) }
}

impl From<QuotaDemand> for peer::QuotaDemand {
    fn from(demand: QuotaDemand) -> Self {
        Self {
            owner: Some(owner_to_proto(demand.owner)),
            tasks: demand.amount.tasks,
            payload_bytes: demand.amount.bytes,
            is_calls: demand.is_calls,
        }
    }
}

impl From<peer::QuotaDemand> for QuotaDemand {
    fn from(demand: peer::QuotaDemand) -> Self {
        let amount = Amount { tasks: demand.tasks, bytes: demand.payload_bytes };
        Self {
            owner: owner_from_proto(demand.owner.unwrap_or_default()),
            amount,
            is_calls: demand.is_calls,
        }
    }
}

impl From<QuotaGrant> for peer::QuotaGrant {
    fn from(QuotaGrant { amount, shortfall }: QuotaGrant) -> Self {
        let grant = Self { tasks: amount.tasks, payload_bytes: amount.bytes, ..Self::default() };
        let Some(QuotaShortfall { resource, limit, of_namespace, retry_after, usage }) = shortfall
        else {
            return grant;
        };
        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
        Self {
            quota: resource.name().into(),
            quota_max: limit,
            of_namespace,
            retry_after_ms,
            usage: Some((*usage).into()),
            ..grant
        }
    }
}

impl From<peer::QuotaGrant> for QuotaGrant {
    fn from(grant: peer::QuotaGrant) -> Self {
        let shortfall = QuotaResource::from_name(&grant.quota).map(|resource| QuotaShortfall {
            resource,
            limit: grant.quota_max,
            of_namespace: grant.of_namespace,
            retry_after: Duration::from_millis(grant.retry_after_ms),
            usage: Box::new(grant.usage.unwrap_or_default().into()),
        });
        Self { amount: Amount { tasks: grant.tasks, bytes: grant.payload_bytes }, shortfall }
    }
}

impl From<QuotaUsage> for peer::QuotaUsage {
    fn from(usage: QuotaUsage) -> Self {
        Self {
            tasks: usage.amount.tasks,
            payload_bytes: usage.amount.bytes,
            dead_letters: usage.dead_letters,
            dead_letter_bytes: usage.dead_letter_bytes,
            idempotency_key_bytes: usage.idempotency_key_bytes,
            history_bytes: usage.history_bytes,
            postponed_until_ms: usage.postponed_until_ms,
        }
    }
}

impl From<peer::QuotaUsage> for QuotaUsage {
    fn from(usage: peer::QuotaUsage) -> Self {
        Self {
            amount: Amount { tasks: usage.tasks, bytes: usage.payload_bytes },
            dead_letters: usage.dead_letters,
            dead_letter_bytes: usage.dead_letter_bytes,
            idempotency_key_bytes: usage.idempotency_key_bytes,
            history_bytes: usage.history_bytes,
            postponed_until_ms: usage.postponed_until_ms,
        }
    }
}

impl From<NodeUsage> for peer::UsageResponse {
    fn from(NodeUsage { acked_sequence, in_flight, shards }: NodeUsage) -> Self {
        let in_flight = in_flight
            .into_iter()
            .map(|amount| QuotaUsage { amount, ..QuotaUsage::default() }.into());
        let shards =
            shards.into_iter().map(|ShardUsage { group, is_leader, by_owner }| peer::ShardUsage {
                group: group.0.into(),
                is_leader,
                by_owner: by_owner.into_iter().map(peer::QuotaUsage::from).collect(),
            });
        Self { acked_sequence, in_flight: in_flight.collect(), shards: shards.collect() }
    }
}

impl From<peer::UsageResponse> for NodeUsage {
    fn from(response: peer::UsageResponse) -> Self {
        let shards = response.shards.into_iter().filter_map(|shard| {
            let by_owner = shard.by_owner.into_iter().map(QuotaUsage::from).collect();
            Some(ShardUsage {
                group: GroupId(shard.group.try_into().ok()?),
                is_leader: shard.is_leader,
                by_owner,
            })
        });
        let in_flight = response.in_flight.into_iter().map(|usage| QuotaUsage::from(usage).amount);
        Self {
            acked_sequence: response.acked_sequence,
            in_flight: in_flight.collect(),
            shards: shards.collect(),
        }
    }
}
