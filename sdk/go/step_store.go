package mq9

// Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent.

import (
	"bytes"
	"context"
	"encoding/json"
	"reflect"
	"sync/atomic"
	"time"
)

const (
	inlineValueBytesMax = 128 * 1024 // each later run loads all rows, and a larger value only if it needs it
	requestRowsMax      = 100        // the limit of the broker
)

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
	task        *RunningTask
	name        string
	round       int64       // how often a retry has dropped rows
	retriedAt   int64       // the number of the last row before the latest retry
	hasJournal  atomic.Bool // this run has loaded or stored rows, and so knows the time of the broker
	isCorrected bool        // the rows can have an answer for another input
	correctedAt int64       // the number of the last row before the latest corrected input
	start       time.Time
	startMs     atomic.Int64 // the same moment by the clock of the broker
}

func newStepStore(task *RunningTask, name string) *stepStore {
	store := &stepStore{task: task, name: name, start: time.Now()}
	store.startMs.Store(store.start.UnixMilli())
	return store
}

// nowMs returns the time of the broker.
func (s *stepStore) nowMs() int64 { return s.startMs.Load() + time.Since(s.start).Milliseconds() }

// onReply: a reply contains the time of the broker.
func (s *stepStore) onReply(
	nowMs int64,
) {
	s.startMs.Store(nowMs - time.Since(s.start).Milliseconds())
}

// load returns all rows, in their order.
func (s *stepStore) load(ctx context.Context) (rows []*row, err error) {
	for after := int64(0); ; {
		var reply struct {
			Steps       []*row
			Next, Round int64
			Corrected   bool
			RetriedAt   int64 `json:"retried_at"`
			CorrectedAt int64 `json:"corrected_at"`
			NowMs       int64 `json:"now_ms"`
		}
		if err := s.task.read(
			ctx,
			"TASK.STEPS",
			s.name,
			fields{
				"after":   optional(after),
				"values":  true,
				"repairs": optional(s.task.seal != nil),
			},
			&reply,
		); err != nil {
			return nil, err
		}
		rows = append(rows, reply.Steps...)
		if after = reply.Next; after == 0 {
			s.round, s.retriedAt = reply.Round, reply.RetriedAt
			s.isCorrected, s.correctedAt = reply.Corrected, reply.CorrectedAt
			s.onReply(reply.NowMs)
			s.hasJournal.Store(true)
			return s.prepared(ctx, rows)
		}
	}
}

// prepared returns the rows of the broker as a journal needs them.
func (s *stepStore) prepared(ctx context.Context, rows []*row) ([]*row, error) {
	if s.task.seal != nil {
		rows = withoutForgeries(rows)
	}
	if err := s.checkOrder(ctx, rows); err != nil {
		return nil, err
	}
	discardIncompleteOrder(rows)
	restoreMarkers(rows)
	return rows, nil
}

// withoutForgeries limits the decisions of a sealed task, which have no seal. A forged `run`
// repeats a step, as withholding its row does. A forged `accept` would give a call the outcome of
// another.
func withoutForgeries(rows []*row) (kept []*row) {
	for _, each := range rows {
		if !isRepair(each) {
			kept = append(kept, each)
		} else if each.Name == decisionRun {
			id := callID{Name: each.Name, Key: each.Key}
			kept = append(kept, &row{Kind: kindRepair, callID: id, Number: each.Number})
		}
	}
	return kept
}

// checkOrder: the broker must not decide which call of a sealed task gets an outcome.
func (s *stepStore) checkOrder(ctx context.Context, rows []*row) error {
	for _, each := range rows {
		if s.task.seal == nil || each.Order == nil {
			continue
		}
		value, err := s.value(ctx, each)
		if err != nil {
			return err
		}
		if each.own = &value; !reflect.DeepEqual(value.Order, each.Order) {
			return notSealed("the order of a step has changed")
		}
	}
	return nil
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
	isForRow := json.Unmarshal(content.body, &value) == nil &&
		sameJSON(value.Row, stored.signedFields())
	if !isForRow || content.head.Caller != seal.agent {
		return rowValue{}, notSealed("the value belongs to another step")
	}
	return value, nil
}

// add stores as many of the rows as fit one request, in one commit with their messages. It returns their number, also after an error.
func (s *stepStore) add(
	ctx context.Context,
	rows []*queuedRow,
	onStored func(stored *queuedRow, number, dueMs int64),
) (int, error) {
	items, headers, err := s.items(ctx, rows)
	if err != nil {
		return len(items) + 1, err
	}
	reply, err := s.task.sendUpdate(
		ctx,
		fields{"steps": items, "sends": sendItems(items[0].sends)},
		headers,
	)
	if err != nil {
		return len(items), err
	}
	s.onReply(reply.NowMs)
	s.hasJournal.Store(true)
	for index, item := range items {
		dueMs := item.AtMs
		if item.DelayMs != nil {
			dueMs = reply.NowMs + *item.DelayMs
		}
		onStored(rows[index], reply.LastStep-int64(len(items)-1-index), dueMs)
	}
	return len(items), nil
}

// items returns the rows for one request. Only its first row can have messages, and a row with an object is alone.
func (s *stepStore) items(
	ctx context.Context,
	rows []*queuedRow,
) (items []rowItem, headers map[string]string, err error) {
	bytesLeft := min(inlineValueBytesMax, s.task.client.inlineBytesMax())
	for _, each := range rows[:min(len(rows), requestRowsMax)] {
		item, err := s.item(each.row)
		if err != nil {
			return items, nil, err
		}
		item.rowExtras = each.extras
		if bytesLeft -= len(item.Value); len(items) > 0 && (bytesLeft < 0 || len(item.sends) > 0) {
			break
		}
		if bytesLeft < 0 {
			object, err := s.task.upload(
				ctx,
				bytes.NewReader(item.Value),
				"json",
				false,
			) // it is sealed already
			if err != nil {
				return nil, nil, err
			}
			item.Value, _ = json.Marshal(object.value()) // it has only texts and numbers
			return []rowItem{item}, object.headers(), nil
		}
		items = append(items, item)
	}
	return items, map[string]string{}, nil
}

// item returns a row of this run as the broker gets it.
func (s *stepStore) item(added *row) (item rowItem, err error) {
	item.row = row{
		Kind:   added.Kind,
		callID: added.callID,
		Ref:    added.Ref,
		Error:  added.Error,
		Order:  added.Order,
	}
	value, seal, keys := *added.own, s.task.seal, s.task.client.keys
	if seal != nil {
		value.Row, value.Order = added.signedFields(), item.Order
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
	data, _ := json.Marshal(
		[]any{r.Kind, r.Name, r.Key, r.Place, r.Ref},
	) // they are texts and numbers
	return data
}
