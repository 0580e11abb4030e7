package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	meridian "github.com/meridian-kv/meridian/clients/go"
)

// The operation `observed` returns this many calls, and as many events.
const observedMax = 1000

// traceparent is the key of that header in the context of a request.
type traceparent struct{}

// observer remembers what the hooks of one client have seen.
type observer struct {
	mu            sync.Mutex
	calls, events []object
}

func kindOf(err error) meridian.Kind {
	if failure, ok := errors.AsType[*meridian.Error](err); ok {
		return failure.Kind
	}
	return ""
}

func (o *observer) add(list *[]object, entry object) {
	o.mu.Lock()
	defer o.mu.Unlock()
	*list = append(*list, entry)
	*list = (*list)[max(0, len(*list)-observedMax):]
}

func (o *observer) onCall(ctx context.Context, call meridian.Call) (meridian.Trace, func(meridian.CallResult)) {
	parent, _ := ctx.Value(traceparent{}).(string)
	return meridian.Trace{Parent: parent}, func(result meridian.CallResult) {
		o.add(&o.calls, object{
			"op": call.Operation, "keyspace": call.Keyspace,
			"kind": kindOf(result.Err), "message": fmt.Sprint(result.Err), "attempts": result.Attempts, "address": result.Address,
		})
	}
}

func (o *observer) onConnection(event meridian.ConnectionEvent) {
	o.add(&o.events, object{"event": event.Change, "address": event.Address})
}

func (o *observer) take() object {
	o.mu.Lock()
	defer o.mu.Unlock()
	seen := object{"calls": append([]object{}, o.calls...), "events": append([]object{}, o.events...)}
	o.calls = nil
	o.events = nil
	return seen
}
