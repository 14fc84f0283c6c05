package boomerang

// Hedged requests: a call that is safe to repeat, and has no response after a delay, is also sent
// to another node. The first final response wins.
//
// A hedgedCall makes one or more attempts. Its coordinate loop alternates between waiting for an
// attempt to end and starting the next one, which is a hedge if the newest attempt is overdue, or a
// retry if an attempt has failed. A hedge costs a token from the client's hedgeBudget, except for
// the first one that leaves a silent node, which is a node that has stopped responding.

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	inFlightMax     = 3
	tokensMax       = 20
	tokensPerCall   = 0.1
	tokensPerSecond = 1
	bytesPerToken   = 32 << 10
	// How often an overdue call checks whether it may hedge.
	hedgeRecheck = 25 * time.Millisecond
)

// resendMode says what makes a second copy of a request harmless.
type resendMode int

const (
	// Nothing does. The request is not hedged, and not retried after an unknown outcome.
	unsafeToResend resendMode = iota
	// The request is safe to repeat as it is. Implied by GET.
	idempotent
	// All copies carry one request ID, with which the cluster executes the request at most once.
	stateChange
	// All copies carry the ID of request.claim, and return the same leases.
	jobClaim
)

// claimState is what all copies of a request that claims jobs share.
type claimState struct {
	id       string
	isRepeat bool // Set once a copy may have claimed jobs. Later copies only ask for those.
	// Whether a copy has a claimBody. Only one may, because all copies share the link.
	isReceiving  atomic.Bool
	transferTime atomic.Int64 // From that copy's first byte to its latest, in nanoseconds.
	// Called for each part of that response.
	onProgress func(transferTime time.Duration)
}

// claimBody restarts the timeout of a claim whenever a part of its response arrives. On a slow
// link, a repeat would only download the same jobs again, until their leases expire.
type claimBody struct {
	io.ReadCloser
	call    *hedgedCall
	timeout *time.Timer
	started time.Time
}

func (b *claimBody) Read(buffer []byte) (int, error) {
	b.timeout.Reset(b.call.attemptTimeout)
	count, err := b.ReadCloser.Read(buffer)
	transferTime := time.Since(b.started)
	b.call.claim.transferTime.Store(int64(transferTime))
	b.call.claim.onProgress(transferTime)
	return count, err
}

func (b *claimBody) Close() error {
	b.call.claim.isReceiving.Store(false)
	return b.ReadCloser.Close()
}

// hedgeMode says when a call hedges.
type hedgeMode int

const (
	// Never, because the request is unsafe to resend or the client has hedging turned off.
	neverHedge hedgeMode = iota
	// When the first attempt has had no response for Config.HedgeDelay.
	hedgeWhenOverdue
	// When a long poll is overdue, or earlier if another call finds that its node is silent.
	hedgeLongPoll
)

// routing says what a node that is not the leader should do with an attempt.
type routing int

const (
	forwardToLeader routing = iota
	redirectToLeader
)

// nextAttempt says what a call does if no attempt ends before the delay has passed.
type nextAttempt struct {
	kind  attemptKind
	delay time.Duration
}

type attemptKind int

const (
	noAttempt    attemptKind = iota // Only wait for the attempts in flight.
	hedgeAttempt                    // Costs a token.
	retryAttempt                    // Replaces an attempt that has failed.
)

var (
	onlyWait = nextAttempt{kind: noAttempt}
	hedgeNow = nextAttempt{kind: hedgeAttempt}
	retryNow = nextAttempt{kind: retryAttempt}
)

// hedgeBudget is a token bucket that limits a client's hedges, so that they cannot worsen an
// overload. The zero value is full.
type hedgeBudget struct {
	mu         sync.Mutex
	tokens     float64
	refilledAt time.Time
}

// take removes tokens. It returns false if there are too few.
func (b *hedgeBudget) take(tokens float64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill()
	if b.tokens < tokens {
		return false
	}
	b.tokens -= tokens
	return true
}

func (b *hedgeBudget) add(tokens float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.refill()
	b.tokens += tokens
}

func (b *hedgeBudget) refill() {
	now := time.Now()
	b.tokens = min(tokensMax, b.tokens+now.Sub(b.refilledAt).Seconds()*tokensPerSecond)
	b.refilledAt = now
}

