package mq9

import (
	"context"
	"errors"
	"sync"
	"time"
)

const (
	renewalTick    = 500 * time.Millisecond // between two checks, or less for short leases
	defaultLease   = 30 * time.Second       // that of the broker
	renewalTimeout = 3 * time.Second        // a renewal that takes longer is repeated with the next check
)

// lease is the messages of one FETCH: they share a fencing token, and an end. The lock of the keeper protects its fields.
type lease struct {
	mailAddress string
	groupName   string
	length      time.Duration
	fence       string
	// onLost is called for each message that the program must not process any more, with the reason.
	onLost     func(msgID int64, reason error)
	arrived    time.Time // when a consumer has got the messages
	end        time.Time
	generation int                // the connection that holds the lease
	unfinished map[int64]struct{} // the ids of the messages that the program still works on
	// If the only message has arrived in a window: this window, and the subject that acknowledges the message.
	window  *window
	outcome string
}

// newLease returns a lease that has just begun.
func newLease(
	mailAddress, groupName, fence string,
	length time.Duration,
	generation int,
	onLost func(msgID int64, reason error),
) *lease {
	length = orDefault(length, defaultLease)
	return &lease{
		mailAddress: mailAddress,
		groupName:   groupName,
		length:      length,
		fence:       fence,
		onLost:      onLost,
		end:         time.Now().Add(length),
		generation:  generation,
		unfinished:  map[int64]struct{}{},
	}
}

// leaseKeeper renews leases while there are any. It belongs to one client.
//
// The broker leases the messages of one FETCH together. Until the program has finished them, the keeper renews the
// lease: after each third of its time, and at once after a reconnect, because the broker waits only a few seconds for a
// worker without a connection. If the broker has given a message to another worker meanwhile, the keeper reports it as
// lost.
type leaseKeeper struct {
	client *commands
	ended  *event

	// mu also protects the messages in flight of all consumers of the client, because they change together with the leases.
	mu        sync.Mutex
	leases    map[*lease]struct{}
	isRunning bool
}

func newLeaseKeeper(client *commands) *leaseKeeper {
	return &leaseKeeper{client: client, ended: newEvent(), leases: map[*lease]struct{}{}}
}

// keep renews the lease until none of its messages is unfinished. The caller holds the lock.
func (k *leaseKeeper) keep(lease *lease) {
	k.leases[lease] = struct{}{}
	if !k.isRunning {
		k.isRunning = true
		go k.run()
	}
}

func (k *leaseKeeper) run() {
	for {
		k.mu.Lock()
		pause := renewalTick
		for lease := range k.leases {
			if len(lease.unfinished) == 0 {
				delete(k.leases, lease)
				continue
			}
			pause = min(pause, lease.length/6)
		}
		if len(k.leases) == 0 || k.ended.happened() {
			k.isRunning = false
			k.mu.Unlock()
			return
		}
		k.mu.Unlock()
		k.ended.waitFor(pause)
		var renewals sync.WaitGroup
		for _, lease := range k.due() {
			renewals.Add(1)
			go func() {
				defer renewals.Done()
				k.renew(lease)
			}()
		}
		renewals.Wait()
	}
}

func (k *leaseKeeper) due() []*lease {
	generation := k.client.connection.generation()
	k.mu.Lock()
	defer k.mu.Unlock()
	var due []*lease
	for lease := range k.leases {
		if lease.generation != generation || time.Until(lease.end) < lease.length*2/3 {
			due = append(due, lease)
		}
	}
	return due
}

// renew renews a lease for one unfinished message, and reports each message that it does not hold any more.
func (k *leaseKeeper) renew(lease *lease) {
	for {
		k.mu.Lock()
		msgID := int64(-1)
		for msgID = range lease.unfinished {
			break
		}
		isFinished := len(lease.unfinished) == 0
		k.mu.Unlock()
		if isFinished {
			return
		}
		generation, start := k.client.connection.generation(), time.Now()
		ctx := withRequestTimeout(context.Background(), renewalTimeout)
		options := AckOptions{Outcome: "working", Fence: lease.fence, AckWait: lease.length}
		err := k.client.sendAck(ctx, lease.mailAddress, lease.groupName, []int64{msgID}, options)
		k.mu.Lock()
		if err == nil {
			lease.end, lease.generation = start.Add(lease.length), generation
		}
		isLost := errors.Is(err, ErrDeliveryLost) || errors.Is(err, ErrNotFound) ||
			errors.Is(err, ErrTaskEnded)
		_, isUnfinished := lease.unfinished[msgID]
		if isLost {
			delete(lease.unfinished, msgID)
		}
		k.mu.Unlock()
		if !isLost {
			return // the next check repeats a failed renewal
		}
		if isUnfinished {
			lease.onLost(msgID, err)
		}
	}
}
