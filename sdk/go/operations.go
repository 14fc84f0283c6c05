package boomerang

// This file has the methods that need more than the one request that generate.py can derive.

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const (
	// Short enough to stay below typical proxy timeouts.
	longPollMax = 20 * time.Second
	// A silent node is noticed only when a long poll is overdue, so long polls are short.
	longPollMin = time.Second
	// Limits a client with many waits to about 100 long polls a second.
	longPollPerWait = 10 * time.Millisecond
	// Nodes send a keepalive on an event stream every 15 s.
	streamIdleTimeout = 30 * time.Second
	pollInterval      = 500 * time.Millisecond
)

// UpdateTask changes the fields that are set. It fails with [ErrTooLate] if the task is running or
// has finished.
func (c *Client) UpdateTask(
	ctx context.Context,
	id string,
	params TaskUpdate,
) (*TaskUpdated, error) {
	r := request{
		method: http.MethodPatch,
		path:   "/v1/tasks/%s",
		args:   []string{id},
		body:   params,
		resend: stateChange,
	}
	if params.ExpectedVersion != 0 {
		r.header = http.Header{"If-Match": {fmt.Sprintf(`"v%d"`, params.ExpectedVersion)}}
	}
	return fetch[TaskUpdated](ctx, c, r)
}

// bulk starts a bulk change. If waiting for it fails, bulk returns its last state and the error.
func (c *Client) bulk(ctx context.Context, r request, noWait bool) (*BulkChange, error) {
	r.header = http.Header{"Idempotency-Key": {rand.Text()}}
	r.resend = idempotent
	change, err := fetch[BulkChange](ctx, c, r)
	for err == nil && !noWait && change.State == "running" {
		sleep(ctx, pollInterval)
		var latest *BulkChange
		latest, err = c.GetBulkChange(ctx, change.ID)
		change = cmp.Or(latest, change)
	}
	return change, err
}

// WaitForJob waits until a job has succeeded, failed or been cancelled, or until ctx ends. The
// result is in LastAttempt.
func (c *Client) WaitForJob(ctx context.Context, id string) (*Job, error) {
	return waitFor(ctx, c, "/v1/jobs/%s", id, func(job *Job) (string, string) {
		return job.ID, string(job.State)
	})
}

// WaitForRun waits until a run has succeeded, failed or been cancelled, or until ctx ends.
func (c *Client) WaitForRun(ctx context.Context, id string) (*Run, error) {
	return waitFor(ctx, c, "/v1/runs/%s", id, func(run *Run) (string, string) {
		return run.ID, string(run.State)
	})
}

func waitFor[T any](
	ctx context.Context,
	c *Client,
	path, id string,
	status func(*T) (id, state string),
) (*T, error) {
	for {
		item, err := longPoll[T](ctx, c,
			request{method: http.MethodGet, path: path, args: []string{id}, values: url.Values{}})
		if err != nil {
			return nil, cmp.Or(ctx.Err(), err)
		}
		// Keep waiting for this item, even if another one takes its key.
		var state string
		id, state = status(item)
		if state == "succeeded" || state == "failed" || state == "cancelled" {
			return item, nil
		}
	}
}

// longPoll is like fetch, but lets the node wait for a change. It adds to r.values.
func longPoll[T any](ctx context.Context, c *Client, r request) (*T, error) {
	r.wait = min(longPollMax, max(longPollMin, time.Duration(c.longPolls.Add(1))*longPollPerWait))
	defer c.longPolls.Add(-1)
	r.values.Set("wait", duration(r.wait).String())
	return fetch[T](ctx, c, r)
}

// ReadJobLogOptions holds the optional parameters of [Client.ReadJobLog].
type ReadJobLogOptions struct {
	// The attempt's [JobAttempt.Claim]. Default: the latest attempt.
	Claim int
	// Keep waiting for output until the attempt ends.
	Follow bool
}

// LogChunk is a piece of a job log. It may end in the middle of a line or of a UTF-8 sequence.
type LogChunk struct {
	Text   string `json:"text"`
	Stderr bool   `json:"stderr"`
}

