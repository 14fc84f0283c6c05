package boomerang

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

type order struct {
	Customer string
	Cents    int
}

func (o order) Validate() error {
	if o.Customer == "" {
		return errors.New("Customer is empty")
	}
	return nil
}

func contains(t *testing.T, got any, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(got), want) {
		t.Fatalf("got %v, want it to contain %q", got, want)
	}
}

func returning[T any](value T) func(context.Context) (T, error) {
	return func(context.Context) (T, error) { return value, nil }
}

func echo[T any](_ context.Context, payload T) (T, error) { return payload, nil }

func concurrently(count int, run func(i int) error) error {
	errs := make([]error, count)
	var group sync.WaitGroup
	group.Add(count)
	for i := range count {
		go func() {
			defer group.Done()
			errs[i] = run(i)
		}()
	}
	group.Wait()
	return errors.Join(errs...)
}

// newApp returns an app, and options for a new queue.
func newApp(t *testing.T, config Config) (*App, *JobOptions) {
	return &App{Client: newClient(t, config)}, &JobOptions{Queue: rand.Text()}
}

func startApp(t *testing.T, app *App, config WorkerConfig) {
	config.PollWait = 100 * time.Millisecond
	worker := must(app.NewWorker(config))
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		check(worker.Run(t.Context()))
	}()
	t.Cleanup(func() { <-ended })
	<-worker.Ready()
}

// startJob runs a new job with this handler.
func startJob(t *testing.T, config Config, handler func(ctx context.Context) error) *Handle[any] {
	app, opts := newApp(t, config)
	job := Define(app, "job",
		func(ctx context.Context, _ any) (any, error) { return nil, handler(ctx) }, opts)
	handle := must(job.Enqueue(t.Context(), nil, nil))
	startApp(t, app, WorkerConfig{})
	return handle
}

func errorOf[T any](_ T, err error) error { return err }

func TestOptionsOverrideDefaults(t *testing.T) {
	app, opts := newApp(t, Config{})
	opts.Labels = map[string]string{"a": "1"}
	opts.Priority = new(1)
	opts.Timeout = time.Hour
	charge := Define[order, int](app, "charge", nil, opts)
	charge.WithKey(func(o order) string { return o.Customer }).
		WithConcurrencyKey(func(o order) string { return o.Customer })
	overrides := &JobOptions{Labels: map[string]string{"b": "2"}, Priority: new(0)}
	handles := must(charge.EnqueueMany(t.Context(), []order{{"ada", 1}, {"bob", 2}}, overrides))
	job := must(charge.HandleByKey("bob").Get(t.Context()))
	equal(t, []any{job.ID, job.Priority, job.Timeout, job.ConcurrencyKey},
		[]any{handles[1].ID, 0, time.Hour, "bob"})
	equal(t, job.Labels, map[string]string{"a": "1", "b": "2"})
	equal(t, len(opts.Labels), 1)
	equal(
		t,
		must(charge.Enqueue(t.Context(), order{"ada", 3}, &JobOptions{Priority: new(0)})).Duplicate,
		true,
	)

	must(handles[0].Cancel(t.Context()))
	equal(t, errorOf(handles[0].Result(t.Context())), error(&JobError{handles[0].ID, "cancelled"}))
	contains(
		t,
		errorOf(Define[int, int](app, "other", nil, opts).HandleByKey("ada").Result(t.Context())),
		`has the handler "charge"`,
	)
	contains(t, errorOf(charge.Enqueue(t.Context(), order{}, nil)), "Customer is empty")
	contains(
		t,
		errorOf(
			charge.EnqueueMany(t.Context(), []order{{"a", 1}, {"b", 2}}, &JobOptions{Key: "k"}),
		),
		"would merge",
	)
	handles, err := charge.EnqueueMany(t.Context(), []order{{"bob", 1}, {"cy", 2}},
		&JobOptions{Priority: new(0), OnConflict: OnConflictReject})
	is(t, err, ErrConflict)
	equal(t, []bool{handles[0] == nil, handles[1] == nil}, []bool{true, false})
}

