package mq9

// Takes an agent out of routing and discovery, or puts it back.

import (
	"context"
	"errors"
)

// ExcludeOptions are the options of AgentExclude.
type ExcludeOptions struct {
	// Successor is the agent that gets the routed requests and waiting tasks, whatever its card says.
	// Without one, they go only to agents with the same job.
	Successor string
}

// AgentExclude takes an agent out of routing and discovery, until AgentRestore. Messages to its
// address still arrive.
func (c *commands) AgentExclude(ctx context.Context, name string, options ExcludeOptions) error {
	if options.Successor == "" {
		return c.setExclusion(ctx, name, fields{"exclusion": "excluded"}, &struct{}{})
	}
	var reply struct{ Known bool }
	body := fields{"exclusion": "replaced", "successor": options.Successor}
	err := c.setExclusion(ctx, name, body, &reply)
	if err == nil && !reply.Known {
		c.logger.Warn(
			"mq9: no such agent is registered; only tasks that wait for it will move",
			"agent",
			name,
		)
	}
	return err
}

// AgentRevoke excludes an agent as AgentExclude does, and fixes its state at "revoked".
func (c *commands) AgentRevoke(ctx context.Context, name string) error {
	return c.setExclusion(ctx, name, fields{"exclusion": "revoked"}, &struct{}{})
}

// AgentRestore undoes AgentExclude or AgentRevoke.
func (c *commands) AgentRestore(ctx context.Context, name string) error {
	return c.setExclusion(ctx, name, fields{"exclusion": "none"}, &struct{}{})
}

func (c *commands) setExclusion(ctx context.Context, name string, body fields, into any) error {
	body["name"] = name
	refusal := c.call(ctx, 0, "", c.own.withOwner(body), into, "AGENT.EXCLUDE")
	if !errors.Is(refusal, ErrForbidden) || errors.Is(refusal, ErrRateLimited) {
		return refusal
	}

	// Without access control, the agent key of this user may show that it owns the agent.
	info, err := c.MailboxInfo(ctx, name)
	if errors.Is(err, ErrForbidden) || errors.Is(err, ErrNotFound) {
		return refusal
	}
	if err != nil {
		return err
	}
	body["mailbox"] = info.MailAddress
	return c.call(ctx, 0, "", c.own.withOwner(body), into, "AGENT.EXCLUDE")
}
