package mq9

import (
	"context"
	"errors"
	"iter"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	defaultGroup     = "default"
	defaultWait      = 5 * time.Second // of a FETCH; after it, an idle consumer waits with a window
	emptyWait        = time.Second / 2 // the same with UntilEmpty
	fetchAheadMax    = 250             // with 100, a message costs the broker and the client a fifth more time
	fetchMessagesMax = 1000
	closeDelay       = 100 * time.Millisecond // a returned message waits until the connection is closed
)

const defaultConcurrency = 1

// ConsumeOptions are the options of a consumer. All zero values mean the defaults.
type ConsumeOptions struct {
	StartOptions
	// GroupName: each message goes to one member of this group: "default".
	GroupName string
	// ForceDeliver: the group starts again.
	ForceDeliver bool
	// FixedTags: Tags apply to the whole group. Other messages count neither for lag nor retention.
	FixedTags bool
	// AckWait: another member gets the messages of a program that does not respond for this time: that of the mailbox, or 30 s.
	AckWait time.Duration
	// ManualAck: the program calls Message.Ack itself. By default, the consumer acknowledges a message when the loop
	// requests the next one, or when the function returns.
	ManualAck bool
	// NumMsgs is the maximum number of messages fetched ahead: 250. Slow work is fetched one by one.
	NumMsgs int
	// MaxWait says how long one FETCH waits for messages: 5 s.
	MaxWait time.Duration
	// Concurrency says how many calls of a function run at the same time. By default 1, and a parent whose subtasks are
	// blocked does not count.
	Concurrency int
	// SealedOnly: messages that are not sealed become dead letters, like those that the client cannot open. If the client has no
	// key, the consumer ends with an error that has the code NO_KEY.
	SealedOnly bool
	// UntilEmpty: the consumer ends when the group has no more messages, for example in a program that a webhook wakes.
	UntilEmpty bool
	// Version names the code of a worker: MQ9_WORKER_VERSION. A paused task continues when a worker of another version connects.
	Version string
	// Strict: a task pauses at each difference from its journal, also at one that is otherwise a warning.
	Strict bool
	// UnbatchedOutput: each part of live output leaves at once. By default, the parts after the
	// first one wait up to 100 ms to share a request.
	UnbatchedOutput bool
}

// Consumer reads one mailbox as a member of a consumer group: it fetches ahead, hands out messages, keeps their leases,
// acknowledges them, and survives reconnects. Delivery is at least once. Client.Consume and Client.Work create it.
type Consumer struct {
	closing sync.Mutex // a drain and its deadline wait for the same requests

	client      *commands
	keeper      *leaseKeeper
	heartbeats  *heartbeats
	mailAddress string
	served      string // the address for which the heartbeats count it as a worker
	options     ConsumeOptions
	workers     *workers
	worker      string            // their name
	version     string            // a random one lets each new worker try a paused task once
	pattern     *pattern          // nil for one mailbox
	loop        *pattern          // not nil for a member in a loop over a pattern
	inflight    *inflightMessages // the lock of the keeper protects it and the next three fields
	unhandled   map[string][]returned
	failure     error
	window      *window // the open one
	acks        *ackSender
	hasMessages *event // also set at the end, as is the next one
	hasCapacity *event
	isStopping  *event
	drainEnd    drainDeadline
	isCancelled *event
	ended       *event
	fetched     *event // the last FETCH has its response
	fetching    context.Context
	stopFetch   context.CancelFunc
	starting    sync.Once
	hasFailed   bool // the last FETCH: its reply may have leased messages to this connection
	onStart     func(*Consumer)
}

