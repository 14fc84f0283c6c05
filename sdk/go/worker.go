package boomerang

// The worker claims jobs with long polls and, while it is busy, with its reports: the request that
// reports a finished job also claims its replacement. So the worker polls only when the queues
// could not fill every slot.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// More IDs would make a heartbeat too large.
	reportedJobsMax = 10_000
	// The node's limit for the slots of one claim, and for the reports of one request.
	slotsMax = 256
	// The node's limit on the names of a worker's handlers, each with 8 bytes of overhead.
	handlersBytesMax = 16 << 10
	workerIDBytesMax = 128
	// How long to wait, after the grace period, for handlers to stop and be reported.
	releaseTimeout = 10 * time.Second
	// A job that ends sooner than this needs no heartbeat goroutine and no timers.
	quickJob = 20 * time.Millisecond
	// Longer than the 3 s for which a node can hold the repeat of a claim during an election.
	reportWithClaimTimeout = 5 * time.Second
	// How long a claim is repeated at least. This is the default lease duration.
	repeatClaim              = 30 * time.Second
	repeatClaimWhileStopping = 5 * time.Second
	repeatClaimDelayMax      = 500 * time.Millisecond
	// How long the response to a claim should take to arrive, at most. Its leases run meanwhile.
	claimTransferTarget = time.Second
)

// Handler runs one attempt of a job. Its result, which is nil, a []byte or any value that encodes
// to at most 64 KiB of JSON, becomes the job's result. An error or a panic fails the attempt; see
// also [Permanent], [RetryAfter] and [Release].
//
// The handler must return soon after ctx ends. [context.Cause] then returns [ErrJobCancelled],
// [ErrJobTimeout], [ErrLeaseLost] or [ErrShutdown].
type Handler func(ctx context.Context, job *Job, lease *Lease) (result any, err error)

// WorkerConfig configures a [Worker]. Only Handlers is required, and [App.NewWorker] supplies
// those.
type WorkerConfig struct {
	// Handlers by name. The name "" handles jobs that specify no handler. The worker gets no other
	// jobs.
	Handlers map[string]Handler
	// 1 to 32 queue names, in order of preference. Default: "default".
	Queues []string
	// Maximum number of handlers that run at once. Default: 1.
	Concurrency int
	// How many more jobs to claim, so that the next can start without waiting for the server. It
	// helps with jobs of a few milliseconds. A job that cannot start within a second is released.
	Prefetch int
	// A unique worker ID. Default: HOST-PID-RANDOM.
	ID string
	// The total resources available to jobs, and the worker's labels.
	Capacity Resources
	// While the machine's CPU or memory use is above this percentage, the worker claims no job that
	// declares CPU or memory. 100 turns this off. Works only on Linux. Default: 90.
	LoadMax int
	// Your program's version, displayed in the worker list.
	Version string
	// Time between heartbeats, for the worker and for each job. It also bounds how long a
	// cancellation goes unnoticed. A lease lasts at most three intervals, unless the queue's
	// OnWorkerDead is "wait". Shorter leases are extended more often. Default: 10s.
	HeartbeatInterval time.Duration
	// Long-poll timeout, at most 50s. A longer one delays shutdown, which waits for the current
	// poll, and the recovery of jobs whose poll response was lost. Default: 1s.
	PollWait time.Duration
	// How long running jobs may continue after the context of [Worker.Run] ends. Default: 20s.
	ShutdownGrace time.Duration
}

