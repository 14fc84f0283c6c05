package boomerang

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"
)

const (
	resultBytesMax   = 64 << 10
	progressBytesMax = 4 << 10
	errorBytesMax    = 2 << 10
	stackBytesMax    = 8 << 10

	logTailBytes        = 4 << 10
	logChunkBytes       = 4 << 10
	logChunksPerRequest = 64
	logPendingBytesMax  = 4 << 20
	logDroppedMarker    = "[lines are missing here: " +
		"they were written faster than they could be stored]\n"

	// Maximum wait for pending log lines and progress before the outcome is reported.
	flushTimeout = 5 * time.Second
	// Minimum time between heartbeats that are sent early to report progress.
	progressInterval = 500 * time.Millisecond
	// Without a delay, this worker would claim the job again immediately.
	unknownHandlerDelay = 5 * time.Second
	// A handler that runs this long after its context has ended is reported as stuck.
	stuckAfter = 5 * time.Second
)

// The reasons that a handler's context ends, as returned by [context.Cause].
var (
	// A client cancelled the job.
	ErrJobCancelled = errors.New("stopped: cancelled")
	// The attempt exceeded the job's Timeout.
	ErrJobTimeout = errors.New("stopped: timeout")
	// The lease could not be extended, so another worker may soon run the job.
	ErrLeaseLost = errors.New("stopped: lease_lost")
	// The worker's grace period has ended. If the handler returns an error, the job is released.
	ErrShutdown = errors.New("stopped: shutdown")
)

// jobFailure is a handler's error with instructions for the retry.
type jobFailure struct {
	error
	permanent bool
	delay     *time.Duration
	release   ReleaseScope // Empty if the attempt fails.
}

func (f *jobFailure) Unwrap() error { return f.error }

// asFailure returns the instructions in err, or else the default ones.
func asFailure(err error) *jobFailure {
	failure := &jobFailure{error: err}
	errors.As(err, &failure)
	return failure
}

func isPermanent(err error) bool { return asFailure(err).permanent }

// Permanent wraps a handler's error, so that the job fails without further attempts. It returns nil
// if err is nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &jobFailure{error: err, permanent: true}
}

// RetryAfter wraps a handler's error, so that delay replaces the backoff of the job's retry policy.
// It returns nil if err is nil.
func RetryAfter(err error, delay time.Duration) error {
	if err == nil {
		return nil
	}
	return &jobFailure{error: err, delay: new(max(delay, 0))}
}

// Release wraps a handler's error, so that the job returns to its queue after delay without using
// up an attempt. With [ReleaseScopeKey], all jobs with its concurrency key wait that long, as after
// a 429 response. It returns nil if err is nil.
func Release(err error, delay time.Duration, scope ReleaseScope) error {
	if err == nil {
		return nil
	}
	return &jobFailure{
		error:   err,
		delay:   new(max(delay, 0)),
		release: cmp.Or(scope, ReleaseScopeJob),
	}
}

// Lease is a worker's claim on a running job. Heartbeats extend it automatically. Its methods are
// safe for concurrent use, and never wait for the network.
type Lease struct {
	worker            *Worker
	job               *Job
	jobID, token      string
	needs             capacity
	duration, timeout time.Duration
	started           time.Time

	// For a prefetched job. Worker.mu guards their changes.
	isUnstarted, hasWaited, holdsSlot   bool
	mustConfirmStart, mustAnnounceStart bool

	// ctx ends when the job has been reported, and handlerCtx also when the handler must stop.
	ctx, handlerCtx context.Context
	close           context.CancelFunc
	stop            context.CancelCauseFunc
	maintained      sync.Once
	handled         chan struct{} // Closed when the handler has returned.
	newProgress     signal
	flushed         signal
	steps           stepState
	// Why the handler cannot start. It is set before the middleware runs, which then gets it.
	startErr error

	mu       sync.Mutex
	expires  time.Time // Zero once the cluster has rejected the lease as stale.
	progress *Value    // Not yet acknowledged.
	log      logBuffer
	result   encodedResult // What the handler has returned to its middleware.
}