func TestRepeatedStepEnqueuesEachPayloadOnce(t *testing.T) {
	app, opts := newApp(t, Config{})
	mail := Define[string, any](app, "mail", nil, opts)
	text := Define[string, any](app, "text", nil, opts)
	// The second run of the step finds other users, in another order.
	runs := [][]string{{"ada", "bob", "bob"}, {"bob", "cy", "ada", "bob"}}
	job := startJob(t, Config{}, func(ctx context.Context) error {
		return errorOf(Step(ctx, "notify", func(ctx context.Context) (any, error) {
			once := &JobOptions{IdempotencyKey: LeaseFromContext(ctx).Job().ID}
			users := runs[0]
			runs = runs[1:]
			err := errors.Join(
				errorOf(mail.EnqueueMany(ctx, users, once)),
				errorOf(text.EnqueueMany(ctx, users[:1], once)),
			)
			if err != nil {
				return nil, Permanent(err)
			}
			if len(runs) > 0 {
				return nil, RetryAfter(errors.New("interrupted"), time.Millisecond)
			}
			return nil, nil
		}))
	})
	must(job.Result(t.Context()))
	another := &JobOptions{IdempotencyKey: "another"}
	must(mail.EnqueueMany(t.Context(), []string{"ada"}, another))
	single := must(mail.Enqueue(t.Context(), "dee", another))
	equal(t, must(single.Get(t.Context())).IdempotencyKey, "another")
	var sent []string
	for job, err := range app.Client.ListJobs(t.Context(), &ListJobsOptions{Queue: opts.Queue}) {
		check(err)
		payload := must(app.Client.GetJob(t.Context(), job.ID)).Payload
		sent = append(sent, fmt.Sprint(job.Handler, " ", payload))
	}
	slices.Sort(sent)
	equal(t, strings.Join(sent, ", "),
		"mail ada, mail ada, mail bob, mail bob, mail cy, mail dee, text ada, text bob")
}

func TestInvalidPayloadFailsPermanently(t *testing.T) {
	app, opts := newApp(t, Config{})
	job := Define(app, "value", echo[order], opts)
	Define(app, "pointer", echo[*order], opts)
	startApp(t, app, WorkerConfig{})
	for want, payload := range map[string]any{
		"Cents":             object{"Cents": "ten"},
		"Customer is empty": object{},
		"null":              nil,
	} {
		for _, job.name = range []string{"value", "pointer"} {
			created := must(
				app.Client.CreateJob(t.Context(),
					NewJob{Queue: opts.Queue, Handler: job.name, Payload: payload}),
			)
			contains(t, errorOf(job.Handle(created.ID).Result(t.Context())), want)
		}
	}
}

func roundTrip[T any](t *testing.T, value T) {
	app, opts := newApp(t, Config{})
	child := Define(app, "child", echo[T], opts)
	parent := Define(app, "parent", func(ctx context.Context, payload T) (T, error) {
		return Call(ctx, child, must(Step(ctx, "step", returning(payload))), nil)
	}, opts)
	startApp(t, app, WorkerConfig{})
	equal(t, must(must(parent.Enqueue(t.Context(), value, nil)).Result(t.Context())), value)
}

func TestValuesSurviveStepsAndCalls(t *testing.T) {
	roundTrip(t, "")
	roundTrip(t, `{"a": 1}`)
	roundTrip(t, []byte{0xff})
	roundTrip(t, int64(1<<62+1))
	roundTrip(t, []string(nil))
}

// withTotal writes a field that it does not read.
type withTotal struct{ Count int }

func (w withTotal) MarshalJSON() ([]byte, error) {
	return json.Marshal(object{"Count": w.Count, "Total": 10 * w.Count})
}

