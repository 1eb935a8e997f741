package mq9

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"sync"
	"sync/atomic"
)

const agentTTL = 86_400 // seconds; an agent that stays away for a day is removed

// AgentOptions are the options of Client.Agent.
type AgentOptions struct {
	// Mailbox is the address of its mailbox; by default, it is made from the name.
	Mailbox string
	// Key is the agent key: only programs with the same key can run the agent and read its mailbox. By default, it is in the
	// environment variable MQ9_AGENT_KEY, or in a file that all programs of this user on this machine share.
	Key string
	// Card contains more fields for the registry, for example `tags`.
	Card map[string]any
	// Replaces names an earlier version, which is excluded with this agent as its successor.
	Replaces string
	// Temporary lets routing forget the agent as soon as it stops. For experiments and previews.
	Temporary bool
	// MailboxSettings change the mailbox at each start.
	MailboxSettings
}

// Agent is a registered agent. Several programs can run the same agent, and share its messages. The broker tracks these
// *instances*: the agent stays registered until the last one ends, and has the card of the newest one.
type Agent struct {
	Name string
	// Address is its mailbox. Other programs can only send to this address. The program that runs the agent can also read it.
	Address string

	client     *Client
	mailbox    *agentMailbox
	settings   MailboxSettings
	complete   string // the address with its owner token
	card       map[string]any
	mu         sync.Mutex
	lastReport map[string]any
	closing    *event

	leaseID       string // of the lease to which the broker has attached it, or empty
	reportsSent   atomic.Int64
	isReportDue   atomic.Bool // the broker may lack its latest report
	isReporting   atomic.Bool // a heartbeat has started a REPORT
	isUnavailable atomic.Bool // its latest report says that its last worker has failed

	registering sync.Mutex // no REGISTER may follow the UNREGISTER
	release     func()     // ends this instance in ownAgents
	hasWarned   bool
	replaces    string
	isTemporary bool
}

func startAgent(
	ctx context.Context,
	client *Client,
	name, description string,
	options AgentOptions,
) (*Agent, error) {
	if cleanName(name) == "" {
		return nil, invalidRequest("an agent needs a name")
	}
	key := options.Key
	if key == "" {
		var err error
		if key, err = ownKey(client.logger); err != nil {
			return nil, err
		}
	}
	card := map[string]any{"instance": randomHex(8), "program": filepath.Base(os.Args[0])}
	maps.Copy(card, options.Card)
	maps.Copy(
		card,
		map[string]any{"name": name, "heartbeat": int(heartbeat.Seconds()), "ttl": agentTTL},
	)
	if description != "" {
		card["description"] = description
	}
	agent := &Agent{
		Name:     name,
		client:   client,
		card:     card,
		settings: options.MailboxSettings,
		mailbox: &agentMailbox{
			client: &client.commands,
			name:   cleanName(name),
			chosen: options.Mailbox,
			key:    key,
		},
		lastReport:  map[string]any{"program": card["program"]},
		closing:     newEvent(),
		replaces:    options.Replaces,
		isTemporary: options.Temporary,
		release:     func() {},
	}
	if err := agent.register(ctx); err != nil {
		agent.release()
		return nil, err
	}
	client.heartbeats.add(agent)
	return agent, nil
}

// register creates the mailbox, if it does not exist, and registers the agent.
func (a *Agent) register(ctx context.Context) error {
	a.registering.Lock()
	defer a.registering.Unlock()
	if a.closing.happened() {
		return nil
	}
	address, err := a.mailbox.open(ctx)
	if err != nil {
		return err
	}
	// With access control, a request without the token is forbidden, and the client tries no key.
	key := ""
	if !a.client.connection.link().AuthRequired() {
		key = knownKey()
	}
	releasePrevious := a.release
	a.release = a.client.own.add(a.Name, address, key)
	releasePrevious()
	if !reflect.ValueOf(a.settings).IsZero() {
		if _, err := a.client.MailboxUpdate(ctx, address, a.settings); err != nil {
			return err
		}
	}
	a.mu.Lock()
	if a.complete != address {
		a.complete, a.Address = address, publicAddress(address)
	}
	a.mu.Unlock()
	headers, err := a.declarations(ctx)
	if err != nil {
		return err
	}
	reply, err := a.client.heartbeats.attach(
		ctx,
		a,
		"AGENT.REGISTER",
		headers,
		a.withIdentity(a.card),
		modelWaits*a.client.timeout,
	)
	if err != nil {
		if errors.Is(err, ErrUnavailable) ||
			ctx.Err() != nil { // the broker may have registered the agent
			a.client.heartbeats.replaceLease()
		}
		return err
	}
	a.onDeclared(reply)
	a.warnOf(reply.OtherPrograms)
	return nil
}

// address returns the public address. A new registration can change it at any time.
func (a *Agent) address() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return publicAddress(a.complete)
}

// withIdentity returns the body of a request of this instance.
func (a *Agent) withIdentity(given fields) fields {
	a.mu.Lock()
	defer a.mu.Unlock()
	body := maps.Clone(given)
	body["name"], body["mailbox"], body["instance"] = a.Name, a.complete, a.card["instance"]
	return body
}

// warnOf logs a warning if another program runs the agent. Copies of one program share an agent on purpose. Two different ones
// probably have the same name by accident.
func (a *Agent) warnOf(programs []any) {
	if len(programs) == 0 || a.hasWarned {
		return
	}
	a.hasWarned = true
	a.client.logger.Warn(
		"mq9: another program also runs the agent, and gets a part of its messages: different agents need "+
			"different names",
		"agent",
		a.Name,
		"program",
		programs[0],
	)
}

// Report tells the registry the state of the agent, for example `status`. The fields stay until they are replaced.
func (a *Agent) Report(ctx context.Context, fields map[string]any) error {
	a.mu.Lock()
	maps.Copy(a.lastReport, fields)
	a.mu.Unlock()
	if err := a.sendReport(ctx); !errors.Is(err, ErrNotFound) {
		return err
	}
	if err := a.register(ctx); err != nil { // the broker does not know this instance
		return err
	}
	return a.sendReport(ctx)
}

func (a *Agent) sendReport(ctx context.Context) error {
	number := a.reportsSent.Add(1)
	report, isUnavailable := a.withIdentity(a.lastReport), a.client.heartbeats.hasLostWorkers(a)
	if isUnavailable {
		report["status"] = "unavailable"
	}
	a.isUnavailable.Store(isUnavailable)
	_, err := a.client.heartbeats.attach(ctx, a, "AGENT.REPORT", map[string]string{}, report, 0)
	a.isReportDue.Store(
		err != nil || number != a.reportsSent.Load(),
	) // a newer report may have overtaken this one
	return err
}

// Close ends the heartbeats, and unregisters the agent if no other program runs it. The client calls this when it closes.
func (a *Agent) Close() {
	if a.closing.happened() {
		return
	}
	a.closing.set()
	a.client.heartbeats.remove(a)
	err := a.unregister(context.Background())
	if err != nil &&
		!errors.Is(err, ErrNotFound) { // a repeated request does not find the agent any more
		a.client.heartbeats.replaceLease()
		a.client.logger.Warn(
			"mq9: an agent is not unregistered, and expires later",
			"agent",
			a.Name,
			"error",
			err,
		)
	}
}

func (a *Agent) unregister(ctx context.Context) error {
	a.registering.Lock()
	defer a.registering.Unlock()
	defer a.release()
	return a.client.call(ctx, 0, "", a.withIdentity(fields{}), &struct{}{}, "AGENT.UNREGISTER")
}
