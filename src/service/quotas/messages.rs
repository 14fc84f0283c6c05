//! What nodes say to each other about quotas: as values, and as messages.

use std::time::Duration;

use boomerang_task::{ClientNumber, GroupId, Limited, NamespaceId, Owner};
use boomerang_wire::peer;

/// Tasks, and the bytes of their payloads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub tasks: u64,
    pub bytes: u64,
}

impl Amount {
    pub fn add(&mut self, more: Self) {
        self.tasks = self.tasks.saturating_add(more.tasks);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }

    pub fn take(&mut self, less: Self) {
        self.tasks = self.tasks.saturating_sub(less.tasks);
        self.bytes = self.bytes.saturating_sub(less.bytes);
    }
}

/// What somebody wants to register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Want {
    /// Always a client.
    pub of: Owner,
    pub amount: Amount,
}

impl Want {
    /// An empty amount is a probe: it asks whether one more task would be admitted, and consumes
    /// neither capacity nor the registration rate.
    pub(super) fn is_probe(self) -> bool {
        self.amount == Amount::default()
    }

    /// The amount to compare with the quota.
    pub(super) fn needed(self) -> Amount {
        if self.is_probe() { Amount { tasks: 1, bytes: 0 } } else { self.amount }
    }
}

/// Of what there is no more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lack {
    pub limited: Limited,
    pub most: u64,
    /// All of its clients together have it.
    pub of_namespace: bool,
    /// When there is more; zero is when something has ended.
    pub retry_after: Duration,
}

/// What there is room for, of what was wanted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Given {
    pub amount: Amount,
    pub lack: Option<Lack>,
}

/// What there is of somebody.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    pub amount: Amount,
    pub dead_letters: u64,
    pub dead_letter_bytes: u64,
}

impl Load {
    pub fn add(&mut self, more: Self) {
        self.amount.add(more.amount);
        self.dead_letters += more.dead_letters;
        self.dead_letter_bytes += more.dead_letter_bytes;
    }
}

/// What one node says of those that it is asked about; each list is in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadHere {
    /// The number of the last answer of the keeper.
    pub heard: u64,
    pub on_their_way: Vec<Amount>,
    pub shards: Vec<LoadOfShard>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadOfShard {
    pub group: GroupId,
    pub leads: bool,
    pub of: Vec<Load>,
}

pub(crate) fn holder_to(of: Owner) -> peer::Holder {
    peer::Holder { client: of.client.0, namespace: of.namespace.0 }
}

pub fn holder_from(of: peer::Holder) -> Owner {
    Owner { client: ClientNumber(of.client), namespace: NamespaceId(of.namespace) }
}

impl From<Want> for peer::Want {
    fn from(want: Want) -> Self {
        Self { of: Some(holder_to(want.of)), tasks: want.amount.tasks, payload_bytes: want.amount.bytes }
    }
}

impl From<peer::Want> for Want {
    fn from(want: peer::Want) -> Self {
        let amount = Amount { tasks: want.tasks, bytes: want.payload_bytes };
        Self { of: holder_from(want.of.unwrap_or_default()), amount }
    }
}

impl From<Given> for peer::Room {
    fn from(Given { amount, lack }: Given) -> Self {
        let room = Self { tasks: amount.tasks, payload_bytes: amount.bytes, ..Self::default() };
        let Some(Lack { limited, most, of_namespace, retry_after }) = lack else { return room };
        let retry_after_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
        Self { quota: limited.name().into(), quota_max: most, of_namespace, retry_after_ms, ..room }
    }
}

impl From<peer::Room> for Given {
    fn from(room: peer::Room) -> Self {
        let lack = Limited::from_name(&room.quota).map(|limited| Lack {
            limited,
            most: room.quota_max,
            of_namespace: room.of_namespace,
            retry_after: Duration::from_millis(room.retry_after_ms),
        });
        Self { amount: Amount { tasks: room.tasks, bytes: room.payload_bytes }, lack }
    }
}

impl From<Load> for peer::Load {
    fn from(load: Load) -> Self {
        let Load { amount: Amount { tasks, bytes }, dead_letters, dead_letter_bytes } = load;
        Self { tasks, payload_bytes: bytes, dead_letters, dead_letter_bytes }
    }
}

impl From<peer::Load> for Load {
    fn from(load: peer::Load) -> Self {
        let peer::Load { tasks, payload_bytes, dead_letters, dead_letter_bytes } = load;
        Self { amount: Amount { tasks, bytes: payload_bytes }, dead_letters, dead_letter_bytes }
    }
}

impl From<LoadHere> for peer::LoadResponse {
    fn from(LoadHere { heard, on_their_way, shards }: LoadHere) -> Self {
        let on_their_way = on_their_way.into_iter().map(|amount| Load { amount, ..Load::default() }.into());
        let shards = shards.into_iter().map(|LoadOfShard { group, leads, of }| peer::ShardLoad {
            group: group.0.into(),
            leads,
            of: of.into_iter().map(peer::Load::from).collect(),
        });
        Self { heard, on_their_way: on_their_way.collect(), shards: shards.collect() }
    }
}

impl From<peer::LoadResponse> for LoadHere {
    fn from(said: peer::LoadResponse) -> Self {
        let shards = said.shards.into_iter().filter_map(|shard| {
            let of = shard.of.into_iter().map(Load::from).collect();
            Some(LoadOfShard { group: GroupId(shard.group.try_into().ok()?), leads: shard.leads, of })
        });
        let on_their_way = said.on_their_way.into_iter().map(|load| Load::from(load).amount);
        Self { heard: said.heard, on_their_way: on_their_way.collect(), shards: shards.collect() }
    }
}
