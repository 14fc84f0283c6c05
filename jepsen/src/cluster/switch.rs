//! A user-space switch that connects the test machines.
//!
//! ```text
//!   sender's namespace        test process             recipient's namespace
//!   TCP -> TUN device ---->   forward, delay    ---->  TUN device -> TCP
//!                             or drop
//! ```
//!
//! Each machine has one TUN device. The switch thread reads packets from all devices and writes
//! each to the device with the destination address, subject to the [`Link`](super::links::Link)
//! between the two machines. It inspects only the IP version and the destination address, unless
//! the link has an [`Egress`] rule.
//!
//! This replaces `tc netem` and packet filters. It needs no kernel module other than TUN, supports
//! one-way cuts, and uses seeded randomness. Its devices disappear when the test process exits,
//! even if that process is killed. One thread is enough because packets are large ([`MTU`]) and a
//! packet on a healthy link costs one read and one write.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{self, PipeReader, PipeWriter};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use boomerang_core::locks::Mutex;
use rand::{SeedableRng, rngs::StdRng};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tappers::Tun;

use super::links::{Egress, Host, LinkFault, LinkFaultId, Links};
use super::packet::{is_callback, rejection};

/// Maximum packet size in bytes. Larger than on a physical network, because the switch's cost is
/// per packet.
pub const MTU: usize = 16_000;
/// Memory limit for delayed packets. Further packets are dropped, as in a real switch.
const DELAYED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of packets read from one machine before moving on to the next.
const READ_BATCH_MAX: usize = 64;
/// Nice value of the switch thread. Without a raised priority, the nodes would starve the thread on
/// a computer with few cores.
const PRIORITY: i32 = -15;

/// Handle to the switch thread. Dropping it stops the thread.
pub struct VirtualSwitch {
    links: Arc<Mutex<Links>>,
    /// Closing this pipe stops the thread.
    stop: Option<PipeWriter>,
    thread: Option<JoinHandle<()>>,
}

/// One machine's connection to the switch.
pub struct Port {
    pub host: Host,
    pub address: Ipv4Addr,
    pub tun: Tun,
}

impl VirtualSwitch {
    /// Starts a switch that connects `ports`. Their addresses must differ in the last octet.
    pub fn connect(mut ports: Vec<Port>, links: Links, seed: u64) -> io::Result<Self> {
        let links = Arc::new(Mutex::new(links));
        for port in &mut ports {
            port.tun.set_nonblocking(true)?;
        }
        let (stopped, stop) = io::pipe()?;
        let mut forwarder = Forwarder::new(ports, links.clone(), seed);
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || {
            // On Linux this affects only the current thread. Without permission, the switch is just
            // slower.
            let _ = rustix::process::nice(PRIORITY);
            if let Err(error) = forwarder.run(&stopped) {
                tracing::error!(%error, "virtual switch failed");
            }
        })?;
        Ok(Self { links, stop: Some(stop), thread: Some(thread) })
    }

    pub fn apply(&self, fault: LinkFault) -> LinkFaultId {
        self.links.lock().apply(fault)
    }

    pub fn remove(&self, id: LinkFaultId) {
        self.links.lock().remove(id);
    }

    pub fn remove_all(&self) {
        self.links.lock().remove_all();
    }

    /// How many packets from `host` an [`Egress`] rule has discarded so far.
    pub fn blocked_callbacks(&self, host: Host) -> u64 {
        self.links.lock().blocked_callbacks.get(&host).copied().unwrap_or(0)
    }

    pub fn etcd(&self) -> Host {
        self.links.lock().etcd()
    }

    /// The host number of the test process.
    pub fn clients(&self) -> Host {
        self.links.lock().clients()
    }
}

impl Drop for VirtualSwitch {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Forwarder {
    ports: Vec<Port>,
    /// Port indexes by the last octet of the address.
    by_address: [Option<usize>; 256],
    links: Arc<Mutex<Links>>,
    started: Instant,
    rng: StdRng,
    /// Arrival time of the last in-order packet on each link, indexed by [`Links::index`].
    last_us: Vec<u64>,
    delayed: DelayQueue,
    /// For each port, whether its device was deleted with its namespace. Such a port would always
    /// poll as ready, so it is skipped.
    closed: Vec<bool>,
}

#[derive(Default)]
struct DelayQueue {
    packets: BinaryHeap<Reverse<DelayedPacket>>,
    bytes: usize,
    last_sequence: u64,
}

/// A delayed packet. Ordered by delivery time, then by the order in which packets were queued.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DelayedPacket {
    at_us: u64,
    sequence: u64,
    to: usize,
    packet: Box<[u8]>,
}

impl Forwarder {
    fn new(ports: Vec<Port>, links: Arc<Mutex<Links>>, seed: u64) -> Self {
        let mut by_address = [None; 256];
        for (index, port) in ports.iter().enumerate() {
            by_address[usize::from(port.address.octets()[3])] = Some(index);
        }
        let last_us = vec![0; links.lock().pair_count()];
        let started = Instant::now();
        let rng = StdRng::seed_from_u64(seed);
        let closed = vec![false; ports.len()];
        Self {
            ports,
            by_address,
            links,
            started,
            rng,
            last_us,
            delayed: DelayQueue::default(),
            closed,
        }
    }

