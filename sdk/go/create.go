package boomerang

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net/http"
	"regexp"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// An item above this size gets its own request, so that it does not delay smaller ones.
const coalescedBytesMax = 64 << 10

const (
	slotCount = 4096
	// Generated keys name the same slot for this long, or until they would fill a batch request.
	slotWindow = 50 * time.Millisecond
)

var currentSlot struct {
	sync.Mutex
	prefix   string
	endsAt   time.Time
	keysLeft int
	// Calls that wait for a batch. They keep the slot, so that the batch has only one.
	waitingCalls atomic.Int64
}

// randomKey generates an idempotency key of the form ~SLOT~RANDOM. The slot selects the shard, so
// items that are created together share a Raft log entry.
func randomKey() string {
	unique := rand.Text()
	currentSlot.Lock()
	defer currentSlot.Unlock()
	now := time.Now()
	isOver := now.After(currentSlot.endsAt) && currentSlot.waitingCalls.Load() == 0
	if isOver || currentSlot.keysLeft == 0 {
		currentSlot.prefix = fmt.Sprintf("~%d~", mathrand.N(slotCount))
		currentSlot.endsAt = now.Add(slotWindow)
		currentSlot.keysLeft = batchItemsMax
	}
	currentSlot.keysLeft--
	return currentSlot.prefix + unique
}

// CreateTask creates a task, and returns once a quorum of nodes has it on disk.
//
// Concurrent calls share batch requests, but each keeps its own error, retries and context. A task
// without an IdempotencyKey gets a random one, so that the client's retries are safe.
func (c *Client) CreateTask(ctx context.Context, task NewTask) (*TaskCreated, error) {
	return create[TaskCreated](ctx, c, task)
}

// CreateJob adds a job to a queue, and returns once a quorum of nodes has it on disk. Concurrent
// calls and retries work as for [Client.CreateTask].
func (c *Client) CreateJob(ctx context.Context, job NewJob) (*JobCreated, error) {
	return create[JobCreated](ctx, c, job)
}

// Result is the outcome for one item of a batch. Exactly one field is set.
type Result[T any] struct {
	Created *T
	Err     error
}

// CreateTasks creates tasks in batches of up to 1,000 tasks or 1 MB. It returns one result per
// task, in input order. Tasks that fail with a transient error are retried.
//
// If a whole batch fails, for example because a task is malformed, CreateTasks stops and returns
// that error together with the results. Earlier batches remain stored, and the other tasks have an
// Err.
func (c *Client) CreateTasks(ctx context.Context, tasks []NewTask) ([]Result[TaskCreated], error) {
	return createAll[TaskCreated](ctx, c, tasks)
}

// CreateJobs is like [Client.CreateTasks]. The jobs may belong to different queues.
func (c *Client) CreateJobs(ctx context.Context, jobs []NewJob) ([]Result[JobCreated], error) {
	return createAll[JobCreated](ctx, c, jobs)
}

// createLane holds what all items of a batch have in common.
type createLane struct {
	resource    string // "tasks" or "jobs"
	queue       string
	traceparent string
}

// newItem is an encoded task or job.
type newItem struct {
	lane                createLane
	body                []byte
	key, idempotencyKey string
	placement           string // The idempotency key as sent, unless another key selects the shard.
	index               int    // Position in the input of CreateTasks or CreateJobs.
}

func (i *newItem) size() int { return len(i.body) }

type creatable interface{ encode() (newItem, error) }

func (t NewTask) encode() (newItem, error) {
	item := newItem{
		lane:           createLane{resource: "tasks"},
		key:            t.Key,
		idempotencyKey: t.IdempotencyKey,
	}
	if t.IdempotencyKey == "" {
		// The key only has to outlive this call's retries, and takes disk space on each replica.
		t.IdempotencyKey, t.IdempotencyTTL = randomKey(), cmp.Or(t.IdempotencyTTL, time.Hour)
	}
	if t.Key == "" {
		item.placement = t.IdempotencyKey
	}
	var err error
	item.body, err = t.MarshalJSON()
	return item, err
}

func (j NewJob) encode() (newItem, error) {
	lane := createLane{resource: "jobs", queue: cmp.Or(j.Queue, "default")}
	item := newItem{lane: lane, key: j.Key, idempotencyKey: j.IdempotencyKey}
	if j.IdempotencyKey == "" {
		j.IdempotencyKey = randomKey()
	}
	if j.Key == "" && j.ConcurrencyKey == "" {
		item.placement = j.IdempotencyKey
	}
	var err error
	item.body, err = j.MarshalJSON()
	return item, err
}