func TestStoredResultMustFitItsType(t *testing.T) {
	for _, stored := range []string{`null`, `"ada"`, `{"Name": "ada"}`, `{"Customer": "ada"}`} {
		step := &JobStep{Kind: JobStepKindRun, Name: "load"}
		_, err := decodeStep[order](step, Value{json: []byte(stored)})
		contains(t, err, `step "load" does not fit`)
	}
	type extended struct {
		Customer string
		Cents    int `json:",omitzero"`
	}
	step := &JobStep{Kind: JobStepKindRun}
	must(decodeStep[extended](step, Value{json: []byte(`{"Customer":"\":"}`)}))
	must(decodeStep[withTotal](step, must(encode(withTotal{2}))))
}

func TestMisuseOfStepsFailsPermanently(t *testing.T) {
	for want, handler := range map[string]func(context.Context) error{
		"cannot be nested": func(ctx context.Context) error {
			return errorOf(Step(ctx, "outer", func(ctx context.Context) (int, error) {
				return Step(ctx, "inner", returning(1))
			}))
		},
		`"captured" is inside another step`: func(ctx context.Context) error {
			return errorOf(Step(ctx, "outer", func(context.Context) (int, error) {
				return Step(ctx, "captured", returning(1))
			}))
		},
		"run at once": func(ctx context.Context) error {
			return errorOf(Step(ctx, "same", func(context.Context) (int, error) {
				return 0, concurrently(1, func(int) error {
					return errorOf(Step(ctx, "same", returning(1)))
				})
			}))
		},
		"cannot be stored": func(ctx context.Context) error {
			return errorOf(Step(ctx, strings.Repeat("x", 129), returning(1)))
		},
		"hidden": func(ctx context.Context) error {
			return errors.Join(Sleep(ctx, "", time.Hour), Permanent(errors.New("hidden")))
		},
	} {
		contains(t, errorOf(startJob(t, Config{}, handler).Result(t.Context())), want)
	}
	is(t, Sleep(t.Context(), "", 0), errNoJob)
}

func TestIgnoredSuspensionStillSuspendsJob(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		_ = sleepLong(ctx)
		_, _ = Step(ctx, "early", func(context.Context) (any, error) { panic("the step ran") })
		return nil
	})
	for must(job.Get(t.Context())).State != JobStateWaiting {
		equal(t, must(job.Get(t.Context())).Ended.IsZero(), true)
	}
	must(job.Cancel(t.Context()))
}

func TestRetryReopensFailureThatEscapedButNotHandledOne(t *testing.T) {
	var calls atomic.Int32
	clients := make(chan *Client, 2)
	job := startJob(t, Config{}, func(ctx context.Context) error {
		clients <- LeaseFromContext(ctx).worker.client
		pay := func(context.Context) (int, error) {
			if calls.Add(1) <= 2 {
				return 0, Permanent(errors.New("declined"))
			}
			return 1, nil
		}
		_, _ = Step(ctx, "first card", pay)
		return errors.Join(errorOf(Step(ctx, "second card", pay)),
			errorOf(Step(ctx, "audit", returning(1))))
	})
	contains(t, errorOf(job.Result(t.Context())), "second card")
	client := <-clients
	// The step after the failure could have undone the earlier ones.
	if _, err := client.RetryJob(t.Context(), job.ID, JobRetry{}); !errors.Is(err, ErrConflict) {
		t.Fatalf("a retry without force should conflict, got %v", err)
	}
	must(client.RetryJob(t.Context(), job.ID, JobRetry{Force: true}))
	must(job.Result(t.Context()))
	equal(t, calls.Load(), 3)
}

func TestRetryDoesNotReuseCallOfErrorPath(t *testing.T) {
	app, opts := newApp(t, Config{})
	mail := Define(app, "mail", echo[string], opts)
	var charges atomic.Int32
	order := Define(app, "order", func(ctx context.Context, _ any) (string, error) {
		_, err := Step(ctx, "charge", func(context.Context) (any, error) {
			if charges.Add(1) == 1 {
				return nil, Permanent(errors.New("declined"))
			}
			return nil, nil
		})
		if err != nil {
			return "", cmp.Or(errorOf(Call(ctx, mail, "declined", nil)), err)
		}
		return Call(ctx, mail, "your licence", nil)
	}, opts)
	job := must(order.Enqueue(t.Context(), nil, nil))
	startApp(t, app, WorkerConfig{})
	contains(t, errorOf(job.Result(t.Context())), "declined")
	must(app.Client.RetryJob(t.Context(), job.ID, JobRetry{}))
	contains(t, errorOf(job.Result(t.Context())), "set CallOptions.Step")
}

