// Checks the histories of independent objects for linearizability, with Porcupine.
//
// The input is a JSON object with the operations of each object. The output has an entry for each
// object that is not linearizable: the index of its first impossible operation.
package main

import (
	"encoding/json"
	"log"
	"maps"
	"math"
	"os"
	"slices"
	"sort"
	"strconv"
	"time"

	"github.com/anishathalye/porcupine"
)

// The state of an object. An empty field has no entry, so that equal states are equal maps.
type fields = map[string]string

// The field that is set after the last reply.
const ended = "$ended"

// One request, with the Claim of its reply (history.py). If End is 0, its outcome is unknown.
type operation struct {
	Start, End      int64
	Needs, Excludes map[string][]string
	Writes          fields
	Counter         string
}

func (o operation) fits(state fields) bool {
	for name, values := range o.Needs {
		if !slices.Contains(values, state[name]) {
			return false
		}
	}
	for name, values := range o.Excludes {
		if slices.Contains(values, state[name]) {
			return false
		}
	}
	return true
}

func (o operation) apply(state fields) fields {
	next := maps.Clone(state)
	maps.Copy(next, o.Writes)
	maps.DeleteFunc(next, func(_, value string) bool { return value == "" })
	if o.Counter != "" {
		count, _ := strconv.Atoi(next[o.Counter]) // An empty field is 0.
		next[o.Counter] = strconv.Itoa(count + 1)
	}
	return next
}

var model = porcupine.Model{
	Init:  func() any { return fields{} },
	Equal: func(a, b any) bool { return maps.Equal(a.(fields), b.(fields)) },
	Step: func(state, input, _ any) (bool, any) {
		o := input.(operation)
		if o.fits(state.(fields)) {
			return true, o.apply(state.(fields))
		}
		// A request without a reply may have been refused. Permitting that only at the end keeps
		// such requests from multiplying the orders.
		return o.End == 0 && state.(fields)[ended] != "", state
	},
}

// isLinearizable checks what the clients knew at the time until.
func isLinearizable(object string, operations []operation, until int64) bool {
	last := operation{End: math.MaxInt64 - 1, Writes: fields{ended: "yes"}}
	history := []porcupine.Operation{{Input: last, Call: last.End, Return: last.End}}
	for _, o := range operations {
		end := o.End
		if end == 0 || end > until {
			// It can take effect after all others, which is the same as never.
			o.End, end = 0, math.MaxInt64
		}
		isChange := len(o.Writes) > 0 || o.Counter != ""
		if o.Start <= until && (o.End != 0 || isChange) {
			history = append(history, porcupine.Operation{Input: o, Call: o.Start, Return: end})
		}
	}
	result := porcupine.CheckOperationsTimeout(model, history, 5*time.Minute)
	if result == porcupine.Unknown {
		log.Fatalf("no verdict for %s: it has too many concurrent operations", object)
	}
	return result == porcupine.Ok
}

// firstImpossible returns the index of the earliest reply that no order explains.
func firstImpossible(object string, operations []operation) int {
	var ends []int64
	for _, o := range operations {
		ends = append(ends, o.End)
	}
	sorted := slices.Sorted(slices.Values(ends))
	first := sort.Search(len(sorted)-1, func(n int) bool {
		return !isLinearizable(object, operations, sorted[n])
	})
	return slices.Index(ends, sorted[first])
}

func main() {
	var objects map[string][]operation
	input := json.NewDecoder(os.Stdin)
	input.DisallowUnknownFields()
	if err := input.Decode(&objects); err != nil {
		log.Fatal(err)
	}
	violations := map[string]int{}
	for object, operations := range objects {
		if !isLinearizable(object, operations, math.MaxInt64) {
			violations[object] = firstImpossible(object, operations)
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(violations); err != nil {
		log.Fatal(err)
	}
}
