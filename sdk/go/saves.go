package mq9

// Save: stores a snapshot, and frees the rows that it replaces.

import (
	"context"
	"encoding/json"
	"slices"
)

const (
	saveName       = "save" // of the row that is the floor of a snapshot
	keptRowsMax    = 100    // at the start of a task, for calls that the function makes before it skips to its snapshot
	freedRangesMax = 1000   // the limit of the broker
)

// freedRows is the field `free` of a TASK.UPDATE.
type freedRows struct {
	Steps    [][2]int64 `json:"steps"`
	Signals  []int64    `json:"signals,omitempty"`
	Children []string   `json:"children,omitempty"`
}

func (r *taskRun) save(ctx context.Context, value json.RawMessage) error {
	r.saving.Lock()
	defer r.saving.Unlock()
	task, isRepeated := r.task, false
	sends := task.takeSends()
	var mark *row
	r.locked(func() { mark, isRepeated = r.beginSave() })
	defer r.change(func() { r.isSaving = false })
	if isRepeated {
		return nil
	}
	if err := r.flush(); err != nil {
		return err
	}
	body, change := fields{"sends": sends}, snapshotChange{isSaving: true}
	if task.Message != task.current {
		change.first = task.Message
	}
	var replaced []*row
	r.locked(func() {
		if mark != nil && len(r.rows) > 0 {
			change.floor, replaced = mark.Number, r.replacedBy(mark)
			r.keyFloor.Store(change.floor)
		}
		body["snapshot"] = task.stored.next(value, change)
	})
	freed := r.freed(ctx, replaced)
	if len(replaced) > 0 {
		body["free"] = freed
	}
	if err := task.update(ctx, body); err != nil {
		return err
	}
	r.signals.forget(freed.Signals)
	r.locked(func() {
		task.stored.onSaved(value, change.floor)
		r.rows = slices.DeleteFunc(r.rows, freed.contains)
	})
	return nil
}

// beginSave returns the row that becomes the floor, or nil if the floor stays. isRepeated: an earlier run has passed this Save.
func (r *taskRun) beginSave() (mark *row, isRepeated bool) {
	m := r.machine
	r.branches.onSaved()
	r.sent.onSavedAgain()
	if r.isDurable() {
		r.subtasks.onSaved()
	}
	if r.isDry || r.isHalted() || m.isBehind() {
		m.matcher.onSavedAgain()
		if latest := m.journal.byID[m.position]; latest != nil &&
			latest.isByName { // format 1 has no marks
			r.keyFloor.Store(max(r.keyFloor.Load(), m.position))
		}
		return nil, true
	}
	if r.isSaving = true; m.position <= m.journal.lastSaved { // no outcome since the previous one
		return nil, false
	}
	if r.isDurable() {
		mark = callID{Name: saveName}.newRow(kindCalls, rowValue{})
		m.mark()
		r.enqueue(&queuedRow{row: mark})
	} else {
		r.queue, m.events = nil, nil
		m.mark()
	}
	m.saved()
	r.failed, r.sent = nil, sentMessages(nil, 0)
	clear(r.unreplayed)
	return mark, false
}

// replacedBy returns the rows that no run needs any more. A clean-up replays the function, so it needs all.
func (r *taskRun) replacedBy(mark *row) []*row {
	if r.hasCleanup() || len(r.machine.open) >= freedRangesMax/4 {
		return nil
	}
	isOpen := map[int64]bool{}
	for _, call := range r.machine.open {
		if call.record != nil {
			isOpen[call.record.began.ID] = true
		}
	}
	isNeeded := func(event *orderEvent) bool { return isOpen[event.ID] && !event.Optional }
	return filter(r.rows[keptCount(r.rows):], func(each *row) bool {
		return each.Number < mark.Number && !isRepair(each) &&
			!slices.ContainsFunc(each.Order, isNeeded) &&
			(each.Order != nil || !isOpen[each.Number])
	})
}

// keptCount returns the number of rows before the function repeats a name, and so has begun its loop.
func keptCount(rows []*row) (count int) {
	seen := map[[2]string]bool{}
	for index, each := range rows[:min(len(rows), keptRowsMax)] {
		for _, event := range each.Order {
			topic := [2]string{event.Kind, event.Name}
			if event.Is != eventCall || event.Optional {
				continue
			}
			if seen[topic] {
				return count
			}
			seen[topic] = true
		}
		if each.Name != saveName || each.Kind != kindCalls {
			count = index + 1
		}
	}
	return count
}

func (r *taskRun) freed(ctx context.Context, rows []*row) (freed freedRows) {
	for _, each := range rows {
		if last := len(freed.Steps) - 1; last >= 0 && freed.Steps[last][1]+1 == each.Number {
			freed.Steps[last][1]++
		} else {
			freed.Steps = append(freed.Steps, [2]int64{each.Number, each.Number})
		}
		if each.Kind == kindSignal && each.Ref != noSignal {
			freed.Signals = append(freed.Signals, each.Ref)
		}
		if each.Kind == kindResult {
			if value, err := r.store.value(
				ctx,
				each,
			); err == nil &&
				value.Node != "" { // otherwise the child ends with its parent
				freed.Children = append(freed.Children, value.Node)
			}
		}
	}
	return freed
}

func (f freedRows) contains(stored *row) bool {
	return slices.ContainsFunc(
		f.Steps,
		func(span [2]int64) bool { return span[0] <= stored.Number && stored.Number <= span[1] },
	)
}
