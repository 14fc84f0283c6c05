// Package boomerangtest starts a Boomerang node with a virtual clock, so that a test can skip days
// in milliseconds.
package boomerangtest

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"example.com/boomerang"
)

const startTimeout = time.Minute

// Node is a running "boomerang dev --virtual-clock". Between advances, its clock runs at normal
// speed. Its methods fail the test on error, so call them from the test's goroutine.
type Node struct {
	// A client that is connected to the node.
	Client *boomerang.Client
	// The node's HTTP address, for the code under test.
	URL string
	// How much real time an advance may take, up to an hour. Default: 1m.
	AdvanceTimeout time.Duration

	t       testing.TB
	logPath string
}

// Option changes how a node starts.
type Option string

// NoReplay lets a handler continue after a step. By default, it runs from the top after each step,
// as if its worker had crashed.
const NoReplay Option = "no replay"

// Start starts a node on free ports, and stops it and deletes its data when the test ends. The
// clock starts at the real time. The server is $BOOMERANG_BIN, or else "boomerang" on the PATH.
func Start(t testing.TB, options ...Option) *Node {
	t.Helper()
	return start(t, "--virtual-clock", options)
}

// StartAt is like [Start], but the clock starts at the given time.
func StartAt(t testing.TB, now time.Time, options ...Option) *Node {
	t.Helper()
	return start(t, "--virtual-clock="+timestamp(now), options)
}

func start(t testing.TB, clockFlag string, options []Option) *Node {
	t.Helper()
	directory, err := os.MkdirTemp("", "boomerangtest-")
	if err != nil {
		t.Fatalf("boomerangtest: %v", err)
	}
	t.Cleanup(func() { os.RemoveAll(directory) })
	n := &Node{t: t, logPath: filepath.Join(directory, "log")}
	if err := n.launch(directory, clockFlag, options); err != nil {
		n.fail("cannot start the node", err)
	}
	return n
}

func (n *Node) launch(directory, clockFlag string, options []Option) error {
	log, err := os.Create(n.logPath)
	if err != nil {
		return err
	}
	defer log.Close()
	server := exec.Command(
		cmp.Or(os.Getenv("BOOMERANG_BIN"), "boomerang"),
		"dev", clockFlag, "--data-dir", filepath.Join(directory, "data"),
		"--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--keep-jobs",
	)
	if !slices.Contains(options, NoReplay) {
		server.Args = append(server.Args, "--replay-steps")
	}
	// Settings that are meant for another node must not apply to this one.
	server.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "BOOMERANG_") &&
			!strings.HasPrefix(variable, "BOOMERANG_LOG=")
	})
	server.Stderr = log
	stdout, err := server.StdoutPipe()
	if err != nil {
		return err
	}
	if err := server.Start(); err != nil {
		return fmt.Errorf("%w; put boomerang on the PATH, or set BOOMERANG_BIN to its location",
			err)
	}
	n.t.Cleanup(func() {
		_ = server.Process.Kill()
		_ = server.Wait()
	})
	if err := n.watch(server.Process.Pid, directory); err != nil {
		return err
	}

	timeout := time.AfterFunc(startTimeout, func() { _ = server.Process.Kill() })
	line, err := bufio.NewReader(stdout).ReadBytes('\n')
	var ready struct{ HTTP string }
	switch {
	case !timeout.Stop():
		return fmt.Errorf("%s was not ready after %v", server.Path, startTimeout)
	case err != nil:
		return fmt.Errorf("%s exited", server.Path)
	case json.Unmarshal(line, &ready) != nil || ready.HTTP == "":
		return fmt.Errorf("%s printed %q instead of its addresses", server.Path, line)
	}
	n.URL = "http://" + ready.HTTP
	if n.Client, err = boomerang.NewClient(boomerang.Config{URLs: []string{n.URL}}); err == nil {
		n.t.Cleanup(n.Client.CloseIdleConnections)
	}
	return err
}

// watch starts a process that removes the node if the test binary dies without running its
// cleanups, as it does after a timeout or an interrupt.
func (n *Node) watch(pid int, directory string) error {
	const script = `trap '' INT TERM HUP; read -r _ || { kill -9 "$0"; sleep 1; rm -rf "$1"; }`
	watchdog := exec.Command("/bin/sh", "-c", script, strconv.Itoa(pid), directory)
	stdin, err := watchdog.StdinPipe()
	if err == nil {
		err = watchdog.Start()
	}
	if err == nil {
		n.t.Cleanup(func() {
			_, _ = io.WriteString(stdin, "\n")
			_ = watchdog.Wait()
		})
	}
	return err
}

// StartWorker runs a worker until the test ends. It returns once the worker has registered, so that
// an advance waits for its jobs. PollWait defaults to 50ms, and ShutdownGrace to 1s.
func (n *Node) StartWorker(config boomerang.WorkerConfig) *boomerang.Worker {
	n.t.Helper()
	return n.startWorker(config, func(config boomerang.WorkerConfig) (*boomerang.Worker, error) {
		return boomerang.NewWorker(n.Client, config)
	})
}

// appsInUse has the apps that are connected to a node.
var appsInUse sync.Map

