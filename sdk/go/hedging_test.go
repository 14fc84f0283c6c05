package boomerang

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// countedNode responds when answer returns true. Otherwise it stays silent.
func countedNode(t *testing.T, answer func(*http.Request) bool) (string, *atomic.Int32) {
	requests := new(atomic.Int32)
	return fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		io.Copy(io.Discard, r.Body)
		if answer(r) {
			io.WriteString(w, "{}")
		} else {
			<-r.Context().Done()
		}
	}), requests
}

func always(*http.Request) bool { return true }
func never(*http.Request) bool  { return false }

func getQueues(t *testing.T, client *Client, count int) {
	errs := make(chan error)
	for range count {
		go func() { _, err := client.GetQueue(t.Context(), "queue"); errs <- err }()
	}
	for range count {
		check(<-errs)
	}
}

func reject(w http.ResponseWriter, code string) {
	w.Header().Set("Content-Type", "application/problem+json")
	w.WriteHeader(http.StatusServiceUnavailable)
	fmt.Fprintf(w, `{"code": %q, "status": 503, "retry_after_ms": 3600000}`, code)
}

func TestAllCallsLeaveSilentNode(t *testing.T) {
	// Copies of the reads can arrive after their calls have returned, so only the write counts.
	var lostWrite atomic.Bool
	silent, _ := countedNode(t, func(r *http.Request) bool {
		lostWrite.CompareAndSwap(false, r.Method == http.MethodPost)
		return false
	})
	working, _ := countedNode(t, always)
	client := hedgingClient(t, Config{URLs: []string{silent, working}})
	// The budget alone would need three minutes.
	getQueues(t, client, 200)
	check(sendUnsafe(t, client))
	equal(t, lostWrite.Load(), false)
	equal(t, client.nodes.next(client.nodes.all[1]).url, working)
}

func TestFailedHedgesDoNotLengthenBackoff(t *testing.T) {
	client := hedgingClient(t, Config{URLs: []string{"http://one", "http://two"}})
	call := &hedgedCall{client: client, ctx: t.Context()}
	call.resend = idempotent
	call.retries = client.newRetries(0)
	call.addAttempt(client.nodes.all[0])
	for range 5 {
		hedge := call.addAttempt(client.nodes.all[1])
		hedge.err = maybeDone(io.EOF)
		next := must(call.afterFailure(hedge))
		if next.kind != retryAttempt || next.delay > 400*time.Millisecond {
			t.Fatalf("got %+v, want a retry within 400 ms", next)
		}
	}
}

func TestHedgesStayWithinBudget(t *testing.T) {
	const calls = 300
	node, requests := countedNode(
		t,
		func(*http.Request) bool { time.Sleep(100 * time.Millisecond); return true },
	)
	client := hedgingClient(
		t,
		Config{URLs: []string{node, node + "/b"}, HedgeDelay: 20 * time.Millisecond},
	)
	// Responses to other calls show that the nodes are slow, and not silent.
	for _, n := range client.nodes.all {
		n.respondedAt = time.Now().Add(testTimeout)
	}
	started := time.Now()
	getQueues(t, client, calls)
	extra := int(requests.Load()) - calls
	limit := tokensMax + calls/10 + int(time.Since(started).Seconds()) + 1
	if extra == 0 || extra > limit {
		t.Fatalf("got %d extra requests, want 1 to %d", extra, limit)
	}
}

func TestLargeRequestIsHedgedOnlyOnce(t *testing.T) {
	slowly := func(*http.Request) bool { time.Sleep(600 * time.Millisecond); return true }
	node, requests := countedNode(t, slowly)
	client := hedgingClient(t, Config{URLs: []string{node}, HedgeDelay: 50 * time.Millisecond})
	check(
		client.SignalJob(t.Context(), "job", "go", JobSignal{Payload: strings.Repeat("x", 40_000)}),
	)
	equal(t, requests.Load() <= 2, true)
}

