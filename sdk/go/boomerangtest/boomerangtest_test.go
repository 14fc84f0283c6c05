package boomerangtest_test

import (
	"context"
	"errors"
	"fmt"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"example.com/boomerang"
	"example.com/boomerang/boomerangtest"
)

const day = 24 * time.Hour

func TestReminderArrivesAfter30Days(t *testing.T) {
	start := time.Date(2027, 3, 1, 0, 0, 0, 0, time.UTC)
	node := boomerangtest.StartAt(t, start)
	if elapsed := node.Now().Sub(start); elapsed < 0 || elapsed > time.Hour {
		t.Fatalf("the clock is %v after its start", elapsed)
	}
	deliveries := make(chan *boomerang.Delivery, 1)
	receiver, err := boomerang.NewReceiver(boomerang.ReceiverConfig{
		Secrets: []string{"secret"},
		Handler: func(_ context.Context, delivery *boomerang.Delivery) error {
			deliveries <- delivery
			return nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(receiver)
	defer server.Close()
	task, err := node.Client.CreateTask(t.Context(), boomerang.NewTask{
		Payload:  "renew",
		Delay:    30 * day,
		Callback: &boomerang.Callback{URL: server.URL, Secret: "secret"},
	})
	if err != nil {
		t.Fatal(err)
	}

	if now := node.Advance(29 * day); now.Before(start.Add(29*day)) || len(deliveries) != 0 {
		t.Fatalf("%d deliveries at %v", len(deliveries), now)
	}
	node.AdvanceTo(task.Due)
	if len(deliveries) != 1 || string((<-deliveries).Body) != "renew" {
		t.Fatal("the reminder was not delivered")
	}
}

func TestAdvanceWaitsForJobAndItsRetry(t *testing.T) {
	node := boomerangtest.Start(t)
	job := boomerang.NewJob{Handler: "flaky", Delay: 30 * day}
	if _, err := node.Client.CreateJob(t.Context(), job); err != nil {
		t.Fatal(err)
	}
	var attempts atomic.Int32
	node.StartWorker(boomerang.WorkerConfig{Handlers: map[string]boomerang.Handler{
		"flaky": func(context.Context, *boomerang.Job, *boomerang.Lease) (any, error) {
			if attempts.Add(1) == 1 {
				return nil, boomerang.RetryAfter(errors.New("not yet"), time.Hour)
			}
			return nil, nil
		},
	}})
	if node.Advance(31 * day); attempts.Load() != 2 {
		t.Fatalf("%d attempts", attempts.Load())
	}
}

func TestReplayNamesStepThatChanges(t *testing.T) {
	app := &boomerang.App{}
	var attempts atomic.Int32
	careless := boomerang.Define(
		app,
		"careless",
		func(ctx context.Context, _ struct{}) (int, error) {
			return boomerang.Step(
				ctx,
				fmt.Sprint("send ", attempts.Add(1)),
				func(context.Context) (int, error) { return 1, nil },
			)
		},
		nil,
	)
	node := boomerangtest.Start(t)
	node.StartApp(app, boomerang.WorkerConfig{})
	job, err := careless.Enqueue(t.Context(), struct{}{}, nil)
	if err == nil {
		_, err = boomerangtest.Result(node, job)
	}
	if !strings.Contains(fmt.Sprint(err), `a replay did not reach step "send 1"`) {
		t.Fatal(err)
	}
}

func TestAppSleepsAndRunsSchedulesOnVirtualClock(t *testing.T) {
	app := &boomerang.App{}
	var ticks atomic.Int32
	tick := boomerang.Define(app, "tick",
		func(context.Context, struct{}) (int32, error) { return ticks.Add(1), nil }, nil)
	tick.Schedule("weekly", struct{}{}, boomerang.NewSchedule{Cron: "0 9 * * MON"})
	start := time.Date(2027, 3, 2, 0, 0, 0, 0, time.UTC)
	late := boomerang.Define(
		app,
		"late",
		func(ctx context.Context, days time.Duration) (int32, error) {
			if err := boomerang.SleepUntil(ctx, "", start.Add(days*day)); err != nil {
				return 0, err
			}
			return boomerang.Call(ctx, tick, struct{}{}, nil)
		},
		nil,
	)
	node := boomerangtest.StartAt(t, start)
	node.StartApp(app, boomerang.WorkerConfig{})
	handle, err := late.Enqueue(t.Context(), 15, nil)
	if err != nil {
		t.Fatal(err)
	}
	node.Advance(16 * day)
	// The schedule has ticked on two Mondays before the call.
	if count, err := boomerangtest.Result(node, handle); count != 3 || err != nil {
		t.Fatalf("expected the third tick, got %d, %v", count, err)
	}
}

// TestChild is the test that the following tests run in a subprocess.
func TestChild(t *testing.T) {
	if os.Getenv("BOOMERANGTEST_CHILD") != "" {
		boomerangtest.Start(t)
		os.Exit(3)
	}
}

// runChild runs TestChild with a script as the server. It returns the output and the child's
// temporary directory.
func runChild(t *testing.T, script string) (output, temporary string) {
	server, temporary := filepath.Join(t.TempDir(), "server"), t.TempDir()
	if err := os.WriteFile(server, []byte("#!/bin/sh\n"+script), 0o700); err != nil {
		t.Fatal(err)
	}
	child := exec.Command(os.Args[0], "-test.run=^TestChild$")
	child.Env = append(os.Environ(), "BOOMERANGTEST_CHILD=1", "BOOMERANG_BIN="+server,
		"TMPDIR="+temporary)
	data, err := child.CombinedOutput()
	if err == nil {
		t.Fatalf("the child passed: %s", data)
	}
	return string(data), temporary
}

func TestFailedStartShowsLog(t *testing.T) {
	output, temporary := runChild(t, "echo disk on fire >&2; exit 1")
	files, _ := os.ReadDir(temporary)
	if !strings.Contains(output, "disk on fire") || len(files) != 0 {
		t.Fatalf("left %v, printed %s", files, output)
	}
}

func TestCrashedTestLeavesNothingBehind(t *testing.T) {
	// The fake server keeps recreating this file while it is alive.
	alive := filepath.Join(t.TempDir(), "alive")
	_, temporary := runChild(
		t,
		fmt.Sprintf(`echo '{"http": "127.0.0.1:1"}'; while : >%q; do sleep 0.05; done`, alive),
	)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		if files, _ := os.ReadDir(temporary); len(files) == 0 {
			break
		} else if time.Now().After(deadline) {
			t.Fatalf("left %v", files)
		}
	}
	os.Remove(alive)
	time.Sleep(200 * time.Millisecond)
	if _, err := os.Stat(alive); err == nil {
		t.Fatal("the server is still running")
	}
}

func TestReplayWaitsForSlowGoroutine(t *testing.T) {
	app := &boomerang.App{}
	var attempts atomic.Int32
	branches := boomerang.Define(
		app,
		"branches",
		func(ctx context.Context, _ struct{}) (int, error) {
			slept := make(chan error)
			go func() { slept <- boomerang.Sleep(ctx, "", time.Hour) }()
			if attempts.Add(1) > 1 {
				time.Sleep(500 * time.Millisecond)
			}
			result, err := boomerang.Step(ctx, "work", func(context.Context) (int, error) {
				return 1, nil
			})
			return result, errors.Join(err, <-slept)
		},
		nil,
	)
	node := boomerangtest.Start(t)
	node.StartApp(app, boomerang.WorkerConfig{})
	job, err := branches.Enqueue(t.Context(), struct{}{}, nil)
	if err == nil {
		node.Advance(2 * time.Hour)
		_, err = boomerangtest.Result(node, job)
	}
	if err != nil {
		t.Fatal(err)
	}
}
