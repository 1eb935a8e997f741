package mq9

// Decides which type a number gets in an `any`. With MQ9_EXACT_NUMBERS, it keeps its digits.

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"maps"
	"math"
	"math/big"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
)

const largeDigits = 16 // a float64 has every integer with fewer digits

// mustBeExact reports whether the program prefers a json.Number to a float that changes a number.
// Other programs assert a float64, also for a byte count or a time in nanoseconds.
func mustBeExact() bool {
	given := strings.ToLower(os.Getenv("MQ9_EXACT_NUMBERS"))
	return slices.Contains([]string{"1", "true", "yes", "on"}, given)
}

// changesAsFloat reports whether a float64 prints other digits for a number from 10^15 on. A
// smaller fraction, or a number with an exponent, is meant as a float. So is every fraction, unless
// the program has MQ9_EXACT_NUMBERS=1.
func changesAsFloat(number json.Number) bool {
	text := number.String()
	whole, fraction, hasFraction := strings.Cut(text, ".")
	if len(strings.TrimPrefix(whole, "-")) < largeDigits || strings.ContainsAny(text, "eE") {
		return false
	}
	if hasFraction {
		if !mustBeExact() {
			return false
		}
		if strings.Trim(fraction, "0") == "" && fitsFloat(json.Number(whole)) {
			return false
		}
		text = strings.TrimSuffix(strings.TrimRight(text, "0"), ".")
	}
	float, _ := number.Float64()
	printed, _ := json.Marshal(float) // empty after an overflow
	return string(printed) != text
}

// fitsFloat is false for an integer that no float64 has, and for a number beyond their range.
func fitsFloat(number json.Number) bool {
	float, err := number.Float64()
	if err != nil || len(number) < largeDigits || !isInteger(number) {
		return err == nil
	}
	return big.NewFloat(float).Text('f', 0) == number.String()
}

// withAllDigits copies a result of decodeJSON, so that its JSON has the integers that were sent.
// encoding/json writes only the first digits of a large float.
func withAllDigits(value any) any {
	switch value := value.(type) {
	case float64:
		if size := math.Abs(value); 1<<53 <= size && size < 1<<64 {
			return json.Number(strconv.FormatFloat(value, 'f', 0, 64))
		}
	case map[string]any:
		fields := maps.Clone(value)
		for key, item := range fields {
			fields[key] = withAllDigits(item)
		}
		return fields
	case []any:
		items := slices.Clone(value)
		for index, item := range items {
			items[index] = withAllDigits(item)
		}
		return items
	}
	return value
}

func isInteger(number json.Number) bool { return !strings.ContainsAny(number.String(), ".eE") }

// isRoundedIn reports whether a declared float with so many bits lacks digits of an integer, or of
// a large number.
func isRoundedIn(number json.Number, bits int) bool {
	if !isInteger(number) {
		return changesAsFloat(number)
	}
	float, _ := strconv.ParseFloat(number.String(), bits) // an overflow prints no digits
	return strconv.FormatFloat(float, 'f', -1, bits) != number.String()
}

var hasWarnedOfInteger atomic.Bool

// warnOfRoundedIntegers is for a result of decodeExact whose numbers become floats. It warns once,
// without the number and its place, which can be sealed data.
func warnOfRoundedIntegers(value any) {
	switch value := value.(type) {
	case json.Number:
		isRounded := len(value) >= largeDigits && isInteger(value) && isRoundedIn(value, 64)
		if isRounded && !hasWarnedOfInteger.Swap(true) {
			slog.Warn(
				"mq9: a large integer is a float that prints other digits: MQ9_EXACT_NUMBERS=1 makes it a json.Number",
			)
		}
	case map[string]any:
		for _, item := range value {
			warnOfRoundedIntegers(item)
		}
	case []any:
		for _, item := range value {
			warnOfRoundedIntegers(item)
		}
	}
}

// hasLargeNumber reports whether JSON has a number that a float64 would change.
func hasLargeNumber(data []byte) bool {
	start, isInText := 0, false
	for index := 0; index <= len(data); index++ {
		next := byte(' ')
		if index < len(data) {
			next = data[index]
		}
		switch {
		case isInText && next == '\\':
			index++
		case next == '"':
			isInText = !isInText
		case isInText:
		case strings.IndexByte("0123456789.-+eE", next) >= 0:
			continue
		case index-start >= largeDigits && changesAsFloat(json.Number(data[start:index])):
			return true
		}
		start = index + 1
	}
	return false
}

// unmarshalExact is json.Unmarshal. With MQ9_EXACT_NUMBERS, an `any` gets a json.Number if a float64
// would change it.
func unmarshalExact(data []byte, into any) error {
	if !mustBeExact() || !hasLargeNumber(data) || !json.Valid(data) {
		return json.Unmarshal(data, into)
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err := decoder.Decode(into)
	convertToFloats(into, func(number json.Number) bool { return !changesAsFloat(number) })
	return err
}

// convertToFloats replaces the selected numbers in each `any` of a variable.
func convertToFloats(into any, selects func(json.Number) bool) {
	floatConverter{selects, map[uintptr]bool{}}.convert(reflect.ValueOf(into))
}

type floatConverter struct {
	selects func(json.Number) bool
	parents map[uintptr]bool // the variable can contain itself
}

func (c floatConverter) convert(value reflect.Value) {
	if !value.IsValid() || decodesItself(value.Type()) {
		return
	}
	switch value.Kind() {
	case reflect.Interface:
		c.convertAny(value)
	case reflect.Pointer:
		if address := value.Pointer(); !c.parents[address] {
			c.parents[address] = true
			c.convert(value.Elem())
			delete(c.parents, address)
		}
	case reflect.Struct:
		for _, field := range jsonFields(value.Type()) {
			part, _ := value.FieldByIndexErr(field.Index) // invalid behind a nil pointer
			c.convert(part)
		}
	case reflect.Slice, reflect.Array:
		if value.Type().Elem().Kind() == reflect.Uint8 {
			return // the bytes of a file contain no float
		}
		for index := range value.Len() {
			c.convert(value.Index(index))
		}
	case reflect.Map:
		for _, key := range value.MapKeys() {
			item := reflect.New(value.Type().Elem()).Elem()
			item.Set(value.MapIndex(key))
			c.convert(item)
			value.SetMapIndex(key, item)
		}
	}
}

func (c floatConverter) convertAny(value reflect.Value) {
	number, isNumber := value.Interface().(json.Number)
	if !isNumber {
		c.convert(value.Elem())
		return
	}
	float, err := number.Float64()
	if err == nil && value.CanSet() && value.NumMethod() == 0 && c.selects(number) {
		value.Set(reflect.ValueOf(float))
	}
}
