package mq9

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	heartbeat      = 10 * time.Second // after three missing heartbeats, DISCOVER does not return the agent
	heartbeatCheck = time.Second      // a heartbeat follows this long after a reconnect
	reportsAtOnce  = 32               // enough to share commits and writes
)

// heartbeats keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has the protocol.
type heartbeats struct {
	client   *commands
	turns    chan struct{} // contains an item for each REPORT in progress
	starting sync.Once

	mu       sync.Mutex // also protects the leaseID of each agent
	leaseID  string
	agents   map[*Agent]struct{} // those that run
	workers  map[string]int      // how many run, by public address
	unserved map[string]bool     // own mailboxes whose last worker has ended with an error
}

// agentReply is the reply to a REGISTER or a REPORT.
type agentReply struct {
	Leased        bool  `json:"leased"`
	Replaced      bool  `json:"replaced"`
	OtherPrograms []any `json:"other_programs"`
}

func newHeartbeats(client *commands) *heartbeats {
	return &heartbeats{
		client: client, turns: make(chan struct{}, reportsAtOnce), leaseID: randomHex(16),
		agents: map[*Agent]struct{}{}, workers: map[string]int{}, unserved: map[string]bool{},
	}
}

func (h *heartbeats) add(agent *Agent) {
	h.starting.Do(func() { go h.run(h.client.connection.generation()) })
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.unserved, agent.address())
	h.agents[agent] = struct{}{}
}

func (h *heartbeats) remove(agent *Agent) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.agents, agent)
}

func (h *heartbeats) running() []*Agent {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Keys(h.agents))
}

// replaceLease: the lease may hold an instance that does not run. It lapses, and the others move with the next heartbeat.
func (h *heartbeats) replaceLease() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.leaseID = randomHex(16)
}

// onWorkerStarted returns the address for onWorkerEnded.
func (h *heartbeats) onWorkerStarted(mailAddress string) string {
	address := h.client.own.addressFor(mailAddress)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.workers[address]++
	delete(h.unserved, address)
	return address
}

// onWorkerEnded: the error of a worker does not end the program, so its agent continues.
func (h *heartbeats) onWorkerEnded(address string, failure error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.workers[address]--; h.workers[address] > 0 {
		return
	}
	delete(h.workers, address)
	if failure != nil && h.client.own.has(address) {
		h.unserved[address] = true
		running := map[string]bool{}
		for agent := range h.agents {
			running[agent.address()] = true
		}
		maps.DeleteFunc(h.unserved, func(each string, _ bool) bool { return !running[each] })
	}
}

// hasLostWorkers reports whether the agent must say that it is unavailable.
func (h *heartbeats) hasLostWorkers(agent *Agent) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.unserved[agent.address()]
}

// attach sends a REGISTER or a REPORT, which also attaches the agent to the lease, unless it has stopped.
func (h *heartbeats) attach(
	ctx context.Context, agent *Agent, command string,
	headers map[string]string, body fields, wait time.Duration,
) (agentReply, error) {
	h.mu.Lock()
	leaseID := h.leaseID
	h.mu.Unlock()
	if !agent.closing.happened() {
		headers["mq9-lease"] = leaseID
	}
	var reply agentReply
	if err := h.client.callWith(ctx, wait, headers, body, &reply, command); err != nil {
		return reply, err
	}
	if !reply.Leased {
		leaseID = ""
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	agent.leaseID = leaseID
	return reply, nil
}

// run sends heartbeats until the connection is closed, also after each reconnect.
func (h *heartbeats) run(generation int) {
	connection, sent := h.client.connection, time.Now()
	for connection.ended.waitFor(heartbeatCheck); !connection.ended.happened(); connection.ended.waitFor(heartbeatCheck) {
		if time.Since(sent) < heartbeat && generation == connection.generation() {
			continue
		}
		generation, sent = connection.generation(), time.Now()
		h.renew()
		h.startReports()
	}
}

func (h *heartbeats) renew() {
	agents := h.running()
	h.mu.Lock()
	leaseID := h.leaseID
	leased := slices.DeleteFunc(agents, func(agent *Agent) bool { return agent.leaseID != leaseID })
	h.mu.Unlock()
	if len(leased) == 0 {
		return
	}
	ctx := withRequestTimeout(context.Background(), heartbeat)
	var reply struct {
		Agents *int `json:"agents"` // absent if a shard has not replied
	}
	err := h.client.call(ctx, 0, "", fields{"lease": leaseID}, &reply, "AGENT.KEEPALIVE")
	if err != nil {
		h.client.logger.Warn(
			"mq9: cannot send a heartbeat; retrying",
			"agents",
			len(leased),
			"error",
			err,
		)
		return
	}
	leased = slices.DeleteFunc(leased, func(agent *Agent) bool { return agent.closing.happened() })
	isIncomplete := reply.Agents != nil && *reply.Agents < len(leased)
	if isIncomplete {
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, agent := range leased {
			agent.leaseID = ""
		}
	}
}

// startReports starts a REPORT for each agent that the lease does not cover.
func (h *heartbeats) startReports() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for agent := range h.agents {
		isReported := !agent.isReportDue.Load() &&
			agent.isUnavailable.Load() == h.unserved[agent.address()]
		isCovered := isReported && agent.leaseID == h.leaseID
		if !isCovered && !agent.isReporting.Swap(true) {
			go h.report(agent)
		}
	}
}

func (h *heartbeats) report(agent *Agent) {
	defer agent.isReporting.Store(false)
	h.turns <- struct{}{}
	defer func() { <-h.turns }()
	if agent.closing.happened() {
		return
	}
	if err := agent.Report(context.Background(), nil); err != nil && !agent.closing.happened() {
		h.client.logger.Warn(
			"mq9: cannot send a heartbeat; retrying",
			"agent",
			agent.Name,
			"error",
			err,
		)
	}
}
