package boomerang

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync"
	"time"
)

// ErrSuspended means that the job must stop for now, and will run again from the top. [Step],
// [Sleep], [Wait], [Call], [CallAll] and [Snooze] return it, and the handler should return it in
// turn. No further step starts in this attempt, which does not complete even if the handler
// returns nil.
var ErrSuspended = errors.New("boomerang: the job is suspended")

// ErrInvalidSignal means that the payload of a signal does not fit its type. It is permanent if the
// handler returns it. The signal has ended its [Wait], so another Wait gets the next one.
var ErrInvalidSignal = errors.New("the signal does not fit its type")

// StepError means that the function of a [Step] has failed for the last time. It is permanent if
// the handler returns it.
type StepError struct {
	Step string
	// The Go type and the text of the function's error.
	Type, Message string
}

func (e *StepError) Error() string { return fmt.Sprintf("step %q: %s", e.Step, e.Message) }

// Step runs fn and stores its result, at most 64 KiB of JSON. In later attempts it returns the
// stored result instead. A step that is interrupted may run again.
//
// If fn fails, Step returns [ErrSuspended], and a later attempt runs fn again. Once the error is
// [Permanent] or the job's retry policy has no attempts left, it returns a [*StepError].
//
// The result is always decoded from the stored JSON. If that does not fit T, for example because a
// field was removed, or added without the tag omitzero, the error is permanent. So is a result that
// JSON would change. If T alone shows that, fn does not run.
//
// A repeated name is numbered in the order of the calls, so steps on different goroutines need
// different names. fn cannot contain other steps.
func Step[T any](ctx context.Context, name string, fn func(context.Context) (T, error)) (T, error) {
	return StepWithRetry(ctx, name, nil, fn)
}

// StepWithRetry is like [Step], but uses this retry policy unless it is nil.
func StepWithRetry[T any](
	ctx context.Context,
	name string,
	retry *RetryPolicy,
	fn func(context.Context) (T, error),
) (result T, err error) {
	l := LeaseFromContext(ctx)
	unstorable := func(err error) error {
		return l.steps.abort(
			fmt.Errorf("the result of step %q cannot be stored: %w", name, err),
		)
	}
	var fresh encodedResult
	step, err := resolveOne(ctx, JobStepKindRun, name, func(unfinished *unfinishedStep) error {
		if err := checkType[T](); err != nil {
			return unstorable(Permanent(err))
		}
		started := time.Now()
		value, err := func() (_ T, err error) {
			defer catchPanic(&err)
			return fn(context.WithValue(ctx, insideStepKey{}, true))
		}()
		unfinished.request.Elapsed = time.Since(started)
		if err != nil {
			return l.fail(ctx, unfinished, err, retry)
		}
		plain, err := encode(value)
		if err != nil {
			return unstorable(Permanent(err))
		}
		deadline := time.Now().Add(l.duration)
		for failures := 1; ; failures++ {
			fresh, err = l.encodeResult(ctx, l.worker.codec, plain)
			if err == nil {
				unfinished.request.Result = fresh.stored
				return nil
			}
			if isPermanent(err) || l.handlerCtx.Err() != nil || time.Now().After(deadline) {
				return unstorable(err)
			}
			// Failing the attempt would repeat the function's effect.
			l.warn("job step cannot be encoded, retrying", "step", name, "error", err)
			l.backOff(failures)
		}
	})
	if err != nil {
		return result, err
	}
	if !fresh.stored.IsZero() && step.Result.equal(fresh.stored) {
		return decodeStep[T](step, fresh.plain)
	}
	return stepResult[T](ctx, l.worker.codec, step)
}

// Sleep suspends the job for a duration, which frees the worker and uses no attempt. It returns
// [ErrSuspended] until the duration has passed. The name defaults to "sleep".
func Sleep(ctx context.Context, name string, duration time.Duration) error {
	_, err := resolveOne(
		ctx,
		JobStepKindSleep,
		cmp.Or(name, "sleep"),
		func(unfinished *unfinishedStep) error {
			unfinished.request.Delay = new(max(duration, 0))
			return nil
		},
	)
	return err
}

