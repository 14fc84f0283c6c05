package boomerang

// encoding/json drops or changes some data without an error. So the SDK decodes each typed value
// that it has encoded, and rejects it unless the copy equals the original. The errors name a path,
// but never a value, which may be a secret.

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

// pathError is a problem with a part of a value or type, such as Items[2].Price.
type pathError struct {
	path string
	error
}

func (e *pathError) Error() string {
	return strings.TrimPrefix(e.path, ".") + ": " + e.error.Error()
}

func (e *pathError) Unwrap() error { return e.error }

// at prepends a segment to the path of err, which may be nil.
func at(segment string, err error) error {
	if inner, ok := err.(*pathError); ok {
		return &pathError{segment + inner.path, inner.error}
	}
	if err == nil {
		return nil
	}
	return &pathError{segment, err}
}

func index(key any) string { return fmt.Sprintf("[%#v]", key) }

// encode returns a value's JSON, or an error if decode would not return the same value.
func encode[T any](value T) (Value, error) { return encodeValue(reflect.ValueOf(&value).Elem()) }

func encodeValue(sent reflect.Value) (Value, error) {
	data, received, err := copyAsJSON(sent)
	if err != nil {
		return Value{}, locate(sent, err, 0)
	}
	return Value{json: data}, comparison{}.check(sent, received)
}

// decode rejects what encoding/json would change: null if T cannot represent it, and an integer
// that would be rounded to a float64.
func decode[T any](value Value) (result T, err error) {
	if value.IsZero() || string(value.json) == "null" {
		if zero, _ := marshal(&result); !slices.Contains([]string{"null", "{}"}, string(zero)) {
			return result, fmt.Errorf("expected %T, but the value is null", result)
		}
	}
	if err := value.Decode(&result); err != nil || !hasLongNumber(value.json) {
		return result, err
	}
	var exact T
	decoder := json.NewDecoder(bytes.NewReader(value.json))
	decoder.UseNumber()
	if err = decoder.Decode(&exact); err == nil {
		err = comparison{}.check(reflect.ValueOf(&exact).Elem(), reflect.ValueOf(&result).Elem())
	}
	if errors.Is(err, errRounded) {
		return result, err
	}
	return result, nil
}

// hasLongNumber is false if every integer in data is short enough for a float64.
func hasLongNumber(data []byte) bool {
	digits := 0
	for _, b := range data {
		if b < '0' || b > '9' {
			digits = 0
		} else if digits++; digits == 16 {
			return true
		}
	}
	return false
}

func copyAsJSON(value reflect.Value) (data []byte, copied reflect.Value, err error) {
	copied = reflect.New(value.Type())
	// With a pointer, encoding/json also calls methods that have a pointer receiver.
	if data, err = marshal(addressable(value).Addr().Interface()); err != nil {
		return nil, copied, err
	}
	if !utf8.Valid(data) {
		return nil, copied, errInvalidUTF8
	}
	return data, copied.Elem(), json.Unmarshal(data, copied.Interface())
}

// locate adds to an error of copyAsJSON the path of the innermost part that also fails.
func locate(value reflect.Value, err error, depth int) error {
	const depthMax = 16 // The value may be cyclic.
	try := func(part reflect.Value) error {
		_, _, err := copyAsJSON(part)
		if err != nil {
			return locate(part, err, depth+1)
		}
		return nil
	}
	var inner error
	switch kind := value.Kind(); {
	case depth == depthMax || hasMarshaler(value.Type()):
	case (kind == reflect.Pointer || kind == reflect.Interface) && !value.IsNil():
		inner = try(value.Elem())
	case kind == reflect.Struct:
		for i := 0; i < value.NumField() && inner == nil; i++ {
			if field := value.Type().Field(i); isEncoded(field) {
				inner = at("."+field.Name, try(fieldOf(value, i)))
			}
		}
	case kind == reflect.Slice || kind == reflect.Array:
		for i := 0; i < value.Len() && inner == nil; i++ {
			inner = at(index(i), try(value.Index(i)))
		}
	case kind == reflect.Map:
		for entries := value.MapRange(); inner == nil && entries.Next(); {
			inner = at(index(entries.Key()), try(entries.Value()))
		}
	}
	return cmp.Or(inner, err)
}

