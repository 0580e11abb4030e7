import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.protobuf.ByteString;
import io.meridian.client.Codec;
import io.meridian.client.Keyspace;
import io.meridian.client.KeyspaceSettings;
import io.meridian.client.Lease;
import io.meridian.client.Lock;
import io.meridian.client.Meridian;
import io.meridian.client.MeridianException;
import io.meridian.client.Mirror;
import io.meridian.client.Range;
import io.meridian.client.Read;
import io.meridian.client.Row;
import io.meridian.client.Session;
import io.meridian.client.Transaction;
import io.meridian.client.Watch;
import io.meridian.client.Write;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Function;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** The Java program of the conformance suite. clients/conformance/README.md describes its operations. */
public final class Program {
    private static final class Request {
        int id, request, size, limit, repeat, replicas, partitions, offset, holdAt, node;
        long timeoutMs, ttlMs, stalenessMs, at, ifVersion, delta, busyMs;
        String op, keyspace, name, session, lease, level, token, key, value, prefix, ifValue;
        String tokenFile, caFile, caPem, tlsName, clusterId, traceparent, owner;
        String from, after, to, through, delimiter;
        String client = "";
        boolean ifAbsent, ifPresent, atomic, reverse, ordered, unordered, weaker, keysOnly, snapshot, separateMoments;
        boolean tokenCallback, oneConnection, hashed, returnPrevious, sizes, previous, always, caught, pooled;
        List<String> addresses, numbers, keys, splitAt, parts;
        JsonElement json;
        List<Request> steps;
    }

    /** The client adds 10 to 20 threads a second while callbacks wait for one. */
    private static final int BLOCKING_CALLBACKS = 1000;

    private static final Gson JSON = new GsonBuilder().serializeNulls().create();
    /** Sessions, watches, mirrors, leases and locks by their names, and the futures of requests by their ids. */
    private static final Map<Object, Object> HELD = new ConcurrentHashMap<>();

    private static final Codec<JsonElement> JSON_VALUES = new GsonCodec<>(JsonElement.class);

    private static final Map<String, Meridian> CLIENTS = new ConcurrentHashMap<>();
    /** The hooks of the latest client. */
    private static volatile Observed observed;

    private Program() {}

    @SuppressWarnings("unchecked")
    private static <T> T named(Object name) {
        return (T) HELD.get(name);
    }

    private static ByteString bytes(String text) {
        return ByteString.copyFrom(text, ISO_8859_1);
    }

    private static String text(Optional<Row<ByteString>> row) {
        return row.map(one -> one.value().toString(ISO_8859_1)).orElse(null);
    }

    private static String expiry(Optional<Row<ByteString>> row) {
        return "" + row.flatMap(Row::expires).map(Instant::toEpochMilli).orElse(0L);
    }

    private static List<String> pair(Row<ByteString> row, boolean isRemoved) {
        return Arrays.asList(row.key().toString(ISO_8859_1), isRemoved ? null : text(Optional.of(row)));
    }

    private static List<List<String>> pairs(List<Row<ByteString>> rows) {
        return rows.stream().map(row -> pair(row, false)).toList();
    }

    private static Range<ByteString> range(Request r) {
        var range = r.reverse ? Range.prefix(bytes(r.prefix)).reverse() : Range.prefix(bytes(r.prefix));
        range = r.from != null ? range.startingAt(bytes(r.from)) : range;
        range = r.after != null ? range.after(bytes(r.after)) : range;
        range = r.to != null ? range.to(bytes(r.to)) : range;
        range = r.through != null ? range.through(bytes(r.through)) : range;
        range = r.delimiter != null ? range.delimiter(bytes(r.delimiter)) : range;
        range = range.offset(r.offset);
        range = r.keysOnly ? range.keysOnly() : range;
        return r.limit > 0 ? range.limit(r.limit) : range;
    }

    private static Read read(Request r) {
        Read read = switch (r.session != null ? "session" : String.valueOf(r.level)) {
            case "session" -> Read.session();
            case "lease" -> Read.lease();
            case "bounded" -> Read.bounded(Duration.ofMillis(r.stalenessMs));
            case "eventual" -> Read.eventual();
            default -> r.at != 0 ? Read.at(r.at) : Read.linearizable();
        };
        read = r.snapshot ? Read.snapshot() : read;
        read = r.separateMoments ? read.separateMoments() : read;
        return r.weaker ? read.orDegrade() : read;
    }

