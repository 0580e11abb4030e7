import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.meridian.client.Meridian;
import io.meridian.client.Write;
import io.meridian.v1.GetRequest;
import io.meridian.v1.KvGrpc;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.LongFunction;
import java.util.function.Predicate;
import java.util.stream.IntStream;

/** Gets of the client and plain gRPC calls take turns at one node, with futures and with threads. See gets.sh. */
public final class Gets {
    private static final int KEYS = 100_000, CALLERS = 256, WARM_UPS = 3, ROUNDS = 3;
    private static final long ROUND = TimeUnit.SECONDS.toNanos(3);

    private record Round(double rate, double micros) {}

    /** A caller gets the end of the round, and returns its number of gets. */
    private record Side(String name, LongFunction<CompletableFuture<Long>> caller, List<Round> rounds) {
        Side(String name, LongFunction<CompletableFuture<Long>> caller) {
            this(name, caller, new ArrayList<>());
        }

        void run() {
            long began = System.nanoTime(), cpu = cpu();
            var callers = IntStream.range(0, CALLERS)
                    .mapToObj(number -> caller.apply(began + ROUND))
                    .toList();
            long done = callers.stream().mapToLong(CompletableFuture::join).sum();
            rounds.add(new Round(1e9 * done / (System.nanoTime() - began), (cpu() - cpu) / 1e3 / done));
        }
    }

    private Gets() {}

    private static long cpu() {
        return ProcessHandle.current().info().totalCpuDuration().orElseThrow().toNanos();
    }

    private static String key() {
        return "k" + ThreadLocalRandom.current().nextInt(KEYS);
    }

    private static GetRequest request(String key) {
        return GetRequest.newBuilder().setKey(ByteString.copyFromUtf8(key)).build();
    }

    private static CompletableFuture<Long> inThread(long end, Predicate<String> get) {
        return CompletableFuture.supplyAsync(
                () -> {
                    long done = 0;
                    for (; System.nanoTime() < end; done++) {
                        if (!get.test(key())) {
                            throw new IllegalStateException("a row is missing");
                        }
                    }
                    return done;
                },
                work -> new Thread(work).start());
    }

    /** Starts each get in the callback of the last one. */
    private static final class Chain extends CompletableFuture<Long> {
        private long done;

        Chain next(long end, Function<String, CompletableFuture<Boolean>> get) {
            get.apply(key()).whenComplete((found, thrown) -> {
                done++;
                if (thrown != null || !found) {
                    completeExceptionally(new IllegalStateException("a get has failed", thrown));
                } else if (System.nanoTime() < end) {
                    next(end, get);
                } else {
                    complete(done);
                }
            });
            return this;
        }
    }

    private static CompletableFuture<Boolean> plainGet(KvGrpc.KvFutureStub stub, String key) {
        var found = new CompletableFuture<Boolean>();
        var reply = stub.withDeadlineAfter(10, TimeUnit.SECONDS).get(request(key));
        reply.addListener(
                () -> {
                    try {
                        found.complete(reply.get().getFound());
                    } catch (ExecutionException | InterruptedException error) {
                        found.completeExceptionally(error);
                    }
                },
                Runnable::run);
        return found;
    }

    /** The argument is the address of a node. */
    public static void main(String[] address) {
        var channel = Grpc.newChannelBuilder(address[0], InsecureChannelCredentials.create())
                .build();
        var futures = KvGrpc.newFutureStub(channel);
        var blocking = KvGrpc.newBlockingStub(channel);
        try (var client = Meridian.connect(address)) {
            var rows = client.keyspace("default");
            for (int first = 0; first < KEYS; first += 100) {
                rows.batch(IntStream.range(first, first + 100)
                        .mapToObj(at -> Write.put("k" + at, "v".repeat(256)))
                        .toList());
            }
            Function<String, CompletableFuture<Boolean>> async =
                    key -> rows.async().get(key).thenApply(row -> row.isPresent());
            Predicate<String> plain = key -> blocking.withDeadlineAfter(10, TimeUnit.SECONDS)
                    .get(request(key))
                    .getFound();
            var sides = List.of(
                    new Side("client, futures", end -> new Chain().next(end, async)),
                    new Side("plain gRPC, futures", end -> new Chain().next(end, key -> plainGet(futures, key))),
                    new Side(
                            "client, threads",
                            end -> inThread(end, key -> rows.get(key).isPresent())),
                    new Side("plain gRPC, threads", end -> inThread(end, plain)));
            for (int count = 0; count < WARM_UPS + ROUNDS; count++) {
                sides.forEach(Side::run);
            }
            for (Side side : sides) {
                Round median = side.rounds.stream()
                        .skip(WARM_UPS)
                        .sorted(Comparator.comparing(Round::rate))
                        .toList()
                        .get(ROUNDS / 2);
                System.out.printf(
                        "  %s: %.0f gets per second, %.1f us of this process for each%n",
                        side.name, median.rate, median.micros);
            }
        } finally {
            channel.shutdownNow();
        }
    }
}