type attempt struct {
	ctx     context.Context
	cancel  context.CancelFunc
	timeout *time.Timer          // Set if the timeout can restart. Then ctx has no deadline.
	node    atomic.Pointer[node] // Changes when the attempt follows a redirect.
	started time.Time
	options connectOptions
	routing routing
	target  string
	header  http.Header
	wait    time.Duration // How long the node may hold the request. A hedge asks it not to.
	// True while the body of a response is being read.
	isResponding atomic.Bool
	// Set when the attempt has ended.
	data []byte
	err  error
}

// hedgedCall starts the attempts of one call, both retries and hedges, and picks the call's result.
type hedgedCall struct {
	client *Client
	ctx    context.Context
	request
	attemptTimeout time.Duration
	target         string
	hedgeTarget    string // The target without the wait of a long poll.
	encoded        []byte

	inFlight          []*attempt // Oldest first.
	tokensSpent       int
	hasLeftSilentNode bool // Whether the call has used its free hedge.
	ended             chan *attempt
	done              chan struct{} // Closed when the call has its result.
}

// run returns the response body. A call that needs only one attempt starts no goroutine, unless it
// is a long poll.
func (h *hedgedCall) run() ([]byte, error) {
	// The buffer lets this goroutine deliver the first attempt before it calls coordinate.
	h.ended = make(chan *attempt, 1)
	h.done = make(chan struct{})
	first := h.addAttempt(cmp.Or(h.firstNode, h.client.nodes.current.Load()))
	if h.client.config.Redirects {
		first.routing = redirectToLeader
	}
	switch h.mode() {
	case hedgeWhenOverdue:
		return h.runWithHedgeTimer(first)
	case hedgeLongPoll:
		go h.sendAndDeliver(first)
		return h.coordinate(h.hedgeAfter(first))
	default:
		h.sendAndDeliver(first)
		return h.coordinate(onlyWait)
	}
}

// runWithHedgeTimer makes the first attempt on the caller's goroutine. If the attempt becomes
// overdue, the timer's goroutine coordinates the rest of the call.
func (h *hedgedCall) runWithHedgeTimer(first *attempt) (data []byte, err error) {
	var coordinator sync.WaitGroup
	coordinator.Add(1)
	timer := time.AfterFunc(h.hedgeAfter(first).delay, func() {
		defer coordinator.Done()
		data, err = h.coordinate(hedgeNow)
	})
	h.sendAndDeliver(first)
	if timer.Stop() {
		return h.coordinate(onlyWait)
	}
	coordinator.Wait()
	return data, err
}

func (h *hedgedCall) mode() hedgeMode {
	switch {
	case h.resend == unsafeToResend || !h.client.config.isHedgingOn():
		return neverHedge
	case h.wait > 0:
		return hedgeLongPoll
	default:
		return hedgeWhenOverdue
	}
}

func (h *hedgedCall) hedgeAfter(a *attempt) nextAttempt {
	if h.mode() == neverHedge {
		return onlyWait
	}
	return nextAttempt{hedgeAttempt, h.client.config.HedgeDelay + a.wait}
}

// coordinate starts attempts until one has a final response, or the call gives up. It runs once per
// call, and only its goroutine changes the call's state meanwhile.
func (h *hedgedCall) coordinate(next nextAttempt) ([]byte, error) {
	defer close(h.done)
	defer func() {
		for _, a := range h.inFlight {
			h.abandon(a)
		}
	}()
	for {
		ended, hasEnded := h.await(next)
		switch {
		case !hasEnded:
			next = h.startNext(next.kind)
		case !slices.Contains(h.inFlight, ended):
			// The attempt was abandoned.
		case isTransient(ended.err):
			var err error
			if next, err = h.afterFailure(ended); err != nil {
				return nil, err
			}
		default:
			h.win(ended)
			if rejection, ok := ended.err.(*Error); ok {
				rejection.node = h.retries.node
			}
			return ended.data, ended.err
		}
	}
}

// await returns the next attempt to end. It returns false if next becomes due first.
func (h *hedgedCall) await(next nextAttempt) (*attempt, bool) {
	if next.kind == noAttempt {
		return <-h.ended, true
	}
	var foundSilent <-chan struct{}
	if next.kind == hedgeAttempt && !h.hasLeftSilentNode {
		foundSilent = h.client.nodes.whenSilent(h.newest().node.Load(), h.newest().started)
	}
	select {
	case ended := <-h.ended:
		return ended, true
	case <-foundSilent:
	case <-time.After(next.delay):
	}
	return nil, false
}

