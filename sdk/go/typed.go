package mq9

// Functions and calls with declared types, whose values are checked.

import (
	"context"
	"encoding/json"
	"errors"
	"reflect"
)

// Validator is a type with rules of its own, such as required fields. Typed, Call, CallNamed and
// Result apply them to the value that they decode.
type Validator interface{ Validate() error }

// Typed makes a WorkFunc of a function with a declared input and result:
//
//	client.Work(address, mq9.Typed(bill), options)
//
// An input that does not fit fails the task at once, with the name of the field. That includes a
// number that a float would round, and the error of a Validator. As in encoding/json, unknown
// fields are ignored, and missing ones are zero.
func Typed[In, Out any](
	function func(ctx context.Context, task *RunningTask, input In) (Out, error),
) WorkFunc {
	return func(ctx context.Context, task *RunningTask) (any, error) {
		input, err := decodeTyped[In](task, "input", func(into any) error {
			return task.Message.decodeInput(into, reflect.TypeFor[In]())
		})
		if err != nil {
			return nil, err
		}
		return function(ctx, task, input)
	}
}

// Call is RunningTask.Call with a declared result, which is checked as the input of Typed is. If
// the function returns the error for a result that does not fit, its task fails at once.
//
// The context must come from that of a WorkFunc.
func Call[T any](
	ctx context.Context,
	mailAddress string,
	payload any,
	options SendOptions,
) (T, error) {
	return callTyped[T](ctx, func(task *RunningTask, into any) error {
		return task.Call(ctx, mailAddress, payload, into, options)
	})
}

// CallNamed is like Call, with a name as in RunningTask.SubmitNamed.
func CallNamed[T any](
	ctx context.Context,
	name, mailAddress string,
	payload any,
	options SendOptions,
) (T, error) {
	return callTyped[T](ctx, func(task *RunningTask, into any) error {
		return task.CallNamed(ctx, name, mailAddress, payload, into, options)
	})
}

// Result is Task.Result with a declared type, which is checked as the input of Typed is.
func Result[T any](ctx context.Context, task *Task) (T, error) {
	return decodeTyped[T](
		CurrentTask(ctx),
		"result",
		func(into any) error { return task.Result(ctx, into) },
	)
}

func callTyped[T any](
	ctx context.Context,
	call func(*RunningTask, any) error,
) (result T, err error) {
	task := CurrentTask(ctx)
	if task == nil {
		return result, invalidRequest("Call needs the context that the function of a worker gets")
	}
	return decodeTyped[T](task, "result", func(into any) error { return call(task, into) })
}

// decodeTyped returns the value that read stores, if it fits. task is nil outside a function.
func decodeTyped[T any](
	task *RunningTask,
	name string,
	read func(into any) error,
) (zero T, err error) {
	target := &checkedValue[T]{name: name}
	var into any = target
	switch any(&target.Value).(type) {
	case *any, *[]byte, *File: // these take content that is no JSON
		into = &target.Value
	}
	if err := read(into); isDecodingError(err) {
		target.problem = err
	} else if err != nil {
		return zero, err
	}
	if target.problem == nil {
		target.problem = validate(&target.Value)
	}
	if target.problem == nil {
		return target.Value, nil
	}
	failure := invalidRequest(
		"the %s is no valid %s: %v",
		name,
		reflect.TypeFor[T](),
		target.problem,
	)
	failure.Cause = target.problem
	if task != nil && task.taskState != nil {
		task.makeFinal(failure)
		run := task.openRun()
		run.locked(func() { run.misfit = failure }) // if it ends a replay, the type has changed
	}
	return zero, failure
}

func isDecodingError(err error) bool {
	return errors.As(err, new(*json.SyntaxError)) || errors.As(err, new(*json.UnmarshalTypeError))
}

// checkedValue decodes JSON, and keeps why it does not fit.
type checkedValue[T any] struct {
	Value   T // exported, so that attachFiles reaches it
	name    string
	problem error
}

// keepsNull tells decodeInto to pass null on.
func (*checkedValue[T]) keepsNull() {}

func (c *checkedValue[T]) UnmarshalJSON(data []byte) error {
	kind := reflect.TypeFor[T]()
	if nullable(data) == nil {
		c.problem = problemOfNull(kind)
	} else if _, c.problem = rewriteParts(data, kind, c.name, refuseLoss); c.problem == nil {
		c.problem = unmarshal(data, &c.Value)
	}
	return nil
}

func problemOfNull(kind reflect.Type) error {
	switch kind.Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Map, reflect.Slice:
		return nil
	}
	if kind.Size() == 0 { // struct{} stands for no value
		return nil
	}
	return errors.New("it is null")
}

// validate finds the method of a value, and that of a pointer to it.
func validate(pointer any) error {
	for value := reflect.ValueOf(pointer); value.Kind() == reflect.Pointer; value = value.Elem() {
		validator, hasRules := value.Interface().(Validator)
		if hasRules && value.IsNil() {
			return errors.New("it is null")
		}
		if hasRules {
			return validator.Validate()
		}
	}
	return nil
}

// decodeInput is like Decode, but also gives text, bytes and files to the types that can have them.
func (m *Message) decodeInput(into any, kind reflect.Type) error {
	if file, isFile := into.(*File); isFile {
		*file = m.File()
		return nil
	}
	data, err := m.content()
	if err != nil {
		return err
	}
	switch into := into.(type) {
	case *any:
		*into = m.Value()
		return nil
	case *[]byte:
		*into = data
		return nil
	}
	if kind.Kind() == reflect.String || !json.Valid(data) {
		if text, isText := m.Value().(string); isText {
			return decodeContent([]byte(text), "text", into)
		}
	}
	return m.Decode(into)
}
