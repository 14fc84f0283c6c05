package boomerang

// This file has the state of an attempt's steps, and decides how the attempt ends. It implements
// docs/reference/step-rules.md, with suspension.go, failures.go and record.go.
//
// Attempt. Each attempt runs the handler from the top. Step, Sleep, Wait and CallAll all go through
// resolve, which numbers their steps and looks them up in the job's history. If they have not
// ended, it runs and records them. When the handler returns, finishSteps picks the attempt's error.
//
// Branches. A branch is the handler's goroutine, or one that it has started. The SDK cannot see a
// branch, only its steps, and whether a step was reached by the handler's own goroutine.
//
// Idle detection. A step is in flight from begin to end, unless its outcome was in the history. The
// attempt is idle if every step in flight only waits for the others, and none has begun or ended
// for a quiet period, which lets branches start their next ones. See waitUntilIdle.
//
// Suspension. A branch cannot continue past a step that is pending or will be retried. It blocks
// until the attempt is idle, and then gets ErrSuspended. A branch that was busy with something else
// may reach a step after that. It then wakes the job and raises its linger, which is how long later
// attempts must be idle before they suspend.
//
// Failure gating. The server counts a failed step as handled once another step is recorded after
// it, and a manual retry of the job reopens only the other failures. A step of an unrelated branch
// must not look like a fallback, so a branch sees a failure only when the attempt is idle. The
// failures that end the job are recorded again, which marks them as unhandled.
//
// Invariants:
//
//  1. The handler sees only stored outcomes, and failures in the same order in every attempt.
//  2. It sees no failure while a step's function runs or waits for its retry.
//  3. No step starts after a fatal error, a suspension, a stop, or the end of the handler.
//  4. A fatal error, a suspension or a step that will be retried keeps the job from completing,
//     even if the handler ignores every error and returns nil.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"time"
)

var (
	errNoJob = errors.New(
		"boomerang: the context belongs to no job: pass the context that the handler got",
	)
	// The outcome of an attempt that waits for a pending step.
	errStepPending = errors.New("a step is pending")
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

// stepState is the state of one attempt's steps.
type stepState struct {
	history stepHistory

	mu sync.Mutex // Guards the fields below.
	// How often the handler has used each kind and name.
	uses       map[stepName]int
	activity   stepActivity
	failures   failureGate
	suspension suspensionState
	outcome    attemptOutcome
}

// stepHistory is what earlier attempts have left. It is read-only while the handler runs.
type stepHistory struct {
	steps map[stepID]*JobStep
	// The job's attempts since its last progress that were retries of a step. It is an estimate,
	// because several steps can fail in one attempt.
	retries int
	// How long the attempt must be idle before it suspends, at least.
	linger time.Duration
	// Whether a test node replays the handler after each step.
	replays bool
}

// stepActivity shows whether the attempt is idle.
type stepActivity struct {
	inFlight map[stepName]bool
	// How many of the steps in flight only wait for the others.
	blocked int
	// When a step last began or ended.
	lastAt time.Time
	// Notified when a step leaves inFlight.
	stepEnded signal
	// The handler has returned.
	closed bool
}

// attemptOutcome is what the steps add to the handler's own result or error.
type attemptOutcome struct {
	// A misuse, or why a step could not run or be stored. It ends the attempt.
	fatalError error
	// The error of the first step that will be retried.
	stepError error
	// The errors of the steps that have failed for the last time in this attempt, for the log.
	lastErrors []string
	// A step was stored without an error, which resets the job's attempts.
	progressed bool
}

// unfinishedStep is a step that is absent or pending.
type unfinishedStep struct {
	index   int // Position among the steps of one call of resolve, or noIndex.
	request NewJobStep
	err     error // What the function of a run has returned.
}

// noIndex marks an unfinishedStep whose stored state is not needed.
const noIndex = -1

// recordFunc stores the unfinished steps of one call of resolve, after the given ones.
type recordFunc func(before ...*unfinishedStep) error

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
		l.steps.history.steps = make(map[stepID]*JobStep, len(steps))
	}
	for i, step := range steps {
		l.steps.history.steps[stepID{stepName{step.Kind, step.Name}, step.Occurrence}] = &steps[i]
		if step.State == JobStepStateFailed {
			l.steps.failures.unseen = append(l.steps.failures.unseen, &steps[i])
		}
		switch {
		case step.Kind != JobStepKindRun || step.State == JobStepStateSucceeded:
			l.steps.history.retries = 0
		case step.State == JobStepStateFailed:
			l.steps.history.retries += step.Failures - 1
		default:
			l.steps.history.retries += step.Failures
		}
	}
	return nil
}

