package boomerang

// Runs the scenarios through the typed API. sdk/scenarios/README.md describes the format.

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
)

const scenarioSecret = "whsec_c2NlbmFyaW9z"

type object = map[string]any

func TestScenarios(t *testing.T) {
	t.Parallel()
	files := os.DirFS("../scenarios")
	count := 0
	check(fs.WalkDir(files, ".", func(name string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(name, ".json") {
			count++
			t.Run(name, func(t *testing.T) {
				// These have short leases, so they run without competition for the CPU.
				if !strings.Contains(name, "network_partition") &&
					!strings.Contains(name, "heartbeats") {
					t.Parallel()
				}
				runScenario(t, name, must(fs.ReadFile(files, name)))
			})
		}
		return err
	}))
	if count == 0 {
		t.Fatal("no scenarios found")
	}
}

type scenario struct {
	t          *testing.T
	config     Config
	cluster    *testCluster
	clients    map[any]*Client // By a step's "as". Nil is the administrator.
	variables  map[string]string
	deliveries chan *Delivery

	worker   *Worker
	steps    *Definition[[]stepAction, []any]
	ended    chan struct{}
	endedErr error
	messages chan string

	mu         sync.Mutex
	rejections int
	fences     map[string]Fence
	gates      map[string]chan struct{}
	network    networkFaults
}

type networkFaults struct {
	Cut   bool
	Lose  []string
	LagMS time.Duration `json:"lag_ms"`
}

type traceKey struct{}

func traceFromContext(ctx context.Context) string {
	traceparent, _ := ctx.Value(traceKey{}).(string)
	return traceparent
}

func runScenario(t *testing.T, name string, data []byte) {
	s := &scenario{
		t: t,
		config: Config{
			URLs:        []string{nodeURL},
			Password:    testPassword,
			Traceparent: traceFromContext,
		},
		deliveries: make(chan *Delivery, 100),
		messages:   make(chan string, 100),
		fences:     map[string]Fence{},
		gates:      map[string]chan struct{}{},
	}
	if path.Dir(name) == "cluster" {
		s.cluster = startCluster(3, "--shards", "1")
		s.config.Redirects = true
		s.config.HedgeDelay = 400 * time.Millisecond
	} else if strings.Contains(string(data), `"do": "events"`) {
		// On the shared node, other tests would exceed the rate limit for events.
		s.cluster = startCluster(1)
	}
	if s.cluster != nil {
		t.Cleanup(s.cluster.stop)
		s.config.URLs = s.cluster.urls
	}
	s.clients = map[any]*Client{
		nil:              newClient(t, s.config),
		"wrong_password": newClient(t, Config{Password: "wrong"}),
	}
	receiver := httptest.NewServer(
		must(NewReceiver(ReceiverConfig{Secrets: []string{scenarioSecret}, Handler: s.receive})),
	)
	defer receiver.Close()
	s.variables = map[string]string{
		"receiver": receiver.URL,
		"secret":   scenarioSecret,
		"unique":   strings.ToLower(rand.Text()),
	}
	defer func() {
		if s.worker != nil {
			s.control("network", nil)
			s.worker.Stop(0)
			<-s.ended
		}
	}()
	var file struct{ Steps []json.RawMessage }
	check(json.Unmarshal(data, &file))
	for i, step := range file.Steps {
		if err := s.run(string(step)); err != nil {
			t.Fatalf("step %d, %s: %v", i, step, err)
		}
	}
	s.mu.Lock()
	if len(s.network.Lose) > 0 {
		t.Errorf("the worker sent no request to %v", s.network.Lose)
	}
	s.mu.Unlock()
	if len(s.deliveries) > 0 {
		t.Errorf("unexpected delivery: %+v", <-s.deliveries)
	}
}

func (s *scenario) receive(_ context.Context, delivery *Delivery) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Now().Before(delivery.Due) || delivery.Fence.Compare(s.fences[delivery.Key]) <= 0 {
		s.t.Errorf("delivered early, or with an old fencing token: %+v", delivery)
	}
	s.fences[delivery.Key] = delivery.Fence
	s.deliveries <- delivery
	if s.rejections > 0 {
		s.rejections--
		return &Rejection{Message: "rejected by the scenario", Status: 500}
	}
	return nil
}

