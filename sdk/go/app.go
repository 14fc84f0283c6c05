package boomerang

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sync"
)

// App is a set of typed jobs, declared with [Define], and their schedules. The zero App is ready to
// use. Set its fields and declare its jobs before you enqueue a job or create a worker.
type App struct {
	// Default: a client configured by [ConfigFromEnv].
	Client *Client
	// Wraps the creation of jobs, child jobs and schedules. The first is the outermost.
	EnqueueMiddleware []EnqueueMiddleware
	// Wraps each attempt of the jobs declared with [Define]. The first is the outermost.
	Middleware []Middleware
	// Default: values are stored as they are.
	Codec Codec

	handlers  map[string]Handler
	queues    []string
	schedules map[string]func(context.Context) error

	connect   sync.Once
	envClient *Client
	envErr    error
}

// EnqueueMiddleware may change the jobs, and must then call next or return an error. Each Payload
// starts as a [Value] that holds JSON.
type EnqueueMiddleware func(
	ctx context.Context,
	jobs []NewJob,
	next func(context.Context) error,
) error

// Middleware wraps a job's handler. It may replace job.Payload, which next decodes and validates.
// It sees the payload and the result without the app's [Codec].
//
// next returns every error that fails the attempt, and a [*PanicError] after a panic; see also
// [Lease.IsFinal]. If the job suspends, snoozes or is released, next returns no result and no
// error, and [Lease.Suspended] is true.
type Middleware func(next Handler) Handler

func (a *App) client() (*Client, error) {
	if a.Client != nil {
		return a.Client, nil
	}
	a.connect.Do(func() { a.envClient, a.envErr = NewClient(ConfigFromEnv()) })
	return a.envClient, a.envErr
}

// NewWorker returns a worker for the app's jobs, and for any config.Handlers. Queues defaults to
// the queues of the app's jobs. The worker stores the app's schedules before it registers.
func (a *App) NewWorker(config WorkerConfig) (*Worker, error) {
	client, err := a.client()
	if err != nil {
		return nil, err
	}
	handlers := wrapHandlers(config.Handlers, nil, nil)
	for name, handler := range wrapHandlers(a.handlers, a.Middleware, a.Codec) {
		if handlers[name] != nil {
			return nil, fmt.Errorf(
				"boomerang: job %q is both in Handlers and in the app: remove one",
				name,
			)
		}
		handlers[name] = handler
	}
	if len(config.Queues) == 0 {
		config.Queues = a.queues
	}
	worker, err := newWorker(client, config, handlers)
	if err != nil {
		return nil, err
	}
	worker.prepare = a.PutSchedules
	worker.codec = a.Codec
	return worker, nil
}

// Run creates a worker with [App.NewWorker], and runs it as [Worker.Run] does.
func (a *App) Run(ctx context.Context, config WorkerConfig) error {
	worker, err := a.NewWorker(config)
	if err != nil {
		return err
	}
	return worker.Run(ctx)
}

// PutSchedules creates or updates the schedules declared with [Definition.Schedule]. It is
// idempotent, and deletes no schedule.
func (a *App) PutSchedules(ctx context.Context) error {
	for _, name := range slices.Sorted(maps.Keys(a.schedules)) {
		if err := a.schedules[name](ctx); errors.Is(err, ErrTooLate) {
			a.Client.config.Logger.WarnContext(ctx, "schedule has no due time left", "name", name)
		} else if err != nil {
			return fmt.Errorf("schedule %q: %w", name, err)
		}
	}
	return nil
}

// submit passes jobs through the enqueue middleware, which ends in send.
func (a *App) submit(ctx context.Context, jobs []NewJob, send func(context.Context) error) error {
	sent := false
	next := func(ctx context.Context) error {
		err := send(ctx)
		sent = err == nil
		return err
	}
	for _, middleware := range slices.Backward(a.EnqueueMiddleware) {
		inner := next
		next = func(ctx context.Context) error { return middleware(ctx, jobs, inner) }
	}
	if err := next(ctx); err != nil || sent {
		return err
	}
	return errors.New(
		"boomerang: an EnqueueMiddleware returned nil without a successful call of next: " +
			"return an error",
	)
}

// encodeJobs returns a copy of the jobs, with the payloads that are stored.
func (a *App) encodeJobs(ctx context.Context, jobs []NewJob) ([]NewJob, error) {
	return encodePayloads(jobs, func(payload Value) (Value, error) {
		return applyCodec(ctx, a.Codec, Codec.Encode, payload)
	})
}

