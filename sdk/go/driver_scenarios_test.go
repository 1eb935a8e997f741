package mq9

// The part of the driver that runs a scenario on the state machine. sdk/conformance/replay_scenarios.py has the format.

import (
	"encoding/json"
	"fmt"
)

type scenario struct {
	Rows []*row
	Runs []struct {
		Strict, Retried bool
		Version         string
		Script          []operation
	}

	floor, retriedAt int64
	machine          *machine
	calls            map[string]*runCall
	labels           map[*runCall]string
}

type operation struct {
	Do, Call, Follows, Name string
	With                    *runCall
	Value                   json.RawMessage
	Error, Final, Unstored  bool
	LateMs                  int64 `json:"late_ms"`
	Hidden                  *bool
	Causes                  []string
}

func throughJSON[T any](value any) (result T) {
	data, err := json.Marshal(value)
	if err = orDefault(err, json.Unmarshal(data, &result)); err != nil {
		panic(err)
	}
	return result
}

func (s *scenario) play() (runs [][][]string) {
	for _, run := range s.Runs {
		if run.Retried {
			s.retriedAt = int64(len(s.Rows))
		}
		s.machine = newMachine(
			newJournal(throughJSON[[]*row](s.Rows), s.floor, s.retriedAt),
			run.Strict,
			run.Version,
		)
		s.calls, s.labels = map[string]*runCall{}, map[*runCall]string{}
		var script [][]string
		for _, each := range run.Script {
			seen := append([]string{}, s.apply(each)...)
			for _, warning := range s.machine.warnings {
				seen = append(seen, "warn "+warning.code)
			}
			if s.machine.warnings = nil; s.machine.paused != nil {
				seen = []string{"pause " + s.machine.paused.code}
			}
			script = append(script, seen)
		}
		runs = append(runs, script)
	}
	return runs
}

func (s *scenario) write(added *row) int64 {
	s.Rows = append(s.Rows, added)
	added.Order, added.Number = s.machine.takeEvents(), int64(len(s.Rows))
	return added.Number
}

func (s *scenario) labeled(verb string, calls []*runCall) (texts []string) {
	for _, call := range calls {
		texts = append(texts, verb+" "+s.labels[call])
	}
	return texts
}

func (s *scenario) apply(o operation) (seen []string) {
	switch m, call := s.machine, s.calls[o.Call]; o.Do {
	case "call":
		if o.With.follows = s.calls[o.Follows]; o.Follows != "" {
			o.With.Cause = o.With.follows.record.began.ID
		}
		s.calls[o.Call], s.labels[o.With] = o.With, o.Call
		m.call(o.With)
	case "next":
		return s.next()
	case "end":
		m.wrote(call, &row{Kind: call.Kind, Value: o.Value})
		m.end(call, o.Error, o.Final)
		if s.write(call.record.lastRow()); !o.Unstored {
			m.stored(call)
		}
	case "stored":
		m.stored(call)
	case "drop":
		m.drop(call, o.LateMs)
	case "stall":
		m.stall(o.Hidden)
	case "key":
		return []string{fmt.Sprint("key ", call.record.began.Key, " ", call.record.began.Place)}
	case "patched":
		return []string{map[bool]string{true: "new", false: "old"}[m.patched(o.Name)]}
	case "flush":
		s.write(&row{Kind: kindCalls})
	case "save":
		m.mark()
		s.floor = s.write(&row{Kind: kindCalls})
		m.saved()
	case "read_snapshot":
		m.matcher.hasReadSnapshot = true
	case "ignore_order":
		m.ignoreOrder()
	case "complete":
		m.complete()
	case "fail":
		var causes []*runCall
		for _, label := range o.Causes {
			causes = append(causes, s.calls[label])
		}
		seen = s.labeled("again", m.fail(causes))
		s.write(&row{Kind: kindCalls})
	default:
		panic("unknown operation " + o.Do)
	}
	return seen
}

func (s *scenario) next() []string {
	if call := s.machine.toDeliver(); call != nil {
		return []string{
			fmt.Sprintf(
				"deliver %s=%v",
				s.labels[call],
				throughJSON[any](call.record.lastRow().Value),
			),
		}
	}
	if calls := s.machine.toExecute(); len(calls) > 0 || s.machine.patienceMs() == 0 {
		return s.labeled("execute", calls)
	}
	return []string{fmt.Sprint("wait ", s.machine.patienceMs())}
}