// afterFailure returns what follows a transient failure, or the call's error if it gives up.
func (h *hedgedCall) afterFailure(failed *attempt) (nextAttempt, error) {
	err := failed.err
	h.remove(failed)
	if len(h.inFlight) > 0 && isNodeDown(err) {
		h.retries.overlappingFailures++
	}
	delay, mayRetry := h.retries.delayAfter(h.ctx, err)
	if h.resend == jobClaim && h.retries.outcomeUnknown {
		h.claim.isRepeat = true
	}
	if len(h.inFlight) > 0 {
		switch {
		case !mayRetry:
			return onlyWait, nil
		case isNodeDown(err):
			return nextAttempt{retryAttempt, delay}, nil
		default:
			// During an overload, a request in addition to one in flight must fit in the budget.
			return nextAttempt{hedgeAttempt, delay}, nil
		}
	}
	mayExecuteTwice := h.resend == unsafeToResend && errors.Is(err, ErrMaybeDone)
	if !mayRetry || mayExecuteTwice || (h.noBackoff && delay > 0) {
		return nextAttempt{}, h.retries.final(err)
	}
	return retryNow, h.retries.sleep(h.ctx, delay, err)
}

// startNext starts a retry or a hedge, if it may, and returns what follows.
func (h *hedgedCall) startNext(kind attemptKind) nextAttempt {
	if len(h.inFlight) == 0 {
		return h.start(h.client.nodes.current.Load())
	}
	if h.ctx.Err() != nil || time.Now().After(h.retries.deadline) {
		return onlyWait
	}
	previous := h.retries.node
	if kind == hedgeAttempt {
		if !h.payForHedge(h.newest()) {
			return nextAttempt{hedgeAttempt, hedgeRecheck}
		}
		previous = h.newest().node.Load()
	}
	if len(h.inFlight) == inFlightMax {
		// The first attempt stays, or a request that is merely slow would never finish.
		h.abandon(h.inFlight[1])
		h.inFlight = slices.Delete(h.inFlight, 1, 2)
	}
	var busy []*node
	for _, a := range h.inFlight {
		busy = append(busy, a.node.Load())
	}
	return h.start(h.client.nodes.next(previous, busy...))
}

// start sends a further attempt in the background, and returns what follows.
func (h *hedgedCall) start(n *node) nextAttempt {
	a := h.addAttempt(n)
	// The node may be able to reach a leader that this client cannot.
	a.routing = forwardToLeader
	go h.sendAndDeliver(a)
	return h.hedgeAfter(a)
}

func (h *hedgedCall) newest() *attempt {
	return h.inFlight[len(h.inFlight)-1]
}

func (h *hedgedCall) payForHedge(overdue *attempt) bool {
	n := overdue.node.Load()
	cost := min(tokensMax, 1+len(h.encoded)/bytesPerToken)
	isResponding := func(a *attempt) bool { return a.isResponding.Load() }
	switch {
	case !h.hasLeftSilentNode && h.client.nodes.foundSilentSince(n, overdue.started):
		h.hasLeftSilentNode = true
	case slices.ContainsFunc(h.inFlight, isResponding), cost > 1 && h.tokensSpent > 0:
		// The call may only be waiting for a slow link, which further copies would have to share.
		return false
	case h.client.budget.take(float64(cost)):
		h.tokensSpent += cost
	default:
		return false
	}
	return true
}

// addAttempt prepares an attempt, and counts it as in flight.
func (h *hedgedCall) addAttempt(n *node) *attempt {
	a := &attempt{started: time.Now(), target: h.target, header: h.header, wait: h.wait}
	a.node.Store(n)
	a.options.needsConnection = new(atomic.Bool)
	isHedge := len(h.inFlight) > 0
	if isHedge {
		a.target = h.hedgeTarget
		a.wait = 0
	}
	if h.resend == jobClaim && (isHedge || h.claim.isRepeat) {
		h.claim.isRepeat = true
		a.header = maps.Clone(h.header)
		a.header.Set("Boomerang-Repeat", "true")
		a.wait = 0
	}
	timeout := min(h.attemptTimeout, h.retries.deadline.Sub(a.started))
	if h.resend == jobClaim || h.restartsTimeout {
		ctx, cancel := context.WithCancelCause(h.ctx)
		a.ctx = ctx
		a.timeout = time.AfterFunc(timeout, func() { cancel(context.DeadlineExceeded) })
		a.cancel = func() {
			a.timeout.Stop()
			cancel(nil)
		}
	} else {
		a.ctx, a.cancel = context.WithTimeout(h.ctx, timeout)
	}
	if h.restartsTimeout {
		// A timeout closes the connection. While connections are scarce, each would otherwise go
		// to the request that has the least time left, and be lost.
		a.options.onConnect = func(waited time.Duration) {
			if waited > h.attemptTimeout/3 {
				a.timeout.Reset(h.attemptTimeout)
			}
		}
	}
	if h.resend == unsafeToResend && h.client.config.isHedgingOn() {
		// Such a request may move on only while it is still connecting. The limit grows, so that a
		// slow network still connects.
		a.options.timeout = h.client.config.HedgeDelay << min(h.retries.failures, 8)
	}
	a.options.isNew = h.mustAvoidPool(n)
	h.inFlight = append(h.inFlight, a)
	return a
}

