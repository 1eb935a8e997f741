package mq9

// Remembers the owner tokens of the agents that this program runs, and forgets agents that have ended (docs/design/routing.md).

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

const endedAgentsMax = 1024

// ownAgents contains the complete addresses of the agents that this program runs on one broker or cluster. So the program can use
// the public ones, which it also finds in the registry, with each of its clients.
type ownAgents struct {
	mu        sync.Mutex
	mailboxes map[string]ownMailbox // by public address
	names     map[string]string     // complete addresses, by name of the agent
	ended     []*ownAgent           // those that may be forgotten, the oldest first
	endedMax  int

	hasForgotten atomic.Bool
}

type ownMailbox struct {
	complete string
	agents   map[agentID]*ownAgent // empty if only the agent key has opened it
}

type agentID struct{ name, complete string }

type ownAgent struct {
	agentID
	instances  int  // that run
	needsToken bool // its mailbox may exist, and the agent key does not give the token
}

var allOwnAgents sync.Map // by the servers

func newOwnAgents(endedMax int) *ownAgents {
	return &ownAgents{
		mailboxes: map[string]ownMailbox{},
		names:     map[string]string{},
		endedMax:  endedMax,
	}
}

func ownAgentsOf(servers string) *ownAgents {
	agents, _ := allOwnAgents.LoadOrStore(servers, newOwnAgents(endedAgentsMax))
	return agents.(*ownAgents)
}

// derivedAddresses returns the complete addresses that the agent key gives for a public one.
func derivedAddresses(key, address string) []string {
	if key == "" {
		return nil
	}
	derived := []string{address + "~" + ownerToken(key, address)}
	if source, isDead := strings.CutSuffix(address, ".dead"); isDead {
		derived = append(derived, address+"~"+ownerToken(key, source))
	}
	return derived
}

func isDerivable(key, complete string) bool {
	address := publicAddress(complete)
	return address == complete || slices.Contains(derivedAddresses(key, address), complete)
}

// add counts an instance of an agent, until the first call of release. key is the agent key of the user.
func (o *ownAgents) add(name, address, key string) (release func()) {
	id, deadLetter := agentID{name, address}, deadLetterAddress(address)
	o.mu.Lock()
	defer o.mu.Unlock()
	agents := o.store(address).agents
	agent := agents[id]
	if agent == nil {
		agent = &ownAgent{agentID: id}
	}
	agent.instances++
	agent.needsToken = !isDerivable(key, address) || !isDerivable(key, deadLetter)
	agents[id] = agent
	o.store(deadLetter).agents[id] = agent
	o.names[name] = address
	o.ended = slices.DeleteFunc(o.ended, func(each *ownAgent) bool { return each == agent })
	return sync.OnceFunc(func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		agent.instances--
		o.retireIfUnused(agent)
	})
}

// open says that this program can read the mailbox at this complete address.
func (o *ownAgents) open(address string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.store(address)
}

// onMailboxRemoved says that the owner token of this mailbox is of no more use, unless an agent still runs there.
func (o *ownAgents) onMailboxRemoved(mailAddress string) {
	address := publicAddress(mailAddress)
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, agent := range o.mailboxes[address].agents {
		if agent.needsToken && publicAddress(agent.complete) == address {
			agent.needsToken = false
			o.retireIfUnused(agent)
		}
	}
	o.dropIfUnused(address)
}

// The callers of the next three methods hold the lock.

func (o *ownAgents) store(complete string) ownMailbox {
	address := publicAddress(complete)
	mailbox := ownMailbox{complete, o.mailboxes[address].agents}
	if mailbox.agents == nil {
		mailbox.agents = map[agentID]*ownAgent{}
	}
	o.mailboxes[address] = mailbox
	return mailbox
}

func (o *ownAgents) retireIfUnused(agent *ownAgent) {
	if agent.instances > 0 || agent.needsToken {
		return
	}
	if o.ended = append(o.ended, agent); len(o.ended) <= o.endedMax {
		return
	}
	o.hasForgotten.Store(true)
	oldest := o.ended[0].agentID
	o.ended = slices.Delete(o.ended, 0, 1)
	if o.names[oldest.name] == oldest.complete {
		delete(o.names, oldest.name)
	}
	address := publicAddress(oldest.complete)
	for _, each := range []string{address, deadLetterAddress(address)} {
		delete(o.mailboxes[each].agents, oldest)
		o.dropIfUnused(each)
	}
}

func (o *ownAgents) dropIfUnused(address string) {
	if len(o.mailboxes[address].agents) == 0 {
		delete(o.mailboxes, address)
	}
}

func (o *ownAgents) complete(address string) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return orDefault(o.mailboxes[address].complete, address)
}

func (o *ownAgents) has(address string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.mailboxes[address].complete != ""
}

// addressFor returns the public address for an address, or for the name of one of these agents.
func (o *ownAgents) addressFor(text string) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return publicAddress(orDefault(o.names[text], text))
}

// withOwner returns the body of a command about an agent, with the complete address if this program runs the agent.
func (o *ownAgents) withOwner(body map[string]any) map[string]any {
	name, _ := body["name"].(string)
	mailbox, _ := body["mailbox"].(string)
	if mailbox == "" {
		o.mu.Lock()
		mailbox = o.names[name]
		o.mu.Unlock()
	}
	if mailbox == "" {
		return body
	}
	body = maps.Clone(body)
	body["mailbox"] = o.complete(mailbox)
	return body
}
