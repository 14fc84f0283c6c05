package boomerang

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Value is a payload, result or other application data in a response: a JSON value, text or binary
// data. The zero Value means that there is none. A Value can be passed on in a request.
type Value struct {
	json   []byte
	binary []byte
}

// IsZero reports whether the value is absent.
func (v Value) IsZero() bool { return v.json == nil && v.binary == nil }

func (v Value) equal(other Value) bool {
	return bytes.Equal(v.json, other.json) && bytes.Equal(v.binary, other.binary) &&
		v.IsZero() == other.IsZero()
}

// Decode stores the value in target, like [json.Unmarshal]. Text decodes into a string. An absent
// value leaves target unchanged.
func (v Value) Decode(target any) error {
	switch {
	case v.binary != nil:
		return errors.New("boomerang: cannot decode binary data as JSON: use Value.Bytes")
	case v.json == nil:
		return nil
	}
	return json.Unmarshal(v.json, target)
}

// Bytes returns binary data or text as it is, and any other value as JSON.
func (v Value) Bytes() []byte {
	var text string
	switch {
	case v.binary != nil:
		return v.binary
	case bytes.HasPrefix(v.json, []byte(`"`)) && json.Unmarshal(v.json, &text) == nil:
		return []byte(text)
	}
	return v.json
}

// String returns [Value.Bytes] as a string.
func (v Value) String() string { return string(v.Bytes()) }

// MarshalJSON returns the JSON value. Binary data becomes a base64 string.
func (v Value) MarshalJSON() ([]byte, error) {
	if v.json == nil {
		return json.Marshal(v.binary)
	}
	return v.json, nil
}

func (v *Value) UnmarshalJSON(data []byte) error {
	*v = Value{json: bytes.Clone(data)}
	return nil
}

// splitValue encodes a value for a pair of fields such as payload and payload_base64.
func splitValue(value any) (Value, []byte, error) {
	switch value := value.(type) {
	case nil:
		return Value{}, nil, nil
	case []byte:
		return Value{}, value, nil
	case Value:
		return Value{json: value.json}, value.binary, nil
	}
	data, err := marshal(value)
	return Value{json: data}, nil, err
}

func joinValue(value Value, binary []byte) Value {
	return Value{json: value.json, binary: binary}
}

// snapshot copies a value, so that the caller may change it afterwards.
func snapshot(value any) (Value, error) {
	encoded, binary, err := splitValue(value)
	return joinValue(encoded, bytes.Clone(binary)), err
}

// checkSize rejects a value that is too large, because sending it would fail the whole request.
func (v Value) checkSize(bytesMax int) error {
	if size := len(v.json) + len(v.binary); size > bytesMax {
		return fmt.Errorf("it has %d bytes; the limit is %d", size, bytesMax)
	}
	return nil
}

// marshal is json.Marshal without HTML escapes, which would change the bytes of a payload.
func marshal(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSuffix(buffer.Bytes(), []byte("\n")), err
}

// Command is the program that boomerang-worker runs for a job. Set one of the fields.
type Command struct {
	// A command line for sh -c.
	Shell string
	// A program and its arguments.
	Args []string
}

func (c Command) MarshalJSON() ([]byte, error) {
	switch {
	case c.Args == nil:
		return marshal(c.Shell)
	case c.Shell == "":
		return marshal(c.Args)
	}
	return nil, errors.New("command: set either Shell or Args, but not both")
}

func (c *Command) UnmarshalJSON(data []byte) error {
	if bytes.HasPrefix(data, []byte("[")) {
		return json.Unmarshal(data, &c.Args)
	}
	return json.Unmarshal(data, &c.Shell)
}

// duration has the API's text format, such as "1d12h".
type duration time.Duration

const day = 24 * time.Hour

var (
	durationUnits = []time.Duration{
		7 * day,
		day,
		time.Hour,
		time.Minute,
		time.Second,
		time.Millisecond,
	}
	durationNames = []string{"w", "d", "h", "m", "s", "ms"}
	durationText  = regexp.MustCompile(
		`^(?:(\d+)w)?(?:(\d+)d)?(?:(\d+)h)?(?:(\d+)m)?(?:(\d+)s)?(?:(\d+)ms)?$`,
	)
)

// String rounds up to a millisecond, so that no task fires early. The node rejects a negative
// duration, and names the field in its error.
func (d duration) String() string {
	if d <= 0 {
		return time.Duration(d).String()
	}
	var text strings.Builder
	left := (int64(d)-1)/int64(time.Millisecond) + 1
	for i, unit := range durationUnits {
		if count := left / unit.Milliseconds(); count > 0 {
			text.WriteString(strconv.FormatInt(count, 10) + durationNames[i])
			left %= unit.Milliseconds()
		}
	}
	return text.String()
}

func (d duration) MarshalText() ([]byte, error) { return []byte(d.String()), nil }

func (d *duration) UnmarshalText(text []byte) error {
	// This covers most durations, and is faster than the regular expression.
	if parsed, err := time.ParseDuration(string(text)); err == nil {
		*d = duration(parsed)
		return nil
	}
	counts := durationText.FindSubmatch(text)
	if counts == nil {
		return fmt.Errorf("invalid duration %q", text)
	}
	*d = 0
	for i, unit := range durationUnits {
		count, _ := strconv.ParseInt(string(counts[i+1]), 10, 64)
		// Saturate instead of overflowing.
		countMax := int64(forever-time.Duration(*d)) / int64(unit)
		*d += duration(min(count, countMax)) * duration(unit)
	}
	return nil
}

// timestamp is sent rounded up to a millisecond, so that no task fires early.
type timestamp time.Time

func (t timestamp) IsZero() bool { return time.Time(t).IsZero() }

func (t timestamp) MarshalText() ([]byte, error) {
	return time.Time(t).Add(time.Millisecond - 1).Truncate(time.Millisecond).UTC().MarshalText()
}

func (t *timestamp) UnmarshalText(text []byte) error { return (*time.Time)(t).UnmarshalText(text) }
