package boomerang

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func is(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got error %v, want %v", err, target)
	}
}

func fakeNode(t *testing.T, handler http.HandlerFunc) string {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return server.URL
}

// sendUnsafe makes a call that is not safe to repeat.
func sendUnsafe(t *testing.T, client *Client) error {
	_, err := client.ReplayDeadLetter(t.Context(), "d", DeadLetterReplay{})
	return err
}

func TestRequestEncoding(t *testing.T) {
	due := time.Date(2030, 1, 1, 1, 0, 0, 1, time.FixedZone("", 3600))
	for want, value := range map[string]any{
		`{}`:                                 NewJob{},
		`{"payload":{"a":"<b>"}}`:            NewJob{Payload: object{"a": "<b>"}},
		`{"payload":false}`:                  NewJob{Payload: false},
		`{"payload_base64":"AP8="}`:          NewJob{Payload: []byte{0, 255}},
		`{"delay":"4w2d1h1ms"}`:              NewJob{Delay: 30*day + time.Hour + 1},
		`{"due":"2030-01-01T00:00:00.001Z"}`: NewJob{Due: due},
		`{"delay":"0s"}`:                     TaskUpdate{Delay: new(time.Duration(0))},
		`{"max_length":0,"paused":false}`: QueueSettings{
			MaxLength: new(int64(0)),
			Paused:    new(false),
		},
		`{"url":"http://a.example","secrets":[]}`: NewDestination{
			URL:     "http://a.example",
			Secrets: []string{},
		},
	} {
		equal(t, string(must(marshal(value))), want)
	}
	equal(t, parseDuration("4w2d1h1ms"), 30*day+time.Hour+time.Millisecond)
}

func TestInvalidConfigIsRejected(t *testing.T) {
	for _, config := range []Config{
		{URLs: []string{"localhost:9974"}}, {URLs: []string{"http://a:b@c"}}, {Client: "a"},
		{Client: "a", Password: "b", Key: "c"}, {Key: "c\n"}, {Timeout: -1},
	} {
		if _, err := NewClient(config); err == nil {
			t.Errorf("accepted %+v", config)
		}
	}
}

func TestLostResponseIsRetriedWithSameKey(t *testing.T) {
	var requests atomic.Int32
	client := newClient(
		t,
		Config{
			HTTPClient: intercept(
				func(_ *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
					response, err := send()
					if requests.Add(1) == 1 && err == nil {
						response.Body.Close()
						return nil, io.ErrUnexpectedEOF
					}
					return response, err
				},
			),
		},
	)
	equal(t, must(client.CreateJob(t.Context(), NewJob{Queue: rand.Text()})).Duplicate, true)
}

func TestUnsafeRequestIsNotRetriedButSwitchesNode(t *testing.T) {
	broken := fakeNode(
		t,
		func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) },
	)
	working := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "{}") })
	client := newClient(t, Config{URLs: []string{broken, working}})
	is(t, sendUnsafe(t, client), ErrMaybeDone)
	check(sendUnsafe(t, client))
}

func TestUnreachableNodeIsSkipped(t *testing.T) {
	const closed = "http://127.0.0.1:1"
	working := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "{}") })
	check(sendUnsafe(t, newClient(t, Config{URLs: []string{closed, working}})))

	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err := newClient(t, Config{URLs: []string{closed}}).CreateJob(ctx, NewJob{})
	is(t, err, ErrUnreachable)
	is(t, err, context.DeadlineExceeded)
}

func TestUnknownOutcomeSurvivesLaterRejection(t *testing.T) {
	var requests atomic.Int32
	node := fakeNode(t, func(w http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) == 1 {
			w.WriteHeader(http.StatusGatewayTimeout)
			return
		}
		w.Header().Set("Retry-After", "3600")
		w.WriteHeader(http.StatusServiceUnavailable)
	})
	_, err := newClient(t, Config{URLs: []string{node}}).CreateJob(t.Context(), NewJob{})
	is(t, err, ErrMaybeDone)
	equal(t, errors.Is(err, ErrOverloaded), false)
}