// logBuffer holds the unsent part of a job log, and the log's tail for the final report.
type logBuffer struct {
	chunks        []wireLogChunk
	written, sent int64
	dropping      bool
	tail          []byte
}

func newLease(w *Worker, claim *wireLease, sent time.Time) *Lease {
	resources := cmp.Or(claim.Job.Resources, &Resources{})
	l := &Lease{
		worker:      w,
		job:         &claim.Job,
		jobID:       claim.Job.ID,
		token:       claim.Token,
		needs:       capacity{1, resources.CPUMillis, resources.MemoryBytes},
		duration:    claim.Job.Lease,
		timeout:     cmp.Or(claim.Job.Timeout, forever),
		started:     time.Now(),
		handled:     make(chan struct{}),
		newProgress: make(signal, 1),
		flushed:     make(signal, 1),
		expires:     sent.Add(time.Duration(claim.ValidForMS) * time.Millisecond),
	}
	l.isUnstarted, l.mustConfirmStart = w.config.Prefetch > 0, claim.ConfirmStart
	l.steps.history.linger, l.steps.history.replays = claim.Linger, claim.Replays
	l.ctx, l.close = context.WithCancel(w.ctx)
	l.handlerCtx, l.stop = context.WithCancelCause(context.WithValue(l.ctx, leaseKey{}, l))
	return l
}

type leaseKey struct{}

// LeaseFromContext returns the lease of the job whose handler got ctx, or nil.
func LeaseFromContext(ctx context.Context) *Lease {
	lease, _ := ctx.Value(leaseKey{}).(*Lease)
	return lease
}

// Job returns the job as it was when the worker claimed it.
func (l *Lease) Job() *Job { return l.job }

// Token returns the lease token, "<term>.<index>". Use it as a fencing token: compared as a pair of
// numbers, it is greater than the token of every earlier claim of the job.
func (l *Lease) Token() string { return l.token }

// Remaining returns the time until the lease expires if no further heartbeat succeeds. No other
// worker can claim the job during that time.
func (l *Lease) Remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(0, time.Until(l.expires))
}

// Progress reports a []byte or a JSON value of up to 4 KiB. The latest value is sent within a
// second, and before the attempt's outcome. Later attempts can read it from [Job.Progress].
func (l *Lease) Progress(progress any) error {
	value, err := snapshot(progress)
	if err := cmp.Or(err, value.checkSize(progressBytesMax)); err != nil {
		return fmt.Errorf("boomerang: the progress cannot be stored: %w", err)
	}
	l.mu.Lock()
	l.progress = &value
	l.mu.Unlock()
	l.newProgress.notify()
	l.maintain()
	return nil
}

// Logf appends a line to the job log. When the 4 MiB send buffer is full, output is dropped and a
// marker is logged instead.
func (l *Lease) Logf(format string, args ...any) {
	_, _ = l.Stdout().Write(append(fmt.Appendf(nil, format, args...), '\n'))
}

// Stdout returns a writer that appends to the job log, for a [log/slog.Handler] or a subprocess.
func (l *Lease) Stdout() io.Writer { return logWriter{l, false} }

// Stderr is like [Lease.Stdout], but marks the output as standard error.
func (l *Lease) Stderr() io.Writer { return logWriter{l, true} }

type logWriter struct {
	lease  *Lease
	stderr bool
}

func (w logWriter) Write(data []byte) (int, error) {
	w.lease.mu.Lock()
	defer w.lease.mu.Unlock()
	log := &w.lease.log
	wasIdle := log.written == log.sent
	log.write(data, w.stderr)
	if wasIdle && log.written > log.sent {
		go w.lease.uploadLog()
	}
	return len(data), nil
}

