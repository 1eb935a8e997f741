package mq9

// Finds the objects that lack a field beside an unknown key. encoding/json leaves such a field at
// zero in silence, although the key may be meant for it.

import (
	"bytes"
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
)

var (
	spellingsByType  sync.Map
	misspelledFields sync.Map // The log has a warning about each.
)

// unmatched returns the fields that an object lacks, and its keys that fill no field.
func unmatched(value any, kind reflect.Type) (missing []reflect.StructField, unknown []string) {
	object, isObject := value.(map[string]any)
	if !isObject || kind.Kind() != reflect.Struct || decodesItself(kind) {
		return nil, nil
	}
	unknown = slices.Sorted(maps.Keys(object))
	keys := slices.Clone(unknown)
	for _, field := range jsonFields(kind) {
		fills := func(key string) bool { return strings.EqualFold(key, field.Name) }
		if !slices.ContainsFunc(keys, fills) {
			missing = append(missing, field)
		}
		unknown = slices.DeleteFunc(unknown, fills)
	}
	return missing, unknown
}

// refuseTypingError is the rule for what a person has written.
func refuseTypingError(value any, kind reflect.Type) (any, error) {
	missing, unknown := unmatched(value, kind)
	for _, field := range missing {
		isRequired := isRequiredScalar(field, kind)
		for _, key := range unknown {
			if isRequired || isTypo([]rune(folded(key)), []rune(folded(field.Name))) {
				return nil, fmt.Errorf("it lacks %s, and has the unknown %s", field.Name, key)
			}
		}
	}
	return value, nil
}

// isRequiredScalar reports whether a field is a number or a boolean that its struct does not declare
// as optional. The function could not tell its zero from an answer.
func isRequiredScalar(field reflect.StructField, owner reflect.Type) bool {
	options := strings.Split(field.Tag.Get("json"), ",")[1:]
	if slices.Contains(options, "omitempty") || slices.Contains(options, "omitzero") {
		return false
	}
	for depth := 1; depth < len(field.Index); depth++ {
		if owner.FieldByIndex(field.Index[:depth]).Type.Kind() == reflect.Pointer {
			return false
		}
	}
	zero := reflect.Zero(field.Type)
	return zero.CanInt() || zero.CanUint() || zero.CanFloat() || zero.Kind() == reflect.Bool
}

// isTypo reports whether two names become equal if each loses at most one letter. Any other key is
// further data, such as the id of a form.
func isTypo(key, field []rune) bool {
	if len(key) > len(field)+1 {
		return false
	}
	ofField := variantsOf(field)
	return slices.ContainsFunc(variantsOf(key), func(each string) bool {
		return slices.Contains(ofField, each)
	})
}

func variantsOf(name []rune) []string {
	variants := []string{string(name)}
	for at := range name {
		variants = append(variants, string(name[:at])+string(name[at+1:]))
	}
	return variants
}

// folded is the same for names that differ only in case or underscores.
func folded(name string) string { return strings.ToLower(strings.ReplaceAll(name, "_", "")) }

// warnOfOtherSpellings names each field that stays zero although a key spells it in another way.
// It is no error, and the key is not taken, because open tasks have already acted on the zero.
func warnOfOtherSpellings(data []byte, kind reflect.Type) {
	if !mayHaveOtherSpelling(data, kind) {
		return
	}
	_, _ = rewriteParts(data, kind, "value", func(value any, kind reflect.Type) (any, error) {
		missing, unknown := unmatched(value, kind)
		for _, field := range missing {
			for _, key := range unknown {
				if folded(key) == folded(field.Name) {
					warnOfSpelling(kind, field.Name, key)
				}
			}
		}
		return value, nil
	})
}

func warnOfSpelling(kind reflect.Type, field, key string) {
	if _, isKnown := misspelledFields.LoadOrStore([2]any{kind, field}, true); !isKnown {
		const text = "mq9: a field stays zero, because a key spells it differently: add a json tag"
		slog.Warn(text, "type", kind, "field", field, "key", key)
	}
}

// mayHaveOtherSpelling spares most values a second decoding. It takes each text between two quotes
// for a key.
func mayHaveOtherSpelling(data []byte, kind reflect.Type) bool {
	names := spellingsIn(kind)
	for rest := data; len(names) > 0 && len(rest) > 0; {
		var text []byte
		text, rest, _ = bytes.Cut(rest, []byte(`"`))
		if !bytes.HasPrefix(bytes.TrimLeft(rest, " \t\r\n"), []byte(":")) {
			continue
		}
		key := string(text)
		differs := func(name string) bool { return !strings.EqualFold(name, key) }
		if slices.ContainsFunc(names[folded(key)], differs) {
			return true
		}
	}
	return false
}

// spellingsIn returns the names of all fields in a type, at any depth, by their folded form.
func spellingsIn(kind reflect.Type) map[string][]string {
	if known, isKnown := spellingsByType.Load(kind); isKnown {
		return known.(map[string][]string)
	}
	names := map[string][]string{}
	addSpellings(names, kind, map[reflect.Type]bool{})
	spellingsByType.Store(kind, names)
	return names
}

func addSpellings(names map[string][]string, kind reflect.Type, seen map[reflect.Type]bool) {
	if seen[kind] {
		return
	}
	seen[kind] = true
	switch kind.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		addSpellings(names, kind.Elem(), seen)
	case reflect.Struct:
		for _, field := range jsonFields(kind) {
			names[folded(field.Name)] = append(names[folded(field.Name)], field.Name)
			addSpellings(names, field.Type, seen)
		}
	}
}
