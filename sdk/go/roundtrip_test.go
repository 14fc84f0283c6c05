package boomerang

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/big"
	"math/rand/v2"
	"net"
	"net/netip"
	"net/url"
	"reflect"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"
)

type (
	account struct {
		Name  string
		token string
	}
	login struct {
		Name     string
		Password string `json:"-"`
	}
	opaque struct{ id int }
	left   struct{ ID int }
	right  struct{ ID int }
	// encoding/json drops both IDs.
	conflict struct {
		left
		right
	}
	shadow struct {
		left
		ID int
	}
	// The promoted MarshalJSON writes only the time.
	event struct {
		time.Time
		Name string
	}
	secret    string
	writeOnly int
	// It stores its unexported fields itself.
	ring struct {
		at   time.Time
		self *ring
	}
	tree struct {
		mu       sync.Mutex
		Children []*tree
		Err      error
	}
)

func (secret) MarshalJSON() ([]byte, error)    { return []byte(`"***"`), nil }
func (writeOnly) MarshalText() ([]byte, error) { return []byte("one"), nil }
func (r *ring) MarshalText() ([]byte, error)   { return r.at.MarshalText() }

func (r *ring) UnmarshalText(text []byte) error {
	r.self = r
	return r.at.UnmarshalText(text)
}

// lossy has values that encoding/json changes or rejects, with the path to the cause.
var lossy = []struct {
	value any
	path  string
}{
	{account{"ada", "hunter2"}, ".token"},
	{login{"ada", "hunter2"}, ".Password"},
	{secret("hunter2"), ""},
	{"hunter2\xff", ""},
	{map[string]int{"\xff": 1}, `["\xff"]`},
	{json.RawMessage("\"\xff\""), ""},
	{Value{binary: []byte{1}}, ""},
	{opaque{1}, ".id"},
	{conflict{left{1}, right{2}}, ".left.ID"},
	{shadow{left{1}, 2}, ".left.ID"},
	{event{time.Now(), "launch"}, ".Name"},
	{writeOnly(1), ""},
	{math.NaN(), ""},
	{math.Inf(1), ""},
	{make(chan int), ""},
	{time.Now().AddDate(10_000, 0, 0), ""},
	{new([]int), ""},
	{&tree{Err: errors.New("hunter2")}, ".Err"},
	{url.URL{User: url.UserPassword("ada", "hunter2")}, ".User.username"},
	{[]any{int64(1<<53 + 1)}, "[0]"},
	{[]any{uint64(math.MaxUint64)}, "[0]"},
	{[]any{json.Number("9007199254740993")}, "[0]"},
	{[]any{left{1}}, "[0]"},
	{[]any{[]byte{1}}, "[0]"},
	{[]any{time.Now()}, "[0]"},
	{[]any{map[int]int{1: 1}}, "[0]"},
	{[]any{[]any{"\xff"}}, "[0][0]"},
	{object{"a": map[string][]*left{"b": {nil, {}}}}, `["a"]["b"][1]`},
}

// exactLeaf returns a value whose copy must be deeply equal.
func exactLeaf(r *rand.Rand) any {
	text := string([]rune{r.Int32N(0x80), r.Int32N(0xd800), 0x10000 + r.Int32N(0x10000)})
	leaves := []any{
		text, []byte{byte(r.Uint32()), 0xff}, r.Int64(), r.Uint64(), int8(r.Uint32()), r.Float32(),
		math.Ldexp(r.NormFloat64(), r.IntN(200)-100), r.IntN(2) == 0, time.Duration(r.Int64()),
		account{Name: text}, login{Name: text}, shadow{ID: r.Int()}, map[int]bool{r.Int(): true},
		netip.AddrFrom4([4]byte{10, byte(r.Uint32())}), url.URL{Host: text}, (*left)(nil),
		object{text: []any{math.Ldexp(r.Float64(), r.IntN(80)), nil, text}},
	}
	return leaves[r.IntN(len(leaves))]
}

// nest puts a value into random containers, and returns the outermost and the path to the value.
func nest(r *rand.Rand, inner any) (value reflect.Value, path string) {
	value = reflect.ValueOf(inner)
	for range r.IntN(5) {
		var outer reflect.Value
		switch t := value.Type(); r.IntN(5) {
		case 0:
			outer = reflect.Append(reflect.Zero(reflect.SliceOf(t)), value)
			path = "[0]" + path
		case 1:
			outer = reflect.New(reflect.ArrayOf(1, t)).Elem()
			outer.Index(0).Set(value)
			path = "[0]" + path
		case 2:
			outer = reflect.MakeMap(reflect.MapOf(reflect.TypeFor[string](), t))
			outer.SetMapIndex(reflect.ValueOf("k"), value)
			path = `["k"]` + path
		default:
			sibling := reflect.ValueOf(exactLeaf(r))
			outer = reflect.New(reflect.StructOf([]reflect.StructField{
				{Name: "Sibling", Type: sibling.Type()},
				{Name: "Field", Type: t, Tag: `json:"field"`},
			}))
			outer.Elem().Field(0).Set(sibling)
			outer.Elem().Field(1).Set(value)
			if r.IntN(2) == 0 {
				outer = outer.Elem()
			}
			path = ".Field" + path
		}
		value = outer
	}
	return value, path
}

func TestGeneratedValuesArriveIntact(t *testing.T) {
	for seed := range uint64(1000) {
		r := rand.New(rand.NewPCG(seed, 0))
		value, _ := nest(r, exactLeaf(r))
		data, err := encodeValue(value)
		if err := errors.Join(err, typeCheck{}.check(value.Type())); err != nil {
			t.Fatalf("seed %d: %#v: %v", seed, value, err)
		}
		copied := reflect.New(value.Type())
		check(data.Decode(copied.Interface()))
		equal(t, copied.Elem().Interface(), value.Interface())
	}
}

