package mq9

// Finds out what the goroutines of a function do between their calls.
//
// Go shows the state of another goroutine only in a stack dump, which stops the program for a time
// that grows with its goroutines, and in the goroutine profile, which the runtime collects while
// the program continues. So the client reads the profile. It has no goroutine ids, but it has
// labels, which a new goroutine inherits: the function gets a label that names its run, and a step
// hides it.

import (
	"context"
	"reflect"
	"runtime"
	"runtime/debug"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	runLabel = "mq9.run"
	// Profiles get one part in so many of the time of one processor, however many runs ask.
	profileShare = 20
	// A profile that takes longer for each goroutine has waited for the processor, not used it.
	profileTimeMax = 50 * time.Microsecond
)

var (
	labelCount atomic.Int64
	ownPackage = reflect.TypeFor[Client]().PkgPath()
)

// A goroutine that waits for a channel in one of these packages waits for IO.
var ioPackages = []string{
	"net.",
	"net/http.",
	"net/http/internal/", // HTTP/2
	"database/sql.",
	"os/exec.",
	"golang.org/x/net/",
	"google.golang.org/grpc",
}

// These parts of the client start goroutines for their own work, also from that of a function. They
// must use a go statement: with WaitGroup.Go, the outermost function would be one of package sync.
var ownWorkers = []string{
	".(*Consumer).",
	".(*connection).",
	".(*heartbeats).",
	".(*leaseKeeper).",
	".(*partSender).",
	".(*taskRun).",
	".(*workers).",
}

type activity int

const (
	joining   activity = iota // it waits for other goroutines, in a wait group
	locked                    // by a mutex, or by a full channel such as a semaphore
	receiving                 // from a channel: of another branch, of a timer, or of a semaphore
	busy
)

// outsideCalls is what the goroutines of a run do that are in no call.
type outsideCalls struct {
	main     activity
	others   activity // of the most active one
	isQueued bool     // one of them may wait for a semaphore
	isLocked bool     // one of the others visibly does
}

func (o outsideCalls) most() activity { return max(o.main, o.others) }

func currentGoroutine() string {
	var text [32]byte
	id, _, _ := strings.Cut(string(text[len("goroutine "):runtime.Stack(text[:], false)]), " ")
	return id
}

// parentGoroutine returns the id of the goroutine that has started this one, or "" if the runtime
// has, as for a timer. The line "created by main.work in goroutine 7" follows the frames, also in a
// shortened stack. With GODEBUG=tracebackancestors, those of the ancestors come after it.
func parentGoroutine() string {
	_, rest, _ := strings.Cut(string(debug.Stack()), "\ncreated by ")
	line, _, _ := strings.Cut(rest, "\n")
	_, id, _ := strings.Cut(line, " in goroutine ")
	return id
}

// callLabeled calls the function of a task with its label. Its frame marks the main goroutine.
func (t *RunningTask) callLabeled(ctx context.Context, function WorkFunc) (result any, err error) {
	pprof.Do(ctx, pprof.Labels(runLabel, t.label), func(ctx context.Context) {
		result, err = function(ctx, t)
	})
	return result, err
}

func newRunLabel() string { return strconv.FormatInt(labelCount.Add(1), 10) }

// adoptGoroutine labels one that the function may not have started, such as that of a pool.
func (t *RunningTask) adoptGoroutine(ctx context.Context) {
	pprof.SetGoroutineLabels(pprof.WithLabels(ctx, pprof.Labels(runLabel, t.label)))
}

// withoutLabel calls the function of a step. A replay does not start the goroutines of a step, so
// the run does not wait for them.
func withoutLabel(ctx context.Context, function func(context.Context)) {
	pprof.Do(ctx, pprof.Labels(runLabel, ""), function)
}

// lookOutside looks at the goroutines of the run.
func (r *taskRun) lookOutside() outsideCalls {
	if outside := r.lookOnce(); outside.most() == busy {
		return outside
	}
	return r.lookOnce() // a goroutine that has been woken looks blocked until it runs
}

