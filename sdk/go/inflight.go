package mq9

import (
	"maps"
	"slices"
	"time"
)

const (
	soon           = 250 * time.Millisecond // a person does not notice this delay, and a fetch takes about 1 % of it
	stalled        = time.Second
	decay          = 0.8 // after a slow message, the window grows again by a quarter with each fast one
	burstMessages  = 16  // within burstTime: for so many, the reply to a FETCH is cheaper than a window
	burstTime      = 5 * time.Millisecond
	afterBurst     = time.Second
	pendingAcksMax = 2000 // of messages, except those of the current window
)

// returned is a message that goes back to the group.
type returned struct {
	fence string
	msgID int64
}

// inflightMessages are the messages that one consumer has fetched and not acknowledged yet: a state machine with
// explicit time.
//
// A message is *in flight* from the FETCH that delivered it until its acknowledgement is durable or the consumer
// returned it to the group. It passes three states: buffered, in progress (the program handles it), handled. With
// ManualAck, it is *kept* instead of handled, until the program acknowledges it. After an acknowledgement without a reply, it
// is *reported*.
//
// The consumer holds only messages that its workers can start soon, because other members of the group could start them
// now. The *window* is the number of messages that the workers handle in that time, calculated from the slowest of the
// latest messages. So slow work is fetched one by one, and fast work in batches. From the first message with a time limit
// or a rate limit on, the window is one message for each worker. mq9/client/consumers/inflight.py explains all rules.
type inflightMessages struct {
	limit         int
	workers       int
	parents       int              // the messages in progress that wait for subtasks in this mailbox; they occupy no worker
	leases        map[int64]*lease // of every message in flight
	firstFences   map[int64]string // of the messages that continue under a new lease
	buffer        []*Message
	started       map[int64]time.Time // the messages in progress
	handled       map[int64]*Message  // not acknowledged yet
	reported      map[int64]*Message  // acknowledged, but the broker has not confirmed it
	kept          map[int64]bool      // the program will acknowledge these messages itself
	finished      map[int64]time.Time // the create times of messages; see onAckRejected
	acknowledged  map[int64]bool      // since the last FETCH was sent, whose reply may still contain them
	slowest       float64             // seconds for one message; until the first one is handled, assume slow work
	waitingSince  time.Time           // when the workers last kept up, or when the buffer was last empty
	isUnbuffered  bool                // since a message that must not wait
	arrivals      int                 // since arrivalsSince
	arrivalsSince time.Time
	batchesUntil  time.Time
}

// newInflightMessages: limit is the largest window, and workers handle messages at the same time.
func newInflightMessages(limit, workers int) *inflightMessages {
	return &inflightMessages{
		limit: max(
			limit,
			workers,
		),
		workers:      workers,
		leases:       map[int64]*lease{},
		started:      map[int64]time.Time{},
		handled:      map[int64]*Message{},
		reported:     map[int64]*Message{},
		kept:         map[int64]bool{},
		finished:     map[int64]time.Time{},
		acknowledged: map[int64]bool{},
		firstFences:  map[int64]string{},
		slowest:      soon.Seconds(),
	}
}

// window returns how many messages may be buffered or in progress.
func (f *inflightMessages) window() int {
	if f.parents > 0 {
		return f.workers + f.parents
	}
	window := float64(f.limit)
	if f.slowest > 0 {
		window = min(window, float64(f.workers)*soon.Seconds()/f.slowest)
	}
	return min(f.limit, max(f.workers, int(window)))
}

// unfinishedCount returns how many messages are buffered or in progress.
func (f *inflightMessages) unfinishedCount() int { return len(f.buffer) + len(f.started) }

// outside returns how many of them have not arrived in this window.
func (f *inflightMessages) outside(w *window) int {
	count := 0
	add := func(id int64) {
		if lease := f.leases[id]; lease == nil || lease.window != w {
			count++
		}
	}
	for _, message := range f.buffer {
		add(message.MsgID)
	}
	for id := range f.started {
		add(id)
	}
	return count
}

// needsFetch reports whether messages must not wait, or have recently arrived in a burst. Then a busy consumer has no window.
func (f *inflightMessages) needsFetch(now time.Time) bool {
	return f.isUnbuffered || f.parents > 0 || now.Before(f.batchesUntil)
}

// fetchSize returns how many messages to fetch: if the consumer fetches ahead, none until half of the window is free.
func (f *inflightMessages) fetchSize() int {
	if len(f.handled)+len(f.kept) >= pendingAcksMax {
		return 0
	}
	window := f.window()
	free := window - f.unfinishedCount()
	if free > 0 && (window == f.workers+f.parents || 2*free >= window) {
		return free
	}
	return 0
}

