package boomerang

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	mathrand "math/rand"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/quick"
	"time"
)

// storeCodec replaces each value with a reference.
type storeCodec struct {
	values sync.Map
	// If set, it gets "encode " or "decode " and the plain value, and may fail the call.
	before func(ctx context.Context, call string) error
}

func (c *storeCodec) call(ctx context.Context, name string, plain []byte) error {
	if c.before == nil {
		return nil
	}
	return c.before(ctx, name+" "+string(plain))
}

func (c *storeCodec) Encode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	reference := fmt.Sprintf(`{"ref":%q}`, rand.Text())
	c.values.Store(reference, value)
	return json.RawMessage(reference), c.call(ctx, "encode", value)
}

func (c *storeCodec) Decode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	if plain, ok := c.values.Load(string(value)); ok {
		value = plain.(json.RawMessage)
	}
	return value, c.call(ctx, "decode", value)
}

func isReference(t *testing.T, value Value) {
	t.Helper()
	if !bytes.HasPrefix(value.json, []byte(`{"ref":`)) {
		t.Fatalf("the node has the plain value %.100s", value)
	}
}

func TestGeneratedValuesPassThroughEveryPlace(t *testing.T) {
	type document struct {
		Text    string
		Data    []byte
		Numbers map[string]uint64
		Ratio   *float64
	}
	for _, codec := range []Codec{nil, &storeCodec{}} {
		app, opts := newApp(t, Config{})
		app.Codec = codec
		app.Middleware = []Middleware{func(next Handler) Handler {
			return func(ctx context.Context, job *Job, lease *Lease) (any, error) {
				result, err := next(ctx, job, lease)
				if job.Handler == "child" && !job.Payload.equal(result.(Value)) ||
					!bytes.HasPrefix(job.Payload.json, []byte(`{"Text":`)) {
					t.Errorf("the middleware got %.50s and %.50s", job.Payload, result)
				}
				return result, err
			}
		}}
		approved := DefineSignal[document]("approved")
		child := Define(app, "child", echo[document], opts)
		parent := Define(app, "parent", func(ctx context.Context, in document) ([]document, error) {
			stored := must(Step(ctx, "step", returning(in)))
			called, err := Call(ctx, child, stored, nil)
			signalled, _, _ := Wait(ctx, approved, 0)
			return []document{stored, called, signalled}, err
		}, opts)
		startApp(t, app, WorkerConfig{})
		random := mathrand.New(mathrand.NewSource(1))
		for i := range 5 {
			value, _ := quick.Value(reflect.TypeFor[document](), random)
			sent := value.Interface().(document)
			if codec != nil && i == 0 {
				sent.Text = strings.Repeat("x", 2*resultBytesMax)
			}
			handle := must(parent.Enqueue(t.Context(), sent, nil))
			check(approved.Send(t.Context(), handle, sent))
			equal(t, must(handle.Result(t.Context())), []document{sent, sent, sent})
			if codec == nil {
				continue
			}
			job := must(handle.Get(t.Context()))
			isReference(t, job.Payload)
			isReference(t, job.LastAttempt.Result)
			for step, err := range app.Client.ListJobSteps(t.Context(), job.ID, nil) {
				isReference(t, must(step, err).Result)
				if step.Child != "" {
					isReference(t, must(child.Handle(step.Child).Get(t.Context())).Payload)
				}
			}
		}
	}
}

func TestRandomCodecKeepsDeduplication(t *testing.T) {
	app, opts := newApp(t, Config{})
	app.Codec = &storeCodec{}
	job := Define[int, int](app, "job", nil, opts)
	for _, opts := range []*JobOptions{{IdempotencyKey: "i"}, {Key: "k"}} {
		must(job.Enqueue(t.Context(), 1, opts))
		equal(t, must(job.Enqueue(t.Context(), 1, opts)).Duplicate, true)
	}
}

func TestCodecEncodesSchedules(t *testing.T) {
	app, opts := newApp(t, Config{})
	app.Codec = &storeCodec{}
	Define(app, "job", echo[int], opts).
		Schedule(opts.Queue, 2, NewSchedule{Every: day, Start: time.Now().Add(day)})
	check(app.PutSchedules(t.Context()))
	schedule := must(app.Client.GetSchedule(t.Context(), opts.Queue))
	contains(t, string(must(marshal(schedule))), `"payload":{"ref":`)
}

func TestCodecSkipsNullAndUnreachedSteps(t *testing.T) {
	app, opts := newApp(t, Config{})
	calls := make(chan string, 100)
	app.Codec = &storeCodec{before: func(_ context.Context, call string) error {
		calls <- call
		return nil
	}}
	job := Define(app, "job", func(ctx context.Context, _ any) (any, error) {
		must(Step(ctx, "null", returning[any](nil)))
		must(Step(ctx, "reached", returning(1)))
		if LeaseFromContext(ctx).Job().StepCount > 0 {
			return nil, nil
		}
		must(Step(ctx, "unreached", returning(2)))
		return nil, Snooze(ctx, 0, ReleaseScopeJob)
	}, opts)
	startApp(t, app, WorkerConfig{})
	created := must(app.Client.CreateJob(t.Context(), NewJob{Queue: opts.Queue, Handler: "job"}))
	must(job.Handle(created.ID).Result(t.Context()))
	equal(t, drain(calls), []string{"encode 1", "encode 2", "decode 1"})
}