// createCall is a call of CreateTask or CreateJob that waits in the coalescer.
type createCall struct {
	newItem
	// Set by whichever comes first: the sender that takes the item, or the caller that gives up.
	taken atomic.Bool
	// Sends the item in its own request, with retries.
	sendAlone func(outcomeUnknown bool)
	// Makes the caller back off, and then join another batch.
	backOff func(err error, batch *retries)
	// Completes the call with the item's result in a batch.
	succeed func(json.RawMessage)
}

func create[T any](ctx context.Context, c *Client, input creatable) (*T, error) {
	item, err := input.encode()
	if err != nil {
		return nil, fmt.Errorf("boomerang: cannot encode the request: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	r := request{
		method:  http.MethodPost,
		path:    "/v1/" + item.lane.resource,
		body:    item.body,
		resend:  idempotent,
		retries: c.newRetries(0),
	}
	if item.size() > coalescedBytesMax {
		return fetch[T](ctx, c, r)
	}
	item.lane.traceparent = c.traceparent(ctx)
	for {
		result, mayRetry := coalesce[T](ctx, c, item, r)
		if !mayRetry {
			return result.Created, result.Err
		}
		if err := r.retries.pause(ctx, result.Err); err != nil {
			return nil, err
		}
		// A batch could outlast the call's deadline.
		if time.Until(r.retries.deadline) < c.config.Timeout/2 {
			return fetch[T](ctx, c, r)
		}
	}
}

// coalesce sends the item together with those of concurrent calls. r is its own request.
func coalesce[T any](
	ctx context.Context,
	c *Client,
	item newItem,
	r request,
) (_ Result[T], mayRetry bool) {
	done := make(chan Result[T], 1)
	rejected := make(chan error, 1)
	call := &createCall{newItem: item}
	var alone atomic.Bool
	call.sendAlone = func(outcomeUnknown bool) {
		alone.Store(true)
		r.retries.outcomeUnknown = r.retries.outcomeUnknown || outcomeUnknown
		created, err := fetch[T](ctx, c, r)
		done <- Result[T]{created, err}
	}
	call.succeed = func(data json.RawMessage) { done <- decodeResult[T](data) }
	call.backOff = func(err error, batch *retries) {
		r.retries.node = batch.node
		r.retries.outcomeUnknown = r.retries.outcomeUnknown || batch.outcomeUnknown
		rejected <- err
	}
	currentSlot.waitingCalls.Add(1)
	c.creates.add(call.lane, call)
	select {
	case result := <-done:
		return result, false
	case err := <-rejected:
		return Result[T]{Err: err}, true
	case <-ctx.Done():
	}
	switch {
	case !call.taken.Swap(true):
		// The item was not sent, and now never will be.
		return Result[T]{Err: r.retries.final(ctx.Err())}, false
	case alone.Load():
		// The request ends with ctx, and its error tells whether it may have been executed.
		return <-done, false
	}
	return Result[T]{Err: maybeDone(ctx.Err())}, false
}

// sendCreates sends one batch, once. It resends each item that fails in a request of its own, which
// gives the item the same retries and the same error as a lone call. Those requests would worsen
// an overload, so items that are rejected as overloaded join a later batch instead.
func (c *Client) sendCreates(lane createLane, calls []*createCall) {
	currentSlot.waitingCalls.Add(-int64(len(calls)))
	var batch []*createCall
	var items []*newItem
	keys := map[string]bool{}
	for _, call := range calls {
		switch {
		case call.taken.Swap(true):
			// The caller has given up.
		case (call.key != "" && keys[call.key]) ||
			(call.idempotencyKey != "" && keys[call.idempotencyKey]):
			// The batch already has an item with this key.
			go call.sendAlone(false)
		default:
			keys[call.key], keys[call.idempotencyKey] = true, true
			batch = append(batch, call)
			items = append(items, &call.newItem)
		}
	}
	if len(batch) <= 1 {
		for _, call := range batch {
			call.sendAlone(false)
		}
		return
	}
	// Leave the calls time to retry.
	r := request{
		noBackoff: true,
		timeout:   c.config.Timeout / 2,
		header:    traceHeader(lane.traceparent),
		retries:   c.newRetries(0),
	}
	results, err := c.sendBatch(context.Background(), r, items)
	for i, call := range batch {
		itemErr := err
		if err == nil {
			itemErr = resultError(results[i])
		}
		if errors.Is(itemErr, ErrOverloaded) {
			call.backOff(itemErr, r.retries)
		} else if itemErr != nil {
			go call.sendAlone(r.retries.outcomeUnknown || errors.Is(itemErr, ErrMaybeDone))
		} else {
			call.succeed(results[i])
		}
	}
}

// sendBatch sends items of one lane, and returns one result for each.
func (c *Client) sendBatch(
	ctx context.Context,
	r request,
	items []*newItem,
) ([]json.RawMessage, error) {
	lane := items[0].lane
	body := []byte("{")
	if lane.resource == "jobs" {
		queue, _ := marshal(lane.queue)
		body = fmt.Appendf(body, `"queue":%s,`, queue)
	}
	if len(c.nodes.all) > 1 {
		url, isOutdated := c.leaders.route(lane.queue, items[len(items)/2].placement)
		r.firstNode = c.nodes.findHealthy(url)
		if isOutdated {
			body = append(body, `"with_leaders":true,`...)
		}
	}
	body = fmt.Appendf(body, `"%s":[`, lane.resource)
	for _, item := range items {
		body = append(append(body, item.body...), ',')
	}
	r.method = http.MethodPost
	r.path = "/v1/" + lane.resource + "/batch"
	r.resend = idempotent
	r.body = append(body[:len(body)-1], "]}"...)
	var response struct {
		Results []json.RawMessage
		Leaders []slotLeader
	}
	if err := c.do(ctx, r, &response); err != nil {
		return nil, err
	}
	if response.Leaders != nil {
		c.leaders.update(lane.queue, response.Leaders)
	}
	if len(response.Results) != len(items) {
		return nil, maybeDone(fmt.Errorf("the node returned %d results for %d items",
			len(response.Results), len(items)))
	}
	return response.Results, nil
}

// resultError returns the problem in one result of a batch, or nil.
func resultError(data json.RawMessage) error {
	var result struct{ Problem *Problem }
	if err := json.Unmarshal(data, &result); err != nil || result.Problem == nil {
		return err
	}
	return &Error{Problem: *result.Problem}
}

func decodeResult[T any](data json.RawMessage) Result[T] {
	created := new(T)
	if err := json.Unmarshal(data, created); err != nil {
		return Result[T]{Err: fmt.Errorf("boomerang: invalid result in a batch: %w", err)}
	}
	return Result[T]{Created: created}
}

func createAll[T any, I creatable](
	ctx context.Context,
	c *Client,
	inputs []I,
) ([]Result[T], error) {
	results := make([]Result[T], len(inputs))
	fail := func(err error) ([]Result[T], error) {
		for i := range results {
			if results[i].Created == nil && results[i].Err == nil {
				results[i].Err = err
			}
		}
		return results, err
	}
	var order []createLane
	lanes := map[createLane][]*newItem{}
	for i, input := range inputs {
		item, err := input.encode()
		if err != nil {
			return fail(
				fmt.Errorf("boomerang: cannot encode %s[%d]: %w", item.lane.resource, i, err),
			)
		}
		item.index = i
		if lanes[item.lane] == nil {
			order = append(order, item.lane)
		}
		lanes[item.lane] = append(lanes[item.lane], &item)
	}
	for _, lane := range order {
		for items := lanes[lane]; len(items) > 0; {
			count := batchLength(items, batchItemsMax)
			if err := createBatch(ctx, c, items[:count], results); err != nil {
				return fail(err)
			}
			items = items[count:]
		}
	}
	return results, nil
}

// createBatch stores the outcome of each item in results, and retries transient failures.
func createBatch[T any](
	ctx context.Context,
	c *Client,
	items []*newItem,
	results []Result[T],
) error {
	state := c.newRetries(0)
	setError := func(item *newItem, err error) {
		// After an unknown outcome, a later rejection does not prove that the item was not stored.
		if result := &results[item.index]; !errors.Is(result.Err, ErrMaybeDone) {
			result.Err = err
		}
	}
	for {
		attempts := &retries{client: c, deadline: state.deadline}
		responses, err := c.sendBatch(ctx, request{retries: attempts}, items)
		if err != nil {
			err = withInputIndex(err, items)
			for _, item := range items {
				setError(item, err)
			}
			return err
		}
		var failed []*newItem
		var transient error
		for i, item := range items {
			err := resultError(responses[i])
			if err == nil {
				results[item.index] = decodeResult[T](responses[i])
				continue
			}
			if isTransient(err) {
				failed = append(failed, item)
				transient = err
				err = attempts.final(err)
			}
			setError(item, err)
		}
		state.node = attempts.node
		items = failed
		if len(items) == 0 || state.pause(ctx, transient) != nil {
			return nil
		}
	}
}

var batchIndex = regexp.MustCompile(`^(tasks|jobs)\[(\d+)\]`)

// withInputIndex makes the index in an error such as "tasks[3].delay" refer to the caller's slice.
func withInputIndex(err error, items []*newItem) error {
	var apiErr *Error
	if !errors.As(err, &apiErr) {
		return err
	}
	for _, text := range []*string{&apiErr.Field, &apiErr.Detail} {
		if match := batchIndex.FindStringSubmatch(*text); match != nil {
			if i, _ := strconv.Atoi(match[2]); i < len(items) {
				*text = fmt.Sprintf("%s[%d]%s", match[1], items[i].index, (*text)[len(match[0]):])
			}
		}
	}
	return err
}
