package mq9

// The broker of a simulation: the commands of a worker for one task, in memory. simulation.go runs the function.

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	standInPayloadMax       = 64 * 1024 * 1024
	neverMs           int64 = math.MaxInt64
)

// standInTask is what the broker has of a task.
type standInTask struct {
	rows     []row
	signals  []taskSignal
	snapshot json.RawMessage
}

// standInRequest has the fields of all requests of a worker.
type standInRequest struct {
	State, Reason, Name, Key, ID string
	Result, Event, Snapshot      json.RawMessage
	Steps                        []rowItem
	Sends                        []SendItem
	Wait                         *wireWait
	Parts                        []json.RawMessage
	After, Number, First, Part   int
	MaxWaitMs                    int64  `json:"max_wait_ms"`
	QuestionKey                  string `json:"question_key"`
	Ask                          struct {
		Type      string
		Choices   []json.RawMessage
		TimeoutMs int64 `json:"timeout_ms"`
		Default   json.RawMessage
		Approvers []string
		Refusal   string
	}
}

// standInChild is a scripted subtask.
type standInChild struct {
	end   fields // what TASK.GET returns at its end
	endMs int64  // 0 if it ends at once
}

// standInWorld is what the stand-in needs of its simulation.
type standInWorld interface {
	// runChild returns nil if the script cancels the task here. The caller holds the lock.
	runChild(item SendItem, name string) *standInChild
	// onStored: the caller holds the lock.
	onStored(added row)
	maySuspendFor(child string) bool
}

type standIn struct {
	world standInWorld

	mu          sync.Mutex
	tasks       map[string]*standInTask
	children    map[string]*standInChild // by id
	childIDs    map[[2]string]string     // by address and key
	objectParts map[string][]byte
	sends       []SendItem
	events      []json.RawMessage
	elapsedMs   int64 // how far the clock is ahead
	// These fields describe the latest run.
	attempt    int64
	parts      []json.RawMessage
	lastUpdate standInRequest // with which it has ended
	isCrashDue bool
}

// crashes reports whether the worker crashes instead of new work. A client with a real broker has no stand-in, and never does.
func (s *standIn) crashes() bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isCrashDue
}

func (s *standIn) nowMs() int64 { return time.Now().UnixMilli() + s.elapsedMs }

