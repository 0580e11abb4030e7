package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Reader;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.client.internal.scans.Hold;
import io.meridian.v1.BatchGetReply;
import io.meridian.v1.BatchGetRequest;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.Bound;
import io.meridian.v1.Consistency;
import io.meridian.v1.CountRequest;
import io.meridian.v1.GetReply;
import io.meridian.v1.GetRequest;
import io.meridian.v1.HoldAction;
import io.meridian.v1.KeyRange;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.ReadOptions;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.ScanRequest;
import io.meridian.v1.WriteReply;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** The requests for the rows of one keyspace. The session may be null. */
record Rows<K>(Calls calls, String name, Function<ByteString, K> keys, Session session, Duration timeout) {
    /** The most keys in one BatchGet. */
    private static final int KEYS_MAX = 1000;
    /** The most rows in one answer. */
    private static final int PAGE_ROWS_MAX = 10_000;

    Rows<K> with(Session other, Duration time) {
        return new Rows<>(calls, name, keys, other, time);
    }

    Identity cluster() {
        return calls.nodes.identity;
    }

    Row<K> row(io.meridian.v1.Row row) {
        return new Row<>(
                keys.apply(row.getKey()), row.getValue(), row.getVersion(), expiryOf(row.getExpires()), row.getLease());
    }

    Row<K> withTypedKey(Row<ByteString> row) {
        return new Row<>(keys.apply(row.key()), row.value(), row.version(), row.expires(), row.lease());
    }

    static Optional<Instant> expiryOf(long millis) {
        return millis == 0 ? Optional.empty() : Optional.of(Instant.ofEpochMilli(millis));
    }

    Optional<Row<K>> row(GetReply reply) {
        return reply.hasRow() ? Optional.of(row(reply.getRow())) : Optional.empty();
    }

    static ByteString tokenOf(String text) {
        try {
            return ByteString.copyFrom(HexFormat.of().parseHex(text));
        } catch (IllegalArgumentException damaged) {
            throw Errors.of("PAGE_TOKEN_INVALID", "the cursor or token is damaged");
        }
    }

    ReadOptions options(Read read) {
        Consistency level = read.options.getConsistency();
        if (session == null && level == Consistency.CONSISTENCY_SESSION) {
            throw new IllegalStateException("the level session needs Keyspace.in");
        }
        if (session == null
                || level != Consistency.CONSISTENCY_UNSPECIFIED && level != Consistency.CONSISTENCY_SESSION) {
            return read.options;
        }
        return read.options.toBuilder()
                .setConsistency(Consistency.CONSISTENCY_SESSION)
                .setSessionToken(session.encode())
                .build();
    }

    /** The oldest version of the map by which a read may name its partition. */
    long mapVersion() {
        return session == null ? 0 : session.mapVersion();
    }

    /** {@code named} is the partition that the request has named, or null. */
    void observe(Read read, ReadInfo answered, Part named) {
        boolean needsToken = session != null || read.report != Read.DEFAULT.report;
        ReadInfo info = needsToken ? Session.completeToken(answered, named) : answered;
        Session.observe(calls, session, info.getSessionToken());
        read.report.accept(info);
    }

    CompletableFuture<GetReply> get(Plan plan, ByteString key, Read read) {
        var get = GetRequest.newBuilder().setKeyspace(name).setKey(key).setOptions(options(read));
        return calls.reader.get(plan, get.build(), mapVersion()).thenApply(answer -> {
            Reply reply = answer.reply();
            observe(read, reply.getGet().getRead(), answer.named());
            return reply.getGet();
        });
    }

    CompletableFuture<List<GetReply>> getMany(Plan plan, List<ByteString> all, Read read) {
        if (all.isEmpty()) {
            return CompletableFuture.completedFuture(List.of());
        }
        boolean mayFit = read.needsSnapshot() || all.size() <= KEYS_MAX;
        return mayFit ? getMissing(plan, new OpenGet(all, 0), read) : getInPieces(plan, all, read);
    }

    /** A get of many keys that is under way. {@code moment} is 0 for the present. */
    private record OpenGet(List<ByteString> keys, long moment, ArrayDeque<Integer> missing, GetReply[] replies) {
        OpenGet(List<ByteString> keys, long moment) {
            this(
                    keys,
                    moment,
                    new ArrayDeque<>(IntStream.range(0, keys.size()).boxed().toList()),
                    new GetReply[keys.size()]);
        }
    }

