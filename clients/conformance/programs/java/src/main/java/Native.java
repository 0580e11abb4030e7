import io.meridian.client.Meridian;
import io.meridian.client.MeridianException;
import io.meridian.client.Range;
import io.meridian.client.Row;
import io.meridian.client.Watch;
import io.meridian.client.testing.TestCluster;
import java.time.Duration;
import java.util.Objects;

/** Tests what only Java has. */
public final class Native {
    private Native() {}

    private static void expect(Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            throw new AssertionError(actual + " instead of " + expected);
        }
    }

    private static String kindOf(Throwable thrown) {
        return thrown instanceof MeridianException error ? error.kind() : kindOf(thrown.getCause());
    }

    /** Throws if a test fails. */
    public static void main(String[] arguments) {
        try (var cluster = new TestCluster()) {
            var rows = cluster.createKeyspace("rows");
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
                    failing.handle((none, thrown) -> thrown.getCause().getClass())
                            .join());
            expect(0L, rows.count(Range.only("never")));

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
    }
}
