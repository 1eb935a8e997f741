package mq9

// When a run ends, and which waits the broker gets.

import (
	"context"
	"testing"
	"time"
)

// hurriedWaits belong to a run that does not linger. The list gets the children of its waits.
func hurriedWaits(children *[]string) *runWaits {
	waits := &runWaits{
		ctx:         context.Background(),
		waits:       map[*branchWait]struct{}{},
		patience:    func(bool, time.Duration) (time.Duration, bool) { return 0, false },
		onSuspended: func() {},
		handOver: func(given []*branchWait, _ bool) error {
			for _, wait := range given {
				*children = append(*children, wait.child)
			}
			return nil
		},
	}
	waits.becomeDurable()
	return waits
}

func TestRunOutlastsAWaitThatHasEnded(t *testing.T) {
	expired, cancel := context.WithCancel(context.Background())
	cancel()
	noticeLate := func(context.Context) error {
		time.Sleep(5 * settleTime) // as a goroutine on a busy machine
		return nil
	}
	for ctx, ended := range map[context.Context]*branchWait{
		expired:              {child: "canceled"},
		context.Background(): {child: "decided", hasOutcome: func() bool { return true }},
	} {
		var children []string
		waits := hurriedWaits(&children)
		err := waits.work(func() error {
			expectEqual(t, waits.wait(ctx, ended, noticeLate), nil)
			return waits.wait(context.Background(), &branchWait{child: "next"}, untilEnd)
		})
		expectEqual(t, []any{err, children}, []any{ErrSuspended, []string{"next"}})
	}
}

func TestHaltedRunEndsBesideAStoppingFanOut(t *testing.T) {
	waits := hurriedWaits(new([]string))
	ctx, cancel := context.WithTimeout(context.Background(), fanOutStopMax/2)
	defer cancel()
	waits.ctx = ctx
	stopping := &branchWait{isForBranches: true, hasOutcome: func() bool { return true }}
	stopping.ctx, stopping.end = ctx, func(error) {}
	expectEqual(t, waits.add(stopping), nil)
	err := waits.work((&taskRun{waits: waits}).halt)
	expectEqual(t, err, ErrSuspended)
}
