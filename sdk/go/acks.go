package mq9

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	ackDelay       = 10 * time.Millisecond
	confirmAfter   = 500 * time.Millisecond
	confirmTimeout = 2 * time.Second // shorter than a lease survives its connection: a confirmation has no fencing token
	reportedMax    = 200             // acknowledgements that are not confirmed
)

type ackResult struct {
	isAcknowledged bool
	err            error
}

// ackSender acknowledges the handled messages of one consumer, in batches, and wakes the callers of wait.
//
// The messages that are handled within ackDelay share a request and an fsync. While the broker is not available, the
// acknowledgements wait, and the consumer stops fetching when too many of them wait (inflight.go).
//
// A message of a window has a subject of its own for this, so its acknowledgement is sent at once, and has no reply. The sender
// *confirms* such acknowledgements together: after confirmAfter, or when there are many. If the connection breaks before, it
// sends them again as ordinary ones.
type ackSender struct {
	consumer    *Consumer
	hasWork     *event
	isFinishing *event
	ended       *event // of run
	mustConfirm atomic.Bool
	waiters     map[int64][]chan ackResult // by message; the lock of the keeper protects it and the next fields
	timer       *time.Timer                // for the next confirmation
	unanswered  []*ackBatch                // the broker recognizes only the same batch again
}

func newAckSender(consumer *Consumer) *ackSender {
	return &ackSender{
		consumer:    consumer,
		hasWork:     newEvent(),
		isFinishing: newEvent(),
		ended:       newEvent(),
		waiters:     map[int64][]chan ackResult{},
	}
}

// add acknowledges a handled message, at once or with the next batch.
func (s *ackSender) add(message *Message) {
	c := s.consumer
	generation, now := c.client.connection.generation(), time.Now()
	c.lock().Lock()
	outcome := c.inflight.outcomeOf(message.MsgID, generation, now)
	if !c.inflight.onHandled(message, now) || outcome == "" || s.isFinishing.happened() {
		c.lock().Unlock()
		s.hasWork.set()
		return
	}
	c.inflight.onReported(message)
	if s.timer == nil {
		s.timer = time.AfterFunc(confirmAfter, s.confirmSoon)
	}
	areMany := len(c.inflight.reported) >= reportedMax
	c.lock().Unlock()
	if err := c.client.connection.publish(outcome, "", nil); err != nil || areMany {
		s.confirmSoon()
	}
}

func (s *ackSender) confirmSoon() {
	s.mustConfirm.Store(true)
	s.hasWork.set()
}

// run sends acknowledgements until finish is called.
func (s *ackSender) run() {
	defer s.ended.set()
	for pauses := newBackoff(); !s.isFinishing.happened(); {
		<-s.hasWork.done()
		s.isFinishing.waitFor(ackDelay)
		s.hasWork.clear()
		for !s.isFinishing.happened() {
			count, err := s.sendBatch(context.Background())
			if err != nil {
				s.consumer.client.logger.Warn(
					"mq9: cannot acknowledge messages; retrying",
					"error",
					err,
				)
				s.isFinishing.waitFor(pauses.next())
				continue
			}
			pauses = newBackoff()
			if count == 0 {
				break
			}
		}
	}
}

// finish acknowledges what is handled. If the broker does not respond, it delivers these messages again.
func (s *ackSender) finish() {
	ctx, cancel := context.WithTimeout(context.Background(), s.consumer.client.timeout)
	defer cancel()
	s.isFinishing.set()
	s.hasWork.set()
	s.ended.waitFor(
		s.consumer.client.timeout,
	) // two acknowledgements of one message would look like a lost message
	s.mustConfirm.Store(true)
	hasMore := true
	for hasMore && s.ended.happened() {
		count, err := s.sendBatch(ctx)
		if err != nil {
			break
		}
		hasMore = count > 0
	}
	if hasMore {
		s.consumer.client.logger.Warn(
			"mq9: the last acknowledgements have no reply, so messages may come again",
		)
	}
	s.consumer.lock().Lock()
	defer s.consumer.lock().Unlock()
	for msgID := range s.waiters {
		s.settle(
			msgID,
			ackResult{
				err: unavailable(ErrUnavailable, "the consumer ended before the acknowledgement"),
			},
		)
	}
}

