package mq9

// When a run ends, and which waits the broker gets.

import (
	"context"
	"testing"
	"time"
)

func TestRunOutlastsACanceledWait(t *testing.T) {
	var children []string
	waits := &runWaits{
		ctx:         context.Background(),
		waits:       map[*branchWait]struct{}{},
		patience:    func(bool, time.Duration) (time.Duration, bool) { return 0, false },
		onSuspended: func() {},
		handOver: func(given []*branchWait, _ bool) error {
			for _, wait := range given {
				children = append(children, wait.child)
			}
			return nil
		},
	}
	waits.becomeDurable()
	expired, cancel := context.WithCancel(context.Background())
	cancel()
	noticeLate := func(ctx context.Context) error {
		time.Sleep(5 * settleTime) // as a goroutine on a busy machine
		return ctx.Err()
	}

	err := waits.work(func() error {
		canceled := waits.wait(expired, &branchWait{child: "late"}, noticeLate)
		expectEqual(t, canceled, context.Canceled)
		return waits.wait(context.Background(), &branchWait{child: "fallback"}, untilEnd)
	})
	expectEqual(t, []any{err, children}, []any{ErrSuspended, []string{"fallback"}})
}
