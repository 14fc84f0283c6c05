package boomerang

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"time"
)

// How long a codec may continue after its handler was stopped, so that finished work is stored.
const codecGrace = 2 * time.Second

// Codec converts each payload, result, step result and signal of an [App] to the JSON value that is
// stored, and back: for example to encrypt it, or to keep it in an object store. It gets no null or
// binary value, and must be safe for concurrent use. Size limits apply to the encoded value.
//
// An error fails the attempt, which is retried unless the error is [Permanent]. For the result of a
// [Step], Encode alone is retried first, for one lease duration.
type Codec interface {
	Encode(ctx context.Context, value json.RawMessage) (json.RawMessage, error)
	// Decode also gets values that were never encoded, such as those of a workflow.
	Decode(ctx context.Context, value json.RawMessage) (json.RawMessage, error)
}

type codecMethod func(Codec, context.Context, json.RawMessage) (json.RawMessage, error)

// applyCodec calls Codec.Encode or Codec.Decode, unless codec is nil or skips the value.
func applyCodec(ctx context.Context, codec Codec, method codecMethod, value Value) (Value, error) {
	if codec == nil || value.json == nil || string(value.json) == "null" {
		return value, nil
	}
	// The codec may change its argument, which a retry needs again.
	data, err := method(codec, ctx, bytes.Clone(value.json))
	var compact bytes.Buffer
	if err == nil {
		err = json.Compact(&compact, data)
	}
	if err != nil {
		return Value{}, fmt.Errorf("the codec failed: %w", err)
	}
	return Value{json: compact.Bytes()}, nil
}

// decodeNested is a codecMethod that decodes the outermost encoded parts of a value. Their contents
// are plain already.
func decodeNested(codec Codec, ctx context.Context, data json.RawMessage) (json.RawMessage, error) {
	if string(data) == "null" {
		return data, nil
	}
	decoded, err := codec.Decode(ctx, bytes.Clone(data))
	if err != nil || !isSameJSON(data, decoded) {
		return decoded, err
	}
	var fields map[string]json.RawMessage
	var items []json.RawMessage
	switch {
	case json.Unmarshal(data, &fields) == nil:
		for name, field := range fields {
			if fields[name], err = decodeNested(codec, ctx, field); err != nil {
				return nil, err
			}
		}
		return json.Marshal(fields)
	case json.Unmarshal(data, &items) == nil:
		for i, item := range items {
			if items[i], err = decodeNested(codec, ctx, item); err != nil {
				return nil, err
			}
		}
		return json.Marshal(items)
	}
	return data, nil
}

// isSameJSON ignores formatting, which a codec may change in a value that it passes through.
func isSameJSON(a, b json.RawMessage) bool {
	var x, y any
	return bytes.Equal(a, b) ||
		json.Unmarshal(a, &x) == nil && json.Unmarshal(b, &y) == nil && reflect.DeepEqual(x, y)
}

// applyCodec is not cancelled with ctx, which another goroutine's suspension may end.
func (l *Lease) applyCodec(
	ctx context.Context,
	codec Codec,
	method codecMethod,
	value Value,
) (Value, error) {
	if codec == nil {
		return value, nil
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(l.handlerCtx, func() { time.AfterFunc(codecGrace, cancel) })()
	return applyCodec(ctx, codec, method, value)
}

// encodedResult is the result of a job or step, before and after the codec.
type encodedResult struct{ plain, stored Value }

// encodeResult applies the codec and the size limit.
func (l *Lease) encodeResult(ctx context.Context, codec Codec, plain Value) (encodedResult, error) {
	stored, err := l.applyCodec(ctx, codec, Codec.Encode, plain)
	if err == nil {
		// A retry would redo the work and hit the same error.
		err = Permanent(stored.checkSize(resultBytesMax))
	}
	return encodedResult{plain, stored}, err
}

// encodePayloads returns a copy of the jobs, whose payloads have passed through the codec.
func encodePayloads(jobs []NewJob, apply func(Value) (Value, error)) ([]NewJob, error) {
	jobs = slices.Clone(jobs)
	for i := range jobs {
		value, binary, err := splitValue(jobs[i].Payload)
		if err == nil {
			jobs[i].Payload, err = apply(joinValue(value, binary))
		}
		if err != nil {
			return nil, fmt.Errorf("payload for job %q: %w", jobs[i].Handler, err)
		}
	}
	return jobs, nil
}
