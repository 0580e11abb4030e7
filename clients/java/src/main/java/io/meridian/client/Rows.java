package io.meridian.client;

import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Plan;
import io.meridian.v1.BatchGetRequest;
import io.meridian.v1.BatchRequest;
import io.meridian.v1.Consistency;
import io.meridian.v1.CountRequest;
import io.meridian.v1.DeleteRangeRequest;
import io.meridian.v1.GetReply;
import io.meridian.v1.GetRequest;
import io.meridian.v1.ReadInfo;
import io.meridian.v1.ReadOptions;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.ScanReply;
import io.meridian.v1.ScanRequest;
import io.meridian.v1.WriteReply;
import io.meridian.v1.WriteSession;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.ArrayList;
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
    /** The feature level from which an increment can have a TTL. */
    private static final int LEVEL_OF_INCREMENT_TTL = 5;
    /** The feature level from which a scan can have an offset or a delimiter. */
    private static final int LEVEL_OF_OFFSETS = 6;

    Rows<K> with(Session other, Duration time) {
        return new Rows<>(calls, name, keys, other, time);
    }

    Identity cluster() {
        return calls.nodes.identity;
    }

    Row<K> row(io.meridian.v1.Row row) {
        Optional<Instant> expires =
                row.getExpires() == 0 ? Optional.empty() : Optional.of(Instant.ofEpochMilli(row.getExpires()));
        return new Row<>(keys.apply(row.getKey()), row.getValue(), row.getVersion(), expires, row.getLease());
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

    private ReadOptions options(Read read) {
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

    private void observe(Read read, ReadInfo info) {
        Session.observe(calls, session, info.getSessionToken());
        read.report.accept(info);
    }

    CompletableFuture<GetReply> get(Plan plan, ByteString key, Read read) {
        var get = GetRequest.newBuilder().setKeyspace(name).setKey(key).setOptions(options(read));
        return calls.read(plan, Request.newBuilder().setGet(get)).thenApply(reply -> {
            observe(read, reply.getGet().getRead());
            return reply.getGet();
        });
    }

    CompletableFuture<List<GetReply>> getMany(Plan plan, List<ByteString> all, Read read) {
        var missing = new ArrayDeque<>(IntStream.range(0, all.size()).boxed().toList());
        return getMissing(plan, all, read, missing, new GetReply[all.size()]);
    }

    private CompletableFuture<List<GetReply>> getMissing(
            Plan plan, List<ByteString> all, Read read, ArrayDeque<Integer> missing, GetReply[] replies) {
        if (missing.isEmpty()) {
            return CompletableFuture.completedFuture(List.of(replies));
        }
        List<Integer> asked = Stream.generate(missing::remove)
                .limit(Math.min(missing.size(), KEYS_MAX))
                .toList();
        var get = BatchGetRequest.newBuilder()
                .setKeyspace(name)
                .setOptions(options(read))
                .setPartial(true);
        asked.forEach(index -> get.addKeys(all.get(index)));
        return calls.read(plan, Request.newBuilder().setBatchGet(get)).thenCompose(reply -> {
            for (int at = 0; at < asked.size(); at++) {
                GetReply item = reply.getBatchGet().getItems(at);
                replies[asked.get(at)] = item;
                // An item without this did not fit into the answer.
                if (item.hasRead()) {
                    observe(read, item.getRead());
                } else {
                    missing.add(asked.get(at));
                }
            }
            return getMissing(plan, all, read, missing, replies);
        });
    }

    CompletableFuture<List<Optional<Row<K>>>> getRows(Plan plan, List<K> all, Read read) {
        return getMany(plan, all.stream().map(Range::encode).toList(), read)
                .thenApply(replies -> replies.stream().map(this::row).toList());
    }

    /** Reads a page, and moves the request on to the next one. */
    CompletableFuture<ScanReply> nextPage(Plan plan, ScanRequest.Builder scan, Read read) {
        // A node passes packed rows on as they are.
        var request = Request.newBuilder().setScan(complete(scan.setPacked(true), read));
        CompletableFuture<Reply> answer = Range.skipsRows(scan)
                ? calls.requireLevelToRead(plan, LEVEL_OF_OFFSETS, "a scan with an offset or a delimiter")
                        .thenCompose(none -> calls.read(plan, request))
                : calls.read(plan, request);
        return answer.thenApply(reply -> acceptPage(scan, read, unpack(reply.getScan())));
    }

    /** PackedRows has its rows in the same field as ScanReply. */
    private static ScanReply unpack(ScanReply page) {
        try {
            return page.toBuilder()
                    .clearPackedRows()
                    .mergeFrom(page.getPackedRows())
                    .build();
        } catch (InvalidProtocolBufferException damaged) {
            throw Errors.of("INTERNAL", "the answer of the node is damaged: " + damaged.getMessage());
        }
    }

    /** Returns the request with the keyspace and the options of a read. */
    ScanRequest complete(ScanRequest.Builder scan, Read read) {
        return scan.setKeyspace(name).setOptions(options(read)).build();
    }

    ScanReply acceptPage(ScanRequest.Builder scan, Read read, ScanReply page) {
        page.getReadsList().forEach(info -> observe(read, info));
        scan.setPageToken(page.getNextPageToken());
        return page;
    }

    CompletableFuture<Page<K>> page(Plan plan, Range<K> range, int size, String cursor, Read read) {
        if (size < 1) {
            throw new IllegalArgumentException("a page has at least one row");
        }
        return fill(
                plan, range.scan().setPageToken(tokenOf(cursor == null ? "" : cursor)), size, read, new ArrayList<>());
    }

    private CompletableFuture<Page<K>> fill(
            Plan plan, ScanRequest.Builder scan, int size, Read read, List<Row<K>> rows) {
        return nextPage(plan, scan.setPageRows(Math.min(size - rows.size(), PAGE_ROWS_MAX)), read)
                .thenCompose(page -> {
                    page.getRowsList().forEach(row -> rows.add(row(row)));
                    if (rows.size() < size && !scan.getPageToken().isEmpty()) {
                        return fill(plan, scan, size, read, rows);
                    }
                    return CompletableFuture.completedFuture(new Page<>(
                            rows, HexFormat.of().formatHex(scan.getPageToken().toByteArray())));
                });
    }

    CompletableFuture<Long> count(Plan plan, Range<K> range, Read read) {
        var count = CountRequest.newBuilder()
                .setKeyspace(name)
                .setRange(range.keys())
                .setOptions(options(read));
        return calls.read(plan, Request.newBuilder().setCount(count)).thenApply(reply -> {
            reply.getCount().getReadsList().forEach(info -> observe(read, info));
            return reply.getCount().getCount();
        });
    }

    private Written<K> written(WriteReply reply) {
        Session.observe(calls, session, reply.getInfo().getSessionToken());
        Optional<Row<K>> previous = reply.hasPrevious() ? Optional.of(row(reply.getPrevious())) : Optional.empty();
        return new Written<>(reply.getApplied(), reply.getVersion(), reply.getExisted(), previous, reply.getNumber());
    }

    CompletableFuture<Written<K>> write(Plan plan, Write<K> write) {
        return send(plan, List.of(write), number -> write.toRequest(name, number))
                .thenApply(reply -> written(reply.getWrite()));
    }

    private CompletableFuture<Reply> send(
            Plan plan, List<Write<K>> writes, Function<WriteSession, Request.Builder> request) {
        long bytes = 0;
        boolean returnsRows = false;
        boolean needsLevel = false;
        for (Write<K> write : writes) {
            if (write.leaseCluster != null && cluster().differsFrom(write.leaseCluster)) {
                MeridianException refusal = cluster().refusal("the lease", write.leaseCluster);
                return CompletableFuture.failedFuture(Errors.with(refusal, Outcome.NOT_APPLIED));
            }
            bytes += write.item.getSerializedSize();
            returnsRows |= Write.returnsRow(write.item);
            needsLevel |= write.isIncrementWithTtl();
        }
        var outgoing = new Calls.Outgoing(bytes, returnsRows, request);
        if (!needsLevel) {
            return calls.write(plan, outgoing);
        }
        return calls.requireLevel(plan, LEVEL_OF_INCREMENT_TTL, "an increment with a TTL")
                .thenCompose(none -> calls.write(plan, outgoing));
    }

    CompletableFuture<List<Written<K>>> batch(Plan plan, List<Write<K>> writes) {
        if (writes.isEmpty()) {
            return CompletableFuture.completedFuture(List.of());
        }
        var batch = BatchRequest.newBuilder().setKeyspace(name).setAtomic(true);
        writes.forEach(write -> batch.addItems(write.item));
        return send(plan, writes, number -> Request.newBuilder().setWrite(batch.setSession(number)))
                .thenApply(reply -> reply.getBatch().getItemsList().stream()
                        .map(item -> written(item.getWrite()))
                        .toList());
    }

    CompletableFuture<Long> deleteRange(Plan plan, Range<K> range) {
        var deletion = DeleteRangeRequest.newBuilder().setKeyspace(name).setRange(range.keys());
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