// Worker claims jobs and runs a [Handler] for each, on its own goroutine.
type Worker struct {
	client  *Client
	config  WorkerConfig
	logger  *slog.Logger
	codec   Codec // For steps and signals. May be nil.
	reports coalescer[struct{}, *report]
	steps   coalescer[struct{}, *stepRequest]
	stuck   atomic.Int32 // Handlers that have ignored a request to stop.
	// If set, it must succeed once before the worker registers.
	prepare func(context.Context) error
	// Has the values of Run's context. Ends when the shutdown is complete.
	ctx context.Context
	// Each wakes one goroutine after a state change.
	wakePoller, wakeRun signal
	ready               chan struct{}

	mu sync.Mutex
	// All jobs that are claimed and not yet reported.
	leases map[*Lease]struct{}
	// The capacity that neither a job nor a claim in flight has taken.
	free             capacity
	prefetched       prefetchQueue
	loadMeter        loadMeter
	slotsInFlight    int // How many jobs the claims in flight ask for.
	slotsInFlightMax int // See adaptToLink.
	sweepScheduled   bool

	started, registered, stopping bool
	graceDeadline                 time.Time // Zero means no limit.
	stopReason                    string
	err                           error
}

type capacity struct {
	slots, cpuMillis int
	memoryBytes      int64
}

func (c *capacity) add(other capacity, sign int) {
	c.slots += sign * other.slots
	c.cpuMillis += sign * other.cpuMillis
	c.memoryBytes += int64(sign) * other.memoryBytes
}

// signal wakes one goroutine, without blocking the sender.
type signal chan struct{}

func (s signal) notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// NewWorker validates config and returns a worker. [Worker.Run] starts it.
func NewWorker(client *Client, config WorkerConfig) (*Worker, error) {
	return newWorker(client, config, wrapHandlers(config.Handlers, nil, nil))
}

// newWorker takes the result of wrapHandlers, in place of config.Handlers.
func newWorker(client *Client, config WorkerConfig, handlers map[string]Handler) (*Worker, error) {
	if len(handlers) == 0 {
		return nil, errors.New("boomerang: Handlers is empty: add at least one handler")
	}
	if min(config.Concurrency, config.Prefetch) < 0 ||
		min(config.HeartbeatInterval, config.PollWait, config.ShutdownGrace) < 0 {
		return nil, errors.New(
			"boomerang: Concurrency, Prefetch, HeartbeatInterval, PollWait and ShutdownGrace " +
				"must not be negative",
		)
	}
	if config.LoadMax < 0 || config.LoadMax > 100 {
		return nil, errors.New("boomerang: LoadMax must be a percentage from 1 to 100")
	}
	config.Handlers = handlers
	config.Queues = slices.Clone(config.Queues)
	if len(config.Queues) == 0 {
		config.Queues = []string{"default"}
	}
	config.Concurrency = cmp.Or(config.Concurrency, 1)
	host, _ := os.Hostname()
	config.ID = cmp.Or(config.ID, workerID(host))
	config.HeartbeatInterval = cmp.Or(config.HeartbeatInterval, 10*time.Second)
	config.PollWait = cmp.Or(config.PollWait, time.Second)
	config.ShutdownGrace = cmp.Or(config.ShutdownGrace, 20*time.Second)
	config.LoadMax = cmp.Or(config.LoadMax, 90)
	if config.Capacity.CPUMillis == 0 && config.Capacity.MemoryBytes == 0 {
		config.LoadMax = 100
	}
	w := &Worker{
		client:           client,
		config:           config,
		logger:           client.config.Logger.With("worker", config.ID),
		wakePoller:       make(signal, 1),
		wakeRun:          make(signal, 1),
		ready:            make(chan struct{}),
		leases:           map[*Lease]struct{}{},
		slotsInFlightMax: 1,
		free: capacity{
			config.Concurrency,
			config.Capacity.CPUMillis,
			config.Capacity.MemoryBytes,
		},
	}
	w.reports = coalescer[struct{}, *report]{itemsMax: slotsMax, send: w.sendReports}
	w.steps = coalescer[struct{}, *stepRequest]{itemsMax: slotsMax, send: w.sendStepBatch}
	w.loadMeter = loadMeter{
		proc:       os.DirFS("/proc"),
		percentMax: int64(config.LoadMax),
		logger:     w.logger,
	}
	return w, nil
}

var notInWorkerID = regexp.MustCompile(`^[^\w]+|[^\w.:@-]`)