    private static Write<ByteString> write(Request r) {
        Write<ByteString> write = switch (r.op) {
            case "put" -> Write.put(bytes(r.key), bytes(r.value.repeat(Math.max(r.repeat, 1))));
            case "delete" -> Write.delete(bytes(r.key));
            case "touch" -> Write.touch(bytes(r.key));
            default -> Write.increment(bytes(r.key), r.delta);
        };
        write = r.ifAbsent ? write.ifAbsent() : r.ifPresent ? write.ifPresent() : write;
        write = r.ifVersion != 0 ? write.ifVersion(r.ifVersion) : write;
        write = r.ifValue != null ? write.ifValue(bytes(r.ifValue)) : write;
        write = r.ttlMs != 0 ? write.ttl(Duration.ofMillis(r.ttlMs)) : write;
        write = r.returnPrevious ? write.returnPrevious() : write;
        return r.lease != null ? write.lease(named(r.lease)) : write;
    }

    private static List<Boolean> batch(Keyspace<ByteString> rows, Request r) {
        var writes = r.steps.stream().map(Program::write).toList();
        var results = r.atomic ? rows.batch(writes) : joinAll(rows.async().writeEach(writes));
        return results.stream().map(one -> one.applied()).toList();
    }

    /** Waits until all calls have ended. An interrupt cancels them. */
    private static <T> List<T> joinAll(List<CompletableFuture<T>> calls) {
        try {
            CompletableFuture.allOf(calls.toArray(CompletableFuture<?>[]::new)).get();
        } catch (InterruptedException interrupted) {
            calls.forEach(call -> call.cancel(true));
        } catch (ExecutionException failed) {
            throw new CompletionException(failed.getCause());
        }
        return calls.stream().map(CompletableFuture::join).toList();
    }

    private static long sum(Transaction t, Keyspace<ByteString> rows, Request s) {
        return IntStream.range(0, s.size)
                .mapToObj(number -> t.get(rows, bytes(s.prefix + number)))
                .mapToLong(row -> Long.parseLong(row.map(Row::text).orElse("0")))
                .sum();
    }

    private static KeyspaceSettings settings(Request r) {
        var settings = KeyspaceSettings.defaults();
        settings = r.replicas != 0 ? settings.replicas(r.replicas) : settings;
        settings = r.partitions != 0 ? settings.partitions(r.partitions) : settings;
        settings = r.hashed ? settings.hashed() : settings;
        return r.splitAt != null
                ? settings.splitAt(r.splitAt.stream().map(Program::bytes).toList())
                : settings;
    }

    private static Object scan(Keyspace<ByteString> rows, Request r) {
        var found = new ArrayList<List<?>>();
        rows.scan(range(r), read(r)).forEach(row -> {
            Object value = r.sizes ? row.value().size() : row.value().toString(ISO_8859_1);
            found.add(List.of(row.key().toString(ISO_8859_1), value));
            if (found.size() == r.holdAt) {
                hold(rows, bytes(r.key));
            }
        });
        return found;
    }

    /** Waits until a row exists, or cannot be read. */
    private static void hold(Keyspace<ByteString> rows, ByteString key) {
        try {
            while (rows.get(key).isEmpty()) {
                LockSupport.parkNanos(Duration.ofMillis(20).toNanos());
            }
        } catch (MeridianException ignored) {
            // The scan must notice the cause by itself.
        }
    }

    /** The keyspace with the same name at the client {@code owner}, if the request names one. */
    private static Keyspace<ByteString> ownersOr(Request r, Keyspace<ByteString> rows) {
        return r.owner == null ? rows : CLIENTS.get(r.owner).byteKeyspace(rows.name());
    }

    /** Adds what the step reads to {@code seen}. */
    private static void step(Transaction t, Keyspace<ByteString> rows, Request s, List<Object> seen) {
        switch (s.op) {
            case "get" -> seen.add(text(t.get(rows, bytes(s.key))));
            case "getMany" -> {
                var found = t.getMany(rows, s.keys.stream().map(Program::bytes).toList());
                seen.add(found.stream().map(Program::text).toList());
            }
            case "expires" -> seen.add(expiry(t.get(rows, bytes(s.key))));
            case "increment" -> t.increment(rows, bytes(s.key), s.delta);
            case "incrementFor" ->
                t.write(rows, Write.increment(bytes(s.key), s.delta).ttl(Duration.ofMillis(s.ttlMs)));
            case "gets" -> seen.add(sum(t, rows, s));
            // A ByteString cannot be changed.
            case "spoil" -> t.get(rows, bytes(s.key));
            case "append" -> {
                String old =
                        t.get(rows, bytes(s.key)).map(row -> row.text() + " ").orElse("");
                t.put(rows, bytes(s.key), old + s.value);
            }
            case "scan" -> seen.add(pairs(t.scan(rows, range(s))));
            case "deleteRange" -> t.deleteRange(rows, range(s));
            case "require" -> t.require(named(s.name));
            case "requireAbsent" -> t.requireVersion(rows, bytes(s.key), 0);
            case "interfere" -> batch(rows, s);
            default -> t.write(rows, write(s));
        }
    }

