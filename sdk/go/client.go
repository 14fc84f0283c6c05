// Package boomerang is the Go SDK for Boomerang, a durable replicated scheduler.
//
//   - An [App] has typed jobs, declared with [Define], whose handlers can use durable steps.
//   - A [Client] creates and manages tasks, jobs, schedules and workflow runs.
//   - A [Worker] claims jobs from queues and runs a [Handler] for each.
//   - A [Receiver] verifies and deduplicates the webhooks that deliver tasks.
//
// Package boomerangtest starts a node with a virtual clock for tests.
package boomerang

//go:generate python3 generate.py

import (
	"bytes"
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"maps"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	forever      = time.Duration(math.MaxInt64)
	redirectsMax = 3
	// With a single address, how many new connections a call tries before it backs off.
	reconnectsMax = 2
	// Less than the 5 minutes for which the cluster remembers a request ID.
	stateChangeTimeoutMax = 4 * time.Minute
)

// Config configures a [Client]. The zero Config connects to "boomerang dev" on this machine.
type Config struct {
	// HTTP addresses of one or more nodes. Any node can serve any request.
	// Default: http://127.0.0.1:9974.
	URLs []string
	// Credentials for basic authentication.
	Client, Password string
	// An API key or a JWT, instead of Client and Password.
	Key string
	// Returns an API key or a JWT, instead of Key. It is called again after three quarters of the
	// time until expires, which may be zero, and when a node responds with status 401.
	Credentials func(context.Context) (key string, expires time.Time, err error)
	// Default: the namespace in which the client has a role.
	Namespace string
	// Time limit for a call, including its retries. A context can only shorten it. Default: 30s.
	Timeout time.Duration
	// Time limit for one HTTP request. For a worker's reports, it restarts after a long wait for a
	// connection. Default: 10s.
	AttemptTimeout time.Duration
	// How long a call that is safe to repeat waits for a response before it is also sent to the
	// next node, or on another connection if there is one address. A long poll's wait is added.
	// Other calls move on only if they are still connecting. A negative value turns this off.
	// Default: 400ms.
	HedgeDelay time.Duration
	// Follow redirects to the leader if its address is in URLs. By default, the node that receives
	// a request forwards it. Credentials never go to an address that is not in URLs.
	Redirects bool
	// For custom certificates or a proxy. It must not limit the number of connections, or long
	// polls could delay heartbeats. Its redirect policy and Timeout are ignored. To get new
	// connections after a failure, the client clones the transport if it is an [*http.Transport].
	// Only the default transport limits its TLS handshakes while a node is slow to accept them.
	HTTPClient *http.Client
	// Returns the W3C traceparent of the span in a call's context, or "". The tasks, jobs and runs
	// that the call creates join that trace.
	Traceparent func(context.Context) string
	// Receives warnings about retries, and the messages of workers. Default: [slog.Default].
	Logger *slog.Logger
}

func (c *Config) isHedgingOn() bool {
	return c.HedgeDelay >= 0
}

// Client calls a Boomerang cluster. It is safe for concurrent use; share one across the program.
//
// The client retries a failed request, on the next node if it knows several, unless a retry could
// execute the request twice. API failures are of type [*Error]. Options pointers may be nil.
//
// List methods return iterators that load pages lazily, and end after the first error. In their
// options, Limit is the page size.
//
// Methods that take the ID of a task, job or run also accept a [TaskKey], [JobKey] or [RunKey].
type Client struct {
	config    Config
	header    http.Header
	nodes     nodeList
	leaders   leaderTables
	budget    hedgeBudget
	creates   coalescer[createLane, *createCall]
	longPolls atomic.Int32 // Reads that are waiting on a node.

	cached   atomic.Pointer[credential]
	renewing chan struct{} // Held during a call of Config.Credentials.
}

