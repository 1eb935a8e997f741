package mq9

// A Capability in requests and in the history of a task, and the decisions of the broker.

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

const (
	capability            = "capability: " // no address can begin with it. A second line has the options
	capabilityHeader      = "mq9-capability"
	routeIDHeader         = "mq9-route-id"
	noAgent               = "NO_AGENT"
	recipientNameBytesMax = 128 // of a description in the name of a row
)

// Capability describes in plain words what an agent must be able to do. Use the result instead of an address: the broker
// selects an agent that fits, or the error has the code NO_AGENT.
func Capability(description string) string {
	return capability + strings.Join(strings.Fields(description), " ")
}

// CapabilityOptions limit the agents that the broker selects.
type CapabilityOptions struct {
	// Owner: only agents that this user has registered.
	Owner string `json:"owner,omitempty"`
	// Verified: only agents whose card has a signature that the broker trusts.
	Verified bool `json:"verified,omitempty"`
	// Tags: only agents that have all of them.
	Tags []string `json:"tags,omitempty"`
	// WaitForOffline: the request waits in the mailbox of an agent that fits but does not run.
	WaitForOffline bool `json:"wait_for_offline,omitempty"`
	// MinConfidence, from 0 to 1, replaces the threshold of the broker. Ptr(0.0) accepts any similar agent.
	MinConfidence *float64 `json:"min_confidence,omitempty"`
}

// CapabilityWithOptions is a Capability with options.
func CapabilityWithOptions(description string, options CapabilityOptions) string {
	if given := options.MinConfidence; given != nil && !(*given >= 0 && *given <= 1) {
		return fmt.Sprintf(
			"%s\n%v",
			Capability(description),
			*given,
		) // the call that uses it returns the error
	}
	line, _ := json.Marshal(options) // it cannot fail for these values
	return strings.TrimSuffix(Capability(description)+"\n"+string(line), "\n{}")
}

// AgentFilter has two of the CapabilityOptions.
type AgentFilter struct {
	Owner    string `json:"owner,omitempty"`
	Verified bool   `json:"verified,omitempty"`
}

// CapabilityWith is a Capability for which the broker selects only among the agents that pass the filter.
func CapabilityWith(description string, filter AgentFilter) string {
	return CapabilityWithOptions(
		description,
		CapabilityOptions{Owner: filter.Owner, Verified: filter.Verified},
	)
}

// Routing is the agent that the broker has chosen for a capability, and why.
type Routing struct {
	Capability    string  `json:"capability"`
	MinConfidence float64 `json:"min_confidence"`
	Agent         string  `json:"agent"`
	MailAddress   string  `json:"mail_address"`
	Confidence    float64 `json:"confidence"`
	// Reason is for example "best_fit", "least_backlog" or "conversation".
	Reason string `json:"reason"`
	// Candidates are the chosen agent, and then the nearest ones.
	Candidates []RoutingCandidate `json:"candidates"`
}

// RoutingCandidate is an agent that the broker has considered.
type RoutingCandidate struct {
	Agent       string  `json:"agent"`
	MailAddress string  `json:"mail_address"`
	Confidence  float64 `json:"confidence"`
	// Verdict is "chosen", or why not: for example "below_threshold", "offline" or "full".
	Verdict string `json:"verdict"`
	// Backlog is nil if the broker has not asked for it.
	Backlog *int `json:"backlog,omitempty"`
}

// RouteOptions are the options of AgentRoute.
type RouteOptions struct {
	// Session: a conversation stays with its agent.
	Session string
}

// AgentRoute is a dry run: it returns the agent that would get a request for this Capability or description now, and why. If there
// is none, the error has the code NO_AGENT.
func (c *commands) AgentRoute(
	ctx context.Context,
	description string,
	options RouteOptions,
) (*Routing, error) {
	if !isCapability(description) {
		description = Capability(description)
	}
	return c.route(ctx, description, options.Session, nil)
}

func (c *commands) route(
	ctx context.Context,
	to, session string,
	extra map[string]string,
) (*Routing, error) {
	var routing Routing
	err := c.atAddress(ctx, session, func(session string) error {
		item, err := sendItem(to, []byte{}, SendOptions{Session: session, Headers: extra}, c.keys)
		if err != nil {
			return err
		}
		delete(item.Headers, typeHeader)
		return c.callOnce(ctx, modelWaits*c.timeout, item.Headers, nil, &routing, "AGENT.ROUTE")
	})
	if err != nil {
		return nil, err
	}
	return &routing, nil
}

// pin returns the mailbox for an address or a Capability. It changes the options, so that messages with them go there too.
func (c *commands) pin(ctx context.Context, to string, options *SendOptions) (string, error) {
	if !isCapability(to) {
		return to, nil
	}
	headers := map[string]string{routeIDHeader: orDefault(options.MsgID, c.ids.next())}
	maps.Copy(headers, options.Headers)
	options.Headers = headers
	routing, err := c.route(
		ctx,
		to,
		options.Session,
		map[string]string{routeIDHeader: headers[routeIDHeader]},
	)
	if err != nil {
		return "", err
	}
	return routing.MailAddress, nil
}

func isCapability(to string) bool { return strings.HasPrefix(to, capability) }

func splitCapability(to string) (words, filter string) {
	words, filter, _ = strings.Cut(strings.TrimPrefix(to, capability), "\n")
	return words, filter
}

// addCapability adds the headers that replace the address.
func addCapability(headers map[string]string, to string, options SendOptions) error {
	words, filter := splitCapability(to)
	switch {
	case options.SealFor != "":
		return invalidRequest("a sealed message (SealFor) cannot have Capability")
	case strings.HasPrefix(filter, "{"):
		headers["mq9-agent-filter"] = filter
	case filter != "":
		return invalidRequest("MinConfidence must be a number from 0 to 1; it is %s", filter)
	}
	headers[capabilityHeader] = words
	return nil
}

// checkMailbox returns an error for the result of Capability.
func checkMailbox(mailAddress, call string) error {
	if isCapability(mailAddress) {
		return invalidRequest(
			"%s needs an address, not a Capability: find one with AgentRoute",
			call,
		)
	}
	return nil
}

// recipientName returns an address or a Capability as rows and keys name it: short, and without a secret.
func recipientName(to string) string {
	if !isCapability(to) {
		return publicAddress(to)
	}
	words, _ := splitCapability(to)
	if len(words) > recipientNameBytesMax {
		return hashOf(words, nil)[:32]
	}
	return words
}

// selectionOf returns what distinguishes capabilities with the same description, because it selects other agents. Usually empty.
func selectionOf(to string) string {
	options := CapabilityOptions{Tags: []string{}}
	_, filter := splitCapability(to)
	_ = json.Unmarshal([]byte(filter), &options) // it fails if there are none
	if len(options.Tags) == 0 && options.Owner == "" && !options.Verified {
		return ""
	}
	slices.Sort(options.Tags)
	selection, _ := encodeJSON(
		[]any{options.Tags, optional(options.Owner), optional(options.Verified)},
		"",
	) // they come from JSON
	return string(selection)
}

// recipient returns the address, or else the description of the Capability.
func (item SendItem) recipient() string { return orDefault(item.To, item.Headers[capabilityHeader]) }