// confirm waits until the acknowledgements without a reply are durable. Those that are not confirmed are pending again.
func (s *ackSender) confirm(ctx context.Context) {
	ctx = withRequestTimeout(ctx, confirmTimeout)
	if _, hasDeadline := ctx.Deadline(); hasDeadline { // it would replace the timeout
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, confirmTimeout)
		defer cancel()
	}
	c := s.consumer
	generation := c.client.connection.generation()
	c.lock().Lock()
	if s.timer != nil {
		s.timer.Stop()
		s.timer = nil
	}
	ids := slices.Sorted(maps.Keys(c.inflight.reported))
	isConfirmed := !slices.ContainsFunc(
		ids,
		func(id int64) bool { return c.inflight.leases[id].generation != generation },
	)
	c.lock().Unlock()
	// A broker that was restarted replies too, but knows nothing of these deliveries.
	isConfirmed = isConfirmed &&
		c.client.sendAck(
			ctx,
			c.mailAddress,
			c.options.GroupName,
			ids,
			AckOptions{Outcome: "done"},
		) == nil &&
		c.client.connection.generation() == generation
	c.lock().Lock()
	defer c.lock().Unlock()
	for _, id := range ids {
		if isConfirmed {
			c.inflight.onAcknowledged(id)
			s.settle(id, ackResult{isAcknowledged: true})
		} else {
			c.inflight.repeatReported(id)
		}
	}
}

// sendBatch acknowledges what is handled, and returns the number of its leases. It returns an error if a retry may help.
func (s *ackSender) sendBatch(ctx context.Context) (int, error) {
	if s.mustConfirm.Swap(false) {
		s.confirm(ctx)
	}
	s.consumer.lock().Lock()
	batches := s.unanswered
	if s.unanswered = nil; len(batches) == 0 {
		batches = s.consumer.inflight.pendingAcks()
	}
	s.consumer.lock().Unlock()
	results := make([]error, len(batches))
	var requests sync.WaitGroup
	for index, batch := range batches {
		requests.Add(1)
		go func() {
			defer requests.Done()
			results[index] = s.acknowledge(ctx, batch.lease, batch.messages)
		}()
	}
	requests.Wait()
	s.consumer.hasCapacity.set()
	return len(batches), errors.Join(results...)
}

// acknowledge acknowledges messages of one lease. It returns an error if a retry may help.
func (s *ackSender) acknowledge(ctx context.Context, lease *lease, messages []*Message) error {
	ids := make([]int64, len(messages))
	for index, message := range messages {
		ids[index] = message.MsgID
	}
	err := s.consumer.client.sendAck(
		ctx,
		lease.mailAddress,
		lease.groupName,
		ids,
		AckOptions{Outcome: "done", Fence: lease.fence},
	)
	isLost := errors.Is(err, ErrDeliveryLost)
	if isLost && len(messages) > 1 {
		for _, message := range messages { // some of them may still be leased
			if err := s.acknowledge(ctx, lease, []*Message{message}); err != nil {
				return err
			}
		}
		return nil
	}
	s.consumer.lock().Lock()
	defer s.consumer.lock().Unlock()
	if failure := (*Error)(
		nil,
	); err != nil && !isLost &&
		(!errors.As(err, &failure) || failure.Retryable()) {
		s.unanswered = append(s.unanswered, &ackBatch{lease, messages})
		return err
	}
	for _, message := range messages {
		if latest := s.consumer.inflight.leases[message.MsgID]; isLost && latest != nil &&
			latest != lease {
			continue // it has arrived again: the next batch has it
		}
		if isLost {
			s.consumer.inflight.onAckRejected(message, len(s.waiters[message.MsgID]) == 0)
			s.settle(message.MsgID, ackResult{})
			continue
		}
		s.consumer.inflight.onAcknowledged(message.MsgID)
		s.settle(message.MsgID, ackResult{err == nil, err})
	}
	return nil
}

// settle wakes the callers of wait for a message. The caller holds the lock.
func (s *ackSender) settle(msgID int64, result ackResult) {
	for _, waiter := range s.waiters[msgID] {
		waiter <- result
	}
	delete(s.waiters, msgID)
}
