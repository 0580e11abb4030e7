package keys

import (
	"encoding/json"
	"math"
	"testing"
)

type city string

func TestTheTypeOfAnIntegerOrTextDoesNotChangeTheKey(t *testing.T) {
	for _, number := range []any{7, int8(7), int32(7), uint16(7), uint64(7), Int(7.0), Int(json.Number("7")), Int(7)} {
		if key, err := Key(city("Rome"), number); err != nil || key != "Rome#a7#" {
			t.Errorf("%T: got %q, %v", number, key, err)
		}
	}
}

func TestPartsThatCouldNameAnotherRowAreRefused(t *testing.T) {
	wrong := []any{uint64(math.MaxInt64 + 1), float32(0.1), json.Number("7"), Int(7.5), Int(float64(1 << 53)), Int("7"), Int(nil), nil}
	for index, part := range wrong {
		if key, err := Key(part); err == nil {
			t.Errorf("case %d: got %q", index, key)
		}
	}
}

func TestAPartIsReadOnlyIntoATypeThatHoldsIt(t *testing.T) {
	var name city
	var wide uint16
	if err := Parts("Rome#c300#", &name, &wide); err != nil || name != "Rome" || wide != 300 {
		t.Errorf("got %q, %d, %v", name, wide, err)
	}

	var narrow uint8
	if Parts("c300#", &narrow) == nil || Parts("Y57#", &wide) == nil {
		t.Error("a number that does not fit was accepted")
	}
}
