//! The simulated network between nodes, with TCP semantics.
//!
//! In each direction, a connection delivers all bytes in order, or it breaks. There is no ordering
//! between connections. Bytes written while a link is cut arrive after it is healed, as with TCP
//! retransmission, unless the connection is closed first.
//!
//! ```text
//!   writer --> [queue: bytes and arrival times] --> reader      one pipe per direction
//!                       ^ blocked while the link is cut
//! ```
//!
//! Each pipe has its own random number generator, so that extra traffic on one pipe does not change
//! the latencies of the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_raft::dial::{ByteStream, Dial, PeerConnection};
use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Sleep};

use super::frames::FrameFilter;

pub type NodeId = u64;
/// Identifies one start of a node.
pub type IncarnationId = u64;

/// A directed link: (sender, receiver).
pub type Link = (NodeId, NodeId);

/// One-way latency of a healthy link.
const LATENCY_MS: (u64, u64) = (0, 3);
const SLOW_LATENCY_MS: (u64, u64) = (10, 120);
/// Maximum retransmission delay after a link is healed.
const RETRANSMIT_MS_MAX: u64 = 200;
/// See [`Net::stall_large_writes`]. h2 writes the first 1,024 bytes of a large frame separately, so
/// a limit of 1,400 would let frames of over 2,000 bytes through.
const SMALL_WRITE_BYTES_MAX: usize = 1_000;

#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
}

#[derive(Clone)]
pub struct Net {
    inner: Arc<Mutex<NetInner>>,
    healed: Arc<Notify>,
}

struct NetInner {
    seed: u64,
    distance: Duration,
    connections: u64,
    /// Number of active faults that cut each link.
    cut: BTreeMap<Link, u32>,
    slow: BTreeMap<Link, u32>,
    stalls_large_writes: BTreeSet<Link>,
    listeners: BTreeMap<NodeId, (IncarnationId, mpsc::UnboundedSender<PeerConnection>)>,
    pipes: Vec<Weak<Mutex<Pipe>>>,
    received: BTreeMap<NodeId, Traffic>,
}

/// One direction of a connection.
struct Pipe {
    from: (NodeId, IncarnationId),
    to: (NodeId, IncarnationId),
    queue: VecDeque<(Instant, Bytes)>,
    /// Arrival time of the latest write. Later writes never arrive before it.
    last_arrival: Instant,
    end: Option<PipeEnd>,
    reader: Option<Waker>,
    rng: SmallRng,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PipeEnd {
    /// The reader gets EOF after the queued bytes.
    Closed,
    /// Reads and writes fail immediately.
    Broken,
    /// The peer is gone without notice: reads hang and writes are discarded.
    Silent,
}

fn lock(pipe: &Mutex<Pipe>) -> MutexGuard<'_, Pipe> {
    pipe.lock()
}

impl Pipe {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn finish(&mut self, end: PipeEnd) {
        if self.end != Some(PipeEnd::Broken) {
            self.end = Some(end);
        }
        self.wake();
    }

    fn link(&self) -> Link {
        (self.from.0, self.to.0)
    }
}

/// Decrements a link's fault count. Returns whether that removed its last fault.
fn decrement(counts: &mut BTreeMap<Link, u32>, link: Link) -> bool {
    let Some(count) = counts.get_mut(&link) else { return false };
    *count -= 1;
    if *count == 0 {
        counts.remove(&link);
    }
    !counts.contains_key(&link)
}