// SleepUntil is like [Sleep], but takes the time to wake at.
func SleepUntil(ctx context.Context, name string, due time.Time) error {
	_, err := resolveOne(
		ctx,
		JobStepKindSleep,
		cmp.Or(name, "sleep"),
		func(unfinished *unfinishedStep) error {
			unfinished.request.Due = due
			return nil
		},
	)
	return err
}

// Signal is a message to a job, with the payload type T.
type Signal[T any] struct{ name string }

// DefineSignal declares a signal, for both [Signal.Send] and [Wait]. For a signal without a
// payload, use the type struct{}. It panics if JSON cannot store a T.
func DefineSignal[T any](name string) Signal[T] {
	if err := checkType[T](); err != nil {
		panic(fmt.Sprintf("boomerang: invalid payload type for signal %q: %v", name, err))
	}
	return Signal[T]{name}
}

// AnyHandle is a [*Handle] with any result type.
type AnyHandle interface{ target() (app *App, id string) }

// Send sends the signal to the job's next [Wait] for it. It fails with [ErrTooLate] if the job has
// finished.
func (s Signal[T]) Send(ctx context.Context, job AnyHandle, payload T) error {
	app, id := job.target()
	client, err := app.client()
	if err != nil {
		return err
	}
	value, err := encode(payload)
	if err != nil {
		return fmt.Errorf("boomerang: invalid payload for signal %q: %w", s.name, err)
	}
	if value, err = applyCodec(ctx, app.Codec, Codec.Encode, value); err != nil {
		return fmt.Errorf("boomerang: signal %q: %w", s.name, err)
	}
	return client.SignalJob(ctx, id, s.name, JobSignal{Payload: value})
}

// Wait returns the payload of the next such signal, which may have arrived earlier. Until there is
// one, it returns [ErrSuspended]. After the timeout, ok is false. A timeout of 0 means none. If
// the payload does not fit T, the error wraps [ErrInvalidSignal].
func Wait[T any](
	ctx context.Context,
	signal Signal[T],
	timeout time.Duration,
) (payload T, ok bool, err error) {
	step, err := resolveOne(
		ctx,
		JobStepKindWait,
		signal.name,
		func(unfinished *unfinishedStep) error {
			if timeout != 0 {
				unfinished.request.Delay = new(max(timeout, 0))
			}
			return nil
		},
	)
	if err != nil || step.State == JobStepStateTimedOut {
		return payload, false, err
	}
	payload, err = stepResult[T](ctx, LeaseFromContext(ctx).worker.codec, step)
	return payload, err == nil, err
}

// CallOptions holds the optional parameters of [Call] and [CallAll].
type CallOptions struct {
	// The step's name. Default: the name of the child's definition.
	Step string
	// Overrides the definition's defaults. A child cannot have a Key, IdempotencyKey, OnConflict or
	// DeadLetters: the node rejects them here, and they do not apply as defaults.
	Job JobOptions
}

// Call starts a child job exactly once, and returns its result. Until the child has finished, it
// returns [ErrSuspended]. If the child fails or is cancelled, the error wraps a [*JobError], and is
// permanent if the handler returns it. The child inherits the job's labels.
func Call[In, Out any](
	ctx context.Context,
	child *Definition[In, Out],
	payload In,
	opts *CallOptions,
) (Out, error) {
	results, err := call(ctx, child, []In{payload}, opts, false)
	return results[0], err
}

// CallAll is like [Call], but starts one child per payload and waits for all of them. It always
// returns one result per payload. The error joins those of the children that did not succeed.
//
// A later attempt may reorder the payloads, but fails the job if it adds or removes one.
func CallAll[In, Out any](
	ctx context.Context,
	child *Definition[In, Out],
	payloads []In,
	opts *CallOptions,
) ([]Out, error) {
	return call(ctx, child, payloads, opts, true)
}

