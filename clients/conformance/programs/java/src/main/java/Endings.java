import io.meridian.client.Keyspace;
import io.meridian.client.Lock;
import io.meridian.client.Meridian;
import io.meridian.client.MeridianException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.Written;
import io.meridian.client.internal.threads.Stall;
import io.meridian.client.internal.threads.Threads;
import java.io.DataInputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;

/**
 * Tests how calls end: late, cancelled or refused. A call that must end at its limit gets no answer, and every other
 * limit is an hour. So no verdict depends on the speed of the machine.
 */
final class Endings {
    private static final Duration SHORT = Duration.ofMillis(200);

    private Endings() {}

    /** Throws if a test fails. */
    static void run() throws Exception {
        aLatePutIsNotSent();
        aCancelledPutIsNotSent();
        aLockIsNotReturnedAfterItsLease();
        aReleaseEndsAtItsLimit();
        aQueuedTransactionEndsAtItsLimit();
        aRequestForCalmIsNoFinalError();
    }

    private static <T> T resultOf(CompletableFuture<T> call) throws Exception {
        return call.get(Native.PATIENCE.toSeconds(), TimeUnit.SECONDS);
    }

    private static MeridianException errorOf(CompletableFuture<?> call) throws Exception {
        try {
            throw new AssertionError("the call has returned " + resultOf(call));
        } catch (ExecutionException failed) {
            return (MeridianException) failed.getCause();
        }
    }

    private static void expectNotApplied(String kind, MeridianException error) {
        Native.expect(kind, error.kind());
        Native.expect(Optional.of(Outcome.NOT_APPLIED), error.outcome());
    }

    private static void eventually(BooleanSupplier condition) throws InterruptedException {
        long began = System.nanoTime();
        while (!condition.getAsBoolean()) {
            Native.expect(true, System.nanoTime() - began < Native.PATIENCE.toNanos());
            Thread.sleep(10);
        }
    }

    /** Opens the client's session, and then holds the threads that would send its next request. */
    private static void stallSending(Stall stall, Keyspace<String> rows) throws InterruptedException {
        rows.put("first", "");
        stall.holdTimer();
        stall.hold(Threads.EVENTS);
        eventually(stall::holdsAllEvents);
        // A lone caller sends its request by itself. The next one needs those threads.
        rows.async().put("lone", "");
    }

    private static void aLatePutIsNotSent() throws Exception {
        try (var node = new MockNode("a");
                var client = node.client().connect()) {
            var rows = client.keyspace("rows");
            CompletableFuture<Written<String>> late;
            try (var stall = new Stall()) {
                stallSending(stall, rows);
                late = rows.withTimeout(SHORT).async().put("late", "");
                Thread.sleep(SHORT.toMillis() + 1);
                stall.releasePools();
                rows.put("newer", "");
            }
            Native.expect(false, node.received().contains("put late"));
            expectNotApplied("DEADLINE_EXCEEDED", errorOf(late));
        }
    }

    private static void aCancelledPutIsNotSent() throws Exception {
        var reported = new CompletableFuture<Void>();
        try (var node = new MockNode("a");
                var client = node.client()
                        .onCall((operation, keyspace) -> end -> end.error().ifPresent(reported::completeExceptionally))
                        .connect()) {
            var rows = client.keyspace("rows");
            try (var stall = new Stall()) {
                stallSending(stall, rows);
                var put = rows.async().put("cancelled", "");
                // This callback runs before the one that the client has added.
                var newer = put.exceptionally(thrown -> {
                    stall.releasePools();
                    return rows.put("newer", "");
                });
                put.cancel(true);
                resultOf(newer);
            }
            Native.expect(false, node.received().contains("put cancelled"));
            expectNotApplied("CANCELLED", errorOf(reported));
        }
    }