func (b *logBuffer) write(data []byte, stderr bool) {
	b.tail = append(b.tail, data[max(0, len(data)-logTailBytes):]...)
	b.tail = b.tail[max(0, len(b.tail)-logTailBytes):]
	wasDropping := b.dropping
	b.dropping = b.written-b.sent+int64(len(data)) > logPendingBytesMax
	if b.dropping {
		if wasDropping {
			return
		}
		data, stderr = []byte(logDroppedMarker), true
	}
	b.written += int64(len(data))
	for len(data) > 0 {
		n := len(b.chunks)
		if n == 0 || b.chunks[n-1].Stderr != stderr ||
			len(b.chunks[n-1].Text.binary) == logChunkBytes {
			b.chunks = append(b.chunks, wireLogChunk{Stderr: stderr})
		}
		last := &b.chunks[len(b.chunks)-1].Text.binary
		count := min(len(data), logChunkBytes-len(*last))
		*last, data = append(*last, data[:count]...), data[count:]
	}
}

// uploadLog runs while the log has unsent output.
func (l *Lease) uploadLog() {
	defer l.flushed.notify()
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.log.sent < l.log.written {
		count := min(len(l.log.chunks), logChunksPerRequest)
		body := wireLogAppend{Token: l.token, Offset: l.log.sent, Chunks: l.log.chunks[:count]}
		l.log.chunks = l.log.chunks[count:]
		l.mu.Unlock()
		if l.Remaining() > 0 {
			_ = l.sendWithRetries("logs", body, nil)
		}
		l.mu.Lock()
		for _, chunk := range body.Chunks {
			l.log.sent += int64(len(chunk.Text.binary))
		}
	}
}

// run calls the job's handler and reports the outcome.
func (l *Lease) run(steps []JobStep) {
	// The lease counts from when the claim was sent, so after a long poll little of it may be left.
	if l.Remaining() < l.duration/2 {
		l.heartbeat()
	}
	l.stopIfDue()
	if context.Cause(l.handlerCtx) == ErrLeaseLost {
		l.finish(Value{}, errUnstarted)
		return
	}
	var result Value
	// This error remains if the handler calls runtime.Goexit.
	err := errors.New("the handler exited without returning")
	defer func() { l.finish(result, err) }()
	l.job.CorrelationID = cmp.Or(l.job.CorrelationID, l.jobID)
	result, err = l.callHandler(steps)
}

func (l *Lease) callHandler(steps []JobStep) (_ Value, err error) {
	defer catchPanic(&err)
	handler := l.worker.config.Handlers[l.job.Handler]
	if handler == nil {
		return Value{}, Release(fmt.Errorf("this worker has no handler '%s'", l.job.Handler),
			unknownHandlerDelay, ReleaseScopeJob)
	}
	if l.startErr = context.Cause(l.handlerCtx); l.startErr == nil {
		l.startErr = l.loadSteps(steps)
	}
	// Steps on other goroutines also finish after a panic.
	defer l.steps.close(l.handlerCtx)
	result, err := handler(l.handlerCtx, l.job, l)
	if err != nil {
		l.reopenFailures(err)
		// Format the error here, where a panic in its Error method is still recovered.
		return Value{}, fmt.Errorf("%w", err)
	}
	if suspension := l.suspension(); suspension != nil {
		return Value{}, suspension
	}
	return result.(Value), nil
}