func TestCodecOutageRepeatsNoEffect(t *testing.T) {
	t.Parallel()
	for _, failing := range []string{
		"decode 1", "encode 2", "decode 2", "encode 3", "decode 3", "encode 4", "decode 4",
		"decode 5", "encode 14",
	} {
		app, opts := newApp(t, Config{})
		opts.Retry = quickRetry(5)
		var failed atomic.Bool
		app.Codec = &storeCodec{before: func(_ context.Context, call string) error {
			if call == failing && !failed.Swap(true) {
				return errors.New("the store is down")
			}
			return nil
		}}
		var effects atomic.Int32
		five := DefineSignal[int]("five")
		child := Define(app, "child", func(context.Context, int) (int, error) { return 4, nil },
			opts)
		// It ignores errors, which must not let it finish with a wrong sum.
		parent := Define(app, "parent", func(ctx context.Context, one int) (int, error) {
			two, _ := Step(ctx, "effect", func(context.Context) (int, error) {
				effects.Add(1)
				return 2, nil
			})
			four, _ := Call(ctx, child, 3, nil)
			signalled, _, _ := Wait(ctx, five, 0)
			return 3*one + two + four + signalled, nil
		}, opts)
		handle := must(parent.Enqueue(t.Context(), 1, nil))
		check(five.Send(t.Context(), handle, 5))
		startApp(t, app, WorkerConfig{})
		equal(t, []any{failing, must(handle.Result(t.Context())), effects.Load(), failed.Load()},
			[]any{failing, 14, int32(1), true})
	}
}

func TestLeaseDurationEndsRetriesOfCodec(t *testing.T) {
	t.Parallel()
	app, opts := newApp(t, Config{})
	opts.Retry = quickRetry(1)
	opts.Lease = time.Second
	app.Codec = &storeCodec{before: func(context.Context, string) error {
		return errors.New("the key is missing")
	}}
	job := Define(app, "job", func(ctx context.Context, _ any) (int, error) {
		return Step(ctx, "effect", returning(1))
	}, opts)
	startApp(t, app, WorkerConfig{})
	handle := must(job.Enqueue(t.Context(), nil, nil))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	contains(t, errorOf(handle.Result(ctx)), "the key is missing")
}

func TestTimeoutEndsRetriesOfCodec(t *testing.T) {
	t.Parallel()
	app, opts := newApp(t, Config{})
	opts.Retry = quickRetry(1)
	opts.Timeout = 300 * time.Millisecond
	app.Codec = &storeCodec{before: func(ctx context.Context, _ string) error {
		<-ctx.Done()
		return errors.New("the store is down")
	}}
	job := Define(app, "job", func(ctx context.Context, _ any) (int, error) {
		return Step(ctx, "effect", returning(1))
	}, opts)
	startApp(t, app, WorkerConfig{})
	handle := must(job.Enqueue(t.Context(), nil, nil))
	contains(t, errorOf(handle.Result(t.Context())), "the store is down")
}

// wrapCodec also reformats the values that it passes through.
type wrapCodec struct{}

func (wrapCodec) Encode(_ context.Context, value json.RawMessage) (json.RawMessage, error) {
	return json.Marshal(object{"wrapped": value})
}

func (wrapCodec) Decode(_ context.Context, value json.RawMessage) (json.RawMessage, error) {
	var envelope struct{ Wrapped json.RawMessage }
	if json.Unmarshal(value, &envelope) == nil && envelope.Wrapped != nil {
		return envelope.Wrapped, nil
	}
	return json.MarshalIndent(value, "", " ")
}

func TestCodecDecodesOutputsInsideWorkflowPayload(t *testing.T) {
	app, opts := newApp(t, Config{})
	app.Codec = wrapCodec{}
	// A plain value that looks encoded must not be decoded again.
	Define(app, "quote", func(_ context.Context, item int) ([]map[string]int, error) {
		return []map[string]int{{"wrapped": item}}, nil
	}, opts)
	seen := make(chan any, 2)
	for _, name := range []string{"use", "give-up"} {
		Define(app, name, func(_ context.Context, payload any) (any, error) {
			seen <- payload
			return nil, Permanent(errors.New("declined"))
		}, opts)
	}
	job := StepJob{Queue: opts.Queue}
	must(app.Client.PutWorkflow(t.Context(), opts.Queue, WorkflowDefinition{Steps: []StepDefinition{
		{ID: "one", Handler: "quote", Job: job, Payload: 7},
		{ID: "many", Handler: "quote", Job: job, ForEach: 2, Payload: "{{item}}"},
		{
			ID:      "use",
			Handler: "use",
			Job:     StepJob{Queue: opts.Queue, FailureHandler: "give-up"},
			After:   []string{"one", "many"},
			Payload: object{
				"a":     object{"one": "{{steps.one.output}}"},
				"many":  "{{steps.many.output}}",
				"plain": []any{nil, 1},
			},
		},
	}}, nil))
	startApp(t, app, WorkerConfig{})
	must(app.Client.CreateRun(t.Context(), NewRun{Workflow: opts.Queue}))
	for range 2 {
		equal(t, string(must(json.Marshal(<-seen))), `{"a":{"one":[{"wrapped":7}]},`+
			`"many":[[{"wrapped":0}],[{"wrapped":1}]],"plain":[null,1]}`)
	}
}
