package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.MeridianException.Outcome;
import io.meridian.client.hooks.CallHook;
import io.meridian.client.hooks.ConnectionEvent;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.Hooks;
import io.meridian.client.internal.Identity;
import io.meridian.client.internal.Nodes;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.routing.TextKeys;
import io.meridian.client.internal.security.Security;
import io.meridian.client.internal.security.Tokens;
import io.meridian.client.internal.threads.Threads;
import io.meridian.client.internal.transactions.Transactions;
import io.meridian.v1.AdminGrpc;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.ListKeyspacesRequest;
import io.meridian.v1.SnapshotRequest;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;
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
 * <p>A client sends writes straight to the leaders of their partitions, reads to the leader or to the nearest node, and
 * all else to one node, its home. It leaves a node that is dead, frozen or disconnected, and retries each call until its
 * timeout. A retried write is applied once. An interrupt cancels a blocking call.
 */
public final class Meridian implements AutoCloseable {
    private final Calls calls;
    private final Transactions transactions;

    private Meridian(Calls calls) {
        this.calls = calls;
        transactions = new Transactions(calls);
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
        private Callable<String> tokenSource;
        private Path caFile;
        private String caPem;
        private String tlsName = "node.meridian";
        private boolean isOneConnection;
        private CallHook onCall;
        private Consumer<ConnectionEvent> onConnection;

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

        /** A file with a token. It is read for each new connection and when a node refuses the token, so that can change. */
        public Builder tokenFile(Path value) {
            tokenFile = value;
            return this;
        }

        /**
         * A function that returns the token, in place of {@link #tokenFile}. It may block, and runs in one thread at a time.
         * If it throws, the client calls it again until the timeout of the call.
         */
        public Builder tokenSource(Callable<String> value) {
            tokenSource = value;
            return this;
        }

        /** As {@link #caFile}, with the text of the certificates. */
        public Builder caPem(String value) {
            caPem = value;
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

        /** With true, all requests go to one node, which forwards them. By default, leaders and near nodes get some. */
        public Builder oneConnection(boolean value) {
            isOneConnection = value;
            return this;
        }

        /** A hook that sees the start and the end of each call. */
        public Builder onCall(CallHook value) {
            onCall = value;
            return this;
        }

        /** A hook that sees the changes of connections. It runs in any thread, and must not block. */
        public Builder onConnection(Consumer<ConnectionEvent> value) {
            onConnection = value;
            return this;
        }

        /** Returns a client as soon as a node has answered. */
        public Meridian connect() {
            var tokens = new Tokens(tokenSource, tokenFile, token);
            var security = new Security(caPem, caFile, tlsName);
            var hooks = new Hooks(onCall, onConnection);
            var nodes = new Nodes(addresses, new Identity(clusterId), tokens, security, hooks);
            var calls = new Calls(nodes, timeout, pendingBytesMax, isOneConnection);
            var plan = new Plan(timeout);
            try {
                plan.await(() -> calls.connect(plan));
                return new Meridian(calls);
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

    /** The address of the home node, or of the last one while the client has none. */
    public String address() {
        return calls.nodes.address();
    }

    /** Creates a keyspace with the default settings, as {@link #createKeyspace(String, KeyspaceSettings)} does. */
    public boolean createKeyspace(String name) {
        return createKeyspace(name, KeyspaceSettings.defaults());
    }

    /**
     * Creates a keyspace. Returns false if it exists with the same settings, also if an attempt whose answer was lost has
     * created it. With other settings, the error is {@code KEYSPACE_EXISTS}.
     */
    public boolean createKeyspace(String name, KeyspaceSettings settings) {
        var request = settings.request.toBuilder().setName(name).build();
        return await("createKeyspace", name, plan -> calls.unary(plan, AdminGrpc.getCreateKeyspaceMethod(), request))
                .getCreated();
    }

    /** Returns the names of the keyspaces, sorted. */
    public List<String> keyspaces() {
        var request = ListKeyspacesRequest.getDefaultInstance();
        var reply = await("keyspaces", "", plan -> calls.unary(plan, AdminGrpc.getListKeyspacesMethod(), request));
        return reply.getKeyspacesList().stream().map(one -> one.getName()).toList();
    }

    private <T> T await(String operation, String keyspace, Function<Plan, CompletableFuture<T>> call) {
        var plan = new Plan(calls.timeout);
        return plan.await(() -> calls.nodes.hooks.observe(operation, keyspace, plan, () -> call.apply(plan)));
    }

    /**
     * Returns the rows of a keyspace, with keys as UTF-8 text. It sends no request. A key that is not valid UTF-8 comes with
     * lone surrogates for its bytes, and still names its row.
     */
    public Keyspace<String> keyspace(String name) {
        return keyspace(name, TextKeys::decode);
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
        if (name.isEmpty()) {
            Hooks.warnOnce("an empty name opens the keyspace default; if you mean that, name it");
        }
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
        return transactAndGet(calls.timeout, body);
    }

    /** As {@link #transactAndGet(Function)}, with another limit for all runs together. */
    public <T> T transactAndGet(Duration timeout, Function<Transaction, T> body) {
        var plan = new Plan(timeout);
        CallHook.Observer observer = calls.nodes.hooks.start("transaction", "", plan);
        T result;
        try {
            result = Transaction.run(calls, plan, body);
        } catch (Throwable thrown) {
            calls.nodes.hooks.end(observer, plan, thrown);
            throw thrown;
        }
        calls.nodes.hooks.end(observer, plan, null);
        return result;
    }

    /** As {@link #transactAndGet(Function)}, without a result. */
    public void transact(Consumer<Transaction> body) {
        transact(calls.timeout, body);
    }

    /** As {@link #transactAndGet(Duration, Function)}, without a result. */
    public void transact(Duration timeout, Consumer<Transaction> body) {
        transactAndGet(timeout, t -> {
            body.accept(t);
            return null;
        });
    }

    /**
     * As {@link #transactAndGet(Function)}. The function runs on a thread of the client, where it may block. Each client
     * runs 64 such transactions at a time, and the wait of the others counts towards their timeouts. More threads start
     * if the functions wait for something else than their own reads, such as for another transaction.
     */
    public <T> CompletableFuture<T> transactAsync(Function<Transaction, T> body) {
        return transactAsync(calls.timeout, body);
    }

    /** As {@link #transactAsync(Function)}, with another limit for all runs together. */
    public <T> CompletableFuture<T> transactAsync(Duration timeout, Function<Transaction, T> body) {
        var plan = new Plan(timeout);
        Supplier<CompletableFuture<T>> run = () -> transactions.start(plan, () -> Transaction.run(calls, plan, body));
        var result = calls.nodes.hooks.observe("transaction", "", plan, () -> calls.admit(0, Outcome.NOT_APPLIED, run));
        return plan.cancelWith(Threads.forProgram(result));
    }

    /**
     * Returns a version at which all rows of these keyspaces can be read with {@link Read#at}, for five minutes. It has
     * every write that was acknowledged before.
     */
    public long snapshot(Keyspace<?>... keyspaces) {
        Identity own = calls.nodes.identity;
        for (Keyspace<?> keyspace : keyspaces) {
            if (own.differsFrom(keyspace.rows.cluster())) {
                throw own.refusal("the keyspace", keyspace.rows.cluster());
            }
        }
        var request = SnapshotRequest.newBuilder()
                .addAllKeyspaces(Stream.of(keyspaces).map(Keyspace::name).toList())
                .build();
        return await("snapshot", "", plan -> calls.unary(plan, KvGrpc.getSnapshotMethod(), request))
                .getAt();
    }

    /** Grants a lease, which lasts for this time after each renewal: from a second to a day. */
    public Lease lease(Duration ttl) {
        return await("lease", "", plan -> Lease.grant(calls, plan, ttl));
    }

    /**
     * Fails all calls, and ends all watches, mirrors and connections. Leases are not renewed any more.
     *
     * <p>First it finishes the releases that have begun, and lets the cluster forget the answers to the latest writes. It
     * waits for half a second at most.
     */
    @Override
    public void close() {
        calls.close();
    }
}