// workerID returns HOST-PID-RANDOM, without what the node would reject in the host name.
func workerID(host string) string {
	var random [3]byte
	rand.Read(random[:])
	suffix := fmt.Sprintf("-%d-%x", os.Getpid(), random)
	host = cmp.Or(notInWorkerID.ReplaceAllString(host, ""), "worker")
	return truncate(host, workerIDBytesMax-len(suffix)) + suffix
}

// ID returns the worker's ID, for [Client.DrainWorker].
func (w *Worker) ID() string { return w.config.ID }

// Ready returns a channel that is closed once the worker has first registered with the cluster. It
// stays open if [Worker.Run] returns before that.
func (w *Worker) Ready() <-chan struct{} { return w.ready }

// Run processes jobs until ctx ends, [Worker.Stop] is called, or the worker is drained with
// Terminate. It then shuts down gracefully and returns nil. Handlers get the values of ctx, but are
// stopped only after [WorkerConfig.ShutdownGrace].
//
// The worker retries indefinitely while the cluster is unreachable. If the cluster rejects its
// credentials, ID or settings, Run shuts down and returns that error. A worker can run only once.
func (w *Worker) Run(ctx context.Context) error {
	w.mu.Lock()
	started := w.started
	w.started = true
	w.mu.Unlock()
	if started {
		return errors.New("boomerang: this worker has already been started: create a new one")
	}
	var end context.CancelFunc
	w.ctx, end = context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(ctx, func() {
		w.stop(w.config.ShutdownGrace, context.Cause(ctx).Error())
	})()
	heartbeatsEnded := make(chan struct{})
	go func() {
		defer close(heartbeatsEnded)
		w.repeat(w.heartbeat)
	}()
	go w.repeat(w.poll)

	w.awaitShutdown()
	end()
	<-heartbeatsEnded
	w.mu.Lock()
	registered := w.registered
	reason := w.stopReason
	err := w.err
	w.mu.Unlock()
	if registered {
		r := w.request("/leave", nil)
		r.resend = stateChange
		if err := w.client.do(context.WithoutCancel(ctx), r, nil); err != nil {
			w.logger.Warn("worker failed to deregister", "error", err)
		}
	}
	w.client.config.Logger.Info("worker stopped", "id", w.config.ID, "reason", reason)
	return err
}

// Stop makes the worker stop claiming jobs, and returns at once. Jobs that are still running after
// grace are stopped and released, which does not use up an attempt. A later call can shorten the
// grace period.
func (w *Worker) Stop(grace time.Duration) { w.stop(grace, "Stop was called") }

func (w *Worker) stop(grace time.Duration, reason string) {
	deadline := time.Now().Add(grace)
	w.update(func() {
		w.stopping = true
		w.stopReason = cmp.Or(w.stopReason, reason)
		if w.graceDeadline.IsZero() || deadline.Before(w.graceDeadline) {
			w.graceDeadline = deadline
		}
	})
}

func (w *Worker) isGraceOver() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return !w.graceDeadline.IsZero() && time.Now().After(w.graceDeadline)
}

// update changes the worker's state under its lock, and wakes the goroutines that depend on it.
func (w *Worker) update(change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
	if w.stopping {
		w.startPrefetched()
		w.wakeRun.notify()
	} else if w.free.slots > 0 {
		w.wakePoller.notify()
	}
}

// awaitShutdown returns once the worker is stopping and has no jobs, or has given up on them.
func (w *Worker) awaitShutdown() {
	var giveUp <-chan time.Time
	for {
		w.mu.Lock()
		idle := w.stopping && len(w.leases) == 0 && w.slotsInFlight == 0
		deadline, leases := w.graceDeadline, slices.Collect(maps.Keys(w.leases))
		w.mu.Unlock()
		var graceEnded <-chan time.Time
		switch {
		case idle:
			return
		case deadline.IsZero() || giveUp != nil:
			// The grace period has no end, or is already over.
		case time.Now().Before(deadline):
			graceEnded = time.After(time.Until(deadline))
		default:
			for _, lease := range leases {
				lease.stop(ErrShutdown)
			}
			giveUp = time.After(w.config.PollWait + releaseTimeout)
		}
		select {
		case <-w.wakeRun:
		case <-graceEnded:
		case <-giveUp:
			for _, lease := range leases {
				lease.warn("job not released at shutdown, its lease will expire")
			}
			return
		}
	}
}

