// The Go program of the conformance suite. clients/conformance/README.md describes its operations.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"runtime"
	"runtime/pprof"
	"strconv"
	"strings"
	"sync"
	"time"

	meridian "github.com/meridian-kv/meridian/clients/go"
	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

// text is bytes. In JSON, each byte is one character.
type text string

func (t text) MarshalText() ([]byte, error) {
	characters := make([]rune, len(t))
	for index := range characters {
		characters[index] = rune(t[index])
	}
	return []byte(string(characters)), nil
}

func (t *text) UnmarshalText(encoded []byte) error {
	var bytes []byte
	for _, character := range string(encoded) {
		bytes = append(bytes, byte(character))
	}
	*t = text(bytes)
	return nil
}

type request struct {
	ID, Request, Size, Limit, Repeat, Offset, HoldAt                 int
	TimeoutMs, TTLMs, StalenessMs, BusyMs                            time.Duration
	Op, Keyspace, Name, Session, Lease, Level, Token                 string
	TokenFile, CAFile, ClusterID, Client, Owner                      string
	Key, Value, Prefix, Delimiter                                    text
	IfValue, From, After, To, Through                                *text
	At, IfVersion                                                    uint64 `json:",string"`
	Delta                                                            int64  `json:",string"`
	IfAbsent, IfPresent, Atomic, Reverse, Ordered, Unordered, Weaker bool
	Snapshot, SeparateMoments                                        bool
	Addresses, Numbers                                               []string
	Keys                                                             []text
	Steps                                                            []request
	CAPem, TLSName, Traceparent                                      string
	TokenCallback, OneConnection, Hashed, Sizes                      bool
	KeysOnly, ReturnPrevious, Previous, Always, Caught               bool
	Replicas, Partitions                                             uint32
	SplitAt                                                          []text
	Parts                                                            [4]string
	Node                                                             int
	JSON                                                             json.RawMessage
}

type object = map[string]any

// The clients by their names.
var clients sync.Map

// The hooks of the latest client.
var hooks *observer

// Sessions, watches, mirrors, leases and locks by their names, and the functions that cancel requests by their ids.
var held sync.Map

func named[T any](name any) T {
	value, _ := held.Load(name)
	return value.(T)
}

func clientNamed(name string) *meridian.Client {
	client, _ := clients.Load(name)
	return client.(*meridian.Client)
}

func closeClient(name any) {
	if client, ok := clients.Load(name); ok {
		client.(*meridian.Client).Close()
	}
}

// leave ends a program as a signal would: its context is cancelled before its deferred calls run.
func leave(r request) {
	defer closeClient(r.Client)
	if r.Name == "" {
		named[context.CancelFunc](r.Request)()
		return
	}

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	switch it := named[any](r.Name).(type) {
	case *meridian.Lock:
		_ = it.Unlock(ctx)
	case *meridian.Lease:
		_ = it.Revoke(ctx)
	}
}

// ownersOr returns the keyspace with the same name at the client `owner`, if the request names one.
func (r request) ownersOr(rows meridian.Keyspace) meridian.Keyspace {
	if r.Owner == "" {
		return rows
	}
	return clientNamed(r.Owner).Keyspace(rows.Name())
}

func decimal(number uint64) string { return strconv.FormatUint(number, 10) }

func pairs(rows []meridian.Row) [][]text {
	all := [][]text{}
	for _, row := range rows {
		all = append(all, []text{text(row.Key), text(row.Value)})
	}
	return all
}

func stringsOf(keys []text) (all []string) {
	for _, key := range keys {
		all = append(all, string(key))
	}
	return all
}

func valueOf(row meridian.Row, found bool) any {
	if !found {
		return nil
	}
	return text(row.Value)
}

func valuesOf(found []*meridian.Row) []any {
	values := make([]any, len(found))
	for index, row := range found {
		if row != nil {
			values[index] = text(row.Value)
		}
	}
	return values
}

func expiryOf(row meridian.Row) string {
	if row.Expires.IsZero() {
		return "0"
	}
	return strconv.FormatInt(row.Expires.UnixMilli(), 10)
}

func (r request) value() []byte { return []byte(strings.Repeat(string(r.Value), max(r.Repeat, 1))) }

