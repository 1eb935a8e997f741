package mq9

// Stores the error of a call, and restores it for a replay.
//
// Go cannot make a value from the name of its type. So a replay gets a stand-in, which learns the type from the target of errors.Is
// or errors.As. Registered errors need none.
//
// If a release moves the type to another package, the stand-in would no longer match it, and the
// function would take another path. So the task pauses if the target may be the moved type.

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"syscall"
)

const (
	errorBytesMax = 16 * 1024 // of the text, and of each field
	errorsMax     = 32        // in the tree of one error
)

var registry = struct {
	sync.RWMutex
	errors []error
}{errors: []error{
	context.Canceled,
	context.DeadlineExceeded,
	io.EOF,
	io.ErrUnexpectedEOF,
	os.ErrDeadlineExceeded,
	syscall.Errno(0),
	fs.ErrNotExist,
	fs.ErrExist,
	fs.ErrPermission,
	&fs.PathError{},
	&TaskFailed{},
	&RetryLater{},
	&RetryAt{},
}}

// RegisterErrors lets a replay restore these sentinel errors, and errors of their types: RegisterErrors(sql.ErrNoRows, &Declined{})
//
// errors.Is, and errors.As with a concrete type, work without it. It is for ==, type assertions, interfaces and Is methods.
func RegisterErrors(examples ...error) {
	registry.Lock()
	defer registry.Unlock()
	registry.errors = append(
		registry.errors,
		filter(examples, func(err error) bool { return err != nil })...)
}

func registeredErrors() []error {
	registry.RLock()
	defer registry.RUnlock()
	return registry.errors
}

// storedError is the field `exception` of a row.
type storedError struct {
	Type    string                     `json:"type"`
	Message string                     `json:"message"`
	Fields  map[string]json.RawMessage `json:"fields,omitempty"`
	Causes  []*storedError             `json:"causes,omitempty"`
	Timeout *bool                      `json:"timeout,omitempty"`     // of a net.Error
	Program string                     `json:"program,omitempty"`     // see programDigest
	HasMore bool                       `json:"has_methods,omitempty"` // beside those that a stand-in has

	// IsDeliberate marks a *TaskFailed whose reason has no text of an error. Release 0.11 omits it.
	IsDeliberate bool `json:"deliberate,omitempty"`
}

func storeError(err error) *storedError { return storeErrorTree(err, Ptr(errorsMax)) }

func storeErrorTree(err error, errorsLeft *int) *storedError {
	*errorsLeft--
	stored := &storedError{
		Type:    typeName(reflect.TypeOf(err)),
		Message: errorText(err),
		Fields:  map[string]json.RawMessage{},
	}
	if failed, isFailure := err.(*TaskFailed); isFailure {
		stored.IsDeliberate = !failed.isRaised()
	}
	if isOfProgram(stored.Type) {
		stored.Program = programDigest()
	}
	value := reflect.New(reflect.TypeOf(err)).Elem()
	value.Set(reflect.ValueOf(err))
	for name, field := range fieldsOf(value) {
		if !isPlainData(field.Type()) {
			continue
		}
		if data, err := json.Marshal(field.Interface()); err == nil && len(data) <= errorBytesMax {
			stored.Fields[name] = data
		}
	}
	methods := 1
	if timed, isTimed := err.(interface{ Timeout() bool }); isTimed {
		stored.Timeout, methods = Ptr(timed.Timeout()), methods+2 // with Temporary
	}
	var causes []error
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		causes, methods = []error{wrapper.Unwrap()}, methods+1
	case interface{ Unwrap() []error }:
		causes, methods = wrapper.Unwrap(), methods+1
	}
	stored.HasMore = value.NumMethod() > methods
	for _, cause := range causes {
		if cause != nil && *errorsLeft > 0 {
			stored.Causes = append(stored.Causes, storeErrorTree(cause, errorsLeft))
		}
	}
	return stored
}

// fieldsOf returns the fields of an error, also unexported ones. One that is no struct is its own field.
func fieldsOf(value reflect.Value) map[string]reflect.Value {
	if value = reflect.Indirect(value); !value.IsValid() {
		return nil
	}
	if value.Kind() != reflect.Struct {
		return map[string]reflect.Value{"value": value}
	}
	all := map[string]reflect.Value{}
	for field, part := range value.Fields() {
		all[field.Name] = reflect.NewAt(field.Type, part.Addr().UnsafePointer()).Elem()
	}
	return all
}

// isPlainData is false for what can lead to a connection, or to a request with its credentials.
func isPlainData(kind reflect.Type) bool {
	if kind.Kind() == reflect.Pointer {
		return kind.Elem().Kind() != reflect.Struct
	}
	return kind.Kind() != reflect.Interface || kind.NumMethod() == 0
}

func typeName(kind reflect.Type) string {
	if kind.Kind() == reflect.Pointer {
		return "*" + typeName(kind.Elem())
	}
	return kind.PkgPath() + "." + kind.Name()
}

// isOfProgram reports whether a type belongs to the main module, whose releases can move it.
func isOfProgram(typeName string) bool {
	name, module := strings.TrimLeft(typeName, "*"), mainModule()
	return strings.HasPrefix(name, "main.") || strings.HasPrefix(name, module+".") ||
		strings.HasPrefix(name, module+"/")
}

