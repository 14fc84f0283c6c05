package boomerang

// This file has idle detection and suspension. replay.go explains the model.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net/http"
	"runtime"
	"runtime/debug"
	"slices"
	"time"
)

const (
	// How long a suspension or a failure waits for another goroutine's next step.
	quietPeriod = 100 * time.Millisecond
	// How often it checks and yields in that time.
	quietTurns = 4
	// The longest interval at which a pending step is checked while another goroutine runs a step.
	idleWaitMax = 30 * time.Second
	// On a test node, how long a slow goroutine has to reach its stored steps.
	replayLinger = 3 * time.Second
	lingerMargin = 250 * time.Millisecond
	// A handler that takes longer to return a suspension has probably waited for a goroutine.
	promptReturn = 10 * time.Millisecond
)

var errStillBusy = errors.New("another goroutine still runs a step")

type suspensionState struct {
	// Nil until the attempt is suspended. Then errStepPending, or the error that releases the job.
	cause error
	at    time.Time
	// When a pending step last returned ErrSuspended to a goroutine other than the handler's.
	branchAt time.Time
	// The linger that a late step needs. Once the attempt is reported, it needs its own request.
	wakeupLinger time.Duration
	reported     bool
}

// awaitOthers lets the other goroutines go first if one of the steps is pending or has failed. If
// one is pending, it returns ErrSuspended, or errStillBusy after the timeout. If the failure of
// another goroutine cancels ctx meanwhile, this one gives up, and does not suspend the job.
func (l *Lease) awaitOthers(
	ctx context.Context,
	steps []*JobStep,
	unfinished []*unfinishedStep,
	timeout time.Duration,
) error {
	has := func(state JobStepState) bool {
		return slices.ContainsFunc(steps, func(step *JobStep) bool { return step.State == state })
	}
	isPending := has(JobStepStatePending)
	hasFailed := has(JobStepStateFailed)
	s := &l.steps
	s.mu.Lock()
	defer s.mu.Unlock()
	if !isPending && !hasFailed && !s.followsUnseenFailure(steps) {
		return nil
	}
	if isInFlight := len(unfinished) > 0; isInFlight {
		s.activity.blocked++
		defer func() { s.activity.blocked-- }()
	}
	if isPending {
		s.outcome.stepError = cmp.Or(s.outcome.stepError, unfinished[0].err)
		s.failures.hasPendingRun = s.failures.hasPendingRun ||
			unfinished[0].request.Kind == JobStepKindRun
	} else {
		if len(unfinished) > 0 && unfinished[0].err != nil {
			s.outcome.lastErrors = append(
				s.outcome.lastErrors,
				truncate(unfinished[0].err.Error(), errorBytesMax),
			)
		}
		isPending, timeout = !l.awaitFailureGate(steps), forever
	}
	if isPending {
		// ErrSuspended would stop the other goroutines' steps, and an errgroup would hide their
		// errors.
		linger := s.history.linger
		if s.checkReplay() != nil {
			linger = max(linger, replayLinger)
		}
		hasFailures := func() bool { return len(s.failures.held) > 0 && !s.failures.hasPendingRun }
		if !l.waitUntilIdle(linger, hasFailures, timeout) {
			return errStillBusy
		}
	}
	if cause := context.Cause(l.handlerCtx); cause != nil {
		s.outcome.fatalError = cmp.Or(s.outcome.fatalError, cause)
		return cause
	}
	// A deadline would depend on how long this attempt takes.
	if ctx.Err() == context.Canceled && s.suspension.cause == nil && (isPending || !hasFailed) {
		return context.Canceled
	}
	if !isPending {
		return nil
	}
	if s.suspension.cause == nil && !s.activity.closed {
		s.suspension.cause, s.suspension.at = errStepPending, time.Now()
	}
	if !isHandlerGoroutine() {
		s.suspension.branchAt = time.Now()
	}
	return ErrSuspended
}