// NewClient validates config and returns a client. It connects on the first call.
func NewClient(config Config) (*Client, error) {
	config.URLs = slices.Clone(config.URLs)
	if len(config.URLs) == 0 {
		config.URLs = []string{"http://127.0.0.1:9974"}
	}
	for i, address := range config.URLs {
		u, err := url.Parse(address)
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" ||
			strings.ContainsAny(address, "@?#") {
			return nil, fmt.Errorf(
				"boomerang: URLs[%d] must have the form http://HOST:PORT or https://HOST:PORT",
				i,
			)
		}
		config.URLs[i] = strings.TrimRight(address, "/")
	}
	c := &Client{
		header:   http.Header{"Content-Type": {"application/json"}},
		renewing: make(chan struct{}, 1),
	}
	switch {
	case config.Timeout < 0 || config.AttemptTimeout < 0:
		return nil, errors.New("boomerang: Timeout and AttemptTimeout must not be negative")
	case (config.Client == "") != (config.Password == ""):
		return nil, errors.New("boomerang: Client and Password must be set together")
	case config.Key != "" && config.Client != "":
		return nil, errors.New("boomerang: set either Client and Password, or Key, but not both")
	case config.Credentials != nil && (config.Key != "" || config.Client != ""):
		return nil, errors.New(
			"boomerang: Credentials cannot be combined with Key, or with Client and Password",
		)
	case !isValidKey(config.Key):
		return nil, errors.New("boomerang: Key must not contain spaces or line breaks")
	case config.Key != "":
		c.header.Set("Authorization", "Bearer "+config.Key)
	case config.Client != "":
		credentials := []byte(config.Client + ":" + config.Password)
		c.header.Set("Authorization", "Basic "+base64.StdEncoding.EncodeToString(credentials))
	}
	config.Timeout = cmp.Or(config.Timeout, 30*time.Second)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, 10*time.Second)
	config.HedgeDelay = cmp.Or(config.HedgeDelay, 400*time.Millisecond)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	shared := &http.Client{
		CheckRedirect: func(*http.Request, []*http.Request) error {
			return http.ErrUseLastResponse
		},
	}
	if config.HTTPClient != nil {
		shared.Transport = cmp.Or(config.HTTPClient.Transport, http.DefaultTransport)
		shared.Jar = config.HTTPClient.Jar
	}
	for _, address := range config.URLs {
		n := &node{url: address}
		n.http.Store(shared)
		if config.HTTPClient == nil {
			// Closing the idle connections to one node must not affect the others.
			own := *shared
			own.Transport = newTransport(config.AttemptTimeout)
			n.http.Store(&own)
		}
		c.nodes.all = append(c.nodes.all, n)
	}
	c.nodes.current.Store(c.nodes.all[0])
	c.config = config
	c.creates = coalescer[createLane, *createCall]{itemsMax: batchItemsMax, send: c.sendCreates}
	return c, nil
}

// CloseIdleConnections closes the connections that are not in use. The client remains usable.
func (c *Client) CloseIdleConnections() {
	for _, n := range c.nodes.all {
		n.http.Load().CloseIdleConnections()
	}
}

// TaskKey returns a value to pass as a task ID. It selects the latest task with this key.
func TaskKey(key string) string { return "key:" + key }

// JobKey returns a value to pass as a job ID. It selects the queue's latest job with this key.
func JobKey(queue, key string) string { return scopedKey("queue", cmp.Or(queue, "default"), key) }

// RunKey returns a value to pass as a run ID. It selects the workflow's latest run with this key.
func RunKey(workflow, key string) string { return scopedKey("workflow", workflow, key) }

// scopedKey returns PARAMETER=SCOPE/key:KEY. request.encode moves the first part into the query.
func scopedKey(parameter, scope, key string) string {
	return parameter + "=" + url.PathEscape(scope) + "/key:" + key
}

// scopeParameters names the query parameter that a key needs, by path prefix.
var scopeParameters = map[string]string{"/v1/jobs/%s": "queue", "/v1/runs/%s": "workflow"}

type request struct {
	method string
	path   string // Has a %s for each of args.
	args   []string
	query  any        // A struct whose JSON fields are the query parameters.
	values url.Values // Further query parameters.
	header http.Header
	body   any // A []byte is sent as it is, and any other value as JSON.
	resend resendMode
	claim  *claimState // Set if resend is jobClaim.
	// How long the node may hold the request. Added to the timeouts.
	wait time.Duration
	// For callers with their own retry loop. The call hedges and fails over within one
	// AttemptTimeout, but fails instead of backing off.
	noBackoff bool
	// An optional, shorter limit for a call with noBackoff.
	timeout time.Duration
	// Whether an attempt that has waited long for a connection then gets its whole timeout.
	restartsTimeout bool
	// The state to continue from, if an earlier attempt was part of a batch.
	retries *retries
	// Where to send the first attempt. Default: the current node.
	firstNode *node
}