// finish reports the attempt's outcome, and removes the lease from the worker.
func (l *Lease) finish(result Value, err error) {
	close(l.handled)
	if l.holdsSlot {
		l.worker.endPrefetched(l)
	}
	outcome, end := "complete", wireAttemptEnd{Token: l.token, Result: result}
	if err == errStepPending {
		outcome, end.Linger = "suspend", l.steps.report()
	} else if err != nil {
		if err != errUnstarted {
			err = l.explain(err)
		}
		end.Error = truncate(err.Error(), errorBytesMax)
		failure := asFailure(err)
		end.Delay = failure.delay
		if failure.release != "" {
			outcome, end.Scope = "release", failure.release
		} else {
			outcome, end.Retryable = "fail", new(!failure.permanent)
			if !failure.permanent {
				end.Linger = l.steps.report()
			}
		}
		if panicked := new(PanicError); errors.As(err, &panicked) {
			end.Stack = truncate(panicked.Stack, stackBytesMax)
		}
	}
	end.LogTail = l.flush()
	// All fields are already known to be encodable.
	body, _ := end.MarshalJSON()
	r := &report{
		JobID:   l.jobID,
		Outcome: outcome,
		Report:  body,
		lease:   l,
		done:    make(chan error, 1),
	}
	l.worker.reports.add(struct{}{}, r)
	if err := <-r.done; err != nil {
		// Retry separately, so that one unavailable shard does not delay the other reports.
		if err := l.sendWithRetries(outcome, body, &r.ended); errors.Is(err, ErrInvalidRequest) {
			outcome, end = "fail", rejectedReport(end, err)
			_ = l.sendWithRetries(outcome, end, &r.ended)
		}
	}
	l.logFailures(outcome, &end, r.ended.State)
	l.close()
	l.worker.update(func() { delete(l.worker.leases, l) })
}

// rejectedReport returns the failure to report instead of a report that the node finds invalid.
func rejectedReport(end wireAttemptEnd, err error) wireAttemptEnd {
	var rejection *Error
	errors.As(err, &rejection)
	text := fmt.Sprintf("the server rejected the attempt's outcome (%s)", rejection.Detail)
	if end.Error != "" {
		text += ": " + end.Error
	}
	return wireAttemptEnd{
		Token:     end.Token,
		Error:     truncate(text, errorBytesMax),
		Retryable: end.Retryable,
		Stack:     end.Stack,
		LogTail:   end.LogTail,
	}
}

func truncate(text string, bytesMax int) string {
	return strings.ToValidUTF8(text[:min(len(text), bytesMax)], "")
}

// flush waits a limited time until the log and progress are stored, and returns the log's tail.
func (l *Lease) flush() string {
	var timeout <-chan time.Time
	for {
		l.mu.Lock()
		pending := l.progress != nil || l.log.sent < l.log.written
		tail := truncate(string(l.log.tail), logTailBytes)
		l.mu.Unlock()
		if !pending || l.Remaining() == 0 {
			return tail
		}
		if timeout == nil {
			timeout = time.After(min(flushTimeout, l.Remaining()/2))
		}
		select {
		case <-l.flushed:
		case <-timeout:
			return tail
		}
	}
}

// maintain starts the heartbeats and the enforcement of deadlines, unless they are running.
func (l *Lease) maintain() {
	l.maintained.Do(func() {
		go l.heartbeatLoop()
		go func() {
			for sleep(l.handlerCtx, l.stopIfDue()) {
			}
			l.warnIfStuck()
		}()
	})
}

// warnIfStuck warns if a stopped handler does not return. Its slot stays in use until it does.
func (l *Lease) warnIfStuck() {
	select {
	case <-l.handled:
		return
	case <-time.After(min(stuckAfter, l.worker.config.HeartbeatInterval)):
	}
	stuck := l.worker.stuck.Add(1)
	defer l.worker.stuck.Add(-1)
	l.warn("job handler ignores its context, its slot is stuck until it returns",
		"cause", context.Cause(l.handlerCtx),
		"stuck_slots", stuck, "slots", l.worker.config.Concurrency)
	<-l.handled
}

// stopIfDue stops the handler if a deadline has passed. It returns the time until the next one.
func (l *Lease) stopIfDue() time.Duration {
	// Leave the handler time to stop before the lease expires.
	untilLost := l.Remaining() - l.duration/10
	untilTimeout := l.timeout - time.Since(l.started)
	if untilTimeout <= 0 {
		l.stop(ErrJobTimeout)
	} else if untilLost <= 0 {
		l.stop(ErrLeaseLost)
	}
	return min(untilLost, untilTimeout)
}

