//! Models the network links between machines. This module has no I/O, clock or threads.
//!
//! Each ordered pair of machines has its own [`Link`], so a cut can affect just one direction. A
//! [`LinkFault`] changes a set of links, and faults can be applied and removed in any order. Faults
//! on the same link combine: the link is cut if any fault cuts it, delays add up, and the largest
//! value of each probability, like the strictest [`Egress`] rule, wins.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{RngExt, rngs::StdRng};

/// A machine number. Node machines count from 1, followed by [`Links::etcd`] and
/// [`Links::clients`].
pub type Host = usize;

/// Impairments in one direction between two machines. The default is a healthy link.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Link {
    /// Drops every packet.
    pub cut: bool,
    /// Fixed delay added to every packet.
    pub delay: Duration,
    /// Maximum random delay added on top of `delay`. Jitter does not reorder packets.
    pub jitter: Duration,
    /// Probability that a packet is dropped.
    pub loss: f64,
    /// Probability that a packet is duplicated.
    pub duplicate: f64,
    /// Probability that a packet is delayed so that later packets can overtake it.
    pub reorder: f64,
    pub egress: Egress,
}

/// What happens to a node's packets to the receivers. Its responses to clients are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Egress {
    #[default]
    Allow,
    /// Discards the packet and returns an ICMP error, so a connection attempt fails at once.
    Reject,
    /// Discards the packet silently, so a connection attempt times out.
    Drop,
}

impl Link {
    pub const CUT: Link = Link {
        cut: true,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        loss: 0.0,
        duplicate: 0.0,
        reorder: 0.0,
        egress: Egress::Allow,
    };

    fn combine(self, other: Link) -> Link {
        Link {
            cut: self.cut || other.cut,
            delay: self.delay + other.delay,
            jitter: self.jitter + other.jitter,
            loss: self.loss.max(other.loss),
            duplicate: self.duplicate.max(other.duplicate),
            reorder: self.reorder.max(other.reorder),
            egress: self.egress.max(other.egress),
        }
    }

    /// Computes the arrival times of a packet sent at `now_us`. It may arrive once, twice or never.
    /// `last_us` is the arrival time of the last in-order packet, and is updated unless this one is
    /// dropped or reordered.
    pub fn packet_arrivals(
        &self,
        now_us: u64,
        last_us: &mut u64,
        rng: &mut StdRng,
    ) -> PacketArrivals {
        if self.cut || chance(self.loss, rng) {
            return PacketArrivals::default();
        }
        let jitter = micros(self.jitter);
        let extra_us = if jitter == 0 { 0 } else { rng.random_range(0..=jitter) };
        let due_us = now_us + micros(self.delay) + extra_us;
        let first = if chance(self.reorder, rng) {
            // Leave `last_us` unchanged, so that later packets can overtake this one.
            due_us + rng.random_range(REORDER_US)
        } else {
            *last_us = due_us.max(*last_us);
            *last_us
        };
        let second = chance(self.duplicate, rng).then(|| first + rng.random_range(DUPLICATE_US));
        PacketArrivals { first: Some(first), second }
    }
}

/// Extra delay of a reordered packet.
const REORDER_US: std::ops::Range<u64> = 500..10_000;
/// Delay between a packet and its duplicate.
const DUPLICATE_US: std::ops::Range<u64> = 0..5_000;

/// Arrival times of a packet and of its duplicate, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PacketArrivals {
    pub first: Option<u64>,
    pub second: Option<u64>,
}

fn chance(probability: f64, rng: &mut StdRng) -> bool {
    probability > 0.0 && rng.random_bool(probability.min(1.0))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The impairments caused by one fault, as `(from, to, impairment)` entries.
pub type LinkFault = Vec<(Host, Host, Link)>;
/// Identifies an applied fault so that it can be removed.
pub type LinkFaultId = u64;

/// All links between the machines.
#[derive(Debug, Clone)]
pub struct Links {
    nodes: usize,
    faults: BTreeMap<LinkFaultId, LinkFault>,
    next_id: LinkFaultId,
    /// The combined effect of all faults on each link, indexed by `from * machines + to`.
    combined: Vec<Link>,
    /// How many packets of each machine an [`Egress`] rule has discarded.
    pub blocked_callbacks: BTreeMap<Host, u64>,
}

impl Links {
    pub fn healthy(nodes: usize) -> Self {
        // The nodes, etcd, the test process, and the unused number 0.
        let machines = nodes + 3;
        Self {
            nodes,
            faults: BTreeMap::new(),
            next_id: 1,
            combined: vec![Link::default(); machines * machines],
            blocked_callbacks: BTreeMap::new(),
        }
    }

    /// The machines that run nodes.
    pub fn nodes(&self) -> std::ops::RangeInclusive<Host> {
        1..=self.nodes
    }

    pub fn etcd(&self) -> Host {
        self.nodes + 1
    }

    /// The test process, which hosts the clients and receivers.
    pub fn clients(&self) -> Host {
        self.nodes + 2
    }

    pub fn apply(&mut self, fault: LinkFault) -> LinkFaultId {
        let id = self.next_id;
        self.next_id += 1;
        self.faults.insert(id, fault);
        self.recompute();
        id
    }

    pub fn remove(&mut self, id: LinkFaultId) {
        self.faults.remove(&id);
        self.recompute();
    }

    pub fn remove_all(&mut self) {
        self.faults.clear();
        self.recompute();
    }

    pub fn between(&self, from: Host, to: Host) -> Link {
        self.combined[self.index(from, to)]
    }

    /// The exclusive upper bound of [`Links::index`].
    pub fn pair_count(&self) -> usize {
        self.combined.len()
    }

    pub fn index(&self, from: Host, to: Host) -> usize {
        from * (self.nodes + 3) + to
    }

    fn recompute(&mut self) {
        self.combined.fill(Link::default());
        for (from, to, link) in self.faults.values().flatten().copied() {
            let index = self.index(from, to);
            self.combined[index] = self.combined[index].combine(link);
        }
    }
}

/// Cuts all links between `left` and `right`, in both directions.
pub fn cut_between(left: &[Host], right: &[Host]) -> LinkFault {
    let pairs = left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [(a, b, Link::CUT), (b, a, Link::CUT)]).collect()
}

