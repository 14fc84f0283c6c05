package boomerang

// This file records the failures of steps, decides when the handler sees them, and which of them a
// manual retry reopens. replay.go explains the model.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// failureGate holds back each stored failure until the attempt is idle, and tracks which failures
// the handler has handled.
type failureGate struct {
	// The last step of each outcome that a goroutine will return once the others are idle. The
	// earliest goes first, so that every attempt sees them in the same order.
	held []*JobStep
	// The failures of earlier attempts that no goroutine has returned yet.
	unseen []*JobStep
	// The failures that no step has followed. A step that comes after a goroutine has returned one
	// may be the fallback for all of them.
	unhandled []*JobStep
	// A goroutine has returned a failure since the latest step began.
	hasSeenFailure bool
	// A goroutine has reached a step whose function a later attempt must run. The gate then stays
	// closed.
	hasPendingRun bool
	// The steps that a retry of the job has reopened, and that the handler has seen succeed.
	recovered []*JobStep
}

// fail makes the step record the error of its function. It returns an error if the function was
// interrupted instead.
func (l *Lease) fail(
	ctx context.Context,
	unfinished *unfinishedStep,
	err error,
	retry *RetryPolicy,
) error {
	failure := asFailure(err)
	unfinished.err = fmt.Errorf("step %q: %w", unfinished.request.Name, err)
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	if failure.release != "" {
		l.steps.suspension.cause = unfinished.err
		return ErrSuspended
	}
	if l.steps.outcome.fatalError != nil || l.handlerCtx.Err() != nil ||
		ctx.Err() == context.Canceled ||
		errors.Is(err, ErrSuspended) {
		return unfinished.err
	}
	if failure.permanent {
		retry = &RetryPolicy{Attempts: 1}
	}
	unfinished.request.ErrorType = fmt.Sprintf("%T", failure.error)
	unfinished.request.Error = cmp.Or(
		truncate(err.Error(), errorBytesMax),
		unfinished.request.ErrorType,
	)
	unfinished.request.Retry = retry
	unfinished.request.Delay = failure.delay
	fmt.Fprintf(l.Stderr(), "step %q failed: %+v\n", unfinished.request.Name, err)
	return nil
}

// awaitFailureGate waits until the other goroutines are idle, and have seen the earlier failures.
// It returns false if that takes another attempt. The caller must hold the mutex of the steps.
func (l *Lease) awaitFailureGate(steps []*JobStep) bool {
	s := &l.steps
	last := slices.MaxFunc(steps, compareEnds)
	s.failures.held = append(s.failures.held, last)
	failures := slices.DeleteFunc(slices.Clone(steps), func(step *JobStep) bool {
		return step.State != JobStepStateFailed
	})
	s.failures.unhandled = append(s.failures.unhandled, failures...)
	isLater := func() bool {
		return !s.failures.hasPendingRun && slices.MinFunc(s.failures.held, compareEnds) != last
	}
	l.waitUntilIdle(0, isLater, forever)
	if s.failures.hasPendingRun {
		return false
	}
	s.failures.held = slices.DeleteFunc(s.failures.held, func(step *JobStep) bool {
		return step == last
	})
	s.failures.unseen = slices.DeleteFunc(s.failures.unseen, func(step *JobStep) bool {
		return slices.Contains(steps, step)
	})
	s.failures.hasSeenFailure = s.failures.hasSeenFailure || len(failures) > 0
	s.activity.lastAt = time.Now()
	return true
}

// followsUnseenFailure reports whether a sleep, wait or child was pending when another goroutine's
// step failed. The handler saw that failure first, and may have cancelled this goroutine. The
// caller must hold the mutex.
func (s *stepState) followsUnseenFailure(steps []*JobStep) bool {
	if len(s.failures.unseen) == 0 || len(steps) == 0 || steps[0].Kind == JobStepKindRun {
		return false
	}
	first, last := slices.MinFunc(
		s.failures.unseen,
		compareEnds,
	), slices.MaxFunc(
		steps,
		compareEnds,
	)
	return first.Sequence < last.Sequence && !isHandlerGoroutine()
}

func compareEnds(a, b *JobStep) int {
	return cmp.Or(cmp.Compare(a.Sequence, b.Sequence), cmp.Compare(a.Name, b.Name))
}

// storedFailure is the error of a step that has failed for the last time.
type storedFailure struct {
	error
	step *JobStep
}

func (f storedFailure) Unwrap() error { return f.error }

// failedSteps returns the steps whose failures err wraps.
func failedSteps(err error) (steps []*JobStep) {
	switch err := err.(type) {
	case storedFailure:
		return []*JobStep{err.step}
	case interface{ Unwrap() error }:
		return failedSteps(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, wrapped := range err.Unwrap() {
			steps = append(steps, failedSteps(wrapped)...)
		}
	}
	return steps
}

// reopenFailures records the failures that the handler has not handled again, so that a retry of
// the job reopens them. The handler has returned err.
func (l *Lease) reopenFailures(err error) {
	steps := failedSteps(err)
	s := &l.steps
	s.mu.Lock()
	hasFailed := s.suspension.cause == nil && s.outcome.fatalError == nil &&
		l.handlerCtx.Err() == nil
	// A stored step that this attempt has not reached may be the fallback for any failure.
	for id := range s.history.steps {
		hasFailed = hasFailed &&
			(id.kind == JobStepKindWait || id.occurrence <= s.uses[id.stepName])
	}
	for _, step := range s.failures.unhandled {
		if hasFailed && !slices.Contains(steps, step) {
			steps = append(steps, step)
		}
	}
	var unfinished []*unfinishedStep
	for _, step := range steps {
		request := NewJobStep{Kind: step.Kind, Name: step.Name, Occurrence: step.Occurrence}
		request.HasReaction = !slices.Contains(s.failures.unhandled, step)
		unfinished = append(unfinished, &unfinishedStep{index: noIndex, request: request})
	}
	s.mu.Unlock()
	if len(unfinished) > 0 {
		if err := l.record(unfinished, nil); err != nil {
			l.warn("job request failed", "request", "steps", "error", err)
		}
	}
}

func (s *stepState) noteRecovered(steps []*JobStep) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, step := range steps {
		if !step.PreviouslyFailed.IsZero() && step.State == JobStepStateSucceeded {
			s.failures.recovered = append(s.failures.recovered, step)
		}
	}
}

// rejectStaleFallback fails the job if the next call with this name was the handler's reaction to a
// failure that is gone. The handler has not chosen the name, and now probably wants another child.
func (s *stepState) rejectStaleFallback(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := stepName{JobStepKindCall, name}
	call := s.history.steps[stepID{key, s.uses[key] + 1}]
	for _, step := range s.failures.recovered {
		isStale := call != nil && step.Name != name &&
			!call.Started.Before(step.PreviouslyFailed) && call.Started.Before(step.Ended)
		// Another goroutine may not depend on the step.
		if isStale && s.outcome.fatalError == nil && isHandlerGoroutine() {
			const format = "call %q was stored after step %q had failed, but that step has now " +
				"succeeded: set CallOptions.Step to a new name to start another child, " +
				"or to %[1]q to keep the stored one"
			s.outcome.fatalError = Permanent(fmt.Errorf(format, name, step.Name))
		}
	}
}
