package mq9

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"reflect"
	"strings"
	"sync"
	"unicode/utf8"
)

// A value arrives as it was sent. docs/design/clients.md#values gives the reasons for the rules.
//
//	the program sends             payload    header mq9-type
//	[]byte                        the same   -
//	string                        UTF-8      `text` if it looks like a JSON object or list, else none
//	a struct, a map, a slice      JSON       -
//	a number, a bool, nil         JSON       `json`
const typeHeader = "mq9-type"

// encodePayload returns the payload for a value, and its mq9-type, which is empty if the payload needs none.
func encodePayload(value any) ([]byte, string, error) {
	switch value := value.(type) {
	case []byte:
		return value, "", nil
	case string:
		trimmed := strings.TrimRight(value, " \t\r\n")
		if isContainer(trimmed) && strings.HasSuffix(trimmed, "}") ||
			isContainer(trimmed) && strings.HasSuffix(trimmed, "]") {
			return []byte(value), "text", nil
		}
		return []byte(value), "", nil
	}
	data, err := encodeJSON(value, "payload")
	if err != nil || isContainer(string(data[:1])) {
		return data, "", err
	}
	return data, "json", nil
}

// decodePayload returns the value that the sender has sent: JSON, text or bytes.
func decodePayload(payload []byte, headers map[string]string) any {
	kind, _ := header(headers, typeHeader)
	if kind == "json" || kind != "text" && len(payload) > 0 && isContainer(string(payload[:1])) {
		if value, err := decodeJSON(payload); err == nil {
			return value
		}
	}
	if utf8.Valid(payload) {
		return string(payload)
	}
	return payload
}

func isContainer(text string) bool {
	return strings.HasPrefix(text, "{") || strings.HasPrefix(text, "[")
}

// encodeJSON returns a value as JSON. name is what an error calls it, for example `result`. The error says which part of the
// value JSON cannot represent.
func encodeJSON(value any, name string) (json.RawMessage, error) {
	if data, isBytes := value.([]byte); isBytes {
		if !utf8.Valid(data) { // a receiver that expects []byte would get their base64
			return nil, invalidRequest(
				"JSON cannot represent bytes (%s): convert them to text, or send them as a message",
				name,
			)
		}
		value = string(data) // as in a message; encoding/json would use base64
	}
	if path, kind := unsuitable(value, name); kind != "" {
		return nil, invalidRequest(
			"JSON cannot represent %s (%s): convert it to text, or send it as a message",
			kind,
			path,
		)
	}
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(value); err != nil {
		failure := invalidRequest(
			"JSON cannot represent %s: %v",
			failingPart(reflect.ValueOf(value), name, 0),
			err,
		)
		if errors.Is(err, errFileInValue) {
			failure.Cause = errFileInValue
		}
		return nil, failure
	}
	if _, isReader := value.(io.Reader); isReader && buffer.String() == "{}\n" {
		return nil, invalidRequest(
			"JSON cannot represent a %T (%s): use mq9.File{Reader: ...}",
			value,
			name,
		)
	}
	return bytes.TrimSuffix(buffer.Bytes(), []byte("\n")), nil
}

// unsuitable finds bytes and errors, which encoding/json changes silently: into base64 and into {}. The fields of a struct may
// be bytes, because the same struct decodes them.
func unsuitable(value any, path string) (string, string) {
	switch value := value.(type) {
	case []byte:
		if value != nil {
			warnAboutBytes()
		}
	case map[string]any:
		for key, item := range value {
			if where, kind := unsuitable(item, path+"."+key); kind != "" {
				return where, kind
			}
		}
	case []any:
		for index, item := range value {
			if where, kind := unsuitable(item, fmt.Sprintf("%s[%d]", path, index)); kind != "" {
				return where, kind
			}
		}
	case json.Marshaler:
	case error:
		return path, "an error"
	}
	return "", ""
}

