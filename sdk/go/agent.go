package mq9

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"time"
)

const (
	heartbeat   = 10 * time.Second // after three missing heartbeats, DISCOVER does not return the agent
	agentTTL    = 86_400           // seconds; an agent that stays away for a day is removed
	agentCheck  = time.Second      // the agent registers again this long after a reconnect
	othersCheck = time.Minute
	othersKept  = 3 * time.Minute
)

// AgentOptions are the options of Client.Agent.
type AgentOptions struct {
	// Mailbox is the address of its mailbox; by default, it is made from the name.
	Mailbox string
	// Key is the agent key: only programs with the same key can run the agent and read its mailbox. By default, it is in the
	// environment variable MQ9_AGENT_KEY, or in a file that all programs of this user on this machine share.
	Key string
	// Card contains more fields for the registry, for example `tags`.
	Card map[string]any
	// MailboxSettings change the mailbox at each start.
	MailboxSettings
}

// Agent is a registered agent. Several programs can run the same agent, and share its messages. Each of them has an
// *instance* id in its reports. So each program can see that there are others, and that the agent must stay registered
// when this program ends.
type Agent struct {
	Name string
	// Address is its mailbox. Other programs can only send to this address. The program that runs the agent can also read it.
	Address string

	client        *Client
	mailbox       *agentMailbox
	settings      MailboxSettings
	complete      string // the address with its owner token
	card          map[string]any
	mu            sync.Mutex
	lastReport    map[string]any
	instance      string
	othersUntil   time.Time // the other programs that were seen probably still run
	othersChecked time.Time
	hasWarned     bool
	closing       *event
	ended         *event
}

func startAgent(ctx context.Context, client *Client, name, description string, options AgentOptions) (*Agent, error) {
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
	card := map[string]any{}
	maps.Copy(card, options.Card)
	maps.Copy(card, map[string]any{"name": name, "heartbeat": int(heartbeat.Seconds()), "ttl": agentTTL})
	if description != "" {
		card["description"] = description
	}
	instance := randomHex(8)
	agent := &Agent{
		Name: name, client: client, card: card, instance: instance, settings: options.MailboxSettings,
		mailbox:    &agentMailbox{client: &client.commands, name: cleanName(name), chosen: options.Mailbox, key: key},
		lastReport: map[string]any{"instance": instance, "program": filepath.Base(os.Args[0])},
		closing:    newEvent(), ended: newEvent(),
	}
	if err := agent.lookForOthers(ctx); err != nil {
		return nil, err
	}
	if err := agent.register(ctx); err != nil {
		return nil, err
	}
	go agent.stayRegistered()
	return agent, nil
}

// register creates the mailbox, if it does not exist, and registers the agent.
func (a *Agent) register(ctx context.Context) error {
	address, err := a.mailbox.open(ctx)
	if err != nil {
		return err
	}
	a.client.own.add(a.Name, address)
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
	card := a.report()
	maps.Copy(card, a.card)
	return a.client.AgentRegister(ctx, card)
}

func (a *Agent) report() map[string]any {
	a.mu.Lock()
	defer a.mu.Unlock()
	report := maps.Clone(a.lastReport)
	report["name"], report["mailbox"] = a.Name, a.complete
	return report
}

// lookForOthers sees whether the latest report of this agent came from another program.
func (a *Agent) lookForOthers(ctx context.Context) error {
	pattern := a.Name
	if strings.HasSuffix(pattern, "*") { // a star at the end stands for any text
		pattern += "*"
	}
	reply, err := a.client.Command(ctx, "AGENT.DISCOVER", map[string]any{"name": pattern})
	if err != nil {
		return err
	}
	a.othersChecked = time.Now()
	agents, _ := reply["agents"].([]any)
	for _, each := range agents {
		latest, _ := each.(map[string]any)
		if report, ok := latest["report"].(map[string]any); ok {
			maps.Copy(latest, report)
		}
		if latest["name"] == strings.TrimSpace(a.Name) && latest["instance"] != a.instance {
			a.othersUntil = time.Now().Add(othersKept)
			a.warnOf(latest["program"])
		}
	}
	return nil
}

// warnOf logs a warning if another program runs the agent. Copies of one program share an agent on purpose. Two different ones
// probably have the same name by accident.
func (a *Agent) warnOf(program any) {
	if name, _ := program.(string); name == "" || name == a.report()["program"] || a.hasWarned {
		return
	}
	a.hasWarned = true
	a.client.logger.Warn("mq9: another program also runs the agent, and gets a part of its messages: different agents need "+
		"different names", "agent", a.Name, "program", program)
}

// stayRegistered sends heartbeats, also at once after a reconnect. It registers again if the broker does not know the agent.
func (a *Agent) stayRegistered() {
	defer a.ended.set()
	generation, sent := a.client.connection.generation(), time.Now()
	for a.closing.waitFor(agentCheck); !a.closing.happened(); a.closing.waitFor(agentCheck) {
		if time.Since(sent) < heartbeat && generation == a.client.connection.generation() {
			continue
		}
		generation, sent = a.client.connection.generation(), time.Now()
		ctx := context.Background()
		err := a.Report(ctx, nil)
		if errors.Is(err, ErrNotFound) {
			err = a.register(ctx)
		}
		if err == nil && time.Since(a.othersChecked) >= othersCheck {
			err = a.lookForOthers(ctx)
		}
		if err != nil {
			a.client.logger.Warn("mq9: cannot send a heartbeat; retrying", "agent", a.Name, "error", err)
		}
	}
}

// Report tells the registry the state of the agent, for example `status`. The fields stay until they are replaced.
func (a *Agent) Report(ctx context.Context, fields map[string]any) error {
	a.mu.Lock()
	maps.Copy(a.lastReport, fields)
	a.mu.Unlock()
	return a.client.AgentReport(ctx, a.report())
}

// Close ends the heartbeats, and unregisters the agent if no other program runs it. The client calls this when it closes.
func (a *Agent) Close() {
	if a.closing.happened() {
		return
	}
	a.closing.set()
	<-a.ended.done()
	ctx := context.Background()
	err := a.lookForOthers(ctx)
	if err == nil && time.Now().After(a.othersUntil) {
		err = a.client.AgentUnregister(ctx, a.report()["mailbox"].(string), a.Name)
	}
	if err != nil && !errors.Is(err, ErrNotFound) { // a repeated request does not find the agent any more
		a.client.logger.Warn("mq9: an agent is not unregistered, and expires later", "agent", a.Name, "error", err)
	}
}
