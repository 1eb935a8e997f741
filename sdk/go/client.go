// Package mq9 is the client for mq9, a durable mailbox broker for AI agents.
//
// One Client is one connection, which any number of goroutines can share. All zero values of options mean the defaults.
package mq9

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"regexp"
	"sync"
	"time"
)

const (
	drainTimeout = 30 * time.Second
	closeTimeout = 4 * time.Second // a broker that does not respond must not delay Close until the deadlines of the requests
)

var tenantName = regexp.MustCompile(`^[a-z0-9]{1,32}$`)

// Client is one connection to a broker.
type Client struct {
	commands
	keeper     *leaseKeeper
	heartbeats *heartbeats
	receiver   func() string // names the caller of Receive

	mu         sync.Mutex
	consumers  map[*Consumer]struct{}
	inboxes    map[[2]string]*inbox // by mailbox and group
	inboxOrder [][2]string          // the latest use last
}

// Connect connects to a broker.
//
// servers is one URL, or several URLs separated by commas; if it is empty, the environment variable MQ9_URL, or the
// broker on this machine. The error is ErrUnavailable if no server answers, and ErrForbidden if a server rejects the
// credentials. After that, the client reconnects automatically.
func Connect(servers string, options ConnectOptions) (*Client, error) {
	return ConnectContext(context.Background(), servers, options)
}

// ConnectContext is like Connect, but gives up when the context ends, or after ConnectTimeout if
// that is earlier. The context is only for the first connection: the client outlives it.
func ConnectContext(ctx context.Context, servers string, options ConnectOptions) (*Client, error) {
	servers = orDefault(servers, orDefault(os.Getenv("MQ9_URL"), defaultURL))
	options.addEnvironment(servers)
	if options.Tenant != "" {
		if !tenantName.MatchString(options.Tenant) {
			return nil, invalidRequest(
				"the name of a tenant has 1 to 32 lowercase letters or digits",
			)
		}
		options.InboxPrefix = "_INBOX_TENANT." + options.Tenant
	}
	logger := orDefault(options.Logger, slog.Default())
	keys, err := readKeyring(options, logger)
	if err != nil {
		return nil, err
	}
	connection, err := openConnection(ctx, servers, options, logger)
	if err != nil {
		return nil, err
	}
	client := &Client{consumers: map[*Consumer]struct{}{}, inboxes: map[[2]string]*inbox{}}
	client.receiver = currentGoroutine
	client.connection, client.timeout = connection, orDefault(options.Timeout, defaultTimeout)
	client.congestion, client.tracer = connection.congestion, options.Tracer
	client.ids, client.logger, client.own, client.keys = newIDSource(), logger, ownAgentsOf(
		connection.where,
	), keys
	client.partTurns = make(chan struct{}, clientPartsInFlight)
	client.keeper, client.heartbeats = newLeaseKeeper(
		&client.commands,
	), newHeartbeats(
		&client.commands,
	)
	return client, nil
}

// Receive returns the next message of a mailbox. It waits until one arrives; at the deadline of the context, the error
// is ErrTimeout.
//
// This goroutine's next call for the mailbox acknowledges the message, and so does Drain. If the
// program fails before, the group gets the message again. It also does if another goroutine calls
// first, which gets an error. An empty groupName means "default".
func (c *Client) Receive(ctx context.Context, mailAddress, groupName string) (*Message, error) {
	return c.receive(ctx, mailAddress, groupName, false)
}

// ReceiveSealed is like Receive, but returns only sealed messages: all others become dead letters. The error has the code NO_KEY
// if the client has no key.
func (c *Client) ReceiveSealed(
	ctx context.Context,
	mailAddress, groupName string,
) (*Message, error) {
	if err := c.keys.requireOwn(); err != nil {
		return nil, err
	}
	return c.receive(ctx, mailAddress, groupName, true)
}

func (c *Client) receive(
	ctx context.Context,
	mailAddress, groupName string,
	sealedOnly bool,
) (*Message, error) {
	span := c.startCall(ctx, "receive", mailAddress, orDefault(groupName, defaultGroup))
	message, err := c.inboxOf(ctx, mailAddress, groupName).receive(ctx, c.receiver(), sealedOnly)
	span.end(err)
	return message, err
}

// inboxOf returns the inbox for a mailbox and a group. If there are too many, it closes the oldest one.
func (c *Client) inboxOf(ctx context.Context, mailAddress, groupName string) *inbox {
	groupName = orDefault(groupName, defaultGroup)
	key := [2]string{mailAddress, groupName}
	c.mu.Lock()
	mailbox := c.inboxes[key]
	if mailbox == nil {
		mailbox = &inbox{
			client:      &c.commands,
			keeper:      c.keeper,
			mailAddress: mailAddress,
			groupName:   groupName,
		}
		c.inboxes[key] = mailbox
		c.inboxOrder = append(c.inboxOrder, key)
	}
	var oldest *inbox
	if len(c.inboxOrder) > inboxesMax {
		oldest = c.inboxes[c.inboxOrder[0]]
		delete(c.inboxes, c.inboxOrder[0])
		c.inboxOrder = c.inboxOrder[1:]
	}
	c.mu.Unlock()
	if oldest != nil {
		oldest.close(ctx, oldest.isFinishedFor(c.receiver()))
	}
	return mailbox
}

