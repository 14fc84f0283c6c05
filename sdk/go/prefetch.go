package boomerang

import (
	"errors"
	"slices"
	"time"
)

const (
	// A job that has waited this long for a slot is released, so that another worker can run it.
	prefetchWaitMax = time.Second
	// A prefetched job that runs this long sends the heartbeat that announces its start.
	announceStart = 100 * time.Millisecond
)

var errUnstarted = &jobFailure{
	error:   errors.New("the job was claimed, but not started"),
	release: ReleaseScopeJob,
}

// prefetchQueue holds a worker's claimed jobs until it has a slot for them. Worker.mu guards it.
type prefetchQueue struct {
	waiting []prefetchedJob // Oldest first.
	running int
	// How many jobs the worker may claim beyond its slots. 0 unless its jobs are quick.
	extraSlots int
}

type prefetchedJob struct {
	lease     *Lease
	steps     []JobStep
	releaseAt time.Time
}

// startPrefetched starts the jobs that have a slot. It releases those that have waited too long, or
// all if the worker is stopping. The caller holds w.mu.
func (w *Worker) startPrefetched() {
	queue := &w.prefetched
	if len(queue.waiting) == 0 {
		return
	}
	now := time.Now()
	queue.waiting = slices.DeleteFunc(queue.waiting, func(job prefetchedJob) bool {
		switch {
		case w.stopping || (now.After(job.releaseAt) && job.lease.hasWaited):
			queue.extraSlots = 0
			go job.lease.finish(Value{}, errUnstarted)
		case queue.running < w.config.Concurrency:
			queue.running++
			job.lease.holdsSlot = true
			go job.lease.runPrefetched(job.steps)
		default:
			job.lease.hasWaited = true
			return false
		}
		return true
	})
}

// endPrefetched passes the slot of a job whose handler has returned to the next job.
func (w *Worker) endPrefetched(lease *Lease) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.prefetched.running--
	w.prefetched.extraSlots = 0
	if time.Since(lease.started) < prefetchWaitMax {
		w.prefetched.extraSlots = w.config.Prefetch
	}
	w.startPrefetched()
}

// runPrefetched runs the job, after announcing its start if that cannot wait.
func (l *Lease) runPrefetched(steps []JobStep) {
	mustConfirm := l.mustConfirmStart || l.Remaining() < l.duration/2
	for failures := 1; mustConfirm && l.heartbeat() != nil; failures++ {
		if l.Remaining() == 0 {
			l.stop(ErrLeaseLost)
		}
		if l.handlerCtx.Err() != nil || !l.backOff(failures) {
			break
		}
	}
	if l.handlerCtx.Err() != nil {
		l.finish(Value{}, errUnstarted)
		return
	}
	l.worker.mu.Lock()
	l.isUnstarted, l.mustAnnounceStart, l.started = false, !mustConfirm, time.Now()
	l.worker.scheduleSweep()
	l.worker.mu.Unlock()
	l.run(steps)
}
