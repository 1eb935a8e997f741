package mq9

// The result of a step passes through JSON. This file finds what it loses on the way.
//
//	the type or the result                   the step
//	can never be stored                      is refused before it acts
//	has fields that JSON omits               warns first. These fields are zero in each run
//	cannot be encoded, for example NaN       warns. This run gets the original, and a replay pauses
//	is stored, but the type cannot read it   pauses the task
//
// Once the step has acted, it gets its row in each case.

import (
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
)

const unstoredKey = "unstored" // of the warning

// typeReport is what JSON does with the values of a type.
type typeReport struct {
	refused string   // the place of a part that makes each encoding fail
	omitted []string // the places of the fields that are not stored
}

var typeReports sync.Map // by reflect.Type

func reportFor(kind reflect.Type) *typeReport {
	if known, isKnown := typeReports.Load(kind); isKnown {
		return known.(*typeReport)
	}
	report := &typeReport{}
	report.visit(kind, "result", true, map[reflect.Type]bool{})
	typeReports.Store(kind, report)
	return report
}

// visit looks at a part of the type. isPresent says that each value has this part.
func (r *typeReport) visit(
	kind reflect.Type,
	place string,
	isPresent bool,
	seen map[reflect.Type]bool,
) {
	if seen[kind] || encodesItself(kind) {
		return
	}
	switch kind.Kind() {
	case reflect.Chan, reflect.Func, reflect.Complex64, reflect.Complex128, reflect.UnsafePointer:
		if isPresent {
			r.refused = orDefault(r.refused, place)
		}
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		seen[kind] = true
		r.visit(kind.Elem(), place, false, seen)
	case reflect.Struct:
		seen[kind] = true
		r.visitFields(kind, place, isPresent, seen)
	}
}

func (r *typeReport) visitFields(
	kind reflect.Type,
	place string,
	isPresent bool,
	seen map[reflect.Type]bool,
) {
	var names []string
	for field := range kind.Fields() {
		tag, inner := field.Tag.Get("json"), place+"."+field.Name
		name, options, _ := strings.Cut(tag, ",")
		name = orDefault(name, field.Name)
		isEmbedded := field.Anonymous && field.Type.Kind() == reflect.Struct
		switch {
		case field.Name == "_" || field.Type.Size() == 0:
		case tag == "-" || !field.IsExported() && !isEmbedded || slices.Contains(names, name):
			r.omitted = append(r.omitted, inner)
		default:
			names = append(names, name)
			// An outer field can hide those of an embedded struct.
			isAlways := isPresent && !isEmbedded && !strings.Contains(options, "omitzero")
			r.visit(field.Type, inner, isAlways, seen)
		}
	}
}

func encodesItself(kind reflect.Type) bool {
	pointer := reflect.PointerTo(kind)
	// By name, because GOEXPERIMENT=nojsonv2 removes the package of this interface.
	_, writesTokens := pointer.MethodByName("MarshalJSONTo")
	return writesTokens || pointer.Implements(reflect.TypeFor[json.Marshaler]()) ||
		pointer.Implements(reflect.TypeFor[encoding.TextAppender]()) ||
		pointer.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

// check returns an error for a type that can never be stored.
func (r *typeReport) check(kind reflect.Type, stepName string) error {
	if r.refused == "" {
		return nil
	}
	return invalidRequest(
		"the %s of the step %s cannot be stored: JSON has no form for %s",
		kind,
		stepName,
		r.refused,
	)
}

// warnAboutFields stores a warning before the step acts, if JSON omits fields of its result.
func (s *runningStep) warnAboutFields() error {
	if len(s.omitted) == 0 {
		return nil
	}
	s.warnUnstored(
		"JSON omits unexported and ignored fields, so they are zero",
		strings.Join(s.omitted, ", "),
	)
	return s.run.flush()
}

func (s *runningStep) warnUnstored(problem, places string) {
	text := "a step does not store its whole result: " + problem
	if s.task.seal == nil {
		text = fmt.Sprintf("the step %s does not store %s: %s", s.name, places, problem)
	}
	if s.call == nil {
		s.task.client.logger.Warn("mq9: " + text)
		return
	}
	s.run.locked(
		func() { s.run.keepWarning(callID{Name: s.call.Name, Key: unstoredKey}, shortReason(text)) },
	)
}

// storedResult returns the value of the row for a result. It marks one that JSON cannot represent.
func (s *runningStep) storedResult(result any) rowValue {
	value, place, err := encodeResult(result)
	if err == nil {
		return value
	}
	s.warnUnstored("JSON cannot represent it, so a replay will pause", place)
	loss := map[string]string{"lost": fmt.Sprintf("%T", result), "place": place}
	marker, _ := json.Marshal([][]any{{[]any{}, "", loss}}) // it has only texts
	return rowValue{Result: orNull(nil), Subclasses: marker}
}

// encodeResult also returns the place of an error. A method of the result can panic.
func encodeResult(result any) (value rowValue, place string, err error) {
	place = "result"
	defer func() {
		if recover() != nil {
			err = errPanic
		}
	}()
	if value, err = valueWith(result, place); err != nil {
		place = failingPart(reflect.ValueOf(result), place, 0)
	}
	return value, place, err
}

// isLost reports whether the row of a step lacks a part of its result.
func (v rowValue) isLost() bool { return strings.Contains(string(v.Subclasses), `"lost"`) }

// decodeResult stores the result of a step in a variable. A method of its type can panic.
func (v rowValue) decodeResult(into any) (err error) {
	if v.isLost() {
		return errors.New("JSON could not represent it")
	}
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("panic: %v", reason)
		}
	}()
	return v.decode(into)
}