// Submit sends a message that opens a task. TTL is the deadline of the task. With the same MsgID, a caller that was
// restarted gets its task again, if the payload is the same. The payload can contain a File in any field.
func (c *Client) Submit(
	ctx context.Context,
	mailAddress string,
	payload any,
	options SendOptions,
) (*Task, error) {
	reply, err := c.postAny(
		ctx,
		mailAddress,
		payload,
		options,
		postOptions{headers: map[string]string{"mq9-task": "new"}},
	)
	if err != nil {
		return nil, err
	}
	return c.submitted(reply, options.SealFor)
}

// submitted returns the task in a reply. The id of a sealed one says what its values must belong to.
func (c *commands) submitted(reply *sentReply, sealFor string) (*Task, error) {
	id := publicAddress(orDefault(reply.MailAddress, reply.sentTo)) + "/" + reply.Task
	if sealFor != "" {
		id = publicAddress(
			reply.sentTo,
		) + "/" + reply.Task + "." + c.keys.byName[sealFor].id + "." + reply.sealedID
	}
	task, err := newTask(c, id)
	if err == nil {
		task.givenAddress = reply.sentTo
	}
	return task, err
}

// Task returns the task with this id, for example one that another process has submitted.
func (c *Client) Task(id string) (*Task, error) { return newTask(&c.commands, id) }

// Consume reads a mailbox in a loop: for message, err := range client.Consume(address, options).Messages(ctx) { ... }
//
// With a pattern such as "jobs.>", the matching mailboxes take turns, also those that are created later.
func (c *Client) Consume(mailAddress string, options ConsumeOptions) *Consumer {
	return newConsumer(c, mailAddress, options, nil)
}

// Work runs the function for each message, in the background. Wait of the returned consumer tells when and why it has ended.
//
// With a pattern such as "jobs.>", each matching mailbox gets a worker with these options, also one that is created later.
func (c *Client) Work(mailAddress string, function WorkFunc, options ConsumeOptions) *Consumer {
	consumer := newConsumer(c, mailAddress, options, function)
	consumer.start()
	return consumer
}

// onConsumerStarted: the consumer must stop with the client.
func (c *Client) onConsumerStarted(consumer *Consumer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for each := range c.consumers {
		if each.fetched.happened() {
			delete(c.consumers, each)
		}
	}
	c.consumers[consumer] = struct{}{}
}

// Agent runs an agent: it creates its mailbox and registers it, so that others can find and contact it, and sends
// heartbeats. The agent is unregistered when it or the client closes.
//
// The name is a text for people. The address of the mailbox follows from it: weather.forecast for weather.forecast, and
// payment.agent.6ukutjwg for "Payment Agent". Only programs with the same key can run the agent and read its mailbox.
func (c *Client) Agent(
	ctx context.Context,
	name, description string,
	options AgentOptions,
) (*Agent, error) {
	return startAgent(ctx, c, name, description, options)
}

// Drain finishes the running work, then closes. Call this at the end of the program.
//
// Consumers handle the message that they have started, acknowledge what is handled, and return the rest to the group.
// Running calls get their replies, and new calls are rejected. At the deadline of the context, or after 30 s, the
// client closes in any case. The context may be canceled already: programs often end because of this. A function of a worker can
// call Drain too: the client then closes when the function has ended.
func (c *Client) Drain(ctx context.Context) {
	if isInFunction() {
		go c.drain(context.WithoutCancel(ctx))
		return
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		ctx = context.WithoutCancel(ctx)
	}
	c.drain(ctx)
}

func (c *Client) drain(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		end, _ := ctx.Deadline() // it has one
		each(c.running(), func(consumer *Consumer) {
			consumer.drainEnd.limit(end)
			consumer.Drain()
		})
		c.closeReaders(ctx, true)
		c.sendingFiles.Lock()
		c.isClosing.Store(true)
		c.sendingFiles.Unlock()
		c.connection.waitIdle()
	}()
	select {
	case <-finished:
	case <-ctx.Done():
	}
	c.Close()
}

// Close closes now, and returns unacknowledged messages to their groups. Further calls have no effect.
func (c *Client) Close() {
	if !c.isClosing.Load() && !c.connection.ended.happened() {
		defer time.AfterFunc(closeTimeout, c.connection.close).Stop()
		each(c.running(), (*Consumer).Stop)
		c.closeReaders(context.Background(), false)
	}
	c.isClosing.Store(true)
	c.keeper.ended.set()
	c.connection.close()
}

func (c *Client) running() []*Consumer {
	c.mu.Lock()
	defer c.mu.Unlock()
	var consumers []*Consumer
	for consumer := range c.consumers {
		consumers = append(consumers, consumer)
	}
	return consumers
}

// closeReaders closes everything that reads. The last FETCH of each consumer ends, so that it gets no returned message.
func (c *Client) closeReaders(ctx context.Context, isHandled bool) {
	c.mu.Lock()
	var inboxes []*inbox
	for _, mailbox := range c.inboxes {
		inboxes = append(inboxes, mailbox)
	}
	clear(c.inboxes)
	c.inboxOrder = nil
	c.mu.Unlock()
	each(inboxes, func(mailbox *inbox) { mailbox.close(ctx, isHandled) })
	each(c.heartbeats.running(), (*Agent).Close)
	each(c.running(), (*Consumer).close)
}

// each calls the function for all items at the same time.
func each[T any](items []T, function func(T)) {
	var group sync.WaitGroup
	for _, item := range items {
		group.Add(1)
		go func() {
			defer group.Done()
			function(item)
		}()
	}
	group.Wait()
}
