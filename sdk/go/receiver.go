package boomerang

import (
	"cmp"
	"container/list"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// The largest payload that Boomerang delivers.
	deliveryBytesMax = 16 << 20
	defaultTolerance = 5 * time.Minute
)

// Delivery is one attempt to deliver an occurrence of a task. The signature covers only Key and
// Body; use TLS to protect the other fields.
type Delivery struct {
	// The idempotency key, shared by all attempts of one occurrence or dead letter.
	Key  string
	Task string
	// Counted from 0.
	Occurrence int64
	// Counted from 1.
	Attempt int
	Due     time.Time
	Fence   Fence
	// The client that owns the task.
	Client        string
	Name          string
	CorrelationID string
	// W3C Trace Context header that identifies this delivery's span.
	Traceparent string
	ContentType string
	// The payload.
	Body []byte
	// Set only if this delivery is the copy of a dead letter.
	DeadLetter *DeadLetterCopy
}

// DeadLetterCopy describes the dead letter that a [Delivery] is a copy of.
type DeadLetterCopy struct {
	ID       string
	Attempts int
	// The error of the last attempt.
	Error string
}

// Fence is a fencing token. It increases with each delivery of an occurrence.
type Fence struct{ Term, Seq uint64 }

// Compare returns -1 if f is older than other, +1 if it is newer, and 0 if they are equal.
func (f Fence) Compare(other Fence) int {
	return cmp.Or(cmp.Compare(f.Term, other.Term), cmp.Compare(f.Seq, other.Seq))
}

// Rejection is an error that sets the HTTP response to a delivery, and fails the attempt.
type Rejection struct {
	// Boomerang stores the message with the failure.
	Message string
	// 400 to 599. Status 410 prevents further attempts. Default: 422.
	Status int
	// Minimum delay before the next attempt. Applies only to status 429 or 503.
	RetryAfter time.Duration
}

func (r *Rejection) Error() string { return r.Message }

// VerifyWebhook parses a delivery, and checks that one of the secrets signed it within five minutes
// of now. The body must be the raw bytes of the request. An invalid request yields a [*Rejection].
//
// Boomerang delivers at least once. Deduplicate by [Delivery.Key], or use a [Receiver].
func VerifyWebhook(header http.Header, body []byte, secrets ...string) (*Delivery, error) {
	keys, err := signingKeys(secrets)
	if err != nil {
		return nil, err
	}
	if err := checkTimestamp(header, time.Now(), defaultTolerance); err != nil {
		return nil, err
	}
	return verifyDelivery(keys, header, body)
}

