// Package keys makes keys from parts. They sort as their parts do, and have the same bytes in all libraries.
//
//	key, err := keys.Key("city", "New York", -42) // city#New%20York#Y57#
//	err = keys.Parts(key, &kind, &city, &score)
package keys

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf8"
)

const sign = 1 << 63

// Key makes a key from strings, integers and float64s, also of named types. A key of the first parts is a prefix. It
// refuses other types, NaN, integers above 2^63 - 1, and text that is not valid UTF-8.
//
// 2 and 2.0 are different parts, and encoding/json decodes each number into an `any` as a float64. Pass such a number
// through [Int] if it is meant as an integer.
func Key(parts ...any) (string, error) {
	var key []byte
	for index, part := range parts {
		form, isValid := encode(part)
		if !isValid {
			const expected = "UTF-8 text, an integer that fits into an int64, or a float64 other than NaN"
			return "", fmt.Errorf("meridian: part %d of the key must be %s, and is a %T", index+1, expected, part)
		}
		key = append(append(key, form...), '#')
	}
	return string(key), nil
}

// EndOf returns a bound above all keys that begin with these parts, and below all higher ones. So the range from
// Key("score", 6) to EndOf("score", 8) has the scores 6, 7 and 8.
func EndOf(parts ...any) (string, error) {
	key, err := Key(parts...)
	if err != nil {
		return "", err
	}
	if key == "" {
		return "", errors.New("meridian: a bound needs at least one part")
	}
	// '$' follows '#', and parts have it only in an escaped form.
	return key[:len(key)-1] + "$", nil
}

type inexactNumber struct{}

// Int makes an integer part from a number of decoded JSON: a float64 or a json.Number. [Key] refuses the result if the
// number has a fraction, or is a float64 of 2^53 or more, which JSON may have rounded.
func Int(number any) any {
	switch number := number.(type) {
	case float64:
		if number == math.Trunc(number) && math.Abs(number) < 1<<53 {
			return int64(number)
		}
	case json.Number:
		if whole, err := number.Int64(); err == nil {
			return whole
		}
	default:
		if value := reflect.ValueOf(number); value.CanInt() || value.CanUint() {
			return number
		}
	}
	return inexactNumber{}
}

// Parts is the inverse of [Key]. It takes a pointer for each part, and fails unless Key makes exactly this key from such parts.
func Parts(key string, parts ...any) error {
	found := make([]any, len(parts))
	rest := key
	for index, part := range parts {
		var form string
		form, rest, _ = strings.Cut(rest, "#")
		found[index] = decode(form, part)
	}

	if again, err := Key(found...); err != nil || again != key {
		return fmt.Errorf("meridian: the key %.200q has other parts than the pointers ask for", key)
	}
	return nil
}

func encode(part any) (form string, isValid bool) {
	switch part := part.(type) {
	case string:
		var escaped []byte
		for _, code := range []byte(part) {
			if code <= '%' {
				escaped = fmt.Appendf(escaped, "%%%02X", code)
			} else {
				escaped = append(escaped, code)
			}
		}
		return string(escaped), utf8.ValidString(part)
	case json.Number:
		// It is a string type, but says neither text, nor integer, nor float.
		return "", false
	case int64:
		digits, isNegative := strings.CutPrefix(strconv.FormatInt(part, 10), "-")
		if isNegative {
			return string(rune('Z'+1-len(digits))) + complement(digits), true
		}
		return string(rune('a'-1+len(digits))) + digits, true
	case float64:
		// This also gives -0.0 the form of 0.0.
		ordered := math.Float64bits(part) | sign
		if part < 0 {
			ordered = ^ordered
		}
		return fmt.Sprintf("%016x", ordered), !math.IsNaN(part)
	}

	// A float32 is refused, because its 0.1 is not the 0.1 of other programs.
	switch value := reflect.ValueOf(part); {
	case value.Kind() == reflect.String:
		return encode(value.String())
	case value.Kind() == reflect.Float64:
		return encode(value.Float())
	case value.CanInt():
		return encode(value.Int())
	case value.CanUint() && value.Uint() <= math.MaxInt64:
		return encode(int64(value.Uint()))
	}
	return "", false
}

// decode sets a part, and returns its value. It ignores errors, because Parts encodes the result again.
func decode(form string, part any) any {
	pointer := reflect.ValueOf(part)
	if pointer.Kind() != reflect.Pointer || pointer.IsNil() {
		return nil
	}

	value := pointer.Elem()
	switch {
	case value.Kind() == reflect.String:
		text, _ := url.PathUnescape(form)
		value.SetString(text)
	case value.Kind() == reflect.Float64:
		value.SetFloat(floatOf(form))
	case value.CanInt():
		value.SetInt(integerOf(form))
	case value.CanUint():
		value.SetUint(uint64(integerOf(form)))
	default:
		return nil
	}
	return value.Interface()
}

func floatOf(form string) float64 {
	ordered, _ := strconv.ParseUint(form, 16, 64)
	if ordered < sign {
		return math.Float64frombits(^ordered)
	}
	return math.Float64frombits(ordered ^ sign)
}

func integerOf(form string) int64 {
	digits := form[min(1, len(form)):]
	if form < "a" {
		digits = "-" + complement(digits)
	}
	number, _ := strconv.ParseInt(digits, 10, 64)
	return number
}

func complement(digits string) string {
	return strings.Map(func(digit rune) rune { return '9' - (digit - '0') }, digits)
}
