package boomerang

// This file has the requests that store steps.

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"
)

// Larger groups of calls are split over several requests.
const stepRequestBytesMax = 500_000

// record stores the unfinished steps, and puts their stored states into steps.
func (l *Lease) record(unfinished []*unfinishedStep, steps []*JobStep) error {
	name := unfinished[len(unfinished)-1].request.Name
	for len(unfinished) > 0 {
		r := &stepRequest{
			JobID: l.jobID,
			Token: l.token,
			lease: l,
			done:  make(chan *stepResponse, 1),
		}
		for i := range unfinished {
			data, err := unfinished[i].request.MarshalJSON()
			if err != nil {
				return Permanent(fmt.Errorf("step %q cannot be stored: %w", name, err))
			}
			if i > 0 && r.bytes+len(data) > stepRequestBytesMax {
				break
			}
			r.Steps = append(r.Steps, data)
			r.bytes += len(data) + 1
		}
		response, err := l.sendSteps(r)
		if err == nil && len(response.Steps) != len(r.Steps) {
			err = fmt.Errorf("the node returned %d states for %d steps",
				len(response.Steps), len(r.Steps))
		}
		if err != nil {
			err = fmt.Errorf("step %q cannot be stored: %w", name, err)
			if errors.Is(err, ErrInvalidRequest) {
				return Permanent(err)
			}
			return err
		}
		if response.Cancel {
			l.stopOnRequest(response.TimedOut)
		}
		for i, step := range response.Steps {
			if unfinished[i].index != noIndex {
				steps[unfinished[i].index] = step
			}
		}
		unfinished = unfinished[len(r.Steps):]
	}
	return nil
}

// sendSteps sends a request in a batch. If that fails, it retries alone until the handler is
// stopped.
func (l *Lease) sendSteps(r *stepRequest) (*stepResponse, error) {
	l.worker.steps.add(struct{}{}, r)
	if response := <-r.done; response != nil {
		return response, nil
	}
	started := time.Now()
	for failures := 1; ; failures++ {
		response := &stepResponse{}
		err := l.send("steps", &stepRequest{Token: r.Token, Steps: r.Steps}, response)
		// Heartbeats succeed despite a full quota, so the lease would not end these retries.
		isOverQuota := errors.Is(err, ErrLimitReached) &&
			time.Since(started) > l.worker.client.config.Timeout
		if !isTransient(err) || isOverQuota || l.handlerCtx.Err() != nil {
			return response, err
		}
		l.warn("job request failed, retrying", "request", "steps", "error", err)
		l.backOff(failures)
	}
}

type stepRequest struct {
	JobID string            `json:"job_id,omitzero"`
	Token string            `json:"token"`
	Steps []json.RawMessage `json:"steps"`

	bytes int
	lease *Lease
	done  chan *stepResponse // Receives nil if the request failed.
}

func (r *stepRequest) size() int { return r.bytes + 128 }

type stepResponse struct {
	Steps    []*JobStep
	Cancel   bool
	TimedOut bool `json:"timed_out"`
	Problem  *Problem
}

// sendStepBatch sends the requests of several steps or jobs, in one attempt.
func (w *Worker) sendStepBatch(_ struct{}, requests []*stepRequest) {
	r := request{
		method:          http.MethodPost,
		path:            "/v1/jobs/steps",
		body:            map[string]any{"requests": requests},
		resend:          idempotent,
		noBackoff:       true,
		restartsTimeout: true,
	}
	for _, item := range requests {
		r.limitTo(item.lease.requestTimeout())
	}
	var response struct{ Results []stepResponse }
	err := w.client.do(w.ctx, r, &response)
	for i, item := range requests {
		if err == nil && len(response.Results) == len(requests) &&
			response.Results[i].Problem == nil {
			item.done <- &response.Results[i]
		} else {
			item.done <- nil
		}
	}
}