func TestSlowFirstAttemptOutlivesHedges(t *testing.T) {
	hedges := make(chan struct{}, 100)
	var hasFirst atomic.Bool
	node, _ := countedNode(t, func(*http.Request) bool {
		if hasFirst.Swap(true) {
			hedges <- struct{}{}
			return false
		}
		for range inFlightMax + 1 {
			<-hedges
		}
		return true
	})
	getQueues(t, hedgingClient(t, Config{URLs: []string{node}, HedgeDelay: 200 * time.Millisecond}),
		1)
}

func TestCallIsNotHedgedIfUnsafeOrTurnedOff(t *testing.T) {
	silent, _ := countedNode(t, never)
	working, repeated := countedNode(t, always)
	config := Config{
		URLs:       []string{silent, working},
		Timeout:    500 * time.Millisecond,
		HedgeDelay: 200 * time.Millisecond,
	}
	err := sendUnsafe(t, newClient(t, config))
	is(t, err, ErrMaybeDone)
	config.HedgeDelay = -1
	_, err = newClient(t, config).GetQueue(t.Context(), "queue")
	is(t, err, ErrMaybeDone)
	equal(t, repeated.Load(), 0)
}

// scriptedNode gives one reply per request: an error code, an HTTP status from a proxy, or "" for
// silence. Later requests succeed. The function returns a header's value in each request so far.
func scriptedNode(t *testing.T, replies ...any) (string, func(header string) []string) {
	var mu sync.Mutex
	var headers []http.Header
	address := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		mu.Lock()
		index := len(headers)
		headers = append(headers, r.Header)
		mu.Unlock()
		if index >= len(replies) {
			io.WriteString(w, "{}")
		} else if status, ok := replies[index].(int); ok {
			w.Header().Set("Retry-After", "3600")
			w.WriteHeader(status)
		} else if replies[index] == "" {
			<-r.Context().Done()
		} else {
			reject(w, replies[index].(string))
		}
	})
	return address, func(name string) (values []string) {
		mu.Lock()
		defer mu.Unlock()
		for _, header := range headers {
			values = append(values, header.Get(name))
		}
		return values
	}
}

func TestCopiesOfStateChangeShareRequestID(t *testing.T) {
	seen := map[string]bool{}
	for i, call := range []func(*Client){
		func(c *Client) { must(c.GetQueue(t.Context(), "queue")) },
		func(c *Client) { must(c.PauseQueue(t.Context(), "queue")) },
		func(c *Client) { check(c.DeleteQueue(t.Context(), "queue")) },
		func(c *Client) { must(c.CancelJob(t.Context(), JobKey("queue", "key"))) },
		func(c *Client) { must(c.UpdateTask(t.Context(), "id", TaskUpdate{})) },
	} {
		node, sent := scriptedNode(t, "maybe_done", "")
		call(hedgingClient(t, Config{URLs: []string{node}, HedgeDelay: 50 * time.Millisecond}))
		ids := sent("Boomerang-Request-Id")
		equal(t, ids[1:3], []string{ids[0], ids[0]})
		// Only the first call is a read.
		equal(t, ids[0] == "", i == 0)
		equal(t, seen[ids[0]], false)
		seen[ids[0]] = true
	}
}

func TestProxyErrorIsRetriedAtOnce(t *testing.T) {
	for _, status := range []int{502, 503, 504} {
		proxy, _ := scriptedNode(t, status, status)
		check(newClient(t, Config{URLs: []string{proxy}}).DeleteQueue(t.Context(), "queue"))
	}
}

func TestHedgeThatWinsQuicklyCostsNoToken(t *testing.T) {
	proxy, _ := scriptedNode(t, "")
	client := hedgingClient(t, Config{URLs: []string{proxy}, HedgeDelay: time.Second})
	getQueues(t, client, 1)
	equal(t, client.budget.tokens >= tokensMax, true)
}

