package meridian

import (
	"context"
	"encoding/json"
	"fmt"
)

func errorOfJSON(what, key string, cause error) *Error {
	err := invalid("value", fmt.Sprintf("the value of the key %q %s JSON: %v", key, what, cause))
	err.cause = cause
	return err
}

// JSON decodes the value as [json.Unmarshal] does. An error has the kind [ErrInvalidField], and names the key.
func (r Row) JSON(into any) error {
	if err := json.Unmarshal(r.Value, into); err != nil {
		return errorOfJSON("cannot be read as", r.Key, err)
	}
	return nil
}

// GetJSON reads a row, and decodes its value with [Row.JSON]. If there is no row, `into` stays as it is.
func (k Keyspace) GetJSON(ctx context.Context, key string, into any, options ...ReadOption) (row Row, found bool, err error) {
	if row, found, err = k.Get(ctx, key, options...); found {
		err = row.JSON(into)
	}
	return row, found, err
}

// PutJSON sets the value of a row to what [json.Marshal] returns.
func (k Keyspace) PutJSON(ctx context.Context, key string, value any, options ...WriteOption) (Written, error) {
	encoded, err := json.Marshal(value)
	if err != nil {
		return Written{}, errorOfJSON("cannot be written as", key, err).with(NotApplied)
	}
	return k.Put(ctx, key, encoded, options...)
}