// repeat calls step until the worker ends, and backs off after failures. An error that retrying
// cannot fix stops the worker, once another node has confirmed it.
func (w *Worker) repeat(step func() error) {
	var rejectedBy []*node
	for failures := 0; w.ctx.Err() == nil; {
		err := step()
		if err == nil || w.ctx.Err() != nil {
			failures = 0
			rejectedBy = nil
			continue
		}
		failures++
		delay := backoff(failures, err)
		if isAny(err, ErrUnauthorized, ErrInvalidRequest, ErrConflict) &&
			w.client.nodes.isConfirmed(err, &rejectedBy) {
			w.update(func() { w.err = cmp.Or(w.err, err) })
			w.stop(w.config.ShutdownGrace, err.Error())
		} else {
			w.logger.Warn("worker request failed, retrying", "error", err, "delay", delay)
		}
		sleep(w.ctx, delay)
	}
}

func (w *Worker) request(suffix string, body any) request {
	path := "/v1/workers/%s" + suffix
	return request{
		method:    http.MethodPost,
		path:      path,
		args:      []string{w.config.ID},
		body:      body,
		resend:    idempotent,
		noBackoff: true,
	}
}

// heartbeat registers the worker or sends its heartbeat, and then waits until the next is due.
func (w *Worker) heartbeat() error {
	if w.prepare != nil {
		if err := w.prepare(w.ctx); err != nil {
			return err
		}
		w.prepare = nil
	}
	var load wireWorkerLoad
	w.mu.Lock()
	registered := w.registered
	for lease := range w.leases {
		if !lease.isUnstarted {
			load.Jobs = append(load.Jobs, lease.jobID)
		}
		load.CPUMillis += lease.needs.cpuMillis
		load.MemoryBytes += lease.needs.memoryBytes
	}
	if machine := w.loadMeter.read(); machine != nil {
		load.CPUMillis = machine.cpuMillis
		load.MemoryBytes = machine.memoryBytes
	}
	w.mu.Unlock()
	// Finished jobs stay in leases until they are reported, while their successors already run.
	load.Jobs = load.Jobs[:min(len(load.Jobs), w.config.Concurrency, reportedJobsMax)]
	r := w.request("/heartbeat", load)
	if !registered {
		host, _ := os.Hostname()
		r = w.request("", wireWorkerProfile{
			Capacity:          &w.config.Capacity,
			Slots:             w.config.Concurrency,
			Version:           w.config.Version,
			Host:              host[:min(len(host), 128)],
			Queues:            w.config.Queues,
			Handlers:          w.handlerNames(),
			HeartbeatInterval: w.config.HeartbeatInterval,
		})
		r.method = http.MethodPut
		r.resend = stateChange
	}
	sent := time.Now()
	instructions, err := fetch[wireWorkerInstructions](w.ctx, w.client, r)
	if errors.Is(err, ErrNotFound) {
		w.update(func() { w.registered = false })
	}
	if err != nil {
		return err
	}
	isFirst := false
	select {
	case <-w.ready:
	default:
		isFirst = true
		w.client.config.Logger.Info("worker started",
			"id", w.config.ID,
			"queues", w.config.Queues,
			"handlers", slices.Sorted(maps.Keys(w.config.Handlers)),
			"concurrency", w.config.Concurrency)
	}
	// A drain without Terminate needs no handling: claims return no jobs while it lasts.
	w.update(func() {
		w.registered = true
		if instructions.Terminate {
			w.stopping = true
			w.stopReason = cmp.Or(w.stopReason, "drained")
		}
	})
	if isFirst {
		close(w.ready)
	}
	sleep(w.ctx, w.config.HeartbeatInterval-time.Since(sent))
	return nil
}

// handlerNames returns nil, which stands for every job, if the node would reject the list.
func (w *Worker) handlerNames() []string {
	names := slices.Sorted(maps.Keys(w.config.Handlers))
	if len(strings.Join(names, ""))+8*len(names) > handlersBytesMax {
		return nil
	}
	return names
}

