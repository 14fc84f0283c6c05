//! Samples the budgets, for their metrics and for the `budget_exhausted` alarm. The node's status
//! carries the alarm to its peers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Tenant, TenantUsage};
use boomerang_base::metric_types::Labels;
use boomerang_base::metrics::{OTHER, to_gauge};
use boomerang_wire::peer::BudgetShortage;
use tokio::time::{Instant, sleep};

use super::label;
use crate::admin::alarms::{ADMINISTRATORS, ANONYMOUS};
use crate::node::Node;

/// Longer than the interval at which a caller reports a wait in its own queue.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2_500);
/// Waiting for what others hold raises the alarm after this many consecutive samples, or 5 s.
const CROWDED_OUT_SAMPLES_MIN: u64 = 3;
/// Waiting for a tenant's own share is normal during a burst, so it must last 30 s.
const OWN_SHARE_SAMPLES_MIN: u64 = 13;
/// How long the alarm outlasts its cause, so that a recurring shortage is one alarm.
const ALARM_DURATION: Duration = Duration::from_secs(30);

/// One tenant's use of one resource.
#[derive(Default)]
struct Account {
    usage: TenantUsage,
    percent_held: usize,
    waiting_samples: u64,
    /// The current alarm, and when it ends.
    alarm: Option<(BudgetShortage, Instant)>,
    /// Never reverts, because counts cannot move to another series without distorting its rate.
    has_named_counters: bool,
}

struct Monitor {
    node: Arc<Node>,
    names_max: usize,
    accounts: BTreeMap<(&'static str, Tenant), Account>,
    /// How many accounts have named counters.
    named_counters: usize,
}

/// Runs until the node stops. At most `names_max` pairs of resource and tenant get their own series
/// in each metric.
pub(crate) async fn run(node: Arc<Node>, names_max: usize) {
    let mut monitor = Monitor { node, names_max, accounts: BTreeMap::new(), named_counters: 0 };
    loop {
        monitor.sample();
        monitor.publish();
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn tenant_label(node: &Node, tenant: Tenant) -> String {
    match tenant {
        Tenant::Administrators => ADMINISTRATORS.to_owned(),
        Tenant::Namespace(id) => node.directory.namespace_label(id),
        Tenant::Anonymous => ANONYMOUS.to_owned(),
    }
}

/// `None` stands for all tenants that have no series of their own.
fn labels(node: &Node, resource: &str, tenant: Option<Tenant>) -> Labels {
    let namespace = tenant.map_or_else(|| OTHER.to_owned(), |tenant| tenant_label(node, tenant));
    vec![("resource", resource.to_owned()), ("namespace", namespace)]
}

impl Monitor {
    /// Updates the accounts and the counters.
    fn sample(&mut self) {
        let node = &*self.node;
        for budget in node.budgets.all() {
            let resource = budget.resource().name;
            let count = |tenant: Option<Tenant>, waits: u64, rejections: u64| {
                let labels = labels(node, resource, tenant);
                node.metrics.budget_waits.get_or_create(&labels).inc_by(waits);
                node.metrics.budget_rejections.get_or_create(&labels).inc_by(rejections);
            };
            // Create the combined series even if it stays at zero.
            count(None, 0, 0);
            let capacity = budget.capacity().max(1);
            let usages = budget.usage();
            let holders = usages.iter().filter(|(_, usage)| usage.held > 0);
            let largest = holders.max_by_key(|(_, usage)| usage.held).map(|(tenant, _)| *tenant);
            for (tenant, usage) in usages {
                let account = self.accounts.entry((resource, tenant)).or_default();
                let waits = usage.waits - account.usage.waits;
                let rejections = usage.rejections - account.usage.rejections;
                if waits + rejections > 0 {
                    if !account.has_named_counters && self.named_counters < self.names_max {
                        account.has_named_counters = true;
                        self.named_counters += 1;
                    }
                    count(account.has_named_counters.then_some(tenant), waits, rejections);
                }
                let is_waiting =
                    usage.waiting > 0 || usage.reported_waits > account.usage.reported_waits;
                account.usage = usage;
                account.percent_held = usage.held * 100 / capacity;
                account.waiting_samples = if is_waiting { account.waiting_samples + 1 } else { 0 };
                let has_shortage = if usage.is_crowded_out {
                    rejections > 0 || account.waiting_samples >= CROWDED_OUT_SAMPLES_MIN
                } else {
                    (rejections > 0 && !budget.resource().size.is_backpressure)
                        || account.waiting_samples >= OWN_SHARE_SAMPLES_MIN
                };
                account.update_alarm(has_shortage.then(|| BudgetShortage {
                    resource: resource.to_owned(),
                    namespace: tenant_label(node, tenant),
                    is_rejected: rejections > 0,
                    is_crowded_out: usage.is_crowded_out,
                    largest_holder: largest.map(|tenant| tenant_label(node, tenant)),
                }));
            }
        }
    }

    /// Sets the gauges, and the alarms in the node's status.
    fn publish(&self) {
        let node = &*self.node;
        let alarms = self.accounts.values().filter_map(|account| account.alarm.as_ref());
        node.cluster.set_budget_shortages(alarms.map(|(shortage, _)| shortage.clone()).collect());

        let mut capacities = Vec::new();
        let mut series: BTreeMap<(&str, Option<Tenant>), [usize; 3]> = BTreeMap::new();
        for budget in node.budgets.all() {
            let resource = budget.resource().name;
            capacities.push((label("resource", resource), to_gauge(budget.capacity())));
            series.insert((resource, None), [0; 3]);
        }
        let mut active: Vec<_> = self.accounts.iter().collect();
        active.retain(|(_, account)| account.gauges() != [0; 3]);
        active.sort_by_key(|(_, account)| Reverse((account.alarm.is_some(), account.percent_held)));
        for (rank, (&(resource, tenant), account)) in active.into_iter().enumerate() {
            let tenant = (rank < self.names_max).then_some(tenant);
            let totals = series.entry((resource, tenant)).or_default();
            totals.iter_mut().zip(account.gauges()).for_each(|(total, value)| *total += value);
        }
        let metrics = &node.metrics;
        metrics.budget_capacity.replace(capacities);
        let gauges = [&metrics.budget_held, &metrics.budget_waiters, &metrics.budget_exhausted];
        for (index, gauge) in gauges.into_iter().enumerate() {
            gauge.replace(series.iter().map(|(&(resource, tenant), values)| {
                (labels(node, resource, tenant), to_gauge(values[index]))
            }));
        }
    }
}

impl Account {
    /// The values of `budget_held`, `budget_waiters` and `budget_exhausted`.
    fn gauges(&self) -> [usize; 3] {
        [self.usage.held, self.usage.waiting, self.alarm.is_some().into()]
    }

    fn update_alarm(&mut self, shortage: Option<BudgetShortage>) {
        if let Some(shortage) = shortage {
            if self.alarm.is_none() {
                let BudgetShortage { resource, namespace, largest_holder, .. } = &shortage;
                tracing::warn!(resource, namespace, largest_holder, "budget exhausted");
            }
            self.alarm = Some((shortage, Instant::now() + ALARM_DURATION));
        } else if let Some((ended, _)) = self.alarm.take_if(|(_, end)| *end <= Instant::now()) {
            let BudgetShortage { resource, namespace, .. } = ended;
            tracing::info!(resource, namespace, "budget no longer exhausted");
        }
    }
}