func (r *taskRun) lookOnce() (outside outsideCalls) {
	hasSeenMain := false
	for _, addresses := range labeledStacks()[r.task.label] {
		stack := functionsAt(addresses)
		state, isMain := stack.activity(), stack.hasOwn(".(*RunningTask).callLabeled")
		hasSeenMain = hasSeenMain || isMain
		switch {
		case stack.hasOwn(".(*durableCall).perform"):
		case stack.hasOwn(".(*fanOut).until") && state != busy:
		case isMain:
			outside.main = state
			outside.isQueued = outside.isQueued || stack.has("runtime.chansend")
		case !stack.isOfLibrary():
			outside.others = max(outside.others, state)
			outside.isQueued = outside.isQueued || state != joining
			outside.isLocked = outside.isLocked || state == locked
		}
	}
	r.locked(func() {
		if !hasSeenMain && !r.branches.main.isInCall { // the program has replaced its labels
			outside.others = busy
		}
	})
	return outside
}

var latestProfile struct {
	sync.Mutex
	taken, next time.Time
	stacks      map[string][]string
}

// labeledStacks returns the stacks of each run, from a profile that is newer than the call.
// Concurrent callers share it.
func labeledStacks() map[string][]string {
	called, profile := time.Now(), &latestProfile
	profile.Lock()
	defer profile.Unlock()
	if profile.taken.After(called) {
		return profile.stacks
	}
	time.Sleep(time.Until(profile.next))
	profile.taken = time.Now()
	var text strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&text, 1) // a Builder accepts all data
	profile.stacks = parseProfile(text.String())
	used := min(time.Since(profile.taken), time.Duration(runtime.NumGoroutine())*profileTimeMax)
	profile.next = time.Now().Add(profileShare * used)
	return profile.stacks
}

// parseProfile returns the addresses of the stacks by their label. A stack begins with these lines:
//
//	2 @ 0x47d82e 0x41a5b3
//	# labels: {"mq9.run":"7"}
func parseProfile(text string) map[string][]string {
	stacks := map[string][]string{}
	for _, entry := range strings.Split(text, " @ ") {
		addresses, rest, _ := strings.Cut(entry, "\n")
		labels, _, _ := strings.Cut(rest, "\n")
		_, value, _ := strings.Cut(labels, `"`+runLabel+`":"`)
		if label, _, _ := strings.Cut(value, `"`); label != "" {
			stacks[label] = append(stacks[label], addresses)
		}
	}
	return stacks
}

// callStack has the names of functions, the innermost first.
type callStack []string

// functionsAt also returns the functions of the runtime, which the text of a profile omits.
func functionsAt(addresses string) (stack callStack) {
	var counters []uintptr
	for _, address := range strings.Fields(addresses) {
		counter, _ := strconv.ParseUint(address, 0, 64) // 0 has no function
		counters = append(counters, uintptr(counter))
	}
	frames := runtime.CallersFrames(counters)
	for hasMore := true; hasMore; {
		var frame runtime.Frame
		if frame, hasMore = frames.Next(); frame.Function != "runtime.goexit" {
			stack = append(stack, frame.Function)
		}
	}
	return stack
}

// has reports whether the name of any function begins with one of the prefixes.
func (s callStack) has(prefixes ...string) bool {
	return slices.ContainsFunc(s, func(function string) bool {
		isPrefix := func(prefix string) bool { return strings.HasPrefix(function, prefix) }
		return slices.ContainsFunc(prefixes, isPrefix)
	})
}

// hasOwn is like has, for a function of this package.
func (s callStack) hasOwn(name string) bool { return s.has(ownPackage + name) }

func (s callStack) activity() activity {
	isParked := len(s) > 0 && s[0] == "runtime.gopark"
	switch {
	case !isParked, s.has(ioPackages...), s.hasOwn(".(*connection).request"):
		return busy
	case s.has("runtime.chanrecv", "runtime.selectgo", "runtime.block"):
		return receiving
	case s.has("sync.(*WaitGroup).Wait"):
		return joining
	case s.has("runtime.chansend", "sync.(*Mutex).Lock", "sync.(*RWMutex).", "sync.(*Cond).Wait"):
		return locked
	}
	return busy // it sleeps, or waits for a file
}

// isOfLibrary reports whether this client or a package for IO runs the goroutine for its own work.
func (s callStack) isOfLibrary() bool {
	outermost := s[max(0, len(s)-1):]
	return outermost.has(ioPackages...) || slices.ContainsFunc(ownWorkers, outermost.hasOwn)
}