    /// Forwards packets until the write end of `stopped` is closed.
    fn run(&mut self, stopped: &PipeReader) -> io::Result<()> {
        let mut packet = vec![0; MTU + 1];
        loop {
            let next_us = self.deliver_due();
            let ready_ports = self.wait(stopped, next_us)?;
            let Some(ready_ports) = ready_ports else { return Ok(()) };
            for port in ready_ports {
                self.read(port, &mut packet);
            }
        }
    }

    /// Waits for readable ports. Returns an empty list if `next_us` is reached first, and `None` if
    /// the switch must stop.
    fn wait(&self, stopped: &PipeReader, next_us: Option<u64>) -> io::Result<Option<Vec<usize>>> {
        let open_ports: Vec<usize> =
            (0..self.ports.len()).filter(|port| !self.closed[*port]).collect();
        let source = |port: &usize| PollFd::new(&self.ports[*port].tun, PollFlags::IN);
        let mut sources: Vec<PollFd<'_>> = open_ports.iter().map(source).collect();
        sources.push(PollFd::new(stopped, PollFlags::IN));
        let timeout = next_us.map(|next_us| {
            let remaining_us =
                i64::try_from(next_us.saturating_sub(self.now_us())).unwrap_or(i64::MAX);
            Timespec { tv_sec: remaining_us / 1_000_000, tv_nsec: remaining_us % 1_000_000 * 1_000 }
        });
        match poll(&mut sources, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_ready = |source: &PollFd<'_>| !source.revents().is_empty();
        if sources.last().is_some_and(is_ready) {
            return Ok(None);
        }
        Ok(Some(
            open_ports
                .into_iter()
                .zip(&sources)
                .filter(|(_, source)| is_ready(source))
                .map(|(port, _)| port)
                .collect(),
        ))
    }

    /// Reads and forwards a batch of packets from one port.
    fn read(&mut self, port: usize, packet: &mut [u8]) {
        for _ in 0..READ_BATCH_MAX {
            match self.ports[port].tun.recv(packet) {
                Ok(length) => self.forward(port, &packet[..length]),
                Err(error) => {
                    // `WouldBlock` only means that no more packets are queued.
                    self.closed[port] = error.kind() != io::ErrorKind::WouldBlock;
                    return;
                }
            }
        }
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        let Port { host, address, .. } = self.ports[from];
        let to = destination(packet, address)
            .and_then(|address| self.by_address[usize::from(address.octets()[3])]);
        let Some(to) = to.filter(|to| *to != from) else { return };
        let links = self.links.lock();
        let to_host = self.ports[to].host;
        let link = links.between(host, to_host);
        let index = links.index(host, to_host);
        drop(links);
        if link.egress != Egress::Allow && is_callback(packet) {
            *self.links.lock().blocked_callbacks.entry(host).or_insert(0) += 1;
            if link.egress == Egress::Reject {
                self.write(from, &rejection(packet));
            }
            return;
        }
        let now_us = self.now_us();
        let arrivals = link.packet_arrivals(now_us, &mut self.last_us[index], &mut self.rng);
        for at_us in [arrivals.first, arrivals.second].into_iter().flatten() {
            if at_us <= now_us { self.write(to, packet) } else { self.delay(at_us, to, packet) }
        }
    }

    fn write(&self, to: usize, packet: &[u8]) {
        // If the device rejects the packet, it is lost, as on a real network.
        let _ = self.ports[to].tun.send(packet);
    }

    fn delay(&mut self, at_us: u64, to: usize, packet: &[u8]) {
        if self.delayed.bytes + packet.len() > DELAYED_BYTES_MAX {
            return;
        }
        self.delayed.last_sequence += 1;
        self.delayed.bytes += packet.len();
        let delayed = DelayedPacket {
            at_us,
            sequence: self.delayed.last_sequence,
            to,
            packet: packet.into(),
        };
        self.delayed.packets.push(Reverse(delayed));
    }

    /// Delivers the delayed packets that are due. Returns the delivery time of the next one.
    fn deliver_due(&mut self) -> Option<u64> {
        loop {
            let at_us = self.delayed.packets.peek()?.0.at_us;
            if at_us > self.now_us() {
                return Some(at_us);
            }
            let Reverse(DelayedPacket { to, packet, .. }) = self.delayed.packets.pop()?;
            self.delayed.bytes -= packet.len();
            self.write(to, &packet);
        }
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// Returns the destination of an IPv4 packet if it is in the sender's /24 subnet.
fn destination(packet: &[u8], sender: Ipv4Addr) -> Option<Ipv4Addr> {
    let [first_byte, ..] = packet else { return None };
    let ip_version = first_byte >> 4;
    if ip_version != 4 {
        return None;
    }
    let address: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (address[..3] == sender.octets()[..3]).then(|| Ipv4Addr::from(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_to_the_same_network_are_forwarded() {
        let sender = Ipv4Addr::new(10, 77, 3, 1);
        let mut packet = [0; 20];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&[10, 77, 3, 9]);
        assert_eq!(destination(&packet, sender), Some(Ipv4Addr::new(10, 77, 3, 9)));
        packet[18] = 4;
        assert_eq!(destination(&packet, sender), None);
        packet[0] = 0x60;
        assert_eq!(destination(&packet, sender), None);
        assert_eq!(destination(&[], sender), None);
        assert_eq!(destination(&[0x45, 0, 0], sender), None);
    }
}