func TestRedirectGoesOnlyToConfiguredNodes(t *testing.T) {
	leader := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		_, password, _ := r.BasicAuth()
		fmt.Fprintf(w, `{"name": "leader %s"}`, password)
	})
	follower := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Prefer") == "redirect" {
			http.Redirect(w, r, leader+r.URL.Path, http.StatusTemporaryRedirect)
		} else {
			io.WriteString(w, `{"name": "forwarded"}`)
		}
	})
	for want, urls := range map[string][]string{
		"leader " + testPassword: {follower, leader},
		"forwarded":              {follower},
	} {
		client := newClient(t, Config{URLs: urls, Redirects: true, HTTPClient: http.DefaultClient})
		equal(t, must(client.GetQueue(t.Context(), "queue")).Name, want)
	}
}

// createTogether makes one CreateJob call per job while the lane is busy, so that they coalesce.
// It returns the results and the number of requests by final path segment.
func createTogether(t *testing.T, jobs []NewJob) ([]Result[JobCreated], map[string]int) {
	var mu sync.Mutex
	requests := map[string]int{}
	client := newClient(
		t,
		Config{
			HTTPClient: intercept(
				func(r *http.Request, send func() (*http.Response, error)) (*http.Response, error) {
					mu.Lock()
					requests[path.Base(r.URL.Path)]++
					mu.Unlock()
					return send()
				},
			),
		},
	)
	key := createLane{resource: "jobs", queue: rand.Text()}
	busy := &lane[*createCall]{senders: laneRequestsMin}
	client.creates.lanes = map[createLane]*lane[*createCall]{key: busy}
	results := make([]Result[JobCreated], len(jobs))
	var calls sync.WaitGroup
	for i, job := range jobs {
		job.Queue = key.queue
		calls.Go(func() {
			results[i].Created, results[i].Err = client.CreateJob(t.Context(), job)
		})
	}
	for waiting := 0; waiting < len(jobs); time.Sleep(time.Millisecond) {
		client.creates.mu.Lock()
		waiting = len(busy.pending)
		client.creates.mu.Unlock()
	}
	client.creates.drain(key, busy)
	calls.Wait()
	return results, requests
}

func TestConcurrentCallsShareBatch(t *testing.T) {
	jobs := make([]NewJob, 20)
	for i := range jobs {
		jobs[i].Name = fmt.Sprint(i)
	}
	results, requests := createTogether(t, jobs)
	equal(t, requests, map[string]int{"batch": 1})
	client := newClient(t, Config{})
	for i, result := range results {
		equal(t, must(client.GetJob(t.Context(), result.Created.ID)).Name, jobs[i].Name)
	}
	_, requests = createTogether(t, jobs[:1])
	equal(t, requests, map[string]int{"jobs": 1})
}

func TestGeneratedKeysShareSlots(t *testing.T) {
	slots := map[string]bool{}
	for range 10_000 {
		slots[strings.Split(randomKey(), "~")[1]] = true
	}
	if len(slots) < 2 || len(slots) > 1_000 {
		t.Fatalf("got %d slots, want about 10", len(slots))
	}
}

func TestInvalidCallFailsAlone(t *testing.T) {
	for _, invalid := range []NewJob{{Priority: 10}, {Delay: -time.Second}} {
		alone, _ := createTogether(t, []NewJob{invalid})
		is(t, alone[0].Err, ErrInvalidRequest)
		results, _ := createTogether(t, []NewJob{{}, invalid, {}})
		check(errors.Join(results[0].Err, results[2].Err))
		equal(t, results[1].Err.(*Error).Field, alone[0].Err.(*Error).Field)
	}
}

func TestConcurrentCallsWithSameKeyCreateOneJob(t *testing.T) {
	for _, job := range []NewJob{{Key: "k"}, {IdempotencyKey: "k"}} {
		results, _ := createTogether(t, []NewJob{job, job})
		equal(t, results[0].Created.ID, results[1].Created.ID)
		equal(t, results[0].Created.Duplicate, !results[1].Created.Duplicate)
	}
}

