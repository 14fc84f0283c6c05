//! Trace contexts, sampling, and the queue of finished spans that the node exports.
//!
//! A node keeps no open spans. Each task, job and workflow run stores the context in which it was
//! created, and the IDs of its spans are derived from stored data ([`SpanKey`]). Any leader can
//! therefore give a receiver or worker the ID of a span, and any later leader can record that span.
//!
//! Spans leave the cluster, so they must not contain payloads, credentials, URLs or error messages.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

use boomerang_core::locks::Mutex;
use boomerang_core::{Headers, ItemId, NamespaceId};
use prometheus_client::metrics::counter::Counter;
use rand::RngExt;
use tokio::sync::mpsc;

use crate::random;

/// Work that starts after a longer delay gets a new trace, with a link to the original. Tracing
/// backends assume that a trace completes within minutes.
pub const LONG_DELAY_MS: u64 = 10 * 60_000;

/// Identifies a span. Parsed from, and displayed as, a W3C Trace Context `traceparent` value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    pub trace_id: u128,
    pub span_id: u64,
    pub sampled: bool,
}

impl TraceContext {
    /// Returns `None` for any text that [`Headers`] would reject.
    pub fn parse(text: &str) -> Option<Self> {
        if !Headers::is_traceparent(text) {
            return None;
        }
        // The layout is `VERSION-TRACE_ID-SPAN_ID-FLAGS`, with 2, 32, 16 and 2 hex digits.
        Some(Self {
            trace_id: u128::from_str_radix(&text[3..35], 16).ok()?,
            span_id: u64::from_str_radix(&text[36..52], 16).ok()?,
            sampled: u8::from_str_radix(&text[53..], 16).ok()? & 1 == 1,
        })
    }

    pub fn from_headers(headers: Option<&Headers>) -> Option<Self> {
        Self::parse(headers?.traceparent()?)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.sampled))
    }
}

/// The seed of a span's ID, and of its trace ID if the span is a root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanKey(u64);

impl SpanKey {
    /// The key of a task, job or workflow run.
    pub fn new(id: ItemId) -> Self {
        let id = u128::from_be_bytes(*id.as_bytes());
        Self(0).with((id >> 64) as u64).with(id as u64)
    }

    pub fn random() -> Self {
        Self(random::new_rng().random())
    }

    /// Derives the key of a numbered part, such as an occurrence or an attempt.
    pub fn with(self, number: u64) -> Self {
        Self(split_mix(split_mix(self.0) ^ number))
    }

    /// Derives the key of the wait that precedes this attempt.
    pub fn wait(self) -> Self {
        self.with(u64::MAX)
    }

    /// Like [`Self::wait`], uses numbers that no real part has. An ID must not be zero.
    fn trace_id(self) -> u128 {
        let high = self.with(u64::MAX - 1).0;
        let low = self.with(u64::MAX - 2).0;
        ((u128::from(high) << 64) | u128::from(low)).max(1)
    }
}

/// One round of SplitMix64. Changing it would break the traces that span a rolling upgrade.
fn split_mix(seed: u64) -> u64 {
    let mut bits = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Decides which traces are recorded. A decision depends only on the trace ID and the parent's
/// sampled flag, so nodes with the same settings agree.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sampler {
    /// Whether a span with a parent follows the parent's sampled flag instead of `ratio`.
    pub parent_based: bool,
    /// The fraction of traces to record, from 0 to 1.
    pub ratio: f64,
}

impl Sampler {
    fn samples(self, trace_id: u128, parent: Option<TraceContext>) -> bool {
        match parent {
            Some(parent) if self.parent_based => parent.sampled,
            // Compare the low half of the ID, as the OpenTelemetry SDKs do.
            _ => ((trace_id as u64) >> 1) < (self.ratio * (1u64 << 63) as f64) as u64,
        }
    }

    pub fn child_of(self, parent: TraceContext) -> Position {
        let TraceContext { trace_id, span_id, .. } = parent;
        let sampled = self.samples(trace_id, Some(parent));
        Position { trace_id, parent_id: Some(span_id), link: None, sampled }
    }

    /// Starts a trace with the root span `key`. `link` does not affect sampling.
    pub fn root(self, key: SpanKey, link: Option<TraceContext>) -> Position {
        let trace_id = key.trace_id();
        Position { trace_id, parent_id: None, link, sampled: self.samples(trace_id, None) }
    }