var warnAboutBytes = sync.OnceFunc(func() {
	slog.Warn(
		"mq9: []byte in a map or a slice is deprecated, because it arrives as base64: use text, or a struct",
	)
})

// failingPart returns the place of the first part of a value that JSON cannot represent.
func failingPart(value reflect.Value, path string, depth int) string {
	for value.Kind() == reflect.Pointer || value.Kind() == reflect.Interface {
		value = value.Elem()
	}
	isFailing := func(part reflect.Value) bool {
		if !part.CanInterface() {
			return false
		}
		_, err := json.Marshal(part.Interface())
		return err != nil
	}
	if depth > 20 { // the value contains itself
		return path
	}
	switch value.Kind() {
	case reflect.Map:
		for _, key := range value.MapKeys() {
			if isFailing(value.MapIndex(key)) {
				return failingPart(value.MapIndex(key), fmt.Sprintf("%s.%v", path, key), depth+1)
			}
		}
	case reflect.Slice, reflect.Array:
		for index := range value.Len() {
			if isFailing(value.Index(index)) {
				return failingPart(value.Index(index), fmt.Sprintf("%s[%d]", path, index), depth+1)
			}
		}
	case reflect.Struct:
		for field, part := range value.Fields() {
			if isFailing(part) {
				return failingPart(part, path+"."+field.Name, depth+1)
			}
		}
	}
	return path
}

// decodeJSON decodes a value of any type. A number is a float64, or a json.Number: see Message.Value.
func decodeJSON(data []byte) (any, error) {
	var value any
	if err := decodeExact(data, &value); err != nil {
		return nil, err
	}
	return withFloats(value), nil
}

// decodeExact keeps all digits of numbers: as json.Number.
func decodeExact(data []byte, into *any) error {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	if err := decoder.Decode(into); err != nil {
		return err
	}
	if len(bytes.TrimSpace(data[decoder.InputOffset():])) > 0 {
		return errors.New("more than one JSON value")
	}
	return nil
}

func withFloats(value any) any {
	switch value := value.(type) {
	case json.Number:
		if !fitsFloat(value) {
			return value
		}
		if changesAsFloat(value) {
			if mustBeExact() {
				return value
			}
			warnOfRoundedIntegers(value)
		}
		number, _ := value.Float64() // it fits
		return number
	case map[string]any:
		for key, item := range value {
			value[key] = withFloats(item)
		}
	case []any:
		for index, item := range value {
			value[index] = withFloats(item)
		}
	}
	return value
}

// decodeInto stores a JSON value in the variable of the program. null sets it to its zero value.
func decodeInto(data json.RawMessage, into any) error {
	if _, isChecked := into.(interface{ keepsNull() }); isChecked {
		return json.Unmarshal(orNull(data), into)
	}
	target := reflect.ValueOf(into)
	if nullable(data) == nil && target.Kind() == reflect.Pointer && !target.IsNil() {
		target.Elem().SetZero()
		return nil
	}
	switch into := into.(type) {
	case *any:
		value, err := decodeJSON(data)
		*into = value
		return err
	case *[]byte: // the inverse of encodeJSON
		var text string
		err := json.Unmarshal(data, &text)
		*into = []byte(text)
		return err
	}
	return unmarshal(data, into)
}

// nullable returns nil for a JSON null, and for an absent value.
func nullable(data json.RawMessage) json.RawMessage {
	if string(data) == "null" || len(data) == 0 {
		return nil
	}
	return data
}

// orNull is the inverse of nullable.
func orNull(data json.RawMessage) json.RawMessage {
	if len(data) == 0 {
		return json.RawMessage("null")
	}
	return data
}

// sameJSON compares two JSON texts, which can have different spaces and orders of fields.
func sameJSON(one, other []byte) bool {
	var values [2]any
	if decodeExact(one, &values[0]) != nil || decodeExact(other, &values[1]) != nil {
		return false
	}
	return reflect.DeepEqual(values[0], values[1])
}