var mainModule = sync.OnceValue(func() string {
	if info, isKnown := debug.ReadBuildInfo(); isKnown {
		return orDefault(info.Main.Path, "main")
	}
	return "main"
})

// programDigest tells releases apart. It is empty if the program cannot read its own file.
var programDigest = sync.OnceValue(func() string {
	path, _ := os.Executable() // after an error, Open has one too
	file, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return ""
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
})

// errorText is empty if Error panics, as it can for an example without fields.
func errorText(err error) string {
	defer func() { _ = recover() }()
	text := err.Error()
	return string(
		[]rune(text[:min(len(text), errorBytesMax)]),
	) // JSON replaces invalid UTF-8 in the same way
}

// hasTextOf reports whether a reason quotes an error, also one with invalid UTF-8, or one that
// errorText cuts inside a character.
func hasTextOf(reason string, err error) bool {
	text := strings.TrimRight(errorText(err), "\uFFFD")
	return text != "" && strings.Contains(string([]rune(reason)), text)
}

// restore returns the error for a replay. A stand-in calls pause if it cannot answer errors.Is or
// errors.As.
func (s *storedError) restore(pause func(reason string)) error {
	standIn := &replayedError{storedError: s, pause: func(string) {}}
	defer func() { standIn.pause = pause }() // only the questions of the program count
	for _, cause := range s.Causes {
		standIn.causes = append(standIn.causes, cause.restore(pause))
	}
	if own := (*Error)(nil); standIn.As(&own) {
		own.Kind = errorFromReply(own.Code, "").Kind
		return own
	}
	for _, example := range registeredErrors() {
		if standIn.Is(example) &&
			reflect.DeepEqual(standIn.build(reflect.TypeOf(example)).Interface(), example) {
			return example
		}
		if kind := reflect.TypeOf(
			example,
		); typeName(kind) == s.Type &&
			!slices.Contains(sentinelTypes, s.Type) {
			standIn.built = standIn.build(kind).Interface().(error)
		}
	}
	switch {
	case standIn.built != nil && standIn.Is(standIn.built):
		return standIn.built
	case s.Timeout != nil:
		return replayedNetError{standIn}
	}
	return standIn
}

// Only their identity tells errors of these types apart, so a copy would match nothing.
var sentinelTypes = []string{"*errors.errorString", "*fmt.wrapError"}

// replayedError stands for an error of an earlier run.
type replayedError struct {
	*storedError
	causes []error
	built  error // if its type is registered
	pause  func(reason string)
}

func (e *replayedError) Error() string   { return e.Message }
func (e *replayedError) Unwrap() []error { return e.causes }

func (e *replayedError) Is(target error) bool {
	if errorText(target) != e.Message {
		return false
	}
	e.pauseIfMoved(reflect.TypeOf(target))
	return typeName(reflect.TypeOf(target)) == e.Type
}

// pauseIfMoved pauses if a release may have moved the stored type, and this is its new place. A
// registered type still exists, and so does each type in the program that has stored it.
func (e *replayedError) pauseIfMoved(kind reflect.Type) {
	name := typeName(kind)
	isNamesake := name != e.Type && isOfProgram(name) && filepath.Ext(name) == filepath.Ext(e.Type)
	if isNamesake && e.built == nil && e.Program != "" && e.Program != programDigest() {
		e.pause(
			"the error type " + e.Type + " may have moved: keep it until its tasks have " +
				"ended, and pass it to RegisterErrors",
		)
	}
}

func (e *replayedError) As(target any) bool {
	variable := reflect.ValueOf(target).Elem()
	switch kind := variable.Type(); {
	case typeName(kind) == e.Type:
		variable.Set(e.build(kind))
		return true
	case e.built != nil && reflect.TypeOf(e.built).AssignableTo(kind):
		variable.Set(reflect.ValueOf(e.built))
		return true
	case e.built == nil && e.HasMore && kind.Kind() == reflect.Interface && !reflect.TypeFor[replayedNetError]().Implements(kind):
		e.pause("errors.As with an interface needs RegisterErrors for " + e.Type)
	default:
		e.pauseIfMoved(kind)
	}
	return false
}

func (e *replayedError) build(kind reflect.Type) reflect.Value {
	value := reflect.New(kind).Elem()
	if kind.Kind() == reflect.Pointer {
		value.Set(reflect.New(kind.Elem()))
	}
	for name, field := range fieldsOf(value) {
		if field.Type() == reflect.TypeFor[error]() && len(e.causes) > 0 {
			field.Set(reflect.ValueOf(e.causes[0]))
		} else if data, isStored := e.Fields[name]; isStored {
			_ = json.Unmarshal(
				data,
				field.Addr().Interface(),
			) // a part that JSON cannot restore stays zero
		}
	}
	failed, isFailure := value.Interface().(*TaskFailed)
	if !isFailure {
		return value
	}
	if len(e.causes) > 0 {
		failed = failed.withCause(e.causes[0])
	}
	return reflect.ValueOf(failed.raisedIf(!e.IsDeliberate))
}

// replayedNetError is a net.Error.
type replayedNetError struct{ *replayedError }

func (e replayedNetError) Timeout() bool   { return *e.storedError.Timeout }
func (e replayedNetError) Temporary() bool { return e.Timeout() }