func (r request) keys() meridian.Range {
	keys := meridian.Prefix(string(r.Prefix)).Offset(r.Offset).Delimiter(string(r.Delimiter))
	if r.From != nil {
		keys = keys.From(string(*r.From))
	}
	if r.After != nil {
		keys = keys.After(string(*r.After))
	}
	if r.To != nil {
		keys = keys.To(string(*r.To))
	}
	if r.Through != nil {
		keys = keys.Through(string(*r.Through))
	}
	if r.Reverse {
		keys = keys.Reverse()
	}
	if r.KeysOnly {
		keys = keys.KeysOnly()
	}
	if r.Limit > 0 {
		keys = keys.Limit(r.Limit)
	}
	return keys
}

func (r request) readOptions() (options []meridian.ReadOption) {
	levels := map[string]meridian.ReadOption{
		"linearizable": meridian.Linearizable(), "lease": meridian.LeaderLease(), "eventual": meridian.Eventual(),
		"bounded": meridian.Bounded(r.StalenessMs * time.Millisecond),
	}
	if r.Session != "" {
		options = append(options, named[*meridian.Session](r.Session))
	} else if r.Level != "" {
		options = append(options, levels[r.Level])
	}
	if r.At != 0 {
		options = append(options, meridian.At(r.At))
	}
	if r.Weaker {
		options = append(options, meridian.OrDegrade())
	}
	if r.Snapshot {
		options = append(options, meridian.Snapshot())
	}
	if r.SeparateMoments {
		options = append(options, meridian.SeparateMoments())
	}
	return options
}

func (r request) writeOptions() (options []meridian.WriteOption) {
	switch {
	case r.IfAbsent:
		options = append(options, meridian.IfAbsent())
	case r.IfPresent:
		options = append(options, meridian.IfPresent())
	case r.IfVersion != 0:
		options = append(options, meridian.IfVersion(r.IfVersion))
	case r.IfValue != nil:
		options = append(options, meridian.IfValue([]byte(*r.IfValue)))
	}
	if r.TTLMs != 0 {
		options = append(options, meridian.TTL(r.TTLMs*time.Millisecond))
	}
	if r.ReturnPrevious {
		options = append(options, meridian.ReturnPrevious())
	}
	if r.Lease != "" {
		options = append(options, meridian.WithLease(named[*meridian.Lease](r.Lease)))
	}
	if r.Session != "" {
		options = append(options, named[*meridian.Session](r.Session))
	}
	return options
}

func written(w meridian.Written, err error) (any, error) {
	return object{"applied": w.Applied, "version": decimal(w.Version), "number": strconv.FormatInt(w.Number, 10)}, err
}

func batch(ctx context.Context, rows meridian.Keyspace, r request) (applied []bool, err error) {
	var writes []meridian.Write
	for _, s := range r.Steps {
		writes = append(writes, map[string]meridian.Write{
			"put":       meridian.Put(string(s.Key), s.value(), s.writeOptions()...),
			"delete":    meridian.Delete(string(s.Key)),
			"increment": meridian.Increment(string(s.Key), s.Delta, s.writeOptions()...),
		}[s.Op])
	}
	var results []meridian.Written
	if r.Atomic {
		results, err = rows.Batch(ctx, writes...)
	} else {
		var failures []error
		results, failures = rows.WriteEach(ctx, writes...)
		err = errors.Join(failures...)
	}
	applied = []bool{}
	for _, result := range results {
		applied = append(applied, result.Applied)
	}
	return applied, err
}

// sum reads rows one after the other, and adds their numbers.
func sum(t *meridian.Txn, rows meridian.Keyspace, r request) (total int, err error) {
	for index := range r.Size {
		row, _, err := t.Get(rows, string(r.Prefix)+strconv.Itoa(index))
		if err != nil {
			return 0, err
		}
		number, _ := strconv.Atoi(string(row.Value))
		total += number
	}
	return total, nil
}

func scan(ctx context.Context, rows meridian.Keyspace, r request) (any, error) {
	found := [][]any{}
	for row, err := range rows.Scan(ctx, r.keys(), r.readOptions()...) {
		if err != nil {
			return nil, err
		} else if r.Sizes {
			found = append(found, []any{text(row.Key), len(row.Value)})
		} else {
			found = append(found, []any{text(row.Key), text(row.Value)})
		}
		if len(found) == r.HoldAt {
			hold(ctx, rows, string(r.Key))
		}
	}
	return found, nil
}