// onFetchSent: the reply to this FETCH cannot contain messages that were acknowledged before.
func (f *inflightMessages) onFetchSent() { clear(f.acknowledged) }

// add buffers the new messages of a FETCH reply and returns them. The others continue under the new lease.
func (f *inflightMessages) add(messages []*Message, lease *lease, now time.Time) []*Message {
	if now.Sub(f.arrivalsSince) > burstTime {
		f.arrivals, f.arrivalsSince = 0, now
	}
	if f.arrivals += len(messages); f.arrivals >= burstMessages {
		f.batchesUntil = now.Add(afterBurst)
	}
	var added []*Message
	lease.arrived = now
	for _, message := range messages {
		id := message.MsgID
		if mustNotWait(message) {
			f.isUnbuffered, f.limit = true, f.workers
		}
		if f.acknowledged[id] &&
			lease.outcome == "" { // a window gets no message whose ACK has arrived
			continue
		}
		f.repeatReported(id)
		old := f.leases[id]
		if old != nil {
			delete(old.unfinished, id)
			f.firstFences[id] = orDefault(f.firstFences[id], old.fence)
		}
		if old == nil || f.kept[id] {
			delete(f.kept, id)
			added = append(added, message)
		}
		f.leases[id] = lease
		if f.handled[id] == nil {
			lease.unfinished[id] = struct{}{}
		}
	}
	if len(f.buffer) == 0 {
		f.waitingSince = now
	}
	f.buffer = append(f.buffer, added...)
	return added
}

// isNextAttempt reports whether a message has arrived again because of its time limit, while the program still has the earlier
// attempt.
func (f *inflightMessages) isNextAttempt(message *Message, now time.Time) bool {
	lease := f.leases[message.MsgID]
	if _, isInProgress := f.started[message.MsgID]; !isInProgress || lease == nil {
		return false
	}
	limit := timeLimit(message)
	return limit > 0 && now.Sub(lease.arrived) >= limit-brokerIsEarlier
}

// isReplaced reports whether the lease of this message belongs to a later attempt, which the end of this one must not change.
func (f *inflightMessages) isReplaced(message *Message) bool {
	lease, fence := f.leases[message.MsgID], message.Fence
	return lease != nil && fence != "" && fence != lease.fence &&
		fence != f.firstFences[message.MsgID]
}

// next returns the next buffered message whose lease is valid. It is now in progress.
func (f *inflightMessages) next(now time.Time) *Message {
	for len(f.buffer) > 0 {
		message := f.buffer[0]
		f.buffer = f.buffer[1:]
		if lease := f.leases[message.MsgID]; lease != nil && lease.end.After(now) {
			f.started[message.MsgID] = now
			if len(f.buffer) < 2*f.window() { // the workers keep up
				f.waitingSince = now
			}
			return message
		}
		f.remove(message.MsgID)
	}
	return nil
}

// isStalled reports whether buffered messages wait because the workers have not kept up for too long.
func (f *inflightMessages) isStalled(now time.Time) bool {
	return len(f.buffer) > 0 && now.Sub(f.waitingSince) >= stalled
}

// stopWaiting forgets the buffered messages if the workers have not kept up for too long.
func (f *inflightMessages) stopWaiting(now time.Time) []returned {
	if !f.isStalled(now) {
		return nil
	}
	f.slowest = max(f.slowest, now.Sub(f.waitingSince).Seconds())
	return f.clearBuffer()
}

// onHandled: the program has handled a message. It returns false if the message was lost meanwhile.
func (f *inflightMessages) onHandled(message *Message, now time.Time) bool {
	if f.isReplaced(message) {
		return false
	}
	id := message.MsgID
	f.measure(id, now)
	lease := f.leases[id]
	if lease == nil {
		return false
	}
	delete(lease.unfinished, id)
	delete(f.kept, id)
	if f.reported[id] == nil {
		f.handled[id] = message
	}
	return true
}

// outcomeOf returns the subject that acknowledges a message in progress without a reply, if its lease is certainly valid on this
// connection.
func (f *inflightMessages) outcomeOf(id int64, generation int, now time.Time) string {
	lease := f.leases[id]
	if _, isInProgress := f.started[id]; !isInProgress || lease == nil ||
		lease.generation != generation ||
		!lease.end.After(now) {
		return ""
	}
	return lease.outcome
}

// onReported: the acknowledgement of a handled message has no reply.
func (f *inflightMessages) onReported(message *Message) {
	delete(f.handled, message.MsgID)
	f.reported[message.MsgID] = message
}

// repeatReported: the broker may have missed this acknowledgement, so it is pending again.
func (f *inflightMessages) repeatReported(id int64) {
	if message := f.reported[id]; message != nil {
		f.handled[id] = message
		delete(f.reported, id)
	}
}