impl Net {
    /// `distance` is added to the one-way latency of every link.
    pub fn new(seed: u64, distance: Duration) -> Self {
        let inner = NetInner {
            distance,
            seed,
            connections: 0,
            cut: BTreeMap::new(),
            slow: BTreeMap::new(),
            stalls_large_writes: BTreeSet::new(),
            listeners: BTreeMap::new(),
            pipes: Vec::new(),
            received: BTreeMap::new(),
        };
        Self { inner: Arc::new(Mutex::new(inner)), healed: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, NetInner> {
        self.inner.lock()
    }

    /// Returns the traffic that has been sent to each node so far.
    pub fn received(&self) -> BTreeMap<NodeId, Traffic> {
        self.lock().received.clone()
    }

    fn count_traffic(&self, to: NodeId, messages: u64, bytes: usize) {
        let mut inner = self.lock();
        let traffic = inner.received.entry(to).or_default();
        traffic.messages += messages;
        traffic.bytes += bytes as u64;
    }

    /// Returns the peer address of `node`.
    pub fn address(node: NodeId) -> String {
        format!("node-{node}:1")
    }

    /// Returns the incoming connections for this incarnation of `node`.
    pub fn listen(
        &self,
        node: NodeId,
        incarnation: IncarnationId,
    ) -> mpsc::UnboundedReceiver<PeerConnection> {
        let (sender, connections) = mpsc::unbounded_channel();
        self.lock().listeners.insert(node, (incarnation, sender));
        connections
    }

    pub fn dialer(&self, node: NodeId, incarnation: IncarnationId) -> Arc<dyn Dial> {
        Arc::new(Dialer { net: self.clone(), from: (node, incarnation) })
    }

    /// Blocks traffic in this direction until [`Net::heal`] is called.
    pub fn cut(&self, link: Link) {
        *self.lock().cut.entry(link).or_default() += 1;
    }

    /// Cuts the link, and immediately resets all connections between its two nodes.
    pub fn cut_and_reset(&self, link: Link) {
        self.cut(link);
        let both_directions = [link, (link.1, link.0)];
        self.end_pipes(|pipe| both_directions.contains(&pipe.link()).then_some(PipeEnd::Broken));
    }

    /// Like a wrong MTU: in this direction, a large write does not arrive until [`Net::heal_all`],
    /// and blocks the later writes of its connection. Other connections keep working.
    pub fn stall_large_writes(&self, link: Link) {
        self.lock().stalls_large_writes.insert(link);
    }

    pub fn slow(&self, link: Link) {
        *self.lock().slow.entry(link).or_default() += 1;
    }

    /// Undoes one call to [`Net::slow`].
    pub fn restore_speed(&self, link: Link) {
        decrement(&mut self.lock().slow, link);
    }

    /// Undoes one cut. If it was the last, the bytes written in the meantime are retransmitted.
    pub fn heal(&self, link: Link) {
        if !decrement(&mut self.lock().cut, link) {
            return;
        }
        for pipe in self.pipes() {
            let mut pipe = lock(&pipe);
            if pipe.link() == link {
                let retransmit_at = Instant::now()
                    + Duration::from_millis(pipe.rng.random_range(0..RETRANSMIT_MS_MAX));
                pipe.queue.iter_mut().for_each(|(at, _)| *at = (*at).max(retransmit_at));
                pipe.last_arrival = pipe.last_arrival.max(retransmit_at);
                pipe.wake();
            }
        }
        self.healed.notify_waiters();
    }

    pub fn heal_all(&self) {
        self.lock().slow.clear();
        let stalled_links = std::mem::take(&mut self.lock().stalls_large_writes);
        for pipe in self.pipes() {
            let mut pipe = lock(&pipe);
            if stalled_links.contains(&pipe.link()) {
                pipe.wake();
            }
        }
        let cut_links: Vec<Link> = self.lock().cut.keys().copied().collect();
        for link in cut_links {
            // Count all of the link's cuts as one, so that one call heals it.
            self.lock().cut.insert(link, 1);
            self.heal(link);
        }
    }

    /// Disconnects a crashed node. If `silently` is set, its peers get no connection reset, as
    /// after a power loss.
    pub fn crash(&self, node: NodeId, silently: bool) {
        self.lock().listeners.remove(&node);
        let outgoing_end = if silently { PipeEnd::Silent } else { PipeEnd::Broken };
        self.end_pipes(|pipe| {
            let (sender, receiver) = pipe.link();
            if receiver == node {
                Some(PipeEnd::Silent)
            } else {
                (sender == node).then_some(outgoing_end)
            }
        });
    }

    /// Resets the connections that a restarted node left half open.
    pub fn reset_half_open(&self, node: NodeId) {
        self.end_pipes(|pipe| {
            (pipe.end == Some(PipeEnd::Silent) && pipe.from.0 == node).then_some(PipeEnd::Broken)
        });
    }

    fn end_pipes(&self, end: impl Fn(&Pipe) -> Option<PipeEnd>) {
        for pipe in self.pipes() {
            let mut pipe = lock(&pipe);
            if let Some(end) = end(&pipe) {
                pipe.finish(end);
            }
        }
    }

    fn pipes(&self) -> Vec<Arc<Mutex<Pipe>>> {
        let mut inner = self.lock();
        inner.pipes.retain(|pipe| pipe.strong_count() > 0);
        inner.pipes.iter().filter_map(Weak::upgrade).collect()
    }

    fn is_cut(&self, link: Link) -> bool {
        self.lock().cut.contains_key(&link)
    }

    fn is_stalled(&self, pipe: &Pipe) -> bool {
        pipe.queue.front().is_some_and(|(_, bytes)| bytes.len() > SMALL_WRITE_BYTES_MAX)
            && self.lock().stalls_large_writes.contains(&pipe.link())
    }

    fn latency(&self, link: Link, rng: &mut SmallRng) -> Duration {
        let (min_ms, max_ms) =
            if self.lock().slow.contains_key(&link) { SLOW_LATENCY_MS } else { LATENCY_MS };
        Duration::from_millis(rng.random_range(min_ms..max_ms)) + self.lock().distance
    }

    fn connect(&self, from: (NodeId, IncarnationId), to: NodeId) -> io::Result<PeerConnection> {
        let mut inner = self.lock();
        let Some((incarnation, accept)) = inner.listeners.get(&to).cloned() else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let to = (to, incarnation);
        inner.connections += 1;
        let seed = inner.seed ^ (inner.connections << 1);
        let mut pipe = |from, to, seed| {
            let queue = VecDeque::new();
            let rng = SmallRng::seed_from_u64(seed);
            let pipe = Pipe {
                from,
                to,
                queue,
                last_arrival: Instant::now(),
                end: None,
                reader: None,
                rng,
            };
            let pipe = Arc::new(Mutex::new(pipe));
            inner.pipes.push(Arc::downgrade(&pipe));
            pipe
        };
        let outbound = pipe(from, to, seed);
        let inbound = pipe(to, from, seed + 1);
        drop(inner);
        let socket =
            |read, write, frames| Socket { net: self.clone(), read, write, sleep: None, frames };
        let client = socket(inbound.clone(), outbound.clone(), FrameFilter::for_client());
        let server = socket(outbound, inbound, FrameFilter::for_server());
        accept
            .send(Box::new(server))
            .map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
        Ok(Box::new(client))
    }
}

struct Dialer {
    net: Net,
    from: (NodeId, IncarnationId),
}

impl Dial for Dialer {
    /// Makes h2 remember reset streams forever. They would otherwise expire by the real clock,
    /// which reorders h2's stream table and so changes the order in which in-flight requests fail
    /// when a connection breaks.
    fn reset_stream_duration(&self) -> Duration {
        Duration::MAX
    }

    fn dial(
        &self,
        to: NodeId,
        _: &str,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'static, io::Result<PeerConnection>> {
        let net = self.net.clone();
        let from = self.from;
        async move {
            // Connecting over a cut link blocks until the link is healed or the caller times out.
            loop {
                let healed = net.healed.notified();
                if !net.is_cut((from.0, to)) && !net.is_cut((to, from.0)) {
                    break;
                }
                healed.await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            net.connect(from, to)
        }
        .boxed()
    }
}

/// One end of a connection.
struct Socket {
    net: Net,
    read: Arc<Mutex<Pipe>>,
    write: Arc<Mutex<Pipe>>,
    /// Fires when the next bytes arrive.
    sleep: Option<Pin<Box<Sleep>>>,
    /// Filters outgoing frames.
    frames: FrameFilter,
}

impl ByteStream for Socket {}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        loop {
            let arrival = {
                let mut pipe = lock(&socket.read);
                pipe.reader = Some(context.waker().clone());
                if pipe.end == Some(PipeEnd::Broken) {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
                }
                if pipe.end == Some(PipeEnd::Silent)
                    || socket.net.is_cut(pipe.link())
                    || socket.net.is_stalled(&pipe)
                {
                    return Poll::Pending;
                }
                let closed = pipe.end == Some(PipeEnd::Closed);
                match pipe.queue.front_mut() {
                    None if closed => return Poll::Ready(Ok(())),
                    None => return Poll::Pending,
                    Some((arrival, bytes)) if *arrival <= Instant::now() => {
                        let read_len = bytes.len().min(buf.remaining());
                        buf.put_slice(&bytes[..read_len]);
                        bytes.advance(read_len);
                        if bytes.is_empty() {
                            pipe.queue.pop_front();
                        }
                        // h2 wakes its own Tokio task when it queues a reset that `FrameFilter`
                        // drops. Waking the task after every read keeps the number of polls
                        // independent of real time.
                        context.waker().wake_by_ref();
                        return Poll::Ready(Ok(()));
                    }
                    Some((arrival, _)) => *arrival,
                }
            };
            let sleep =
                socket.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(arrival)));
            if sleep.deadline() != arrival {
                sleep.as_mut().reset(arrival);
            }
            if sleep.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let socket = self.get_mut();
        let kept_bytes = socket.frames.without_repeated_resets(bytes);
        if kept_bytes.is_empty() {
            return Poll::Ready(Ok(bytes.len()));
        }
        let mut pipe = lock(&socket.write);
        match pipe.end {
            Some(PipeEnd::Broken | PipeEnd::Closed) => {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            // The peer is gone: discard the bytes.
            Some(PipeEnd::Silent) => return Poll::Ready(Ok(bytes.len())),
            None => {}
        }
        let link = pipe.link();
        socket.net.count_traffic(link.1, socket.frames.take_messages(), kept_bytes.len());
        let latency = socket.net.latency(link, &mut pipe.rng);
        let arrival = pipe.last_arrival.max(Instant::now() + latency);
        pipe.last_arrival = arrival;
        pipe.queue.push_back((arrival, kept_bytes.into()));
        pipe.wake();
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        close(&self.write);
        Poll::Ready(Ok(()))
    }
}

fn close(pipe: &Mutex<Pipe>) {
    let mut pipe = lock(pipe);
    if pipe.end.is_none() {
        pipe.finish(PipeEnd::Closed);
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        close(&self.write);
        // Further writes by the peer fail.
        let mut read = lock(&self.read);
        if read.end.is_none() {
            read.end = Some(PipeEnd::Broken);
        }
    }
}