func TestReplayReturnsTheSameFirstFailure(t *testing.T) {
	const attempts = 4
	first := make(chan error, attempts)
	job := startJob(t, Config{}, func(ctx context.Context) error {
		declined := Permanent(errors.New("declined"))
		first <- firstError(ctx,
			func(ctx context.Context) error { return slowStep(ctx, "hotel", declined) },
			func(ctx context.Context) error {
				return errorOf(Step(ctx, "flight", func(context.Context) (any, error) {
					return nil, declined
				}))
			},
		)
		if len(first) < attempts {
			return Snooze(ctx, 0, "")
		}
		return nil
	})
	must(job.Result(t.Context()))
	for range attempts {
		contains(t, <-first, "flight")
	}
}

// firstError runs branches as errgroup.WithContext does.
func firstError(ctx context.Context, branches ...func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	_ = concurrently(len(branches), func(i int) error {
		if err := branches[i](ctx); err != nil {
			cancel(err)
		}
		return nil
	})
	return context.Cause(ctx)
}

func sleepLong(ctx context.Context) error { return Sleep(ctx, "long", time.Hour) }

// slowStep outlasts the request that stores another goroutine's sleep.
func slowStep(ctx context.Context, name string, err error) error {
	return errorOf(Step(ctx, name, func(ctx context.Context) (any, error) {
		sleep(ctx, 3*quietPeriod)
		return nil, cmp.Or(ctx.Err(), err)
	}))
}

func TestFailureCancelsWaitingGoroutineInEveryAttempt(t *testing.T) {
	var fallbacks, continued atomic.Int32
	job := startJob(t, Config{}, func(ctx context.Context) error {
		err := firstError(ctx,
			func(ctx context.Context) error {
				return errorOf(Step(ctx, "check", func(context.Context) (any, error) {
					return nil, Permanent(errors.New("not covered"))
				}))
			},
			func(ctx context.Context) error {
				if err := Sleep(ctx, "until", time.Second); err != nil {
					return err
				}
				continued.Add(1)
				return nil
			},
		)
		if !errors.As(err, new(*StepError)) {
			return err
		}
		_, err = Step(ctx, "fallback", func(context.Context) (int32, error) {
			return fallbacks.Add(1), nil
		})
		return cmp.Or(err, Sleep(ctx, "grace", 1500*time.Millisecond))
	})
	must(job.Result(t.Context()))
	equal(t, [2]int32{fallbacks.Load(), continued.Load()}, [2]int32{1, 0})
}

// The scheduler runs the newest goroutine first, and one whose timer has fired before the others.
func TestFailureWaitsForGoroutineThatWaitsForCPU(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var calls atomic.Int32
	compute := func(context.Context) error {
		for started := time.Now(); time.Since(started) < 5*time.Millisecond; {
		}
		return nil
	}
	retried := func(ctx context.Context) error {
		return errorOf(Step(ctx, "retried", func(context.Context) (any, error) {
			if calls.Add(1) == 1 {
				return nil, errors.New("busy")
			}
			return nil, nil
		}))
	}
	failed := func(ctx context.Context) error {
		return errorOf(Step(ctx, "failed", func(context.Context) (any, error) {
			return nil, Permanent(errors.New("declined"))
		}))
	}
	job := startJob(t, Config{}, func(ctx context.Context) error {
		backlog := slices.Repeat([]func(context.Context) error{compute}, 80)
		return firstError(ctx, append(backlog, retried, failed)...)
	})
	contains(t, errorOf(job.Result(t.Context())), "declined")
	equal(t, calls.Load(), 2)
}

