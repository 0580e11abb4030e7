import com.google.protobuf.ByteString;
import io.meridian.client.Keyspace;
import io.meridian.client.KeyspaceSettings;
import io.meridian.client.Lock;
import io.meridian.client.Meridian;
import io.meridian.client.MeridianException;
import io.meridian.client.Range;
import io.meridian.client.Row;
import io.meridian.client.Transaction;
import io.meridian.client.Watch;
import io.meridian.client.Write;
import io.meridian.client.testing.TestCluster;
import java.io.IOException;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntFunction;
import java.util.logging.Logger;
import java.util.stream.IntStream;

/** Tests what only Java has. */
public final class Native {
    static final Duration HOUR = Duration.ofHours(1);
    static final Duration PATIENCE = Duration.ofMinutes(1);

    record Order(String item, int count) {}

    private Native() {}

    static void expect(Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            throw new AssertionError(actual + " instead of " + expected);
        }
    }

    static String kindOf(Throwable thrown) {
        return thrown instanceof MeridianException error ? error.kind() : kindOf(thrown.getCause());
    }

    static <T extends Throwable> T thrownBy(Class<T> type, Runnable call) {
        try {
            call.run();
        } catch (RuntimeException thrown) {
            return type.cast(thrown);
        }
        throw new AssertionError("the call has not thrown");
    }

    /** Throws if a test fails. */
    public static void main(String[] arguments) throws Exception {
        Endings.run();
        try (var cluster = new TestCluster()) {
            var rows = cluster.createKeyspace("rows");
            futures(cluster, rows);
            watchesAndLimits(cluster, rows);
            anInterruptedThreadReleasesItsLock(rows);
            aCancelledFutureEndsTheWaitForALock(cluster);
            aTransactionEndsWithItsFunction(cluster.client(), rows);
            aTransactionHasItsOwnTimeout(cluster.client(), rows);
            locksNeedNoThreads(rows);
            transactionsShareThreads(cluster.client(), rows);
            aTransactionMayWaitForAnother(cluster.client());
            aWatchIsPolledOrListenedTo(rows);
            aNameMayHaveAnUnderscore(cluster);
            aCodecNamesTheKey(rows);
            onlyScansSkipRows(cluster.client(), rows);
            scannedRowsAreWhole(cluster.client(), rows);
            aScannedKeyNamesItsRow(cluster.client(), rows);
            aMirrorWaitsForItsNextChange(rows);
            integersHaveALimit(cluster.client());
            hooksThatThrowHarmNoCall(cluster);
            aSourceOfTokensIsCalledAgain(cluster);
        }
    }

    private static void aScannedKeyNamesItsRow(Meridian client, Keyspace<String> rows) {
        for (String end : List.of("fe", "ff", "c3a4", "c3a4ff", "f09f9280")) {
            client.byteKeyspace(rows.name())
                    .put(ByteString.copyFromUtf8("binary/").concat(ByteString.fromHex(end)), "");
        }
        expect(
                5L,
                rows.scan(Range.prefix("binary/"))
                        .filter(row -> rows.delete(row.key()).existed())
                        .count());
    }

    private static void aMirrorWaitsForItsNextChange(Keyspace<String> rows) {
        try (var mirror = rows.mirror(Range.prefix("next/"))) {
            long next = mirror.version() + 1;
            CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS).execute(() -> rows.put("next/a", ""));
            mirror.waitFor(next);
            expect(1, mirror.rows().size());
        }
    }

    private static void integersHaveALimit(Meridian client) {
        client.createKeyspace("numbers", KeyspaceSettings.defaults().integerKeys());
        expect(true, client.integerKeyspace("numbers").put(Long.MIN_VALUE, "").applied());
        client.createKeyspace("digits", KeyspaceSettings.defaults().integerKeysBelow(10));
        var digits = client.integerKeyspace("digits");
        var refusal = thrownBy(MeridianException.class, () -> digits.put(10L, ""));
        expect(false, refusal.isRetryable());

        var lock = digits.lock(9L, HOUR);
        expect(1L, digits.count(Range.between(9L, 10L)));
        expect(0L, digits.count(Range.between(0L, 9L)));
        expect(true, lock.releaseAsync().join());
        expect(false, lock.release());
    }

    private static void scannedRowsAreWhole(Meridian client, Keyspace<String> rows) {
        var hour = Duration.ofHours(1);
        try (var lease = client.lease(hour)) {
            rows.write(Write.put("whole/a", "A").lease(lease));
            rows.write(Write.put("whole/b", "B".repeat(40_000)).ttl(hour));
            rows.put("whole/c", "");
            var scanned = rows.scan(Range.prefix("whole/")).toList();
            expect(3, scanned.size());
            scanned.forEach(row -> expect(rows.get(row.key()).orElseThrow(), row));
        }
    }

    private static void onlyScansSkipRows(Meridian client, Keyspace<String> rows) {
        rows.put("tree/a/1", "");
        rows.put("tree/a/2", "");
        var tree = Range.prefix("tree/");
        for (var range : List.of(tree.offset(1), tree.delimiter("/"))) {
            thrownBy(IllegalArgumentException.class, () -> rows.deleteRange(range));
            thrownBy(IllegalArgumentException.class, () -> rows.count(range));
            thrownBy(IllegalArgumentException.class, () -> client.transact(t -> t.scan(rows, range)));
            expect(1L, rows.scan(range).count());
        }
        thrownBy(IllegalArgumentException.class, () -> tree.offset(-1));
    }

    private static void futures(TestCluster cluster, Keyspace<String> rows) {
        var async = rows.async();
        expect(
                "ö",
                async.put("ä", "ö")
                        .thenCompose(written -> async.get("ä"))
                        .join()
                        .orElseThrow()
                        .text());
        var missing = cluster.client().keyspace("missing").async().get("a");
        expect(
                "KEYSPACE_UNKNOWN",
                missing.handle((row, thrown) -> kindOf(thrown)).join());
        expect(
                "ö",
                cluster.client()
                        .transactAsync(t -> t.get(rows, "ä").orElseThrow().text())
                        .join());

        var failing = cluster.client().transactAsync(t -> {
            t.put(rows, "never", "");
            throw new ArithmeticException();
        });
        expect(
                ArithmeticException.class,
                failing.handle((none, thrown) -> thrown.getCause().getClass()).join());
        expect(0L, rows.count(Range.only("never")));
    }

    private static void watchesAndLimits(TestCluster cluster, Keyspace<String> rows) {
        try (var watch = rows.watch(Range.only("ä"), Watch.Option.PREVIOUS)) {
            rows.delete("ä");
            expect("ö", watch.next().get(0).previous().map(Row::text).orElseThrow());
        }
        try (var lock = rows.lock("lock", Duration.ofMinutes(1))) {
            rows.delete("lock");
            expect("REQUIREMENT_FAILED", lock.lost().join().kind());
        }
        try (var small =
                Meridian.builder(cluster.addresses()).pendingBytesMax(4096).connect()) {
            var large = small.keyspace("rows").async().put("large", "x".repeat(4096));
            expect(
                    "OVERLOADED",
                    large.handle((written, thrown) -> kindOf(thrown)).join());
        }
    }

    private static void anInterruptedThreadReleasesItsLock(Keyspace<String> rows) {
        var lock = rows.lock("interrupted", HOUR);
        Thread.currentThread().interrupt();
        lock.close();
        expect(true, Thread.interrupted());
        expect(Optional.empty(), rows.get("interrupted"));
    }

    private static void aCancelledFutureEndsTheWaitForALock(TestCluster cluster) {
        var failure = new CompletableFuture<String>().orTimeout(PATIENCE.toSeconds(), TimeUnit.SECONDS);
        var builder = Meridian.builder(cluster.addresses()).timeout(PATIENCE);
        builder.onCall((operation, keyspace) -> end -> end.error().ifPresent(error -> failure.complete(end.kind())));
        try (var client = builder.connect()) {
            var rows = client.keyspace("rows");
            var first = rows.lock("wanted", HOUR, Duration.ZERO);
            expect(Optional.empty(), rows.async().tryLock("wanted", HOUR).join());
            rows.async().lock("wanted", HOUR, HOUR).cancel(true);
            expect("CANCELLED", failure.join());
            first.close();
        }
    }

    private static void aTransactionEndsWithItsFunction(Meridian client, Keyspace<String> rows) {
        Transaction ended = client.transactAndGet(t -> t);
        thrownBy(IllegalStateException.class, () -> ended.put(rows, "late", ""));
        thrownBy(IllegalStateException.class, () -> ended.get(rows, "late"));
        thrownBy(IllegalStateException.class, () -> ended.scan(rows, Range.all()));
        thrownBy(IllegalStateException.class, () -> ended.requireVersion(rows, "late", 0));
    }

    private static void aTransactionHasItsOwnTimeout(Meridian client, Keyspace<String> rows) {
        var error =
                thrownBy(MeridianException.class, () -> client.transact(Duration.ZERO, t -> t.put(rows, "late", "")));
        expect("DEADLINE_EXCEEDED", error.kind());
        expect(Optional.of(MeridianException.Outcome.NOT_APPLIED), error.outcome());
        var late = client.transactAsync(Duration.ZERO, t -> t.get(rows, "late"));
        expect("DEADLINE_EXCEEDED", kindOf(thrownBy(CompletionException.class, late::join)));
    }

    /** A busy machine makes the client add some threads, so the limit is far above the usual number. */
    private static void expectFewerNewThreads(int limit, Runnable work) {
        var threads = ManagementFactory.getThreadMXBean();
        threads.resetPeakThreadCount();
        int before = threads.getThreadCount();
        work.run();
        int added = threads.getPeakThreadCount() - before;
        if (added >= limit) {
            throw new AssertionError(added + " new threads");
        }
    }

    /** Starts all calls, and then waits for them. */
    private static <T> List<T> all(int count, IntFunction<CompletableFuture<T>> call) {
        var futures = IntStream.range(0, count).mapToObj(call).toList();
        return futures.stream().map(CompletableFuture::join).toList();
    }

    private static void locksNeedNoThreads(Keyspace<String> rows) {
        expectFewerNewThreads(100, () -> {
            List<Lock> locks = all(200, number -> rows.async().lock("lock/" + number, HOUR, PATIENCE));
            expect(200L, rows.count(Range.prefix("lock/")));
            all(200, number -> locks.get(number).closeAsync());
        });
    }

    private static void transactionsShareThreads(Meridian client, Keyspace<String> rows) {
        expectFewerNewThreads(
                300,
                () -> all(
                        2000,
                        number -> client.transactAsync(t -> {
                            t.get(rows, "many/" + number);
                            t.put(rows, "many/" + number, "");
                            return number;
                        })));
        expect(2000L, rows.count(Range.prefix("many/")));
    }

    private static void aTransactionMayWaitForAnother(Meridian client) {
        expectFewerNewThreads(
                400,
                () -> all(
                        1000,
                        number -> client.transactAsync(
                                outer -> client.transactAsync(inner -> number).join())));

        // The last transaction starts when all threads of the client wait for it.
        var gate = new CompletableFuture<Boolean>().orTimeout(PATIENCE.toSeconds(), TimeUnit.SECONDS);
        int waiters = ManagementFactory.getThreadMXBean().getThreadCount() + 64;
        all(waiters + 1, number -> client.transactAsync(t -> number < waiters ? gate.join() : gate.complete(true)));
    }

    private static void aWatchIsPolledOrListenedTo(Keyspace<String> rows) {
        try (var watch = rows.watch(Range.prefix("polled/"))) {
            expect(List.of(), watch.poll(Duration.ofMillis(10)));
            rows.put("polled/1", "");
            expect("polled/1", watch.poll(PATIENCE).get(0).row().key());

            expect(List.of(), watch.poll(Duration.ZERO));
            var heard = new CompletableFuture<String>().orTimeout(PATIENCE.toSeconds(), TimeUnit.SECONDS);
            var end = watch.listen(
                    Runnable::run, events -> heard.complete(events.get(0).row().key()));
            rows.put("polled/2", "");
            expect("polled/2", heard.join());
            end.cancel(true);
            expect(
                    "CANCELLED",
                    thrownBy(MeridianException.class, () -> watch.poll(Duration.ZERO))
                            .kind());
        }
    }

    /** The hosts file of this JVM has the name. */
    private static void aNameMayHaveAnUnderscore(TestCluster cluster) {
        String address = cluster.addresses().get(0).replace("127.0.0.1", "my_node");
        try (var client = Meridian.builder(List.of(address)).timeout(PATIENCE).connect()) {
            expect(true, client.address().startsWith("my_node:"));
            expect(true, client.keyspace("rows").put("underscore", "").applied());
        }
    }

    private static void aCodecNamesTheKey(Keyspace<String> rows) {
        var codec = new GsonCodec<>(Order.class);
        rows.put("order", new Order("tea", 2), codec);
        expect(new Order("tea", 2), rows.get("order").orElseThrow().decode(codec));
        rows.put("broken", "tea");
        var error = thrownBy(
                MeridianException.class, () -> rows.get("broken").orElseThrow().decode(codec));
        expect(true, error.getMessage().contains("broken"));
    }

    private static void hooksThatThrowHarmNoCall(TestCluster cluster) {
        var logger = Logger.getLogger("io.meridian.client");
        var logged = new ConcurrentLinkedQueue<String>();
        logger.setFilter(line -> {
            logged.add(line.getMessage());
            return false;
        });
        var builder = Meridian.builder(cluster.addresses()).timeout(PATIENCE);
        builder.onConnection(event -> {
            throw new ArithmeticException();
        });
        builder.onCall((operation, keyspace) -> {
            if (operation.equals("put")) {
                throw new ArithmeticException();
            }
            return end -> {
                throw new ArithmeticException();
            };
        });
        try (var client = builder.connect()) {
            client.keyspace("rows").put("hooked", "1");
            expect("1", client.keyspace("rows").get("hooked").orElseThrow().text());
        }
        expect(1L, logged.stream().filter(line -> line.contains("hook")).count());
        logger.setFilter(null);
    }

    private static void aSourceOfTokensIsCalledAgain(TestCluster cluster) {
        var calls = new AtomicInteger();
        var builder = Meridian.builder(cluster.addresses().subList(0, 1)).timeout(PATIENCE);
        builder.tokenSource(() -> {
            if (calls.incrementAndGet() < 3) {
                throw new IOException();
            }
            return "no token";
        });
        expect(
                "INVALID_FIELD",
                thrownBy(MeridianException.class, builder::connect).kind());
        expect(3, calls.get());
    }
}