func resolveOne(
	ctx context.Context,
	kind JobStepKind,
	name string,
	fill func(*unfinishedStep) error,
) (*JobStep, error) {
	steps, err := resolve(
		ctx,
		kind,
		name,
		1,
		func(unfinished []*unfinishedStep, record recordFunc) error {
			if err := fill(unfinished[0]); err != nil {
				return err
			}
			return record()
		},
	)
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
	start func(unfinished []*unfinishedStep, record recordFunc) error,
) (_ []*JobStep, err error) {
	l := LeaseFromContext(ctx)
	if l == nil {
		return nil, errNoJob
	}
	if ctx.Value(insideStepKey{}) != nil || isReentered() {
		const format = "step %q is inside another step, but steps cannot be nested: move it out"
		return nil, l.steps.abort(Permanent(fmt.Errorf(format, name)))
	}
	key := stepName{kind, name}
	steps, unfinished, err := l.begin(key, count)
	if err != nil {
		return nil, err
	}
	if len(unfinished) > 0 {
		defer l.steps.end(key)
	}
	branchCtx := ctx
	isInBackoff := len(unfinished) > 0 && steps[0] != nil && steps[0].InBackoff
	for timeout := time.Second; ; timeout = min(2*timeout, idleWaitMax) {
		if len(unfinished) > 0 && !isInBackoff {
			if err := l.runUnfinished(ctx, steps, unfinished, start); err != nil {
				// An interrupted step can fail with any error.
				if cause := context.Cause(l.handlerCtx); cause != nil {
					l.steps.abort(cause)
				}
				return nil, err
			}
		}
		if kind == JobStepKindRun {
			// Only a later attempt can end a pending run, so there is nothing to poll for.
			timeout = forever
		}
		if err := l.awaitOthers(branchCtx, steps, unfinished, timeout); err != errStillBusy {
			l.steps.noteRecovered(steps)
			return steps, err
		}
		// Another goroutine's step may be waiting for this one, so ask whether it is still pending.
		// Only the stored outcome may end the wait.
		ctx = context.WithoutCancel(ctx)
		unfinished = slices.DeleteFunc(unfinished, func(step *unfinishedStep) bool {
			return steps[step.index].State != JobStepStatePending
		})
		for _, step := range unfinished {
			step.request.StaysPending = false
		}
	}
}

