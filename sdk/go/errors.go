package mq9

import (
	"errors"
	"fmt"
	"time"
)

// Kind says what a program can do about an error. Use it with errors.Is:
//
//	if errors.Is(err, mq9.ErrNotFound) { ... }
type Kind struct {
	name      string
	parent    *Kind
	retryable bool
}

// Error returns the name of the kind.
func (k *Kind) Error() string { return k.name }

// The kinds of errors. ErrNotFound, ErrAlreadyExists, ErrForbidden, ErrDeliveryLost, ErrTaskEnded and ErrTaskChanged are
// also ErrRequest, and ErrTimeout is also ErrUnavailable.
var (
	// ErrRequest: the request is wrong; the same request fails again.
	ErrRequest = &Kind{name: "RequestError"}
	// ErrNotFound: the mailbox, message, object, task, agent, schedule or webhook does not exist, or it has expired.
	ErrNotFound = &Kind{name: "NotFound", parent: ErrRequest}
	// ErrAlreadyExists: a mailbox with this name exists.
	ErrAlreadyExists = &Kind{name: "AlreadyExists", parent: ErrRequest}
	// ErrForbidden: the client has no permission for this request, or the content policy rejects its content
	// (the code POLICY_VIOLATION).
	ErrForbidden = &Kind{name: "Forbidden", parent: ErrRequest}
	// ErrRateLimited: the client has exceeded the rate of its grant, and Error.RetryAfter says how
	// long to wait. Only errors.Is finds it: the Kind of such an error is ErrForbidden, or
	// ErrCapacity for a file.
	ErrRateLimited = &Kind{name: "RateLimited", parent: ErrForbidden, retryable: true}
	// ErrDeliveryLost: the lease of the message has ended. Another worker has the message, or will get it.
	ErrDeliveryLost = &Kind{name: "DeliveryLost", parent: ErrRequest}
	// ErrTaskEnded: the task has ended, for example because its caller has canceled it.
	ErrTaskEnded = &Kind{name: "TaskEnded", parent: ErrRequest}
	// ErrTaskChanged: the task has newer events than the request expects.
	ErrTaskChanged = &Kind{name: "TaskChanged", parent: ErrRequest}
	// ErrCapacity: a limit is reached, or a disk is full. The client does not retry, because only the program knows how
	// long to wait.
	ErrCapacity = &Kind{name: "CapacityError", retryable: true}
	// ErrUnavailable: no broker could reply before the deadline.
	ErrUnavailable = &Kind{name: "UnavailableError", retryable: true}
	// ErrTimeout: the client sent the request and got no reply before the deadline. The broker may have executed it.
	ErrTimeout = &Kind{name: "RequestTimeout", parent: ErrUnavailable, retryable: true}
	// ErrStorage: the store of the broker failed, or content is corrupt.
	ErrStorage = &Kind{name: "StorageError"}
	// ErrInternal: the broker has a defect.
	ErrInternal = &Kind{name: "InternalError"}

	// The connection ended before the response arrived. The broker may have executed the request.
	errResponseLost = &Kind{name: "UnavailableError", parent: ErrUnavailable, retryable: true}
	// The server has sent an error and closed the connection, perhaps because of this request.
	errLinkRejected = &Kind{name: "UnavailableError", parent: errResponseLost, retryable: true}
	// The client is closed or has stopped reconnecting. A retry cannot succeed.
	errClosed = &Kind{name: "UnavailableError", parent: ErrUnavailable}
)

// Error is an error of the broker or the client, with a stable code.
type Error struct {
	Kind *Kind
	Code string
	Text string
	// Cause is the reason, if the client knows more about it.
	Cause error
	// RetryAfter is the time after which a rate limit admits the request, and 0 for other errors.
	RetryAfter time.Duration

	candidates *[]RoutingCandidate // a pointer keeps the struct comparable
}

// Candidates returns, for the code NO_AGENT, the nearest agents, and why the broker has passed over each one.
func (e *Error) Candidates() []RoutingCandidate {
	if e.candidates == nil {
		return nil
	}
	return *e.candidates
}

// Error returns the text and the code.
func (e *Error) Error() string { return fmt.Sprintf("%s (%s)", e.Text, e.Code) }

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// Is reports whether the error is of this kind.
func (e *Error) Is(target error) bool {
	if target == error(ErrRateLimited) && e.RetryAfter > 0 {
		return true
	}
	for kind := e.Kind; kind != nil; kind = kind.parent {
		if error(kind) == target {
			return true
		}
	}
	return false
}

// Retryable reports whether the same request may succeed later.
func (e *Error) Retryable() bool { return e.Kind.retryable || e.RetryAfter > 0 }

// TaskFailed is the error of a task that has ended without a result.
//
// The function of a worker can return it too: the task then ends at once, and is not tried again. With the state "rejected",
// another agent may get the task.
type TaskFailed struct {
	Reason string
	// State is "failed", "rejected" or "canceled". An empty state means "failed".
	State string
}

// Error returns the reason.
func (e *TaskFailed) Error() string {
	if e.Reason == "" {
		return "the task is " + e.State
	}
	return e.Reason
}

