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
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	forever      = time.Duration(math.MaxInt64)
	redirectsMax = 3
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
	// Time limit for one HTTP request. Default: 10s.
	AttemptTimeout time.Duration
	// Follow redirects to the leader if its address is in URLs. By default, the node that receives
	// a request forwards it. Credentials never go to an address that is not in URLs.
	Redirects bool
	// For custom certificates or a proxy. It must not limit the number of connections, or long
	// polls could delay heartbeats. Its redirect policy and Timeout are ignored.
	HTTPClient *http.Client
	// Returns the W3C traceparent of the span in a call's context, or "". The tasks, jobs and runs
	// that the call creates join that trace.
	Traceparent func(context.Context) string
	// Receives warnings about retries, and the messages of workers. Default: [slog.Default].
	Logger *slog.Logger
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
	config  Config
	http    http.Client
	header  http.Header
	current atomic.Int32 // Index of the node at which calls start.
	creates coalescer[createLane, *createCall]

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
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || strings.ContainsAny(address, "@?#") {
			return nil, fmt.Errorf("boomerang: URLs[%d] must have the form http://HOST:PORT or https://HOST:PORT", i)
		}
		config.URLs[i] = strings.TrimRight(address, "/")
	}
	c := &Client{header: http.Header{"Content-Type": {"application/json"}}, renewing: make(chan struct{}, 1)}
	switch {
	case config.Timeout < 0 || config.AttemptTimeout < 0:
		return nil, errors.New("boomerang: Timeout and AttemptTimeout must not be negative")
	case (config.Client == "") != (config.Password == ""):
		return nil, errors.New("boomerang: Client and Password must be set together")
	case config.Key != "" && config.Client != "":
		return nil, errors.New("boomerang: set either Client and Password, or Key, but not both")
	case config.Credentials != nil && (config.Key != "" || config.Client != ""):
		return nil, errors.New("boomerang: Credentials cannot be combined with Key, or with Client and Password")
	case !isValidKey(config.Key):
		return nil, errors.New("boomerang: Key must not contain spaces or line breaks")
	case config.Key != "":
		c.header.Set("Authorization", "Bearer "+config.Key)
	case config.Client != "":
		c.header.Set("Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(config.Client+":"+config.Password)))
	}
	config.Timeout = cmp.Or(config.Timeout, 30*time.Second)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, 10*time.Second)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	if config.HTTPClient != nil {
		c.http = http.Client{Transport: config.HTTPClient.Transport, Jar: config.HTTPClient.Jar}
	} else {
		// HTTP/1.1 gives each request a connection, so that none waits behind a long poll.
		protocols := new(http.Protocols)
		protocols.SetHTTP1(true)
		c.http.Transport = &http.Transport{
			Proxy:               http.ProxyFromEnvironment,
			Protocols:           protocols,
			MaxIdleConnsPerHost: 128,
			IdleConnTimeout:     20 * time.Second,
			TLSHandshakeTimeout: config.AttemptTimeout,
			DisableCompression:  true, // Otherwise the node compresses every batch of jobs.
		}
	}
	c.http.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	c.config = config
	c.creates = coalescer[createLane, *createCall]{itemsMax: batchItemsMax, send: c.sendCreates}
	return c, nil
}

// CloseIdleConnections closes the connections that are not in use. The client remains usable.
func (c *Client) CloseIdleConnections() { c.http.CloseIdleConnections() }

// TaskKey returns a value to pass as a task ID. It selects the latest task with this key.
func TaskKey(key string) string { return "key:" + key }

// JobKey returns a value to pass as a job ID. It selects the queue's latest job with this key.
func JobKey(queue, key string) string { return scopedKey("queue", cmp.Or(queue, "default"), key) }