func (r *request) limitTo(timeout time.Duration) {
	r.timeout = min(cmp.Or(r.timeout, timeout), timeout)
}

// encode returns the request's path with its query, and its body.
func (r *request) encode(namespace string) (target string, body []byte, err error) {
	values := url.Values{}
	if r.query != nil {
		var fields map[string]any
		data, err := marshal(r.query)
		if err != nil {
			return "", nil, fmt.Errorf("boomerang: cannot encode the options: %w", err)
		}
		decoder := json.NewDecoder(bytes.NewReader(data))
		decoder.UseNumber()
		_ = decoder.Decode(&fields)
		for name, field := range fields {
			items, isList := field.([]any)
			if !isList {
				items = []any{field}
			}
			for _, item := range items {
				values.Add(name, fmt.Sprint(item))
			}
		}
	}
	maps.Copy(values, r.values)
	if namespace != "" {
		values.Set("namespace", namespace)
	}
	segments := make([]any, len(r.args))
	for i, arg := range r.args {
		if arg == "" || arg == "." || arg == ".." {
			// URL normalization treats these segments as directories, even when percent-encoded.
			return "", nil, fmt.Errorf(
				"boomerang: invalid name or ID %q: must not be empty, '.' or '..'",
				arg,
			)
		}
		for prefix, parameter := range scopeParameters {
			rest, ok := strings.CutPrefix(arg, parameter+"=")
			if ok && i == 0 && strings.HasPrefix(r.path, prefix) {
				scope, key, _ := strings.Cut(rest, "/key:")
				scope, _ = url.PathUnescape(scope)
				values.Set(parameter, scope)
				arg = "key:" + key
			}
		}
		segments[i] = url.PathEscape(arg)
	}
	target = fmt.Sprintf(r.path, segments...)
	if len(values) > 0 {
		target += "?" + values.Encode()
	}
	body, isEncoded := r.body.([]byte)
	if !isEncoded && r.body != nil {
		if body, err = marshal(r.body); err != nil {
			return "", nil, fmt.Errorf("boomerang: cannot encode the request: %w", err)
		}
	}
	return target, body, nil
}

var waitParameter = regexp.MustCompile(`([?&]wait=)\w+`)

// do sends a request with retries, and decodes the response into result unless that is nil.
func (c *Client) do(ctx context.Context, r request, result any) error {
	target, body, err := r.encode(c.config.Namespace)
	if err != nil {
		return err
	}
	if r.retries == nil {
		r.retries = c.newRetries(r.wait)
	}
	if err := ctx.Err(); err != nil {
		return r.retries.final(err)
	}
	call := &hedgedCall{
		client:      c,
		ctx:         ctx,
		request:     r,
		target:      target,
		hedgeTarget: target,
		encoded:     body,
	}
	call.attemptTimeout = c.config.AttemptTimeout + r.wait
	call.header = maps.Clone(c.header)
	maps.Copy(call.header, r.header)
	switch {
	case r.method == http.MethodGet:
		call.resend = idempotent
		if r.wait > 0 {
			call.hedgeTarget = waitParameter.ReplaceAllString(target, "${1}0s")
		}
	case r.resend == stateChange:
		call.header.Set("Boomerang-Request-Id", cryptorand.Text())
		r.retries.deadline = time.Now().Add(min(c.config.Timeout, stateChangeTimeoutMax))
	case r.resend == jobClaim:
		call.header.Set("Boomerang-Request-Id", r.claim.id)
	}
	if r.noBackoff {
		call.attemptTimeout = min(call.attemptTimeout, cmp.Or(r.timeout, call.attemptTimeout),
			time.Until(r.retries.deadline))
		r.retries.deadline = time.Now().Add(call.attemptTimeout)
	} else {
		maps.Copy(call.header, traceHeader(c.traceparent(ctx)))
	}
	data, err := call.run()
	if err != nil || result == nil {
		return err
	}
	if err := json.Unmarshal(data, result); err != nil {
		return fmt.Errorf("boomerang: invalid response to %s %s: %w",
			r.method, r.retries.node.url+target, err)
	}
	return nil
}

// readResponse returns the body of a successful response, or the error of any other.
func readResponse(response *http.Response) ([]byte, error) {
	defer response.Body.Close()
	if response.StatusCode/100 != 2 {
		return nil, errorFromResponse(response)
	}
	data, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, maybeDone(err)
	}
	return data, nil
}