func TestRequestLimitFollowsTheFastestRecentResponse(t *testing.T) {
	var limit requestLimit
	start := time.Now()
	for _, step := range []struct{ atS, count, elapsedMs, want int }{
		{0, 15, 30, 2}, {1, 1, 500, 12}, {2, 1, 9, 2}, {29, 16, 30, 2}, {31, 16, 500, 16},
	} {
		now := start.Add(time.Duration(step.atS) * time.Second)
		for range step.count {
			limit.record(time.Duration(step.elapsedMs)*time.Millisecond, now)
		}
		if limit.value() != step.want {
			t.Errorf("after %+v, the limit is %d", step, limit.value())
		}
	}
}

func TestHungRequestsDoNotBlockLaterCalls(t *testing.T) {
	hung := make(chan struct{})
	node := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(string(must(io.ReadAll(r.Body))), `"hang"`) {
			hung <- struct{}{}
			<-r.Context().Done()
		}
		io.WriteString(w, "{}")
	})
	client := newClient(
		t,
		Config{URLs: []string{node}, Timeout: time.Hour, AttemptTimeout: time.Hour},
	)
	ctx, cancel := context.WithCancel(t.Context())
	errs := make(chan error)
	for range laneRequestsMin + 1 {
		go func() { _, err := client.CreateTask(ctx, NewTask{Name: "hang"}); errs <- err }()
		<-hung
	}
	must(client.CreateTask(t.Context(), NewTask{}))
	cancel()
	for range laneRequestsMin + 1 {
		err := <-errs
		is(t, err, context.Canceled)
		is(t, err, ErrMaybeDone)
	}
}

func TestConcurrentCallsKeepTheirTraces(t *testing.T) {
	client, queue := newClient(t, Config{Traceparent: traceFromContext}), rand.Text()
	var calls sync.WaitGroup
	for i := range 30 {
		calls.Go(func() {
			trace := fmt.Sprintf("00-%032d-", i%2+1)
			ctx := context.WithValue(t.Context(), traceKey{}, trace+"b7ad6b7169203331-01")
			job := must(client.GetJob(ctx, must(client.CreateJob(ctx, NewJob{Queue: queue})).ID))
			if !strings.HasPrefix(job.Traceparent, trace) {
				t.Errorf("got traceparent %q, want %s", job.Traceparent, trace)
			}
		})
	}
	calls.Wait()
}

func TestCreateJobsKeepsInputOrderAcrossQueues(t *testing.T) {
	client := newClient(t, Config{})
	a, b := rand.Text(), rand.Text()
	// Together they exceed the size limit of one request.
	payload := strings.Repeat("x", 60_000)
	var jobs []NewJob
	for range 18 {
		jobs = append(jobs, NewJob{Queue: a, Payload: payload}, NewJob{Queue: b})
	}
	for i, result := range must(client.CreateJobs(t.Context(), jobs)) {
		check(result.Err)
		equal(t, must(client.GetJob(t.Context(), result.Created.ID)).Queue, jobs[i].Queue)
	}

	results, err := client.CreateJobs(t.Context(),
		[]NewJob{{Queue: a}, {Queue: b}, {Queue: b, Delay: -time.Second}})
	equal(t, err.(*Error).Field, "jobs[2].delay")
	check(results[0].Err)
	is(t, results[1].Err, ErrInvalidRequest)
}

func TestCreateTasksRetriesOnlyTransientItems(t *testing.T) {
	node := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		var batch struct{ Tasks []NewTask }
		check(json.NewDecoder(r.Body).Decode(&batch))
		if len(batch.Tasks) == 1 {
			fmt.Fprintf(w, `{"results": [{"id": %q}]}`, batch.Tasks[0].Name)
		} else {
			io.WriteString(
				w,
				`{"results": [{"id": "a"}, {"problem": {"code": "not_leader"}}, `+
					`{"problem": {"code": "conflict"}}]}`,
			)
		}
	})
	client := newClient(t, Config{URLs: []string{node}})
	results := must(client.CreateTasks(t.Context(), []NewTask{{}, {Name: "b"}, {}}))
	equal(t, results[1], Result[TaskCreated]{Created: &TaskCreated{ID: "b"}})
	is(t, results[2].Err, ErrConflict)
}

