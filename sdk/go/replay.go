package boomerang

// This file has the state of an attempt's steps, and the requests that store them.
//
// A goroutine cannot continue past a step that is pending or will be retried. Once no other
// goroutine runs a step, it gets ErrSuspended, and the attempt ends whatever the handler returns.
// Two rules of docs/reference/job-steps.md apply:
//
//   - Retrying a failed job reopens a failed step, so that it runs again, unless the handler
//     survived the failure: it recorded another step after seeing it. So a goroutine sees a failure
//     only once no other step runs or waits for its retry, and the failures that end the job are
//     recorded again.
//   - A goroutine that reaches a step after the suspension wakes the job and raises its linger: how
//     long later attempts stay idle before they suspend.

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"runtime"
	"runtime/debug"
	"slices"
	"sync"
	"time"
)

const (
	// Larger groups of calls are split over several requests.
	stepRequestBytesMax = 500_000
	// How long a suspension or a failure waits for another goroutine's next step.
	quietPeriod = 100 * time.Millisecond
	// The longest interval at which a pending step is checked while another goroutine runs a step.
	idleWaitMax = 30 * time.Second
	// On a test node, how long a slow goroutine has to reach its stored steps.
	replayLinger = 3 * time.Second
	lingerMargin = 250 * time.Millisecond
	// A handler that takes longer to return a suspension has probably waited for a goroutine.
	promptReturn = 10 * time.Millisecond
)

var (
	errNoJob = errors.New(
		"boomerang: the context belongs to no job: pass the context that the handler got",
	)
	// The outcome of an attempt that waits for a pending step.
	errStepPending = errors.New("a step is pending")
	errStillBusy   = errors.New("another goroutine still runs a step")
)

// insideStepKey marks the context of a step's function.
type insideStepKey struct{}

type stepName struct {
	kind JobStepKind
	name string
}

type stepID struct {
	stepName
	occurrence int
}

type stepState struct {
	// The steps from before this attempt. Read-only while the handler runs.
	stored map[stepID]*JobStep
	// How long a suspension waits for other goroutines at least.
	linger time.Duration
	// The job's attempts since its last progress that were retries of a step. It is an estimate,
	// because several steps can fail in one attempt.
	retries int
	// Whether a test node replays the handler after each step.
	replays bool

	mu       sync.Mutex
	uses     map[stepName]int
	inFlight map[stepName]bool
	idle     signal // Notified when a step leaves inFlight.
	closed   bool   // The handler has returned.
	parked   int    // The steps in inFlight that only wait for the others.
	// The failures that goroutines will return once the others are idle. The earliest goes first,
	// so that every attempt sees them in the same order.
	deferredFailures []*JobStep
	// The failures of earlier attempts that no goroutine has returned yet.
	unseenFailures []*JobStep
	// The failures that no fallback has followed. A step that comes after a goroutine has returned
	// one may be the fallback for all of them.
	unhandledFailures []*JobStep
	hasSeenFailure    bool
	// A goroutine has reached a step whose function a later attempt must run.
	hasPendingRun bool
	// The steps that a retry of the job has reopened, and that the handler has seen succeed.
	recovered []*JobStep
	// When a step last began or ended.
	activeAt time.Time
	// A step was stored without an error, which resets the job's attempts.
	progressed bool
	// The errors of the steps that have failed for the last time in this attempt.
	lastErrors []string
	// The error of the first step that will be retried.
	stepError error
	// Why a step could not run or be stored. It ends the attempt, whatever the handler returns.
	interruption error
	// errStepPending, or the error that releases the job.
	suspension  error
	suspendedAt time.Time
	// When a pending step last returned ErrSuspended to a goroutine other than the handler's.
	branchSuspendedAt time.Time
	// The linger that a late step needs. Once the attempt is reported, it needs its own request.
	wakeupLinger time.Duration
	reported     bool
}

// openStep is a step that is absent or pending.
type openStep struct {
	index   int // Position among the steps of one call of resolve, or noIndex.
	request NewJobStep
	err     error // What the function of a run has returned.
}

// noIndex marks an openStep whose stored state is not needed.
const noIndex = -1

// recordFunc stores the open steps of one call of resolve, after the given ones.
type recordFunc func(before ...*openStep) error

