package boomerang

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"path"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"
)

func doNothing(context.Context, *Job, *Lease) (any, error) { return nil, nil }

// startWorker runs a worker on a new queue. stop cancels it and waits for Run's result.
func startWorker(
	t *testing.T,
	client *Client,
	config WorkerConfig,
	handler Handler,
	jobs ...NewJob,
) (ids []string, stop func() error) {
	config.Queues = []string{rand.Text()}
	config.PollWait = 100 * time.Millisecond
	config.Handlers = map[string]Handler{"": handler}
	for i := range jobs {
		jobs[i].Queue = config.Queues[0]
	}
	for _, result := range must(client.CreateJobs(t.Context(), jobs)) {
		ids = append(ids, must(result.Created, result.Err).ID)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- must(NewWorker(client, config)).Run(ctx) }()
	stop = sync.OnceValue(func() error { cancel(); return <-ended })
	t.Cleanup(func() { stop() })
	return ids, stop
}

func TestReportsClaimReplacementsWithinConcurrency(t *testing.T) {
	const jobs, concurrency = 200, 8
	var polls, separateCompletions, running atomic.Int32
	client := newClient(
		t,
		Config{
			HTTPClient: intercept(
				func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
					switch path.Base(r.URL.Path) {
					case "poll":
						polls.Add(1)
					case "complete":
						separateCompletions.Add(1)
					}
					return send()
				},
			),
		},
	)
	var handled sync.WaitGroup
	handled.Add(jobs)
	ids, stop := startWorker(
		t,
		client,
		WorkerConfig{Concurrency: concurrency},
		func(context.Context, *Job, *Lease) (any, error) {
			defer handled.Done()
			defer running.Add(-1)
			if count := running.Add(1); count > concurrency {
				t.Errorf("%d handlers are running", count)
			}
			time.Sleep(time.Millisecond)
			return []byte{0xff}, nil
		},
		make([]NewJob, jobs)...)
	handled.Wait()
	check(stop())
	job := must(client.GetJob(t.Context(), ids[0]))
	equal(t, job.LastAttempt.Result.Bytes(), []byte{0xff})
	equal(t, must(client.GetQueue(t.Context(), job.Queue)).Counts, QueueCounts{Succeeded: jobs})
	// Polls alone would claim at most concurrency jobs each. Reports claim replacements, so the
	// worker must need fewer than half as many polls.
	const pollsWithoutReplacements = jobs / concurrency
	if polls.Load() >= pollsWithoutReplacements/2 || separateCompletions.Load() > 0 {
		t.Fatalf("%d polls and %d separate completions", polls.Load(), separateCompletions.Load())
	}
}

func TestCancelledRunGivesGraceThenReleases(t *testing.T) {
	client := newClient(t, Config{})
	started := make(chan struct{})
	ids, stop := startWorker(
		t,
		client,
		WorkerConfig{ShutdownGrace: 50 * time.Millisecond},
		func(ctx context.Context, _ *Job, _ *Lease) (any, error) {
			close(started)
			<-ctx.Done()
			if cause := context.Cause(ctx); cause != ErrShutdown {
				t.Errorf("stopped by %v", cause)
			}
			return nil, ctx.Err()
		},
		NewJob{},
	)
	<-started
	check(stop())
	equal(t, must(client.GetJob(t.Context(), ids[0])).LastAttempt.State, JobAttemptStateReleased)
}

func TestTimeoutThatNodeSeesFirstIsNoCancellation(t *testing.T) {
	const timeout = 2 * time.Second
	slowPoll := func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
		response, err := send()
		if path.Base(r.URL.Path) == "poll" {
			time.Sleep(timeout)
		}
		return response, err
	}
	causes := make(chan error, 1)
	handler := func(ctx context.Context, _ *Job, lease *Lease) (any, error) {
		// Progress causes a heartbeat.
		check(lease.Progress(1))
		<-ctx.Done()
		causes <- context.Cause(ctx)
		return nil, ctx.Err()
	}
	client := newClient(t, Config{HTTPClient: intercept(slowPoll)})
	job := NewJob{Timeout: timeout, Retry: &RetryPolicy{Attempts: 1}}
	startWorker(t, client, WorkerConfig{}, handler, job)
	equal(t, <-causes, ErrJobTimeout)
}