// hold waits until a row exists, or cannot be read.
func hold(ctx context.Context, rows meridian.Keyspace, key string) {
	for {
		if _, found, err := rows.Get(ctx, key); found || err != nil {
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// step returns what it has read, or nothing.
func step(t *meridian.Txn, rows meridian.Keyspace, s request) (seen []any, err error) {
	switch key := string(s.Key); s.Op {
	case "get":
		row, found, err := t.Get(rows, key)
		return []any{valueOf(row, found)}, err
	case "getMany":
		found, err := t.GetMany(rows, stringsOf(s.Keys)...)
		return []any{valuesOf(found)}, err
	case "expires":
		row, _, err := t.Get(rows, key)
		return []any{expiryOf(row)}, err
	case "incrementFor":
		t.IncrementFor(rows, key, s.Delta, s.TTLMs*time.Millisecond)
	case "increment":
		t.Increment(rows, key, s.Delta)
	case "append":
		row, _, err := t.Get(rows, key)
		t.Put(rows, key, []byte(strings.TrimSpace(string(row.Value)+" "+string(s.Value))))
		return nil, err
	case "gets":
		total, err := sum(t, rows, s)
		return []any{total}, err
	case "spoil":
		row, _, err := t.Get(rows, key)
		copy(row.Value, strings.Repeat("B", len(row.Value)))
		return nil, err
	case "scan":
		found, err := t.Scan(rows, s.keys())
		return []any{pairs(found)}, err
	case "put":
		t.Put(rows, key, []byte(s.Value), s.writeOptions()...)
	case "delete":
		t.Delete(rows, key)
	case "deleteRange":
		t.DeleteRange(rows, s.keys())
	case "require":
		t.Require(named[*meridian.Lock](s.Name))
	case "requireAbsent":
		t.RequireVersion(rows, key, 0)
	}
	return nil, err
}

func transaction(ctx context.Context, client *meridian.Client, rows meridian.Keyspace, r request) (runs [][]any, err error) {
	err = client.Transact(ctx, func(t *meridian.Txn) error {
		runs = append(runs, []any{})
		for _, s := range r.Steps {
			seen, err := step(t, s.ownersOr(rows), s)
			if s.Op == "interfere" && (len(runs) == 1 || s.Always) {
				_, err = batch(ctx, rows, s)
			}
			if err == nil {
				runs[len(runs)-1] = append(runs[len(runs)-1], seen...)
			} else if !s.Caught {
				return err
			}
		}
		return nil
	})
	return runs, err
}

func integers(ctx context.Context, rows meridian.Keyspace, r request) (found []string, err error) {
	for _, number := range r.Numbers {
		key, _ := strconv.ParseUint(number, 10, 64)
		if _, err := rows.Put(ctx, meridian.IntKey(key), nil); err != nil {
			return nil, err
		}
	}
	for row, err := range rows.Scan(ctx, meridian.From(meridian.IntKey(1))) {
		if err != nil {
			return nil, err
		}
		key, _ := row.IntKey()
		found = append(found, decimal(key))
	}
	return found, nil
}

func connect(ctx context.Context, r request) error {
	hooks = &observer{}
	options := []meridian.Option{meridian.OnCall(hooks.onCall), meridian.OnConnection(hooks.onConnection)}
	if r.TokenCallback {
		options = append(options, meridian.TokenFunc(func(context.Context) (string, error) {
			token, err := os.ReadFile(r.TokenFile)
			return string(token), err
		}))
	} else if r.TokenFile != "" {
		options = append(options, meridian.TokenFile(r.TokenFile))
	}
	if r.CAPem != "" {
		options = append(options, meridian.CA([]byte(r.CAPem)))
	}
	if r.TLSName != "" {
		options = append(options, meridian.TLSName(r.TLSName))
	}
	if r.OneConnection {
		options = append(options, meridian.OneConnection())
	}
	if r.CAFile != "" {
		options = append(options, meridian.CAFile(r.CAFile))
	}
	if r.ClusterID != "" {
		options = append(options, meridian.ClusterID(r.ClusterID))
	}
	closeClient(r.Client)
	client, err := meridian.Connect(ctx, r.Addresses, append(options, meridian.Timeout(r.TimeoutMs*time.Millisecond))...)
	if err == nil {
		clients.Store(r.Client, client)
	}
	return err
}

func run(ctx context.Context, r request) (any, error) {
	switch r.Op {
	case "key":
		return keyOf(r.Parts), nil
	case "endOf":
		return endOf(r.Parts)
	case "parts":
		return partsOf(string(r.Key)), nil
	case "testCluster":
		return testCluster.use(r), nil
	case "connect":
		return nil, connect(ctx, r)
	case "close":
		closeClient(r.Client)
		return nil, nil
	case "cancel":
		named[context.CancelFunc](r.Request)()
		return nil, nil
	case "leave":
		leave(r)
		return nil, nil
	}
	return runCall(ctx, clientNamed(r.Client), r)
}

func runCall(ctx context.Context, client *meridian.Client, r request) (any, error) {
	rows, key := client.Keyspace(r.Keyspace), string(r.Key)
	switch r.Op {
	case "get":
		var level string
		onRead := meridian.OnRead(func(info *pb.ReadInfo) { level = strings.ToLower(info.Consistency.String()) })
		row, found, err := rows.Get(ctx, key, append(r.readOptions(), onRead)...)
		return object{"value": valueOf(row, found), "version": decimal(row.Version), "level": strings.TrimPrefix(level, "consistency_")}, err
	case "getMany":
		found, err := rows.GetMany(ctx, stringsOf(r.Keys), r.readOptions()...)
		return valuesOf(found), err
	case "put":
		return written(rows.Put(ctx, key, r.value(), r.writeOptions()...))
	case "delete":
		return written(rows.Delete(ctx, key, r.writeOptions()...))
	case "increment":
		return written(rows.Increment(ctx, key, r.Delta, r.writeOptions()...))
	case "touch":
		return written(rows.Touch(ctx, key, r.writeOptions()...))
	case "batch":
		return batch(ctx, rows, r)
	case "transaction":
		return transaction(ctx, client, rows, r)
	case "integers":
		return integers(ctx, rows, r)
	case "scan":
		return scan(ctx, rows, r)
	case "expires":
		row, _, err := rows.Get(ctx, key)
		return expiryOf(row), err
	case "putJson":
		_, err := rows.PutJSON(ctx, key, r.JSON)
		return nil, err
	case "getJson":
		var value json.RawMessage
		_, _, err := rows.GetJSON(ctx, key, &value)
		return value, err
	case "createKeyspace":
		return client.CreateKeyspace(ctx, r.Name, meridian.KeyspaceSettings{
			Replicas: r.Replicas, Hashed: r.Hashed, Partitions: r.Partitions, SplitAt: stringsOf(r.SplitAt),
		})
	case "keyspaces":
		return client.Keyspaces(ctx)
	case "observed":
		return hooks.take(), nil
	case "page":
		page, err := rows.Page(ctx, r.keys(), r.Size, r.Token, r.readOptions()...)
		return object{"rows": pairs(page.Rows), "token": page.Next}, err
	case "count":
		return rows.Count(ctx, r.keys(), r.readOptions()...)
	case "deleteRange":
		return rows.DeleteRange(ctx, r.keys())
	case "deleteInEach":
		return rows.DeleteRange(ctx, r.keys().EachPartition())
	case "clusterId":
		return client.ClusterID(), nil
	case "snapshot":
		version, err := client.Snapshot(ctx, r.ownersOr(rows))
		return decimal(version), err
	case "keepBusy":
		return keepBusy(ctx, rows, r)
	}
	return runNamed(ctx, client, rows, r)
}

// watch returns a watch that outlasts its request.
func watch(ctx context.Context, rows meridian.Keyspace, r request) (*meridian.Watch, error) {
	options := []meridian.WatchOption{meridian.After(r.Token)}
	if r.Unordered {
		options = append(options, meridian.Unordered())
	}
	if r.Ordered {
		options = append(options, meridian.Ordered())
	}
	if r.Previous {
		options = append(options, meridian.WithPrevious())
	}
	life, end := context.WithCancel(context.WithoutCancel(ctx))
	defer context.AfterFunc(ctx, end)()
	return rows.Watch(life, r.keys(), options...)
}

func keepBusy(ctx context.Context, rows meridian.Keyspace, r request) (any, error) {
	mirror, err := rows.Mirror(ctx, r.keys())
	if err != nil {
		return nil, err
	}
	defer mirror.Close()
	lock, err := rows.Lock(ctx, string(r.Key), r.TTLMs*time.Millisecond)
	if err != nil {
		return nil, err
	}
	for end := time.Now().Add(r.BusyMs * time.Millisecond); err == nil && time.Now().Before(end); {
		err = mirror.WaitFor(ctx, 0)
		time.Sleep(5 * time.Millisecond)
	}
	return object{"held": lock.Held(), "rows": pairs(mirror.Rows())}, errors.Join(err, lock.Unlock(ctx))
}

// runNamed runs the operations that make or use something with a name.
func runNamed(ctx context.Context, client *meridian.Client, rows meridian.Keyspace, r request) (any, error) {
	keep := func(made any, err error) (any, error) {
		held.Store(r.Name, made)
		return nil, err
	}
	switch r.Op {
	case "session":
		return keep(meridian.ResumeSession(r.Token))
	case "sessionToken":
		return named[*meridian.Session](r.Name).Token(), nil
	case "watch":
		return keep(watch(ctx, rows, r))
	case "next":
		watch := named[*meridian.Watch](r.Name)
		events, err := watch.Next()
		var all [][]any
		for _, event := range events {
			all = append(all, []any{text(event.Key), valueOf(event.Row, !event.Removed)})
		}
		return object{"events": all, "token": watch.Token()}, err
	case "mirror":
		return keep(rows.Mirror(ctx, r.keys()))
	case "mirrored":
		mirror := named[*meridian.Mirror](r.Name)
		err := mirror.WaitFor(ctx, r.At)
		return pairs(mirror.Rows()), err
	case "mirrorState":
		mirror := named[*meridian.Mirror](r.Name)
		state := object{"ageMs": mirror.Age().Milliseconds(), "error": nil}
		if err := mirror.Err(); err != nil {
			state["error"] = kindOf(err)
		}
		return state, nil
	case "leaseValid":
		return named[*meridian.Lease](r.Name).Valid(), nil
	case "tryLock":
		lock, taken, err := rows.TryLock(ctx, string(r.Key), r.TTLMs*time.Millisecond)
		if taken {
			held.Store(r.Name, lock)
		}
		return taken, err
	case "lease":
		return keep(client.Lease(ctx, r.TTLMs*time.Millisecond))
	case "revoke":
		return nil, named[*meridian.Lease](r.Name).Revoke(ctx)
	case "lock":
		return keep(rows.Lock(ctx, string(r.Key), r.TTLMs*time.Millisecond))
	case "held":
		lock := named[*meridian.Lock](r.Name)
		return object{"held": lock.Held(), "version": decimal(lock.Version())}, nil
	case "unlock":
		return nil, named[*meridian.Lock](r.Name).Unlock(ctx)
	case "release":
		return named[*meridian.Lock](r.Name).Release(ctx)
	case "lost":
		<-named[*meridian.Lock](r.Name).Context().Done()
		return nil, nil
	}
	panic("unknown operation " + r.Op)
}

func answer(id int, result any, err error) object {
	var failure *meridian.Error
	if errors.As(err, &failure) {
		return object{"id": id, "kind": failure.Kind, "outcome": failure.Outcome, "waits": failure.RetryAfter > 0, "message": failure.Message}
	} else if err != nil {
		log.Fatal(err)
	}
	return object{"id": id, "result": result}
}

func (r request) context() (context.Context, context.CancelFunc) {
	traced := context.WithValue(context.Background(), traceparent{}, r.Traceparent)
	if r.TimeoutMs == 0 {
		return context.WithCancel(traced)
	}
	return context.WithTimeout(traced, r.TimeoutMs*time.Millisecond)
}

func main() {
	var printing sync.Mutex
	input, output := json.NewDecoder(bufio.NewReader(os.Stdin)), json.NewEncoder(os.Stdout)
	for input.More() {
		var r request
		if err := input.Decode(&r); err != nil {
			log.Fatal(err)
		}
		ctx, cancel := r.context()
		held.Store(r.ID, cancel)
		go func() {
			defer cancel()
			result, err := run(ctx, r)
			printing.Lock()
			defer printing.Unlock()
			_ = output.Encode(answer(r.ID, result, err))
		}()
	}
	for name := range clients.Range {
		closeClient(name)
	}
	// Goroutines do not keep a process alive, so this looks for them.
	for end := time.Now().Add(20 * time.Second); runtime.NumGoroutine() > 1; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			_ = pprof.Lookup("goroutine").WriteTo(os.Stderr, 1)
			log.Fatal("goroutines are left after Close")
		}
	}
}