func TestBackoffDoesNotHoldBackOtherGoroutine(t *testing.T) {
	var calls atomic.Int32
	reminded := make(chan struct{}, 1)
	job := startJob(t, Config{}, func(ctx context.Context) error {
		return firstError(ctx,
			func(ctx context.Context) error {
				return errorOf(Step(ctx, "claim", func(context.Context) (any, error) {
					calls.Add(1)
					return nil, RetryAfter(errors.New("busy"), time.Hour)
				}))
			},
			func(ctx context.Context) error {
				return cmp.Or(Sleep(ctx, "until", time.Second),
					errorOf(Step(ctx, "remind", func(context.Context) (any, error) {
						reminded <- struct{}{}
						return nil, nil
					})))
			},
		)
	})
	<-reminded
	must(job.Cancel(t.Context()))
	equal(t, calls.Load(), 1)
}

func TestPanicInStepCountsAgainstItsPolicy(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		once := &RetryPolicy{Attempts: 1}
		return errorOf(StepWithRetry(ctx, "charge", once, func(context.Context) (any, error) {
			panic("broken")
		}))
	})
	contains(t, errorOf(job.Result(t.Context())), `step "charge": broken`)
}

func TestRenamedFieldAndZoneAreNotLostSilently(t *testing.T) {
	type line struct {
		AmountCents int
		Note        string `json:",omitzero"`
	}
	for data, fits := range map[string]bool{
		`[{"amountcents": 1, "Extra": 2}]`: true,
		`[{"Note": "only this"}]`:          true,
		`[{"Cents": 1}]`:                   false,
	} {
		lines := must(decode[[]line](Value{json: []byte(data)}))
		equal(t, checkNoRenamedField(&lines, []byte(data)) == nil, fits)
	}
	berlin := must(time.LoadLocation("Europe/Berlin"))
	contains(t, errorOf(encode(time.Now().In(berlin))), "zone")
}

func TestSuspensionDoesNotHoldBackOtherGoroutine(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		return firstError(ctx, sleepLong, func(ctx context.Context) error {
			if err := slowStep(ctx, "first", nil); err != nil {
				return err
			}
			if err := Sleep(ctx, "short", 5*quietPeriod); err != nil {
				return err
			}
			return slowStep(ctx, "last", Permanent(errors.New("not hidden")))
		})
	})
	contains(t, errorOf(job.Result(t.Context())), `step "last": not hidden`)
}

func TestSleepEndsWhileStepWaitsForIt(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		slept := make(chan error, 1)
		return errorOf(Step(ctx, "join", func(context.Context) (any, error) {
			go func() { slept <- Sleep(ctx, "", 200*time.Millisecond) }()
			return nil, <-slept
		}))
	})
	must(job.Result(t.Context()))
}

func TestLateStepRunsInNextAttempt(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		isFirstAttempt := LeaseFromContext(ctx).Job().StepCount == 0
		return firstError(ctx, sleepLong, func(ctx context.Context) error {
			if isFirstAttempt {
				<-ctx.Done()
			}
			return slowStep(ctx, "late", Permanent(errors.New("it ran")))
		})
	})
	contains(t, errorOf(job.Result(t.Context())), "it ran")
}

func TestGoroutineThatFailsAfterSuspensionFailsJob(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		return firstError(ctx, sleepLong, func(context.Context) error {
			time.Sleep(5 * quietPeriod)
			return Permanent(errors.New("no such user"))
		})
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	contains(t, errorOf(job.Result(ctx)), "no such user")
}

func TestLateStepWakesJobInBackoff(t *testing.T) {
	hasRun := make(chan struct{}, 1)
	job := startJob(t, Config{}, func(ctx context.Context) error {
		isFirstAttempt := LeaseFromContext(ctx).Job().StepCount == 0
		return firstError(ctx,
			func(ctx context.Context) error {
				return slowStep(ctx, "claim", RetryAfter(errors.New("busy"), time.Hour))
			},
			func(ctx context.Context) error {
				if isFirstAttempt {
					<-ctx.Done()
				}
				return errorOf(Step(ctx, "late", func(context.Context) (any, error) {
					hasRun <- struct{}{}
					return nil, nil
				}))
			},
		)
	})
	<-hasRun
	must(job.Cancel(t.Context()))
}