var (
	errChanged = errors.New(
		"the value differs after encoding and decoding: check its JSON methods, tag and name",
	)
	errInvalidUTF8 = errors.New("the text is not valid UTF-8: use []byte")
	errZoneLost    = errors.New(
		"the time would lose its zone's rules: store its UTC(), and the zone's name if you need it",
	)
	errRounded = errors.New(
		"the integer would be rounded to a float64: declare its type instead of using any",
	)
)

// comparison holds the pairs of pointers that it has followed, because they may form a cycle.
type comparison map[[2]any]bool

// check compares two values of the same type. An empty slice or map equals a nil one.
func (c comparison) check(sent, got reflect.Value) error {
	isSame, isKnown := equalByMethod(sent, got)
	switch kind := sent.Kind(); {
	case isKnown && hasZoneRules(sent):
		return errZoneLost
	case isKnown:
	case kind == reflect.Struct:
		return c.checkFields(addressable(sent), addressable(got))
	case kind == reflect.Interface && !sent.IsNil() &&
		(got.IsNil() || sent.Elem().Type() != got.Elem().Type()):
		return checkUntyped(sent.Elem(), got.Interface())
	case kind == reflect.Pointer || kind == reflect.Interface:
		if sent.IsNil() || got.IsNil() {
			isSame = sent.IsNil() == got.IsNil()
			break
		}
		if kind == reflect.Pointer {
			pair := [2]any{sent.Interface(), got.Interface()}
			if c[pair] {
				return nil
			}
			c[pair] = true
		}
		return c.check(sent.Elem(), got.Elem())
	case kind == reflect.Slice && sent.Type().Elem().Kind() == reflect.Uint8:
		isSame = bytes.Equal(sent.Bytes(), got.Bytes())
	case kind == reflect.Slice || kind == reflect.Array || kind == reflect.Map:
		return checkElements(sent, got, c.check)
	case kind == reflect.Func:
		isSame = sent.IsNil() == got.IsNil()
	case kind == reflect.String && sent.String() != got.String() &&
		!utf8.ValidString(sent.String()):
		return errInvalidUTF8
	default:
		isSame = sent.Equal(got)
	}
	if isSame {
		return nil
	}
	return errChanged
}

func (c comparison) checkFields(sent, got reflect.Value) error {
	for i := range sent.NumField() {
		field := sent.Type().Field(i)
		if !holdsData(sent.Type(), field) {
			continue
		}
		err := c.check(fieldOf(sent, i), fieldOf(got, i))
		if err != nil && !isEncoded(field) && !hasMarshaler(sent.Type()) {
			err = errors.New(
				`the field is set, but unexported or tagged "-": export it, or leave it zero`,
			)
		}
		if err != nil {
			return at("."+field.Name, err)
		}
	}
	return nil
}

// checkElements compares two slices, arrays or maps.
func checkElements(sent, got reflect.Value, check func(sent, got reflect.Value) error) error {
	if sent.Len() != got.Len() {
		return errChanged
	}
	if sent.Kind() != reflect.Map {
		for i := range sent.Len() {
			if err := check(sent.Index(i), got.Index(i)); err != nil {
				return at(index(i), err)
			}
		}
		return nil
	}
	for key, element := range sent.Seq2() {
		err := errors.New("the key differs after encoding and decoding: use valid UTF-8 text")
		if copied := got.MapIndex(key.Convert(got.Type().Key())); copied.IsValid() {
			err = check(element, copied)
		}
		if err != nil {
			return at(index(key), err)
		}
	}
	return nil
}