func TestWaitsLengthenAndLeaveSilentNode(t *testing.T) {
	const waits = 150
	var lengths sync.Map
	var arrived sync.WaitGroup
	arrived.Add(waits + 1)
	silent, _ := countedNode(t, func(r *http.Request) bool {
		if wait := parseDuration(r.URL.Query().Get("wait")); wait > 0 {
			lengths.Store(wait, true)
			arrived.Done()
		}
		return false
	})
	working := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		arrived.Wait()
		if wait := r.URL.Query().Get("wait"); wait != "0s" {
			t.Errorf("a hedge waits for %s", wait)
		}
		io.WriteString(w, `{"state": "succeeded"}`)
	})
	client := hedgingClient(t, Config{URLs: []string{silent, working}})
	var calls sync.WaitGroup
	for range waits {
		calls.Go(func() { must(client.WaitForJob(t.Context(), "id")) })
	}
	check(
		client.do(
			t.Context(),
			request{
				method: http.MethodGet,
				path:   "/",
				values: url.Values{"wait": {"1h"}},
				wait:   time.Hour,
			},
			nil,
		),
	)
	calls.Wait()
	for _, wait := range []time.Duration{time.Second, 1500 * time.Millisecond} {
		if _, ok := lengths.Load(wait); !ok {
			t.Errorf("no long poll of %s", wait)
		}
	}
}

func TestClaimIsRepeatedFromFirstUnknownOutcome(t *testing.T) {
	node, sent := scriptedNode(t, "not_leader", "maybe_done", "overloaded", "unauthorized")
	worker := must(
		NewWorker(newClient(t, Config{URLs: []string{node}}),
			WorkerConfig{Handlers: map[string]Handler{"": doNothing}}),
	)
	worker.ctx = t.Context()
	must(worker.sendClaim(worker.request("/poll", nil), nil))
	equal(t, sent("Boomerang-Repeat"), []string{"", "", "true", "true", "true"})
	ids := sent("Boomerang-Request-Id")
	equal(t, ids[0] != "" && ids[0] == ids[4], true)
}

func TestOnlyConfirmedRejectionEndsWorker(t *testing.T) {
	for name, want := range map[string]struct{ addresses, rejections int }{
		"one address":   {1, 2},
		"two addresses": {2, 1},
	} {
		t.Run(name, func(t *testing.T) {
			var requests atomic.Int32
			node := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) {
				if int(requests.Add(1)) == want.rejections+1 {
					io.WriteString(w, "{}")
				} else {
					w.Header().Set("Content-Type", "application/problem+json")
					w.WriteHeader(http.StatusUnauthorized)
					io.WriteString(w, `{"code": "unauthorized", "status": 401}`)
				}
			})
			client := newClient(t, Config{URLs: []string{node, node + "/b"}[:want.addresses]})
			worker := must(
				NewWorker(client, WorkerConfig{Handlers: map[string]Handler{"": doNothing}}),
			)
			is(t, worker.Run(t.Context()), ErrUnauthorized)
			equal(t, worker.registered, true)
		})
	}
}

func TestUnsafeCallFailsOverWhileConnecting(t *testing.T) {
	// The kernel accepts the connection, but the TLS handshake never ends.
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	working, requests := countedNode(t, always)
	check(
		sendUnsafe(
			t,
			hedgingClient(
				t,
				Config{URLs: []string{"https://" + listener.Addr().String(), working}},
			),
		),
	)
	equal(t, requests.Load(), 1)
}

func TestRejectedHedgeMovesOnAndKeepsOutcomeUnknown(t *testing.T) {
	silent, _ := countedNode(t, never)
	cutOff := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) { reject(w, "not_leader") })
	working, _ := countedNode(t, always)
	getQueues(t, hedgingClient(t, Config{URLs: []string{silent, cutOff, working}}), 1)

	busy := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(
			w,
			`{"results": [{"problem": {"code": "overloaded", "retry_after_ms": 3600000}}]}`,
		)
	})
	client := hedgingClient(t, Config{URLs: []string{silent, busy}})
	results := must(client.CreateJobs(t.Context(), []NewJob{{}}))
	is(t, results[0].Err, ErrMaybeDone)
}