// runUnfinished executes and records the unfinished steps, and puts their stored states into steps.
func (l *Lease) runUnfinished(
	ctx context.Context,
	steps []*JobStep,
	unfinished []*unfinishedStep,
	start func([]*unfinishedStep, recordFunc) error,
) error {
	l.stopIfDue()
	if err := cmp.Or(context.Cause(l.handlerCtx), ctx.Err()); err != nil {
		return err
	}
	record := func(before ...*unfinishedStep) error {
		err := l.steps.abort(l.record(slices.Concat(before, unfinished), steps))
		l.steps.mu.Lock()
		defer l.steps.mu.Unlock()
		l.steps.outcome.progressed = l.steps.outcome.progressed ||
			err == nil && unfinished[0].request.Error == ""
		return err
	}
	// The node needs no arguments for a pending step without an error.
	unstarted := slices.DeleteFunc(slices.Clone(unfinished), func(step *unfinishedStep) bool {
		return steps[step.index] != nil && steps[step.index].Error == ""
	})
	if len(unstarted) == 0 {
		return record()
	}
	return start(unstarted, record)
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

// begin numbers the next count steps. If it returns unfinished steps, the caller must call end.
func (l *Lease) begin(
	key stepName,
	count int,
) (steps []*JobStep, unfinished []*unfinishedStep, err error) {
	s := &l.steps
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.activity.closed && s.suspension.cause == nil:
		return nil, nil, fmt.Errorf(
			"step %q started after the handler returned: wait for the handler's goroutines",
			key.name,
		)
	case s.outcome.fatalError != nil:
		return nil, nil, s.outcome.fatalError
	case s.suspension.cause != nil:
		if s.suspension.cause == errStepPending {
			l.requestWakeup()
		}
		return nil, nil, ErrSuspended
	case s.activity.inFlight[key]:
		// Their order may differ in the next attempt, which would swap their results.
		s.outcome.fatalError = Permanent(
			fmt.Errorf("two steps named %q run at once: give each its own name", key.name),
		)
		return nil, nil, s.outcome.fatalError
	case s.activity.inFlight == nil:
		s.activity.inFlight = map[stepName]bool{}
		s.activity.stepEnded = make(signal, 1)
	}
	if s.uses == nil {
		s.uses = map[stepName]int{}
	}
	if s.failures.hasSeenFailure {
		s.failures.unhandled, s.failures.hasSeenFailure = nil, false
	}
	steps = make([]*JobStep, count)
	for i := range steps {
		s.uses[key]++
		steps[i] = s.history.steps[stepID{key, s.uses[key]}]
		if steps[i] == nil || steps[i].State == JobStepStatePending {
			request := NewJobStep{Kind: key.kind, Name: key.name, Occurrence: s.uses[key]}
			// Keeps a hedged request from ending a step that the handler has seen as pending.
			request.StaysPending = key.kind != JobStepKindRun
			unfinished = append(unfinished, &unfinishedStep{index: i, request: request})
		}
	}
	s.activity.lastAt = time.Now()
	if len(unfinished) > 0 {
		s.activity.inFlight[key] = true
	}
	return steps, unfinished, nil
}

// abort makes err the attempt's outcome, unless it is nil or there is an earlier one. It
// returns err.
func (s *stepState) abort(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.outcome.fatalError == nil {
		s.outcome.fatalError = err
	}
	return err
}

func (s *stepState) end(key stepName) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.activity.inFlight, key)
	s.activity.lastAt = time.Now()
	s.activity.stepEnded.notify()
}

// close rejects further steps, and waits for those in flight unless ctx ends.
func (s *stepState) close(ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.activity.closed = true
	for len(s.activity.inFlight) > 0 && ctx.Err() == nil {
		s.mu.Unlock()
		select {
		case <-s.activity.stepEnded:
		case <-ctx.Done():
		}
		s.mu.Lock()
	}
}

// finishSteps waits for the steps in flight. It takes the error that a handler returned, and
// returns the error that fails the attempt. A suspension is not one. It is called again with the
// error of the handler's middleware.
func (l *Lease) finishSteps(err error) error {
	s := &l.steps
	if isOnlySuspension(err) {
		s.wakeForSlowGoroutine()
	}
	s.close(l.handlerCtx)
	s.mu.Lock()
	defer s.mu.Unlock()
	isComplete := err == nil && s.suspension.cause == nil
	hasPendingStep := s.suspension.cause == errStepPending
	switch {
	case errors.As(err, new(*PanicError)):
		return err
	case s.outcome.fatalError != nil:
		return s.outcome.fatalError
	case len(s.activity.inFlight) > 0 && err == nil:
		// The stop has ended the wait for these steps.
		return context.Cause(l.handlerCtx)
	case s.outcome.stepError != nil && (isComplete || hasPendingStep):
		return s.outcome.stepError
	case isComplete, hasPendingStep && isOnlySuspension(err):
		return s.checkReplay()
	case s.suspension.cause != nil && isOnlySuspension(err):
		return nil
	}
	return err
}

// checkReplay fails a job on a test node if this attempt has taken another path than the last.
func (s *stepState) checkReplay() error {
	if !s.history.replays || s.failures.hasPendingRun && len(s.failures.held) > 0 {
		return nil
	}
	for _, step := range s.history.steps {
		if step.Kind == JobStepKindRun && step.Occurrence > s.uses[stepName{step.Kind, step.Name}] {
			return Permanent(fmt.Errorf(
				"a replay did not reach step %q: step names and control flow must not vary",
				step.Name,
			))
		}
	}
	return nil
}