func TestMisbehavingHandlerFailsOnlyItsJob(t *testing.T) {
	client := newClient(t, Config{})
	// Each job's name is also part of the error that it must end with.
	var jobs []NewJob
	for _, name := range []string{"exited", "nil pointer", "cannot be stored", "éé"} {
		jobs = append(jobs, NewJob{Name: name, Retry: &RetryPolicy{Attempts: 1}})
	}
	ids, _ := startWorker(
		t,
		client,
		WorkerConfig{},
		func(_ context.Context, job *Job, _ *Lease) (any, error) {
			switch job.Name {
			case "exited":
				runtime.Goexit()
			case "nil pointer":
				return job.Container.Image, nil
			case "cannot be stored":
				return func() {}, nil
			}
			return nil, errors.New("x" + strings.Repeat("é", 1<<20))
		},
		jobs...)
	for i, id := range ids {
		attempt := must(client.WaitForJob(t.Context(), id)).LastAttempt
		if !strings.Contains(attempt.Error, jobs[i].Name) {
			t.Errorf("%s: got %+v", jobs[i].Name, attempt)
		}
	}
}

func TestLongLogIsStoredInOrder(t *testing.T) {
	client := newClient(t, Config{})
	want := strings.Repeat("größer\n", 40_000)
	ids, _ := startWorker(
		t,
		client,
		WorkerConfig{},
		func(_ context.Context, _ *Job, lease *Lease) (any, error) {
			for range 40_000 {
				lease.Logf("größer")
			}
			return nil, nil
		},
		NewJob{},
	)
	var log strings.Builder
	opts := &ReadJobLogOptions{Follow: true}
	for chunk, err := range client.ReadJobLog(t.Context(), ids[0], opts) {
		log.WriteString(must(chunk, err).Text)
	}
	if log.String() != want {
		t.Fatalf("got %d bytes, want %d", log.Len(), len(want))
	}
}

func TestOverloadedWorkerOffersNoResourcesUntilItRecovers(t *testing.T) {
	config := WorkerConfig{
		Handlers: map[string]Handler{"": doNothing},
		Capacity: Resources{CPUMillis: 1000},
	}
	worker := must(NewWorker(newClient(t, Config{}), config))
	worker.registered = true
	// Two CPUs that are 95% busy, and 400 kB of memory in use.
	worker.loadMeter.proc = fstest.MapFS{
		"stat":    {Data: []byte("cpu  95 0 0 5 0 0 0 0 0 0\ncpu0 0\ncpu1 0\n")},
		"meminfo": {Data: []byte("MemTotal: 1000 kB\nMemAvailable: 600 kB\n")},
	}
	claim := worker.reserve(nil)
	wantLoad := machineLoad{cpuMillis: 1900, memoryBytes: 400 << 10, isOverloaded: true}
	equal(t, *worker.loadMeter.load, wantLoad)
	const wantSlots, wantCPUMillis = 1, 0
	equal(t, []int{claim.Slots, claim.Free.CPUMillis}, []int{wantSlots, wantCPUMillis})
	worker.startJobs(claim, nil, claimTiming{sent: time.Now()})
	// Force a second measurement. The counters have not advanced, so it finds the CPU idle.
	worker.loadMeter.validUntil = time.Time{}
	equal(t, worker.reserve(nil).Free.CPUMillis, 1000)
}