func TestOneRetryReopensAllConcurrentFailures(t *testing.T) {
	var isUp atomic.Bool
	var client atomic.Pointer[Client]
	job := startJob(t, Config{}, func(ctx context.Context) error {
		client.Store(LeaseFromContext(ctx).worker.client)
		send := func(name string) func(context.Context) error {
			return func(ctx context.Context) error {
				if isUp.Load() {
					return slowStep(ctx, name, nil)
				}
				return slowStep(ctx, name, Permanent(errors.New("down")))
			}
		}
		return firstError(ctx, send("a"), send("b"), send("c"), send("d"))
	})
	contains(t, errorOf(job.Result(t.Context())), "down")
	isUp.Store(true)
	must(client.Load().RetryJob(t.Context(), job.ID, JobRetry{}))
	must(job.Result(t.Context()))
}

func TestHandlerMayReturnBeforeSleepingGoroutine(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		return errorOf(Step(ctx, "winner", func(context.Context) (any, error) {
			go sleepLong(ctx)
			lease := LeaseFromContext(ctx)
			for must(lease.worker.client.GetJob(ctx, lease.jobID)).StepCount == 0 {
			}
			return nil, nil
		}))
	})
	must(job.Result(t.Context()))
}

func TestAttemptEndsAfterItsRunningSteps(t *testing.T) {
	job := startJob(t, Config{}, func(ctx context.Context) error {
		started := make(chan struct{})
		go Step(ctx, "slow", func(context.Context) (int, error) {
			close(started)
			time.Sleep(100 * time.Millisecond)
			return 1, nil
		})
		<-started
		return Permanent(errors.New("failed"))
	})
	contains(t, errorOf(job.Result(t.Context())), "failed")
	equal(t, must(job.Get(t.Context())).StepCount, 1)
}

func TestNoStepStartsAfterCancellation(t *testing.T) {
	errs := make(chan error, 1)
	startJob(t, Config{}, func(ctx context.Context) error {
		lease := LeaseFromContext(ctx)
		must(
			Step(ctx, "cancel", func(ctx context.Context) (*JobCancelled, error) {
				return lease.worker.client.CancelJob(ctx, lease.jobID)
			}),
		)
		errs <- errorOf(Step(context.WithoutCancel(ctx), "after", returning(1)))
		return ctx.Err()
	})
	is(t, <-errs, ErrJobCancelled)
}

func TestConcurrentStepsShareRequestsAndSurviveLostResponse(t *testing.T) {
	const steps = 100
	var batches, runs atomic.Int32
	transport := intercept(
		func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
			response, err := send()
			if r.URL.Path == "/v1/jobs/steps" && batches.Add(1) == 1 {
				response.Body.Close()
				return nil, io.ErrUnexpectedEOF
			}
			return response, err
		},
	)
	job := startJob(t, Config{HTTPClient: transport}, func(ctx context.Context) error {
		var started sync.WaitGroup
		started.Add(steps)
		return concurrently(steps, func(i int) error {
			return errorOf(Step(ctx, fmt.Sprint(i), func(context.Context) (int32, error) {
				started.Done()
				started.Wait()
				return runs.Add(1), nil
			}))
		})
	})
	must(job.Result(t.Context()))
	stored := must(job.Get(t.Context())).StepCount
	if stored != steps || runs.Load() != steps || batches.Load() > steps/2 {
		t.Fatalf("%d steps stored by %d runs in %d requests", stored, runs.Load(), batches.Load())
	}
}

