package boomerang

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// How long calls avoid a silent node, which is one that has stopped responding.
const avoidSilent = 10 * time.Second

// How long batches avoid a leader that has failed. It may be reachable only for other nodes.
const avoidFailed = time.Minute

type node struct {
	url string
	// Nodes share a custom client, until a node's connections have to be replaced.
	http atomic.Pointer[http.Client]
	// Whether this seems to be an HTTP proxy that picks a node for each request.
	isProxy atomic.Bool

	// Guarded by nodeList.mu.
	respondedAt time.Time
	failedAt    time.Time     // When the node was last found to be down.
	silentAt    time.Time     // When the node was last found to be silent.
	foundSilent chan struct{} // Closed when silentAt changes. Created on demand.
}

func (n *node) isSilent() bool {
	return n.silentAt.After(n.respondedAt) && time.Since(n.silentAt) < avoidSilent
}

// replaceConnections makes later requests use new connections.
func (n *node) replaceConnections() {
	n.http.Swap(withEmptyPool(n.http.Load())).CloseIdleConnections()
}

// dropSilentConnections keeps later requests off the connections that may not respond. A busy
// HTTP/1.1 connection can stay, because it is reused only after a response. A dead HTTP/2
// connection takes further requests, and is not idle while any of them waits.
func (n *node) dropSilentConnections() {
	transport, _ := n.http.Load().Transport.(*http.Transport)
	if transport != nil && transport.Protocols != nil && *transport.Protocols == onlyHTTP1() {
		transport.CloseIdleConnections()
	} else {
		n.replaceConnections()
	}
}

func onlyHTTP1() (protocols http.Protocols) {
	protocols.SetHTTP1(true)
	return protocols
}

// withEmptyPool copies a client without its connections, unless its transport is of a custom type.
func withEmptyPool(client *http.Client) *http.Client {
	transport, ok := client.Transport.(*http.Transport)
	if !ok {
		return client
	}
	transport = transport.Clone()
	if tls := transport.TLSClientConfig; tls != nil && slices.Contains(tls.NextProtos, "h2") {
		// Otherwise the clone could share the HTTP/2 pool, or offer HTTP/2 without speaking it.
		transport.TLSNextProto = nil
		transport.ForceAttemptHTTP2 = true
	}
	copied := *client
	copied.Transport = transport
	return &copied
}

// nodeList holds the configured nodes. Calls start at the current node, until it fails or loses to
// a hedge.
type nodeList struct {
	all     []*node
	current atomic.Pointer[node]
	mu      sync.Mutex
}

// find returns the configured node that a redirect points to, or nil if it is unknown or silent.
func (l *nodeList) find(location string) *node {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, n := range l.all {
		if strings.HasPrefix(location, n.url+"/v1/") && !n.isSilent() {
			return n
		}
	}
	return nil
}

// findHealthy returns the configured node with this URL, or nil if it has failed recently.
func (l *nodeList) findHealthy(url string) *node {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, n := range l.all {
		if n.url == url && min(time.Since(n.failedAt), time.Since(n.silentAt)) > avoidFailed {
			return n
		}
	}
	return nil
}

// next returns the node after previous. It avoids the excluded nodes, and then silent ones.
func (l *nodeList) next(previous *node, excluded ...*node) *node {
	l.mu.Lock()
	defer l.mu.Unlock()
	start := slices.Index(l.all, previous) + 1
	allowed := slices.DeleteFunc(slices.Concat(l.all[start:], l.all[:start]), func(n *node) bool {
		return slices.Contains(excluded, n)
	})
	if len(allowed) == 0 {
		return l.all[start%len(l.all)]
	}
	for _, n := range allowed {
		if !n.isSilent() {
			return n
		}
	}
	return allowed[0]
}

// failOver switches from a node that failed with err to the next, unless another call already did.
func (l *nodeList) failOver(failed *node, err error, keepsConnections bool) {
	switch {
	case !isNodeDown(err):
		l.current.CompareAndSwap(failed, l.next(failed))
	case len(l.all) > 1:
		l.mu.Lock()
		failed.failedAt = time.Now()
		l.mu.Unlock()
		// Even a silent node is a better choice.
		l.current.CompareAndSwap(failed, l.next(failed, failed))
	case keepsConnections:
	case errors.Is(err, ErrNotLeader):
		// The only address may be a load balancer, where a new connection can reach another node.
		failed.replaceConnections()
	default:
		failed.dropSilentConnections()
	}
}

func (l *nodeList) markResponded(n *node) {
	l.mu.Lock()
	defer l.mu.Unlock()
	n.respondedAt = time.Now()
}

// isConfirmed reports whether a rejection has come from two addresses, or on several connections to
// the only one. If not, the next call goes elsewhere. It adds to rejectedBy, the nodes of the
// earlier rejections.
func (l *nodeList) isConfirmed(err error, rejectedBy *[]*node) bool {
	var rejection *Error
	if !errors.As(err, &rejection) || rejection.node == nil {
		return true
	}
	if len(*rejectedBy) == 0 || len(l.all) == 1 {
		*rejectedBy = append(*rejectedBy, rejection.node)
	}
	if (*rejectedBy)[0] != rejection.node || len(*rejectedBy) > reconnectsMax {
		return true
	}
	// Reconnect even behind a proxy, which may serve only this node.
	l.failOver(rejection.node, ErrNotLeader, false)
	return false
}

// markSilent marks the node of an overtaken attempt as silent, unless that has happened since the
// attempt started, or the node has responded since it was overdue.
func (l *nodeList) markSilent(n *node, started, overdue time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if n.respondedAt.Before(overdue) && n.silentAt.Before(started) {
		n.dropSilentConnections()
		n.silentAt = time.Now()
		if n.foundSilent != nil {
			close(n.foundSilent)
			n.foundSilent = nil
		}
	}
}

// whenSilent returns a channel that is closed once the node has been found silent after since.
func (l *nodeList) whenSilent(n *node, since time.Time) <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	if n.silentAt.After(since) {
		closed := make(chan struct{})
		close(closed)
		return closed
	}
	if n.foundSilent == nil {
		n.foundSilent = make(chan struct{})
	}
	return n.foundSilent
}

func (l *nodeList) foundSilentSince(n *node, since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return n.silentAt.After(since)
}

func (l *nodeList) respondedSince(n *node, since time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return n.respondedAt.After(since)
}
