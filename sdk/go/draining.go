package mq9

// Decides before each step whether a draining worker continues its task, or hands it over.
//
// A step that the end of the worker interrupts runs twice, so the task goes to a successor as soon
// as there is one. Without a successor it would stay half done, so the worker continues while the
// next step can be expected to end in time.

import (
	"sync"
	"time"
)

const (
	drainReserve      = time.Second      // to store the step
	drainOtherStepMax = 10 * time.Second // a step with another name says little about this one
)

// drainDeadline is the time after which a draining consumer begins no step.
type drainDeadline struct {
	mu  sync.Mutex
	end time.Time // zero before the consumer drains
}

// limit moves the deadline to this time, unless it is earlier.
func (d *drainDeadline) limit(end time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.end.IsZero() || end.Before(d.end) {
		d.end = end
	}
}

func (d *drainDeadline) left() time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Until(d.end)
}

// stepDuration is how long a try of a step has taken.
type stepDuration struct {
	name     string
	duration time.Duration
}

func (r *taskRun) onTried(tried stepDuration) {
	r.locked(func() {
		if tried.duration > r.longestStep.duration {
			r.longestStep = tried
		}
	})
}

// mustHandOver reports whether the task must leave this worker before a step begins.
func (r *taskRun) mustHandOver(stepName string) bool {
	if r.isDry || !r.task.isDraining() {
		return false
	}
	var longest stepDuration
	r.locked(func() { longest = r.longestStep })
	if longest.name != stepName {
		longest.duration = min(longest.duration, drainOtherStepMax)
	}
	lacksTime := func() bool { return r.task.drainEnd.left() < longest.duration+drainReserve }
	return lacksTime() || r.hasSuccessor() || lacksTime()
}

// hasSuccessor is true if the broker does not reply, because a hand-over repeats no step.
func (r *taskRun) hasSuccessor() bool {
	queue, err := r.task.readQueue()
	return err != nil || queue.Successor
}