// Definition is a job with the payload type In and the result type Out. Both are stored as JSON.
type Definition[In, Out any] struct {
	app            *App
	name           string
	defaults       JobOptions
	key            func(In) string
	concurrencyKey func(In) string
	failureHandler string
}

// Define declares a job, for both producers and workers. name is the job's handler name, and must
// be unique in the app, or Define panics. handler is nil if another program runs the job. defaults
// may be nil.
//
// A payload or result that JSON would change is rejected, with the path of the field. If the type
// alone shows that, Define panics.
//
// If In has the method "Validate() error", it is called before a job is enqueued and before the
// handler runs. A job whose payload does not decode or validate fails permanently.
//
// The handler may use [Step], [Sleep], [Wait], [Call], [CallAll] and [Snooze]. Its errors and its
// context work as for a [Handler].
func Define[In, Out any](
	app *App,
	name string,
	handler func(context.Context, In) (Out, error),
	defaults *JobOptions,
) *Definition[In, Out] {
	if _, exists := app.handlers[name]; exists {
		panic(fmt.Sprintf("boomerang: job %q is defined twice: use another name", name))
	}
	if err := cmp.Or(at("payload", checkType[In]()), at("result", checkType[Out]())); err != nil {
		panic(fmt.Sprintf("boomerang: invalid type for job %q: %v", name, err))
	}
	d := &Definition[In, Out]{app: app, name: name, defaults: *cmp.Or(defaults, &JobOptions{})}
	d.defaults.Queue = cmp.Or(d.defaults.Queue, "default")
	if app.handlers == nil {
		app.handlers = map[string]Handler{}
	}
	app.handlers[name] = nil
	if handler != nil {
		app.handlers[name] = typedHandler(handler)
		if !slices.Contains(app.queues, d.defaults.Queue) {
			app.queues = append(app.queues, d.defaults.Queue)
		}
	}
	return d
}

func typedHandler[In, Out any](handler func(context.Context, In) (Out, error)) Handler {
	return func(ctx context.Context, job *Job, lease *Lease) (any, error) {
		if job.hasNoPayload() {
			job.Payload = Value{}
		}
		payload, err := decode[In](job.Payload)
		if err == nil {
			err = checkNoRenamedField(&payload, job.Payload.json)
		}
		if err == nil {
			err = validate(&payload)
		}
		if err != nil {
			return nil, Permanent(fmt.Errorf("invalid payload for job %q: %w", job.Handler, err))
		}
		result, err := handler(ctx, payload)
		if err := lease.finishSteps(err); err != nil || lease.Suspended() {
			return nil, err
		}
		value, err := encode(result)
		if err != nil {
			return nil, unstorableResult(Permanent(err))
		}
		return value, nil
	}
}

// The node returns an absent payload as empty text without a content type.
func (j *Job) hasNoPayload() bool { return j.ContentType == "" && string(j.Payload.json) == `""` }

func validate[T any](payload *T) error {
	type validator interface{ Validate() error }
	if v, ok := any(payload).(validator); ok {
		return v.Validate()
	}
	// T may itself be a pointer.
	v, ok := any(*payload).(validator)
	if !ok {
		return nil
	}
	if reflect.ValueOf(payload).Elem().IsZero() {
		return errors.New("it is null")
	}
	return v.Validate()
}

// WithKey derives each job's [JobOptions.Key] from its payload, and returns d. Child jobs and the
// jobs of schedules have no key.
func (d *Definition[In, Out]) WithKey(key func(In) string) *Definition[In, Out] {
	d.key = key
	return d
}

// WithConcurrencyKey derives each job's [JobOptions.ConcurrencyKey] from its payload, and returns
// d.
func (d *Definition[In, Out]) WithConcurrencyKey(key func(In) string) *Definition[In, Out] {
	d.concurrencyKey = key
	return d
}

// DefinitionOf is a [*Definition] with the payload type In, and any result type.
type DefinitionOf[In any] interface {
	// The unused parameter makes another payload type a compile error.
	handlerAndQueue(*In) (handler, queue string)
}

func (d *Definition[In, Out]) handlerAndQueue(*In) (handler, queue string) {
	return d.name, d.defaults.Queue
}

// OnFailure makes the cluster create a job of handler, with the same payload, when a job of d
// finally fails or is cancelled. [Job.FailureOf] gives it the reason. The options of handler do not
// apply to that job. OnFailure returns d, and panics unless both have the same queue.
func (d *Definition[In, Out]) OnFailure(handler DefinitionOf[In]) *Definition[In, Out] {
	name, queue := handler.handlerAndQueue(nil)
	if queue != d.defaults.Queue {
		const format = "boomerang: job %q is in queue %q, but its failure handler %q is in %q: " +
			"use the same queue"
		panic(fmt.Sprintf(format, d.name, d.defaults.Queue, name, queue))
	}
	d.failureHandler = name
	return d
}

