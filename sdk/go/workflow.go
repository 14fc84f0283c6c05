package boomerang

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"time"
)

// WorkflowDefinition is a graph of steps. docs/reference/workflows.md describes each field, and the
// references, such as "{{input.order}}", that strings can contain. The node validates it.
type WorkflowDefinition struct {
	Description string           `json:"description,omitzero"`
	Steps       []StepDefinition `json:"steps"`
	// Runs last, regardless of the run's outcome. It has no ID.
	Finally *StepDefinition `json:"finally,omitzero"`
	// A JSON Schema that a run's input must match.
	Input any `json:"input,omitzero"`
	// The output of a successful run.
	Output any `json:"output,omitzero"`
	// Names of the events that start a run. See [Client.PublishWorkflowEvent].
	Events []string `json:"events,omitzero"`
	// What other clients may do to the runs that they start: "cancel" and "signal".
	AllowStarter []string       `json:"allow_starter,omitzero"`
	Concurrency  RunConcurrency `json:"concurrency,omitzero"`
	// Time limit for a whole run.
	Timeout time.Duration `json:"-"`
}

// RunConcurrency lets at most Limit runs (default 1) with the same Key execute at once.
type RunConcurrency struct {
	Key   string `json:"key,omitzero"`
	Limit int    `json:"limit,omitzero"`
}

// StepDefinition is a step, a compensation or a template. Set one action: Callback, a job (Handler,
// Job.Command or Job.Container), Workflow, Sleep, SleepUntil, Signal, Token or Approval.
type StepDefinition struct {
	ID string `json:"id,omitzero"`
	// IDs of the steps that must finish first.
	After []string `json:"after,omitzero"`
	// The required outcome of After, such as "all_done" or "any_failed". Default: "all_succeeded".
	When string `json:"when,omitzero"`
	// Skips the step if this condition is false.
	If any `json:"if,omitzero"`
	// "fail_run" (the default), "continue" or "fail_branch".
	OnFailure string `json:"on_failure,omitzero"`

	Callback *StepCallback `json:"callback,omitzero"`

	// Name of the worker's handler. Its result becomes the step's output.
	Handler string `json:"handler,omitzero"`
	// The job's other fields, such as Queue. In JSON, they are fields of the step itself.
	Job StepJob `json:"-"`
	// JSON for the callback or job.
	Payload any `json:"payload,omitzero"`

	// Starts a child run with Input.
	Workflow *ChildWorkflow `json:"workflow,omitzero"`
	Input    any            `json:"input,omitzero"`

	// A [time.Duration], or a string with a reference.
	Sleep any `json:"sleep,omitzero"`
	// A [time.Time], or a string with a reference.
	SleepUntil any `json:"sleep_until,omitzero"`
	// Waits for [Client.SignalRun] with this name.
	Signal string `json:"signal,omitzero"`
	// Waits for [Client.CompleteStep]. Other steps get the token as "{{steps.ID.token}}".
	Token bool `json:"-"`
	// Waits for [Client.ApproveStep] or [Client.RejectStep].
	Approval *Approval `json:"approval,omitzero"`

	Retry *RetryPolicy `json:"retry,omitzero"`
	// Time limit for one attempt or, if the step waits, for the whole wait.
	Timeout time.Duration `json:"-"`
	// A JSON Schema that the output must match.
	Output any `json:"output,omitzero"`

	// A list, a count or a reference to one. Runs one child step per item.
	ForEach any `json:"for_each,omitzero"`
	// A reference to a list of objects that each start a child step from one of Templates.
	Children  string                    `json:"children,omitzero"`
	Templates map[string]StepDefinition `json:"templates,omitzero"`
	// Maximum number of child steps that run at once.
	Limit int `json:"limit,omitzero"`

	// Undoes the step if the run later fails or is cancelled.
	Compensate *StepDefinition `json:"compensate,omitzero"`
	// In a compensation: also run if the step itself failed.
	IncludeFailed bool `json:"include_failed,omitzero"`
}

// StepCallback is like [Callback]. The response body becomes the step's output.
type StepCallback struct {
	URL         string `json:"url,omitzero"`
	Destination string `json:"destination,omitzero"`
	Path        string `json:"path,omitzero"`
	Method      string `json:"method,omitzero"`
	// Sign deliveries with [PutWorkflowOptions.Secret].
	Signed          bool `json:"signed,omitzero"`
	HTTP2           bool `json:"http2,omitzero"`
	FollowRedirects bool `json:"follow_redirects,omitzero"`
	Acknowledge     bool `json:"acknowledge,omitzero"`
}

// ChildWorkflow names the workflow of a child run. Version 0 is the latest.
type ChildWorkflow struct {
	Name    string `json:"name"`
	Version int    `json:"version,omitzero"`
}

// Approval configures a step that waits for a decision. Both fields are optional.
type Approval struct {
	Prompt    string   `json:"prompt,omitzero"`
	Approvers []string `json:"approvers,omitzero"`
}

func (d WorkflowDefinition) MarshalJSON() ([]byte, error) {
	type plain WorkflowDefinition
	return marshal(struct {
		plain
		Timeout duration `json:"timeout,omitzero"`
	}{plain(d), duration(d.Timeout)})
}

func (s StepDefinition) MarshalJSON() ([]byte, error) {
	type plain StepDefinition
	if sleep, ok := s.Sleep.(time.Duration); ok {
		s.Sleep = duration(sleep)
	}
	if until, ok := s.SleepUntil.(time.Time); ok {
		s.SleepUntil = timestamp(until)
	}
	var token *struct{}
	if s.Token {
		token = &struct{}{}
	}
	step, err := marshal(struct {
		plain
		Timeout duration  `json:"timeout,omitzero"`
		Token   *struct{} `json:"token,omitzero"`
	}{plain(s), duration(s.Timeout), token})
	if err != nil {
		return nil, err
	}
	job, err := marshal(s.Job)
	if err != nil {
		return nil, err
	}
	fields := map[string]json.RawMessage{}
	if err := errors.Join(json.Unmarshal(step, &fields), json.Unmarshal(job, &fields)); err != nil {
		return nil, err
	}
	return marshal(fields)
}

func (s *StepDefinition) UnmarshalJSON(data []byte) error {
	type plain StepDefinition
	return errors.Join(json.Unmarshal(data, (*plain)(s)), json.Unmarshal(data, &s.Job))
}

// PutWorkflowOptions holds the optional parameters of [Client.PutWorkflow].
type PutWorkflowOptions struct {
	// Signs the callbacks that set Signed.
	Secret string `json:"-"`
	// Validate the definition without storing it.
	ValidateOnly bool `json:"validate_only,omitzero"`
}

// PutWorkflow validates a definition, and stores it as a new version if it differs from the latest.
func (c *Client) PutWorkflow(
	ctx context.Context,
	name string,
	definition WorkflowDefinition,
	opts *PutWorkflowOptions,
) (*Workflow, error) {
	r := request{
		method: http.MethodPut,
		path:   "/v1/workflows/%s",
		args:   []string{name},
		query:  opts,
		body:   definition,
		resend: stateChange,
	}
	if opts != nil && opts.Secret != "" {
		r.header = http.Header{"Boomerang-Secret": {opts.Secret}}
	}
	return fetch[Workflow](ctx, c, r)
}