func taskFailed(format string, values ...any) *TaskFailed {
	return &TaskFailed{Reason: fmt.Sprintf(format, values...), State: "failed"}
}

// RetryLater is an error that the function of a worker returns if it cannot work now, for example because another service is
// not available.
//
// The group gets the message again after the delay. This does not count as an attempt, so it can last for days.
//
// A failed step after which another call has succeeded runs again only if the error of the function
// wraps its error, or contains its text: errors.Join(err, &RetryLater{}).
type RetryLater struct {
	// Delay is one minute by default. Now means at once.
	Delay  time.Duration
	Reason string
}

// Error returns the reason.
func (e *RetryLater) Error() string {
	if e.Reason == "" {
		return "again in " + orDefault(e.Delay, time.Minute).String()
	}
	return e.Reason
}

// RetryAt is like RetryLater, with a point in time instead of a delay. A time in the past means at once.
type RetryAt struct {
	Time   time.Time
	Reason string
}

// Error returns the reason.
func (e *RetryAt) Error() string {
	return orDefault(e.Reason, "again at "+e.Time.Format(time.RFC3339))
}

// All other codes are of the kind ErrRequest.
var kinds = map[string]*Kind{
	"MAILBOX_NOT_FOUND":  ErrNotFound,
	"MESSAGE_NOT_FOUND":  ErrNotFound,
	"AGENT_NOT_FOUND":    ErrNotFound,
	"GROUP_NOT_FOUND":    ErrNotFound,
	"TASK_NOT_FOUND":     ErrNotFound,
	"NO_AGENT":           ErrNotFound,
	"MAILBOX_EXISTS":     ErrAlreadyExists,
	"FORBIDDEN":          ErrForbidden,
	"DELIVERY_LOST":      ErrDeliveryLost,
	"TASK_ENDED":         ErrTaskEnded,
	"TASK_CHANGED":       ErrTaskChanged,
	"MAILBOX_FULL":       ErrCapacity,
	"LIMIT_EXCEEDED":     ErrCapacity,
	"STORAGE_FULL":       ErrCapacity,
	"UNAVAILABLE":        ErrUnavailable,
	"TIMEOUT":            ErrTimeout,
	"STORAGE_FAILED":     ErrStorage,
	"DATA_DAMAGED":       ErrStorage,
	"INTERNAL":           ErrInternal,
	"POLICY_VIOLATION":   ErrForbidden,
	"SCHEDULE_NOT_FOUND": ErrNotFound,
	"WEBHOOK_NOT_FOUND":  ErrNotFound,
	"OBJECT_NOT_FOUND":   ErrNotFound,
	"TASK_EVICTED":       ErrNotFound,
}

// The v1 dialect has numbers instead of codes; a CREATE with Public gets such a reply.
var codesByStatus = map[float64]string{
	400: "INVALID_REQUEST",
	403: "FORBIDDEN",
	404: "MAILBOX_NOT_FOUND",
	409: "MAILBOX_EXISTS",
	413: "PAYLOAD_TOO_LARGE",
	429: "LIMIT_EXCEEDED",
	503: "UNAVAILABLE",
	507: "STORAGE_FULL",
}

// errorFromReply returns the error of an error reply. An unknown code, for example of a newer broker, is an ErrRequest.
func errorFromReply(code any, text string) *Error {
	name, _ := code.(string)
	if status, ok := code.(float64); ok {
		name = codesByStatus[status]
	}
	if name == "" {
		name = "UNKNOWN"
	}
	kind := kinds[name]
	if kind == nil {
		kind = ErrRequest
	}
	return &Error{Kind: kind, Code: name, Text: text}
}

func invalidRequest(format string, values ...any) *Error {
	return &Error{
		Kind: ErrRequest,
		Code: "INVALID_REQUEST",
		Text: "invalid request: " + fmt.Sprintf(format, values...),
	}
}

func tooLarge(format string, values ...any) *Error {
	return &Error{
		Kind: ErrRequest,
		Code: "PAYLOAD_TOO_LARGE",
		Text: "payload too large: " + fmt.Sprintf(format, values...),
	}
}

// noKey: the client has no key, or does not know the agent.
func noKey(format string, values ...any) *Error {
	return &Error{
		Kind: ErrRequest,
		Code: "NO_KEY",
		Text: "no key: " + fmt.Sprintf(format, values...),
	}
}

// notSealed: a sealed message or a value of a sealed task cannot be accepted.
func notSealed(format string, values ...any) *Error {
	return &Error{
		Kind: ErrRequest,
		Code: "NOT_SEALED",
		Text: "not accepted as sealed: " + fmt.Sprintf(format, values...),
	}
}

// withCode returns the *Error in err if it has this code, or nil.
func withCode(err error, code string) *Error {
	var failure *Error
	if errors.As(err, &failure) && failure.Code == code && hasOwn(err, failure) {
		return failure
	}
	return nil
}

func unavailable(kind *Kind, format string, values ...any) *Error {
	return &Error{
		Kind: kind,
		Code: "UNAVAILABLE",
		Text: "unavailable: " + fmt.Sprintf(format, values...),
	}
}
