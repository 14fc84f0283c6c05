package boomerang

// This file matches the items of a CallAll to the children that an earlier attempt has started.
//
// The request that starts the children also stores a summary of the list, as the result of a step.
// The other SDKs use the same rules:
//
//  1. The list must keep its length, and its place among the calls with its name.
//  2. If it has the same payloads in any order, each gets the child that was started for it.
//  3. Otherwise payloads have changed, as by a timestamp or a new field. They are matched by
//     position, unless an unchanged payload has moved.

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
)

const stepNameBytesMax = 128

type listSummary struct {
	// The occurrence of the first call.
	First int `json:"first"`
	// The hash of each payload.
	Items []string `json:"items"`
}

// callList is the list of one CallAll.
type callList[In any] struct {
	lease     *Lease
	codec     Codec
	payloads  []In
	firstCall stepID
	summaryID stepID
}

// newCallList numbers the summary's step. The calls must be numbered next.
func newCallList[In any](l *Lease, codec Codec, name string, payloads []In) *callList[In] {
	calls := stepName{JobStepKindCall, name}
	summary := stepName{JobStepKindRun, name + " (list)"}
	if len(summary.name) > stepNameBytesMax {
		summary.name = hashJSON(name) + " (list)"
	}
	s := &l.steps
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.uses == nil {
		s.uses = map[stepName]int{}
	}
	s.uses[summary]++
	firstCall := stepID{calls, s.uses[calls] + 1}
	return &callList[In]{l, codec, payloads, firstCall, stepID{summary, s.uses[summary]}}
}

// match returns the index of each item's call. If the list is new, it also returns the step that
// stores its summary. An error ends the attempt.
func (c *callList[In]) match(
	ctx context.Context,
) (indexes []int, steps []*unfinishedStep, err error) {
	l := c.lease
	defer func() {
		if err != nil {
			err = l.steps.abort(fmt.Errorf("call %q: %w", c.firstCall.name, err))
		}
	}()
	var stored *listSummary
	if step := l.steps.history.steps[c.summaryID]; step != nil {
		plain, err := l.applyCodec(ctx, c.codec, Codec.Decode, step.Result)
		if err == nil {
			err = Permanent(plain.Decode(&stored))
		}
		if err != nil {
			return nil, nil, err
		}
	}
	calls := make([]*JobStep, len(c.payloads))
	for i := range calls {
		calls[i] = l.steps.history.steps[stepID{c.firstCall.stepName, c.firstCall.occurrence + i}]
	}
	current := summarize(c.firstCall.occurrence, c.payloads)
	if indexes, err = matchItems(stored, current, calls); err != nil {
		const format = "the list has changed since an earlier attempt: %w; restore it and retry " +
			"the job, and in new code build the list in a step"
		return nil, nil, Permanent(fmt.Errorf(format, err))
	}
	if stored != nil || len(calls) == 0 {
		return indexes, nil, nil
	}
	id := c.summaryID
	request := NewJobStep{Kind: id.kind, Name: id.name, Occurrence: id.occurrence}
	data, _ := marshal(current)
	request.Result, err = l.applyCodec(ctx, c.codec, Codec.Encode, Value{json: data})
	return indexes, []*unfinishedStep{{index: noIndex, request: request}}, err
}

func summarize[In any](first int, payloads []In) listSummary {
	summary := listSummary{first, make([]string, len(payloads))}
	for i := range payloads {
		// A payload needs to be valid only when its child is started, so errors leave it nil.
		data, _ := marshal(&payloads[i])
		decoder := json.NewDecoder(bytes.NewReader(data))
		decoder.UseNumber()
		var value any
		_ = decoder.Decode(&value)
		summary.Items[i] = hashJSON(value)
	}
	return summary
}

// matchItems returns the index of each item's call, or what has changed. The calls that are not
// stored are nil.
func matchItems(stored *listSummary, current listSummary, calls []*JobStep) ([]int, error) {
	items := current.Items
	indexes := positions(len(items))
	switch {
	case stored == nil && !slices.ContainsFunc(calls, func(c *JobStep) bool { return c != nil }):
		return indexes, nil
	case stored == nil || stored.First != current.First:
		return nil, errors.New("its children are mixed up with those of other calls with this name")
	case len(stored.Items) != len(items):
		return nil, fmt.Errorf("its length was %d, and is now %d", len(stored.Items), len(items))
	}
	unused := map[string][]int{}
	for i, item := range stored.Items {
		unused[item] = append(unused[item], i)
	}
	if slices.Equal(
		slices.Sorted(slices.Values(stored.Items)),
		slices.Sorted(slices.Values(items)),
	) {
		for i, item := range items {
			indexes[i], unused[item] = unused[item][0], unused[item][1:]
		}
		return indexes, nil
	}

	for i, item := range items {
		if item != stored.Items[i] && unused[item] != nil {
			return nil, errors.New("items have moved, and payloads have changed")
		}
	}
	return indexes, nil
}

func positions(count int) []int {
	indexes := make([]int, count)
	for i := range indexes {
		indexes[i] = i
	}
	return indexes
}

func hashJSON(value any) string {
	data, _ := json.Marshal(value)
	digest := sha256.Sum256(data)
	return hex.EncodeToString(digest[:6])
}
