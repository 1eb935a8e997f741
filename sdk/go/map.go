package mq9

// Map and AsCompleted: checks their arguments, and gives each item its key. fan_out.go runs them.

import (
	"context"
	"fmt"
	"iter"
	"slices"
)

const (
	fanOutItemsMax = 50_000 // the limit of the broker for the rows of a task
	itemKeyDigits  = 12
)

// MapOptions are the options of Map and AsCompleted.
type MapOptions[T any] struct {
	// Limit is the number of items that run at the same time. By default, all do.
	Limit int
	// Key returns what identifies an item in each run, such as its id. By default, that is the JSON
	// of the item. If a replay has other keys, the task pauses. A release can add the first Key.
	Key func(T) any
}

// Completed is an item of AsCompleted, with its result.
type Completed[T, R any] struct {
	Item   T
	Result R
	// Index is the place of the item in its slice.
	Index int
}

// Map calls a function for each item in a goroutine, and returns the results in the order of the
// items. The function does its work in steps, with the context that it gets. They need no Input.
//
// After an error, Map lets the running steps end, cancels the other items, and returns this error.
func Map[T, R any](
	ctx context.Context,
	name string,
	items []T,
	function func(context.Context, T) (R, error),
	options MapOptions[T],
) ([]R, error) {
	results := make([]R, len(items))
	for done, err := range AsCompleted(ctx, name, items, function, options) {
		if err != nil {
			return nil, err
		}
		results[done.Index] = done.Result
	}
	return results, nil
}

// AsCompleted is like Map, but yields each item when it has completed. Each replay has the same
// order. Leaving the loop cancels the other items, and an error is the last thing that it yields:
//
//	for done, err := range mq9.AsCompleted(ctx, "offers", hotels, ask, mq9.MapOptions[string]{}) {
func AsCompleted[T, R any](
	ctx context.Context,
	name string,
	items []T,
	function func(context.Context, T) (R, error),
	options MapOptions[T],
) iter.Seq2[Completed[T, R], error] {
	return func(yield func(Completed[T, R], error) bool) {
		f, indexes, err := planFanOut(ctx, name, items, options)
		if err != nil {
			yield(Completed[T, R]{}, err)
			return
		}
		results := make([]R, len(items)) // by position
		f.runItem = func(ctx context.Context, position int) (err error) {
			results[position], err = function(ctx, items[indexes[position]])
			return err
		}
		err = f.consume(ctx, func(position int) bool {
			index := indexes[position]
			return yield(Completed[T, R]{items[index], results[position], index}, nil)
		})
		if err != nil {
			yield(Completed[T, R]{}, err)
		}
	}
}

// consume runs the items, and passes on their positions until take returns false. No item outlasts
// this call.
func (f *fanOut) consume(ctx context.Context, take func(position int) bool) error {
	f.start(ctx)
	defer f.leave()
	for {
		if position, err := f.next(); err != nil || position == noItem || !take(position) {
			return err
		}
	}
}

// planFanOut records the start, and returns the index of the item for each position.
func planFanOut[T any](
	ctx context.Context,
	name string,
	items []T,
	options MapOptions[T],
) (f *fanOut, indexes []int, err error) {
	task := CurrentTask(ctx)
	form, err := task.newForm(ctx, "Map", name)
	if err != nil {
		return nil, nil, err
	}
	keys, err := options.keysOf(items)
	if err != nil {
		return nil, nil, task.noted(err)
	}
	start, err := decide(ctx, form, name+startSuffix, func(id string) (fanOutStart, error) {
		return fanOutStart{id, orDefault(options.Limit, len(items)), keys}, nil
	})
	if err != nil {
		return nil, nil, err
	}
	if !areSameKeys(keys, start.Keys) {
		// The release that has started the fan-out may have passed no Key. An error means that
		// the items need one, so they are other items.
		keys, err = MapOptions[T]{}.keysOf(items)
	}
	if err != nil || !areSameKeys(keys, start.Keys) {
		detail := fmt.Sprintf("other items for %q", storedName(form.run.secret, name))
		return nil, nil, form.run.pause(mismatch{code: mismatchItems, detail: detail})
	}
	byKey := map[string][]int{}
	for index, key := range keys {
		byKey[key] = append(byKey[key], index)
	}
	for _, key := range start.Keys {
		indexes, byKey[key] = append(indexes, byKey[key][0]), byKey[key][1:]
	}
	return &fanOut{form: form, fanOutStart: start}, indexes, nil
}

// areSameKeys ignores the order.
func areSameKeys(keys, others []string) bool {
	return slices.Equal(slices.Sorted(slices.Values(keys)), slices.Sorted(slices.Values(others)))
}

// keysOf checks the options, and returns a digest for each item.
func (o MapOptions[T]) keysOf(items []T) ([]string, error) {
	if o.Limit < 0 {
		return nil, invalidRequest("the Limit of a fan-out cannot be negative")
	}
	if len(items) > fanOutItemsMax {
		return nil, invalidRequest(
			"a fan-out takes up to %d items: split them among subtasks",
			fanOutItemsMax,
		)
	}
	keys, firstIndexes := make([]string, len(items)), map[string]int{}
	for index, item := range items {
		var key any = item
		if o.Key != nil {
			key = o.Key(item)
		}
		value, err := valueWith(key, "the key")
		if err != nil || string(value.Result) == "{}" { // a struct with only unexported fields
			return nil, invalidRequest(
				"JSON cannot identify a %T: give the fan-out a Key, such as an id",
				key,
			)
		}
		keys[index] = hashOf("", sortedJSON(value.Result))[:itemKeyDigits]
		if first, isRepeated := firstIndexes[keys[index]]; isRepeated && o.Key != nil {
			return nil, invalidRequest("the items %d and %d have the same Key", first, index)
		}
		firstIndexes[keys[index]] = index
	}
	return keys, nil
}