var variable = regexp.MustCompile(`\{+\w+\}`)

func (s *scenario) run(text string) error {
	text = variable.ReplaceAllStringFunc(text, func(name string) string {
		if strings.HasPrefix(name, "{{") {
			// A reference in a workflow.
			return name
		}
		quoted := must(json.Marshal(s.variables[strings.Trim(name, "{}")]))
		return string(quoted[1 : len(quoted)-1])
	})
	step := convert[object](json.RawMessage(text))
	within := parseDuration(step["within"])
	switch {
	case step["cluster"] != nil:
		return s.cluster.run(step["cluster"].(string))
	case step["reject"] != nil:
		s.mu.Lock()
		defer s.mu.Unlock()
		s.rejections = convert[int](step["reject"])
		return nil
	case step["delivery"] != nil:
		select {
		case delivery := <-s.deliveries:
			return match("delivery", step["delivery"], deliveryJSON(delivery))
		case <-time.After(within):
			return errors.New("timed out waiting for a delivery")
		}
	}
	for deadline := time.Now().Add(within); ; time.Sleep(50 * time.Millisecond) {
		result, err := s.call(step, within)
		var problem any
		if apiErr := (*Error)(nil); errors.As(err, &apiErr) {
			problem = convert[any](apiErr.Problem)
		} else if err != nil {
			return err
		}
		result = convert[any](result)
		err = match("problem", step["problem"], problem)
		if expected, ok := step["expect"]; ok && err == nil {
			err = match("result", expected, result)
		}
		if err != nil && time.Now().Before(deadline) {
			continue
		} else if err != nil {
			return err
		}
		for name, path := range convert[map[string]string](step["save"]) {
			value := result
			for part := range strings.SplitSeq(path, ".") {
				if i, err := strconv.Atoi(part); err == nil {
					value = value.([]any)[i]
				} else {
					value = value.(object)[part]
				}
			}
			s.variables[name] = value.(string)
		}
		return nil
	}
}

func deliveryJSON(d *Delivery) any {
	fields := object{
		"task":           d.Task,
		"occurrence":     d.Occurrence,
		"attempt":        d.Attempt,
		"due":            d.Due,
		"client":         d.Client,
		"name":           d.Name,
		"correlation_id": d.CorrelationID,
		"content_type":   d.ContentType,
		"payload":        string(d.Body),
		"payload_base64": d.Body,
	}
	if d.ContentType == "application/json" {
		fields["payload"] = json.RawMessage(d.Body)
	}
	return convert[any](fields)
}

// call maps a step to the client method of the same name.
func (s *scenario) call(step object, within time.Duration) (any, error) {
	name, args := step["do"].(string), convert[object](cmp.Or(step["with"], any(object{})))
	if step["as"] == "worker" {
		return s.control(name, args)
	}
	client := s.clients[step["as"]]
	ctx, cancel := context.WithTimeout(
		context.WithValue(s.t.Context(), traceKey{}, pop(args, "traceparent")),
		2*testTimeout,
	)
	defer cancel()
	adapt(name, args)
	switch name {
	case "events":
		ctx, cancel := context.WithTimeout(ctx, within)
		defer cancel()
		var events []*Event
		opts := decodeArgument(reflect.TypeFor[*EventsOptions](), args).Interface().(*EventsOptions)
		for event, err := range client.Events(ctx, opts) {
			events = append(events, event)
			if err != nil || len(events) == len(step["expect"].([]any)) {
				return events, err
			}
		}
	case "create_tasks":
		return batchJSON(client.CreateTasks(ctx, convert[[]NewTask](args["tasks"])))
	case "create_jobs":
		return batchJSON(client.CreateJobs(ctx, convert[[]NewJob](args["jobs"])))
	case "put_workflow":
		name, opts := pop(args, "name"), &PutWorkflowOptions{Secret: pop(args, "secret")}
		return client.PutWorkflow(ctx, name, convert[WorkflowDefinition](args), opts)
	case "wait_for_job", "wait_for_run":
		waitCtx, cancel := context.WithTimeout(ctx, parseDuration(pop(args, "timeout")))
		defer cancel()
		result, err := invoke(waitCtx, client, name, maps.Clone(args))
		if errors.Is(err, context.DeadlineExceeded) {
			return invoke(ctx, client, strings.Replace(name, "wait_for", "get", 1), args)
		}
		return result, err
	}
	result, err := invoke(ctx, client, name, args)
	if err != nil {
		return nil, err
	}
	// The other SDKs return only a part of these responses.
	switch result := result.(type) {
	case *BackfillResult:
		return result.Occurrences, nil
	case *NextTimes:
		if name == "get_task_next_times" {
			return result.Times, nil
		}
	}
	return result, nil
}

