package mq9

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	beyondWorkers      = 16 // messages that a window holds while all workers are busy, so that they never wait for the network
	windowCloseTimeout = 2 * time.Second
)

// window is a FETCH that stays open, so that each message arrives at once and needs no request of its own.
//
// A window saves requests while messages arrive one by one. For many messages at once, ordinary FETCHes are cheaper, because one
// reply contains all of them. So a consumer alternates:
//
//	a FETCH has found the last messages    a window opens
//	it is full, and the workers are fast   it grows, up to beyondWorkers more than there are workers
//	    and it cannot grow                 it closes, and the consumer fetches the rest in batches
//	many messages arrive together          it closes too
//	the workers have become slow           it shrinks: other members of the group can have the messages
//
// A consumer whose messages must not arrive unasked has a window only while it is idle.
type window struct {
	consumer *Consumer
	address  string
	options  FetchOptions
	request  *openRequest
	sizeMax  int
	changed  *event
	ended    *event
	isIdle   atomic.Bool // no message has been in flight since it opened

	// The lock of the keeper protects these fields.
	size      int
	isFull    bool // at some time since the last change of the size
	isBlocked bool // see onDropped
	fence     string
	sameFence int   // the latest messages with this fencing token: they have waited together in the mailbox
	failure   error // why the window has ended by itself
	isClosed  bool  // close has returned; messages can still arrive from a cluster, or from a broker that is very slow
}

// newWindow returns a window whose leases have this length. fit opens it.
func newWindow(c *Consumer, length time.Duration) *window {
	w := &window{
		consumer: c,
		sizeMax:  min(c.inflight.workers+beyondWorkers, fetchMessagesMax),
		changed:  newEvent(),
		ended:    newEvent(),
		options: FetchOptions{
			StartOptions: c.options.StartOptions,
			GroupName:    c.options.GroupName,
			FixedTags:    c.options.FixedTags,
			MaxWait:      c.options.MaxWait,
			AckWait:      length,
			Hold:         true,
			Fence:        true,
			worker:       c.worker,
			version:      c.version,
		},
		address: c.client.names.known(c.mailAddress),
	}
	target, _ := subject(
		"MSG.FETCH",
		c.client.own.complete(w.address),
	) // a FETCH has checked the address
	w.request = c.client.connection.open(target, w.onReply, w.end)
	return w
}

// fit opens the window, or changes its size. It returns false if the consumer must close it.
func (w *window) fit() bool {
	w.changed.clear()
	w.consumer.lock().Lock()
	w.consumer.inflight.onFetchSent() // no reply to an earlier FETCH is on its way
	size, before := w.wantedSize(), w.size
	if w.consumer.isStopping.happened() || w.consumer.inflight.isStalled(time.Now()) {
		size = 0
	}
	if size > 0 && size != before {
		w.size, w.isFull = size, false
	}
	w.consumer.lock().Unlock()
	if size > 0 && size != before {
		w.send(size)
	}
	return size > 0
}

// wantedSize is at most 0 for no window. The caller holds the lock.
func (w *window) wantedSize() int {
	inflight := w.consumer.inflight
	soon := inflight.window()
	isWanted := w.isIdle.Load() || w.consumer.takesUnasked()
	if w.ended.happened() || w.isBlocked || !isWanted ||
		(w.isFull && w.size == w.sizeMax && soon > w.size) {
		return 0
	}
	capacity := min(soon, w.sizeMax)
	if w.size == 0 || 2*soon < w.size {
		return capacity - inflight.outside(w)
	}
	least := min(2*w.size, w.sizeMax) // a smaller step is not worth a request
	if w.size < inflight.workers {
		least = w.size + 1
	}
	if w.isFull && capacity >= least {
		if larger := capacity - inflight.outside(w); larger >= least {
			return larger
		}
	}
	return w.size
}

func (w *window) send(size int) {
	options := w.options
	options.NumMsgs = max(size, 1)
	config := map[string]any{"window": size, "hold": true}
	if w.consumer.options.AckWait <= 0 {
		config["mailbox_ack_wait"] = true
	}
	body, err := fetchBody(options, config)
	if err == nil {
		err = w.request.send(body)
	}
	if err != nil {
		w.end(err)
	}
}

// check wakes the consumer if the window needs another size. The caller holds the lock, and w can be nil.
func (w *window) check() {
	if w != nil && w.wantedSize() != w.size {
		w.changed.set()
	}
}

// onDropped: the consumer has dropped a message, which would keep its place in this window until its lease ends. The caller
// holds the lock, and w can be nil.
func (w *window) onDropped() {
	if w != nil {
		w.isBlocked = true
		w.changed.set()
	}
}

// close ends the window, and waits for the messages that are on their way. It returns why the window has ended by itself.
func (w *window) close() error {
	// Also after the last reply, because a request that was on its way may have opened the window again.
	if w.size > 0 { // only this goroutine changes the size
		w.send(0)
		timer := w.consumer.client.congestion.afterFunc(windowCloseTimeout, w.ended.set)
		<-w.ended.done()
		timer.stop()
	}
	w.request.end()
	w.consumer.lock().Lock()
	defer w.consumer.lock().Unlock()
	w.isClosed = true
	return w.failure
}

// end: the last reply has arrived, or the connection is lost.
func (w *window) end(err error) {
	w.consumer.lock().Lock()
	w.failure = errors.Join(w.failure, err)
	w.consumer.lock().Unlock()
	w.ended.set()
	w.changed.set()
}

func (w *window) onReply(reply *nats.Msg) {
	switch {
	case reply.Reply != "":
		w.take(streamedMessage(reply.Header, reply.Data), reply.Reply)
	case reply.Header.Get(statusHeader) == streamEnd:
		w.end(nil)
	default:
		w.end(decode(reply.Data, &struct{}{}))
	}
}

// take hands a message to the consumer. outcome is the subject that acknowledges it.
func (w *window) take(message *Message, outcome string) {
	c, messages := w.consumer, []*Message{message}
	c.client.received(messages, w.address, true)
	lease := newLease(
		c.mailAddress,
		c.options.GroupName,
		message.Fence,
		w.options.AckWait,
		w.request.generation,
		c.onLost,
	)
	lease.window, lease.outcome = w, outcome
	c.lock().Lock()
	defer c.lock().Unlock()
	c.take(messages, lease)
	if w.isIdle.Swap(false) {
		w.changed.set()
	}
	if w.isClosed && c.isStopping.happened() {
		go c.returnUnhandled(0) // its reply needs this goroutine
	}
	if lease.fence != w.fence {
		w.fence, w.sameFence = lease.fence, 0
	}
	w.sameFence++
	// Fast workers finish the first messages of a full window before the last ones arrive.
	w.isFull = w.isFull || c.inflight.unfinishedCount() >= w.size || 2*w.sameFence > w.size
	w.check()
}