func (l *Lease) heartbeatLoop() {
	if l.mustAnnounceStart {
		select {
		case <-l.handled:
			// The report makes the announcement unnecessary.
		case <-time.After(min(announceStart-quickJob, l.Remaining()/3)):
			if !l.heartbeatWithRetries() {
				return
			}
		}
	}
	for {
		// A third of the remaining lease, with a minimum so that heartbeats cannot spin.
		interval := min(l.worker.config.HeartbeatInterval, max(l.Remaining()/3, l.duration/20))
		earliest := time.Now().Add(min(interval, progressInterval))
		select {
		case <-l.ctx.Done():
			return
		case <-time.After(interval):
		case <-l.newProgress:
			// Send new progress early, at a limited rate until the handler has returned.
			select {
			case <-time.After(time.Until(earliest)):
			case <-l.handled:
			}
		}
		if !l.heartbeatWithRetries() {
			return
		}
	}
}

// heartbeatWithRetries returns false if the lease has ended.
func (l *Lease) heartbeatWithRetries() bool {
	for failures := 1; ; failures++ {
		err := l.heartbeat()
		if err == nil || errors.Is(err, ErrStaleLease) || !l.backOff(failures) {
			return err == nil
		}
	}
}

func (l *Lease) heartbeat() error {
	l.mu.Lock()
	progress := l.progress
	l.mu.Unlock()
	var response wireLeaseExtended
	sent := time.Now()
	defer l.flushed.notify()
	body := wireLeaseHeartbeat{Token: l.token, Progress: *cmp.Or(progress, &Value{})}
	if err := l.send("heartbeat", body, &response); err != nil {
		if l.ctx.Err() == nil && !errors.Is(err, ErrStaleLease) {
			l.warn("job heartbeat failed", "error", err)
		}
		return err
	}
	l.mu.Lock()
	expires := sent.Add(time.Duration(response.ValidForMS) * time.Millisecond)
	if !l.expires.IsZero() && expires.After(l.expires) {
		l.expires = expires
	}
	if l.progress == progress {
		l.progress = nil
	}
	l.mu.Unlock()
	if response.Cancel {
		l.stopOnRequest(response.TimedOut)
	}
	return nil
}

// stopOnRequest handles Cancel in a response.
func (l *Lease) stopOnRequest(timedOut bool) {
	// The node's timeout starts before ours. The first cause wins.
	if timedOut {
		l.stop(ErrJobTimeout)
	}
	l.stopIfDue()
	l.stop(ErrJobCancelled)
}

// sendWithRetries retries transient errors until the lease expires.
func (l *Lease) sendWithRetries(action string, body, result any) error {
	for failures := 1; ; failures++ {
		err := l.send(action, body, result)
		if err == nil || l.ctx.Err() != nil {
			return err
		}
		if !isTransient(err) || l.Remaining() == 0 {
			l.warn("job request failed, giving up", "request", action, "error", err)
			return err
		}
		l.backOff(failures)
	}
}

func (l *Lease) backOff(failures int) bool {
	return sleep(l.ctx, min(backoff(failures, nil), l.duration/10))
}

// requestTimeout is short enough to try another node before the lease expires.
func (l *Lease) requestTimeout() time.Duration { return max(l.duration/4, 500*time.Millisecond) }

func (l *Lease) send(action string, body, result any) error {
	r := request{
		method: http.MethodPost,
		path:   "/v1/jobs/%s/" + action,
		args:   []string{l.jobID},
		body:   body,
		resend: idempotent,
	}
	r.noBackoff = true
	r.timeout = l.requestTimeout()
	r.restartsTimeout = true
	err := l.worker.client.do(l.ctx, r, result)
	if errors.Is(err, ErrStaleLease) {
		l.mu.Lock()
		l.expires = time.Time{}
		l.mu.Unlock()
		l.stop(ErrLeaseLost)
	}
	return err
}

func (l *Lease) warn(message string, args ...any) {
	l.worker.logger.Warn(message, append([]any{"job", l.jobID}, args...)...)
}