func newConsumer(
	client *Client,
	mailAddress string,
	options ConsumeOptions,
	function WorkFunc,
) *Consumer {
	options.GroupName = orDefault(options.GroupName, defaultGroup)
	if options.UntilEmpty {
		options.MaxWait = orDefault(options.MaxWait, emptyWait)
	}
	options.MaxWait = orDefault(options.MaxWait, defaultWait)
	concurrency := orDefault(options.Concurrency, defaultConcurrency)
	limit := min(orDefault(options.NumMsgs, fetchAheadMax), fetchMessagesMax)
	c := &Consumer{
		client:      &client.commands,
		keeper:      client.keeper,
		mailAddress: mailAddress,
		options:     options,
		inflight: newInflightMessages(
			limit,
			concurrency,
		),
		unhandled:   map[string][]returned{},
		hasMessages: newEvent(),
		hasCapacity: newEvent(),
		isStopping:  newEvent(),
		isCancelled: newEvent(),
		ended:       newEvent(),
		fetched:     newEvent(),
		onStart:     client.onConsumerStarted,
		heartbeats:  client.heartbeats,
	}
	c.fetching, c.stopFetch = context.WithCancel(context.Background())
	c.acks = newAckSender(c)
	if function != nil {
		c.workers, c.worker = newWorkers(c, function, concurrency), workerName()
		c.options.Version = orDefault(
			options.Version,
			strings.TrimSpace(os.Getenv("MQ9_WORKER_VERSION")),
		)
		c.version = orDefault(c.options.Version, randomHex(8))
	}
	if isPattern(mailAddress) {
		newMember := func(address string) *Consumer { return newConsumer(client, address, options, function) }
		c.pattern = &pattern{parent: c, newMember: newMember, members: map[string]*Consumer{}}
	}
	return c
}

func (c *Consumer) lock() *sync.Mutex { return &c.keeper.mu }

func (c *Consumer) start() {
	c.starting.Do(func() {
		c.onStart(c)
		if c.pattern != nil {
			go c.pattern.run()
			return
		}
		if c.workers != nil {
			c.served = c.heartbeats.onWorkerStarted(c.mailAddress)
		}
		go c.run()
	})
}

// Messages returns the messages for a loop:
//
//	for message, err := range consumer.Messages(ctx) { ... }
//
// The consumer acknowledges a message when the loop requests the next one. Leaving the loop stops the consumer. The
// current message is then acknowledged only if the program called Message.Ack, because the consumer cannot know whether
// it was handled. The loop ends after an error.
func (c *Consumer) Messages(ctx context.Context) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		c.start()
		defer c.Stop()
		for {
			source, message, err := c.nextForLoop(ctx)
			if err != nil {
				yield(nil, err)
				return
			}
			if message == nil || !yield(message, nil) {
				return
			}
			source.onHandled(message) // the loop has requested the next message
		}
	}
}

// nextForLoop also returns the consumer that has fetched the message.
func (c *Consumer) nextForLoop(ctx context.Context) (*Consumer, *Message, error) {
	if c.pattern != nil {
		return c.pattern.next(ctx)
	}
	message, err := c.next(ctx)
	return c, message, err
}

// Wait waits until the consumer has ended, and returns the error that ended it.
func (c *Consumer) Wait() error {
	<-c.ended.done()
	return c.err()
}

func (c *Consumer) err() error {
	c.lock().Lock()
	defer c.lock().Unlock()
	return c.failure
}

// Drain finishes the running work, then stops.
//
// The consumer fetches no more messages and returns the buffered ones to the group. It waits until the functions (or
// the body of the loop) have finished their current messages, and acknowledges them. In the body of the loop, use break
// instead. A task with steps goes to another worker before its next step. If there is none, it
// continues for up to 30 s.
// If the function itself calls Drain, it does not wait for itself.
func (c *Consumer) Drain() {
	c.stopFetching()
	c.lock().Lock()
	c.unhandled["release"] = append(c.unhandled["release"], c.inflight.clearBuffer()...)
	c.lock().Unlock()
	if c.workers == nil || !isInFunction() {
		c.waitStarted()
	}
}

// Stop stops now: it cancels the functions, acknowledges the handled messages, and returns all others. Further calls
// have no effect.
func (c *Consumer) Stop() {
	c.drainEnd.limit(time.Now())
	c.stopFetching()
	c.isCancelled.set()
	c.waitStarted()
}

// waitStarted waits for the end of a consumer that was started.
func (c *Consumer) waitStarted() {
	c.starting.Do(func() { c.ended.set(); c.fetched.set() })
	<-c.ended.done()
}

// close stops because the client closes. Returned messages wait until then, so that a waiting FETCH does not get them.
func (c *Consumer) close() {
	c.Stop()
	c.stopFetch()
	<-c.fetched.done()
	c.closing.Lock()
	defer c.closing.Unlock()
	c.returnUnhandled(closeDelay)
}

func (c *Consumer) stopFetching() {
	c.drainEnd.limit(time.Now().Add(drainTimeout))
	c.isStopping.set()
	c.hasMessages.set()
	c.hasCapacity.set()
	c.loop.requestTurn(c)
	c.lock().Lock()
	defer c.lock().Unlock()
	if c.window != nil {
		c.window.changed.set()
	}
}

