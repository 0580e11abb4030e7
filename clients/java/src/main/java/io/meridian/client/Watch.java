package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Feed;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.RowChange;
import io.meridian.v1.WatchRowsReply;
import io.meridian.v1.WatchRowsRequest;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Consumer;

/**
 * Returns every change of some rows once, in the order of versions. It moves to another node by itself, and a slow reader
 * needs no more memory. Only one thread may read it at a time.
 */
public final class Watch<K> implements AutoCloseable {
    private static final Duration FOREVER = Duration.ofSeconds(Long.MAX_VALUE);

    /** The options of a watch. */
    public enum Option {
        /** Returns all changes of a transaction in one batch, however many they are. Without it, that holds up to 8 MiB. */
        ORDERED,
        /** Asks for {@link Event#previous}. */
        PREVIOUS,
        /**
         * Returns the changes of each partition as they come, also while another partition has no quorum. Only the changes of
         * one key keep their order, and those of a transaction can come apart.
         */
        UNORDERED
    }

    /**
     * A change of a row.
     *
     * @param row the row after the change. If it was removed, only key and version are set
     * @param previous the row before the change, if it was asked for and there was one
     */
    public record Event<K>(Row<K> row, boolean removed, Optional<Row<K>> previous) {}

    private final Rows<K> rows;
    private final Feed feed;
    private final CompletableFuture<MeridianException> life;
    /** The fetch that the last call has not waited for, or null. The next call continues it. */
    private CompletableFuture<WatchRowsReply> fetch;

    private volatile ByteString token;
    /** With {@link Option#ORDERED}: the last batch ends with this version. */
    long resolved;

    Watch(Rows<K> rows, String token, Range<K> range, List<Option> options) {
        this.rows = rows;
        this.token = Rows.tokenOf(token);
        var request = WatchRowsRequest.newBuilder()
                .setKeyspace(rows.name())
                .setRange(range.keys())
                .setKeysOnly(range.scan().getKeysOnly())
                .setOrdered(options.contains(Option.ORDERED))
                .setUnordered(options.contains(Option.UNORDERED))
                .setPrevious(options.contains(Option.PREVIOUS))
                .setToken(this.token);
        feed = new Feed(rows.calls(), request);
        life = rows.calls().newLife();
        life.thenRun(feed::close);
        try {
            Optional.ofNullable(rows.await("watch", feed::begin)).ifPresent(this::accept);
        } catch (RuntimeException error) {
            close();
            throw error;
        }
    }

    /** The token for {@link Keyspace#watchAfter}. It lies behind the events that {@link #next} has returned. */
    public String token() {
        return HexFormat.of().formatHex(token.toByteArray());
    }

    /**
     * Waits for the next batch of events. Store {@link #token} together with their effect, and each takes effect once.
     *
     * <p>{@code HISTORY_COMPACTED} says that the changes are no longer known: read the rows again, and begin a new watch.
     * After other errors, the next call continues at the same place. The error is {@code UNREACHABLE} if no node has served
     * the watch for 30 seconds.
     */
    public List<Event<K>> next() {
        return poll(FOREVER);
    }

    /** As {@link #next}, but returns no events when it has waited for this long. */
    public List<Event<K>> poll(Duration wait) {
        var plan = new Plan(wait);
        List<RowChange> changes;
        do {
            changes = receive(plan);
        } while (changes.isEmpty() && plan.left() > 0);
        return eventsOf(changes);
    }

    /**
     * Gives each batch of events to a listener, one after the other, and needs no thread in between. The future fails with
     * the first error of {@link #next} or of the listener. Cancelling it closes the watch.
     */
    public CompletableFuture<Void> listen(Executor executor, Consumer<List<Event<K>>> listener) {
        var end = new CompletableFuture<Void>();
        end.whenComplete((none, thrown) -> {
            if (end.isCancelled()) {
                close();
            }
        });
        listenOnce(executor, listener, end);
        return end;
    }

    private void listenOnce(Executor executor, Consumer<List<Event<K>>> listener, CompletableFuture<Void> end) {
        var reply = fetch == null ? feed.next() : fetch;
        fetch = null;
        // The executor may run the listener on the thread that calls it.
        Threads.forProgram(reply)
                .thenApply(whole -> eventsOf(accept(whole)))
                .thenCompose(events -> events.isEmpty()
                        ? CompletableFuture.<Void>completedFuture(null)
                        : CompletableFuture.runAsync(() -> listener.accept(events), executor))
                .whenComplete((none, thrown) -> {
                    if (thrown != null) {
                        end.completeExceptionally(thrown);
                    } else if (!end.isDone()) {
                        listenOnce(executor, listener, end);
                    }
                });
    }

    private List<Event<K>> eventsOf(List<RowChange> changes) {
        return changes.stream()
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

    /** Waits for the next reply, which may have no changes. */
    List<RowChange> receive() {
        return receive(new Plan(FOREVER));
    }

    /** Also returns no changes when the time of the plan is over. */
    private List<RowChange> receive(Plan plan) {
        Threads.checkMayBlock();
        if (life.isDone()) {
            throw Errors.cancelled();
        }
        if (fetch == null) {
            fetch = feed.next();
        }
        Threads.sleep(plan.left(), fetch);
        if (Thread.currentThread().isInterrupted()) {
            throw Errors.cancelled();
        } else if (!fetch.isDone()) {
            return List.of();
        }
        var done = fetch;
        fetch = null;
        return accept(Plan.join(done));
    }

    /** Moves the watch behind a reply. */
    private List<RowChange> accept(WatchRowsReply reply) {
        token = reply.getToken();
        resolved = reply.getResolved();
        reply.getChangesList().forEach(change -> rows.calls().nodes.see(change.getVersion()));
        return reply.getChangesList();
    }

    /** Ends the watch. Any thread may call it; a waiting {@link #next} then fails with {@code CANCELLED}. */
    @Override
    public void close() {
        life.complete(Errors.cancelled());
    }
}