// newJob returns a job with the definition's defaults.
func (d *Definition[In, Out]) newJob(payload In) (NewJob, error) {
	value, err := encode(payload)
	if err := cmp.Or(validate(&payload), err); err != nil {
		return NewJob{}, fmt.Errorf("boomerang: invalid payload for job %q: %w", d.name, err)
	}
	job := NewJob{Handler: d.name, Payload: value, Labels: map[string]string{}}
	job.FailureHandler = d.failureHandler
	d.defaults.applyTo(&job)
	if d.key != nil {
		job.Key = d.key(payload)
	}
	if d.concurrencyKey != nil {
		job.ConcurrencyKey = d.concurrencyKey(payload)
	}
	return job, nil
}

// Enqueue creates a job, as [Client.CreateJob] does. The fields that are set in opts, which may be
// nil, override the definition's defaults. Labels are merged.
func (d *Definition[In, Out]) Enqueue(
	ctx context.Context,
	payload In,
	opts *JobOptions,
) (*Handle[Out], error) {
	handles, err := d.enqueue(ctx, []In{payload}, opts, func([]NewJob) {})
	return handles[0], err
}

// EnqueueMany creates one job per payload, as [Client.CreateJobs] does. It always returns one
// handle per payload. After an error, the handles of the jobs that are not known to be stored are
// nil. A later call with the same IdempotencyKey skips the payloads that this one has stored.
func (d *Definition[In, Out]) EnqueueMany(
	ctx context.Context,
	payloads []In,
	opts *JobOptions,
) ([]*Handle[Out], error) {
	return d.enqueue(ctx, payloads, opts, deriveIdempotencyKeys)
}

// deriveIdempotencyKeys extends each job's idempotency key with a digest of its handler and
// payload, and the number of equal payloads before it. Its position would not do: a repeated call
// may have other payloads, or another order.
func deriveIdempotencyKeys(jobs []NewJob) {
	counts := map[[sha256.Size]byte]int{}
	for i, job := range jobs {
		if job.IdempotencyKey != "" {
			digest := sha256.Sum256(fmt.Appendf(nil, "%q%s", job.Handler, job.Payload.(Value).json))
			counts[digest]++
			jobs[i].IdempotencyKey += fmt.Sprintf(":%x:%d", digest[:16], counts[digest])
		}
	}
}

// enqueue calls adjust before the middleware gets the jobs.
func (d *Definition[In, Out]) enqueue(
	ctx context.Context,
	payloads []In,
	opts *JobOptions,
	adjust func([]NewJob),
) ([]*Handle[Out], error) {
	handles := make([]*Handle[Out], len(payloads))
	client, err := d.app.client()
	if err != nil {
		return handles, err
	}
	if len(payloads) > 1 && opts != nil && opts.Key != "" {
		return handles, errors.New(
			"boomerang: a Key would merge all payloads into one job: use WithKey",
		)
	}
	jobs := make([]NewJob, len(payloads))
	for i, payload := range payloads {
		if jobs[i], err = d.newJob(payload); err != nil {
			return handles, err
		}
		opts.applyTo(&jobs[i])
	}
	adjust(jobs)
	return handles, d.app.submit(ctx, jobs, func(ctx context.Context) error {
		jobs, err := d.app.encodeJobs(ctx, jobs)
		if err != nil {
			return fmt.Errorf("boomerang: %w", err)
		}
		results := make([]Result[JobCreated], 1)
		if len(jobs) == 1 {
			// Unlike CreateJobs, this shares a request with concurrent calls.
			results[0].Created, err = client.CreateJob(ctx, jobs[0])
		} else {
			results, err = client.CreateJobs(ctx, jobs)
		}
		var rejections []error
		for i, result := range results {
			if result.Created != nil {
				handles[i] = d.Handle(result.Created.ID)
				handles[i].Duplicate = result.Created.Duplicate
			} else if err == nil {
				rejections = append(rejections, fmt.Errorf("payloads[%d]: %w", i, result.Err))
			}
		}
		return cmp.Or(err, errors.Join(rejections...))
	})
}