func (c *Consumer) run() {
	go c.fetchMessages()
	go c.acks.run()
	worked := make(chan struct{})
	if c.workers != nil {
		go func() { c.workers.run(); close(worked) }()
	}
	select {
	case <-worked:
	case <-c.isCancelled.done():
	}
	c.stopFetching()
	c.lock().Lock()
	c.unhandled["release"] = append(c.unhandled["release"], c.inflight.clearBuffer()...)
	outcome := "release"
	if c.workers == nil {
		outcome = "retry" // a loop may have ended because it failed; then the attempt must count, or the message returns for ever
	}
	c.unhandled[outcome] = append(c.unhandled[outcome], c.inflight.clearUnfinished()...)
	c.lock().Unlock()
	if c.workers != nil {
		c.workers.stop()
		c.heartbeats.onWorkerEnded(c.served, c.err())
	}
	c.acks.finish()
	c.ended.set()
}

// --- Fetching -------------------------------------------------------------------------------------------------------

// fetchMessages fetches until the consumer stops, then returns the messages that no worker has handled.
func (c *Consumer) fetchMessages() {
	defer c.fetched.set()
	c.fetchUntilStopped()
	for range 2 {
		if c.fetching.Err() != nil {
			return
		}
		c.returnUnhandled(0)
		<-c.ended.done()
	}
}

func (c *Consumer) fetchUntilStopped() {
	if err := c.client.keys.requireOwn(); err != nil && c.options.SealedOnly {
		c.onFailure(err)
		return
	}
	pauses := newBackoff()
	var windowLease time.Duration // above 0 if the last FETCH has probably found the last messages
	for isFirst := true; !c.isStopping.happened(); {
		c.lock().Lock()
		// Other members of the group can have the buffered messages if the workers do not keep up.
		c.unhandled["release"] = append(
			c.unhandled["release"],
			c.inflight.stopWaiting(time.Now())...)
		c.unhandled["release"] = append(c.unhandled["release"], c.inflight.clearSurplus()...)
		count, isBuffering := c.inflight.fetchSize(), len(c.inflight.buffer) > 0
		if count == 0 {
			c.hasCapacity.clear()
		}
		c.lock().Unlock()
		c.returnUnhandled(0)
		switch {
		case c.isStopping.happened():
			return
		case count > 0:
		case isBuffering:
			c.hasCapacity.waitFor(
				stalled,
			) // until a worker takes a message, or until they have waited too long
			continue
		default:
			<-c.hasCapacity.done()
			continue
		}
		if windowLease > 0 && !c.options.UntilEmpty {
			c.useWindow(windowLease)
			windowLease = 0
			continue
		}
		var err error
		windowLease, err = c.fetch(count, isFirst)
		if failure := (*Error)(nil); errors.As(err, &failure) && failure.Retryable() {
			c.client.logger.Warn(
				"mq9: cannot fetch; retrying",
				"mailbox",
				publicAddress(c.mailAddress),
				"error",
				err,
			)
			c.isStopping.waitFor(max(pauses.next(), failure.RetryAfter))
			continue
		}
		if err != nil {
			c.onFailure(err)
			return
		}
		isFirst, pauses = false, newBackoff()
	}
}

// fetch fetches up to count messages. If a window should get the next ones, it returns the length of their lease.
func (c *Consumer) fetch(count int, isFirst bool) (time.Duration, error) {
	c.lock().Lock()
	c.inflight.onFetchSent()
	wasIdle := len(c.inflight.leases) == 0
	c.lock().Unlock()
	result, err := c.client.fetchLeased(c.fetching, c.mailAddress, FetchOptions{
		StartOptions: c.options.StartOptions,
		GroupName:    c.options.GroupName,
		FixedTags:    c.options.FixedTags,
		NumMsgs:      count,
		MaxWait:      c.options.MaxWait,
		ForceDeliver: c.options.ForceDeliver &&
			isFirst,
		AckWait: c.options.AckWait,
		Hold:    !c.hasFailed || !wasIdle, // without it, running work would be delivered again
		Fence:   true,
		worker:  c.worker,
		version: c.version,
	})
	c.hasFailed = err != nil
	messages := result.messages
	if err == nil && len(messages) == 0 && wasIdle && c.options.UntilEmpty {
		err = c.stopIfEmpty()
	}
	if err != nil {
		return 0, err
	}
	if len(messages) == 0 {
		c.lock().Lock()
		defer c.lock().Unlock()
		if len(c.inflight.leases) > 0 {
			return 0, nil
		}
		return result.lease, nil
	}
	isRead := len(messages) < count || count <= c.inflight.workers
	if messages = c.withoutEarly(messages); len(messages) == 0 {
		return 0, nil
	}
	generation := c.client.connection.generation()
	c.lock().Lock()
	defer c.lock().Unlock()
	c.take(
		messages,
		newLease(
			c.mailAddress,
			c.options.GroupName,
			messages[0].Fence,
			result.lease,
			generation,
			c.onLost,
		),
	)
	c.unhandled["release"] = append(c.unhandled["release"], c.inflight.clearSurplus()...)
	if !isRead || !c.takesUnasked() {
		return 0, nil
	}
	return result.lease, nil
}