// adapt rewrites the shorthands in a scenario's arguments to the fields of the Go types.
func adapt(name string, args object) {
	rename := func(from, to string) {
		if value, ok := args[from]; ok {
			delete(args, from)
			args[to] = value
		}
	}
	if url, ok := args["callback"].(string); ok {
		args["callback"] = object{"url": url}
	}
	// Go cannot express these invalid values, because they are not durations or mean "unset".
	if args["delay"] == "tomorrow" {
		args["delay"] = "-1s"
	}
	if args["page_size"] == 0.0 {
		args["page_size"] = -1
	}
	rename("page_size", "limit")
	if name == "list_events" {
		rename("after", "cursor")
	}
	filter, _ := args["filter"].(object)
	for _, field := range []string{"label", "event"} {
		if value, ok := filter[field].(string); ok {
			filter[field] = []string{value}
		}
	}
	if name == "events" || strings.HasPrefix(name, "list_") {
		delete(args, "filter")
		maps.Copy(args, filter)
	}
	id, _ := args["id"].(string)
	if key, ok := strings.CutPrefix(id, "key:"); ok {
		switch {
		case strings.Contains(name, "job"):
			args["id"] = JobKey(pop(args, "queue"), key)
		case args["workflow"] != nil:
			args["id"] = RunKey(pop(args, "workflow"), key)
		default:
			args["id"] = TaskKey(key)
		}
	}
}

// invoke calls a method by reflection, and collects the items if it returns an iterator.
func invoke(ctx context.Context, client *Client, name string, args object) (result any, err error) {
	var method reflect.Value
	for i := range reflect.TypeOf(client).NumMethod() {
		if sameName(reflect.TypeOf(client).Method(i).Name, name) {
			method = reflect.ValueOf(client).Method(i)
		}
	}
	if !method.IsValid() {
		return nil, fmt.Errorf("the client has no method for %s", name)
	}
	in := []reflect.Value{reflect.ValueOf(ctx)}
	pathParameters := slices.DeleteFunc(
		[]string{"id", "event", "step", "name", "key"},
		func(key string) bool { return args[key] == nil },
	)
	for i := 1; i < method.Type().NumIn(); i++ {
		if parameter := method.Type().In(i); parameter.Kind() == reflect.String {
			in = append(in, reflect.ValueOf(pop(args, pathParameters[i-1])))
		} else {
			in = append(in, decodeArgument(parameter, args))
		}
	}
	if len(args) > 0 {
		return nil, fmt.Errorf("the method has no parameter for %v", args)
	}
	out := method.Call(in)
	if out[0].Kind() != reflect.Func {
		err, _ = out[len(out)-1].Interface().(error)
		return out[0].Interface(), err
	}
	items := []any{}
	for item, itemErr := range out[0].Seq2() {
		if !itemErr.IsNil() {
			return nil, itemErr.Interface().(error)
		}
		items = append(items, item.Interface())
	}
	return items, nil
}

// decodeArgument moves the arguments that a struct has fields for into a value of that type.
func decodeArgument(parameter reflect.Type, args object) reflect.Value {
	if parameter.Kind() == reflect.Pointer {
		return decodeArgument(parameter.Elem(), args).Addr()
	}
	value := reflect.New(parameter).Elem()
	if encoded := pop(args, "payload_base64"); encoded != "" {
		value.FieldByName("Payload").
			Set(reflect.ValueOf(must(base64.StdEncoding.DecodeString(encoded))))
	}
	for key, arg := range args {
		field := value.FieldByNameFunc(func(field string) bool { return sameName(field, key) })
		if !field.IsValid() {
			continue
		}
		if field.Type() == reflect.TypeFor[time.Duration]() ||
			field.Type() == reflect.TypeFor[*time.Duration]() {
			arg = parseDuration(arg)
		}
		check(json.Unmarshal(must(json.Marshal(arg)), field.Addr().Interface()))
		delete(args, key)
	}
	return value
}

