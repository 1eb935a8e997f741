package mq9

// The time limit of an attempt. docs/build/tasks.md has the rules.
//
// The broker enforces the limit, and names it in a header of the message. The client counts it from the arrival of the message.
// workers.go stops the function at the limit, and reports nothing for it. inflight.go fetches only for free workers once it has
// seen a limit, because time in the buffer would count too.

import (
	"fmt"
	"strconv"
	"time"
)

const (
	attemptTimeoutHeader = "mq9-attempt-timeout"
	rateLimitHeader      = "mq9-rate-limit"
	// The broker counts from the delivery, so its limit ends up to this time before that of the client.
	brokerIsEarlier  = time.Second
	nextAttemptDelay = 200 * time.Millisecond // a message waits this long if the function for its previous attempt has not ended
	cleanUpTime      = 2 * time.Second        // after its limit, a function has this time, for example to roll back a transaction
	leftFunctionsMax = 16                     // that still run after this time; with more, a worker waits for its function
	limitSecondsMax  = 9e9                    // a Duration cannot represent much more
)

// timeLimit returns how long this attempt may take, or 0 without a limit.
func timeLimit(message *Message) time.Duration {
	text, hasLimit := header(message.Headers, attemptTimeoutHeader)
	if !hasLimit {
		return 0
	}
	// A message that an earlier release has stored can have any text.
	if limit, err := strconv.ParseFloat(
		text,
		64,
	); err == nil && limit > 0 &&
		limit < limitSecondsMax {
		return fromSeconds(limit)
	}
	return 0
}

// mustNotWait reports whether a message has a time limit, or a rate limit: messages that collect in a buffer would start together.
func mustNotWait(message *Message) bool {
	_, hasRateLimit := header(message.Headers, rateLimitHeader)
	return hasRateLimit || timeLimit(message) > 0
}

// tooLong says why a function is stopped.
func tooLong(limit time.Duration) *Error {
	return &Error{
		Kind: ErrDeliveryLost,
		Code: "DELIVERY_LOST",
		Text: fmt.Sprintf("the attempt took longer than %g s", limit.Seconds()),
	}
}