    /** The lease ends while the lock waits for a thread of the callbacks. */
    private static void aLockIsNotReturnedAfterItsLease() throws Exception {
        var ttl = Duration.ofSeconds(2);
        try (var node = new MockNode("a");
                var client = node.client().connect()) {
            var rows = client.keyspace("rows").async();
            CompletableFuture<Boolean> isHeld;
            CompletableFuture<Optional<Lock>> tried;
            node.hold("renew");
            try (var stall = new Stall()) {
                stall.holdTimer();
                stall.hold(Threads.CALLBACKS);
                isHeld = rows.lock("lock", ttl, Native.HOUR).thenApply(Lock::isHeld);
                tried = rows.tryLock("tried", ttl);
                eventually(() -> node.received().contains("put tried"));
                Thread.sleep(ttl.toMillis() + 1);
                node.release();
            }
            Native.expect(Optional.empty(), resultOf(tried));
            // A second lease can end before this test looks at its lock.
            Native.expect(true, resultOf(isHeld) || Collections.frequency(node.received(), "grant") > 2);
        }
    }

    private static void aReleaseEndsAtItsLimit() throws Exception {
        try (var node = new MockNode("a");
                var client = node.client().connect()) {
            var lock = client.keyspace("rows").withTimeout(SHORT).lock("lock", Native.HOUR);
            node.hold("delete", "revoke");
            errorOf(lock.closeAsync());
            eventually(() -> node.received().contains("revoke"));
            // The release has ended, and its revocation still waits.
            Native.expect(true, node.revokeSeconds() > Native.PATIENCE.toSeconds());
        }
    }

    /** Returns when all threads for the client's transactions wait for the node. */
    private static void occupyThreads(MockNode node, Meridian client) throws InterruptedException {
        node.hold("get");
        for (int count = 0; count < 64; count++) {
            String key = Integer.toString(count);
            client.transactAsync(t -> t.get(client.keyspace("rows"), key));
            eventually(() -> node.received().contains("get " + key));
        }
    }

    private static void aQueuedTransactionEndsAtItsLimit() throws Exception {
        var hasRun = new AtomicBoolean();
        try (var node = new MockNode("a");
                var client = node.client().connect()) {
            occupyThreads(node, client);
            expectNotApplied("DEADLINE_EXCEEDED", errorOf(client.transactAsync(SHORT, t -> hasRun.getAndSet(true))));
            var patient = client.transactAsync(t -> "done");
            node.release();
            Native.expect("done", resultOf(patient));
            Native.expect(false, hasRun.get());
        }
    }

    private static void aRequestForCalmIsNoFinalError() throws Exception {
        var failure = new CompletableFuture<MeridianException>();
        try (var listener = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
            var builder = Meridian.builder(List.of("127.0.0.1:" + listener.getLocalPort()));
            // The first dial fails. The second one gets no token, which ends the test's client.
            builder.tokenSource(() -> failure.isDone() ? "no token" : "mrd1.id.secret");
            builder.onConnection(event -> event.cause().ifPresent(failure::complete));
            var connected = CompletableFuture.supplyAsync(builder.timeout(Native.HOUR)::connect);
            listener.setSoTimeout((int) Native.PATIENCE.toMillis());
            try (var socket = listener.accept()) {
                resetFirstStream(socket);
                resultOf(failure);
            }
            Native.expect("INVALID_FIELD", errorOf(connected).kind());
        }
    }

    /** Answers the first HEADERS frame of HTTP/2 with RST_STREAM and ENHANCE_YOUR_CALM, as RFC 9113 defines them. */
    private static void resetFirstStream(Socket socket) throws IOException {
        byte[] emptySettings = {0, 0, 0, 4, 0, 0, 0, 0, 0};
        socket.getOutputStream().write(emptySettings);
        var frames = new DataInputStream(socket.getInputStream());
        frames.skipNBytes("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".length());
        int type;
        int stream;
        do {
            int lengthAndType = frames.readInt();
            type = lengthAndType & 0xff;
            frames.readByte();
            stream = frames.readInt();
            frames.skipNBytes(lengthAndType >>> 8);
        } while (type != 1);
        var reset = ByteBuffer.allocate(13).put(new byte[] {0, 0, 4, 3, 0});
        socket.getOutputStream().write(reset.putInt(stream).putInt(0xb).array());
    }
}
