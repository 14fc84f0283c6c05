package boomerang

// An attempt passes through these layers, so that middleware sees plain values and every error:
//
//	codecLayer → the app's middleware → errorLayer → the handler

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

// PanicError is the error of an attempt whose handler has panicked.
type PanicError struct {
	// The argument of panic.
	Value any
	// The stack of the goroutine, as text.
	Stack string

	callers []uintptr
}

func (e *PanicError) Error() string { return fmt.Sprint(e.Value) }

// StackTrace returns the program counters of the stack. Error trackers look for this method.
func (e *PanicError) StackTrace() []uintptr { return e.callers }

// catchPanic must be deferred.
func catchPanic(err *error) {
	if value := recover(); value != nil {
		callers := make([]uintptr, 64)
		*err = &PanicError{
			Value:   value,
			Stack:   fmt.Sprintf("panic: %.200v\n\n%s", value, debug.Stack()),
			callers: callers[:runtime.Callers(2, callers)],
		}
	}
}

func recovering(handler Handler) Handler {
	return func(ctx context.Context, job *Job, l *Lease) (_ any, err error) {
		defer catchPanic(&err)
		return handler(ctx, job, l)
	}
}

// wrapHandlers adds the layers to each handler that is not nil. The result of a wrapped handler is
// the Value to store.
func wrapHandlers(
	handlers map[string]Handler,
	middleware []Middleware,
	codec Codec,
) map[string]Handler {
	wrapped := map[string]Handler{}
	for name, handler := range handlers {
		if handler == nil {
			continue
		}
		handler = errorLayer(handler, codec)
		for _, wrap := range slices.Backward(middleware) {
			handler = recovering(wrap(handler))
		}
		wrapped[name] = codecLayer(handler, codec)
	}
	return wrapped
}

func codecLayer(next Handler, codec Codec) Handler {
	return func(ctx context.Context, job *Job, l *Lease) (any, error) {
		if l.startErr == nil && !job.hasNoPayload() {
			l.startErr = l.decodePayload(ctx, codec)
		}
		result, err := next(ctx, job, l)
		if err := l.finishSteps(err); err != nil || l.suspension() != nil {
			return nil, err
		}
		return l.storedResult(ctx, codec, result)
	}
}

func (l *Lease) decodePayload(ctx context.Context, codec Codec) (err error) {
	defer catchPanic(&err)
	decode := Codec.Decode
	// A workflow builds a payload from encoded outputs. A failure handler may have a copy of it.
	if l.job.Run != "" && l.job.Parent == "" || l.job.FailureOf != nil {
		decode = decodeNested
	}
	payload, err := applyCodec(ctx, codec, decode, l.job.Payload)
	if err != nil {
		return fmt.Errorf("payload: %w", err)
	}
	l.job.Payload = payload
	return nil
}

func errorLayer(handler Handler, codec Codec) Handler {
	call := recovering(func(ctx context.Context, job *Job, l *Lease) (any, error) {
		if l.startErr != nil {
			return nil, l.startErr
		}
		result, err := handler(ctx, job, l)
		if err := l.finishSteps(err); err != nil || l.Suspended() {
			return nil, err
		}
		_, err = l.storedResult(ctx, codec, result)
		return result, err
	})
	return func(ctx context.Context, job *Job, l *Lease) (any, error) {
		result, err := call(ctx, job, l)
		if err == nil {
			return result, nil
		}
		if err = l.explain(err); asFailure(err).release == "" {
			return nil, err
		}
		l.steps.mu.Lock()
		defer l.steps.mu.Unlock()
		l.steps.suspension.cause = err
		return nil, nil
	}
}

// storedResult encodes a job's result. Unless middleware has changed it, the codec runs only once.
func (l *Lease) storedResult(ctx context.Context, codec Codec, result any) (Value, error) {
	plain, err := snapshot(result)
	if err != nil {
		return Value{}, unstorableResult(Permanent(err))
	}
	l.mu.Lock()
	encoded := l.result
	l.mu.Unlock()
	if plain.equal(encoded.plain) {
		return encoded.stored, nil
	}
	if encoded, err = l.encodeResult(ctx, codec, plain); err != nil {
		return Value{}, unstorableResult(err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.result = encoded
	return encoded.stored, nil
}

func unstorableResult(err error) error { return fmt.Errorf("the result cannot be stored: %w", err) }

// explain takes into account why the handler was stopped, unless err says what to do.
func (l *Lease) explain(err error) error {
	switch cause := context.Cause(l.handlerCtx); {
	case cause == nil || errors.As(err, new(*jobFailure)) || errors.As(err, new(*PanicError)):
		return err
	case cause == ErrShutdown:
		return &jobFailure{error: cause, release: ReleaseScopeJob}
	case errors.Is(err, context.Canceled):
		return cause
	}
	return err
}

// IsFinal reports whether the job gets no further attempt if this one fails with err. It is meant
// for [Middleware], which runs before the node decides. A job that it expects to be retried can
// still expire or be cancelled.
func (l *Lease) IsFinal(err error) bool {
	s := &l.steps
	s.mu.Lock()
	defer s.mu.Unlock()
	attempt := max(1, l.job.Attempt-s.history.retries)
	if s.outcome.progressed {
		attempt = 1
	}
	return isPermanent(err) || context.Cause(l.handlerCtx) == ErrJobCancelled ||
		s.outcome.stepError == nil && attempt >= l.job.AttemptsMax
}

// logFailures logs each error of a reported attempt once. state is empty if the report has failed.
func (l *Lease) logFailures(outcome string, end *wireAttemptEnd, state JobState) {
	l.steps.mu.Lock()
	stepErrors := l.steps.outcome.lastErrors
	l.steps.mu.Unlock()
	if outcome != "fail" && stepErrors == nil {
		return
	}
	logger := l.worker.logger.With(
		"job", l.jobID, "queue", l.job.Queue, "handler", l.job.Handler, "attempt", l.job.Attempt)
	for _, text := range stepErrors {
		if !strings.Contains(end.Error, text) {
			logger.Warn("job step failed for the last time", "error", text)
		}
	}
	logger = logger.With("error", end.Error)
	if end.Stack != "" {
		logger = logger.With("stack", end.Stack)
	}
	switch {
	case outcome != "fail":
	case state == JobStateFailed:
		logger.Error("attempt failed; the failure is final")
	case state == JobStateCancelled:
		logger.Info("job cancelled")
	case state == "":
		logger.Warn("attempt failed; the server has not confirmed the report")
	default:
		logger.Warn("attempt failed; the job will be retried")
	}
}