    private static List<List<Object>> runSteps(
            Transaction t, Keyspace<ByteString> rows, Request r, List<List<Object>> runs) {
        var seen = new ArrayList<>();
        runs.add(seen);
        for (Request s : r.steps) {
            try {
                if (!s.op.equals("interfere") || runs.size() == 1 || s.always) {
                    step(t, ownersOr(s, rows), s, seen);
                }
            } catch (MeridianException error) {
                if (!s.caught) {
                    throw error;
                }
            }
        }
        return runs;
    }

    private static Object transaction(Meridian client, Keyspace<ByteString> rows, Request r) {
        var runs = new ArrayList<List<Object>>();
        Function<Transaction, Object> body = t -> runSteps(t, rows, r, runs);
        var timeout = Duration.ofMillis(r.timeoutMs);
        if (r.pooled) {
            return joinAll(List.of(client.transactAsync(timeout, body))).get(0);
        }
        return r.timeoutMs == 0 ? client.transactAndGet(body) : client.transactAndGet(timeout, body);
    }

    /** Returns when callbacks, which block for some time, have taken all threads that the client has for them. */
    private static void occupy(Keyspace<ByteString> rows, long millis) {
        var caller = Thread.currentThread();
        var end = new CompletableFuture<Void>();
        // Such a wait fails on a thread of the client, and needs no node.
        var hasty = rows.withTimeout(Duration.ZERO).async();
        for (int count = 0; count < BLOCKING_CALLBACKS; count++) {
            hasty.lock(bytes("occupied"), Duration.ofSeconds(1), Duration.ZERO).whenComplete((lock, thrown) -> {
                if (Thread.currentThread() != caller) {
                    end.join();
                }
            });
        }
        // Lets the waits reach their callbacks.
        LockSupport.parkNanos(Duration.ofMillis(300).toNanos());
        end.completeOnTimeout(null, millis, TimeUnit.MILLISECONDS);
    }

    private static Object keepBusy(Keyspace<ByteString> rows, Request r) {
        try (var mirror = rows.mirror(range(r));
                var lock = rows.lock(bytes(r.key), Duration.ofMillis(r.ttlMs))) {
            occupy(rows, r.busyMs);
            long end = System.nanoTime() + Duration.ofMillis(r.busyMs - 500).toNanos();
            while (System.nanoTime() < end) {
                mirror.waitFor(0);
                LockSupport.parkNanos(Duration.ofMillis(5).toNanos());
            }
            return Map.of("held", lock.isHeld(), "rows", pairs(mirror.rows()));
        }
    }

    /** Only a lock can be released without waiting. An interrupt does not stop the revocation of a lease. */
    private static void leave(Request r) {
        switch (Program.<Object>named(r.name)) {
            case Lock lock -> lock.closeAsync().cancel(true);
            case Lease lease -> {
                Thread.currentThread().interrupt();
                lease.close();
            }
            default -> throw new IllegalArgumentException(r.name);
        }
        close(r.client);
    }

    private static void close(String name) {
        Optional.ofNullable(CLIENTS.get(name)).ifPresent(Meridian::close);
    }

    private static void connect(Request r) {
        var builder = Meridian.builder(r.addresses).timeout(Duration.ofMillis(r.timeoutMs));
        observed = new Observed();
        builder.onCall(observed).onConnection(observed::onConnection);
        builder.caPem(r.caPem).oneConnection(r.oneConnection);
        if (r.tokenCallback) {
            builder.tokenSource(() -> Files.readString(Path.of(r.tokenFile)));
        } else if (r.tokenFile != null) {
            builder.tokenFile(Path.of(r.tokenFile));
        }
        Optional.ofNullable(r.caFile).map(Path::of).ifPresent(builder::caFile);
        Optional.ofNullable(r.tlsName).ifPresent(builder::tlsName);
        Optional.ofNullable(r.clusterId).ifPresent(builder::clusterId);
        close(r.client);
        CLIENTS.put(r.client, builder.connect());
    }

