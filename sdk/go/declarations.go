package mq9

// What a registration declares for routing: docs/design/routing.md#declarations.

import (
	"context"
	"encoding/json"
	"errors"
)

// declarations returns the headers for the options Replaces and Temporary.
func (a *Agent) declarations(ctx context.Context) (map[string]string, error) {
	headers := map[string]string{}
	if a.isTemporary {
		headers["mq9-temporary"] = "1"
	}
	if a.replaces == "" {
		return headers, nil
	}
	old := fields{"name": a.replaces}
	var found wireMailbox
	err := a.client.call(ctx, 0, "", old, &found, "AGENT.RESOLVE")
	if err == nil { // The token shows that this program owns the old agent.
		old["mailbox"] = a.mailbox.withToken(found.MailAddress)
	} else if !errors.Is(err, ErrNotFound) {
		return nil, err
	}
	text, err := json.Marshal(old)
	headers["mq9-replaces"] = string(text)
	return headers, err
}

// onDeclared warns if the reply does not confirm the replacement.
func (a *Agent) onDeclared(reply agentReply) {
	if a.replaces != "" && !reply.Replaced {
		text := "mq9: the agent is not replaced: an exclusion prevents it"
		a.client.logger.Warn(text, "agent", a.replaces)
	}
	a.replaces = "" // A later registration must not undo a rollback.
}
