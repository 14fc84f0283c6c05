package boomerang

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// ErrSuspended means that the job must stop for now, and will run again from the top. [Step],
// [Sleep], [Wait], [Call], [CallAll] and [Snooze] return it, and the handler should return it in
// turn. No further step starts in this attempt, which does not complete even if the handler
// returns nil.
var ErrSuspended = errors.New("boomerang: the job is suspended")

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
// field was removed, or added without the tag omitzero, the error is permanent.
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
	step, err := resolveOne(ctx, JobStepKindRun, name, func(open *openStep) error {
		step := &open.request
		started := time.Now()
		value, err := fn(context.WithValue(ctx, insideStepKey{}, true))
		step.Elapsed = time.Since(started)
		if err != nil {
			return LeaseFromContext(ctx).fail(ctx, open, err, retry)
		}
		data, err := marshal(value)
		if err == nil && len(data) > resultBytesMax {
			err = fmt.Errorf("it has %d bytes; the limit is %d", len(data), resultBytesMax)
		}
		if err != nil {
			err = fmt.Errorf("the result of step %q cannot be stored: %w", name, err)
			return LeaseFromContext(ctx).steps.interrupt(Permanent(err))
		}
		step.Result = Value{json: data}
		return nil
	})
	if err != nil {
		return result, err
	}
	return stepResult[T](step)
}

// Sleep suspends the job for a duration, which frees the worker and uses no attempt. It returns
// [ErrSuspended] until the duration has passed. The name defaults to "sleep".
func Sleep(ctx context.Context, name string, duration time.Duration) error {
	_, err := resolveOne(ctx, JobStepKindSleep, cmp.Or(name, "sleep"), func(open *openStep) error {
		open.request.Delay = Ptr(max(duration, 0))
		return nil
	})
	return err
}

// SleepUntil is like [Sleep], but takes the time to wake at.
func SleepUntil(ctx context.Context, name string, due time.Time) error {
	_, err := resolveOne(ctx, JobStepKindSleep, cmp.Or(name, "sleep"), func(open *openStep) error {
		open.request.Due = due
		return nil
	})
	return err
}

// Wait returns the payload of the next signal with this name, which may have arrived earlier. Until
// there is one, it returns [ErrSuspended]. After the timeout, ok is false. A timeout of 0 means
// none. To ignore the payload, use the type any.
func Wait[T any](
	ctx context.Context,
	signal string,
	timeout time.Duration,
) (payload T, ok bool, err error) {
	step, err := resolveOne(ctx, JobStepKindWait, signal, func(open *openStep) error {
		if timeout != 0 {
			open.request.Delay = Ptr(max(timeout, 0))
		}
		return nil
	})
	if err != nil || step.State == JobStepStateTimedOut {
		return payload, false, err
	}
	payload, err = stepResult[T](step)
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
	results, err := CallAll(ctx, child, []In{payload}, opts)
	return results[0], err
}

// CallAll is like [Call], but starts one child per payload and waits for all of them. It always
// returns one result per payload. The error joins those of the children that did not succeed.
func CallAll[In, Out any](
	ctx context.Context,
	child *Definition[In, Out],
	payloads []In,
	opts *CallOptions,
) ([]Out, error) {
	opts = cmp.Or(opts, &CallOptions{})
	results := make([]Out, len(payloads))
	name := cmp.Or(opts.Step, child.name)
	steps, err := resolve(
		ctx,
		JobStepKindCall,
		name,
		len(payloads),
		func(open []*openStep, record func() error) (err error) {
			jobs := make([]NewJob, len(open))
			for i := range open {
				job := &jobs[i]
				if *job, err = child.newJob(payloads[open[i].index]); err != nil {
					return Permanent(err)
				}
				job.Key = ""
				job.IdempotencyKey = ""
				job.OnConflict = ""
				job.DeadLetters = nil
				opts.Job.applyTo(job)
				open[i].request.Job = job
			}
			return child.app.submit(ctx, jobs, func(context.Context) error { return record() })
		},
	)
	if err != nil {
		return results, err
	}
	errs := make([]error, len(steps))
	for i, step := range steps {
		results[i], errs[i] = stepResult[Out](step)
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
	lease.steps.suspension = Release(errors.New("snoozed"), delay, scope)
	return ErrSuspended
}

func stepResult[T any](step *JobStep) (result T, err error) {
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
	mayHaveFields := bytes.ContainsRune(step.Result.json, '{')
	if step.Kind == JobStepKindRun && mayHaveFields {
		// The same code wrote this result, so an unknown field has been renamed or removed since.
		decoder := json.NewDecoder(bytes.NewReader(step.Result.json))
		decoder.DisallowUnknownFields()
		err = decoder.Decode(&result)
		// If the result has more keys when it is encoded again, a field has been added.
		keyEnd := []byte(`":`)
		reencoded, _ := marshal(result)
		if err == nil && bytes.Count(reencoded, keyEnd) > bytes.Count(step.Result.json, keyEnd) {
			err = fmt.Errorf("%T has a new field without the JSON tag omitzero", result)
		}
	} else {
		result, err = decode[T](step.Result)
	}
	if err != nil {
		const format = "the stored result of step %q does not fit its type: %w; " +
			"use a type that fits, or rename the step"
		return result, Permanent(fmt.Errorf(format, step.Name, err))
	}
	return result, nil
}

// decode rejects null, which encoding/json would turn into a zero value, unless T can represent it.
func decode[T any](value Value) (result T, err error) {
	if value.IsZero() || string(value.json) == "null" {
		if zero, _ := marshal(result); !slices.Contains([]string{"null", "{}"}, string(zero)) {
			return result, fmt.Errorf("expected %T, but the value is null", result)
		}
	}
	err = value.Decode(&result)
	return result, err
}