// call implements CallAll, and without isList Call, whose only payload needs no matching.
func call[In, Out any](
	ctx context.Context,
	child *Definition[In, Out],
	payloads []In,
	opts *CallOptions,
	isList bool,
) ([]Out, error) {
	opts = cmp.Or(opts, &CallOptions{})
	results := make([]Out, len(payloads))
	name := cmp.Or(opts.Step, child.name)
	l := LeaseFromContext(ctx)
	if l == nil {
		return results, errNoJob
	}
	if opts.Step == "" {
		l.steps.rejectStaleFallback(name)
	}
	// The index of each payload's step.
	indexes := []int{0}
	var summary []*unfinishedStep
	match := func() error { return nil }
	if isList {
		list := newCallList(l, child.app.Codec, name, payloads)
		match = sync.OnceValue(func() (err error) {
			indexes, summary, err = list.match(ctx)
			return err
		})
	}
	steps, err := resolve(
		ctx,
		JobStepKindCall,
		name,
		len(payloads),
		func(unfinished []*unfinishedStep, record recordFunc) (err error) {
			if err := match(); err != nil {
				return err
			}
			inStepOrder := make([]In, len(payloads))
			for i, index := range indexes {
				inStepOrder[index] = payloads[i]
			}
			jobs := make([]NewJob, len(unfinished))
			for i := range unfinished {
				job := &jobs[i]
				if *job, err = child.newJob(inStepOrder[unfinished[i].index]); err != nil {
					return Permanent(err)
				}
				job.Key = ""
				job.IdempotencyKey = ""
				job.OnConflict = ""
				job.DeadLetters = nil
				opts.Job.applyTo(job)
			}
			return child.app.submit(ctx, jobs, func(ctx context.Context) error {
				encoded, err := encodePayloads(jobs, func(payload Value) (Value, error) {
					return l.applyCodec(ctx, child.app.Codec, Codec.Encode, payload)
				})
				if err != nil {
					return l.steps.abort(err)
				}
				for i := range unfinished {
					unfinished[i].request.Job = &encoded[i]
				}
				return record(summary...)
			})
		},
	)
	if err == nil {
		err = match()
	}
	if err != nil {
		return results, err
	}
	errs := make([]error, len(steps))
	for i, index := range indexes {
		results[i], errs[i] = stepResult[Out](ctx, child.app.Codec, steps[index])
		if errs[i] != nil && !isPermanent(errs[i]) {
			// The codec has failed, which ends the attempt.
			return results, errs[i]
		}
	}
	return results, errors.Join(errs...)
}

// Snooze returns [ErrSuspended], and makes the job return to its queue after delay without using an
// attempt. With [ReleaseScopeKey], all jobs with its concurrency key wait that long. Unlike
// [Sleep], it stores nothing, and may be called inside a [Step].
func Snooze(ctx context.Context, delay time.Duration, scope ReleaseScope) error {
	lease := LeaseFromContext(ctx)
	if lease == nil {
		return errNoJob
	}
	lease.steps.mu.Lock()
	defer lease.steps.mu.Unlock()
	if !isHandlerGoroutine() {
		// ErrSuspended may cancel the other goroutines, whose steps would then run again.
		if ctx.Value(insideStepKey{}) != nil {
			lease.steps.activity.blocked++
			defer func() { lease.steps.activity.blocked-- }()
		}
		lease.waitUntilIdle(0, func() bool { return false }, idleWaitMax)
	}
	lease.steps.suspension.cause = Release(errors.New("snoozed"), delay, scope)
	return ErrSuspended
}