func TestGeneratedLossIsRejectedWithItsPath(t *testing.T) {
	for seed := range 40 * len(lossy) {
		leaf := lossy[seed%len(lossy)]
		value, path := nest(rand.New(rand.NewPCG(uint64(seed), 0)), leaf.value)
		_, err := encodeValue(value)
		located := &pathError{}
		errors.As(err, &located)
		if err == nil || located.path != path+leaf.path ||
			strings.Contains(err.Error(), "hunter2") {
			t.Fatalf("seed %d: %T at %s: got %v", seed, leaf.value, path+leaf.path, err)
		}
	}
}

func TestEquivalentValuesAreAccepted(t *testing.T) {
	type sparse struct {
		List []int    `json:",omitempty"`
		Done chan int `json:",omitzero"`
	}
	cyclic := &ring{at: time.Now()}
	cyclic.self = cyclic
	locked := &tree{Children: []*tree{{}}}
	locked.mu.Lock()
	for _, leaf := range []any{
		time.Now(), time.Now().In(time.FixedZone("CET", 3600)), time.Time{},
		new(big.Int).Lsh(big.NewInt(1), 200), big.NewInt(0), big.NewRat(2, 6),
		net.IP{10, 0, 0, 1}, slog.LevelWarn, regexp.MustCompile("a+"), json.Number("1.50"),
		json.RawMessage(`{ "a": 1 }`), json.RawMessage(nil), Value{}, sparse{List: []int{}},
		cyclic, locked, withTotal{1}, &Job{Payload: Value{binary: []byte{1}}},
		[]any{1, uint8(2), float32(0.1), 1 << 60, []string{"a"}, map[string]int{"a": 1}},
		[]any{[]int(nil), (*left)(nil), new("a"), JobStateFailed, json.Number("0.1")},
		[]any{struct{}{}},
	} {
		value, _ := nest(rand.New(rand.NewPCG(1, 0)), leaf)
		if err := errors.Join(errorOf(encodeValue(value)),
			typeCheck{}.check(value.Type())); err != nil {
			t.Errorf("%T: %v", leaf, err)
		}
	}
	// Its MarshalJSON has a pointer receiver.
	equal(t, must(encode(*big.NewInt(7))).String(), "7")
}

func TestIntegerFromAnotherProgramIsNotRounded(t *testing.T) {
	data := Value{json: []byte(`{"id": 9007199254740993}`)}
	contains(t, errorOf(decode[object](data)), `["id"]: the integer would be rounded`)
	equal(t, must(decode[struct{ ID int64 }](data)).ID, 9007199254740993)
	must(decode[any](must(encode([]float64{1.2345678901234567e19, 0.12345678901234568}))))
}

func panicOf(run func()) (value any) {
	defer func() { value = recover() }()
	run()
	return nil
}

func rejectsType[T any](t *testing.T, want string) {
	t.Helper()
	contains(t, panicOf(func() { Define[T, int](&App{}, "job", nil, nil) }), want)
	contains(t, panicOf(func() { Define[int, T](&App{}, "job", nil, nil) }), want)
	contains(t, panicOf(func() { DefineSignal[T]("signal") }), want)
	job := startJob(t, Config{}, func(ctx context.Context) error {
		_, _ = Step(ctx, "effect", func(context.Context) (result T, _ error) {
			t.Errorf("the step ran for %T", result)
			return result, nil
		})
		return nil
	})
	contains(t, errorOf(job.Result(t.Context())), want)
}

func TestUnstorableTypeIsRejectedBeforeAnyEffect(t *testing.T) {
	t.Parallel()
	rejectsType[*struct{ IDs []opaque }](t, "IDs[]: boomerang.opaque has no field")
	rejectsType[conflict](t, "right.ID: another field")
	rejectsType[struct{ Level writeOnly }](t, "Level: boomerang.writeOnly has MarshalText")
	rejectsType[struct{ Done func() }](t, "Done: JSON cannot be decoded into func()")
	rejectsType[map[left]int](t, "JSON cannot be decoded into map")
	rejectsType[fmt.Stringer](t, "JSON cannot be decoded into fmt.Stringer")
}

func TestLossyValueIsRejectedEverywhere(t *testing.T) {
	app, opts := newApp(t, Config{})
	bad := account{"ada", "hunter2"}
	child := Define(app, "child", echo[account], opts)
	job := Define(app, "job", func(ctx context.Context, place string) (account, error) {
		switch place {
		case "step":
			return account{}, errorOf(Step(ctx, "load", returning(bad)))
		case "child":
			return Call(ctx, child, bad, nil)
		}
		return bad, nil
	}, opts)
	handles := must(job.EnqueueMany(t.Context(), []string{"step", "child", "result"}, nil))
	const want = "token: the field is set"
	contains(t, errorOf(child.Enqueue(t.Context(), bad, nil)), want)
	contains(t, DefineSignal[account]("signal").Send(t.Context(), handles[0], bad), want)
	startApp(t, app, WorkerConfig{})
	for _, handle := range handles {
		contains(t, errorOf(handle.Result(t.Context())), want)
		equal(t, must(handle.Get(t.Context())).StepCount, 0)
	}
	child.Schedule(opts.Queue, bad, NewSchedule{Every: day})
	contains(t, app.PutSchedules(t.Context()), want)
}