// ReadJobLog reads the retained log of one attempt.
func (c *Client) ReadJobLog(
	ctx context.Context,
	id string,
	opts *ReadJobLogOptions,
) iter.Seq2[LogChunk, error] {
	opts = cmp.Or(opts, &ReadJobLogOptions{})
	return func(yield func(LogChunk, error) bool) {
		r := request{
			method: http.MethodGet,
			path:   "/v1/jobs/%s/logs",
			args:   []string{id},
			values: url.Values{},
		}
		if strings.Contains(id, "key:") {
			job, err := c.GetJob(ctx, id)
			if err != nil {
				yield(LogChunk{}, err)
				return
			}
			r.args[0] = job.ID
		}
		if opts.Claim != 0 {
			r.values.Set("claim", strconv.Itoa(opts.Claim))
		}
		read := fetch[wireJobLog]
		if opts.Follow {
			read = longPoll[wireJobLog]
		}
		for {
			page, err := read(ctx, c, r)
			if err != nil {
				yield(LogChunk{}, err)
				return
			}
			for _, chunk := range page.Chunks {
				if !yield(LogChunk{chunk.Text.String(), chunk.Stderr}, nil) {
					return
				}
			}
			if page.Ended || (!opts.Follow && len(page.Chunks) == 0) {
				return
			}
			if page.Claim != 0 {
				r.values.Set("claim", strconv.Itoa(page.Claim))
				r.values.Set("offset", strconv.FormatInt(page.NextOffset, 10))
			}
		}
	}
}

// EventsOptions holds the optional parameters of [Client.Events].
type EventsOptions struct {
	// Filters, as in [ListEventsOptions].
	Event  []EventKind
	Client string
	Task   string
	Label  []string
	// Resume after the event with this ID.
	After string
	// If After is empty, start with the past events that the node retains (its last 10,000).
	IncludePast bool
}

// Events streams events until the loop or ctx ends. If the connection closes or fails, it
// reconnects and resumes after the last event. The last item is an error if ctx ends, or if no node
// responds within [Config.Timeout].
func (c *Client) Events(ctx context.Context, opts *EventsOptions) iter.Seq2[*Event, error] {
	opts = cmp.Or(opts, &EventsOptions{})
	filter := &ListEventsOptions{
		Event:  opts.Event,
		Client: opts.Client,
		Task:   opts.Task,
		Label:  opts.Label,
	}
	return func(yield func(*Event, error) bool) {
		after := opts.After
		if after == "" {
			// Fetch a cursor, in case the stream closes before its first event. No event has the
			// kind "unknown", so that filter returns only the current position.
			first := &ListEventsOptions{Event: []EventKind{EventKindUnknown}}
			if opts.IncludePast {
				first = filter
			}
			page, err := c.ListEvents(ctx, first)
			if err != nil {
				yield(nil, err)
				return
			}
			for i := range page.Events {
				if !yield(&page.Events[i], nil) {
					return
				}
			}
			after = page.Next
		}
		state := c.newRetries(0)
		stopped := false
		for {
			state.node = c.nodes.current.Load()
			connected, err := c.streamEvents(
				ctx,
				state.node,
				filter,
				after,
				func(event *Event) bool {
					after = event.ID
					stopped = !yield(event, nil)
					return !stopped
				},
			)
			if stopped {
				return
			}
			if connected {
				// Reset the retry deadline and the backoff.
				node := state.node
				state = c.newRetries(0)
				state.node = node
			}
			if err == nil {
				sleep(ctx, pollInterval)
			} else if ctx.Err() == nil && isTransient(err) {
				err = state.pause(ctx, err)
			}
			if err = cmp.Or(ctx.Err(), err); err != nil {
				yield(nil, err)
				return
			}
		}
	}
}

// streamEvents reads server-sent events from one connection, until it ends or emit returns false.
func (c *Client) streamEvents(
	ctx context.Context, n *node, filter *ListEventsOptions, after string, emit func(*Event) bool,
) (connected bool, err error) {
	target, _, err := (&request{path: "/v1/events", query: filter}).encode(c.config.Namespace)
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	idle := time.AfterFunc(c.config.AttemptTimeout,
		func() { cancel(errors.New("the event stream timed out")) })
	defer idle.Stop()
	header := c.header.Clone()
	header.Set("Accept", "text/event-stream")
	header.Set("Last-Event-ID", after)
	response, err := c.open(ctx, n, connectOptions{}, http.MethodGet, target, header, nil)
	if err != nil {
		return false, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return false, errorFromResponse(response)
	}
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, 1<<20)
	fields := map[string]string{}
	for idle.Reset(streamIdleTimeout); lines.Scan(); idle.Reset(streamIdleTimeout) {
		// Time spent in the caller's loop is not silence.
		idle.Stop()
		if name, value, _ := strings.Cut(lines.Text(), ":"); lines.Text() != "" {
			fields[name] = strings.TrimSpace(value)
			continue
		}
		// An empty line ends the event.
		if data := []byte(fields["data"]); fields["event"] == "problem" {
			problem := &Error{}
			return true, cmp.Or(json.Unmarshal(data, &problem.Problem), error(problem))
		} else if len(data) > 0 {
			event := &Event{}
			if err := json.Unmarshal(data, event); err != nil || !emit(event) {
				return true, err
			}
		}
		clear(fields)
	}
	if err := lines.Err(); err != nil {
		return true, maybeDone(err)
	}
	return true, nil
}