type connectOptions struct {
	isNew   bool          // Bypass the pooled connections.
	timeout time.Duration // Applies only if it is positive.
	// If set, it is true while the request waits for a connection.
	needsConnection *atomic.Bool
	// If set, it is called when the request has got a connection.
	onConnect func(waited time.Duration)
}

// open sends a request and waits for the response's headers. If the node rejects a key from
// Config.Credentials, open sends the request once more with a new one.
func (c *Client) open(
	ctx context.Context,
	n *node,
	options connectOptions,
	method, target string,
	header http.Header,
	body []byte,
) (*http.Response, error) {
	if c.config.Credentials == nil {
		return n.roundTrip(ctx, options, method, target, header, body)
	}
	header = maps.Clone(header)
	var rejected *credential
	for {
		current, err := c.credential(ctx, rejected)
		if err != nil {
			return nil, err
		}
		header.Set("Authorization", "Bearer "+current.key)
		response, err := n.roundTrip(ctx, options, method, target, header, body)
		if err != nil || response.StatusCode != http.StatusUnauthorized || rejected != nil {
			return response, err
		}
		response.Body.Close()
		rejected = current
	}
}

func (n *node) roundTrip(
	ctx context.Context,
	options connectOptions,
	method, target string,
	header http.Header,
	body []byte,
) (*http.Response, error) {
	// A custom transport may report neither event, which leaves the outcome unknown.
	var dialed, connected atomic.Bool
	needsConnection := options.needsConnection
	if needsConnection == nil {
		needsConnection = new(atomic.Bool)
	}
	started := time.Now()
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) {
			dialed.Store(true)
			needsConnection.Store(true)
		},
		GotConn: func(httptrace.GotConnInfo) {
			needsConnection.Store(false)
			if !connected.Swap(true) && options.onConnect != nil {
				options.onConnect(time.Since(started))
			}
		},
	})
	defer needsConnection.Store(false)
	ctx = context.WithValue(ctx, needsConnectionKey{}, needsConnection)
	if options.timeout > 0 {
		var cancel context.CancelCauseFunc
		ctx, cancel = context.WithCancelCause(ctx)
		defer time.AfterFunc(options.timeout, func() {
			if dialed.Load() && !connected.Load() {
				cancel(errors.New("connection timed out"))
			}
		}).Stop()
	}
	r, err := http.NewRequestWithContext(ctx, method, n.url+target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = header.Clone()
	client := n.http.Load()
	if options.isNew {
		client = withEmptyPool(client)
		// A custom transport keeps its pool. There, this retires the HTTP/2 connection, so that the
		// next hedge gets a new one.
		r.Close = true
	}
	response, err := client.Do(r)
	switch {
	case err == nil:
		// A node sends neither header, so a proxy has added it.
		n.isProxy.Store(response.Header["Server"] != nil || response.Header["Via"] != nil)
		return response, nil
	case dialed.Load() && !connected.Load():
		return nil, unreachable(err)
	}
	return nil, maybeDone(err)
}

func (c *Client) traceparent(ctx context.Context) string {
	if c.config.Traceparent == nil {
		return ""
	}
	return c.config.Traceparent(ctx)
}

func traceHeader(traceparent string) http.Header {
	if traceparent == "" {
		return nil
	}
	return http.Header{"Traceparent": {traceparent}}
}

// The failures of overlapping attempts raise the backoff's exponent only this far. One faulty node
// fails them all at once, and the call would otherwise sleep long after the failover.
const overlappingFailuresMax = 2

// retries is the retry state of one call.
type retries struct {
	client         *Client
	deadline       time.Time
	failures       int
	outcomeUnknown bool
	node           *node // The node of the attempt that ended last.
	// How often a node was down while another attempt was still in flight.
	overlappingFailures int
}

func (c *Client) newRetries(wait time.Duration) *retries {
	return &retries{client: c, deadline: time.Now().Add(c.config.Timeout).Add(wait)}
}

// pause waits before a retry. If the call must not be retried, it returns the call's error.
func (r *retries) pause(ctx context.Context, err error) error {
	if !isTransient(err) {
		return err
	}
	delay, mayRetry := r.delayAfter(ctx, err)
	if !mayRetry {
		return r.final(err)
	}
	return r.sleep(ctx, delay, err)
}