// checkUntyped compares the content of an interface with what encoding/json has made of it. A
// number may become a float64, a slice a []any, and a map a map[string]any.
func checkUntyped(sent reflect.Value, got any) error {
	copied := reflect.ValueOf(got)
	number, isNumber := got.(float64)
	_, isList := got.([]any)
	_, isObject := got.(map[string]any)
	isSame := false
	switch kind := sent.Kind(); {
	case kind == reflect.Interface || kind == reflect.Pointer:
		if !sent.IsNil() {
			return checkUntyped(sent.Elem(), got)
		}
		isSame = got == nil
	case hasMarshaler(sent.Type()):
	case isNumber && sent.CanFloat():
		isSame = copied.Convert(sent.Type()).Equal(sent)
	case isNumber:
		return checkInteger(sent, number)
	case kind == reflect.String && !utf8.ValidString(sent.String()):
		return errInvalidUTF8
	case kind == reflect.String || kind == reflect.Bool:
		isSame = kind == copied.Kind() && copied.Convert(sent.Type()).Equal(sent)
	case kind == reflect.Struct:
		// A struct without data has nothing to lose.
		isSame = sent.NumField() == 0
	case got == nil:
		isSame = (kind == reflect.Slice || kind == reflect.Map) && sent.IsNil()
	case (kind == reflect.Slice || kind == reflect.Array) && isList,
		kind == reflect.Map && isObject && sent.Type().Key().Kind() == reflect.String:
		return checkElements(sent, copied, func(sent, got reflect.Value) error {
			return checkUntyped(sent, got.Interface())
		})
	}
	if isSame {
		return nil
	}
	return fmt.Errorf("the %s would arrive as %T: declare its type instead of using any",
		sent.Type(), got)
}

// checkInteger compares an integer or a [json.Number] with a float64.
func checkInteger(sent reflect.Value, got float64) error {
	exact := new(big.Int)
	switch {
	case sent.CanInt():
		exact.SetInt64(sent.Int())
	case sent.CanUint():
		exact.SetUint64(sent.Uint())
	default:
		// encoding/json writes a large float64 as an integer that ends in zeros.
		text, _ := marshal(got)
		if _, ok := exact.SetString(sent.String(), 10); !ok || string(text) == sent.String() {
			return nil
		}
	}
	if _, accuracy := exact.Float64(); accuracy != big.Exact {
		return errRounded
	}
	return nil
}

// hasZoneRules reports whether value is a time in a chosen zone whose offset will change. JSON
// keeps only the offset, so adding days to the time would have another result.
func hasZoneRules(value reflect.Value) bool {
	instant, isTime := value.Interface().(time.Time)
	_, nextChange := instant.ZoneBounds()
	return isTime && instant.Location() != time.Local && !nextChange.IsZero()
}

// equalByMethod compares types that have several representations of a value, such as [time.Time]
// and [big.Int].
func equalByMethod(sent, got reflect.Value) (isSame, isKnown bool) {
	if !hasMarshaler(sent.Type()) {
		return false, false
	}
	switch value := sent.Interface().(type) {
	case json.RawMessage, Value:
		before, _ := marshal(value)
		after, _ := marshal(got.Interface())
		// Binary data may have become a base64 string.
		original, _ := value.(Value)
		copied, _ := got.Interface().(Value)
		return bytes.Equal(before, after) && bytes.Equal(original.binary, copied.binary), true
	}
	if timeType := reflect.TypeFor[time.Time](); sent.CanConvert(timeType) {
		sent, got = sent.Convert(timeType), got.Convert(timeType)
	}
	receiver := addressable(sent).Addr()
	method, want := receiver.MethodByName("Equal"), any(true)
	if !method.IsValid() {
		method, want = receiver.MethodByName("Cmp"), 0
	}
	for _, other := range []reflect.Value{got, addressable(got).Addr()} {
		if method.IsValid() && method.Type().NumIn() == 1 && method.Type().NumOut() == 1 &&
			method.Type().In(0) == other.Type() {
			return method.Call([]reflect.Value{other})[0].Interface() == want, true
		}
	}
	return false, false
}

func addressable(value reflect.Value) reflect.Value {
	if value.CanAddr() {
		return value
	}
	copied := reflect.New(value.Type()).Elem()
	copied.Set(value)
	return copied
}

// fieldOf returns a field whose methods can be called even if it is unexported.
func fieldOf(value reflect.Value, i int) reflect.Value {
	field := addressable(value).Field(i)
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}

func implements[I any](t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[I]())
}

func hasMarshaler(t reflect.Type) bool {
	return implements[json.Marshaler](t) || implements[encoding.TextMarshaler](t)
}