func TestJobWithUnknownHandlerIsReleased(t *testing.T) {
	client := newClient(t, Config{})
	queue := rand.Text()
	created := must(client.CreateJob(t.Context(), NewJob{Queue: queue, Handler: "new"}))
	must(client.CreateJob(t.Context(), NewJob{Queue: queue}))
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	stop := func(context.Context, *Job, *Lease) (any, error) { cancel(); return nil, nil }
	// A worker whose list of handlers is too long registers none, and so gets every job.
	handlers := map[string]Handler{"": stop, strings.Repeat("x", handlersBytesMax): stop}
	config := WorkerConfig{
		Queues:   []string{queue},
		Handlers: handlers,
		PollWait: 100 * time.Millisecond,
	}
	check(must(NewWorker(client, config)).Run(ctx))
	attempt := must(client.GetJob(t.Context(), created.ID)).LastAttempt
	equal(t, attempt.State, JobAttemptStateReleased)
	equal(t, attempt.Error, "this worker has no handler 'new'")
}

// startPrefetching runs 20 quick jobs, one that lasts until release is closed, and 20 quick ones.
func startPrefetching(
	t *testing.T,
	client *Client,
	release <-chan struct{},
) (ids []string, stop func() error) {
	jobs := make([]NewJob, 41)
	jobs[20].Name = "slow"
	var running atomic.Int32
	var handled sync.Map
	slowStarted := make(chan struct{})
	handler := func(_ context.Context, job *Job, _ *Lease) (any, error) {
		defer running.Add(-1)
		if _, isRepeat := handled.LoadOrStore(job.ID, true); running.Add(1) > 1 || isRepeat {
			t.Errorf("job %s has run twice, or beside another", job.ID)
		}
		if job.Name == "slow" {
			close(slowStarted)
			<-release
		}
		return nil, nil
	}
	ids, stop = startWorker(t, client, WorkerConfig{Prefetch: 8}, handler, jobs...)
	<-slowStarted
	return ids, stop
}

func awaitRelease(t *testing.T, client *Client, id string) {
	for deadline := time.Now().Add(testTimeout); ; time.Sleep(10 * time.Millisecond) {
		attempt := must(client.GetJob(t.Context(), id)).LastAttempt
		if attempt != nil && attempt.State == JobAttemptStateReleased {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("the job was not released: %+v", attempt)
		}
	}
}

func TestPrefetchedJobBehindSlowOneIsReleasedAndLosesNoAttempt(t *testing.T) {
	var heartbeats sync.Map
	record := func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
		if path.Base(r.URL.Path) == "heartbeat" {
			heartbeats.Store(path.Base(path.Dir(r.URL.Path)), true)
		}
		return send()
	}
	hasHeartbeat := func(id string) bool { _, ok := heartbeats.Load(id); return ok }
	client := newClient(t, Config{HTTPClient: intercept(record)})
	release := make(chan struct{})
	ids, _ := startPrefetching(t, client, release)
	awaitRelease(t, client, ids[21])
	equal(t, []bool{hasHeartbeat(ids[20]), hasHeartbeat(ids[21])}, []bool{true, false})
	close(release)
	for _, id := range ids {
		job := must(client.WaitForJob(t.Context(), id))
		equal(t, []any{job.State, job.Attempt}, []any{JobStateSucceeded, 1})
	}
	// On its second claim, the job had to confirm its start.
	equal(t, hasHeartbeat(ids[21]), true)
}

func TestStoppingWorkerStartsNoPrefetchedJob(t *testing.T) {
	client := newClient(t, Config{})
	var started atomic.Int64
	stoppedAfter := make(chan int64, 1)
	handler := func(_ context.Context, _ *Job, lease *Lease) (any, error) {
		count := started.Add(1)
		worker := lease.worker
		worker.mu.Lock()
		mustStop := len(worker.prefetched.waiting) > 0 && !worker.stopping
		worker.mu.Unlock()
		if mustStop {
			worker.Stop(testTimeout)
			stoppedAfter <- count
		}
		return nil, nil
	}
	ids, stop := startWorker(t, client, WorkerConfig{Prefetch: 8}, handler, make([]NewJob, 41)...)
	count := <-stoppedAfter
	check(stop())
	job := must(client.GetJob(t.Context(), ids[count]))
	counts := must(client.GetQueue(t.Context(), job.Queue)).Counts
	got := []int64{int64(job.Attempt), started.Load(), counts.Succeeded, counts.Running}
	equal(t, got, []int64{1, count, count, 0})
}