// mustAvoidPool reports whether the pooled connections to n may be as silent as one in flight.
func (h *hedgedCall) mustAvoidPool(n *node) bool {
	nodes := &h.client.nodes
	if len(h.inFlight) == 1 && n.isProxy.Load() &&
		nodes.respondedSince(n, h.newest().started.Add(h.newest().wait)) {
		// The proxy works, and picks a node for each request. It may be slow to accept connections.
		return false
	}
	return slices.ContainsFunc(h.inFlight, func(other *attempt) bool {
		// markSilent has already emptied the pool of a silent node.
		return other.node.Load() == n && !other.options.needsConnection.Load() &&
			!nodes.foundSilentSince(n, other.started)
	})
}

// send makes an attempt, and sets its data or err.
func (h *hedgedCall) send(a *attempt) {
	defer a.cancel()
	for redirects := 1; ; redirects++ {
		header := a.header
		if a.routing == redirectToLeader {
			header = maps.Clone(header)
			header.Set("Prefer", "redirect")
		}
		n := a.node.Load()
		response, err := h.client.open(a.ctx, n, a.options, h.method, a.target, header, h.encoded)
		if err != nil {
			a.err = err
			return
		}
		if h.resend == jobClaim && response.StatusCode == http.StatusOK &&
			h.claim.isReceiving.CompareAndSwap(false, true) {
			response.Body = &claimBody{response.Body, h, a.timeout, time.Now()}
		}
		a.isResponding.Store(true)
		a.data, a.err = readResponse(response)
		a.isResponding.Store(false)
		if a.routing == forwardToLeader || response.StatusCode != http.StatusTemporaryRedirect {
			return
		}
		leader := h.client.nodes.find(response.Header.Get("Location"))
		if leader != nil {
			a.node.Store(leader)
		}
		if leader == nil || redirects == redirectsMax {
			a.routing = forwardToLeader
		}
	}
}

// sendAndDeliver makes an attempt, and passes it to coordinate unless the call already has its
// result.
func (h *hedgedCall) sendAndDeliver(a *attempt) {
	h.send(a)
	select {
	case h.ended <- a:
	case <-h.done:
	}
}

// win settles the budget, and makes later calls avoid the nodes that the winner has overtaken.
func (h *hedgedCall) win(winner *attempt) {
	c := h.client
	if h.tokensSpent == 0 && !h.hasLeftSilentNode {
		c.budget.add(tokensPerCall)
	} else if winner != h.inFlight[0] && time.Since(winner.started) < c.config.HedgeDelay {
		// A fast hedge is refunded: in an overload, it would be as slow as the request before it.
		c.budget.add(float64(h.tokensSpent))
	}
	for _, loser := range h.inFlight[:slices.Index(h.inFlight, winner)] {
		c.nodes.current.Store(winner.node.Load())
		// Responses to other calls count only once this one was clearly overdue.
		overdueAt := loser.started.Add(loser.wait + c.config.HedgeDelay/2)
		c.nodes.markSilent(loser.node.Load(), loser.started, overdueAt)
	}
	h.remove(winner)
}

func (h *hedgedCall) remove(a *attempt) {
	h.retries.node = a.node.Load()
	if apiErr, _ := a.err.(*Error); apiErr == nil || apiErr.Status != 0 {
		h.client.nodes.markResponded(h.retries.node)
	}
	h.inFlight = slices.DeleteFunc(h.inFlight, func(other *attempt) bool { return other == a })
}

func (h *hedgedCall) abandon(a *attempt) {
	h.retries.outcomeUnknown = true
	a.cancel()
}