// takesUnasked reports whether messages may arrive while others are in flight. If not, the consumer has a window only while it
// is idle. The caller holds the lock.
func (c *Consumer) takesUnasked() bool {
	return !c.options.ManualAck && len(c.options.Tags) == 0 && !c.inflight.needsFetch(time.Now())
}

// stopIfEmpty ends the consumer, unless messages wait although a FETCH has got none, for example because of a rate limit.
func (c *Consumer) stopIfEmpty() error {
	// Unless the tags are fixed, the broker also counts messages with other tags.
	if len(c.options.Tags) == 0 || c.options.FixedTags {
		info, err := c.client.MailboxInfo(c.fetching, c.mailAddress)
		hasBacklog := func(group GroupInfo) bool { return group.Name == c.options.GroupName && group.Lag > group.Unacked }
		if !errors.Is(err, ErrForbidden) &&
			(err != nil || slices.ContainsFunc(info.Groups, hasBacklog)) {
			return err
		}
	}
	c.stopFetching()
	return nil
}

// useWindow gets messages through a window, as long as this is better than FETCH.
//
// A window does not say how long its leases are, so it asks for the length that the last FETCH has got. The broker ends it if
// the mailbox gets another length. A busy one also ends after some seconds; an idle one waits without a request or a timer.
func (c *Consumer) useWindow(length time.Duration) {
	w := newWindow(c, length)
	c.lock().Lock()
	c.window = w
	w.isIdle.Store(len(c.inflight.leases) == 0)
	c.lock().Unlock()
	end := time.Now().Add(max(c.options.MaxWait, defaultWait))
	for (w.isIdle.Load() || time.Now().Before(end)) && w.fit() {
		if w.isIdle.Load() {
			<-w.changed.done()
		} else {
			w.changed.waitFor(stalled)
		}
	}
	err := w.close() // the next FETCH gets the same error, unless it concerns only the window
	c.lock().Lock()
	defer c.lock().Unlock()
	c.window = nil
	// As after the lost reply of a FETCH. Later, the request would also end the leases that the keeper has renewed.
	c.hasFailed = errors.Is(err, errResponseLost) && c.inflight.fetchSize() > 0
}

// take: the messages of a lease have arrived. The caller holds the lock.
func (c *Consumer) take(messages []*Message, lease *lease) {
	if c.isStopping.happened() {
		for _, message := range messages {
			c.unhandled["release"] = append(
				c.unhandled["release"],
				returned{message.Fence, message.MsgID},
			)
		}
		return
	}
	for _, message := range c.inflight.add(messages, lease, time.Now()) {
		message.source = c
	}
	if len(c.inflight.handled) > 0 {
		c.acks.hasWork.set() // a message whose acknowledgement was lost
	}
	c.keeper.keep(lease)
	c.hasMessages.set()
	c.loop.requestTurn(c)
}

// onCapacity: a message is finished, so the consumer may be able to fetch, or its window may need another size.
func (c *Consumer) onCapacity() {
	c.hasCapacity.set()
	c.lock().Lock()
	defer c.lock().Unlock()
	c.window.check()
}

// withoutEarly returns messages to the group if their previous attempts still run here. Otherwise the end of those would drop the
// new ones. The result contains the other messages.
func (c *Consumer) withoutEarly(messages []*Message) []*Message {
	count, now := len(messages), time.Now()
	c.lock().Lock()
	messages = slices.DeleteFunc(messages, func(message *Message) bool {
		isEarly := c.inflight.isNextAttempt(message, now)
		if isEarly {
			c.unhandled["release"] = append(
				c.unhandled["release"],
				returned{message.Fence, message.MsgID},
			)
		}
		return isEarly
	})
	c.lock().Unlock()
	if len(messages) < count {
		c.returnUnhandled(nextAttemptDelay)
	}
	return messages
}

