package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Security;
import io.meridian.client.internal.Threads;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.SnapshotRequest;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * A connection to a cluster of Meridian, a strongly consistent, distributed, in-memory key-value store. All threads of
 * a program can share one.
 *
 * <pre>{@code
 * try (var client = Meridian.connect("n1:7170", "n2:7170")) {
 *     client.keyspace("default").put("hello", "world");
 * }
 * }</pre>
 *
 * <p>A client sends all requests to one node, which finds their partitions. It leaves a node that is dead, frozen or
 * disconnected, and retries each call until its timeout. A retried write is applied once. An interrupt cancels a
 * blocking call.
 */
public final class Meridian implements AutoCloseable {
    private final Calls calls;

    private Meridian(Calls calls) {
        this.calls = calls;
    }

    /** Returns a client as soon as one of these nodes has answered. It learns other nodes by itself. */
    public static Meridian connect(String... addresses) {
        return builder(List.of(addresses)).connect();
    }

    /** As {@link #connect}, with settings. Addresses have the form {@code host:port}. */
    public static Builder builder(List<String> addresses) {
        return new Builder(addresses);
    }

    /** The settings of a client. */
    public static final class Builder {
        private final List<String> addresses;
        private Duration timeout = Duration.ofSeconds(10);
        private long pendingBytesMax = 256 << 20;
        private String clusterId;
        private String token;
        private Path tokenFile;
        private Path caFile;
        private String tlsName = "node.meridian";

        private Builder(List<String> addresses) {
            if (addresses.isEmpty()
                    || !addresses.stream().allMatch(one -> one.matches("(\\[[\\p{XDigit}:.]+]|[\\w.-]+):\\d+"))) {
                throw new IllegalArgumentException("name at least one node, each as host:port: " + addresses);
            }
            this.addresses = List.copyOf(addresses);
        }

        /** Limits each call with all its retries. The default is 10 seconds. */
        public Builder timeout(Duration value) {
            timeout = value;
            return this;
        }

        /**
         * Limits the size of all calls that wait for their answers. Each counts at least 1 KiB. Further calls fail with
         * {@code OVERLOADED}. The default is 256 MiB.
         */
        public Builder pendingBytesMax(long value) {
            pendingBytesMax = value;
            return this;
        }

        /**
         * The id of the cluster to use, as {@code meridian cluster status} shows it. By default, it is that of the first
         * node that answers. Nodes of other clusters get no request; if only they answer, calls fail with
         * {@code CLUSTER_MISMATCH}.
         */
        public Builder clusterId(String value) {
            if (!value.matches("\\p{Graph}{1,128}")) {
                throw new IllegalArgumentException("this is no id of a cluster: `meridian cluster status` shows it");
            }
            clusterId = value;
            return this;
        }

        /** The token of a user. If it names the CA of the nodes, connections are encrypted. */
        public Builder token(String value) {
            token = value;
            return this;
        }

        /** A file with a token. It is read for each new connection, so the token can be replaced. */
        public Builder tokenFile(Path value) {
            tokenFile = value;
            return this;
        }

        /** Encrypts connections, and trusts the CA certificates in this PEM file instead of the CA that the token names. */
        public Builder caFile(Path value) {
            caFile = value;
            return this;
        }

        /** The name that the certificates of nodes must have. The default is {@code node.meridian}. */
        public Builder tlsName(String value) {
            tlsName = value;
            return this;
        }

        /** Returns a client as soon as a node has answered. */
        public Meridian connect() {
            var security = new Security(token, tokenFile, caFile, tlsName);
            var calls = new Calls(addresses, new Identity(clusterId), security, timeout, pendingBytesMax);
            var plan = new Plan(timeout);
            try {
                return plan.await(() -> calls.retry(
                        plan, false, (link, limit) -> CompletableFuture.completedFuture(new Meridian(calls))));
            } catch (RuntimeException error) {
                calls.close();
                throw error;
            }
        }
    }

    /** The id of the client's cluster. It never changes. */
    public String clusterId() {
        return calls.nodes.identity.id();
    }

    /** Returns the rows of a keyspace, with keys as UTF-8 text. It sends no request. */
    public Keyspace<String> keyspace(String name) {
        return keyspace(name, ByteString::toStringUtf8);
    }

    /** Returns the rows of a keyspace, with any bytes as keys. */
    public Keyspace<ByteString> byteKeyspace(String name) {
        return keyspace(name, key -> key);
    }

    /** Returns the rows of a keyspace of integers. Its keys are unsigned. */
    public Keyspace<Long> integerKeyspace(String name) {
        return keyspace(name, key -> {
            if (key.size() != Long.BYTES) {
                throw Errors.of("KEY_OUT_OF_DOMAIN", name + " is no keyspace of integers");
            }
            return key.asReadOnlyByteBuffer().getLong();
        });
    }

    private <K> Keyspace<K> keyspace(String name, Function<ByteString, K> keys) {
        return new Keyspace<>(new Rows<>(calls, name.isEmpty() ? "default" : name, keys, null, calls.timeout));
    }

    /**
     * Runs a function as a transaction: all its writes are applied together, or none. The rows can lie in any partitions
     * and keyspaces.
     *
     * <p>If a row that the function has read changes before the end, the function runs again, until the timeout. So it
     * must not have other effects. If it throws, nothing is written.
     */
    public <T> T transactAndGet(Function<Transaction, T> body) {
        return Transaction.run(calls, new Plan(calls.timeout), body);
    }

    /** As {@link #transactAndGet}, without a result. */
    public void transact(Consumer<Transaction> body) {
        transactAndGet(t -> {
            body.accept(t);
            return null;
        });
    }

    /** As {@link #transactAndGet}. The function runs on a thread of the client, where it may block. */
    public <T> CompletableFuture<T> transactAsync(Function<Transaction, T> body) {
        return AsyncKeyspace.start(
                calls.timeout,
                plan -> CompletableFuture.supplyAsync(() -> Transaction.run(calls, plan, body), Threads.WORKERS));
    }

    /**
     * Returns a version at which all rows of these keyspaces can be read with {@link Read#at}, for five minutes. It has
     * every write that was acknowledged before.
     */
    public long snapshot(Keyspace<?>... keyspaces) {
        var request = SnapshotRequest.newBuilder()
                .addAllKeyspaces(Stream.of(keyspaces).map(Keyspace::name).toList())
                .build();
        var plan = new Plan(calls.timeout);
        return plan.await(() -> calls.retry(
                        plan, false, (link, limit) -> link.unary(KvGrpc.getSnapshotMethod(), request, limit)))
                .getAt();
    }

    /** Grants a lease, which lasts for this time after each renewal: from a second to a day. */
    public Lease lease(Duration ttl) {
        return new Lease(calls, ttl);
    }

    /** Fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more. */
    @Override
    public void close() {
        calls.close();
    }
}
