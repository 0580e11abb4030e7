package io.meridian.client.internal;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.MetadataUtils;
import io.meridian.client.MeridianException;
import io.meridian.v1.TopologyGrpc;
import io.meridian.v1.WatchRequest;
import java.util.NoSuchElementException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

/** The cluster that a client belongs to. As an interceptor, it names the cluster in each call. */
public final class Identity implements ClientInterceptor {
    private static final Metadata.Key<String> HEADER =
            Metadata.Key.of("meridian-cluster", Metadata.ASCII_STRING_MARSHALLER);

    private final AtomicReference<String> id;

    /** If the id is null, the first node that answers sets it. It never changes afterwards. */
    public Identity(String id) {
        this.id = new AtomicReference<>(id);
    }

    public String id() {
        return id.get();
    }

    /** Whether another client is known to belong to another cluster. The id is empty if the nodes have named none. */
    public boolean differsFrom(Identity other) {
        return !id().equals(other.id()) && !id().isEmpty() && !other.id().isEmpty();
    }

    /** The error for a keyspace, lease or lock that a client of another cluster has made. */
    public MeridianException refusal(String object, Identity owner) {
        return Errors.of("CLUSTER_MISMATCH", object + " belongs to cluster " + owner.id() + ", not to " + id());
    }

    @Override
    public <Q, A> ClientCall<Q, A> interceptCall(MethodDescriptor<Q, A> method, CallOptions options, Channel next) {
        Metadata headers = new Metadata();
        if (id() != null) {
            headers.put(HEADER, id());
        }
        return MetadataUtils.newAttachHeadersInterceptor(headers).interceptCall(method, options, next);
    }

    /** Throws unless the node of a new link belongs to the cluster. It may block for {@code limit}. */
    void check(Link link, long limit) {
        String theirs = link.greeting.getClusterId().isEmpty() ? idInMap(link, limit) : link.greeting.getClusterId();
        id.compareAndSet(null, theirs);
        if (!theirs.equals(id())) {
            throw Errors.of("CLUSTER_MISMATCH", link.address + " belongs to cluster " + theirs + ", not to " + id());
        }
    }

    /** A node of release 0.4 names its cluster only in the map. */
    private static String idInMap(Link link, long limit) {
        Context.CancellableContext call = Context.ROOT.withCancellation();
        Context outer = call.attach();
        try {
            return TopologyGrpc.newBlockingStub(link.channel)
                    .withDeadlineAfter(limit, TimeUnit.NANOSECONDS)
                    .watch(WatchRequest.newBuilder().setParts(true).build())
                    .next()
                    .getClusterId();
        } catch (StatusRuntimeException | NoSuchElementException ended) {
            throw Errors.ofStatus(link.address, ended);
        } finally {
            call.detachAndCancel(outer, null);
        }
    }
}