// poll claims jobs with one long poll, or waits until there is capacity for one.
func (w *Worker) poll() error {
	claim := w.reserve(nil)
	if claim == nil {
		select {
		case <-w.wakePoller:
		case <-w.ctx.Done():
		}
		return nil
	}
	claim.Wait = w.config.PollWait
	r := w.request("/poll", claim)
	r.wait = claim.Wait
	var response wireLeases
	timing, err := w.sendClaim(r, &response)
	w.startJobs(claim, response.Leases, timing)
	return err
}

type claimTiming struct {
	sent     time.Time     // When the request was last sent.
	transfer time.Duration // From the response's first byte to its last.
}

// sendClaim sends a request that claims jobs. While the claim's outcome is unknown, it repeats the
// request until the leases would have expired, because each lost lease costs its job an attempt.
func (w *Worker) sendClaim(r request, response any) (timing claimTiming, err error) {
	r.resend = jobClaim
	ctx, abandon := context.WithCancelCause(w.ctx)
	defer abandon(nil)
	r.claim = &claimState{id: rand.Text()}
	r.claim.onProgress = func(transferTime time.Duration) {
		// A quick response is worth waiting for, so that its jobs are released.
		if transferTime > claimTransferTarget && w.isGraceOver() {
			abandon(errors.New("a claim was still arriving at shutdown; its leases will expire"))
		}
	}
	due := time.Now().Add(r.wait)
	var rejectedBy []*node
	for failures := 1; ; failures++ {
		timing.sent = time.Now()
		err = w.client.do(ctx, r, response)
		timing.transfer = time.Duration(r.claim.transferTime.Load())
		if err != nil && ctx.Err() != nil && w.ctx.Err() == nil {
			return timing, context.Cause(ctx)
		}
		if err == nil || !r.claim.isRepeat ||
			(!isTransient(err) && w.client.nodes.isConfirmed(err, &rejectedBy)) {
			return timing, err
		}
		limit := max(repeatClaim, 3*w.config.HeartbeatInterval)
		w.mu.Lock()
		if w.stopping {
			limit = repeatClaimWhileStopping
		}
		w.mu.Unlock()
		if time.Since(due) > limit ||
			!sleep(w.ctx, min(backoff(failures, nil), repeatClaimDelayMax)) {
			return timing, err
		}
		if failures == 1 {
			w.logger.Warn("claim failed, repeating", "error", err)
		}
	}
}

// reserve frees the capacity of the finished jobs, and reserves all free capacity for a claim. It
// returns nil if the worker cannot claim. Otherwise the caller must call startJobs.
func (w *Worker) reserve(finished []*report) *wireWorkerPoll {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, report := range finished {
		w.free.add(report.lease.needs, +1)
	}
	// A full worker prefetches only with its reports, and leaves new jobs to idle workers.
	slots := w.free.slots
	if slots > 0 || len(finished) > 0 {
		slots += w.prefetched.extraSlots
	}
	slots = min(slots, w.slotsInFlightMax-w.slotsInFlight)
	if w.stopping || !w.registered || slots <= 0 {
		return nil
	}
	taken := capacity{
		min(slots, slotsMax),
		max(w.free.cpuMillis, 0),
		max(w.free.memoryBytes, 0),
	}
	if machine := w.loadMeter.read(); machine != nil && machine.isOverloaded {
		taken = capacity{slots: taken.slots}
	}
	w.free.add(taken, -1)
	w.slotsInFlight += taken.slots
	free := &Resources{
		CPUMillis:   taken.cpuMillis,
		MemoryBytes: taken.memoryBytes,
		Labels:      w.config.Capacity.Labels,
	}
	return &wireWorkerPoll{
		Queues:   w.config.Queues,
		Slots:    taken.slots,
		Free:     free,
		Prefetch: w.config.Prefetch > 0,
	}
}

