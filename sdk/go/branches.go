package mq9

// The goroutines of a function: what tells their calls apart, and a race between them whose winner is recorded.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

type scopeKey struct{}

// branchScope is in the context of a named branch.
type branchScope struct {
	path  string
	outer []string // the paths around it, from the inside
	cause int64    // for the first call of each goroutine
	owner *scopeOwner
	gates []*gate // of the forms around it
	items string  // the part of the path that fan-outs have added
}

// scopeOwner is the goroutine whose calls in a scope have one order. The lock of the run protects
// it.
type scopeOwner struct{ branch *branch }

func scopeOf(ctx context.Context) branchScope {
	scope, _ := ctx.Value(scopeKey{}).(branchScope)
	return scope
}

// Branch returns a context whose calls belong to a named branch: go process(mq9.Branch(ctx, order.ID), order)
//
// Goroutines that make equal calls need it, or an Input for each step. Branches can be nested.
func Branch(ctx context.Context, name string) context.Context {
	scope := scopeOf(ctx)
	if scope.path != "" {
		scope.outer = append([]string{scope.path}, scope.outer...)
	}
	scope.path, scope.owner = scope.path+name+"\n", &scopeOwner{}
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
	call.isDecision = true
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
	hasEnd  atomic.Bool // `ends` cannot show this, because a waiting receiver gets it directly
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
	scope := scopeOf(ctx)
	scope.cause = r.call.run.currentCause()
	ctx, each.cancel = context.WithCancel(context.WithValue(ctx, scopeKey{}, scope))
	r.runners = append(r.runners, each)
	r.running.Add(1)
	go func() {
		defer r.running.Done()
		defer func() { each.panic = recover(); r.ends <- index }()
		defer r.call.run.enterForm(ctx, roleItem)()
		defer r.hasEnd.Store(true)
		each.err = function(ctx)
	}()
}

