package boomerang

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

// The vector is the one that the Standard Webhooks reference libraries test. The scenarios verify
// the deliveries of a real node.
func TestStandardWebhooksVector(t *testing.T) {
	keys := must(signingKeys([]string{"other", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"}))
	header := http.Header{
		"Webhook-Id":        {"msg_p5jXN8AQM9LWM0D4loKWxJek"},
		"Webhook-Timestamp": {"1614265330"},
		"Webhook-Signature": {"v2,other v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="},
	}
	equal(t, checkSignature(keys, header, []byte(`{"test": 2432232314}`)), nil)
	equal(t, checkSignature(keys, header, []byte(`{"test": 2432232315}`)) != nil, true)
}

func signedRequest(task string, seq int, signed time.Time) *http.Request {
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader("body"))
	mac := hmac.New(sha256.New, []byte("secret"))
	fmt.Fprintf(mac, "%s.0.%d.body", task, signed.Unix())
	for name, value := range map[string]any{
		"Webhook-Id":             task + ".0",
		"Webhook-Timestamp":      signed.Unix(),
		"Webhook-Signature":      "v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil)),
		"X-Boomerang-Task-Id":    task,
		"X-Boomerang-Occurrence": 0,
		"X-Boomerang-Attempt":    1,
		"X-Boomerang-Due":        0,
		"X-Boomerang-Fence":      fmt.Sprint("1.", seq),
	} {
		r.Header.Set(name, fmt.Sprint(value))
	}
	return r
}

func TestVerifyWebhookRejectsForgeries(t *testing.T) {
	verify := func(signed time.Time, header, value string, secrets ...string) error {
		r := signedRequest("a", 1, signed)
		r.Header.Set(header, value)
		_, err := VerifyWebhook(r.Header, []byte("body"), secrets...)
		return err
	}
	now := time.Now()
	check(verify(now, "Other", "", "old", "secret"))
	for i, err := range []error{
		verify(now, "Other", "", "wrong"),
		verify(now, "Other", ""),
		verify(now, "Other", "", "", "secret"),
		verify(now, "Other", "", "whsec_", "secret"),
		verify(now.Add(-time.Hour), "Other", "", "secret"),
		verify(now.Add(time.Hour), "Other", "", "secret"),
		verify(now, "Webhook-Signature", "", "secret"),
		verify(now, "X-Boomerang-Occurrence", "1", "secret"),
		verify(now, "X-Boomerang-Fence", "x", "secret"),
	} {
		if err == nil {
			t.Errorf("case %d was accepted", i)
		}
	}
}

func TestReceiverDeduplicatesAndFences(t *testing.T) {
	var handler func() error
	receiver := must(NewReceiver(ReceiverConfig{
		Secrets: []string{"secret"},
		Store:   NewMemoryStore(1),
		Logger:  slog.New(slog.DiscardHandler),
		Handler: func(context.Context, *Delivery) error { return handler() },
	}))
	deliver := func(task string, seq int, handle func() error) string {
		handler = handle
		response := httptest.NewRecorder()
		receiver.ServeHTTP(response, signedRequest(task, seq, time.Now()))
		return fmt.Sprint(response.Code, response.Header()["Retry-After"])
	}
	succeed, fail := func() error { return nil }, func() error { return errors.New("failed") }
	equal(t, deliver("a", 1, func() error { panic("oops") }), "500 []")
	equal(t, deliver("a", 1, succeed), "409 []")
	equal(
		t,
		deliver("a", 2, func() error {
			return &Rejection{Status: 429, RetryAfter: 1500 * time.Millisecond}
		}),
		"429 [2]",
	)
	equal(t, deliver("a", 3, func() error { return &Rejection{Status: 200} }), "422 []")
	equal(t, deliver("a", 4, func() error {
		equal(t, deliver("a", 5, succeed), "503 [1]")
		return nil
	}), "204 []")
	equal(t, deliver("a", 6, fail), "204 []")
	// This evicts the first task.
	equal(t, deliver("b", 1, succeed), "204 []")
	equal(t, deliver("a", 7, fail), "500 []")
}