func TestClaimsStartWithOneJobAndDouble(t *testing.T) {
	config := WorkerConfig{Handlers: map[string]Handler{"": doNothing}, Concurrency: 10}
	worker := must(NewWorker(newClient(t, Config{}), config))
	worker.registered = true
	for _, want := range []int{1, 2, 4, 8, 10} {
		claim := worker.reserve(nil)
		equal(t, claim.Slots, want)
		worker.startJobs(claim, nil, claimTiming{})
		worker.adaptToLink(claim.Slots, time.Millisecond)
	}
}

// slowBody delivers at most 50 kB per second.
type slowBody struct {
	io.ReadCloser
	ctx context.Context
}

func (b slowBody) Read(buffer []byte) (int, error) {
	if !sleep(b.ctx, 20*time.Millisecond) {
		return 0, b.ctx.Err()
	}
	return b.ReadCloser.Read(buffer[:min(len(buffer), 1000)])
}

func TestSlowClaimArrivesAndShrinksLaterClaims(t *testing.T) {
	t.Parallel()
	const concurrency = 2
	var polls, slots atomic.Int32
	slowLink := func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
		response, err := send()
		if err == nil && path.Base(r.URL.Path) == "poll" {
			var poll struct{ Slots int32 }
			check(json.NewDecoder(must(r.GetBody())).Decode(&poll))
			slots.Store(poll.Slots)
			polls.Add(1)
		}
		if err == nil {
			response.Body = slowBody{response.Body, r.Context()}
		}
		return response, err
	}
	client := newClient(t, Config{AttemptTimeout: time.Second, HTTPClient: intercept(slowLink)})
	// The first job arrives quickly, which lifts the limit.
	jobs := []NewJob{{}, {Payload: strings.Repeat("x", 60_000)}}
	ids, _ := startWorker(t, client, WorkerConfig{Concurrency: concurrency}, doNothing, jobs...)
	await := func(condition func() bool) {
		for deadline := time.Now().Add(testTimeout); !condition(); {
			if time.Now().After(deadline) {
				t.Fatal("timed out")
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
	direct := newClient(t, Config{})
	for _, id := range ids {
		await(
			func() bool { return must(direct.GetJob(t.Context(), id)).State == JobStateSucceeded },
		)
		equal(t, must(direct.GetJob(t.Context(), id)).Attempt, 1)
	}
	idlePoll := polls.Load() + 2
	await(func() bool { return polls.Load() >= idlePoll })
	if slots.Load() == concurrency {
		t.Fatal("the worker still asks for a job for every slot")
	}
}

// endDetector is an empty reader that records whether it was read.
type endDetector struct{ atomic.Bool }

func (d *endDetector) Read([]byte) (int, error) {
	d.Store(true)
	return 0, io.EOF
}

func TestStoppingWorkerAbandonsSlowClaim(t *testing.T) {
	t.Parallel()
	// It would arrive in 9 s, which is before the worker stops waiting for its reports.
	text := strings.Repeat(" ", 450_000) + "{}"
	var end endDetector
	responding := make(signal, 1)
	slowLink := func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
		if path.Base(r.URL.Path) != "poll" {
			return send()
		}
		responding.notify()
		slow := slowBody{io.NopCloser(io.MultiReader(strings.NewReader(text), &end)), r.Context()}
		return &http.Response{StatusCode: http.StatusOK, Body: slow}, nil
	}
	client := newClient(t, Config{HTTPClient: intercept(slowLink)})
	worker := must(NewWorker(client, WorkerConfig{Handlers: map[string]Handler{"": doNothing}}))
	go func() {
		<-responding
		worker.Stop(0)
	}()
	check(worker.Run(t.Context()))
	if end.Load() {
		t.Fatal("the worker has waited for the whole response")
	}
}
