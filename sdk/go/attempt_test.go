package boomerang

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"
)

func drain[T any](channel <-chan T) (items []T) {
	for len(channel) > 0 {
		items = append(items, <-channel)
	}
	return items
}

func quickRetry(attempts int) *RetryPolicy {
	return &RetryPolicy{Attempts: attempts, Interval: time.Millisecond}
}

// observed is an app that records its log, and the errors that its middleware gets.
type observed struct {
	*App
	opts   *JobOptions
	lines  lineWriter
	errors chan string
}

func observe(t *testing.T) observed {
	o := observed{lines: make(lineWriter, 1000), errors: make(chan string, 1000)}
	o.App, o.opts = newApp(t, Config{})
	o.opts.Retry = quickRetry(2)
	o.Client.config.Logger = slog.New(slog.NewJSONHandler(o.lines, nil))
	o.Middleware = []Middleware{func(next Handler) Handler {
		return func(ctx context.Context, job *Job, lease *Lease) (any, error) {
			result, err := next(ctx, job, lease)
			if err != nil {
				o.errors <- fmt.Sprintf("final=%t %v", lease.IsFinal(err), err)
			}
			return result, err
		}
	}}
	return o
}

// runUntil runs a worker until wait returns, and returns its log.
func (o observed) runUntil(t *testing.T, wait func()) (records []object) {
	config := WorkerConfig{PollWait: 50 * time.Millisecond, HeartbeatInterval: time.Second}
	worker := must(o.NewWorker(config))
	ended := make(chan error)
	go func() { ended <- worker.Run(t.Context()) }()
	wait()
	worker.Stop(0)
	check(<-ended)
	for _, line := range drain(o.lines) {
		var record object
		check(json.Unmarshal([]byte(line), &record))
		records = append(records, record)
	}
	return records
}

func failingStep(ctx context.Context, name string, attempts int) error {
	return errorOf(StepWithRetry(ctx, name, quickRetry(attempts),
		func(context.Context) (int, error) { return 0, errors.New(name) }))
}

func TestEveryFailureReachesMiddlewareAndLogOnce(t *testing.T) {
	type handler = func(context.Context) (any, error)
	failing := func(err error) handler {
		return func(context.Context) (any, error) { return nil, err }
	}
	// The job's attempts all fail, with an error that contains the key.
	for want, test := range map[string]struct {
		attempts int
		payload  any
		handler  handler
	}{
		"ordinary":        {2, 1, failing(errors.New("ordinary"))},
		"permanent":       {1, 1, failing(Permanent(errors.New("permanent")))},
		"delayed":         {2, 1, failing(RetryAfter(errors.New("delayed"), 0))},
		"invalid payload": {1, "text", nil},
		"decode 13":       {2, 13, nil},
		"decode 14":       {2, 14, nil},
		"encode 13":       {2, 1, returning[any](13)},
		"encode 14":       {2, 1, returning[any](14)},
		"in middleware":   {2, 15, nil},
		"in handler":      {2, 1, func(context.Context) (any, error) { panic("in handler") }},
		"unsupported":     {1, 1, returning[any](func() {})},
		"the limit is":    {1, 1, returning[any](strings.Repeat("x", resultBytesMax))},
		"stopped: timeout": {2, 1, func(ctx context.Context) (any, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}},
		"declined": {3, 1, func(ctx context.Context) (any, error) {
			return nil, failingStep(ctx, "declined", 3)
		}},
		// The step's retries do not use the job's attempts.
		"caught": {4, 1, func(ctx context.Context) (any, error) {
			return nil, errors.New(failingStep(ctx, "caught", 3).Error())
		}},
		// The step in the second attempt resets the count.
		"progress": {3, 1, func(ctx context.Context) (any, error) {
			if LeaseFromContext(ctx).Job().Claim > 1 {
				must(Step(ctx, "step", returning(1)))
			}
			return nil, errors.New("progress")
		}},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			o := observe(t)
			if want == "stopped: timeout" {
				o.opts.Timeout = 100 * time.Millisecond
			}
			if strings.Contains(want, "code ") {
				o.Codec = &storeCodec{before: func(_ context.Context, call string) error {
					if strings.HasSuffix(call, " 14") {
						panic(call)
					}
					return map[bool]error{true: errors.New(call)}[call == want]
				}}
			}
			o.Middleware = append(o.Middleware, func(next Handler) Handler {
				return func(ctx context.Context, job *Job, lease *Lease) (any, error) {
					if job.Payload.String() == "15" {
						panic("in middleware")
					}
					return next(ctx, job, lease)
				}
			})
			Define(o.App, "job",
				func(ctx context.Context, _ int) (any, error) { return test.handler(ctx) }, o.opts)
			job := NewJob{Handler: "job", Payload: test.payload}
			o.opts.applyTo(&job)
			id := must(o.Client.CreateJob(t.Context(), job)).ID
			records := o.runUntil(t, func() { must(o.Client.WaitForJob(t.Context(), id)) })

			var logged []object
			for _, record := range records {
				if strings.Contains(fmt.Sprint(record["error"]), want) {
					logged = append(logged, record)
				}
			}
			seen := drain(o.errors)
			if len(seen) != test.attempts || len(logged) != test.attempts {
				t.Fatalf("the middleware got %q, and the log has %v", seen, records)
			}
			for i, record := range logged {
				isFinal := i == test.attempts-1
				equal(t, seen[i], fmt.Sprintf("final=%t %s", isFinal, record["error"]))
				equal(
					t,
					record["level"],
					any(map[bool]string{true: "ERROR", false: "WARN"}[isFinal]),
				)
				equal(t, strings.Contains(record["msg"].(string), "final"), isFinal)
				equal(t, []any{record["job"], record["queue"], record["handler"]},
					[]any{id, o.opts.Queue, "job"})
			}
			equal(t, logged[0]["attempt"], 1.0)
		})
	}
}