func stepResult[T any](ctx context.Context, codec Codec, step *JobStep) (result T, err error) {
	if step.State == JobStepStateFailed && step.Kind == JobStepKindRun {
		return result, Permanent(
			storedFailure{&StepError{step.Name, step.ErrorType, step.Error}, step},
		)
	}
	if step.State == JobStepStateFailed {
		return result, Permanent(
			storedFailure{
				fmt.Errorf("step %q: %w", step.Name, &JobError{step.Child, step.Error}),
				step,
			},
		)
	}
	l := LeaseFromContext(ctx)
	plain, err := l.applyCodec(ctx, codec, Codec.Decode, step.Result)
	if err != nil {
		// The handler must not react to this, because the next attempt gets the result.
		return result, l.steps.abort(fmt.Errorf("step %q: %w", step.Name, err))
	}
	return decodeStep[T](step, plain)
}

// decodeStep decodes a step's result, after the codec.
func decodeStep[T any](step *JobStep, plain Value) (T, error) {
	result, err := decode[T](plain)
	if err == nil && step.Kind == JobStepKindRun && bytes.ContainsRune(plain.json, '{') {
		err = checkSameFields(&result, plain.json)
	} else if err == nil {
		err = checkNoRenamedField(&result, plain.json)
	}
	if err != nil && step.Kind == JobStepKindWait {
		return result, Permanent(fmt.Errorf("wait %q: %w: %w", step.Name, ErrInvalidSignal, err))
	}
	if err != nil {
		const format = "the stored result of step %q does not fit its type: %w; " +
			"use a type that fits, or rename the step"
		return result, Permanent(fmt.Errorf(format, step.Name, err))
	}
	return result, nil
}

// checkSameFields fails if T has gained or lost a field since a T was encoded as data.
func checkSameFields[T any](decoded *T, data []byte) error {
	reencoded, _ := marshal(decoded)
	if bytes.Equal(reencoded, data) {
		return nil
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(new(T))
	if keyEnd := []byte(`":`); err == nil &&
		bytes.Count(reencoded, keyEnd) > bytes.Count(data, keyEnd) {
		return fmt.Errorf("%T has a new field without the JSON tag omitzero", *decoded)
	}
	return err
}

// checkNoRenamedField fails if an object in data has a field that T lacks, and lacks one that T
// requires. Either alone is normal for a value that another program has written.
func checkNoRenamedField[T any](decoded *T, data []byte) error {
	if !bytes.ContainsRune(data, '{') {
		return nil
	}
	reencoded, _ := marshal(decoded)
	var stored, kept any
	if bytes.Equal(reencoded, data) || json.Unmarshal(data, &stored) != nil ||
		json.Unmarshal(reencoded, &kept) != nil {
		return nil
	}
	return findRenamedField(stored, kept)
}

func findRenamedField(stored, kept any) error {
	if stored, ok := stored.([]any); ok {
		kept, _ := kept.([]any)
		for i := range min(len(stored), len(kept)) {
			if err := findRenamedField(stored[i], kept[i]); err != nil {
				return err
			}
		}
		return nil
	}
	storedFields, _ := stored.(map[string]any)
	keptFields, _ := kept.(map[string]any)
	// encoding/json ignores the case of names.
	unknown := make(map[string]any, len(storedFields))
	for name, value := range storedFields {
		unknown[strings.ToLower(name)] = value
	}
	missing := ""
	for name, value := range keptFields {
		storedValue, isStored := storedFields[name]
		if !isStored {
			storedValue, isStored = unknown[strings.ToLower(name)]
		}
		if !isStored && value != nil {
			missing = name
		} else if err := findRenamedField(storedValue, value); err != nil {
			return err
		}
	}
	for name := range keptFields {
		delete(unknown, strings.ToLower(name))
	}
	for name, value := range unknown {
		// A zero value may belong to a field that is omitted when encoded.
		if missing != "" && value != nil && !reflect.ValueOf(value).IsZero() {
			const format = "the field %q is unknown, and %q is missing: " +
				"if the latter is optional, tag it omitzero"
			return fmt.Errorf(format, name, missing)
		}
	}
	return nil
}