func (s *standIn) request(
	ctx context.Context,
	subject string,
	payload []byte,
	headers map[string]string,
	into any,
) error {
	tokens := strings.Split(strings.TrimPrefix(subject, prefix), ".")
	command := tokens[0] + "." + tokens[1]
	var body standInRequest
	if command != "OBJECT.PUT" {
		if err := json.Unmarshal(payload, &body); err != nil {
			return err
		}
	}
	if command == "TASK.SIGNALS" { // a late signal arrives between two runs
		if err := pauseFor(ctx, time.Duration(body.MaxWaitMs)*time.Millisecond); err != nil {
			return err
		}
	} else if body.MaxWaitMs > 0 {
		if err := s.waitForChild(ctx, tokens[len(tokens)-1]); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if command == "OBJECT.PUT" {
		s.objectParts[headers[objectHeader]+" "+headers["mq9-part"]] = append([]byte{}, payload...)
		return nil
	}
	reply := s.execute(command, tokens[len(tokens)-1], body, headers[objectHeader] != "")
	if reply == nil {
		return ErrSuspended
	}
	reply["now_ms"] = s.nowMs()
	data, err := reply.body()
	return orDefault(err, json.Unmarshal(data, into))
}

// execute returns nil if the worker crashes before this request.
func (s *standIn) execute(command, name string, body standInRequest, hasObject bool) fields {
	switch task := s.tasks[name]; {
	case command == "AGENT.RESOLVE":
		return fields{"mail_address": body.Name}
	case command == "OBJECT.GET":
		return fields{"data": s.objectParts[fmt.Sprintf("%s %d", body.ID, body.Part)]}
	case task == nil:
		return s.stateOfChild(name)
	case command == "TASK.UPDATE":
		return s.update(task, body, hasObject)
	case command == "TASK.SUBMIT":
		return s.submit(task, body.Key, body.Sends[0])
	case command == "TASK.STEPS":
		return fields{"steps": task.rows}
	case command == "TASK.SIGNALS":
		hasArrived := func(each taskSignal) bool { return each.TimeMs <= s.nowMs() }
		return fields{"signals": filter(task.signals[body.After:], hasArrived)}
	case command == "TASK.EMIT":
		if body.First == body.Number {
			s.parts = nil
		}
		s.parts = append(s.parts, body.Parts...)
		return fields{}
	default:
		return fields{
			"snapshot": task.snapshot,
			"steps":    len(task.rows),
			"backlog":  true,
			"answers":  []wireAnswered{},
		}
	}
}

func (s *standIn) update(task *standInTask, body standInRequest, hasObject bool) fields {
	endsStep := len(body.Steps) > 0 && body.State == "" &&
		body.Wait == nil // the other running steps are stored too
	if s.isCrashDue && !endsStep {
		return nil
	}
	for _, item := range body.Steps {
		item.Number, item.DueMs, item.IsObject = int64(len(task.rows)+1), item.AtMs, hasObject
		if item.Attempt = s.attempt; item.DelayMs != nil {
			item.DueMs = s.nowMs() + *item.DelayMs
		}
		task.rows = append(task.rows, item.row)
		s.world.onStored(item.row)
	}
	s.sends = append(s.sends, body.Sends...)
	if body.Snapshot != nil {
		task.snapshot = body.Snapshot
	}
	if body.State != "" || body.Wait != nil {
		s.lastUpdate = body
	} else if body.Event != nil {
		s.events = append(s.events, body.Event)
	}
	return fields{"last_step": len(task.rows)}
}

func (s *standIn) submit(task *standInTask, key string, item SendItem) fields {
	id, isKnown := s.childIDs[[2]string{item.recipient(), key}]
	if !isKnown {
		if s.isCrashDue {
			return nil
		}
		child := s.world.runChild(item, task.nameOfChild(key))
		if child == nil {
			return nil
		}
		id = strconv.Itoa(len(s.children))
		s.childIDs[[2]string{item.recipient(), key}], s.children[id] = id, child
	}
	return fields{"mail_address": "subtasks", "task": id, "node": id, "duplicate": isKnown}
}

// nameOfChild is empty for a subtask without a name.
func (t *standInTask) nameOfChild(key string) string {
	for _, each := range t.rows {
		if each.Kind == kindSubtask && key == fmt.Sprint(each.Name, ".", each.Ref) {
			return each.Name
		}
	}
	return ""
}

func (s *standIn) stateOfChild(id string) fields {
	child := s.children[id]
	if child == nil {
		return nil
	}
	if child.endMs > s.nowMs() {
		return fields{"state": "working"}
	}
	child.end["ended"], child.end["updated_ms"] = true, child.endMs
	return child.end
}

// waitForChild is a long poll. If a run stays in its worker for a late subtask, the clock moves here.
func (s *standIn) waitForChild(ctx context.Context, id string) error {
	if s.nextEndMs(id) == 0 {
		return nil
	}
	if err := pauseFor(ctx, settleTime); err != nil {
		return err
	}
	if !s.world.maySuspendFor(id) {
		s.advance(s.nextEndMs(id))
	}
	return nil
}

// nextEndMs returns when the next of all subtasks ends, or 0 if this one has ended.
func (s *standIn) nextEndMs(id string) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	nowMs, awaited := s.nowMs(), s.children[id]
	if awaited == nil || awaited.endMs <= nowMs {
		return 0
	}
	endMs := awaited.endMs
	for _, child := range s.children {
		if child.endMs > nowMs {
			endMs = min(endMs, child.endMs)
		}
	}
	return endMs
}

// wakeMs returns when a wait resumes its task, or neverMs.
func (s *standIn) wakeMs(task *standInTask, wait *wireWait) int64 {
	if wait == nil {
		return neverMs
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	wakeMs := orDefault(wait.UntilMs, neverMs)
	for _, signal := range task.signals[wait.SignalsAfter:] {
		if slices.Contains(wait.Signals, signal.Name) {
			wakeMs = min(wakeMs, signal.TimeMs)
		}
	}
	for _, id := range wait.Children {
		wakeMs = min(wakeMs, s.children[id].endMs)
	}
	return wakeMs
}

func (s *standIn) advance(untilMs int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.elapsedMs += max(0, untilMs-s.nowMs())
}