    private static Object run(Request r) {
        Observed.TRACEPARENT.set(r.traceparent == null ? "" : r.traceparent);
        switch (r.op) {
            case "connect" -> connect(r);
            case "close" -> close(r.client);
            case "cancel" -> Program.<Future<?>>named(r.request).cancel(true);
            case "leave" -> leave(r);
            case "occupy" -> occupy(keyspace(r), r.busyMs);
            default -> {
                return switch (r.op) {
                    case "key" -> Local.keyOf(r.parts);
                    case "endOf" -> Local.endOf(r.parts);
                    case "countText" ->
                        Local.countText(CLIENTS.get(r.client).keyspace(r.keyspace), r.name, r.parts.get(0));
                    case "parts" -> Local.partsOf(bytes(r.key));
                    case "testCluster" -> Local.useTestCluster(r.name, r.node, r.key);
                    default -> runCall(CLIENTS.get(r.client), keyspace(r), r);
                };
            }
        }
        return null;
    }

    private static Keyspace<ByteString> keyspace(Request r) {
        var rows = CLIENTS.get(r.client).byteKeyspace(r.keyspace);
        rows = r.timeoutMs == 0 ? rows : rows.withTimeout(Duration.ofMillis(r.timeoutMs));
        return r.session == null ? rows : rows.in(named(r.session));
    }

    private static Object get(Keyspace<ByteString> rows, Request r) {
        var answer = new HashMap<String, String>();
        var row = rows.get(bytes(r.key), read(r).onRead(info -> {
            String level = info.getConsistency().name().substring("CONSISTENCY_".length());
            answer.put("level", level.toLowerCase(Locale.ROOT));
        }));
        answer.put("value", text(row));
        answer.put("version", row.map(Row::version).orElse(0L).toString());
        return answer;
    }

    private static Object runCall(Meridian client, Keyspace<ByteString> rows, Request r) {
        return switch (r.op) {
            case "get" -> get(rows, r);
            case "keepBusy" -> keepBusy(rows, r);
            case "getMany" ->
                rows.getMany(r.keys.stream().map(Program::bytes).toList(), read(r)).stream()
                        .map(Program::text)
                        .toList();
            case "put", "delete", "increment", "touch" -> {
                var written = rows.write(write(r));
                yield Map.of(
                        "applied",
                        written.applied(),
                        "version",
                        "" + written.version(),
                        "number",
                        "" + written.number());
            }
            case "batch" -> batch(rows, r);
            case "transaction" -> transaction(client, rows, r);
            case "integers" -> {
                var numbers = client.integerKeyspace(r.keyspace);
                r.numbers.forEach(number -> numbers.put(Long.parseUnsignedLong(number), ""));
                yield numbers.scan(Range.from(1L))
                        .map(row -> Long.toUnsignedString(row.key()))
                        .toList();
            }
            case "scan" -> scan(rows, r);
            case "page" -> {
                var page = rows.page(range(r), r.size, r.token, read(r));
                yield Map.of("rows", pairs(page.rows()), "token", page.next());
            }
            case "count" -> rows.count(range(r), read(r));
            case "deleteRange" -> rows.deleteRange(range(r));
            case "deleteInEach" -> rows.deleteInEachPartition(range(r));
            case "createKeyspace" -> client.createKeyspace(r.name, settings(r));
            case "keyspaces" -> client.keyspaces();
            case "expires" -> expiry(rows.get(bytes(r.key)));
            case "putJson" -> {
                rows.put(bytes(r.key), r.json == null ? JsonNull.INSTANCE : r.json, JSON_VALUES);
                yield null;
            }
            case "getJson" ->
                rows.get(bytes(r.key)).map(row -> row.decode(JSON_VALUES)).orElse(null);
            case "observed" -> observed.take();
            case "clusterId" -> client.clusterId();
            case "snapshot" -> "" + client.snapshot(ownersOr(r, rows));
            default -> runNamed(client, rows, r);
        };
    }