func (r *contest) decide() (winner int, err error) {
	call := r.call
	value, err := call.perform(func() error {
		err := call.run.waits.wait(
			context.Background(),
			&branchWait{isForBranches: true, hasOutcome: r.hasEnd.Load},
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
		return call.endDecision(winner)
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

// branchRole says who has started a goroutine.
type branchRole int

const (
	rolePlain  branchRole = iota // the program
	roleItem                     // a form, for code of the program
	roleHelper                   // a form, for its own calls
)

// branch is a goroutine that has made a call, or belongs to a form.
type branch struct {
	role      branchRole
	last      *runCall // whose outcome it has received last
	cause     int64
	isInCall  bool
	isJoining bool // it waits for the goroutines of a form

	hasRecordedCall bool // one of its calls has taken a record of an earlier run
}

// formBranch returns the context for a goroutine of a form.
func (r *taskRun) formBranch(ctx context.Context, name string) context.Context {
	scope := scopeOf(Branch(ctx, name))
	scope.cause, scope.items = r.currentCause(), scope.items+name+"\n"
	return context.WithValue(ctx, scopeKey{}, scope)
}

// enterForm makes this goroutine the owner of its scope, until it calls leave.
func (r *taskRun) enterForm(ctx context.Context, role branchRole) (leave func()) {
	goroutine := currentGoroutine()
	r.locked(func() {
		own := r.branches.of(goroutine)
		own.role, scopeOf(ctx).owner.branch = role, own
	})
	return func() { r.locked(func() { delete(r.branches.all, goroutine) }) }
}

// ownScope makes this goroutine the owner of a new scope.
func (r *taskRun) ownScope(ctx context.Context) {
	goroutine := currentGoroutine()
	r.locked(func() { scopeOf(ctx).owner.branch = r.branches.of(goroutine) })
}

// waitInForm notes that this goroutine waits for those of a form, until it calls end.
func (r *taskRun) waitInForm() (end func()) {
	goroutine := currentGoroutine()
	var own *branch
	r.locked(func() {
		own = r.branches.of(goroutine)
		own.isJoining = true
	})
	return func() { r.locked(func() { own.isJoining = false }) }
}

// runBranches are the branches of one run, whose lock protects them.
type runBranches struct {
	main         *branch
	all          map[string]*branch  // by goroutine
	lastEqual    map[recordKey]int64 // the latest call without input that another goroutine than main has received, by its id
	lastReceived time.Time
	fanOutCount  int // of the open ones

	hasRecordedChild map[string]bool // by goroutine, which may not have made a call yet

	// By the path of a scope, for the goroutines of the program:
	isShared    map[string]bool // another goroutine than its owner has made a call
	hasChildren map[string]bool // a goroutine has made a call in a scope inside it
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
	call.LateMs = time.Since(b.lastReceived).Milliseconds()
	if owner := call.scope.owner; owner != nil {
		call.isOrderAssumed = from.role == rolePlain && from.last == nil && !call.Main
		owner.branch = orDefault(owner.branch, from)
		call.Ordered = call.Main || owner.branch == from && !call.hasOwnScope
	}
	if call.Main {
		// A call in the loop over a fan-out is no reaction to the error of an item.
		call.isBlind, call.Joins = false, b.fanOutCount == 0
		return true
	}
	if from.role == rolePlain {
		b.onPlainCall(call)
	}
	call.LateMs++
	call.Forked, call.isOrphan = from.last == nil, call.Cause == 0
	if call.Forked && len(call.args()) > 0 && b.hasRecordedChild[goroutine] {
		// The arguments can name the child that was first, and Go cannot tell a join from a race.
		// So other arguments prove no other item, although a semaphore can come after the children.
		call.Forked, call.followsChildren = false, true
	}
	return b.describeUnseen(call)
}

// onRecordedCall notes that a call of the current goroutine has a record of an earlier run.
func (b *runBranches) onRecordedCall(call *durableCall) {
	from := call.branch
	if call.Main || from.role != rolePlain || from.hasRecordedCall {
		return
	}
	if b.hasRecordedChild == nil {
		b.hasRecordedChild = map[string]bool{}
	}
	from.hasRecordedCall, b.hasRecordedChild[parentGoroutine()] = true, true
}

func (b *runBranches) onPlainCall(call *durableCall) {
	path := call.scope.path
	b.isShared[path] = b.isShared[path] || call.scope.owner == nil ||
		call.scope.owner.branch != call.branch
	for index := range path {
		if index == 0 || path[index-1] == '\n' {
			b.hasChildren[path[:index]] = true
		}
	}
}

// describeUnseen marks a call that can do other work than an equal one. Its result is that of
// describe.
func (b *runBranches) describeUnseen(call *durableCall) (isDistinct bool) {
	// A new goroutine does not know what its parent has received. A loop that starts one in each
	// round is not ambiguous.
	previous := b.lastEqual[call.byInput(call.Input)]
	isNextRound := call.isOrphan && previous != 0
	if call.isBlind && call.Kind != kindSleep || call.Kind == kindAnswer && !isNextRound {
		call.Unseen = call
	}
	if !call.isOrphan || !call.isBlind {
		return true
	}
	call.Cause = previous
	return previous <= b.main.cause || call.scope.path != "" || call.Kind == kindSleep
}

func (b *runBranches) onReceived(call *durableCall) {
	call.branch.last, call.branch.cause, b.lastReceived = &call.runCall, call.record.began.ID, time.Now()
	if call.isBlind || call.Kind == kindAnswer && !call.Main {
		b.lastEqual[call.byInput(call.Input)] = call.record.began.ID
	}
}

// mayFollowRace reports whether the order of goroutines can have given a call of a sequence its
// arguments. The forms record this order. The caller holds the lock.
func (c *durableCall) mayFollowRace() bool {
	r, path := c.run, c.scope.path
	if !c.inSequence() || !r.branches.hasChildren[path] && !r.branches.isShared[path] {
		return false
	}
	missing := r.machine.missing()
	isChildMissing := c.Main && missing != nil && !missing.began.Main
	if isChildMissing || r.machine.matcher.lockstep.isReordered {
		return true
	}
	for _, open := range r.calls {
		if open.branch.role == rolePlain && strings.HasPrefix(open.scope.path, path) {
			return true
		}
	}
	return false
}

// onSaved: a run that starts from the snapshot knows no earlier outcome.
func (b *runBranches) onSaved() {
	clear(b.lastEqual)
	clear(b.hasRecordedChild)
	for goroutine, each := range b.all {
		if each.last, each.cause = nil, 0; each != b.main && !each.isInCall &&
			each.role == rolePlain &&
			!each.isJoining {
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
			starts[call.by("name")]++
		}
	}
	for _, call := range calls {
		if !call.Main && starts[call.by("name")] > 1 {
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