func TestBatchLeavesNodeThatRejectsItsItems(t *testing.T) {
	cutOff := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(
			w,
			`{"results": [{"problem": {"code": "not_leader", "retry_after_ms": 3600000}}]}`,
		)
	})
	client := newClient(t, Config{URLs: []string{cutOff, nodeURL}})
	check(must(client.CreateJobs(t.Context(), []NewJob{{Queue: t.Name()}}))[0].Err)
}

func TestSingleAddressGetsNewConnection(t *testing.T) {
	for _, name := range []string{
		"HTTP/1.1", "HTTP/2", "HTTP/2 wrapped", "HTTP/1.1 not_leader", "HTTP/2 not_leader",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var dead atomic.Value // The client's end of the first connection.
			server := httptest.NewUnstartedServer(
				http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					switch {
					case dead.CompareAndSwap(nil, r.RemoteAddr) || dead.Load() != r.RemoteAddr:
						io.WriteString(w, "{}")
					case strings.HasSuffix(name, "not_leader"):
						reject(w, "not_leader")
					default:
						<-r.Context().Done()
					}
				}),
			)
			server.EnableHTTP2 = strings.HasPrefix(name, "HTTP/2")
			server.StartTLS()
			t.Cleanup(server.Close)
			httpClient := server.Client()
			calls := 1
			if name == "HTTP/2" {
				calls = 200
			} else if name == "HTTP/2 wrapped" {
				httpClient = &http.Client{
					Transport: struct{ http.RoundTripper }{httpClient.Transport},
				}
			}
			client := hedgingClient(t, Config{URLs: []string{server.URL}, HTTPClient: httpClient})
			getQueues(t, client, 1)
			getQueues(t, client, calls)
			check(sendUnsafe(t, client))
		})
	}
}

func TestOnlyThirdRejectionThroughHTTPProxyReplacesConnection(t *testing.T) {
	addresses := make(chan string, 4)
	url := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Server", "nginx")
		if addresses <- r.RemoteAddr; len(addresses) <= 3 {
			w.Header().Set("Content-Type", "application/problem+json")
			w.WriteHeader(http.StatusServiceUnavailable)
			io.WriteString(w, `{"code": "not_leader", "status": 503}`)
		} else {
			io.WriteString(w, "{}")
		}
	})
	getQueues(t, hedgingClient(t, Config{URLs: []string{url}, HedgeDelay: -1}), 1)
	first := <-addresses
	equal(t, [3]bool{<-addresses == first, <-addresses == first, <-addresses == first},
		[3]bool{true, true, false})
}

// freezableNode forwards requests to the shared node. It passes each response to hold first.
func freezableNode(t *testing.T, hold func(*http.Response)) string {
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(nodeURL)))
	proxy.ModifyResponse = func(response *http.Response) error { hold(response); return nil }
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) {}
	return fakeNode(t, proxy.ServeHTTP)
}

func TestWorkerKeepsLeaseThroughSilentNode(t *testing.T) {
	var isFrozen atomic.Bool
	frozen := freezableNode(t, func(r *http.Response) {
		if isFrozen.Load() {
			<-r.Request.Context().Done()
		}
	})
	client := hedgingClient(t, Config{URLs: []string{frozen, nodeURL}})
	extended := make(chan error)
	ids, _ := startWorker(
		t,
		client,
		WorkerConfig{HeartbeatInterval: time.Second},
		func(ctx context.Context, job *Job, lease *Lease) (any, error) {
			isFrozen.Store(true)
			sleep(ctx, lease.Remaining())
			extended <- ctx.Err()
			return nil, nil
		},
		NewJob{},
	)
	check(<-extended)
	equal(t, must(client.WaitForJob(t.Context(), ids[0])).State, JobStateSucceeded)
}