// onKept: the program has finished with a message, and will acknowledge it itself.
func (f *inflightMessages) onKept(id int64, now time.Time) {
	f.measure(id, now)
	if f.leases[id] != nil && f.handled[id] == nil {
		f.kept[id] = true
	}
}

// onReturned: the message goes back to the group. The result is its lease, or nil if it was lost or acknowledged before.
func (f *inflightMessages) onReturned(id int64, now time.Time) *lease {
	if f.reported[id] != nil {
		return nil
	}
	f.measure(id, now)
	lease := f.leases[id]
	f.remove(id)
	return lease
}

// measure: a worker is free again.
func (f *inflightMessages) measure(id int64, now time.Time) {
	if started, ok := f.started[id]; ok {
		delete(f.started, id)
		f.slowest = max(now.Sub(started).Seconds(), f.slowest*decay)
	}
}

// ackBatch contains handled messages of one lease.
type ackBatch struct {
	lease    *lease
	messages []*Message
}

// pendingAcks returns the messages that are handled and not acknowledged, by their leases.
func (f *inflightMessages) pendingAcks() []*ackBatch {
	var batches []*ackBatch
	byLease := map[*lease]*ackBatch{}
	for _, id := range slices.Sorted(maps.Keys(f.handled)) {
		lease := f.leases[id]
		if byLease[lease] == nil {
			byLease[lease] = &ackBatch{lease: lease}
			batches = append(batches, byLease[lease])
		}
		byLease[lease].messages = append(byLease[lease].messages, f.handled[id])
	}
	return batches
}

// onAcknowledged: the acknowledgement is durable, or the broker has finally rejected it.
func (f *inflightMessages) onAcknowledged(id int64) {
	f.remove(id)
	f.acknowledged[id] = true
}

// onAckRejected: the lease had ended, for example because the broker crashed shortly after the delivery. If the broker
// delivers the message again, a worker must get it, unless isFinished.
func (f *inflightMessages) onAckRejected(message *Message, isFinished bool) {
	f.remove(message.MsgID)
	if !isFinished {
		return
	}
	if len(f.finished) >= pendingAcksMax {
		clear(f.finished)
	}
	f.finished[message.MsgID] = message.CreateTime
}

// isFinished returns whether this consumer has handled the message before, and needs only to acknowledge it again.
func (f *inflightMessages) isFinished(message *Message) bool {
	created, ok := f.finished[message.MsgID]
	delete(f.finished, message.MsgID)
	return ok && created.Equal(message.CreateTime)
}

// remove forgets a message, for example because it is lost. The broker may deliver it again.
func (f *inflightMessages) remove(id int64) {
	if lease := f.leases[id]; lease != nil {
		delete(lease.unfinished, id)
	}
	delete(f.leases, id)
	delete(f.firstFences, id)
	delete(f.started, id)
	delete(f.handled, id)
	delete(f.reported, id)
	delete(f.kept, id)
}

// onLost: another worker has the message, or will get it. It returns whether the message is in progress here.
func (f *inflightMessages) onLost(id int64) bool {
	_, isInProgress := f.started[id]
	f.buffer = slices.DeleteFunc(
		f.buffer,
		func(message *Message) bool { return message.MsgID == id },
	)
	f.remove(id)
	return isInProgress
}

// clearBuffer forgets the buffered messages.
func (f *inflightMessages) clearBuffer() []returned { return f.shortenBuffer(0) }

// clearSurplus forgets the buffered messages for which no worker is free, if messages must not wait.
func (f *inflightMessages) clearSurplus() []returned {
	if !f.isUnbuffered {
		return nil
	}
	return f.shortenBuffer(min(len(f.buffer), max(0, f.workers+f.parents-len(f.started))))
}

func (f *inflightMessages) shortenBuffer(length int) []returned {
	var ids []int64
	for _, message := range f.buffer[length:] {
		ids = append(ids, message.MsgID)
	}
	f.buffer = slices.Delete(f.buffer, length, len(f.buffer))
	return f.forget(ids)
}

// clearUnfinished forgets the messages that were handed out, and are neither handled nor returned.
func (f *inflightMessages) clearUnfinished() []returned {
	var ids []int64
	for id := range f.started {
		ids = append(ids, id)
	}
	for id := range f.kept {
		ids = append(ids, id)
	}
	return f.forget(ids)
}

func (f *inflightMessages) forget(ids []int64) []returned {
	var messages []returned
	for _, id := range ids {
		// A message without a lease was delivered again after a failure of the broker, and acknowledged meanwhile.
		if lease := f.leases[id]; lease != nil {
			messages = append(messages, returned{lease.fence, id})
		}
		f.remove(id)
	}
	return messages
}
