//! Attributes requests and deliveries to namespaces. Each node samples its own counts, for its
//! metrics and for its status, from which any node adds up the load of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::events::activity::Load;
use boomerang_base::metrics::OTHER;
use boomerang_core::NamespaceId;
use boomerang_wire::peer::NamespaceRates;
use tokio::time::{Instant, sleep};

use super::label;
use crate::node::Node;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(2_500);
/// A sample's weight in the moving average, which therefore covers about ten seconds.
const SAMPLE_WEIGHT: f64 = 0.25;
/// How many namespaces a node's status has rates for. It is sent to every peer several times a
/// second.
const REPORTED_MAX: usize = 50;
/// The status omits a namespace whose requests and deliveries per second are below this rate.
const REPORTED_RATE_MIN: f64 = 0.01;
/// A namespace takes another's series only if it is this many times as busy, so that namespaces
/// with a similar load do not swap them all the time.
const TAKEOVER_FACTOR: f64 = 2.0;

#[derive(Default)]
struct Account {
    /// Per second, in the order of [`Load::to_array`].
    rates: [f64; 4],
    /// The counts since the namespace got series of its own. `None` while it has none.
    named: Option<[u64; 4]>,
}

impl Account {
    fn weight(&self) -> f64 {
        let [requests, _, deliveries, _] = self.rates;
        requests + deliveries
    }

    /// Is higher for a namespace that should rather have series of its own.
    fn rank(&self) -> f64 {
        self.weight() * if self.named.is_some() { TAKEOVER_FACTOR } else { 1.0 }
    }
}

/// Every count goes to exactly one series, and no series decreases while it exists. The rates of all
/// series therefore add up to the node's, although the set of named namespaces changes.
#[derive(Default)]
struct Accounts {
    by_namespace: BTreeMap<NamespaceId, Account>,
    /// The counts of namespaces while they had no series of their own.
    other: [u64; 4],
}

impl Accounts {
    /// Adds the counts of the last `seconds`, and gives series to the `names_max` busiest namespaces.
    fn add(&mut self, sample: &BTreeMap<NamespaceId, Load>, seconds: f64, names_max: usize) {
        let counts_of = |id: &NamespaceId| sample.get(id).copied().unwrap_or_default().to_array();
        for id in sample.keys() {
            self.by_namespace.entry(*id).or_default();
        }
        for (id, account) in &mut self.by_namespace {
            for (rate, count) in account.rates.iter_mut().zip(counts_of(id)) {
                *rate += SAMPLE_WEIGHT * (count as f64 / seconds - *rate);
            }
        }
        let mut ranked = Vec::from_iter(&mut self.by_namespace);
        ranked.sort_by(|(_, first), (_, second)| second.rank().total_cmp(&first.rank()));
        for (position, (id, account)) in ranked.into_iter().enumerate() {
            account.named = (position < names_max).then(|| account.named.unwrap_or_default());
            let totals = account.named.as_mut().unwrap_or(&mut self.other);
            totals.iter_mut().zip(counts_of(id)).for_each(|(total, count)| *total += count);
        }
    }

    fn publish(&self, node: &Node) {
        let named = self.by_namespace.iter().filter_map(|(id, account)| {
            let counts = account.named?;
            Some((node.directory.namespace_label(*id), counts))
        });
        let series = Vec::from_iter(named.chain([(OTHER.to_owned(), self.other)]));
        let metrics = &node.metrics;
        let counters = [
            &metrics.namespace_requests,
            &metrics.namespace_rejections,
            &metrics.namespace_deliveries,
            &metrics.namespace_failures,
        ];
        for (index, counter) in counters.into_iter().enumerate() {
            counter
                .replace(series.iter().map(|(name, all)| (label("namespace", name), all[index])));
        }

        let mut busy = Vec::from_iter(&self.by_namespace);
        busy.retain(|(_, account)| account.weight() >= REPORTED_RATE_MIN);
        busy.sort_by(|(_, first), (_, second)| second.weight().total_cmp(&first.weight()));
        let reported = busy.into_iter().take(REPORTED_MAX).map(|(id, account)| {
            let [requests, rejections, deliveries, failures] = account.rates;
            NamespaceRates { namespace: id.0, requests, rejections, deliveries, failures }
        });
        node.cluster.set_namespace_rates(reported.collect());
    }
}

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>, names_max: usize) {
    let mut accounts = Accounts::default();
    loop {
        accounts.publish(&node);
        let started = Instant::now();
        sleep(SAMPLE_INTERVAL).await;
        accounts.add(&node.metrics.events.take_load(), started.elapsed().as_secs_f64(), names_max);
    }
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::seed::rounds;
    use rand::RngExt;

    use super::*;

    fn requests(accounts: &Accounts) -> BTreeMap<Option<NamespaceId>, u64> {
        let named = accounts.by_namespace.iter();
        let named = named.filter_map(|(id, account)| Some((Some(*id), account.named?[0])));
        named.chain([(None, accounts.other[0])]).collect()
    }

    #[test]
    fn series_are_bounded_miss_no_count_and_name_a_late_flood() {
        const NAMES_MAX: usize = 3;
        for seed in rounds(20) {
            let mut rng = seed.rng();
            let mut accounts = Accounts::default();
            for round in 0..50 {
                let flooder = NamespaceId(100 + round);
                let mut sample = BTreeMap::new();
                for _ in 0..rng.random_range(0..8) {
                    let load = Load { requests: rng.random_range(0..100), ..Load::default() };
                    sample.insert(NamespaceId(rng.random_range(0..10)), load);
                }
                if round % 10 == 9 {
                    sample.insert(flooder, Load { requests: 100_000, ..Load::default() });
                }
                let before = requests(&accounts);
                accounts.add(&sample, 1.0, NAMES_MAX);
                let after = requests(&accounts);
                assert!(after.len() <= NAMES_MAX + 1);
                let increases =
                    after.iter().map(|(id, count)| count - before.get(id).unwrap_or(&0));
                assert_eq!(
                    increases.sum::<u64>(),
                    sample.values().map(|load| load.requests).sum::<u64>()
                );
                assert_eq!(after.contains_key(&Some(flooder)), sample.contains_key(&flooder));
            }
        }
    }
}