// loadSteps indexes the steps that came with the lease, or reads them if some are missing.
func (l *Lease) loadSteps(steps []JobStep) error {
	if len(steps) < l.job.StepCount {
		steps = nil
		for step, err := range l.worker.client.ListJobSteps(l.handlerCtx, l.jobID, nil) {
			if err != nil {
				return fmt.Errorf("cannot read the job's steps: %w", err)
			}
			steps = append(steps, *step)
		}
	}
	if len(steps) > 0 {
		l.steps.stored = make(map[stepID]*JobStep, len(steps))
	}
	for i, step := range steps {
		l.steps.stored[stepID{stepName{step.Kind, step.Name}, step.Occurrence}] = &steps[i]
		if step.State == JobStepStateFailed {
			l.steps.unseenFailures = append(l.steps.unseenFailures, &steps[i])
		}
		switch {
		case step.Kind != JobStepKindRun || step.State == JobStepStateSucceeded:
			l.steps.retries = 0
		case step.State == JobStepStateFailed:
			l.steps.retries += step.Failures - 1
		default:
			l.steps.retries += step.Failures
		}
	}
	return nil
}

func resolveOne(
	ctx context.Context,
	kind JobStepKind,
	name string,
	fill func(*openStep) error,
) (*JobStep, error) {
	steps, err := resolve(ctx, kind, name, 1, func(open []*openStep, record recordFunc) error {
		if err := fill(open[0]); err != nil {
			return err
		}
		return record()
	})
	if err != nil {
		return nil, err
	}
	return steps[0], nil
}

// resolve returns the outcomes of the next count steps with this kind and name, or ErrSuspended if
// one is pending. If some need arguments, start must complete their requests and call record.
func resolve(
	ctx context.Context,
	kind JobStepKind,
	name string,
	count int,
	start func(open []*openStep, record recordFunc) error,
) (_ []*JobStep, err error) {
	l := LeaseFromContext(ctx)
	if l == nil {
		return nil, errNoJob
	}
	if ctx.Value(insideStepKey{}) != nil || isReentered() {
		const format = "step %q is inside another step, but steps cannot be nested: move it out"
		return nil, l.steps.interrupt(Permanent(fmt.Errorf(format, name)))
	}
	key := stepName{kind, name}
	steps, open, err := l.begin(key, count)
	if err != nil {
		return nil, err
	}
	if len(open) > 0 {
		defer l.steps.end(key)
	}
	branchCtx := ctx
	isInBackoff := len(open) > 0 && steps[0] != nil && steps[0].InBackoff
	for timeout := time.Second; ; timeout = min(2*timeout, idleWaitMax) {
		if len(open) > 0 && !isInBackoff {
			if err := l.runOpen(ctx, steps, open, start); err != nil {
				// An interrupted step can fail with any error.
				if cause := context.Cause(l.handlerCtx); cause != nil {
					l.steps.interrupt(cause)
				}
				return nil, err
			}
		}
		if kind == JobStepKindRun {
			// Only a later attempt can end a pending run, so there is nothing to poll for.
			timeout = forever
		}
		if err := l.awaitOthers(branchCtx, steps, open, timeout); err != errStillBusy {
			l.steps.noteRecovered(steps)
			return steps, err
		}
		// Another goroutine's step may be waiting for this one, so ask whether it is still pending.
		// Only the stored outcome may end the wait.
		ctx = context.WithoutCancel(ctx)
		open = slices.DeleteFunc(open, func(step *openStep) bool {
			return steps[step.index].State != JobStepStatePending
		})
		for _, step := range open {
			step.request.StaysPending = false
		}
	}
}

