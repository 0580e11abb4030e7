package io.meridian.client;

import io.grpc.Context;
import io.grpc.StatusRuntimeException;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Link;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Threads;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.RowChange;
import io.meridian.v1.WatchRowsReply;
import io.meridian.v1.WatchRowsRequest;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * Returns every change of some rows, once. It moves to another node by itself, and a slow reader needs no more memory.
 * Only one thread may read it at a time.
 */
public final class Watch<K> implements AutoCloseable {
    /** A watch throws the error of its nodes when none has served it for this long. */
    private static final Duration FAILING_MAX = Duration.ofSeconds(30);

    /** The options of a watch. */
    public enum Option {
        /** Returns the changes of all partitions in the order of their versions, and never a part of a transaction. */
        ORDERED,
        /** Asks for {@link Event#previous}. */
        PREVIOUS
    }

    /**
     * A change of a row.
     *
     * @param row the row after the change. If it was removed, only key and version are set
     * @param previous the row before the change, if it was asked for and there was one
     */
    public record Event<K>(Row<K> row, boolean removed, Optional<Row<K>> previous) {}

    /** The replies of one node. */
    private record Source(Link link, Context.CancellableContext call, Iterator<WatchRowsReply> replies) {}

    private final Rows<K> rows;
    private final WatchRowsRequest.Builder request;
    private final CompletableFuture<MeridianException> life;
    /** The parent of all its streams. */
    private final Context.CancellableContext calls = Context.ROOT.withCancellation();
    /** Null after an error. */
    private Source source;
    /** The first reply, until it is returned. */
    private WatchRowsReply first;

    private volatile Plan opening;
    /** In an ordered watch: the last batch ends with this version. */
    long resolved;

    Watch(Rows<K> rows, String token, Range<K> range, List<Option> options) {
        this.rows = rows;
        request = WatchRowsRequest.newBuilder()
                .setKeyspace(rows.name())
                .setRange(range.keys())
                .setKeysOnly(range.scan.getKeysOnly())
                .setOrdered(options.contains(Option.ORDERED))
                .setPrevious(options.contains(Option.PREVIOUS))
                .setToken(Rows.tokenOf(token));
        life = rows.calls().newLife();
        life.thenRun(() -> {
            calls.cancel(null);
            Optional.ofNullable(opening).ifPresent(Plan::cancel);
        });
        try {
            first = open(rows.timeout());
        } catch (RuntimeException error) {
            close();
            throw error;
        }
        if (first.getChangesCount() == 0) {
            nextChanges(true);
        }
    }

    /** The token for {@link Keyspace#watchAfter}. It lies behind the events that {@link #next} has returned. */
    public String token() {
        return HexFormat.of().formatHex(request.getToken().toByteArray());
    }

    /**
     * Waits for the next batch of events. Store {@link #token} together with their effect, and each takes effect once.
     *
     * <p>{@code HISTORY_COMPACTED} says that the changes are no longer known: read the rows again, and begin a new watch.
     * After other errors, the next call continues at the same place.
     */
    public List<Event<K>> next() {
        return nextChanges(false).stream()
                .map(change -> new Event<>(
                        rowOf(change),
                        change.getRemoved(),
                        change.hasPrevious() ? Optional.of(rows.row(change.getPrevious())) : Optional.empty()))
                .toList();
    }

    Row<K> rowOf(RowChange change) {
        return rows.row(io.meridian.v1.Row.newBuilder()
                .setKey(change.getKey())
                .setValue(change.getValue())
                .setVersion(change.getVersion())
                .setExpires(change.getExpires())
                .setLease(change.getLease())
                .build());
    }

    List<RowChange> nextChanges(boolean mayBeNone) {
        Threads.checkMayBlock();
        while (true) {
            WatchRowsReply reply = first == null ? receive() : first;
            first = null;
            request.setToken(reply.getToken());
            resolved = reply.getResolved();
            reply.getChangesList().forEach(change -> rows.calls().nodes.see(change.getVersion()));
            if (mayBeNone || reply.getChangesCount() > 0) {
                return reply.getChangesList();
            }
        }
    }

    /** Returns the next reply of any node. */
    private WatchRowsReply receive() {
        if (source != null) {
            try {
                return read(source);
            } catch (MeridianException error) {
                source = null;
                if (!Errors.isBrief(error)) {
                    throw error;
                }
                // A node that ends each stream after its first reply must not cause a busy loop.
                Threads.sleep(Link.SWEEP_EVERY, life);
            }
        }
        return open(FAILING_MAX);
    }

    private static WatchRowsReply read(Source from) {
        try {
            return from.replies.next();
        } catch (StatusRuntimeException | NoSuchElementException ended) {
            from.call.cancel(null);
            throw Errors.ofStatus(from.link.address, ended);
        }
    }

    /** Begins a stream at the last token, and returns its first reply. */
    private WatchRowsReply open(Duration timeout) {
        Plan plan = new Plan(timeout);
        opening = plan;
        if (life.isDone()) {
            plan.cancel();
        }
        WatchRowsRequest asked = request.build();
        return plan.await(() -> rows.calls().retry(plan, false, (link, limit) -> {
            Context.CancellableContext call = calls.withCancellation();
            link.watches.incrementAndGet();
            call.addListener(cancelled -> link.watches.decrementAndGet(), Runnable::run);
            var answer = CompletableFuture.supplyAsync(
                    () -> {
                        Context outer = call.attach();
                        var opened = new Source(
                                link, call, KvGrpc.newBlockingStub(link.channel).watchRows(asked));
                        call.detach(outer);
                        return Map.entry(opened, read(opened));
                    },
                    Threads.WORKERS);
            Threads.after(limit, () -> {
                if (answer.completeExceptionally(Errors.of("DEADLINE_EXCEEDED", "the watch has not begun in time"))) {
                    call.cancel(null);
                }
            });
            return answer.thenApply(opened -> {
                source = opened.getKey();
                return opened.getValue();
            });
        }));
    }

    /** Ends the watch. Any thread may call it; a waiting {@link #next} then fails with {@code CANCELLED}. */
    @Override
    public void close() {
        life.complete(Errors.cancelled());
    }
}