// delayAfter records a transient failure, and returns the delay before the next attempt.
func (r *retries) delayAfter(ctx context.Context, err error) (delay time.Duration, mayRetry bool) {
	nodes := &r.client.nodes
	// Switch nodes even if this call is not retried: the node may be hung.
	if !errors.Is(ctx.Err(), context.Canceled) {
		nodes.failOver(r.node, err, r.keepsConnections(err))
	}
	r.outcomeUnknown = r.outcomeUnknown || errors.Is(err, ErrMaybeDone)
	r.failures++
	// If a node is down, try each of the others before backing off.
	isImmediate := isNodeDown(err) && r.failures <= cmp.Or(len(nodes.all)-1, reconnectsMax)
	if !isImmediate {
		exponent := max(r.failures-r.overlappingFailures, min(r.failures, overlappingFailuresMax))
		delay = backoff(exponent, err)
	}
	return delay, delay < time.Until(r.deadline)
}

// keepsConnections reports whether a failure says nothing about the open connections.
func (r *retries) keepsConnections(err error) bool {
	if !errors.Is(err, ErrNotLeader) {
		return isConnectFailure(err)
	}
	// A proxy may be too busy to accept new connections. But not for long, because each node may
	// have a proxy of its own, behind a load balancer.
	return r.failures < reconnectsMax && r.node.isProxy.Load()
}

// sleep waits after err. If ctx ends first, it returns the call's error.
func (r *retries) sleep(ctx context.Context, delay time.Duration, err error) error {
	if ctx.Err() == nil {
		r.client.config.Logger.WarnContext(ctx, "request failed, retrying",
			"error", err, "delay", delay)
	}
	if !sleep(ctx, delay) {
		// Keep the last failure, which explains why the call took so long.
		var last *Error
		errors.As(err, &last)
		return r.final(&Error{Problem: last.Problem, cause: ctx.Err()})
	}
	return nil
}

// final returns the error of a call that gives up. After an unknown outcome, a later failure does
// not prove that the request was not executed.
func (r *retries) final(err error) error {
	if r.outcomeUnknown && !errors.Is(err, ErrMaybeDone) {
		return maybeDone(err)
	}
	return err
}

// backoff returns the jittered delay after consecutive failures, the last of which is err.
func backoff(failures int, err error) time.Duration {
	limit := min(5*time.Second, 100*time.Millisecond<<min(failures, 16))
	delay := limit/2 + rand.N(limit/2)
	if apiErr, ok := errors.AsType[*Error](err); ok {
		return max(delay, apiErr.RetryAfter())
	}
	return delay
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func fetch[T any](ctx context.Context, c *Client, r request) (*T, error) {
	result := new(T)
	if err := c.do(ctx, r, result); err != nil {
		return nil, err
	}
	return result, nil
}

// fetchPage returns the array in one field of the response, and the cursor of the next page.
func fetchPage[T any](
	ctx context.Context,
	c *Client,
	r request,
	field string,
) (items []T, next string, err error) {
	var page map[string]Value
	if err := c.do(ctx, r, &page); err != nil {
		return nil, "", err
	}
	err = errors.Join(page[field].Decode(&items), page["next"].Decode(&next))
	return items, next, err
}

func fetchList[T any](ctx context.Context, c *Client, r request, field string) ([]T, error) {
	items, _, err := fetchPage[T](ctx, c, r, field)
	return items, err
}

func paginate[T any](
	ctx context.Context,
	c *Client,
	first request,
	field string,
) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		r := first
		owner, _, _ := strings.Cut(r.path, "/%s/")
		if (owner == "/v1/runs" || owner == "/v1/jobs") && len(r.args) > 0 &&
			strings.Contains(r.args[0], "key:") {
			// Resolve the key once, so that all pages belong to the same run or job.
			get := request{method: http.MethodGet, path: owner + "/%s", args: r.args[:1]}
			item, err := fetch[struct{ ID string }](ctx, c, get)
			if err != nil {
				yield(nil, err)
				return
			}
			r.args = []string{item.ID}
		}
		for {
			items, next, err := fetchPage[*T](ctx, c, r, field)
			if err != nil {
				yield(nil, err)
				return
			}
			for _, item := range items {
				if !yield(item, nil) {
					return
				}
			}
			if next == "" {
				return
			}
			r.values = url.Values{"cursor": {next}}
		}
	}
}