// awaitOthers lets the other goroutines go first if one of the steps is pending or has failed. If
// one is pending, it returns ErrSuspended, or errStillBusy after the timeout. If the failure of
// another goroutine cancels ctx meanwhile, this one gives up, and does not suspend the job.
func (l *Lease) awaitOthers(
	ctx context.Context,
	steps []*JobStep,
	open []*openStep,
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
	if isInFlight := len(open) > 0; isInFlight {
		s.parked++
		defer func() { s.parked-- }()
	}
	if isPending {
		s.stepError = cmp.Or(s.stepError, open[0].err)
		s.hasPendingRun = s.hasPendingRun || open[0].request.Kind == JobStepKindRun
	} else {
		if len(open) > 0 && open[0].err != nil {
			s.lastErrors = append(s.lastErrors, truncate(open[0].err.Error(), errorBytesMax))
		}
		isPending, timeout = !l.awaitTurn(steps), forever
	}
	if isPending {
		// ErrSuspended would stop the other goroutines' steps, and an errgroup would hide their
		// errors.
		linger := s.linger
		if s.checkReplay() != nil {
			linger = max(linger, replayLinger)
		}
		hasFailures := func() bool { return len(s.deferredFailures) > 0 && !s.hasPendingRun }
		if !l.waitUntilIdle(linger, hasFailures, timeout) {
			return errStillBusy
		}
	}
	if cause := context.Cause(l.handlerCtx); cause != nil {
		s.interruption = cmp.Or(s.interruption, cause)
		return cause
	}
	// A deadline would depend on how long this attempt takes.
	if ctx.Err() == context.Canceled && s.suspension == nil && (isPending || !hasFailed) {
		return context.Canceled
	}
	if !isPending {
		return nil
	}
	if s.suspension == nil && !s.closed {
		s.suspension, s.suspendedAt = errStepPending, time.Now()
	}
	if !isHandlerGoroutine() {
		s.branchSuspendedAt = time.Now()
	}
	return ErrSuspended
}

// awaitTurn waits until the other goroutines are idle, and have seen the earlier failures. It
// returns false if that takes another attempt. The caller must hold the mutex of the steps.
func (l *Lease) awaitTurn(steps []*JobStep) bool {
	s := &l.steps
	last := slices.MaxFunc(steps, compareEnds)
	s.deferredFailures = append(s.deferredFailures, last)
	failures := slices.DeleteFunc(slices.Clone(steps), func(step *JobStep) bool {
		return step.State != JobStepStateFailed
	})
	s.unhandledFailures = append(s.unhandledFailures, failures...)
	isLater := func() bool {
		return !s.hasPendingRun && slices.MinFunc(s.deferredFailures, compareEnds) != last
	}
	l.waitUntilIdle(0, isLater, forever)
	if s.hasPendingRun {
		return false
	}
	s.deferredFailures = slices.DeleteFunc(s.deferredFailures, func(step *JobStep) bool {
		return step == last
	})
	s.unseenFailures = slices.DeleteFunc(s.unseenFailures, func(step *JobStep) bool {
		return slices.Contains(steps, step)
	})
	s.hasSeenFailure = s.hasSeenFailure || len(failures) > 0
	s.activeAt = time.Now()
	return true
}

// followsUnseenFailure reports whether a sleep, wait or child was pending when another goroutine's
// step failed. The handler saw that failure first, and may have cancelled this goroutine. The
// caller must hold the mutex.
func (s *stepState) followsUnseenFailure(steps []*JobStep) bool {
	if len(s.unseenFailures) == 0 || len(steps) == 0 || steps[0].Kind == JobStepKindRun {
		return false
	}
	first, last := slices.MinFunc(s.unseenFailures, compareEnds), slices.MaxFunc(steps, compareEnds)
	return first.Sequence < last.Sequence && !isHandlerGoroutine()
}

func compareEnds(a, b *JobStep) int {
	return cmp.Or(cmp.Compare(a.Sequence, b.Sequence), cmp.Compare(a.Name, b.Name))
}

func (s *stepState) noteRecovered(steps []*JobStep) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, step := range steps {
		if !step.PreviouslyFailed.IsZero() && step.State == JobStepStateSucceeded {
			s.recovered = append(s.recovered, step)
		}
	}
}

// rejectStaleCall fails the job if the next call with this name was the handler's reaction to a
// failure that is gone. The handler has not chosen the name, and now probably wants another child.
func (s *stepState) rejectStaleCall(name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := stepName{JobStepKindCall, name}
	call := s.stored[stepID{key, s.uses[key] + 1}]
	for _, step := range s.recovered {
		isStale := call != nil && step.Name != name &&
			!call.Started.Before(step.PreviouslyFailed) && call.Started.Before(step.Ended)
		// Another goroutine may not depend on the step.
		if isStale && s.interruption == nil && isHandlerGoroutine() {
			const format = "call %q was stored after step %q had failed, but that step has now " +
				"succeeded: set CallOptions.Step to a new name to start another child, " +
				"or to %[1]q to keep the stored one"
			s.interruption = Permanent(fmt.Errorf(format, name, step.Name))
		}
	}
}

// isHandlerGoroutine tells the handler from a goroutine that it has started. Both have the same
// context, and Go has no goroutine IDs, so only the stack differs.
func isHandlerGoroutine() bool {
	return bytes.Contains(debug.Stack(), []byte("(*Lease).callHandler("))
}

