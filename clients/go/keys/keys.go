// Package keys makes keys from parts. They sort as their parts do, and have the same bytes in all libraries.
//
//	key, err := keys.Key("city", "New York", -42) // city#New%20York#Y57#
//	err = keys.Parts(key, &kind, &city, &score)
package keys

import (
	"fmt"
	"math"
	"net/url"
	"strconv"
	"strings"
	"unicode/utf8"
)

const sign = 1 << 63

// Key makes a key from parts of the types string, int, int64 and float64. A key of the first parts is a prefix. It refuses
// other types, NaN, and text that is not valid UTF-8.
func Key(parts ...any) (string, error) {
	var key []byte
	for index, part := range parts {
		form, isValid := encode(part)
		if !isValid {
			return "", fmt.Errorf("meridian: part %d of the key must be UTF-8 text, an int, an int64, or a float64 other than NaN", index+1)
		}
		key = append(append(key, form...), '#')
	}
	return string(key), nil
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
	case int:
		return encode(int64(part))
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
	return "", false
}

// decode sets a part, and returns its value. It ignores errors, because Parts encodes the result again.
func decode(form string, part any) any {
	switch part := part.(type) {
	case *string:
		*part, _ = url.PathUnescape(form)
		return *part
	case *int:
		*part = int(integerOf(form))
		return *part
	case *int64:
		*part = integerOf(form)
		return *part
	case *float64:
		ordered, _ := strconv.ParseUint(form, 16, 64)
		if *part = math.Float64frombits(ordered ^ sign); ordered < sign {
			*part = math.Float64frombits(^ordered)
		}
		return *part
	}
	return nil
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
