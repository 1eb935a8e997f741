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

// onDeclared warns of each declaration that the reply does not confirm.
func (a *Agent) onDeclared(reply agentReply) {
	if a.replaces != "" && !reply.Replaced {
		text := "mq9: the agent is not replaced: an exclusion prevents it, or the broker is too old"
		a.client.logger.Warn(text, "agent", a.replaces)
	}
	if a.isTemporary && !reply.Temporary {
		text := "mq9: the broker is too old for a temporary agent, and will keep its card"
		a.client.logger.Warn(text, "agent", a.Name)
	}
	a.replaces = "" // A later registration must not undo a rollback.
}