func isEncoded(field reflect.StructField) bool {
	return field.Tag.Get("json") != "-" && (field.IsExported() || embeddedStruct(field) != nil)
}

// embeddedStruct returns the struct that a field embeds, or nil.
func embeddedStruct(field reflect.StructField) reflect.Type {
	t := field.Type
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if !field.Anonymous || t.Kind() != reflect.Struct {
		return nil
	}
	return t
}

// holdsData is false for padding, locks, and the bookkeeping of a protobuf message.
func holdsData(parent reflect.Type, field reflect.StructField) bool {
	switch field.Name {
	case "state", "sizeCache", "unknownFields", "XXX_sizecache", "XXX_unrecognized":
		_, isMessage := reflect.PointerTo(parent).MethodByName("ProtoMessage")
		return !isMessage
	}
	return field.Name != "_" && field.Type.Size() > 0 &&
		field.Type != reflect.TypeFor[sync.Mutex]() && field.Type != reflect.TypeFor[sync.RWMutex]()
}

// The result of checkType for each type.
var checkedTypes sync.Map

// checkType rejects a type whose data cannot survive JSON, before there is a value. It leaves to
// encode what depends on the value, such as a field that may be nil.
func checkType[T any]() error {
	t := reflect.TypeFor[T]()
	result, ok := checkedTypes.Load(t)
	if !ok {
		result = typeCheck{}.check(t)
		checkedTypes.Store(t, result)
	}
	err, _ := result.(error)
	return err
}

// typeCheck holds the types that it has visited.
type typeCheck map[reflect.Type]bool

func (c typeCheck) check(t reflect.Type) error {
	if c[t] || implements[json.Unmarshaler](t) || implements[encoding.TextUnmarshaler](t) {
		return nil
	}
	c[t] = true
	switch kind := t.Kind(); {
	case kind == reflect.Struct && isOpaque(t):
		return fmt.Errorf("%s has no field that JSON stores: export its fields", t)
	case implements[json.Marshaler](t):
		return nil
	case implements[encoding.TextMarshaler](t) && kind != reflect.String:
		return fmt.Errorf("%s has MarshalText, but no UnmarshalText: add it", t)
	}
	switch t.Kind() {
	case reflect.Struct:
		return c.checkFields(t, map[fieldName]bool{}, 0)
	case reflect.Map:
		if key := reflect.Zero(t.Key()); key.CanInt() || key.CanUint() ||
			key.Kind() == reflect.String || implements[encoding.TextUnmarshaler](t.Key()) {
			return at("[]", c.check(t.Elem()))
		}
	case reflect.Slice, reflect.Array:
		return at("[]", c.check(t.Elem()))
	case reflect.Pointer:
		return c.check(t.Elem())
	case reflect.Interface:
		if t.NumMethod() == 0 {
			return nil
		}
	case reflect.Chan, reflect.Func, reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
	default:
		return nil
	}
	return fmt.Errorf("JSON cannot be decoded into %s: use another type", t)
}

// fieldName is a JSON name at a depth of embedding.
type fieldName struct {
	name  string
	depth int
}

func (c typeCheck) checkFields(t reflect.Type, names map[fieldName]bool, depth int) (err error) {
	for field := range t.Fields() {
		if !isEncoded(field) || !holdsData(t, field) {
			continue
		}
		name, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		key := fieldName{cmp.Or(name, field.Name), depth}
		kind := field.Type.Kind()
		switch {
		case field.Anonymous && name == "" && kind == reflect.Struct && !isOpaque(field.Type):
			err = c.checkFields(field.Type, names, depth+1)
		case names[key]:
			err = fmt.Errorf("another field also has the JSON name %q: rename one", key.name)
		case kind != reflect.Pointer && kind != reflect.Interface &&
			!strings.Contains(options, "omitzero"):
			err = c.check(field.Type)
		}
		if err != nil {
			return at("."+field.Name, err)
		}
		names[key] = true
	}
	return nil
}

// isOpaque reports whether a struct has data, but none that encoding/json can see.
func isOpaque(t reflect.Type) (hasData bool) {
	for field := range t.Fields() {
		if holdsData(t, field) {
			if isEncoded(field) {
				return false
			}
			hasData = true
		}
	}
	return hasData
}