    /** Whether several answers of this read have to be one moment. */
    private boolean needsMoment(Read read) {
        ReadOptions options = options(read);
        return Scanner.needsOneAnswer(options) && options.getAt() == 0;
    }

    /** Reads rows that need several answers. If the level promises one moment, it first finds one. */
    private CompletableFuture<List<GetReply>> getInPieces(Plan plan, List<ByteString> all, Read read) {
        Read separate = read.separateMoments().pieced();
        if (!needsMoment(read)) {
            return getMissing(plan, new OpenGet(all, 0), separate);
        }

        var order = ByteString.unsignedLexicographicalComparator();
        var range = KeyRange.newBuilder()
                .setLower(Bound.newBuilder().setKey(Collections.min(all, order)).setInclusive(true))
                .setUpper(Bound.newBuilder().setKey(Collections.max(all, order)).setInclusive(true));
        var open = ScanRequest.newBuilder()
                .setKeyspace(name)
                .setRange(range)
                .setOptions(options(read))
                .setLimit(1)
                .setIterator(Hold.newIterator())
                .setHold(HoldAction.HOLD_ACTION_OPEN);

        return calls.reader.scan(plan, open.build(), null, Reader.UNROUTED).thenCompose(answer -> {
            long moment = Hold.momentOf(answer.reply().getScan());
            if (moment == 0) {
                return getMissing(plan, new OpenGet(all, 0), separate);
            }
            Hold hold = Hold.of(calls, open.setMoment(moment).build());
            return getMissing(plan, new OpenGet(all, moment), read).whenComplete((_, _) -> hold.end(true));
        });
    }

    private CompletableFuture<List<GetReply>> getMissing(Plan plan, OpenGet open, Read read) {
        ArrayDeque<Integer> missing = open.missing();
        if (missing.isEmpty()) {
            return CompletableFuture.completedFuture(List.of(open.replies()));
        }
        // A snapshot takes one request, which the node refuses if it is too large.
        int count = read.needsSnapshot() ? missing.size() : Math.min(missing.size(), KEYS_MAX);
        List<Integer> asked = Stream.generate(missing::remove).limit(count).toList();
        var get = BatchGetRequest.newBuilder()
                .setKeyspace(name)
                .setOptions(options(read))
                .setMoment(open.moment())
                .setPartial(!read.needsSnapshot());
        asked.forEach(index -> get.addKeys(open.keys().get(index)));
        return calls.reader.getMany(plan, get.build()).thenCompose(answer -> {
            BatchGetReply reply = answer.reply().getBatchGet();
            boolean needsMore = reply.getUnansweredCount() > 0 && open.moment() == 0;
            if (needsMore && needsMoment(read)) {
                return getInPieces(plan, open.keys(), read);
            }
            Read rest = needsMore ? read.separateMoments().pieced() : read;

            for (int at = 0; at < asked.size(); at++) {
                GetReply item = reply.getItems(at);
                open.replies()[asked.get(at)] = item;
                // An item without this did not fit into the answer.
                if (item.hasRead()) {
                    observe(rest, item.getRead(), null);
                } else {
                    missing.add(asked.get(at));
                }
            }
            return getMissing(plan, open, rest);
        });
    }

    CompletableFuture<List<Optional<Row<K>>>> getRows(Plan plan, List<K> all, Read read) {
        return getMany(plan, all.stream().map(Range::encode).toList(), read)
                .thenApply(replies -> replies.stream().map(this::row).toList());
    }

    CompletableFuture<Page<K>> page(Plan plan, Range<K> range, int size, String cursor, Read read) {
        if (size < 1) {
            throw new IllegalArgumentException("a page has at least one row");
        }
        var scan = range.scan().setPageToken(tokenOf(cursor == null ? "" : cursor));
        var scanner = new Scanner(this, scan, read);
        return fill(plan, size > PAGE_ROWS_MAX ? scanner.inPieces() : scanner, size, new ArrayList<>())
                .whenComplete((_, _) -> scanner.close());
    }

