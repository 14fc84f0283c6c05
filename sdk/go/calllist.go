package boomerang

// This file matches the items of a CallAll to the children that an earlier attempt has started.
//
// The request that starts the children also stores a summary of the list, as the result of a step.
// The other SDKs use the same rules:
//
//  1. The list must keep its length, and its place among the calls with its name.
//  2. If it has the same payloads in any order, each gets the child that was started for it.
//  3. Otherwise payloads have changed, as by a timestamp or a new field. They are matched by
//     position, unless a payload or an identifying field shows that items have moved or were
//     replaced. A field is identifying if it has another value in each item, as an ID does.

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
)

const (
	stepNameBytesMax = 128
	summaryFieldsMax = 64
)

type listSummary struct {
	// The occurrence of the first call.
	First int `json:"first"`
	// The hash of each payload.
	Items []string `json:"items"`
	// For each identifying field, from the hash of its sorted values to that of them in order.
	Fields map[string]string `json:"fields"`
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
func (c *callList[In]) match(ctx context.Context) (indexes []int, steps []*openStep, err error) {
	l := c.lease
	defer func() {
		if err != nil {
			err = l.steps.interrupt(fmt.Errorf("call %q: %w", c.firstCall.name, err))
		}
	}()
	var stored *listSummary
	if step := l.steps.stored[c.summaryID]; step != nil {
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
		calls[i] = l.steps.stored[stepID{c.firstCall.stepName, c.firstCall.occurrence + i}]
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
	return indexes, []*openStep{{index: noIndex, request: request}}, err
}

func summarize[In any](first int, payloads []In) listSummary {
	summary := listSummary{first, make([]string, len(payloads)), map[string]string{}}
	values := make([]any, len(payloads))
	for i := range payloads {
		// A payload needs to be valid only when its child is started, so errors leave it nil.
		data, _ := marshal(&payloads[i])
		decoder := json.NewDecoder(bytes.NewReader(data))
		decoder.UseNumber()
		_ = decoder.Decode(&values[i])
		summary.Items[i] = hashJSON(values[i])
	}
	if len(values) < 2 {
		return summary
	}
	for _, field := range appendFields(nil, values) {
		var hashes []string
		for _, value := range field {
			if value != nil {
				hashes = append(hashes, hashJSON(value))
			}
		}
		if sorted := slices.Compact(
			slices.Sorted(slices.Values(hashes)),
		); len(
			sorted,
		) == len(
			values,
		) {
			summary.Fields[hashJSON(sorted)] = hashJSON(hashes)
		}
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

	var hasMoved, hasSameItem, hasSameField bool
	// A retry of the job may correct the payload of a failed child.
	isCorrection := true
	for i, item := range items {
		if item == stored.Items[i] {
			hasSameItem = true
			continue
		}
		hasMoved = hasMoved || unused[item] != nil
		isCorrection = isCorrection && isReopened(calls[i])
	}
	for field, order := range current.Fields {
		if storedOrder, ok := stored.Fields[field]; ok {
			hasSameField = true
			hasMoved = hasMoved || order != storedOrder
		}
	}
	if hasMoved {
		return nil, errors.New("items have moved, and payloads have changed")
	}
	// If some payloads are the same, the others should at least have kept an identifying field.
	if hasSameItem && len(stored.Fields) > 0 && !hasSameField && !isCorrection {
		return nil, errors.New("items were replaced")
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

func isReopened(call *JobStep) bool {
	return call != nil &&
		(!call.PreviouslyFailed.IsZero() || call.State == JobStepStatePending && call.Error != "")
}

// appendFields appends, for each scalar in the first value, what all values have in that place.
func appendFields(fields [][]any, values []any) [][]any {
	descend := func(part func(value any) any) {
		if len(fields) < summaryFieldsMax {
			parts := make([]any, len(values))
			for i, value := range values {
				parts[i] = part(value)
			}
			fields = appendFields(fields, parts)
		}
	}
	switch first := values[0].(type) {
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(first)) {
			descend(func(value any) any {
				object, _ := value.(map[string]any)
				return object[key]
			})
		}
	case []any:
		for i := range first {
			descend(func(value any) any {
				if array, _ := value.([]any); i < len(array) {
					return array[i]
				}
				return nil
			})
		}
	default:
		return append(fields, values)
	}
	return fields
}

func hashJSON(value any) string {
	data, _ := json.Marshal(value)
	digest := sha256.Sum256(data)
	return hex.EncodeToString(digest[:6])
}
