package mq9

// Recognizes a broker that is too old for this client.
//
// Such a broker ignores fields that it does not know, such as `approvers` or a filter. A broker
// that names its feature level in INFO is new enough. Release 0.11 names none, but rejects one
// harmless request, the probe, as no earlier release does.
// docs/design/clients.md#brokers-that-are-too-old has the rules.

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/nats-io/nats.go"
)

const (
	probeSubject = prefix + "TASK.FIND"
	probeBody    = `{"answerable":true,"tags":["probe"],"limit":1}`
)

// checkRelease returns an *Error with the code BROKER_TOO_OLD. If the broker does not show its
// release, the error is FORBIDDEN for a tenant that the user may not use, and otherwise a plain one.
func checkRelease(ctx context.Context, l *link, inboxPrefix string) error {
	if l.socket.info.Level != nil {
		return nil
	}
	inbox := inboxPrefix + "." + randomHex(11) + ".probe"
	reply, err := l.request(ctx, probeSubject, inbox, []byte(probeBody))
	if errors.Is(err, nats.ErrNoResponders) {
		return nil // a NATS server without mq9: each command has its own error
	}
	if err != nil {
		return fmt.Errorf("the release of the broker is unknown: %w", err)
	}
	if refusal, isRefused := errors.AsType[*Error](decode(reply.Data, &struct{}{})); isRefused {
		knowsField := strings.Contains(refusal.Text, "answerable")
		if refusal.Code == "INVALID_REQUEST" && knowsField {
			return nil
		}
		if refusal.Code == "FORBIDDEN" && strings.Contains(refusal.Text, "may not use the tenant") {
			return refusal // each release answers all requests so
		}
		// With the field in its text, UNAVAILABLE says that another broker of the cluster is older.
		isBusy := refusal.Code == "UNAVAILABLE" && !knowsField
		if isBusy || refusal.RetryAfter > 0 {
			return errors.New("the release of the broker is unknown: " + refusal.Text)
		}
	}
	text := "the broker at " + l.socket.server.url() + ", or another one of its cluster, " +
		"is older than release 0.11; upgrade the brokers first"
	return &Error{Kind: ErrRequest, Code: "BROKER_TOO_OLD", Text: text}
}
