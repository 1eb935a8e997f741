package mq9

// The goroutines of a function: what tells their calls apart, and a race between them whose winner is recorded.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

type scopeKey struct{}

// branchScope is in the context of a named branch.
type branchScope struct {
	path  string
	cause int64 // for the first call of each goroutine
}

func scopeOf(ctx context.Context) branchScope {
	scope, _ := ctx.Value(scopeKey{}).(branchScope)
	return scope
}

// Branch returns a context whose calls belong to a named branch: go process(mq9.Branch(ctx, order.ID), order)
//
// Goroutines that make equal calls need it, or an Input for each step. Branches can be nested.
func Branch(ctx context.Context, name string) context.Context {
	scope := scopeOf(ctx)
	scope.path += name + "\n"
	return context.WithValue(ctx, scopeKey{}, scope)
}

// First runs the functions concurrently, and returns the index, the result and the error of the first one that ends. Each replay
// has the same winner. It cancels the contexts of the others, and waits until they have returned.
func First[T any](
	ctx context.Context,
	name string,
	functions ...func(context.Context) (T, error),
) (index int, result T, err error) {
	task := CurrentTask(ctx)
	if task == nil || len(functions) == 0 {
		return -1, result, invalidRequest(
			"First needs the context that the function of a worker gets, and at least one function",
		)
	}
	run, err := task.beginNamedWait(ctx, "First", name)
	if err != nil {
		return -1, result, err
	}
	call, results := run.newCall(ctx, kindStep, name, nil), make([]T, len(functions))
	r := &contest{call: call, ends: make(chan int, len(functions))}
	for index, function := range functions {
		r.start(
			Branch(ctx, fmt.Sprintf("%s.%d", name, index)),
			func(ctx context.Context) (err error) {
				results[index], err = function(ctx)
				return err
			},
		)
	}
	if index, err = r.decide(); err != nil {
		return -1, result, err
	}
	return index, results[index], r.runners[index].err
}

type contest struct {
	call    *durableCall
	runners []*runner
	ends    chan int
	running sync.WaitGroup
}

type runner struct {
	cancel context.CancelFunc
	err    error
	panic  any
}

func (r *contest) start(ctx context.Context, function func(context.Context) error) {
	index, each := len(
		r.runners,
	), &runner{
		err: errors.New("a function of First has called runtime.Goexit"),
	}
	ctx, each.cancel = context.WithCancel(
		context.WithValue(
			ctx,
			scopeKey{},
			branchScope{scopeOf(ctx).path, r.call.run.currentCause()},
		),
	)
	r.runners = append(r.runners, each)
	r.running.Add(1)
	go func() {
		defer r.running.Done()
		defer func() { each.panic = recover(); r.ends <- index }()
		r.call.run.locked(func() { r.call.run.branches.of(currentGoroutine()) })
		each.err = function(ctx)
	}()
}

func (r *contest) decide() (winner int, err error) {
	call := r.call
	value, err := call.perform(func() error {
		err := call.run.waits.wait(
			context.Background(),
			&branchWait{isForBranches: true},
			func(ctx context.Context) error {
				select {
				case winner = <-r.ends:
				case <-ctx.Done():
				}
				return ctx.Err()
			},
		)
		if err != nil {
			return err
		}
		value, _ := valueWith(winner, "index") // it is a number
		return call.end(call.newRow(kindStep, value), rowExtras{})
	})
	if err == nil && (value.decode(&winner) != nil || winner < 0 || winner >= len(r.runners)) {
		err = call.doesNotFit(errors.New("First has no function with the recorded index"))
	}
	for index, each := range r.runners {
		defer each.cancel()
		if index != winner || err != nil {
			each.cancel()
		}
	}
	r.running.Wait()
	for _, each := range r.runners {
		if each.panic != nil {
			panic(each.panic) // only the goroutine of the function can fail its attempt
		}
	}
	return winner, err
}

// branch is a goroutine that has made a call.
type branch struct {
	last     *runCall // whose outcome it has received last
	cause    int64
	isInCall bool
}

// runBranches are those of one run, whose lock protects them.
type runBranches struct {
	main         *branch
	all          map[string]*branch  // by goroutine
	lastEqual    map[recordKey]int64 // the latest call without input that another goroutine than main has received, by its id
	lastReceived time.Time
}

func (b *runBranches) of(goroutine string) *branch {
	if b.all[goroutine] == nil {
		b.all[goroutine] = &branch{}
	}
	return b.all[goroutine]
}

// describe sets what a call has from its goroutine. It returns false if only timing tells the call from an earlier one.
func (b *runBranches) describe(call *durableCall, goroutine string) (isDistinct bool) {
	from := b.of(goroutine)
	call.branch, from.isInCall = from, true
	call.follows, call.Cause, call.Main = from.last, orDefault(
		from.cause,
		call.scope.cause,
	), from == b.main
	if call.LateMs = time.Since(b.lastReceived).Milliseconds(); call.Main {
		call.Blind, call.Joins = false, true
		return true
	}
	if call.LateMs++; call.Cause != 0 || !call.Blind {
		return true
	}
	// A new goroutine does not know what its parent has received. A loop that starts one in each round is not ambiguous.
	call.Cause = b.lastEqual[call.byInput(call.Input)]
	return call.Cause <= b.main.cause || call.scope.path != "" || call.Kind == kindSleep
}

func (b *runBranches) onReceived(call *durableCall) {
	call.branch.last, call.branch.cause, b.lastReceived = &call.runCall, call.record.began.ID, time.Now()
	if call.Blind {
		b.lastEqual[call.byInput(call.Input)] = call.record.began.ID
	}
}

// onSaved: a run that starts from the snapshot knows no earlier outcome.
func (b *runBranches) onSaved() {
	clear(b.lastEqual)
	for goroutine, each := range b.all {
		if each.last, each.cause = nil, 0; each != b.main && !each.isInCall {
			delete(b.all, goroutine)
		}
	}
}

// separateJobs: the next job of a goroutine in a pool does not handle the error of its previous one. It begins with a call that
// several goroutines have begun with.
func separateJobs(calls []*runCall) {
	starts := map[recordKey]int{}
	for _, call := range calls {
		if !call.Main && call.follows == nil {
			starts[call.byName()]++
		}
	}
	for _, call := range calls {
		if !call.Main && starts[call.byName()] > 1 {
			call.follows = nil
		}
	}
}

// isSequential reports whether the function is in a call, and no other goroutine has made one.
func (b *runBranches) isSequential() bool { return len(b.all) == 1 && b.main.isInCall }

func (r *taskRun) currentCause() (cause int64) {
	r.locked(func() { cause = r.branches.of(currentGoroutine()).cause })
	return cause
}

// outsideCalls is what the goroutines of a run do that are in no call.
type outsideCalls struct {
	main   activity
	others []activity
}

func (o outsideCalls) most() activity { return slices.Max(append(o.others, o.main)) }

// lookOutside looks at the goroutines that have made a call, at their children and at their siblings.
func (r *taskRun) lookOutside() (outside outsideCalls) {
	goroutines, parents := allGoroutines(), map[string]bool{}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, each := range goroutines {
		if known := r.branches.all[each.id]; known != nil {
			parents[each.id] = true
			parents[each.parent] = parents[each.parent] ||
				known != r.branches.main && each.parent != ""
		}
	}
	for _, each := range goroutines {
		switch known := r.branches.all[each.id]; {
		case known != nil && known.isInCall:
		case known == r.branches.main:
			outside.main = each.activity
		case known != nil || parents[each.parent]:
			outside.others = append(outside.others, each.activity)
		}
	}
	return outside
}