// RunKey returns a value to pass as a run ID. It selects the workflow's latest run with this key.
func RunKey(workflow, key string) string { return scopedKey("workflow", workflow, key) }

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
	// Resend the request even if its outcome is unknown. Implied by GET.
	idempotent bool
	// How long the node may hold the request. Added to the timeouts.
	wait time.Duration
	// If set, disables retries and limits the only attempt. For callers with their own retry loop.
	once time.Duration
	// The state to continue from, if an earlier attempt was part of a batch.
	retries *retries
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
			return "", nil, fmt.Errorf("boomerang: invalid name or ID %q: must not be empty, '.' or '..'", arg)
		}
		for prefix, parameter := range scopeParameters {
			if rest, ok := strings.CutPrefix(arg, parameter+"="); ok && i == 0 && strings.HasPrefix(r.path, prefix) {
				scope, key, _ := strings.Cut(rest, "/key:")
				scope, _ = url.PathUnescape(scope)
				values.Set(parameter, scope)
				arg = "key:" + key
			}
		}
		// A retry by key may find another item than the first attempt did.
		if i == 0 && r.method == http.MethodPost && strings.HasPrefix(arg, "key:") {
			r.idempotent = false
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

// do sends a request with retries, and decodes the response into result unless that is nil.
func (c *Client) do(ctx context.Context, r request, result any) error {
	target, body, err := r.encode(c.config.Namespace)
	if err != nil {
		return err
	}
	header := maps.Clone(c.header)
	maps.Copy(header, r.header)
	if r.once == 0 {
		maps.Copy(header, traceHeader(c.traceparent(ctx)))
	}
	state := r.retries
	if state == nil {
		state = c.newRetries(r.wait)
	}
	redirects := 0
	if c.config.Redirects {
		redirects = redirectsMax
	}
	for node := int(c.current.Load()); ; {
		if err := ctx.Err(); err != nil {
			return state.final(err)
		}
		attemptHeader := header
		if redirects > 0 {
			attemptHeader = maps.Clone(header)
			attemptHeader.Set("Prefer", "redirect")
		}
		timeout := min(c.config.AttemptTimeout+r.wait, time.Until(state.deadline), cmp.Or(r.once, forever))
		location, err := c.attempt(ctx, timeout, r.method, c.config.URLs[node]+target, attemptHeader, body, result)
		if err == nil {
			return nil
		}
		if location != "" && redirects > 0 {
			// If the leader is not configured, ask the same node again to forward the request.
			leader := slices.IndexFunc(c.config.URLs, func(u string) bool { return strings.HasPrefix(location, u+"/v1/") })
			if redirects--; leader < 0 {
				redirects = 0
			} else {
				node = leader
			}
			continue
		}
		// Switch nodes even if this call is not retried: the node may be hung.
		if isTransient(err) && !errors.Is(ctx.Err(), context.Canceled) {
			c.rotateFrom(node)
		}
		if r.once > 0 || (errors.Is(err, ErrMaybeDone) && !r.idempotent && r.method != http.MethodGet) {
			return err
		}
		if err := state.pause(ctx, err); err != nil {
			return err
		}
		// Fall back to forwarding: a node may be able to reach a leader that this client cannot.
		node, redirects = int(c.current.Load()), 0
	}
}

// attempt sends one request. If the response is a redirect, it returns the location and an error.
func (c *Client) attempt(
	ctx context.Context, timeout time.Duration, method, address string, header http.Header, body []byte, result any,
) (location string, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := c.open(ctx, method, address, header, body)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusTemporaryRedirect {
		location = response.Header.Get("Location")
	}
	if response.StatusCode/100 != 2 {
		return location, errorFromResponse(response)
	}
	data, err := io.ReadAll(response.Body)
	if err != nil {
		return "", maybeDone(err)
	}
	if result != nil {
		if err := json.Unmarshal(data, result); err != nil {
			return "", fmt.Errorf("boomerang: invalid response to %s %s: %w", method, address, err)
		}
	}
	return "", nil
}

// open sends a request and waits for the response's headers. If the node rejects a key from
// Config.Credentials, open sends the request once more with a new one.
func (c *Client) open(ctx context.Context, method, address string, header http.Header, body []byte) (*http.Response, error) {
	if c.config.Credentials == nil {
		return c.roundTrip(ctx, method, address, header, body)
	}
	header = maps.Clone(header)
	for rejected := (*credential)(nil); ; {
		current, err := c.credential(ctx, rejected)
		if err != nil {
			return nil, err
		}
		header.Set("Authorization", "Bearer "+current.key)
		response, err := c.roundTrip(ctx, method, address, header, body)
		if err != nil || response.StatusCode != http.StatusUnauthorized || rejected != nil {
			return response, err
		}
		response.Body.Close()
		rejected = current
	}
}

func (c *Client) roundTrip(ctx context.Context, method, address string, header http.Header, body []byte) (*http.Response, error) {
	// A custom transport may report neither event, which leaves the outcome unknown.
	var dialed, connected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { dialed.Store(true) },
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) },
	})
	r, err := http.NewRequestWithContext(ctx, method, address, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = header.Clone()
	response, err := c.http.Do(r)
	switch {
	case err == nil:
		return response, nil
	case dialed.Load() && !connected.Load():
		return nil, unreachable(err)
	}
	return nil, maybeDone(err)
}

// rotateFrom moves on to the next node, unless another call has already done so.
func (c *Client) rotateFrom(node int) {
	c.current.CompareAndSwap(int32(node), int32((node+1)%len(c.config.URLs)))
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

// retries is the retry state of one call.
type retries struct {
	client         *Client
	deadline       time.Time
	failures       int
	outcomeUnknown bool
}

func (c *Client) newRetries(wait time.Duration) *retries {
	return &retries{client: c, deadline: time.Now().Add(c.config.Timeout).Add(wait)}
}

// pause waits before a retry. If the call must not be retried, it returns the call's error.
func (r *retries) pause(ctx context.Context, err error) error {
	if !isTransient(err) {
		return err
	}
	r.outcomeUnknown = r.outcomeUnknown || errors.Is(err, ErrMaybeDone)
	r.failures++
	delay := backoff(r.failures, err)
	if errors.Is(err, ErrUnreachable) && r.failures < len(r.client.config.URLs) {
		// Try each of the other nodes once before backing off.
		delay = 0
	}
	if delay >= time.Until(r.deadline) {
		return r.final(err)
	}
	if ctx.Err() == nil {
		r.client.config.Logger.WarnContext(ctx, "request failed, retrying", "error", err, "delay", delay)
	}
	if !sleep(ctx, delay) {
		// Keep the last failure, which explains why the call took so long.
		var last *Error
		errors.As(err, &last)
		return r.final(&Error{last.Problem, ctx.Err()})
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
	if apiErr := (*Error)(nil); errors.As(err, &apiErr) {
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
func fetchPage[T any](ctx context.Context, c *Client, r request, field string) (items []T, next string, err error) {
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

func paginate[T any](ctx context.Context, c *Client, first request, field string) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		r := first
		if strings.HasPrefix(r.path, "/v1/runs/%s") && strings.Contains(r.args[0], "key:") {
			// Resolve the key once, so that all pages belong to the same run.
			run, err := c.GetRun(ctx, r.args[0])
			if err != nil {
				yield(nil, err)
				return
			}
			r.args = []string{run.ID}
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
