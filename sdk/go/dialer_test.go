package boomerang

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"
)

func TestHandshakesOfEndedCallsDoNotPileUp(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	var accepted atomic.Int32
	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				return
			}
			defer connection.Close()
			accepted.Add(1)
		}
	}()
	client := newClient(t, Config{URLs: []string{"https://" + listener.Addr().String()}})
	started := time.Now()
	for range 200 {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		_, err := client.GetQueue(ctx, "queue")
		cancel()
		equal(t, errors.Is(err, context.DeadlineExceeded), true)
		client.CloseIdleConnections()
	}
	// About 50 calls start before the first dial counts as slow.
	limit := 100 + int32(time.Since(started)/slowDialInterval)
	if count := accepted.Load(); count == 0 || count > limit {
		t.Fatalf("got %d connections, want 1 to %d", count, limit)
	}
}

func TestDialsAreLimitedOnlyWhileTheyQueue(t *testing.T) {
	var d tlsDialer
	now := time.Now()
	// startAll returns the dials that may start, of a burst of 100.
	startAll := func() (dials []*time.Time) {
		for range 100 {
			if dial := d.tryStart(now); dial != nil {
				dials = append(dials, dial)
			}
		}
		return dials
	}
	burst := startAll()
	equal(t, len(burst), 100)
	now = now.Add(slowDial + time.Millisecond)
	equal(t, len(startAll()), 0)

	// The server works through its queue.
	for _, dial := range burst {
		d.end(dial, now, true)
	}
	stuck := startAll()
	equal(t, len(stuck), slowDialsMax)

	// A load balancer has sent those to a silent node. One more gets through to another.
	now = now.Add(slowDialInterval)
	probe := startAll()
	equal(t, len(probe), 1)
	d.end(probe[0], now, true)
	d.end(stuck[0], now.Add(time.Minute), false)
	equal(t, len(startAll()), 100)
}