// runOpen executes and records the open steps, and puts their stored states into steps.
func (l *Lease) runOpen(
	ctx context.Context,
	steps []*JobStep,
	open []*openStep,
	start func([]*openStep, recordFunc) error,
) error {
	l.stopIfDue()
	if err := cmp.Or(context.Cause(l.handlerCtx), ctx.Err()); err != nil {
		return err
	}
	record := func(before ...*openStep) error {
		err := l.steps.interrupt(l.record(slices.Concat(before, open), steps))
		l.steps.mu.Lock()
		defer l.steps.mu.Unlock()
		l.steps.progressed = l.steps.progressed || err == nil && open[0].request.Error == ""
		return err
	}
	// The node needs no arguments for a pending step without an error.
	unstarted := slices.DeleteFunc(slices.Clone(open), func(step *openStep) bool {
		return steps[step.index] != nil && steps[step.index].Error == ""
	})
	if len(unstarted) == 0 {
		return record()
	}
	return start(unstarted, record)
}

// fail makes open record the error of its function. It returns an error if the function was
// interrupted instead.
func (l *Lease) fail(ctx context.Context, open *openStep, err error, retry *RetryPolicy) error {
	failure := asFailure(err)
	open.err = fmt.Errorf("step %q: %w", open.request.Name, err)
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	if failure.release != "" {
		l.steps.suspension = open.err
		return ErrSuspended
	}
	if l.steps.interruption != nil || l.handlerCtx.Err() != nil || ctx.Err() == context.Canceled ||
		errors.Is(err, ErrSuspended) {
		return open.err
	}
	if failure.permanent {
		retry = &RetryPolicy{Attempts: 1}
	}
	open.request.ErrorType = fmt.Sprintf("%T", failure.error)
	open.request.Error = cmp.Or(truncate(err.Error(), errorBytesMax), open.request.ErrorType)
	open.request.Retry = retry
	open.request.Delay = failure.delay
	fmt.Fprintf(l.Stderr(), "step %q failed: %+v\n", open.request.Name, err)
	return nil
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
	for since := started; s.suspension == nil && !s.closed && l.handlerCtx.Err() == nil; {
		if len(s.inFlight) > s.parked || mustWait() {
			if time.Since(started) >= timeout {
				return false
			}
			quiet, since = max(quiet, quietPeriod), time.Now()
		} else if min(time.Since(since), time.Since(s.activeAt)) >= quiet {
			break
		}
		s.mu.Unlock()
		sleep(l.handlerCtx, quietPeriod/4)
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
	lateness := time.Since(s.suspendedAt)
	s.wakeupLinger = 4*lateness + lingerMargin
	if lateness > quietPeriod/2 {
		s.wakeupLinger += 2 * s.linger
	}
	if !s.reported {
		return
	}
	body := wireAttemptEnd{Token: l.token, Linger: s.wakeupLinger}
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
	if s.closed || s.suspension != errStepPending || s.branchSuspendedAt.IsZero() {
		return
	}
	// The delay may also be the handler's cleanup, so this linger does not build on the last.
	if lateness := time.Since(s.branchSuspendedAt); lateness > promptReturn {
		s.wakeupLinger = max(s.wakeupLinger, 4*lateness+lingerMargin)
	}
}

// report returns the linger for the report of a suspension or a failure.
func (s *stepState) report() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reported = true
	return s.wakeupLinger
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

// reopenFailures records the failures that the handler has not survived again, so that a retry of
// the job reopens them. The handler has returned err.
func (l *Lease) reopenFailures(err error) {
	steps := failedSteps(err)
	s := &l.steps
	s.mu.Lock()
	hasFailed := s.suspension == nil && s.interruption == nil && l.handlerCtx.Err() == nil
	// A stored step that this attempt has not reached may be the fallback for any failure.
	for id := range s.stored {
		hasFailed = hasFailed &&
			(id.kind == JobStepKindWait || id.occurrence <= s.uses[id.stepName])
	}
	for _, step := range s.unhandledFailures {
		if hasFailed && !slices.Contains(steps, step) {
			steps = append(steps, step)
		}
	}
	s.mu.Unlock()
	var open []*openStep
	for _, step := range steps {
		request := NewJobStep{Kind: step.Kind, Name: step.Name, Occurrence: step.Occurrence}
		open = append(open, &openStep{index: noIndex, request: request})
	}
	if len(open) > 0 {
		if err := l.record(open, nil); err != nil {
			l.warn("job request failed", "request", "steps", "error", err)
		}
	}
}

// isReentered reports whether its caller is on the stack twice. That reveals a nested step even if
// it uses the handler's context.
func isReentered() bool {
	var callers [128]uintptr
	count := runtime.Callers(2, callers[:])
	entry := runtime.FuncForPC(callers[0]).Entry()
	return slices.ContainsFunc(callers[1:count], func(pc uintptr) bool {
		return runtime.FuncForPC(pc).Entry() == entry
	})
}

// begin numbers the next count steps. If it returns open steps, the caller must call end.
func (l *Lease) begin(key stepName, count int) (steps []*JobStep, open []*openStep, err error) {
	s := &l.steps
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.closed && s.suspension == nil:
		return nil, nil, fmt.Errorf(
			"step %q started after the handler returned: wait for the handler's goroutines",
			key.name,
		)
	case s.interruption != nil:
		return nil, nil, s.interruption
	case s.suspension != nil:
		if s.suspension == errStepPending {
			l.requestWakeup()
		}
		return nil, nil, ErrSuspended
	case s.inFlight[key]:
		// Their order may differ in the next attempt, which would swap their results.
		s.interruption = Permanent(
			fmt.Errorf("two steps named %q run at once: give each its own name", key.name),
		)
		return nil, nil, s.interruption
	case s.inFlight == nil:
		s.inFlight = map[stepName]bool{}
		s.idle = make(signal, 1)
	}
	if s.uses == nil {
		s.uses = map[stepName]int{}
	}
	if s.hasSeenFailure {
		s.unhandledFailures, s.hasSeenFailure = nil, false
	}
	steps = make([]*JobStep, count)
	for i := range steps {
		s.uses[key]++
		steps[i] = s.stored[stepID{key, s.uses[key]}]
		if steps[i] == nil || steps[i].State == JobStepStatePending {
			request := NewJobStep{Kind: key.kind, Name: key.name, Occurrence: s.uses[key]}
			// Keeps a hedged request from ending a step that the handler has seen as pending.
			request.StaysPending = key.kind != JobStepKindRun
			open = append(open, &openStep{index: i, request: request})
		}
	}
	s.activeAt = time.Now()
	if len(open) > 0 {
		s.inFlight[key] = true
	}
	return steps, open, nil
}