// signingKeys returns each secret's HMAC key: the base64 after "whsec_", or else its own bytes.
func signingKeys(secrets []string) (keys [][]byte, err error) {
	if len(secrets) == 0 {
		return nil, errors.New("boomerang: at least one secret is required to verify deliveries")
	}
	for _, secret := range secrets {
		key := []byte(secret)
		if encoded, ok := strings.CutPrefix(secret, "whsec_"); ok {
			key, err = base64.StdEncoding.DecodeString(encoded)
		}
		if err != nil || len(key) == 0 {
			return nil, errors.New(
				"boomerang: a secret must not be empty, and 'whsec_' must be followed by base64",
			)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

func unauthorized(message string) error {
	return &Rejection{Message: message, Status: http.StatusUnauthorized}
}

func checkTimestamp(header http.Header, now time.Time, tolerance time.Duration) error {
	seconds, err := strconv.ParseInt(header.Get("Webhook-Timestamp"), 10, 48)
	if err != nil {
		return unauthorized("missing or invalid webhook-timestamp header")
	}
	if now.Sub(time.Unix(seconds, 0)).Abs() > tolerance {
		return unauthorized(
			"webhook-timestamp is outside the tolerance: " +
				"the request is too old or a clock is skewed",
		)
	}
	return nil
}

// checkSignature checks that one of the request's Standard Webhooks signatures matches a key.
func checkSignature(keys [][]byte, header http.Header, body []byte) error {
	matched := false
	for _, key := range keys {
		mac := hmac.New(sha256.New, key)
		fmt.Fprintf(mac, "%s.%s.", header.Get("Webhook-Id"), header.Get("Webhook-Timestamp"))
		mac.Write(body)
		expected := base64.StdEncoding.AppendEncode([]byte("v1,"), mac.Sum(nil))
		for given := range strings.FieldsSeq(header.Get("Webhook-Signature")) {
			matched = hmac.Equal(expected, []byte(given)) || matched
		}
	}
	if !matched {
		return unauthorized("webhook-signature does not match any of the receiver's secrets")
	}
	return nil
}

func verifyDelivery(keys [][]byte, header http.Header, body []byte) (*Delivery, error) {
	if err := checkSignature(keys, header, body); err != nil {
		return nil, err
	}
	var invalid string
	text := func(name string) string {
		value, err := url.PathUnescape(header.Get("X-Boomerang-" + name))
		if err != nil {
			invalid = name
		}
		return value
	}
	scan := func(name, format string, targets ...any) {
		if _, err := fmt.Sscanf(text(name), format, targets...); err != nil {
			invalid = name
		}
	}
	d := &Delivery{
		Task:          text("Task-Id"),
		Client:        text("Client-Id"),
		Name:          text("Name"),
		CorrelationID: text("Correlation-Id"),
		Traceparent:   header.Get("Traceparent"),
		ContentType:   cmp.Or(header.Get("Content-Type"), "application/octet-stream"),
		Body:          body,
	}
	var due int64
	scan("Occurrence", "%d", &d.Occurrence)
	scan("Attempt", "%d", &d.Attempt)
	scan("Due", "%d", &due)
	scan("Fence", "%d.%d", &d.Fence.Term, &d.Fence.Seq)
	d.Due = time.UnixMilli(due).UTC()
	d.Key = fmt.Sprintf("%s.%d", d.Task, d.Occurrence)
	if id := text("Dead-Letter"); id != "" {
		d.Key = id
		d.DeadLetter = &DeadLetterCopy{ID: id, Error: text("Dead-Error")}
		scan("Dead-Attempts", "%d", &d.DeadLetter.Attempts)
	}
	if invalid != "" {
		return nil, &Rejection{
			Message: "not a Boomerang delivery: missing or invalid header X-Boomerang-" + invalid,
			Status:  http.StatusBadRequest,
		}
	}
	// The key comes from unsigned headers, which a replay could change to evade deduplication.
	if d.Key != header.Get("Webhook-Id") {
		return nil, unauthorized("webhook-id does not match the X-Boomerang headers")
	}
	return d, nil
}

// ReceiverConfig configures a [Receiver]. Secrets and Handler are required.
type ReceiverConfig struct {
	// The secrets of the tasks' callback or destination. Set several while rotating secrets.
	Secrets []string
	// Handles a delivery. An error or a panic fails the attempt, and Boomerang retries according to
	// the task's retry policy. Return a [*Rejection] to choose the response. Other errors are only
	// logged, because their text may be confidential.
	Handler func(context.Context, *Delivery) error
	// Holds the deduplication state. Default: NewMemoryStore(100_000), which is lost on restart.
	Store Store
	// Maximum difference between a signature's timestamp and the current time. Default: 5m.
	Tolerance time.Duration
	// Default: [slog.Default].
	Logger *slog.Logger
}

// Receiver is an [http.Handler] that verifies each delivery's signature, drops duplicates and stale
// attempts, and calls a handler.
type Receiver struct {
	config ReceiverConfig
	keys   [][]byte
}

// NewReceiver validates config and returns a receiver.
func NewReceiver(config ReceiverConfig) (*Receiver, error) {
	keys, err := signingKeys(config.Secrets)
	if err != nil {
		return nil, err
	}
	if config.Handler == nil {
		return nil, errors.New("boomerang: Handler is required")
	}
	if config.Store == nil {
		config.Store = NewMemoryStore(100_000)
	}
	config.Tolerance = cmp.Or(config.Tolerance, defaultTolerance)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	return &Receiver{config, keys}, nil
}

func (r *Receiver) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	delivery, err := r.read(w, request)
	if err != nil {
		r.config.Logger.WarnContext(request.Context(), "delivery rejected", "error", err)
	} else if err = r.handle(request.Context(), delivery); err == nil {
		w.WriteHeader(http.StatusNoContent)
		return
	}
	rejection := &Rejection{Message: "the handler failed", Status: http.StatusInternalServerError}
	if !errors.As(err, &rejection) {
		r.config.Logger.ErrorContext(request.Context(), "delivery handler failed",
			"delivery", delivery.Key, "error", err)
	}
	if rejection.RetryAfter > 0 {
		seconds := int64((rejection.RetryAfter-1)/time.Second) + 1
		w.Header().Set("Retry-After", strconv.FormatInt(seconds, 10))
	}
	status := rejection.Status
	if status < 400 || status > 599 {
		status = http.StatusUnprocessableEntity
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(status)
	_, _ = io.WriteString(w, rejection.Message)
}

// read returns the verified delivery or a *Rejection.
func (r *Receiver) read(w http.ResponseWriter, request *http.Request) (*Delivery, error) {
	if err := checkTimestamp(request.Header, time.Now(), r.config.Tolerance); err != nil {
		return nil, err
	}
	body, err := io.ReadAll(http.MaxBytesReader(w, request.Body, deliveryBytesMax))
	if errors.As(err, new(*http.MaxBytesError)) {
		return nil, &Rejection{
			Message: "request body exceeds the 16 MiB payload limit",
			Status:  http.StatusRequestEntityTooLarge,
		}
	} else if err != nil {
		return nil, &Rejection{
			Message: "cannot read the request body: " + err.Error(),
			Status:  http.StatusBadRequest,
		}
	}
	return verifyDelivery(r.keys, request.Header, body)
}

func (r *Receiver) handle(ctx context.Context, delivery *Delivery) (err error) {
	switch claim, err := r.config.Store.Claim(ctx, delivery); {
	case err != nil || claim == ClaimDone:
		return err
	case claim == ClaimStale:
		return &Rejection{
			Message: "stale delivery: the same or a newer attempt was already received",
			Status:  http.StatusConflict,
		}
	case claim != ClaimAcquired:
		return &Rejection{
			Message:    "an earlier attempt is still being handled",
			Status:     http.StatusServiceUnavailable,
			RetryAfter: time.Second,
		}
	}
	succeeded := false
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v\n\n%s", value, debug.Stack())
		}
		// Release the claim even if the request was cancelled, or every retry would find it busy.
		if err := r.config.Store.Done(context.WithoutCancel(ctx), delivery, succeeded); err != nil {
			r.config.Logger.ErrorContext(ctx, "delivery outcome not stored",
				"delivery", delivery.Key, "error", err)
		}
	}()
	err = r.config.Handler(ctx, delivery)
	succeeded = err == nil
	return err
}

// Claim is the result of [Store.Claim].
type Claim string

const (
	// The caller must handle the delivery now.
	ClaimAcquired Claim = "acquired"
	// A delivery with this key has already succeeded.
	ClaimDone Claim = "done"
	// A delivery with this key is being handled.
	ClaimBusy Claim = "busy"
	// A delivery with this key and an equal or higher fencing token arrived earlier.
	ClaimStale Claim = "stale"
)

// Store tracks deliveries by [Delivery.Key], so that none is handled again after it has succeeded.
// It must be safe for concurrent use.
type Store interface {
	// After Claim returns ClaimAcquired, it must not do so for that key again until Done is called.
	// A store that several processes share must also recover from a crash between the two calls,
	// for example by expiring claims that are older than the longest handler run.
	Claim(ctx context.Context, delivery *Delivery) (Claim, error)
	// Done releases the claim. If the handler failed, a later delivery can claim the key again.
	Done(ctx context.Context, delivery *Delivery, succeeded bool) error
}

// NewMemoryStore returns an in-process [Store] that retains the last size finished deliveries.
// Choose a size larger than the number of deliveries that arrive during a task's retry period.
func NewMemoryStore(size int) Store {
	return &memoryStore{size: max(size, 0), entries: map[string]*storeEntry{}}
}

type memoryStore struct {
	size     int
	mu       sync.Mutex
	entries  map[string]*storeEntry
	finished list.List // Keys, oldest first.
}

type storeEntry struct {
	fence     Fence
	succeeded bool
	finished  *list.Element // Nil while the delivery is being handled.
}

func (s *memoryStore) Claim(_ context.Context, delivery *Delivery) (Claim, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch entry := s.entries[delivery.Key]; {
	case entry == nil:
	case entry.succeeded:
		return ClaimDone, nil
	case delivery.Fence.Compare(entry.fence) <= 0:
		return ClaimStale, nil
	case entry.finished == nil:
		entry.fence = delivery.Fence
		return ClaimBusy, nil
	default:
		s.finished.Remove(entry.finished)
	}
	s.entries[delivery.Key] = &storeEntry{fence: delivery.Fence}
	return ClaimAcquired, nil
}

func (s *memoryStore) Done(_ context.Context, delivery *Delivery, succeeded bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if entry := s.entries[delivery.Key]; entry != nil && entry.finished == nil {
		entry.succeeded = succeeded
		entry.finished = s.finished.PushBack(delivery.Key)
	}
	for s.finished.Len() > s.size {
		delete(s.entries, s.finished.Remove(s.finished.Front()).(string))
	}
	return nil
}
