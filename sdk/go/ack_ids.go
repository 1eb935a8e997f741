package mq9

import (
	"errors"
	"sync"
)

const unansweredMax = 4096 // bounds the memory for calls that the program does not repeat

// ackIDs has the idempotency keys of the ACKs with a fencing token that have no final reply.
//
// An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has ended the lease itself, or another
// worker has got the messages. With the id of the first attempt, the reply is a success in the first case, and DELIVERY_LOST in
// the second one. An ACK keeps its id until it has a final reply, also if the program repeats the call after a timeout.
type ackIDs struct {
	mu         sync.Mutex
	unanswered map[string]string // by the body of the request
}

// withID calls send with the id for this request. newID is for a request that has none.
func (a *ackIDs) withID(body fields, newID string, send func(msgID string) error) error {
	data, err := body.body()
	if err != nil {
		return err
	}
	key := string(data)
	if err = send(a.idOf(key, newID)); err == nil || errors.Is(err, ErrRequest) {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.unanswered, key)
	}
	return err
}

func (a *ackIDs) idOf(key, newID string) string {
	a.mu.Lock()
	defer a.mu.Unlock()
	if id, isKnown := a.unanswered[key]; isKnown {
		return id
	}
	if a.unanswered == nil {
		a.unanswered = map[string]string{}
	}
	if len(a.unanswered) >= unansweredMax {
		oldest := key
		for other, id := range a.unanswered { // ids ascend
			if oldest == key || id < a.unanswered[oldest] {
				oldest = other
			}
		}
		delete(a.unanswered, oldest)
	}
	a.unanswered[key] = newID
	return newID
}