func TestJobWhoseClaimResponseIsLostRunsOnce(t *testing.T) {
	// Drops the first poll response and the first report response that have a lease.
	var lost sync.Map
	proxy := freezableNode(t, func(r *http.Response) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		action := path.Base(r.Request.URL.Path)
		if bytes.Contains(body, []byte(`"valid_for_ms"`)) && action != "heartbeat" {
			if _, wasLost := lost.Swap(action, true); !wasLost {
				<-r.Request.Context().Done()
			}
		}
	})
	var runs atomic.Int32
	job := NewJob{Retry: &RetryPolicy{Attempts: 1}}
	client := hedgingClient(t, Config{URLs: []string{proxy}})
	ids, stop := startWorker(
		t,
		client,
		WorkerConfig{},
		func(context.Context, *Job, *Lease) (any, error) {
			runs.Add(1)
			return nil, nil
		},
		job,
		job,
	)
	for _, id := range ids {
		equal(t, must(client.WaitForJob(t.Context(), id)).State, JobStateSucceeded)
	}
	check(stop())
	equal(t, runs.Load(), 2)
}

// A proxy that is short of CPU time serves its connections, but is slow to accept new ones.
func TestCallsKeepWorkingConnectionWhileNoneCanBeOpened(t *testing.T) {
	arrived, release := make(chan struct{}), make(chan struct{})
	url, _ := countedNode(t, func(r *http.Request) bool {
		if path.Base(r.URL.Path) == "held" {
			close(arrived)
			<-release
		}
		return true
	})
	client := hedgingClient(t, Config{URLs: []string{url}, HedgeDelay: -1})
	only := client.nodes.all[0]
	transport := only.http.Load().Transport.(*http.Transport)
	dial := transport.DialContext
	var dials atomic.Int32
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		count := dials.Add(1)
		if count == 2 {
			close(release)
		}
		if count > 1 {
			<-t.Context().Done()
		}
		return dial(ctx, network, address)
	}
	fail := func(err error) {
		retries := client.newRetries(0)
		retries.node = only
		retries.delayAfter(t.Context(), err)
	}
	held := make(chan error)
	go func() { _, err := client.GetQueue(t.Context(), "held"); held <- err }()
	<-arrived
	// Another call has timed out while the only connection was in use.
	fail(maybeDone(context.DeadlineExceeded))
	getQueues(t, client, 5)
	check(<-held)

	fail(unreachable(context.DeadlineExceeded))
	getQueues(t, client, 1)
}

func TestOnlyFirstHedgeUsesPoolOfRespondingHTTPProxy(t *testing.T) {
	for _, test := range []struct{ isProxy, hasResponded, usesPool bool }{
		{true, true, true}, {true, false, false}, {false, true, false},
	} {
		client := hedgingClient(t, Config{URLs: []string{"http://one"}})
		only := client.nodes.all[0]
		call := &hedgedCall{client: client, ctx: t.Context()}
		call.retries = client.newRetries(0)
		first := call.addAttempt(only)
		only.isProxy.Store(test.isProxy)
		if test.hasResponded {
			only.respondedAt = first.started.Add(time.Millisecond)
		}
		equal(t, call.addAttempt(only).options.isNew, !test.usesPool)
		equal(t, call.addAttempt(only).options.isNew, true)
	}
}

func TestShortTimeoutRestartsAfterLongWaitForConnection(t *testing.T) {
	client := newClient(t, Config{URLs: []string{"http://one"}})
	for wait, want := range map[time.Duration]time.Duration{
		100 * time.Millisecond: time.Second,
		900 * time.Millisecond: 1900 * time.Millisecond,
	} {
		synctest.Test(t, func(t *testing.T) {
			call := &hedgedCall{client: client, ctx: t.Context(), attemptTimeout: time.Second}
			call.restartsTimeout = true
			call.retries = client.newRetries(0)
			a := call.addAttempt(client.nodes.all[0])
			time.Sleep(wait)
			a.options.onConnect(wait)
			<-a.ctx.Done()
			equal(t, time.Since(a.started), want)
		})
	}
}
