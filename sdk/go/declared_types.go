package mq9

// Compares JSON with the type that reads it, where encoding/json loses data or names no field.

import (
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

// The suffix of RFC 9557, as Java writes it: 2027-01-04T09:30:00+01:00[Europe/Berlin]
var zoneSuffix = regexp.MustCompile(`\[[^\[\]]+\]$`)

var (
	fieldsByType    sync.Map
	typesWithArrays sync.Map
	roundingTypes   sync.Map // the log has a warning about each
	resizedArrays   sync.Map // the same
)

// unmarshal decodes JSON into a variable of the program.
func unmarshal(data []byte, into any) error {
	kind := reflect.TypeOf(into)
	err := unmarshalExact(data, into)
	if errors.As(err, new(*time.ParseError)) {
		if data, err = rewriteParts(data, kind, "value", withoutZone); err == nil {
			err = unmarshalExact(data, into)
		}
	}
	if err == nil {
		warnOfOtherSpellings(data, kind)
		warnIfResized(data, kind)
	}
	if err == nil && hasLargeNumber(data) {
		warnIfRounded(data, kind)
		warnIfAnyRounds(data, kind)
	}
	return err
}

// warnIfRounded is no error, because a program can declare a float for an approximate amount.
func warnIfRounded(data []byte, kind reflect.Type) {
	if _, isKnown := roundingTypes.Load(kind); isKnown || !declares(kind, isFloat, nil) {
		return
	}
	if _, err := rewriteParts(data, kind, "value", refuseRounding); err != nil {
		roundingTypes.Store(kind, true)
		// Without the place, because the keys of a map can be sealed data.
		slog.Warn(
			"mq9: a float rounds a large number: declare an int64 or a json.Number",
			"type",
			kind,
		)
	}
}

// warnIfResized is no error, because a program can want only the first items, such as two of three
// coordinates.
func warnIfResized(data []byte, kind reflect.Type) {
	if _, isKnown := resizedArrays.Load(kind); isKnown || !hasArray(kind) {
		return
	}
	field := ""
	_, err := rewriteParts(data, kind, "value", func(value any, part reflect.Type) (any, error) {
		object, _ := value.(map[string]any)
		for key, item := range object {
			if part.Kind() == reflect.Struct && isResized(item, typeOfPart(part, key)) {
				field = key // The whole place can have the keys of a map, which can be sealed data.
				return nil, errors.New(key)
			}
		}
		return refuseResizing(value, part)
	})
	if err != nil {
		resizedArrays.Store(kind, true)
		const text = "mq9: an array cuts or fills up a list of another length: declare a slice"
		slog.Warn(text, "type", kind, "field", field)
	}
}

// hasArray reports whether JSON fills an array anywhere in a type.
func hasArray(kind reflect.Type) bool {
	known, isKnown := typesWithArrays.Load(kind)
	if !isKnown {
		known = declares(kind, isArray, nil)
		typesWithArrays.Store(kind, known)
	}
	return known.(bool)
}

// warnIfAnyRounds looks at the parts that json.Unmarshal stores in an `any`.
func warnIfAnyRounds(data []byte, kind reflect.Type) {
	if hasWarnedOfInteger.Load() || mustBeExact() || !declares(kind, isAny, nil) {
		return
	}
	_, _ = rewriteParts(data, kind, "value", func(value any, kind reflect.Type) (any, error) {
		if isAny(kind) {
			warnOfRoundedIntegers(value)
		}
		return value, nil
	})
}

// declares reports whether a type has a selected part. It spares most types a second decoding.
func declares(kind reflect.Type, selects func(reflect.Type) bool, parents []reflect.Type) bool {
	if slices.Contains(parents, kind) {
		return false
	}
	if selects(kind) {
		return true
	}
	parents = append(parents, kind)
	switch kind.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return declares(kind.Elem(), selects, parents)
	case reflect.Struct:
		return slices.ContainsFunc(jsonFields(kind), func(field reflect.StructField) bool {
			return declares(field.Type, selects, parents)
		})
	}
	return false
}

// isArray is false for a type with a text form, such as a UUID.
func isArray(kind reflect.Type) bool {
	hasText := reflect.PointerTo(kind).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
	return kind.Kind() == reflect.Array && !decodesItself(kind) && !hasText
}

func isAny(kind reflect.Type) bool { return kind.Kind() == reflect.Interface }

func isFloat(kind reflect.Type) bool {
	return kind.Kind() == reflect.Float32 || kind.Kind() == reflect.Float64
}