// waitUntilIdle waits until no step has run for quiet, and mustWait is false. It returns false if a
// step is running after the timeout. The caller must hold the mutex of the steps.
func (l *Lease) waitUntilIdle(
	quiet time.Duration,
	mustWait func() bool,
	timeout time.Duration,
) bool {
	s := &l.steps
	if !isHandlerGoroutine() {
		// There are several goroutines.
		quiet = max(quiet, quietPeriod)
	}
	started := time.Now()
	since := started
	// If the process is short of CPU time, the period can pass before a goroutine has run at all.
	turns := 0
	for s.suspension.cause == nil && !s.activity.closed && l.handlerCtx.Err() == nil {
		if len(s.activity.inFlight) > s.activity.blocked || mustWait() {
			if time.Since(started) >= timeout {
				return false
			}
			quiet, since, turns = max(quiet, quietPeriod), time.Now(), 0
		} else if s.activity.lastAt.After(since) && quiet > 0 {
			since, turns = s.activity.lastAt, 0
		} else if quiet == 0 || time.Since(since) >= quiet && turns >= quietTurns {
			break
		}
		s.mu.Unlock()
		sleep(l.handlerCtx, quietPeriod/quietTurns)
		// A timer puts this goroutine ahead of those that wait for the CPU.
		runtime.Gosched()
		turns++
		s.mu.Lock()
	}
	return true
}

// requestWakeup makes the next attempt start at once, and wait for the goroutine that was too late.
// The caller must hold the mutex of the steps.
func (l *Lease) requestWakeup() {
	s := &l.steps
	// Only a higher linger wakes the job. A step that comes at once may merely be reacting to
	// ErrSuspended, so its linger does not build on the last, or the job would wake forever.
	lateness := time.Since(s.suspension.at)
	s.suspension.wakeupLinger = 4*lateness + lingerMargin
	if lateness > quietPeriod/2 {
		s.suspension.wakeupLinger += 2 * s.history.linger
	}
	if !s.suspension.reported {
		return
	}
	body := wireAttemptEnd{Token: l.token, Linger: s.suspension.wakeupLinger}
	go func() {
		r := request{
			method: http.MethodPost,
			path:   "/v1/jobs/%s/suspend",
			args:   []string{l.jobID},
			body:   body,
			resend: idempotent,
		}
		err := l.worker.client.do(l.worker.ctx, r, nil)
		if err != nil && !errors.Is(err, ErrStaleLease) {
			l.warn("cannot wake the job for a late step", "error", err)
		}
	}()
}

// wakeForSlowGoroutine makes the next attempt wait for a goroutine that the handler has waited for
// after the suspension, because an errgroup drops its error.
func (s *stepState) wakeForSlowGoroutine() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.activity.closed || s.suspension.cause != errStepPending || s.suspension.branchAt.IsZero() {
		return
	}
	// The delay may also be the handler's cleanup, so this linger does not build on the last.
	if lateness := time.Since(s.suspension.branchAt); lateness > promptReturn {
		s.suspension.wakeupLinger = max(s.suspension.wakeupLinger, 4*lateness+lingerMargin)
	}
}

// report returns the linger for the report of a suspension or a failure.
func (s *stepState) report() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspension.reported = true
	return s.suspension.wakeupLinger
}

// isHandlerGoroutine tells the handler from a goroutine that it has started. Both have the same
// context, and Go has no goroutine IDs, so only the stack differs.
func isHandlerGoroutine() bool {
	return bytes.Contains(debug.Stack(), []byte("(*Lease).callHandler("))
}

// Suspended reports whether a step or [Snooze] has returned [ErrSuspended] in this attempt, other
// than to retry a step. In a [Middleware], it is also true if the job is released.
func (l *Lease) Suspended() bool {
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	return l.steps.suspension.cause != nil &&
		(l.steps.suspension.cause != errStepPending || l.steps.outcome.stepError == nil)
}

// isOnlySuspension is like errors.Is, but is false if ErrSuspended is joined with another error.
func isOnlySuspension(err error) bool {
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		return isOnlySuspension(wrapper.Unwrap())
	case interface{ Unwrap() []error }:
		return !slices.ContainsFunc(wrapper.Unwrap(), func(err error) bool {
			return !isOnlySuspension(err)
		})
	}
	return err == ErrSuspended
}

// suspension returns the outcome of an attempt that has ended without an error, or nil if the job
// is complete.
func (l *Lease) suspension() error {
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	return l.steps.suspension.cause
}
