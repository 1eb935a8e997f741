package mq9

// The bytes of a link that wait for its socket, and the requests that wait for capacity among them.
//
// nats.go holds one lock while it writes, and needs the same lock to answer a PING. On a slow link,
// it would stop reading, and no caller could give up. So it writes to this queue, which never
// blocks. The limit applies earlier: a request reserves capacity before nats.go gets its bytes.

import (
	"container/list"
	"context"
	"io"
	"sync"
)

const (
	// A request that has been copied is sent even if its caller gives up, so copy little.
	writeQueueBytesMax = 1 << 20
	spareBytesMax      = 64 << 10 // a larger buffer is not kept for the next write
)

type writeQueue struct {
	hasData chan struct{} // contains an item if the writer must look at `data`
	closed  *event

	mu            sync.Mutex
	data          []byte
	unsentBytes   int // `data`, and what the socket is writing
	reservedBytes int // of requests that are about to write
	waiting       list.List
}

// reservation is a request that waits for capacity.
type reservation struct {
	sizeBytes int
	granted   chan struct{}
}

// newWriteQueue starts a goroutine that writes to the socket until the queue is closed.
func newWriteQueue(socket io.Writer) *writeQueue {
	q := &writeQueue{hasData: make(chan struct{}, 1), closed: newEvent()}
	go q.writeTo(socket)
	return q
}

// Write appends the data without waiting.
func (q *writeQueue) Write(data []byte) (int, error) {
	q.mu.Lock()
	q.data = append(q.data, data...)
	q.unsentBytes += len(data)
	q.mu.Unlock()
	select {
	case q.hasData <- struct{}{}:
	default: // the writer knows already
	}
	return len(data), nil
}

// writeTo leaves the socket open after an error: the reader can still get the server's reason.
func (q *writeQueue) writeTo(socket io.Writer) {
	var batch []byte
	for closed := q.closed.done(); ; {
		select {
		case <-q.hasData:
		case <-closed:
			return
		}
		q.mu.Lock()
		batch, q.data = q.data, batch[:0]
		q.mu.Unlock()
		if _, err := socket.Write(batch); err != nil {
			return
		}
		q.mu.Lock()
		q.unsentBytes -= len(batch)
		q.grantNext()
		q.mu.Unlock()
		if cap(batch) > spareBytesMax {
			batch = nil
		}
	}
}

// reserve waits for capacity, behind all earlier calls. Unless it returns an error, the caller writes
// its request and then calls release.
func (q *writeQueue) reserve(ctx context.Context, sizeBytes int) (err error) {
	q.mu.Lock()
	if q.waiting.Len() == 0 && q.hasCapacity(sizeBytes) {
		q.reservedBytes += sizeBytes
		q.mu.Unlock()
		return nil
	}
	own := &reservation{sizeBytes, make(chan struct{})}
	place := q.waiting.PushBack(own)
	q.mu.Unlock()

	select {
	case <-own.granted:
		return nil
	case <-ctx.Done():
		err = ctx.Err()
	case <-q.closed.done():
		err = unavailable(ErrUnavailable, "the connection broke before the request was sent")
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case <-own.granted: // at the same moment
		q.reservedBytes -= sizeBytes
	default:
		q.waiting.Remove(place)
	}
	q.grantNext()
	return err
}

func (q *writeQueue) release(sizeBytes int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.reservedBytes -= sizeBytes
	q.grantNext()
}

// hasCapacity lets a request of any size into an empty queue. The caller holds the lock.
func (q *writeQueue) hasCapacity(sizeBytes int) bool {
	usedBytes := q.unsentBytes + q.reservedBytes
	return usedBytes == 0 || usedBytes+sizeBytes <= writeQueueBytesMax
}

// grantNext admits one request at a time, which keeps their order. The caller holds the lock.
func (q *writeQueue) grantNext() {
	first := q.waiting.Front()
	if first == nil || q.reservedBytes > 0 {
		return
	}
	if next := first.Value.(*reservation); q.hasCapacity(next.sizeBytes) {
		q.waiting.Remove(first)
		q.reservedBytes += next.sizeBytes
		close(next.granted)
	}
}
