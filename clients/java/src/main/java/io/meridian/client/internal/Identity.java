package io.meridian.client.internal;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.stub.MetadataUtils;
import io.meridian.client.MeridianException;
import io.meridian.v1.ListEndpointsReply;
import java.util.concurrent.atomic.AtomicReference;

/** The cluster that a client belongs to. As an interceptor, it names the cluster in each call. */
public final class Identity implements ClientInterceptor {
    /** The lowest feature level of a cluster that this library can use. Below it, nodes would ignore parts of requests. */
    private static final int LEVEL_MIN = 9;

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

    /** Whether another client belongs to another cluster. */
    public boolean differsFrom(Identity other) {
        return !id().equals(other.id());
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

    /** Throws unless a greeting names the cluster, and a feature level that this library can use. */
    void check(String address, ListEndpointsReply greeting) {
        int level = greeting.getFeatureLevel();
        if (level < LEVEL_MIN) {
            String problem = address + " has feature level " + level + ", and this library needs " + LEVEL_MIN;
            String advice = "upgrade all nodes, then run `meridian cluster upgrade`";
            throw Errors.passing("VERSION_MISMATCH", problem + ": " + advice);
        }

        String theirs = greeting.getClusterId();
        id.compareAndSet(null, theirs);
        if (!theirs.equals(id())) {
            throw Errors.of("CLUSTER_MISMATCH", address + " belongs to cluster " + theirs + ", not to " + id());
        }
    }
}
