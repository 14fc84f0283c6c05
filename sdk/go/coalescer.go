package boomerang

import (
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// The node's limits per request. The byte limit leaves a margin for the rest of the body.
	batchItemsMax = 1000
	batchBytesMax = 1_000_000

	// Requests in flight per lane. Later items wait and share the next request.
	laneRequestsMin = 2
	laneRequestsMax = 16
	// This much of the fastest response time may be a nearby node's work.
	workTime = 6 * time.Millisecond
	// One request may be in flight for each such part of the rest.
	timePerRequest = 2 * time.Millisecond
	// How long the fastest response time is remembered.
	fastestTTL = 30 * time.Second
	// The fastest of fewer responses says little.
	responsesMin = 16
	// A request that takes longer no longer counts against the limit.
	slowRequest = 100 * time.Millisecond
)

type sized interface{ size() int }

// coalescer groups concurrent items into batches without delaying a lone item. Only items with the
// same key, a lane, can share a batch.
type coalescer[K comparable, T sized] struct {
	itemsMax int
	send     func(K, []T)

	mu    sync.Mutex
	lanes map[K]*lane[T]
	limit requestLimit
}

// requestLimit limits the requests in flight. Even the fastest request waits for the network, so
// more of them can overlap if that takes long. A busy node delays only some, and keeps getting few.
type requestLimit struct {
	requests  int
	fastest   time.Duration
	responses int
	expires   time.Time
}

func (l *requestLimit) value() int {
	return min(max(l.requests, laneRequestsMin), laneRequestsMax)
}

func (l *requestLimit) record(elapsed time.Duration, now time.Time) {
	if now.After(l.expires) {
		l.fastest, l.responses, l.expires = elapsed, 0, now.Add(fastestTTL)
	}
	l.fastest = min(l.fastest, elapsed)
	if l.responses++; l.responses >= responsesMin {
		l.requests = int((l.fastest - workTime) / timePerRequest)
	}
}

type lane[T any] struct {
	pending []T
	senders int
}

func (c *coalescer[K, T]) add(key K, item T) {
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.lanes[key]
	if l == nil {
		if c.lanes == nil {
			c.lanes = map[K]*lane[T]{}
		}
		l = &lane[T]{}
		c.lanes[key] = l
	}
	l.pending = append(l.pending, item)
	if l.senders < c.limit.value() {
		l.senders++
		go c.drain(key, l)
	}
}

// drain sends batches until the lane is empty. If a request is slow, a new goroutine takes over.
func (c *coalescer[K, T]) drain(key K, l *lane[T]) {
	for batch := c.take(key, l); batch != nil; batch = c.take(key, l) {
		successor := time.AfterFunc(slowRequest, func() { c.drain(key, l) })
		sent := time.Now()
		c.send(key, batch)
		c.mu.Lock()
		c.limit.record(time.Since(sent), time.Now())
		c.mu.Unlock()
		if !successor.Stop() {
			return
		}
	}
}

// take removes the next batch. If there is none, or too many senders, it retires the calling sender
// and returns nil.
func (c *coalescer[K, T]) take(key K, l *lane[T]) []T {
	// Let the callers that are about to add items run, or the first one would be sent alone.
	runtime.Gosched()
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(l.pending) == 0 || l.senders > c.limit.value() {
		if l.senders--; l.senders == 0 {
			delete(c.lanes, key)
		}
		return nil
	}
	count := batchLength(l.pending, c.itemsMax)
	batch := slices.Clone(l.pending[:count])
	clear(l.pending[:count])
	l.pending = l.pending[count:]
	return batch
}

// batchLength returns how many of the first items fit in one request: at least one.
func batchLength[T sized](items []T, itemsMax int) int {
	bytes := 0
	for i, item := range items {
		if bytes += item.size() + 1; i == itemsMax || (i > 0 && bytes > batchBytesMax) {
			return i
		}
	}
	return len(items)
}
