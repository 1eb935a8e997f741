package mq9

// The broker of a simulation: the commands of a worker for one task, in memory. simulation.go runs the function.

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
)

const standInPayloadMax = 64 * 1024 * 1024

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
	MaxWaitMs                    int64 `json:"max_wait_ms"`
	Ask                          struct {
		Type      string
		Choices   []any
		TimeoutMs int64 `json:"timeout_ms"`
		Default   json.RawMessage
	}
}

type standIn struct {
	crashesAfterSteps bool
	runChild          func(SendItem) fields // returns the state of a new subtask at its end

	mu          sync.Mutex
	tasks       map[string]*standInTask
	children    map[string]fields    // what TASK.GET returns, by id
	childIDs    map[[2]string]string // by address and key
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
	if command == "TASK.SIGNALS" { // all signals have arrived
		if err := pauseFor(ctx, time.Duration(body.MaxWaitMs)*time.Millisecond); err != nil {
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
	reply["now_ms"], reply["journal"] = s.nowMs(), journalFormat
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
		return s.children[name]
	case command == "TASK.UPDATE":
		return s.update(task, body, hasObject)
	case command == "TASK.SUBMIT":
		return s.submit(body.Key, body.Sends[0])
	case command == "TASK.STEPS":
		return fields{"steps": task.rows}
	case command == "TASK.SIGNALS":
		return fields{"signals": task.signals[body.After:]}
	case command == "TASK.EMIT":
		if body.First == body.Number {
			s.parts = nil
		}
		s.parts = append(s.parts, body.Parts...)
		return fields{}
	default:
		return fields{"snapshot": task.snapshot, "steps": len(task.rows), "backlog": true}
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
		s.isCrashDue = s.isCrashDue || s.crashesAfterSteps && item.Kind == kindStep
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

func (s *standIn) submit(key string, item SendItem) fields {
	id, isKnown := s.childIDs[[2]string{item.recipient(), key}]
	if !isKnown {
		id = strconv.Itoa(len(s.children))
		s.childIDs[[2]string{item.recipient(), key}], s.children[id] = id, s.runChild(item)
	}
	return fields{"mail_address": "subtasks", "task": id, "node": id, "duplicate": isKnown}
}
