package boomerang

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// While dials take this long, only slowDialsMax run at once.
	slowDial     = 500 * time.Millisecond
	slowDialsMax = 4
	// Another starts this often, because a load balancer may have sent them all to a silent node.
	slowDialInterval = time.Second
	dialRecheck      = 25 * time.Millisecond
	// How long a dial may take, even if its request has less time.
	dialTimeoutMin = 10 * time.Second
)

// newTransport returns the default transport for one node.
func newTransport(connectTimeout time.Duration) *http.Transport {
	connectTimeout = max(connectTimeout, dialTimeoutMin)
	secure := &tlsDialer{Dialer: tls.Dialer{NetDialer: &net.Dialer{Timeout: connectTimeout}}}
	return &http.Transport{
		DialContext:    secure.NetDialer.DialContext,
		DialTLSContext: secure.dial,
		Proxy:          http.ProxyFromEnvironment,
		// HTTP/1.1 gives each request a connection, so that none waits behind a long poll.
		Protocols:           new(onlyHTTP1()),
		MaxIdleConnsPerHost: 128,
		IdleConnTimeout:     5 * time.Second, // A node closes an idle connection after 10 s.
		TLSHandshakeTimeout: connectTimeout,
		DisableCompression:  true, // Otherwise the node compresses every batch of jobs.
	}
}

// needsConnectionKey is the context key for an *atomic.Bool, which is true while the request waits
// for a connection. The context of a dial has the request's values, but does not end with it.
type needsConnectionKey struct{}

// tlsDialer opens the TLS connections to one node.
//
// A busy proxy can need longer for a handshake than a request may take. If each retry started
// another, the proxy would never catch up. So a dial outlives its request, and adds its connection
// to the transport's pool. While dials are slow, few of them start.
type tlsDialer struct {
	tls.Dialer

	mu sync.Mutex
	// When the unfinished dials started, oldest first. It omits those that a later one has
	// overtaken, because they are not waiting in the server's queue.
	queued []*time.Time
	// Whether the dial that ended last was slow. Otherwise, all waiting dials would start as soon
	// as the server has finished a few.
	wasSlow bool
}

func (d *tlsDialer) dial(ctx context.Context, network, address string) (net.Conn, error) {
	needsConnection := ctx.Value(needsConnectionKey{}).(*atomic.Bool)
	started := d.tryStart(time.Now())
	for ; started == nil; started = d.tryStart(time.Now()) {
		// Meanwhile, the transport gives the request any connection that becomes idle.
		time.Sleep(dialRecheck)
		if !needsConnection.Load() {
			return nil, errors.New("the connection is no longer needed")
		}
	}
	// The transport would cancel the dial whenever it closes its idle connections.
	connection, err := d.DialContext(context.WithoutCancel(ctx), network, address)
	d.end(started, time.Now(), err == nil)
	return connection, err
}

// tryStart returns the dial's entry in queued, or nil if it must wait.
func (d *tlsDialer) tryStart(now time.Time) *time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	if count := len(d.queued); count >= slowDialsMax {
		isSlow := d.wasSlow || now.Sub(*d.queued[0]) > slowDial
		if isSlow && now.Sub(*d.queued[count-1]) < slowDialInterval {
			return nil
		}
	}
	d.queued = append(d.queued, &now)
	return &now
}

func (d *tlsDialer) end(started *time.Time, now time.Time, isOpen bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.Index(d.queued, started)
	if i < 0 {
		return // It has been overtaken.
	}
	d.wasSlow = now.Sub(*started) > slowDial
	if isOpen {
		d.queued = d.queued[i+1:]
	} else {
		d.queued = slices.Delete(d.queued, i, i+1)
	}
}