    /// Positions the span `key`, which starts `delay_ms` after `parent`. It is a child of `parent`
    /// or, after [`LONG_DELAY_MS`], a root that links to `parent` and is sampled like a child.
    pub fn after_delay(self, parent: TraceContext, delay_ms: u64, key: SpanKey) -> Position {
        if delay_ms <= LONG_DELAY_MS {
            return self.child_of(parent);
        }
        let root = self.root(key, Some(parent));
        Position { sampled: self.samples(root.trace_id, Some(parent)), ..root }
    }
}

/// The place of a span in a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub trace_id: u128,
    /// `None` for a root.
    pub parent_id: Option<u64>,
    pub link: Option<TraceContext>,
    pub sampled: bool,
}

impl Position {
    /// The context of the span `key` at this position.
    pub fn context(self, key: SpanKey) -> TraceContext {
        TraceContext { trace_id: self.trace_id, span_id: key.0.max(1), sampled: self.sampled }
    }

    /// The parent of the spans that follow the span `key` at this position. They are its siblings,
    /// or its children if it is a root.
    pub fn parent_of_next(self, key: SpanKey) -> TraceContext {
        let context = self.context(key);
        TraceContext { span_id: self.parent_id.unwrap_or(context.span_id), ..context }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    Server,
    Client,
    Producer,
    Consumer,
    Internal,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    Text(String),
    Number(u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub context: TraceContext,
    pub parent_id: Option<u64>,
    pub link: Option<TraceContext>,
    pub name: String,
    pub kind: SpanKind,
    /// Microseconds since the Unix epoch.
    pub start_us: u64,
    /// Set by [`Tracer::record`].
    pub end_us: u64,
    pub attributes: Vec<(&'static str, Attribute)>,
    /// The class of the failure, if the work failed.
    pub error: Option<String>,
}

impl Span {
    pub fn new(
        position: Position,
        key: SpanKey,
        name: String,
        kind: SpanKind,
        start_us: u64,
    ) -> Self {
        Self {
            context: position.context(key),
            parent_id: position.parent_id,
            link: position.link,
            name,
            kind,
            start_us,
            end_us: start_us,
            attributes: Vec::new(),
            error: None,
        }
    }

    pub fn with_text(mut self, key: &'static str, value: impl fmt::Display) -> Self {
        self.attributes.push((key, Attribute::Text(value.to_string())));
        self
    }

    pub fn with_number(mut self, key: &'static str, value: impl Into<u64>) -> Self {
        self.attributes.push((key, Attribute::Number(value.into())));
        self
    }

    /// Adds the messaging attributes of a task or job.
    pub fn with_message(self, id: ItemId, headers: Option<&Headers>) -> Self {
        let span =
            self.with_text("messaging.system", "boomerang").with_text("messaging.message.id", id);
        match headers.and_then(Headers::correlation_id) {
            Some(id) => span.with_text("messaging.message.conversation_id", id),
            None => span,
        }
    }
}

/// A node's sampler and span queue. Tracing is off until [`Tracer::enable`] is called.
#[derive(Default)]
pub struct Tracer {
    enabled: OnceLock<(Sampler, mpsc::Sender<Span>)>,
    /// The spans that each namespace has queued since the queue became half full.
    excess: Mutex<BTreeMap<NamespaceId, usize>>,
    pub exported: Counter,
    /// Spans lost because the queue was full or the export failed.
    pub dropped: Counter,
}

impl Tracer {
    /// Turns tracing on, and returns a queue that holds up to `capacity` spans. Panics if it is
    /// called twice.
    pub fn enable(&self, sampler: Sampler, capacity: usize) -> mpsc::Receiver<Span> {
        let (sender, receiver) = mpsc::channel(capacity);
        assert!(self.enabled.set((sampler, sender)).is_ok(), "tracing is already enabled");
        receiver
    }

    /// Returns `None` if tracing is off.
    #[inline]
    pub fn sampler(&self) -> Option<Sampler> {
        self.enabled.get().map(|(sampler, _)| *sampler)
    }

    /// Ends a sampled span and queues it for export. Never waits: drops the span if its
    /// namespace's share of the queue is full.
    pub fn record(&self, namespace: NamespaceId, span: Span, end_us: u64) {
        // The two times may come from the clocks of different nodes.
        let span = Span { end_us: end_us.max(span.start_us), ..span };
        if let Some((_, queue)) = self.enabled.get()
            && (!self.admit(namespace, queue) || queue.try_send(span).is_err())
        {
            self.dropped.inc();
        }
    }

    /// The first half of the queue is open to all. Of the rest, a namespace may take as much as it
    /// leaves free.
    fn admit(&self, namespace: NamespaceId, queue: &mpsc::Sender<Span>) -> bool {
        let free = queue.capacity();
        let mut excess = self.excess.lock();
        if 2 * free > queue.max_capacity() {
            excess.clear();
            return true;
        }
        let queued = excess.entry(namespace).or_default();
        let is_admitted = *queued < free;
        *queued += usize::from(is_admitted);
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;

    use super::*;

    const TEXT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    const ALWAYS: Sampler = Sampler { parent_based: true, ratio: 1.0 };

    fn key(number: u64) -> SpanKey {
        SpanKey::new(ItemId::new(1, Slot(0), number))
    }

    #[test]
    fn traceparent_round_trips_and_invalid_text_is_rejected() {
        let context = TraceContext::parse(TEXT).unwrap();
        assert_eq!((context.span_id, context.sampled), (0x00f0_67aa_0ba9_02b7, true));
        assert_eq!(context.to_string(), TEXT);
        assert!(!TraceContext::parse(&TEXT.replace("-01", "-02")).unwrap().sampled);
        for text in [String::new(), TEXT.replace("4b", "\u{e9}"), TEXT.replace("-4", "-+")] {
            assert_eq!(TraceContext::parse(&text), None, "{text}");
        }
    }

    #[test]
    fn sampler_records_its_ratio_of_new_traces() {
        for (ratio, expected) in [(0.0, 0..=0), (0.01, 70..=130), (1.0, 10_000..=10_000)] {
            let sampler = Sampler { ratio, ..ALWAYS };
            let sampled = (0..10_000).filter(|n| sampler.root(key(*n), None).sampled).count();
            assert!(expected.contains(&sampled), "{sampled} traces at a ratio of {ratio}");
        }
    }

    #[test]
    fn only_parent_based_sampler_follows_the_sampled_flag() {
        let sampled = TraceContext::parse(TEXT).unwrap();
        let unsampled = TraceContext { sampled: false, ..sampled };
        for (parent_based, ratio, parent, expected) in [
            (true, 0.0, sampled, true),
            (true, 1.0, unsampled, false),
            (false, 0.0, sampled, false),
            (false, 1.0, unsampled, true),
        ] {
            let sampler = Sampler { parent_based, ratio };
            for delay_ms in [LONG_DELAY_MS, LONG_DELAY_MS + 1] {
                let position = sampler.after_delay(parent, delay_ms, key(1));
                assert_eq!(position.sampled, expected, "{sampler:?} after {delay_ms} ms");
                assert_eq!(position.link.is_some(), delay_ms > LONG_DELAY_MS);
            }
        }
    }

    #[test]
    fn full_queue_drops_and_counts_spans() {
        let tracer = Tracer::default();
        let queue = tracer.enable(ALWAYS, 2);
        let span = Span::new(ALWAYS.root(key(1), None), key(1), "a".into(), SpanKind::Internal, 0);
        (0..5).for_each(|_| tracer.record(NamespaceId::DEFAULT, span.clone(), 1));
        assert_eq!((queue.len(), tracer.dropped.get()), (2, 3));
    }

    #[test]
    fn flood_of_spans_leaves_a_share_for_other_namespaces() {
        let tracer = Tracer::default();
        let queue = tracer.enable(ALWAYS, 100);
        let span = Span::new(ALWAYS.root(key(1), None), key(1), "a".into(), SpanKind::Internal, 0);
        (0..1_000).for_each(|_| tracer.record(NamespaceId(1), span.clone(), 1));
        // The open half, and half of the rest.
        assert_eq!(queue.len(), 75);
        (0..10).for_each(|_| tracer.record(NamespaceId(2), span.clone(), 1));
        assert_eq!(queue.len(), 85);
    }
}
