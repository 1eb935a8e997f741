package mq9

// Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent.

import (
	"bytes"
	"context"
	"encoding/json"
	"sync/atomic"
	"time"
)

const inlineValueBytesMax = 128 * 1024 // each later run loads all rows, and a larger value only if it needs it

// rowExtras are what the broker gets together with a row.
type rowExtras struct {
	DurationMs int64  `json:"duration_ms,omitempty"`
	DelayMs    *int64 `json:"delay_ms,omitempty"`
	AtMs       int64  `json:"at_ms,omitempty"`
	sends      []*pendingSend
}

// rowItem is an element of `steps` in a TASK.UPDATE.
type rowItem struct {
	row
	rowExtras
}

// stepStore has the rows of the task `name`, which is in the mailbox of the running task.
type stepStore struct {
	task      *RunningTask
	name      string
	round     int64 // how often a retry has dropped rows
	retriedAt int64 // the number of the last row before the latest retry
	start     time.Time
	startMs   atomic.Int64 // the same moment by the clock of the broker
}

func newStepStore(task *RunningTask, name string) *stepStore {
	store := &stepStore{task: task, name: name, start: time.Now()}
	store.startMs.Store(store.start.UnixMilli())
	return store
}

// nowMs returns the time of the broker.
func (s *stepStore) nowMs() int64 { return s.startMs.Load() + time.Since(s.start).Milliseconds() }

// onReply: a reply contains the time of the broker.
func (s *stepStore) onReply(nowMs int64) { s.startMs.Store(nowMs - time.Since(s.start).Milliseconds()) }

// load returns all rows, in their order.
func (s *stepStore) load(ctx context.Context) (rows []*row, err error) {
	for after := int64(0); ; {
		var reply struct {
			Steps       []*row
			Next, Round int64
			RetriedAt   int64 `json:"retried_at"`
			NowMs       int64 `json:"now_ms"`
		}
		if err := s.task.read(ctx, "TASK.STEPS", s.name, fields{"after": optional(after), "values": true}, &reply); err != nil {
			return nil, err
		}
		rows = append(rows, reply.Steps...)
		if after = reply.Next; after == 0 {
			s.round, s.retriedAt = reply.Round, reply.RetriedAt
			s.onReply(reply.NowMs)
			return rows, nil
		}
	}
}

// value returns the value of a row. The error has the code NOT_SEALED if this agent has not sealed it for this row.
func (s *stepStore) value(ctx context.Context, stored *row) (value rowValue, err error) {
	if stored.own != nil {
		return *stored.own, nil
	}
	data, seal, keys := stored.Value, s.task.seal, s.task.client.keys
	if stored.IsObject {
		if data, err = s.task.downloadJSON(ctx, data); err != nil {
			return value, err
		}
	}
	if seal == nil {
		err = decodeInto(data, &value)
		return value, err
	}
	content, err := keys.openValue(data, "step", taskSeal{seal.address, seal.id, keys.own[0].name})
	if err != nil {
		return value, err
	}
	isForRow := json.Unmarshal(content.body, &value) == nil && sameJSON(value.Row, stored.signedFields())
	if !isForRow || content.head.Caller != seal.agent {
		return rowValue{}, notSealed("the value belongs to another step")
	}
	return value, nil
}

// add stores a row, in one commit with its messages. It returns the number of the row, and its time if it has one.
func (s *stepStore) add(ctx context.Context, added *row, extras rowExtras) (number, dueMs int64, err error) {
	item, err := s.item(added)
	if err != nil {
		return 0, 0, err
	}
	item.rowExtras = extras
	headers := map[string]string{}
	if len(item.Value) > min(inlineValueBytesMax, s.task.client.inlineBytesMax()) {
		object, err := s.task.upload(ctx, bytes.NewReader(item.Value), "json", false) // it is sealed already
		if err != nil {
			return 0, 0, err
		}
		headers = object.headers()
		item.Value, _ = json.Marshal(object.value()) // it has only texts and numbers
	}
	reply, err := s.task.sendUpdate(ctx, fields{"steps": []rowItem{item}, "sends": sendItems(extras.sends)}, headers)
	if err != nil {
		return 0, 0, err
	}
	if reply.LastStep == 0 {
		return 0, 0, taskFailed("the broker cannot store steps: upgrade it, and then retry the task")
	}
	s.onReply(reply.NowMs)
	if extras.DelayMs != nil {
		return reply.LastStep, reply.NowMs + *extras.DelayMs, nil
	}
	return reply.LastStep, extras.AtMs, nil
}

// item returns a row of this run as the broker gets it.
func (s *stepStore) item(added *row) (item rowItem, err error) {
	item.row = row{Kind: added.Kind, callID: added.callID, Ref: added.Ref, Error: added.Error}
	value, seal, keys := *added.own, s.task.seal, s.task.client.keys
	if seal != nil {
		value.Row = added.signedFields()
	}
	if item.Value, err = encodeJSON(value, "step"); string(item.Value) == "{}" {
		item.Value = nil
	}
	if err != nil || seal == nil {
		return item, err
	}
	head := newHead("step", seal.address, envelopeID(""), seal.id)
	head.Caller = seal.agent
	sealed, err := keys.sealValue(keys.own[0].name, head, item.Value)
	item.Value, _ = json.Marshal(sealed) // it has only texts
	return item, err
}

func (r *row) signedFields() json.RawMessage {
	data, _ := json.Marshal([]any{r.Kind, r.Name, r.Key, r.Place, r.Ref}) // they are texts and numbers
	return data
}