// startJobs ends the reservation of a claim, and starts the jobs that the claim returned.
func (w *Worker) startJobs(claim *wireWorkerPoll, claimed []wireLease, timing claimTiming) {
	w.update(func() {
		w.free.add(capacity{claim.Slots, claim.Free.CPUMillis, claim.Free.MemoryBytes}, +1)
		w.slotsInFlight -= claim.Slots
		w.adaptToLink(len(claimed), timing.transfer)
		for i := range claimed {
			lease := newLease(w, &claimed[i], timing.sent)
			w.leases[lease] = struct{}{}
			w.free.add(lease.needs, -1)
			if w.stopping {
				lease.stop(ErrShutdown)
			}
			if lease.isUnstarted {
				releaseAt := lease.started.Add(min(prefetchWaitMax, lease.Remaining()/2))
				job := prefetchedJob{lease, claimed[i].Steps, releaseAt}
				w.prefetched.waiting = append(w.prefetched.waiting, job)
			} else {
				go lease.run(claimed[i].Steps)
			}
		}
		w.startPrefetched()
		if len(claimed) > 0 {
			w.scheduleSweep()
		}
	})
}

// adaptToLink limits the claims in flight to the jobs that the link can deliver within
// claimTransferTarget. The limit starts at one job, and doubles with each full and quick response.
// The caller holds w.mu.
func (w *Worker) adaptToLink(jobs int, transfer time.Duration) {
	if jobs > 0 && transfer > claimTransferTarget {
		w.slotsInFlightMax = max(1, int(time.Duration(jobs)*claimTransferTarget/transfer))
	} else if transfer < claimTransferTarget/2 {
		w.slotsInFlightMax = min(w.slotsInFlightMax+jobs, w.config.Concurrency+w.config.Prefetch)
	}
}

// The caller holds w.mu.
func (w *Worker) scheduleSweep() {
	if !w.sweepScheduled {
		w.sweepScheduled = true
		time.AfterFunc(quickJob, w.sweep)
	}
}

// sweep starts the heartbeats of the jobs that did not finish quickly, and releases the prefetched
// jobs that have waited too long.
func (w *Worker) sweep() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sweepScheduled = false
	w.startPrefetched()
	for lease := range w.leases {
		if !lease.isUnstarted && time.Since(lease.started) >= quickJob {
			lease.maintain()
		} else {
			w.scheduleSweep()
		}
	}
}

// report is the outcome of an attempt, as an item of a report request.
type report struct {
	JobID   string          `json:"job_id"`
	Outcome string          `json:"outcome"`
	Report  json.RawMessage `json:"report"`

	lease *Lease
	done  chan error
	ended attemptEnded // Set before done receives nil.
}

type attemptEnded struct {
	State   JobState
	Problem *Problem
}

func (r *report) size() int { return len(r.Report) + len(r.JobID) + 64 }

// sendReports reports finished jobs and claims their replacements.
func (w *Worker) sendReports(_ struct{}, reports []*report) {
	claim := w.reserve(reports)
	r := w.request("/report", struct {
		Reports []*report       `json:"reports"`
		Claim   *wireWorkerPoll `json:"claim,omitzero"`
	}{reports, claim})
	r.restartsTimeout = true
	var response struct {
		Results []attemptEnded
		Leases  []wireLease
	}
	var err error
	if claim != nil {
		r.timeout = reportWithClaimTimeout
		var timing claimTiming
		timing, err = w.sendClaim(r, &response)
		w.startJobs(claim, response.Leases, timing)
	} else {
		for _, report := range reports {
			r.limitTo(report.lease.requestTimeout())
		}
		err = w.client.do(w.ctx, r, &response)
	}
	if err == nil && len(response.Results) != len(reports) {
		err = fmt.Errorf("boomerang: the node returned %d results for %d reports",
			len(response.Results), len(reports))
	}
	for i, report := range reports {
		if err == nil {
			report.ended = response.Results[i]
		}
		if problem := report.ended.Problem; problem != nil {
			report.done <- &Error{Problem: *problem}
		} else {
			report.done <- err
		}
	}
}