// onFailure ends the consumer with an error that a retry cannot fix. A loop returns it, and so does Wait.
func (c *Consumer) onFailure(err error) {
	if c.isStopping.happened() {
		return
	}
	c.lock().Lock()
	c.failure = err
	c.lock().Unlock()
	c.stopFetching()
	if c.workers != nil {
		c.client.logger.Error(
			"mq9: a consumer ends",
			"mailbox",
			publicAddress(c.mailAddress),
			"error",
			err,
		)
		c.isCancelled.set()
	}
}

// returnUnhandled returns messages to the group, so that other members do not have to wait until the leases expire.
func (c *Consumer) returnUnhandled(delay time.Duration) {
	type key struct{ outcome, fence string }
	batches := map[key][]int64{}
	c.lock().Lock()
	for outcome, messages := range c.unhandled {
		for _, message := range messages {
			batches[key{outcome, message.fence}] = append(
				batches[key{outcome, message.fence}],
				message.msgID,
			)
		}
		delete(c.unhandled, outcome)
	}
	c.lock().Unlock()
	for key, ids := range batches {
		options := AckOptions{Outcome: key.outcome, Fence: key.fence, Delay: orDefault(delay, Now)}
		// If this fails, the group gets the messages when their leases expire.
		_ = c.client.sendAck(context.Background(), c.mailAddress, c.options.GroupName, ids, options)
	}
}

// --- Handling -------------------------------------------------------------------------------------------------------

// next returns the next message, or nil at the end.
func (c *Consumer) next(ctx context.Context) (*Message, error) {
	for !c.isStopping.happened() {
		if message := c.nextBuffered(ctx); message != nil {
			return message, nil
		}
		if err := c.waitForMessages(ctx); err != nil {
			return nil, err
		}
	}
	return nil, c.err()
}

// waitForMessages also returns when the consumer stops.
func (c *Consumer) waitForMessages(ctx context.Context) error {
	select {
	case <-c.hasMessages.done():
	case <-c.isStopping.done():
	case <-ctx.Done():
		if !c.isStopping.happened() {
			return ctx.Err()
		}
	}
	return nil
}

// nextBuffered returns nil if no message is there.
func (c *Consumer) nextBuffered(ctx context.Context) *Message {
	for !c.isStopping.happened() {
		c.lock().Lock()
		message := c.inflight.next(time.Now())
		if message == nil && !c.isStopping.happened() {
			c.hasMessages.clear()
		}
		isFinished := message != nil && c.inflight.isFinished(message)
		if isFinished {
			c.inflight.onHandled(message, time.Now())
			c.acks.hasWork.set()
		}
		c.lock().Unlock()
		c.hasCapacity.set()
		if isFinished {
			continue
		}
		if message == nil {
			break
		}
		reason := refusal(message, c.options.SealedOnly)
		if reason == "" {
			return message
		}
		c.refuse(ctx, message, reason)
	}
	return nil
}

// addParents changes inflightMessages.parents.
func (c *Consumer) addParents(count int) {
	c.lock().Lock()
	c.inflight.parents += count
	c.lock().Unlock()
	c.onCapacity()
}

// refuse makes a message a dead letter, or lets its task wait for a missing key.
func (c *Consumer) refuse(ctx context.Context, message *Message, reason string) {
	if err := c.giveBack(ctx, message, refusingAck(c.client.logger, message, reason)); err != nil {
		c.client.logger.Warn(
			"mq9: a message is delivered again when its lease expires",
			"msg_id",
			message.MsgID,
			"error",
			err,
		)
	}
}

// leaseOf returns the lease of this attempt, or nil if its message is lost, overdue or acknowledged.
func (c *Consumer) leaseOf(message *Message) *lease {
	c.lock().Lock()
	defer c.lock().Unlock()
	if message.isOverdue || c.inflight.isReplaced(message) {
		return nil
	}
	return c.inflight.leases[message.MsgID]
}

// onOverdue: the attempt has reached its time limit. Its lease is not renewed, also if the function needs long to end.
func (c *Consumer) onOverdue(message *Message) {
	c.lock().Lock()
	defer c.lock().Unlock()
	message.isOverdue = true
	if lease := c.inflight.leases[message.MsgID]; lease != nil && !c.inflight.isReplaced(message) {
		delete(lease.unfinished, message.MsgID)
	}
}

