package mq9

// What the goroutines of a function do between their calls. Only the stack dumps of the runtime show this.

import (
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"
)

const dumpShare = 50 // a dump stops the program, so dumps get one part in so many of the time

// A goroutine that waits for a channel in one of these packages waits for IO.
var ioFrames = []string{
	"\nnet.",
	"\nnet/http.",
	"\ndatabase/sql.",
	"\nos/exec.",
	"\ngoogle.golang.org/grpc",
	"(*connection).request(",
}

// These parts of the client start goroutines from that of a function.
var ownCreators = []string{
	"(*subtask).",
	"(*partSender).",
	"(*workers).",
	"(*Consumer).",
	"(*connection).",
}

type activity int

const (
	blocked   activity = iota // by a lock or a wait group
	sending                   // to a full channel, such as a semaphore
	receiving                 // from a channel: of another branch, or of a timer
	busy
)

type goroutine struct {
	id, parent string
	activity   activity
}

func currentGoroutine() string {
	var text [32]byte
	id, _, _ := strings.Cut(string(text[len("goroutine "):runtime.Stack(text[:], false)]), " ")
	return id
}

var latestDump struct {
	sync.Mutex
	taken, next time.Time
	size        int
	goroutines  []goroutine
}

// allGoroutines returns a dump that is newer than the call. Concurrent callers share it.
func allGoroutines() []goroutine {
	called, dump := time.Now(), &latestDump
	dump.Lock()
	defer dump.Unlock()
	if dump.taken.After(called) {
		return dump.goroutines
	}
	time.Sleep(time.Until(dump.next))
	dump.taken, dump.goroutines = time.Now(), nil
	var text []byte
	for len(text) == cap(text) {
		text = make([]byte, 2*dump.size+64*1024)
		dump.size = runtime.Stack(text, true)
		text = text[:dump.size]
	}
	dump.next = time.Now().Add(dumpShare * time.Since(dump.taken))
	for _, stack := range strings.Split(string(text), "\n\n") {
		dump.goroutines = append(dump.goroutines, parseGoroutine(stack))
	}
	return dump.goroutines
}

// parseGoroutine reads "goroutine 7 [select]:", the frames, and "created by main.f in goroutine 1".
func parseGoroutine(stack string) (g goroutine) {
	g.id, _, _ = strings.Cut(strings.TrimPrefix(stack, "goroutine "), " ")
	_, creator, _ := strings.Cut(stack, " in goroutine ")
	g.parent, _, _ = strings.Cut(creator, "\n")
	_, state, _ := strings.Cut(stack, "[")
	isIn := func(states ...string) bool {
		return slices.ContainsFunc(
			states,
			func(each string) bool { return strings.HasPrefix(state, each) },
		)
	}
	switch {
	case slices.ContainsFunc(ioFrames, func(frame string) bool { return strings.Contains(stack, frame) }):
		g.activity = busy
	case isIn("chan receive", "select"):
		g.activity = receiving
	case isIn("chan send"):
		g.activity = sending
	case !isIn("semacquire", "sync."):
		g.activity = busy
	}
	if isOfLibrary(stack) {
		g.parent = ""
	}
	return g
}

// isOfLibrary reports whether this client or a package for IO has started a goroutine for its own work.
func isOfLibrary(stack string) bool {
	_, creator, _ := strings.Cut(stack, "\ncreated by ")
	creator, _, _ = strings.Cut(creator, "\n")
	return slices.ContainsFunc(
		slices.Concat(ownCreators, ioFrames),
		func(name string) bool { return strings.Contains("\n"+creator, name) },
	)
}