    private CompletableFuture<Page<K>> fill(Plan plan, Scanner scanner, int size, List<Row<K>> rows) {
        scanner.scan.setPageRows(Math.min(size - rows.size(), PAGE_ROWS_MAX));
        return scanner.next(plan).thenCompose(page -> {
            page.rows().forEach(row -> rows.add(withTypedKey(row)));
            if (rows.size() < size && scanner.hasMore()) {
                return fill(plan, scanner, size, rows);
            }
            String cursor = HexFormat.of().formatHex(scanner.scan.getPageToken().toByteArray());
            return CompletableFuture.completedFuture(new Page<>(rows, cursor));
        });
    }

    CompletableFuture<Long> count(Plan plan, Range<K> range, Read read) {
        var count = CountRequest.newBuilder()
                .setKeyspace(name)
                .setRange(range.keys())
                .setOptions(options(read));
        return calls.reader.count(plan, count.build(), mapVersion()).thenApply(answer -> {
            Reply reply = answer.reply();
            reply.getCount().getReadsList().forEach(info -> observe(read, info, answer.named()));
            return reply.getCount().getCount();
        });
    }

    private Written<K> written(WriteReply reply) {
        Session.observe(calls, session, reply.getInfo().getSessionToken());
        Optional<Row<K>> previous = reply.hasPrevious() ? Optional.of(row(reply.getPrevious())) : Optional.empty();
        return new Written<>(reply.getApplied(), reply.getVersion(), reply.getExisted(), previous, reply.getNumber());
    }

    CompletableFuture<Written<K>> write(Plan plan, Write<K> write) {
        // A replica leaves the version of the map out of the token for a session.
        return send(plan, List.of(write), session == null, number -> write.toRequest(name, number))
                .thenApply(reply -> written(reply.getWrite()));
    }

    private CompletableFuture<Reply> send(
            Plan plan,
            List<Write<K>> writes,
            boolean mayNamePartition,
            Function<WriteSession, Request.Builder> request) {
        long bytes = 0;
        boolean returnsRows = false;
        for (Write<K> write : writes) {
            if (write.leaseCluster != null && cluster().differsFrom(write.leaseCluster)) {
                MeridianException refusal = cluster().refusal("the lease", write.leaseCluster);
                return CompletableFuture.failedFuture(Errors.with(refusal, Outcome.NOT_APPLIED));
            }
            bytes += write.item.getSerializedSize();
            returnsRows |= Write.returnsRow(write.item);
        }
        return calls.write(plan, new Calls.Outgoing(bytes, returnsRows, request, mayNamePartition));
    }

    CompletableFuture<List<Written<K>>> batch(Plan plan, List<Write<K>> writes) {
        if (writes.isEmpty()) {
            return CompletableFuture.completedFuture(List.of());
        }
        var batch = BatchRequest.newBuilder().setKeyspace(name).setAtomic(true);
        writes.forEach(write -> batch.addItems(write.item));
        return send(plan, writes, false, number -> Request.newBuilder().setWrite(batch.setSession(number)))
                .thenApply(reply -> reply.getBatch().getItemsList().stream()
                        .map(item -> written(item.getWrite()))
                        .toList());
    }

    CompletableFuture<Long> deleteRange(Plan plan, Range<K> range, boolean isInEachPartition) {
        var deletion = range.deletion().setKeyspace(name).setEachPartition(isInEachPartition);
        var outgoing = new Calls.Outgoing(
                deletion.getRange().getSerializedSize(),
                false,
                number -> Request.newBuilder().setDeleteRange(deletion.setSession(number)));
        return calls.write(plan, outgoing).thenApply(reply -> {
            reply.getDeleteRange()
                    .getInfosList()
                    .forEach(info -> Session.observe(calls, session, info.getSessionToken()));
            return reply.getDeleteRange().getDeleted();
        });
    }

    <T> CompletableFuture<T> observe(String operation, Plan plan, Supplier<CompletableFuture<T>> call) {
        return calls.nodes.hooks.observe(operation, name, plan, call);
    }

    /** Makes a blocking call of the program. */
    <T> T await(String operation, Function<Plan, CompletableFuture<T>> call) {
        return await(operation, timeout, call);
    }

    <T> T await(String operation, Duration limit, Function<Plan, CompletableFuture<T>> call) {
        var plan = new Plan(limit);
        return plan.await(() -> observe(operation, plan, () -> call.apply(plan)));
    }
}