func TestWaitingAndReleasesAreNotFailures(t *testing.T) {
	o := observe(t)
	running := make(chan struct{})
	job := Define(o.App, "job", func(ctx context.Context, _ any) (any, error) {
		switch LeaseFromContext(ctx).Job().Claim {
		case 1:
			return nil, Sleep(ctx, "", 10*time.Millisecond)
		case 2:
			return nil, Snooze(ctx, 0, ReleaseScopeJob)
		case 3:
			return nil, Release(errors.New("busy"), 0, ReleaseScopeJob)
		}
		close(running)
		<-ctx.Done()
		return nil, ctx.Err()
	}, o.opts)
	handle := must(job.Enqueue(t.Context(), nil, nil))
	records := o.runUntil(t, func() { <-running })
	equal(t, must(handle.Get(t.Context())).LastAttempt.State, JobAttemptStateReleased)
	equal(t, drain(o.errors), nil)
	id := records[0]["id"]
	for _, record := range records {
		delete(record, "time")
	}
	equal(t, records, []object{
		{
			"level": "INFO", "msg": "worker started", "id": id,
			"queues": []any{o.opts.Queue}, "handlers": []any{"job"}, "concurrency": 1.0,
		},
		{"level": "INFO", "msg": "worker stopped", "id": id, "reason": "Stop was called"},
	})
	contains(t, id, fmt.Sprintf("-%d-", os.Getpid()))
}

func TestHandledStepFailureIsLogged(t *testing.T) {
	o := observe(t)
	job := Define(o.App, "job", func(ctx context.Context, _ any) (bool, error) {
		return failingStep(ctx, "declined", 1) != nil, nil
	}, o.opts)
	handle := must(job.Enqueue(t.Context(), nil, nil))
	records := o.runUntil(t, func() { must(handle.Result(t.Context())) })
	contains(t, records, `error:step "declined": declined`)
}

func TestNodeAcceptsWorkerIDOfAnyHost(t *testing.T) {
	client := newClient(t, Config{})
	for host, want := range map[string]string{
		"web-1.example.com":      "web-1.example.com",
		"-.Ada’s Mac/2":          "AdasMac2",
		"é":                      "worker",
		strings.Repeat("x", 255): "x+",
	} {
		id := workerID(host)
		if !regexp.MustCompile(fmt.Sprintf("^%s-%d-[0-9a-f]{6}$", want, os.Getpid())).
			MatchString(id) {
			t.Errorf("got %q for %q", id, host)
		}
		app := &App{Client: client}
		Define(app, "job", echo[int], &JobOptions{Queue: "worker-ids"})
		startApp(t, app, WorkerConfig{ID: id})
	}
}

