package mq9

// Describes what a call is given, so that a replay can say which part of it differs.

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
)

const (
	argumentsMax     = 16 // each one makes the row of its call longer
	argumentDepthMax = 4
	argumentDigits   = 12
	scopeDigits      = 12 // JSON keeps such a number exactly in every language
	inputName        = "input"
)

var (
	// Other keys can be data, such as an address, which a pause must not show.
	fieldName = regexp.MustCompile(`^[A-Za-z_]\w{0,31}$`)
	// The compiler numbers closures, so an unrelated change can give them other names.
	closureName = regexp.MustCompile(`\.func\d+`)
)

// argument is a value, or a part of it such as input.order.
type argument struct {
	name  string
	value any
	depth int
}

// parts returns the fields or the items of the value, or nil if it counts as a whole.
func (a argument) parts() (parts []argument) {
	if a.depth == argumentDepthMax {
		return nil
	}
	switch value := a.value.(type) {
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(value)) {
			if len(value) > argumentsMax || !fieldName.MatchString(key) {
				return nil
			}
			parts = append(parts, argument{a.name + "." + key, value[key], a.depth + 1})
		}
	case []any:
		for index, item := range value[:min(len(value), argumentsMax+1)] {
			parts = append(parts, argument{fmt.Sprintf("%s[%d]", a.name, index), item, a.depth + 1})
		}
	}
	return parts
}

// countValues returns how many digests a JSON value would have if it were split completely.
func countValues(value any) (count int) {
	switch value := value.(type) {
	case map[string]any:
		for _, field := range value {
			count += countValues(field)
		}
	case []any:
		for _, item := range value {
			count += countValues(item)
		}
	}
	return max(1, count)
}

// addArgument splits a JSON value breadth-first, and gives the call a digest for each part.
func (c *durableCall) addArgument(name string, data json.RawMessage) {
	whole, secret := argument{name: name}, c.run.secret
	if decodeExact(data, &whole.value) != nil {
		return
	}
	c.Args = orDefault(c.Args, &arguments{})
	c.valueCount += countValues(whole.value)
	for queue := []argument{whole}; len(queue) > 0; queue = queue[1:] {
		next, parts := queue[0], queue[0].parts()
		if len(parts) > 0 && len(*c.Args)+len(queue)-1+len(parts) <= argumentsMax {
			queue = append(queue, parts...)
			continue
		}
		text, _ := json.Marshal(next.value) // it comes from JSON
		digest := hashOf(secret+next.name+"\n", text)[:argumentDigits]
		(*c.Args)[storedName(secret, next.name)] = digest
	}
}

// describeItem says whether a step can be another item of a loop over a map. The caller holds the
// lock.
//
// Such a loop has another order in each run, and the client cannot see it. So an Input with the
// recorded shape and another value is judged by the unused records:
//
//   - If it shares no value with them, it names another step, as a key does.
//   - If they show that it has their item, only a token has changed, and its position counts.
//   - Otherwise it can be either, and the gate decides. A scope says which item its calls are for,
//     so there the position counts unless the records contradict it.
//
// After goroutines without a Branch, the task pauses: the Input can name the one that was first.
// The client cannot always see whether such a goroutine has waited for others itself, so there only
// the first case counts, and none for a first call that follows its children.
func (c *durableCall) describeItem() {
	m := c.run.machine
	if c.Kind != kindStep || c.Shape == "" || !m.matcher.index.hasName(&c.runCall) {
		return
	}
	hasRecord := func(each *peers) bool { return len(each.unclaimed) > 0 }
	peers := firstOf(filter(m.matcher.index.rivalsByName(&c.runCall), hasRecord))
	if peers == nil || peers.remaining[0].began.Shape != c.Shape {
		return
	}
	isRaced := c.Raced || m.matcher.lockstep.racedScopes[c.Scope]
	c.mayNameWinner = c.followsChildren
	if c.inSequence() {
		c.mayNameWinner = isRaced || c.run.branches.isShared[c.scope.path]
	}
	call, record := &c.runCall, peers.remaining[0]
	if c.mayNameWinner || len(differingArguments(call, record)) == 0 {
		return
	}
	isUnrelated := !peers.sharesValue(call)
	if c.Main && c.Scope == 0 {
		c.Shuffled = !peers.showsSameItem(call, record)
	} else if peers.differsFromUnclaimed(call) {
		c.Shuffled = isUnrelated || c.inSequence() && peers.differsInItem(call, record)
	}

	// One digest for several values does not show whether one of them is equal. A large object has
	// such a digest, and so does each record of release 0.7.
	isComparable := c.valueCount == len(c.args()) && (c.valueCount == 1 || !peers.hasOldRecords)
	hasCorrectedInput := c.run.store.isCorrected || c.run.store.correctedAt > 0
	c.isOtherItem = isUnrelated && isComparable && !m.isStrict && !hasCorrectedInput
}

// scopeNumber returns what the journal stores of a scope. It is never 0.
func (r *taskRun) scopeNumber(path string) int64 {
	number, _ := strconv.ParseInt(hashOf(r.secret+path, nil)[:scopeDigits], 16, 64) // hex digits
	return max(1, number)
}

// functionName returns the name of a function or a method without its package, or "" for a closure.
func functionName(function any) string {
	found := runtime.FuncForPC(reflect.ValueOf(function).Pointer())
	if found == nil || closureName.MatchString(found.Name()) {
		return ""
	}
	_, name, _ := strings.Cut(found.Name()[strings.LastIndex(found.Name(), "/")+1:], ".")
	return name
}

// callSite returns the file and the line at which the program has called this package, or "".
func callSite() string {
	callers := make([]uintptr, 32)
	frames := runtime.CallersFrames(callers[:runtime.Callers(1, callers)])
	own, hasMore := frames.Next()
	for hasMore {
		var frame runtime.Frame
		frame, hasMore = frames.Next()
		isOwn := filepath.Dir(frame.File) == filepath.Dir(own.File) &&
			!strings.HasSuffix(frame.File, "_test.go")
		if !isOwn && hasMore {
			return fmt.Sprintf("%s:%d", filepath.Base(frame.File), frame.Line)
		}
	}
	return ""
}