// Schedule declares a schedule that enqueues this job, and returns d. Set the due times in
// schedule, but no target. A worker of the app stores it when it starts, and so does
// [App.PutSchedules]. The definition's keys for deduplication, Delay and Due do not apply. Schedule
// panics if the app already has a schedule with this name, or if schedule has a Count.
func (d *Definition[In, Out]) Schedule(
	name string,
	payload In,
	schedule NewSchedule,
) *Definition[In, Out] {
	if d.app.schedules[name] != nil {
		panic(fmt.Sprintf("boomerang: schedule %q is declared twice: use another name", name))
	}
	if schedule.Job != nil {
		const format = "boomerang: schedule %q sets Job: pass the job's options to Define instead"
		panic(fmt.Sprintf(format, name))
	}
	if schedule.Count != 0 {
		const format = "boomerang: the Count of schedule %q would start again: use Until instead"
		panic(fmt.Sprintf(format, name))
	}
	if d.app.schedules == nil {
		d.app.schedules = map[string]func(context.Context) error{}
	}
	d.app.schedules[name] = func(ctx context.Context) error {
		client, err := d.app.client()
		if err != nil {
			return err
		}
		job, err := d.newJob(payload)
		if err != nil {
			return err
		}
		jobs := []NewJob{job}
		return d.app.submit(ctx, jobs, func(ctx context.Context) error {
			jobs, err := d.app.encodeJobs(ctx, jobs)
			if err == nil {
				_, err = client.PutSchedule(ctx, name, withJob(schedule, &jobs[0]))
			}
			return err
		})
	}
	return d
}

// withJob makes job the schedule's target. Settings of the schedule override those of the job.
func withJob(schedule NewSchedule, job *NewJob) NewSchedule {
	schedule.Job = job.template()
	schedule.Retry = cmp.Or(schedule.Retry, job.Retry)
	schedule.ExpiresAfter = cmp.Or(schedule.ExpiresAfter, job.ExpiresAfter)
	if job.DeadLetters != nil {
		schedule.DeadLetters = cmp.Or(schedule.DeadLetters, *job.DeadLetters)
	}
	return schedule
}

// Handle returns a handle for the job with this ID, without checking that it exists.
func (d *Definition[In, Out]) Handle(id string) *Handle[Out] {
	return &Handle[Out]{ID: id, app: d.app, handler: d.name}
}

// HandleByKey returns a handle whose calls select the latest job with this key in the definition's
// queue. For another queue, pass a [JobKey] to [Definition.Handle].
func (d *Definition[In, Out]) HandleByKey(key string) *Handle[Out] {
	return d.Handle(JobKey(d.defaults.Queue, key))
}

// Handle refers to a job with the result type Out.
type Handle[Out any] struct {
	// The job's ID, or a [JobKey].
	ID string
	// Enqueue stored nothing, because this job already had the key or idempotency key.
	Duplicate bool

	app     *App
	handler string
}

// JobError means that a job has failed or was cancelled. [Handle.Result], [Call] and [CallAll]
// return it.
type JobError struct {
	ID      string
	Message string
}

func (e *JobError) Error() string {
	return fmt.Sprintf("job %s did not succeed: %s", e.ID, e.Message)
}

// Result waits until the job has finished or ctx ends. If the job did not succeed, the error is a
// [*JobError].
func (h *Handle[Out]) Result(ctx context.Context) (result Out, err error) {
	client, err := h.app.client()
	if err != nil {
		return result, err
	}
	job, err := client.WaitForJob(ctx, h.ID)
	switch {
	case err != nil:
		return result, err
	case job.Handler != h.handler:
		return result, fmt.Errorf(
			"boomerang: job %s has the handler %q, not %q: check the ID or key",
			job.ID, job.Handler, h.handler,
		)
	case job.Failure != nil:
		return result, &JobError{job.ID, job.Failure.Error}
	case job.State != JobStateSucceeded:
		return result, &JobError{job.ID, string(job.State)}
	}
	value, err := applyCodec(ctx, h.app.Codec, Codec.Decode, job.LastAttempt.Result)
	if err != nil {
		return result, fmt.Errorf("boomerang: the result of job %s: %w", job.ID, err)
	}
	if result, err = decode[Out](value); err != nil {
		return result, fmt.Errorf("boomerang: the result of job %s does not fit its type: %w",
			job.ID, err)
	}
	return result, nil
}

func (h *Handle[Out]) target() (*App, string) { return h.app, h.ID }

// Cancel cancels the job and its unfinished children, as [Client.CancelJob] does.
func (h *Handle[Out]) Cancel(ctx context.Context) (*JobCancelled, error) {
	client, err := h.app.client()
	if err != nil {
		return nil, err
	}
	return client.CancelJob(ctx, h.ID)
}

// Get returns the job's current state.
func (h *Handle[Out]) Get(ctx context.Context) (*Job, error) {
	client, err := h.app.client()
	if err != nil {
		return nil, err
	}
	return client.GetJob(ctx, h.ID)
}