func TestFanOutOverLimitSaysWhatToDo(t *testing.T) {
	t.Parallel()
	app, opts := newApp(t, Config{})
	const pageBytes = resultBytesMax - 2
	page := Define(app, "page", func(context.Context, int) (string, error) {
		return strings.Repeat("x", pageBytes), nil
	}, opts)
	document := Define(app, "document", func(ctx context.Context, pages int) (any, error) {
		return nil, errorOf(CallAll(ctx, page, make([]int, pages), nil))
	}, opts)
	startApp(t, app, WorkerConfig{Concurrency: 8})
	handle := must(document.Enqueue(t.Context(), 8<<20/pageBytes+1, nil))
	err := errorOf(handle.Result(t.Context()))
	contains(t, err, "return less from each child")
	for step, listErr := range app.Client.ListJobSteps(t.Context(), handle.ID, nil) {
		contains(t, err, must(step, listErr).Error)
	}
}

func TestOnFailureRunsAfterFinalFailureAndCancellation(t *testing.T) {
	app, opts := newApp(t, Config{})
	app.Codec = &storeCodec{}
	opts.Retry = quickRetry(2)
	type notice struct {
		payload string
		FailedJob
	}
	notices := make(chan notice, 10)
	cleanUp := Define(app, "clean-up", func(ctx context.Context, payload string) (any, error) {
		return Step(ctx, "notify", func(ctx context.Context) (any, error) {
			notices <- notice{payload, *LeaseFromContext(ctx).Job().FailureOf}
			return nil, nil
		})
	}, opts)
	job := Define(app, "job", func(ctx context.Context, payload string) (int, error) {
		if payload == "sleeps" {
			return 0, sleepLong(ctx)
		}
		return 0, errors.New("declined")
	}, opts).OnFailure(cleanUp)
	job.Schedule(opts.Queue, "scheduled", NewSchedule{Every: day, Start: time.Now().Add(day)})
	parent := Define(app, "parent", func(ctx context.Context, payload string) (int, error) {
		return Call(ctx, job, payload, nil)
	}, opts)
	startApp(t, app, WorkerConfig{})

	failing := must(job.Enqueue(t.Context(), "fails", nil))
	equal(t, <-notices, notice{"fails", FailedJob{failing.ID, JobStateFailed, "declined"}})

	sleeping := must(job.Enqueue(t.Context(), "sleeps", nil))
	for must(sleeping.Get(t.Context())).State != JobStateWaiting {
	}
	must(sleeping.Cancel(t.Context()))
	got := <-notices
	equal(t, got, notice{"sleeps", FailedJob{sleeping.ID, JobStateCancelled, got.Error}})

	must(parent.Enqueue(t.Context(), "child", nil))
	equal(t, (<-notices).payload, "child")
	equal(t, must(app.Client.GetSchedule(t.Context(), opts.Queue)).Job.FailureHandler, "clean-up")

	elsewhere := Define[string, any](app, "elsewhere", nil, nil)
	contains(t, panicOf(func() { job.OnFailure(elsewhere) }), "use the same queue")
}

func TestRejectedDelayFailsAttempt(t *testing.T) {
	const delay = 9999 * 24 * time.Hour
	cause := errors.New("rate limited")
	for _, err := range []error{RetryAfter(cause, delay), Release(cause, delay, ReleaseScopeJob)} {
		app, opts := newApp(t, Config{})
		opts.Retry, opts.Lease = quickRetry(1), 2*time.Second
		job := Define(app, "job", func(context.Context, int) (any, error) { return nil, err }, opts)
		startApp(t, app, WorkerConfig{})
		failure := errorOf(must(job.Enqueue(t.Context(), 1, nil)).Result(t.Context()))
		contains(t, failure, "rejected the attempt's outcome (delay: ")
		contains(t, failure, "): rate limited")
	}
}