func TestCallAllSplitsLargeRequestsAndKeepsPartialResults(t *testing.T) {
	app, opts := newApp(t, Config{})
	child := Define(app, "length", func(_ context.Context, text string) (int, error) {
		if text == "" {
			return 0, Permanent(errors.New("empty"))
		}
		return len(text), nil
	}, opts).WithKey(func(string) string { return "children have no key" })
	parent := Define(app, "parent", func(ctx context.Context, _ any) ([]int, error) {
		// The first is empty, and fails. The others have 50,000 + i bytes.
		payloads := make([]string, 24)
		for i := range payloads {
			payloads[i] = strings.Repeat("x", min(i, 1)*50_000+i)
		}
		lengths, err := CallAll(ctx, child, payloads, nil)
		if errors.As(err, new(*JobError)) {
			return []int{lengths[0], lengths[1], lengths[23]}, nil
		}
		return nil, err
	}, opts)
	startApp(t, app, WorkerConfig{Concurrency: 8})
	equal(t, must(must(parent.Enqueue(t.Context(), nil, nil)).Result(t.Context())),
		[]int{0, 50_001, 50_023})
}

func TestCallAllMatchesItemsUnderRandomCodec(t *testing.T) {
	app, opts := newApp(t, Config{})
	app.Codec = &storeCodec{}
	child := Define(app, "echo", echo[int], opts)
	parent := Define(app, "parent", func(ctx context.Context, _ any) ([]int, error) {
		payloads := []int{3, 1, 2}
		if LeaseFromContext(ctx).Job().Claim == 1 {
			payloads = []int{1, 2, 3}
		}
		// The name has the greatest length that is allowed.
		return CallAll(ctx, child, payloads, &CallOptions{Step: strings.Repeat("é", 64)})
	}, opts)
	startApp(t, app, WorkerConfig{})
	job := must(parent.Enqueue(t.Context(), nil, nil))
	equal(t, must(job.Result(t.Context())), []int{3, 1, 2})
	for step, err := range app.Client.ListJobSteps(t.Context(), job.ID, nil) {
		isReference(t, must(step, err).Result)
	}
}

func TestMiddlewareSeesEveryJobAndNoSuspensionError(t *testing.T) {
	app, opts := newApp(t, Config{})
	events := make(chan string, 100)
	app.EnqueueMiddleware = []EnqueueMiddleware{
		func(ctx context.Context, jobs []NewJob, next func(context.Context) error) error {
			if jobs[0].Name == "dropped" {
				return nil
			}
			// Appending a digit multiplies the payload by ten.
			jobs[0].Payload = json.RawMessage(fmt.Sprint(jobs[0].Payload, "0"))
			return next(ctx)
		},
	}
	app.Middleware = []Middleware{func(next Handler) Handler {
		return func(ctx context.Context, job *Job, lease *Lease) (any, error) {
			result, err := next(ctx, job, lease)
			events <- fmt.Sprintln(job.Handler, result, err, lease.Suspended())
			return result, err
		}
	}}
	opts.Retry = &RetryPolicy{Attempts: 7}
	child := Define(app, "child", echo[int], opts).
		Schedule(opts.Queue, 2, NewSchedule{Every: 100 * day, Start: time.Now().Add(day)})
	parent := Define(app, "parent", func(ctx context.Context, number int) (int, error) {
		if LeaseFromContext(ctx).Job().Claim == 1 {
			return Step(ctx, "limited", func(ctx context.Context) (int, error) {
				return 0, Snooze(ctx, 0, ReleaseScopeJob)
			})
		}
		return Call(ctx, child, number, nil)
	}, opts)
	startApp(t, app, WorkerConfig{})
	equal(t, must(must(parent.Enqueue(t.Context(), 1, nil)).Result(t.Context())), 100)
	for _, want := range []string{
		"parent <nil> <nil> true",
		"parent <nil> <nil> true",
		"child 100 <nil> false",
		"parent 100 <nil> false",
	} {
		contains(t, <-events, want)
	}
	contains(t, errorOf(parent.Enqueue(t.Context(), 1, &JobOptions{Name: "dropped"})),
		"EnqueueMiddleware returned nil")

	schedule := must(app.Client.GetSchedule(t.Context(), opts.Queue))
	contains(t, string(must(marshal(schedule))), `"payload":20`)
	check(app.PutSchedules(t.Context()))
	equal(t, must(app.Client.GetSchedule(t.Context(), opts.Queue)).Version, schedule.Version)
}