    /** Runs the operations that make or use something with a name. */
    private static Object runNamed(Meridian client, Keyspace<ByteString> rows, Request r) {
        switch (r.op) {
            case "session" -> HELD.put(r.name, new Session(r.token));
            case "sessionToken" -> {
                return Program.<Session>named(r.name).token();
            }
            case "watch" -> {
                var options = Stream.of(Watch.Option.values())
                        .filter(option -> switch (option) {
                            case ORDERED -> r.ordered;
                            case UNORDERED -> r.unordered;
                            case PREVIOUS -> r.previous;
                        })
                        .toArray(Watch.Option[]::new);
                HELD.put(r.name, rows.watchAfter(r.token == null ? "" : r.token, range(r), options));
            }
            case "next" -> {
                Watch<ByteString> watch = named(r.name);
                var events = watch.next().stream()
                        .map(event -> pair(event.row(), event.removed()))
                        .toList();
                return Map.of("events", events, "token", watch.token());
            }
            case "mirror" -> HELD.put(r.name, rows.mirror(range(r)));
            case "mirrored" -> {
                Mirror<ByteString> mirror = named(r.name);
                mirror.waitFor(r.at);
                return pairs(mirror.rows());
            }
            case "mirrorState" -> {
                Mirror<ByteString> mirror = named(r.name);
                var state = new HashMap<String, Object>();
                state.put("ageMs", mirror.age().toMillis());
                state.put("error", mirror.error().map(MeridianException::kind).orElse(null));
                return state;
            }
            case "leaseValid" -> {
                return Program.<Lease>named(r.name).isValid();
            }
            case "tryLock" -> {
                var lock = rows.tryLock(bytes(r.key), Duration.ofMillis(r.ttlMs));
                lock.ifPresent(taken -> HELD.put(r.name, taken));
                return lock.isPresent();
            }
            case "lease" -> HELD.put(r.name, client.lease(Duration.ofMillis(r.ttlMs)));
            case "revoke" -> Program.<Lease>named(r.name).close();
            case "lock" -> {
                // The limit of a wait is not that of its keyspace.
                var plain = client.byteKeyspace(r.keyspace);
                HELD.put(r.name, plain.lock(bytes(r.key), Duration.ofMillis(r.ttlMs), Duration.ofMillis(r.timeoutMs)));
            }
            case "held" -> {
                Lock lock = named(r.name);
                return Map.of("held", lock.isHeld(), "version", "" + lock.version());
            }
            case "unlock" -> Program.<Lock>named(r.name).close();
            case "release" -> {
                return Program.<Lock>named(r.name).release();
            }
            case "lost" -> Program.<Lock>named(r.name).lost().join();
            default -> throw new IllegalArgumentException("unknown operation " + r.op);
        }
        return null;
    }

    private static Map<String, Object> answer(Request r) {
        var answer = new HashMap<String, Object>(Map.of("id", r.id));
        try {
            answer.put("result", run(r));
        } catch (CancellationException cancelled) {
            answer.putAll(Map.of("kind", "CANCELLED", "outcome", "unknown", "waits", false, "message", ""));
        } catch (RuntimeException thrown) {
            if ((thrown instanceof CompletionException ? thrown.getCause() : thrown)
                    instanceof MeridianException error) {
                var outcome = error.outcome()
                        .map(one -> one.name().toLowerCase(Locale.ROOT).replace('_', ' '));
                answer.putAll(Map.of(
                        "kind",
                        error.kind(),
                        "outcome",
                        outcome.orElse(""),
                        "waits",
                        !error.retryAfter().isZero(),
                        "message",
                        error.getMessage()));
            } else if (thrown instanceof IllegalArgumentException && r.op.equals("deleteRange")) {
                answer.putAll(Map.of("kind", "WRONG_ARGUMENT", "outcome", "", "waits", false, "message", ""));
            } else {
                thrown.printStackTrace();
                System.exit(1);
            }
        }
        return answer;
    }

    /** Ends with its input. */
    public static void main(String[] arguments) throws IOException, InterruptedException, ExecutionException {
        var threads = Executors.newCachedThreadPool();
        var output = new PrintStream(System.out, true, UTF_8);
        var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            Request r = JSON.fromJson(line, Request.class);
            // A task that is cancelled before it has begun would never answer.
            var hasBegun = new CompletableFuture<Void>();
            Future<?> task = threads.submit(() -> {
                hasBegun.complete(null);
                output.println(JSON.toJson(answer(r)));
            });
            HELD.put(r.id, task);
            hasBegun.join();
            if (r.op.equals("occupy")) {
                task.get();
            }
        }
        CLIENTS.keySet().forEach(Program::close);
        threads.shutdown();
    }
}
