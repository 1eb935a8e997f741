package mq9

// Finds the objects that lack a field beside an unknown key. encoding/json leaves such a field at
// zero in silence, although the key may be meant for it.

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// unmatched returns the fields that an object lacks, and its keys that fill no field.
func unmatched(value any, kind reflect.Type) (missing, unknown []string) {
	object, isObject := value.(map[string]any)
	if !isObject || kind.Kind() != reflect.Struct || decodesItself(kind) {
		return nil, nil
	}
	unknown = slices.Sorted(maps.Keys(object))
	keys := slices.Clone(unknown)
	for _, field := range jsonFields(kind) {
		fills := func(key string) bool { return strings.EqualFold(key, field.Name) }
		if !slices.ContainsFunc(keys, fills) {
			missing = append(missing, field.Name)
		}
		unknown = slices.DeleteFunc(unknown, fills)
	}
	return missing, unknown
}

// refuseTypingError is the rule for what a person has written.
func refuseTypingError(value any, kind reflect.Type) (any, error) {
	missing, unknown := unmatched(value, kind)
	if len(missing) == 0 || len(unknown) == 0 {
		return value, nil
	}
	return nil, fmt.Errorf(
		"it lacks %s, and has the unknown %s",
		strings.Join(missing, ", "),
		strings.Join(unknown, ", "),
	)
}