// partRule returns what replaces a part of a JSON value, or why its declared type cannot have it.
type partRule func(value any, kind reflect.Type) (any, error)

// withoutZone removes the name of a zone from a time. Its offset stays.
func withoutZone(value any, kind reflect.Type) (any, error) {
	text, isText := value.(string)
	if !isText || kind != reflect.TypeFor[time.Time]() {
		return value, nil
	}
	text = zoneSuffix.ReplaceAllString(text, "")
	return text, new(time.Time).UnmarshalText([]byte(text))
}

func refuseRounding(value any, kind reflect.Type) (any, error) {
	number, isNumber := value.(json.Number)
	if isNumber && isFloat(kind) && !decodesItself(kind) && isRoundedIn(number, kind.Bits()) {
		return nil, fmt.Errorf("a %s would round %s", kind, number)
	}
	return value, nil
}

func isResized(value any, kind reflect.Type) bool {
	items, isList := value.([]any)
	return isList && kind != nil && isArray(kind) && len(items) != kind.Len()
}

func refuseResizing(value any, kind reflect.Type) (any, error) {
	if isResized(value, kind) {
		return nil, fmt.Errorf("a %s cannot have %d items", kind, len(value.([]any)))
	}
	return value, nil
}

// refuseLoss refuses what encoding/json rounds, cuts or fills up.
func refuseLoss(value any, kind reflect.Type) (any, error) {
	if _, err := refuseResizing(value, kind); err != nil {
		return nil, err
	}
	return refuseRounding(value, kind)
}

// rewriteParts applies a rule to each part of JSON. An error begins with the place of its part.
func rewriteParts(data []byte, kind reflect.Type, name string, rule partRule) ([]byte, error) {
	var value any
	if err := decodeExact(data, &value); err != nil {
		return nil, err
	}
	value, err := rule.apply(value, kind, name)
	if err != nil {
		return nil, err
	}
	return json.Marshal(value)
}

func (rule partRule) apply(value any, kind reflect.Type, place string) (any, error) {
	if kind == nil {
		return value, nil
	}
	for kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	value, err := rule(value, kind)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", place, err)
	}
	switch parts := value.(type) {
	case []any:
		for index, item := range parts {
			inner := fmt.Sprintf("%s[%d]", place, index)
			if parts[index], err = rule.apply(item, typeOfPart(kind, ""), inner); err != nil {
				return nil, err
			}
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(parts)) {
			parts[key], err = rule.apply(parts[key], typeOfPart(kind, key), place+"."+key)
			if err != nil {
				return nil, err
			}
		}
	}
	return value, nil
}

// typeOfPart returns the type of an item or a field, or nil if none is declared.
func typeOfPart(kind reflect.Type, key string) (found reflect.Type) {
	if decodesItself(kind) {
		return nil
	}
	switch kind.Kind() {
	case reflect.Slice, reflect.Array, reflect.Map:
		return kind.Elem()
	case reflect.Struct:
		for _, field := range jsonFields(kind) {
			if field.Name == key {
				return field.Type
			}
			if found == nil && strings.EqualFold(field.Name, key) {
				found = field.Type
			}
		}
	}
	return found
}

// jsonFields returns the fields that encoding/json fills, each with its name in JSON.
func jsonFields(kind reflect.Type) (all []reflect.StructField) {
	if known, isKnown := fieldsByType.Load(kind); isKnown {
		return known.([]reflect.StructField)
	}
	for _, field := range reflect.VisibleFields(kind) {
		tag := field.Tag.Get("json")
		hasKey := field.IsExported() && tag != "-" && !isInlined(field)
		for depth := 1; depth < len(field.Index); depth++ {
			hasKey = hasKey && isInlined(kind.FieldByIndex(field.Index[:depth]))
		}
		if hasKey {
			name, _, _ := strings.Cut(tag, ",")
			field.Name = orDefault(name, field.Name)
			all = append(all, field)
		}
	}
	fieldsByType.Store(kind, all)
	return all
}

// isInlined reports whether JSON has the fields of an embedded struct in place of the struct.
func isInlined(field reflect.StructField) bool {
	name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
	kind := field.Type
	if kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	return field.Anonymous && name == "" && kind.Kind() == reflect.Struct
}

func decodesItself(kind reflect.Type) bool {
	pointer := reflect.PointerTo(kind)
	_, readsTokens := pointer.MethodByName("UnmarshalJSONFrom") // see encodesItself
	return readsTokens || pointer.Implements(reflect.TypeFor[json.Unmarshaler]())
}
