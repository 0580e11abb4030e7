import io.meridian.client.Meridian;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.stream.IntStream;

/** Prints the puts and linearizable gets per second of the Java library. See benches/figures/steps.py. */
public final class Rates {
    private static final int KEYS = 100_000;
    private static final int CALLERS = 256;
    private static final int WARM_UPS = 6;
    private static final int ROUNDS = 3;
    private static final long ROUND = TimeUnit.SECONDS.toNanos(2);
    private static final String VALUE = "v".repeat(256);

    private Rates() {}

    /** One caller. It starts each call in the callback of the last one, and counts them. */
    private static final class Caller extends CompletableFuture<Long> {
        private long done;

        Caller next(long end, Function<String, CompletableFuture<?>> call) {
            String key = "k" + ThreadLocalRandom.current().nextInt(KEYS);
            call.apply(key).whenComplete((result, thrown) -> {
                done++;
                if (thrown != null) {
                    completeExceptionally(thrown);
                } else if (System.nanoTime() < end) {
                    next(end, call);
                } else {
                    complete(done);
                }
            });
            return this;
        }
    }

    private static double round(Function<String, CompletableFuture<?>> call) {
        long began = System.nanoTime();
        var callers = IntStream.range(0, CALLERS)
                .mapToObj(number -> new Caller().next(began + ROUND, call))
                .toList();
        long done = callers.stream().mapToLong(CompletableFuture::join).sum();
        return 1e9 * done / (System.nanoTime() - began);
    }

    private static long rate(Function<String, CompletableFuture<?>> call) {
        for (int count = 0; count < WARM_UPS; count++) {
            round(call);
        }
        var rates = IntStream.range(0, ROUNDS).mapToDouble(count -> round(call));
        return Math.round(rates.sorted().toArray()[ROUNDS / 2]);
    }

    /** The argument has the addresses of the nodes, with commas between them. */
    public static void main(String[] arguments) {
        try (var client = Meridian.connect(arguments[0].split(","))) {
            var rows = client.keyspace("rates").async();
            long put = rate(key -> rows.put(key, VALUE));
            long get = rate(key -> rows.get(key).thenApply(row -> row.orElseThrow()));
            System.out.println("{\"put\": " + put + ", \"get\": " + get + "}");
        }
    }
}