func batchJSON[T any](results []Result[T], err error) (any, error) {
	var items []any
	for _, result := range results {
		if apiErr := (*Error)(nil); errors.As(result.Err, &apiErr) {
			items = append(items, object{"problem": apiErr.Problem})
		} else {
			items = append(items, result.Created)
		}
	}
	return items, err
}

func sameName(goName, apiName string) bool {
	return strings.EqualFold(goName, strings.ReplaceAll(apiName, "_", ""))
}

func pop(args object, key string) string {
	value, _ := args[key].(string)
	delete(args, key)
	return value
}

func convert[T any](value any) (converted T) {
	check(json.Unmarshal(must(json.Marshal(value)), &converted))
	return converted
}

// parseDuration also accepts long unit names, as in "3 days".
func parseDuration(value any) time.Duration {
	text, _ := value.(string)
	return time.Duration(
		convert[duration](regexp.MustCompile(` (\w)[a-z]+`).ReplaceAllString(text, "$1")),
	)
}

// match compares recursively, ignoring the fields that expected does not have.
func match(path string, expected, actual any) error {
	mismatch := fmt.Errorf("%s is %v, expected %v", path, actual, expected)
	switch expected := expected.(type) {
	case object:
		if text, ok := actual.(string); ok && expected["contains"] != nil &&
			strings.Contains(text, expected["contains"].(string)) {
			return nil
		}
		fields, ok := actual.(object)
		if !ok {
			return mismatch
		}
		// The other SDKs copy a job's result from its last attempt, and nest a schedule's
		// timetable.
		if attempt, ok := fields["last_attempt"].(object); ok {
			fields["result"] = attempt["result"]
		}
		if fields["timetable"] == nil && expected["timetable"] != nil {
			fields["timetable"] = maps.Clone(fields)
		}
		for name, field := range expected {
			if err := match(path+"."+name, field, fields[name]); err != nil {
				return err
			}
		}
		return nil
	case []any:
		items, ok := actual.([]any)
		if !ok || len(items) != len(expected) {
			return mismatch
		}
		for i, item := range expected {
			if err := match(fmt.Sprint(path, ".", i), item, items[i]); err != nil {
				return err
			}
		}
		return nil
	case string:
		// Go omits trailing zeros from timestamps.
		parsed, err := time.Parse(time.RFC3339, expected)
		if err == nil && actual == parsed.Format(time.RFC3339Nano) {
			return nil
		}
	}
	if expected != actual {
		return mismatch
	}
	return nil
}

// control executes a step that has "as": "worker".
func (s *scenario) control(name string, args object) (any, error) {
	switch name {
	case "start":
		config := s.config
		config.Password = cmp.Or(pop(args, "password"), config.Password)
		config.HTTPClient = intercept(s.injectFault)
		args["queues"] = []any{args["queues"]}
		args["load_max"], args["poll_wait"] = 100, cmp.Or(args["poll_wait"], "100ms")
		options := decodeArgument(reflect.TypeFor[WorkerConfig](), args).Interface().(WorkerConfig)
		options.Handlers = map[string]Handler{"act": s.act}
		app := &App{Client: newClient(s.t, config)}
		s.steps = Define(app, "steps", s.runSteps, nil)
		s.worker, s.ended = must(app.NewWorker(options)), make(chan struct{})
		go func() {
			s.endedErr = s.worker.Run(s.t.Context())
			close(s.ended)
		}()
	case "stop":
		s.worker.Stop(parseDuration(args["grace"]))
	case "ended":
		select {
		case <-s.ended:
			return nil, s.endedErr
		case <-time.After(testTimeout):
			return nil, errors.New("the worker is still running")
		}
	case "next_message":
		select {
		case message := <-s.messages:
			return message, nil
		case <-time.After(testTimeout):
			return nil, errors.New("timed out waiting for a message")
		}
	case "open":
		close(s.gate(args["gate"].(string)))
	case "network":
		s.mu.Lock()
		defer s.mu.Unlock()
		s.network = convert[networkFaults](args)
	default:
		return nil, errors.New("unknown worker step")
	}
	return nil, nil
}

