package boomerang

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// Use these with [errors.Is] to classify an [*Error].
var (
	// The request failed validation and had no effect. See [Problem.Field].
	ErrInvalidRequest error = errorCode("invalid_request")
	// The credentials are missing or invalid (status 401), or lack permission (403).
	ErrUnauthorized error = errorCode("unauthorized")
	// The object does not exist, or belongs to another client.
	ErrNotFound error = errorCode("not_found")
	// The task, job or run has already started or finished, so the request had no effect.
	ErrTooLate error = errorCode("too_late")
	// The request conflicts with the current state, such as a key in use. It had no effect.
	ErrConflict error = errorCode("conflict")
	// The worker no longer holds the job's lease.
	ErrStaleLease error = errorCode("stale_lease")
	// The outcome is unknown: the request may have been executed, or may still be.
	ErrMaybeDone error = errorCode("maybe_done")
)

// These errors mean that the request was not executed. The client returns one only after its own
// retries have used up [Config.Timeout] or the context's deadline.
var (
	ErrSessionExpired error = errorCode("session_expired")
	ErrNotLeader      error = errorCode("not_leader")
	ErrOverloaded     error = errorCode("overloaded")
	ErrLimitReached   error = errorCode("limit_reached")
	// The client, or its proxy, could not connect to any node.
	ErrUnreachable error = errorCode("unreachable")
)

type errorCode string

func (c errorCode) Error() string { return "boomerang: " + string(c) }

// Error describes a request that failed or whose outcome is unknown. Status is 0 if there was no
// response.
type Error struct {
	Problem
	cause error
	node  *node // The node that rejected the request, if the error is final.
}

func (e *Error) Error() string {
	if e.Advice == "" {
		return "boomerang: " + e.Detail
	}
	return fmt.Sprintf("boomerang: %s (%s)", e.Detail, e.Advice)
}

// Is reports whether target is the Err variable for the error's code.
func (e *Error) Is(target error) bool { return target == errorCode(e.Code) }

// Unwrap returns the underlying network or context error, if any.
func (e *Error) Unwrap() error { return e.cause }

// RetryAfter returns how long the node asks the client to wait before retrying, or 0.
func (e *Error) RetryAfter() time.Duration {
	return time.Duration(e.RetryAfterMS) * time.Millisecond
}

func maybeDone(cause error) *Error {
	const advice = "check whether the request took effect before retrying"
	detail := strings.TrimPrefix(cause.Error(), "boomerang: ")
	if last, ok := errors.AsType[*Error](cause); ok {
		// Do not wrap it, or errors.Is would also report that the request was not executed.
		detail = "an earlier attempt may have been executed; last error: " + last.Detail
		cause = last.cause
	}
	return &Error{
		Code: "maybe_done", Detail: detail, Advice: advice,
		cause: cause,
	}
}

func unreachable(cause error) *Error {
	const advice = "check that the node is running and that its address is correct"
	return &Error{
		Code: "unreachable", Detail: cause.Error(), Advice: advice,
		cause: cause,
	}
}

// isTransient reports whether resending the request may succeed.
func isTransient(err error) bool {
	return isAny(err, ErrMaybeDone, ErrSessionExpired, ErrNotLeader, ErrOverloaded, ErrLimitReached,
		ErrUnreachable)
}

// isNodeDown reports whether err suggests that the node is unable to serve, and not just busy.
func isNodeDown(err error) bool { return isAny(err, ErrUnreachable, ErrNotLeader, ErrMaybeDone) }

// isConnectFailure reports whether no connection could be opened.
func isConnectFailure(err error) bool {
	apiErr, ok := errors.AsType[*Error](err)
	return ok && apiErr.Status == 0 && errors.Is(err, ErrUnreachable)
}

func isAny(err error, targets ...error) bool {
	for _, target := range targets {
		if errors.Is(err, target) {
			return true
		}
	}
	return false
}

func errorFromResponse(response *http.Response) *Error {
	body, _ := io.ReadAll(io.LimitReader(response.Body, 1<<20))
	var problem Problem
	isProblem := strings.HasPrefix(response.Header.Get("Content-Type"), "application/problem+json")
	if isProblem && json.Unmarshal(body, &problem) == nil {
		return &Error{Problem: problem}
	}
	// The response may come from a proxy.
	status := response.StatusCode
	problem = Problem{
		Code:   "failed",
		Status: status,
		Detail: fmt.Sprintf("HTTP status %d: %.200s", status, body),
	}
	switch {
	case isProblem || status == http.StatusBadGateway || status == http.StatusGatewayTimeout:
		problem.Code = "maybe_done"
	case status == http.StatusServiceUnavailable:
		problem.Code = "unreachable"
	case status == http.StatusTooManyRequests:
		problem.Code = "overloaded"
	}
	if seconds, err := strconv.ParseInt(response.Header.Get("Retry-After"), 10, 32); err == nil {
		problem.RetryAfterMS = seconds * 1000
	}
	return &Error{Problem: problem}
}