/// Cuts links so that each machine can reach only its two neighbors in a ring.
pub fn ring(machines: &[Host]) -> LinkFault {
    let count = machines.len();
    let mut fault = LinkFault::new();
    for (from_index, from) in machines.iter().enumerate() {
        for (to_index, to) in machines.iter().enumerate() {
            let distance = from_index.abs_diff(to_index).min(count - from_index.abs_diff(to_index));
            if distance > 1 {
                fault.push((*from, *to, Link::CUT));
            }
        }
    }
    fault
}

/// Applies `link` to every ordered pair of `machines`.
pub fn among(machines: &[Host], link: Link) -> LinkFault {
    let pairs = machines.iter().flat_map(|from| machines.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).map(|(from, to)| (from, to, link)).collect()
}

/// Applies `link` between `machine` and each of `others`, in both directions.
pub fn around(machine: Host, others: &[Host], link: Link) -> LinkFault {
    others
        .iter()
        .filter(|other| **other != machine)
        .flat_map(|to| [(machine, *to, link), (*to, machine, link)])
        .collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn arrivals(link: Link, packets: u64, seed: u64) -> Vec<(u64, u64)> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut last_us = 0;
        let mut arrivals: Vec<(u64, u64)> = (0..packets)
            .flat_map(|packet| {
                let packet_times = link.packet_arrivals(packet * 100, &mut last_us, &mut rng);
                [packet_times.first, packet_times.second]
                    .into_iter()
                    .flatten()
                    .map(move |at_us| (at_us, packet))
            })
            .collect();
        // Like the switch, order by arrival time and break ties by send order.
        arrivals.sort_by_key(|(at_us, _)| *at_us);
        arrivals
    }

    fn in_order(arrivals: &[(u64, u64)]) -> bool {
        arrivals.is_sorted_by_key(|(_, packet)| *packet)
    }

    #[test]
    fn healthy_link_delivers_immediately_and_cut_link_drops() {
        let received = arrivals(Link::default(), 1_000, 1);
        assert_eq!(received, (0..1_000).map(|packet| (packet * 100, packet)).collect::<Vec<_>>());
        assert!(arrivals(Link::CUT, 1_000, 1).is_empty());
    }

    #[test]
    fn slow_link_delays_without_reordering() {
        let delay = Duration::from_millis(20);
        let jitter = Duration::from_millis(10);
        let received = arrivals(Link { delay, jitter, ..Link::default() }, 5_000, 2);
        assert_eq!(received.len(), 5_000);
        assert!(in_order(&received));
        assert!(
            received
                .iter()
                .all(|(at_us, packet)| (20_000..=30_000).contains(&(at_us - packet * 100)))
        );
        let max_delay_us = received.iter().map(|(at_us, packet)| at_us - packet * 100).max();
        assert!(max_delay_us > Some(28_000), "jitter must add delay: {max_delay_us:?}");
    }

    #[test]
    fn lossy_link_matches_configured_probabilities() {
        let link = Link { loss: 0.2, duplicate: 0.1, reorder: 0.05, ..Link::default() };
        let received = arrivals(link, 20_000, 3);
        assert!(!in_order(&received));
        let mut copies = vec![0; 20_000];
        received.iter().for_each(|(_, packet)| copies[usize::try_from(*packet).unwrap()] += 1);
        let fraction =
            |count| copies.iter().filter(|copies| **copies == count).count() as f64 / 20_000.0;
        assert!((fraction(0) - 0.2).abs() < 0.02, "lost: {}", fraction(0));
        assert!((fraction(2) - 0.08).abs() < 0.02, "duplicated: {}", fraction(2));
        assert_eq!(
            received,
            arrivals(link, 20_000, 3),
            "the same seed should give the same result"
        );
        assert_ne!(received, arrivals(link, 20_000, 4), "another seed should give another result");
    }

    #[test]
    fn faults_combine_and_are_removed_in_any_order() {
        let mut links = Links::healthy(3);
        let slow = Link { delay: Duration::from_millis(5), loss: 0.1, ..Link::default() };
        let first = links.apply(vec![(1, 2, slow)]);
        let second = links.apply(cut_between(&[1], &[2, 3]));
        let third = links.apply(vec![(1, 2, Link { loss: 0.3, ..slow })]);
        assert!(links.between(1, 2).cut && links.between(2, 1).cut && links.between(3, 1).cut);
        assert!(!links.between(2, 3).cut);
        links.remove(second);
        assert_eq!(
            links.between(1, 2),
            Link { delay: Duration::from_millis(10), loss: 0.3, ..Link::default() }
        );
        links.remove(third);
        assert_eq!(links.between(1, 2), slow);
        links.remove(first);
        assert_eq!(links.between(1, 2), Link::default());
    }

    #[test]
    fn ring_connects_only_neighbors() {
        let mut links = Links::healthy(5);
        links.apply(ring(&[1, 2, 3, 4, 5]));
        for from in 1..=5 {
            let reachable: Vec<Host> =
                (1..=5).filter(|to| *to != from && !links.between(from, *to).cut).collect();
            assert_eq!(reachable.len(), 2, "{from} can reach {reachable:?}");
        }
        assert!(!links.between(1, 5).cut && !links.between(1, links.clients()).cut);
    }
}