func TestEventStreamResumesAfterLastEvent(t *testing.T) {
	node := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		switch r.Header.Get("Last-Event-ID") {
		case "0":
			io.WriteString(w, ": keepalive\n\ndata: {\"id\": \"1\"}\n\ndata: {\"id\": \"trunc")
		case "1":
			io.WriteString(
				w,
				"data: {\"id\": \"2\"}\n\nevent: problem\ndata: {\"code\": \"unauthorized\"}\n\n",
			)
		default:
			io.WriteString(w, `{"events": [], "next": "0"}`)
		}
	})
	var ids []string
	for event, err := range newClient(t, Config{URLs: []string{node}}).Events(t.Context(), nil) {
		if err != nil {
			is(t, err, ErrUnauthorized)
		} else {
			ids = append(ids, event.ID)
		}
	}
	equal(t, ids, []string{"1", "2"})
}

// The OpenAPI document does not describe definitions, so the node checks the field names.
func TestNodeAcceptsEveryWorkflowField(t *testing.T) {
	schema, job := object{"type": "object"}, StepDefinition{Handler: "h"}
	definition := WorkflowDefinition{
		Description:  "d",
		Input:        schema,
		Output:       1,
		Events:       []string{"e"},
		AllowStarter: []string{"cancel"},
		Concurrency:  RunConcurrency{Key: "k", Limit: 2},
		Timeout:      day,
		Finally:      &job,
		Steps: []StepDefinition{
			{
				ID: "a",
				Callback: &StepCallback{
					URL:             "http://a.example",
					Method:          "PUT",
					Signed:          true,
					HTTP2:           true,
					FollowRedirects: true,
				},
				Payload:    1,
				Retry:      &RetryPolicy{Attempts: 2, Interval: time.Second},
				Timeout:    time.Second,
				Output:     schema,
				Compensate: &StepDefinition{Handler: "h", IncludeFailed: true},
			},
			{
				ID:        "b",
				Callback:  &StepCallback{Destination: "d", Path: "/p"},
				After:     []string{"a"},
				When:      "all_done",
				OnFailure: "continue",
			},
			{
				ID:       "c",
				Callback: &StepCallback{URL: "udp://a.example:1", Acknowledge: true},
				If:       object{"not": false},
			},
			{
				ID: "d", ForEach: 2, Limit: 1,
				Job: StepJob{
					Queue:      "q",
					Command:    Command{Args: []string{"ls"}},
					Container:  &Container{Image: "i"},
					Env:        map[string]string{"A": "b"},
					WorkingDir: "/",
					User:       "u",
					Priority:   1,
					Resources:  &Resources{CPUMillis: 1},
				},
			},
			{ID: "e", Workflow: &ChildWorkflow{Name: "w", Version: 1}, Input: schema},
			{ID: "f", Sleep: time.Second},
			{ID: "l", Handler: "h", Payload: "{{steps.i.token}}"},
			{ID: "g", SleepUntil: time.Now()},
			{ID: "h", Signal: "s"},
			{ID: "i", Token: true},
			{ID: "j", Approval: &Approval{Prompt: "p", Approvers: []string{"admin"}}},
			{
				ID:        "k",
				After:     []string{"h"},
				Children:  "{{steps.h.output}}",
				Templates: map[string]StepDefinition{"t": job},
			},
		},
	}
	client := newClient(t, Config{})
	must(client.PutDestination(t.Context(), "d", NewDestination{URL: "http://a.example"}))
	defer client.DeleteDestination(t.Context(), "d")
	_, err := client.PutWorkflow(t.Context(), "all", definition,
		&PutWorkflowOptions{Secret: "s", ValidateOnly: true})
	equal(t, err, nil)
}

func TestPagesOfStepsBelongToOneJob(t *testing.T) {
	var paths []string
	url := fakeNode(t, func(w http.ResponseWriter, r *http.Request) {
		paths = append(paths, r.URL.Path)
		page := object{"id": "j1", "steps": []object{{}}}
		if !r.URL.Query().Has("cursor") {
			page["next"] = "2"
		}
		check(json.NewEncoder(w).Encode(page))
	})
	client := newClient(t, Config{URLs: []string{url}})
	for _, err := range client.ListJobSteps(t.Context(), JobKey("q", "k"), nil) {
		check(err)
	}
	equal(t, paths, []string{"/v1/jobs/key:k", "/v1/jobs/j1/steps", "/v1/jobs/j1/steps"})
}