// StartApp connects app to the node until the test ends, stores its schedules, and runs its worker
// as [Node.StartWorker] does. Tests that share an app cannot run in parallel.
func (n *Node) StartApp(app *boomerang.App, config boomerang.WorkerConfig) *boomerang.Worker {
	n.t.Helper()
	switch node, inUse := appsInUse.LoadOrStore(app, n); {
	case !inUse:
		previous := app.Client
		app.Client = n.Client
		n.t.Cleanup(func() {
			app.Client = previous
			appsInUse.Delete(app)
		})
	case node != n:
		n.t.Fatal(
			"boomerangtest: the app is connected to another node: " +
				"remove t.Parallel, or create an app per test",
		)
	}
	return n.startWorker(config, app.NewWorker)
}

// Result lets the work that is due finish, and returns the job's result or error. Instead of
// waiting for a job that is still unfinished, it fails the test.
func Result[Out any](n *Node, handle *boomerang.Handle[Out]) (Out, error) {
	n.t.Helper()
	n.Advance(0)
	job, err := handle.Get(n.t.Context())
	if err != nil {
		n.fail("cannot get the job", err)
	}
	if job.Ended.IsZero() {
		n.t.Fatalf(
			"boomerangtest: job %s is still %s: advance the clock or send its signal\n"+
				"waiting on: %+v\nlast error: %s",
			job.ID,
			job.State,
			job.WaitingOn,
			cmp.Or(job.LastAttempt, &boomerang.JobAttempt{}).Error,
		)
	}
	return handle.Result(n.t.Context())
}

func (n *Node) startWorker(
	config boomerang.WorkerConfig,
	create func(boomerang.WorkerConfig) (*boomerang.Worker, error),
) *boomerang.Worker {
	n.t.Helper()
	config.PollWait = cmp.Or(config.PollWait, 50*time.Millisecond)
	config.ShutdownGrace = cmp.Or(config.ShutdownGrace, time.Second)
	worker, err := create(config)
	if err != nil {
		n.t.Fatalf("boomerangtest: %v", err)
	}
	var runErr error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		runErr = worker.Run(n.t.Context())
	}()
	n.t.Cleanup(func() { <-ended })
	select {
	case <-worker.Ready():
	case <-ended:
		n.fail("cannot start the worker", runErr)
	case <-time.After(startTimeout):
		n.fail("cannot start the worker",
			fmt.Errorf("it has not registered after %v", startTimeout))
	}
	return worker
}

// Now returns the node's current time.
func (n *Node) Now() time.Time {
	n.t.Helper()
	return n.clock(http.MethodGet, "/v1/clock", "")
}

// Advance moves the clock forward. It returns the new time once everything that became due on the
// way has been delivered.
func (n *Node) Advance(by time.Duration) time.Time {
	n.t.Helper()
	if by < 0 {
		n.t.Fatalf("boomerangtest: cannot advance by %v: the clock only moves forward", by)
	}
	return n.advance("by", duration(by))
}

// AdvanceTo is like [Node.Advance], but takes the time to move to.
func (n *Node) AdvanceTo(to time.Time) time.Time {
	n.t.Helper()
	return n.advance("to", timestamp(to))
}

func (n *Node) advance(field, value string) time.Time {
	n.t.Helper()
	timeout := duration(cmp.Or(n.AdvanceTimeout, time.Minute))
	return n.clock(http.MethodPost, "/v1/clock/advance",
		fmt.Sprintf(`{%q: %q, "timeout": %q}`, field, value, timeout))
}

// duration rounds up to the node's resolution, as the client does for delays.
func duration(d time.Duration) string {
	return fmt.Sprintf("%dms", (d + time.Millisecond - 1).Milliseconds())
}

// timestamp rounds up to the node's resolution, as the client does for due times.
func timestamp(t time.Time) string {
	return t.Add(time.Millisecond - 1).UTC().Format("2006-01-02T15:04:05.000Z")
}

// clock sends one request, without retries, because advancing by a duration is not idempotent.
func (n *Node) clock(method, path, body string) time.Time {
	n.t.Helper()
	request, err := http.NewRequest(method, n.URL+path, strings.NewReader(body))
	if err != nil {
		n.fail(method+" "+path, err)
	}
	request.Header.Set("Content-Type", "application/json")
	request.Close = true
	// Bypass http.DefaultTransport, which tests often replace.
	response, err := new(http.Transport).RoundTrip(request)
	if err != nil {
		n.fail(method+" "+path, err)
	}
	defer response.Body.Close()
	data, _ := io.ReadAll(response.Body)
	var clock struct{ Now time.Time }
	if response.StatusCode != http.StatusOK || json.Unmarshal(data, &clock) != nil {
		n.fail(method+" "+path, fmt.Errorf("%s: %s", response.Status, data))
	}
	return clock.Now
}

func (n *Node) fail(action string, err error) {
	n.t.Helper()
	log, _ := os.ReadFile(n.logPath)
	n.t.Fatalf("boomerangtest: %s: %v\nnode log:\n%s",
		action, err, bytes.TrimSpace(log[max(0, len(log)-16<<10):]))
}