// interrupt makes err the attempt's outcome, unless it is nil or there is an earlier one. It
// returns err.
func (s *stepState) interrupt(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.interruption == nil {
		s.interruption = err
	}
	return err
}

func (s *stepState) end(key stepName) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.inFlight, key)
	s.activeAt = time.Now()
	s.idle.notify()
}

// close rejects further steps, and waits for those in flight unless ctx ends.
func (s *stepState) close(ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for len(s.inFlight) > 0 && ctx.Err() == nil {
		s.mu.Unlock()
		select {
		case <-s.idle:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
}

// Suspended reports whether a step or [Snooze] has returned [ErrSuspended] in this attempt, other
// than to retry a step. In a [Middleware], it is also true if the job is released.
func (l *Lease) Suspended() bool {
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	return l.steps.suspension != nil &&
		(l.steps.suspension != errStepPending || l.steps.stepError == nil)
}

// settle takes the error that a handler returned, and returns the error that fails the attempt. A
// suspension is not one. It is called again with the error of the handler's middleware.
func (l *Lease) settle(err error) error {
	s := &l.steps
	if isOnlySuspension(err) {
		s.wakeForSlowGoroutine()
	}
	s.close(l.handlerCtx)
	s.mu.Lock()
	defer s.mu.Unlock()
	isComplete := err == nil && s.suspension == nil
	hasPendingStep := s.suspension == errStepPending
	switch {
	case errors.As(err, new(*PanicError)):
		return err
	case s.interruption != nil:
		return s.interruption
	case len(s.inFlight) > 0 && err == nil:
		// The stop has ended the wait for these steps.
		return context.Cause(l.handlerCtx)
	case s.stepError != nil && (isComplete || hasPendingStep):
		return s.stepError
	case isComplete, hasPendingStep && isOnlySuspension(err):
		return s.checkReplay()
	case s.suspension != nil && isOnlySuspension(err):
		return nil
	}
	return err
}

// checkReplay fails a job on a test node if this attempt has taken another path than the last.
func (s *stepState) checkReplay() error {
	if !s.replays || s.hasPendingRun && len(s.deferredFailures) > 0 {
		return nil
	}
	for _, step := range s.stored {
		if step.Kind == JobStepKindRun && step.Occurrence > s.uses[stepName{step.Kind, step.Name}] {
			return Permanent(fmt.Errorf(
				"a replay did not reach step %q: step names and control flow must not vary",
				step.Name,
			))
		}
	}
	return nil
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

// suspension returns the outcome of an attempt that has settled without an error, or nil if the job
// is complete.
func (l *Lease) suspension() error {
	l.steps.mu.Lock()
	defer l.steps.mu.Unlock()
	return l.steps.suspension
}

// record stores the open steps, and puts their stored states into steps.
func (l *Lease) record(open []*openStep, steps []*JobStep) error {
	name := open[len(open)-1].request.Name
	for len(open) > 0 {
		r := &stepRequest{
			JobID: l.jobID,
			Token: l.token,
			lease: l,
			done:  make(chan *stepResponse, 1),
		}
		for i := range open {
			data, err := open[i].request.MarshalJSON()
			if err != nil {
				return Permanent(fmt.Errorf("step %q cannot be stored: %w", name, err))
			}
			if i > 0 && r.bytes+len(data) > stepRequestBytesMax {
				break
			}
			r.Steps = append(r.Steps, data)
			r.bytes += len(data) + 1
		}
		response, err := l.sendSteps(r)
		if err == nil && len(response.Steps) != len(r.Steps) {
			err = fmt.Errorf("the node returned %d states for %d steps",
				len(response.Steps), len(r.Steps))
		}
		if err != nil {
			err = fmt.Errorf("step %q cannot be stored: %w", name, err)
			if errors.Is(err, ErrInvalidRequest) {
				return Permanent(err)
			}
			return err
		}
		if response.Cancel {
			l.stopOnRequest(response.TimedOut)
		}
		for i, step := range response.Steps {
			if open[i].index != noIndex {
				steps[open[i].index] = step
			}
		}
		open = open[len(r.Steps):]
	}
	return nil
}

// sendSteps sends a request in a batch. If that fails, it retries alone until the handler is
// stopped.
func (l *Lease) sendSteps(r *stepRequest) (*stepResponse, error) {
	l.worker.steps.add(struct{}{}, r)
	if response := <-r.done; response != nil {
		return response, nil
	}
	started := time.Now()
	for failures := 1; ; failures++ {
		response := &stepResponse{}
		err := l.send("steps", &stepRequest{Token: r.Token, Steps: r.Steps}, response)
		// Heartbeats succeed despite a full quota, so the lease would not end these retries.
		isOverQuota := errors.Is(err, ErrLimitReached) &&
			time.Since(started) > l.worker.client.config.Timeout
		if !isTransient(err) || isOverQuota || l.handlerCtx.Err() != nil {
			return response, err
		}
		l.warn("job request failed, retrying", "request", "steps", "error", err)
		l.backOff(failures)
	}
}

type stepRequest struct {
	JobID string            `json:"job_id,omitzero"`
	Token string            `json:"token"`
	Steps []json.RawMessage `json:"steps"`

	bytes int
	lease *Lease
	done  chan *stepResponse // Receives nil if the request failed.
}

func (r *stepRequest) size() int { return r.bytes + 128 }

type stepResponse struct {
	Steps    []*JobStep
	Cancel   bool
	TimedOut bool `json:"timed_out"`
	Problem  *Problem
}

// sendStepBatch sends the requests of several steps or jobs, in one attempt.
func (w *Worker) sendStepBatch(_ struct{}, requests []*stepRequest) {
	r := request{
		method:    http.MethodPost,
		path:      "/v1/jobs/steps",
		body:      map[string]any{"requests": requests},
		resend:    idempotent,
		noBackoff: true,
	}
	for _, item := range requests {
		r.limitTo(item.lease.requestTimeout())
	}
	var response struct{ Results []stepResponse }
	err := w.client.do(w.ctx, r, &response)
	for i, item := range requests {
		if err == nil && len(response.Results) == len(requests) &&
			response.Results[i].Problem == nil {
			item.done <- &response.Results[i]
		} else {
			item.done <- nil
		}
	}
}