// onHandled: the program has finished with a message.
func (c *Consumer) onHandled(message *Message) {
	if c.options.ManualAck {
		c.lock().Lock()
		if !c.inflight.isReplaced(message) {
			c.inflight.onKept(message.MsgID, time.Now())
		}
		c.lock().Unlock()
	} else {
		c.acks.add(message)
	}
	c.onCapacity()
}

// onReported: the broker knows the outcome of a message, so it needs no acknowledgement. With isDropped, the program
// has only stopped its work, and the broker may deliver the message again.
func (c *Consumer) onReported(message *Message, isDropped bool) {
	c.lock().Lock()
	if c.inflight.isReplaced(message) {
		c.lock().Unlock()
		return
	}
	lease := c.inflight.onReturned(message.MsgID, time.Now())
	if isDropped {
		c.window.onDropped()
		if lease != nil &&
			lease.fence != message.Fence { // the next attempt has arrived meanwhile, and no worker has got it
			c.unhandled["release"] = append(
				c.unhandled["release"],
				returned{lease.fence, message.MsgID},
			)
			defer c.returnUnhandled(0)
		}
	} else {
		c.inflight.onAcknowledged(message.MsgID)
	}
	c.lock().Unlock()
	c.onCapacity()
}

// onDeliveryPaused returns the prefetched messages, so that they do not start during the pause.
func (c *Consumer) onDeliveryPaused() {
	c.lock().Lock()
	c.unhandled["release"] = append(c.unhandled["release"], c.inflight.clearBuffer()...)
	c.lock().Unlock()
	c.returnUnhandled(0)
	c.onCapacity()
}

// onLost: another worker has the message, or will get it, or its task has ended.
func (c *Consumer) onLost(msgID int64, reason error) {
	c.lock().Lock()
	isInProgress := c.inflight.onLost(msgID)
	c.window.onDropped()
	c.lock().Unlock()
	if isInProgress {
		c.client.logger.Warn(
			"mq9: the program should stop its work on a message",
			"msg_id",
			msgID,
			"error",
			reason,
		)
	}
	if c.workers != nil {
		c.workers.stopFunction(msgID, reason)
	}
}

func (c *Consumer) ack(ctx context.Context, message *Message) (bool, error) {
	c.lock().Lock()
	if c.ended.happened() {
		c.lock().Unlock()
		options := AckOptions{Outcome: "done", Fence: message.Fence}
		err := c.client.sendAck(
			ctx,
			c.mailAddress,
			c.options.GroupName,
			[]int64{message.MsgID},
			options,
		)
		if errors.Is(err, ErrDeliveryLost) {
			return false, nil
		}
		return err == nil, err
	}
	if message.isOverdue || !c.inflight.onHandled(message, time.Now()) {
		c.lock().Unlock()
		return false, nil
	}
	waiter := make(chan ackResult, 1)
	c.acks.waiters[message.MsgID] = append(c.acks.waiters[message.MsgID], waiter)
	c.lock().Unlock()
	c.acks.confirmSoon() // it may be reported already
	c.onCapacity()
	select {
	case result := <-waiter:
		if result.isAcknowledged {
			message.source = acknowledged{}
		}
		return result.isAcknowledged, result.err
	case <-ctx.Done():
		return false, ctx.Err()
	}
}

func (c *Consumer) nack(ctx context.Context, message *Message, options NackOptions) error {
	return c.giveBack(
		ctx,
		message,
		AckOptions{Outcome: "retry", Delay: options.Delay, Reason: options.Reason},
	)
}

// giveBack returns a message to the group.
func (c *Consumer) giveBack(ctx context.Context, message *Message, options AckOptions) error {
	var lease *lease
	c.lock().Lock()
	isOverdue := message.isOverdue
	if !isOverdue && !c.inflight.isReplaced(message) {
		lease = c.inflight.onReturned(message.MsgID, time.Now())
	}
	c.lock().Unlock()
	c.onCapacity()
	if lease == nil {
		if isOverdue || message.Fence == "" || c.ended.happened() {
			return nil
		}
		options.Fence = message.Fence // an earlier call may have failed
		err := c.client.sendAck(
			ctx,
			c.mailAddress,
			c.options.GroupName,
			[]int64{message.MsgID},
			options,
		)
		if errors.Is(err, ErrRequest) {
			return nil // the group has the message already
		}
		return err
	}
	options.Fence = lease.fence
	return c.client.sendAck(
		ctx,
		c.mailAddress,
		c.options.GroupName,
		[]int64{message.MsgID},
		options,
	)
}
