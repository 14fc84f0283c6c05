// Runs the programs of sdk/scenarios/programs.py.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"example.com/boomerang"
)

type action struct {
	Step       string     `json:"step,omitzero"`
	Key        string     `json:"key,omitzero"`
	Fails      int        `json:"fails,omitzero"`
	Signals    string     `json:"signals,omitzero"`
	Attempts   int        `json:"attempts,omitzero"`
	Permanent  bool       `json:"permanent,omitzero"`
	Sleep      string     `json:"sleep,omitzero"`
	Wait       string     `json:"wait,omitzero"`
	MS         int        `json:"ms,omitzero"`
	Pause      int        `json:"pause,omitzero"`
	Try        []action   `json:"try,omitzero"`
	Catch      []action   `json:"catch,omitzero"`
	Call       string     `json:"call,omitzero"`
	Children   [][]action `json:"children,omitzero"`
	Branches   [][]action `json:"branches,omitzero"`
	FailsFast  bool       `json:"fails_fast,omitzero"`
	HidesError bool       `json:"hides_error,omitzero"`
}

type payload struct {
	Run     int      `json:"run"`
	Actions []action `json:"actions"`
}

type response struct {
	ID             int64
	Fails, Crashes bool
}

var (
	program   *boomerang.Definition[payload, []any]
	responses sync.Map
	lastID    atomic.Int64
)

type attempt struct {
	number  int
	crashes atomic.Bool
}

func (a *attempt) run(ctx context.Context, actions []action) ([]any, error) {
	values := []any{}
	for _, action := range actions {
		value, err := a.perform(ctx, action)
		if a.crashes.Load() {
			err = boomerang.Permanent(errors.New("crashed"))
		}
		if err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, nil
}

func (a *attempt) perform(ctx context.Context, action action) (any, error) {
	duration := time.Duration(action.MS) * time.Millisecond
	switch {
	case action.Try != nil:
		values, err := a.run(ctx, action.Try)
		if err == nil || a.crashes.Load() {
			return values, err
		}
		// This also swallows ErrSuspended and stops. The error of a step or call quotes its name.
		_, name, _ := strings.Cut(err.Error(), `"`)
		name, _, _ = strings.Cut(name, `"`)
		values, err = a.run(ctx, action.Catch)
		if action.HidesError {
			return []any{"caught", values}, err
		}
		return []any{"caught " + name, values}, err
	case action.Branches != nil:
		values := make([]any, len(action.Branches))
		errs := make([]error, len(action.Branches))
		var group sync.WaitGroup
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		for i, branch := range action.Branches {
			group.Go(func() {
				values[i], errs[i] = a.run(ctx, branch)
				if action.FailsFast && errs[i] != nil {
					cancel(errs[i])
				}
			})
		}
		group.Wait()
		if action.FailsFast {
			// As an errgroup does.
			return values, context.Cause(ctx)
		}
		return values, errors.Join(errs...)
	case action.Step != "":
		var retry *boomerang.RetryPolicy
		if action.Attempts > 0 {
			retry = &boomerang.RetryPolicy{
				Attempts: action.Attempts,
				Interval: 10 * time.Millisecond,
			}
		}
		return boomerang.StepWithRetry(
			ctx,
			action.Step,
			retry,
			func(ctx context.Context) (string, error) { return a.request(ctx, action) },
		)
	case action.Sleep != "":
		return nil, boomerang.Sleep(ctx, action.Sleep, duration)
	case action.Wait != "":
		value, _, err := boomerang.Wait(ctx, boomerang.DefineSignal[any](action.Wait), duration)
		return value, err
	case action.Call != "":
		var payloads []payload
		for _, child := range action.Children {
			payloads = append(payloads, payload{a.number, child})
		}
		parent := boomerang.LeaseFromContext(ctx).Job()
		if parent.Claim%2 == 0 {
			slices.Reverse(payloads)
		}
		job := boomerang.JobOptions{Timeout: parent.Timeout}
		results, err := boomerang.CallAll(ctx, program, payloads,
			&boomerang.CallOptions{Step: action.Call, Job: job})
		if parent.Claim%2 == 0 {
			slices.Reverse(results)
		}
		return results, err
	}
	time.Sleep(time.Duration(action.Pause) * time.Millisecond)
	return nil, nil
}

func (a *attempt) request(ctx context.Context, action action) (string, error) {
	id := lastID.Add(1)
	done := make(chan response, 1)
	responses.Store(id, done)
	lease := boomerang.LeaseFromContext(ctx)
	request := map[string]any{
		"id":    id,
		"run":   a.number,
		"key":   action.Key,
		"job":   lease.Job().ID,
		"token": lease.Token(),
	}
	if err := json.NewEncoder(os.Stdout).Encode(request); err != nil {
		log.Fatal(err)
	}
	select {
	case <-ctx.Done():
		return "", ctx.Err()
	case response := <-done:
		a.crashes.CompareAndSwap(false, response.Crashes)
		switch {
		case !response.Fails:
			return action.Key, nil
		case action.Permanent:
			return "", boomerang.Permanent(errors.New("declined"))
		}
		return "", errors.New("declined")
	}
}

func readResponses() {
	decoder := json.NewDecoder(os.Stdin)
	for {
		var next response
		if decoder.Decode(&next) != nil {
			os.Exit(0)
		}
		done, _ := responses.LoadAndDelete(next.ID)
		done.(chan response) <- next
	}
}

func main() {
	go readResponses()
	heartbeat, err := time.ParseDuration(os.Getenv("HEARTBEAT_SECONDS") + "s")
	if err != nil {
		log.Fatal(err)
	}
	app := &boomerang.App{}
	program = boomerang.Define(
		app,
		"program",
		func(ctx context.Context, payload payload) ([]any, error) {
			return (&attempt{number: payload.Run}).run(ctx, payload.Actions)
		},
		nil,
	)
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	config := boomerang.WorkerConfig{
		Concurrency:       600,
		LoadMax:           100,
		PollWait:          500 * time.Millisecond,
		HeartbeatInterval: heartbeat,
		ShutdownGrace:     time.Millisecond,
	}
	if err := app.Run(ctx, config); err != nil {
		log.Fatal(err)
	}
}