func (s *scenario) injectFault(
	r *http.Request,
	send func() (*http.Response, error),
) (*http.Response, error) {
	s.mu.Lock()
	faults := s.network
	i := slices.Index(faults.Lose, path.Base(r.URL.Path))
	if i >= 0 {
		s.network.Lose = slices.Delete(faults.Lose, i, i+1)
	}
	s.mu.Unlock()
	if faults.Cut || i >= 0 {
		return nil, errors.New("network fault injected by the scenario")
	}
	defer time.Sleep(faults.LagMS * time.Millisecond)
	return send()
}

func (s *scenario) gate(name string) chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.gates[name] == nil {
		s.gates[name] = make(chan struct{})
	}
	return s.gates[name]
}

// act is the worker's handler.
func (s *scenario) act(ctx context.Context, job *Job, lease *Lease) (result any, err error) {
	defer func() {
		if cause := context.Cause(ctx); cause != nil {
			s.messages <- strings.TrimPrefix(cause.Error(), "stopped: ")
		}
	}()
	var actions []struct {
		Claim, Times                             int
		Message, Stderr, Post, Gate, Fail, Throw string
		Release                                  string
		Scope                                    ReleaseScope
		Log, Progress, Result, Delay             any
		Describe, Permanent                      bool
		SleepMS                                  time.Duration `json:"sleep_ms"`
		RemainingMSMax                           time.Duration `json:"remaining_ms_max"`
	}
	check(job.Payload.Decode(&actions))
	for _, action := range actions {
		repeated := func(value any) any {
			if action.Times == 0 {
				return value
			}
			return strings.Repeat(value.(string), action.Times)
		}
		if action.Claim != 0 && action.Claim != job.Claim {
			continue
		}
		if action.Message != "" {
			s.messages <- action.Message
		}
		if action.Log != nil {
			lease.Logf("%s", repeated(action.Log))
		}
		if action.Progress != nil {
			check(lease.Progress(repeated(action.Progress)))
		}
		if action.Result != nil {
			result = repeated(action.Result)
		}
		if action.Stderr != "" {
			fmt.Fprintln(lease.Stderr(), action.Stderr)
		}
		if action.Describe {
			result = []any{job.CorrelationID, convert[object](job)["traceparent"], job.Progress}
		}
		if action.Post != "" {
			post := request{
				method: http.MethodPost,
				path:   strings.Replace(action.Post, "JOB", job.ID, 1),
				body:   object{"token": lease.Token()},
			}
			check(s.clients[nil].do(s.t.Context(), post, nil))
		}
		for start := time.Now(); time.Since(start) < action.SleepMS*time.Millisecond; {
			if remaining := lease.Remaining(); remaining > action.RemainingMSMax*time.Millisecond {
				return nil, fmt.Errorf("too much lease time remains: %v", remaining)
			}
			if !sleep(ctx, 10*time.Millisecond) {
				return nil, ctx.Err()
			}
		}
		if action.Gate != "" {
			select {
			case <-s.gate(action.Gate):
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		switch failure := errors.New(action.Fail); {
		case action.Throw != "":
			panic("TypeError: " + action.Throw)
		case action.Release != "":
			return nil, Release(errors.New(action.Release), parseDuration(action.Delay),
				action.Scope)
		case action.Permanent:
			return nil, Permanent(failure)
		case action.Delay != nil:
			return nil, RetryAfter(failure, parseDuration(action.Delay))
		case action.Fail != "":
			return nil, failure
		}
	}
	return result, nil
}

type stepAction struct {
	Claim, Times                                     int
	Step, Number, Sleep, Wait, Timeout, Snooze, Fail string
	Returns                                          any
	Steps, Join                                      []string
	Call                                             []stepAction
	CallAll                                          [][]stepAction `json:"call_all"`
	AtFirst                                          [][]stepAction `json:"at_first"`
	WaitForNumber                                    string         `json:"wait_for_number"`
	Outlast                                          string
	OverdueMS                                        time.Duration `json:"overdue_ms"`
	Catch, Permanent, Fails, Wraps                   bool
}

// runSteps is the handler of the typed job.
func (s *scenario) runSteps(ctx context.Context, actions []stepAction) ([]any, error) {
	values := []any{}
	for _, action := range actions {
		if action.Claim != 0 && action.Claim != LeaseFromContext(ctx).Job().Claim {
			continue
		}
		value, err := s.runStep(ctx, action)
		if err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, nil
}

func (s *scenario) runStep(ctx context.Context, action stepAction) (any, error) {
	inParentQueue := &CallOptions{Job: JobOptions{Queue: LeaseFromContext(ctx).Job().Queue}}
	switch {
	case action.Step != "":
		value, err := Step(ctx, action.Step, func(context.Context) (any, error) {
			s.messages <- action.Step
			if action.Times > 0 {
				return strings.Repeat(action.Returns.(string), action.Times), nil
			}
			return action.Returns, nil
		})
		if err == nil && action.Times > 0 {
			return len(value.(string)), nil
		}
		return value, err
	case action.Outlast != "":
		value, err := Step(ctx, action.Outlast, func(ctx context.Context) (string, error) {
			if LeaseFromContext(ctx).Job().Claim == 1 {
				<-ctx.Done()
				if action.Fails {
					return "", errors.New("aborted")
				}
			}
			return action.Outlast, nil
		})
		if err != nil {
			return "caught", nil
		}
		return value, nil
	case action.OverdueMS != 0:
		if err := Sleep(ctx, "", -action.OverdueMS*time.Millisecond); err != nil {
			return nil, err
		}
		_, _, err := Wait(ctx, DefineSignal[any]("never"), -action.OverdueMS*time.Millisecond)
		return nil, err
	case action.Steps != nil:
		names := make([]string, len(action.Steps))
		return names, concurrently(len(names), func(i int) (err error) {
			names[i], err = Step(ctx, action.Steps[i], returning(action.Steps[i]))
			return err
		})
	case action.Join != nil:
		names := make([]string, len(action.Join))
		errs := make([]error, len(names))
		var branches sync.WaitGroup
		for i, name := range action.Join {
			branches.Go(func() {
				names[i], errs[i] = Step(ctx, name, func(ctx context.Context) (string, error) {
					if LeaseFromContext(ctx).Job().Claim == 1 {
						return "", Permanent(errors.New("declined"))
					}
					return name, nil
				})
			})
		}
		branches.Wait()
		err := errors.Join(errorOf(Step(ctx, "clean up", returning(1))), errors.Join(errs...))
		if err != nil && action.Wraps {
			err = fmt.Errorf("wrapped: %w", fmt.Errorf("wrapped: %w", err))
		}
		return names, err
	case action.WaitForNumber != "":
		for {
			number, _, err := Wait(ctx, DefineSignal[int](action.WaitForNumber), 0)
			if !action.Catch || !errors.Is(err, ErrInvalidSignal) {
				return number, err
			}
		}
	case action.Number != "":
		return Step(ctx, action.Number, returning(1))
	case action.Sleep != "":
		return nil, Sleep(ctx, "", parseDuration(action.Sleep))
	case action.Wait != "":
		payload, ok, err := Wait(ctx, DefineSignal[any](action.Wait), parseDuration(action.Timeout))
		if !ok {
			return nil, err
		}
		return object{"payload": payload}, nil
	case action.Call != nil:
		result, err := Call(ctx, s.steps, action.Call, inParentQueue)
		if action.Catch && errors.As(err, new(*JobError)) {
			return "caught", nil
		}
		return result, err
	case action.AtFirst != nil && LeaseFromContext(ctx).Job().Claim == 1:
		return CallAll(ctx, s.steps, action.AtFirst, inParentQueue)
	case action.CallAll != nil:
		return CallAll(ctx, s.steps, action.CallAll, inParentQueue)
	case action.Snooze != "":
		return nil, Snooze(ctx, parseDuration(action.Snooze), ReleaseScopeJob)
	case action.Permanent:
		return nil, Permanent(errors.New(action.Fail))
	}
	return nil, errors.New(action.Fail)
}