func TestInvalidScheduleStopsWorker(t *testing.T) {
	app, opts := newApp(t, Config{})
	Define(app, "job", echo[int], opts).Schedule("nightly", 1, NewSchedule{Cron: "at night"})
	err := app.Run(t.Context(), WorkerConfig{})
	is(t, err, ErrInvalidRequest)
	contains(t, err, `schedule "nightly"`)
}

func TestEndedScheduleDoesNotStopWorker(t *testing.T) {
	app, opts := newApp(t, Config{})
	ended := NewSchedule{Cron: "@daily", Until: time.Now().Add(-time.Hour)}
	Define(app, "job", echo[int], opts).Schedule(opts.Queue, 1, ended)
	startApp(t, app, WorkerConfig{})
}

func TestSlogReachesJobLog(t *testing.T) {
	var output strings.Builder
	logger := slog.New(NewLogHandler(slog.NewJSONHandler(&output, nil))).With("a", 1).WithGroup("g")
	logger.Info("outside")
	job := startJob(t, Config{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "inside", "b", 2)
		return nil
	})
	must(job.Result(t.Context()))
	contains(t, must(job.Get(t.Context())).LastAttempt.LogTail, "level=INFO msg=inside a=1 g.b=2\n")
	equal(t, strings.Count(output.String(), "\n"), 2)
}

type lineWriter chan string

func (w lineWriter) Write(line []byte) (int, error) {
	w <- string(line)
	return len(line), nil
}

func TestStuckHandlerIsReportedAndKeepsItsSlot(t *testing.T) {
	app, opts := newApp(t, Config{})
	lines := make(lineWriter, 1000)
	app.Client.config.Logger = slog.New(slog.NewTextHandler(lines, nil))
	must(app.Client.PutQueue(t.Context(), opts.Queue, QueueSettings{OnWorkerDead: "wait"}))
	unblock := make(chan struct{})
	job := Define(app, "job", func(context.Context, any) (any, error) { return <-unblock, nil },
		opts)
	must(
		job.Enqueue(t.Context(), nil,
			&JobOptions{Timeout: 200 * time.Millisecond, Retry: &RetryPolicy{Attempts: 1}}),
	)
	next := must(job.Enqueue(t.Context(), nil, &JobOptions{Delay: time.Millisecond}))
	startApp(t, app, WorkerConfig{HeartbeatInterval: 200 * time.Millisecond})
	for !strings.Contains(<-lines, "stuck_slots=1 slots=1") {
	}
	equal(t, must(next.Get(t.Context())).LastAttempt, nil)
	close(unblock)
	must(next.Result(t.Context()))
}

func TestCredentialsAreRenewed(t *testing.T) {
	var accepted atomic.Value
	url := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != accepted.Load() {
			w.Header().Set("Content-Type", "application/problem+json")
			w.WriteHeader(http.StatusUnauthorized)
			io.WriteString(w, `{"code": "unauthorized"}`)
		}
	})
	calls := 0
	var failure error
	client := must(
		NewClient(
			Config{
				URLs:   []string{url},
				Logger: slog.New(slog.DiscardHandler),
				Credentials: func(context.Context) (string, time.Time, error) {
					calls++
					return fmt.Sprint("key", calls), time.Now().Add(time.Hour), failure
				},
			},
		),
	)
	expect := func(key string, wantCalls int, want error) {
		t.Helper()
		accepted.Store("Bearer " + key)
		is(t, concurrently(4, func(int) error { return client.DeleteQueue(t.Context(), "q") }),
			want)
		equal(t, calls, wantCalls)
	}
	expect("key1", 1, nil)
	// After a 401.
	expect("key2", 2, nil)
	// Before the key expires, a failed renewal does no harm.
	client.cached.Load().renewAt = time.Now()
	failure = errors.New("the issuer is down")
	expect("key2", 3, nil)
	failure = nil
	client.cached.Load().expires = time.Now()
	expect("key4", 4, nil)
	accepted.Store("none")
	is(t, client.DeleteQueue(t.Context(), "q"), ErrUnauthorized)
	equal(t, calls, 5)
}
