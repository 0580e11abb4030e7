import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.Server;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ServerCallStreamObserver;
import io.grpc.stub.StreamObserver;
import io.meridian.client.Meridian;
import io.meridian.v1.KvGrpc;
import io.meridian.v1.LeaseReply;
import io.meridian.v1.LeaseRequest;
import io.meridian.v1.ListEndpointsReply;
import io.meridian.v1.ListEndpointsRequest;
import io.meridian.v1.PipelineReply;
import io.meridian.v1.PipelineRequest;
import io.meridian.v1.Reply;
import io.meridian.v1.Request;
import io.meridian.v1.TopologyGrpc;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * A node without rows that applies every write. It records the requests, and holds back the answers that a test names.
 * The name of a request is its operation and its key, such as "put a", "grant" or "revoke".
 */
final class MockNode implements AutoCloseable {
    /** The token of a session that has seen nothing of partition 0. */
    private static final ByteString TOKEN = ByteString.fromHex("01" + "00".repeat(24));

    private final String clusterId;
    private final Server server;
    private final List<String> received = new ArrayList<>();
    private final Set<String> heldOperations = new HashSet<>();
    private final Map<StreamObserver<PipelineReply>, PipelineReply.Builder> heldReplies = new HashMap<>();
    private long lastNumber;
    private long revokeSeconds;

    /** The id may be empty. */
    MockNode(String clusterId) throws IOException {
        this.clusterId = clusterId;
        server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .addService(new Topology())
                .addService(new Kv())
                .build()
                .start();
    }

    String address() {
        return "127.0.0.1:" + server.getPort();
    }

    /** A client whose calls do not time out during a test. */
    Meridian.Builder client() {
        return Meridian.builder(List.of(address())).oneConnection(true).timeout(Native.HOUR);
    }

    synchronized List<String> received() {
        return List.copyOf(received);
    }

    /** The whole seconds that the last revocation had for its answer. */
    synchronized long revokeSeconds() {
        return revokeSeconds;
    }

    synchronized void hold(String... operations) {
        heldOperations.addAll(List.of(operations));
    }

    /** Sends the held answers of each pipeline in one message. Those about leases are lost. */
    synchronized void release() {
        heldOperations.clear();
        heldReplies.forEach((stream, message) -> stream.onNext(message.build()));
        heldReplies.clear();
    }

    private synchronized void answer(Request request, StreamObserver<PipelineReply> stream) {
        var reply = Reply.newBuilder().setId(request.getId());
        String name = switch (request.getOpCase()) {
            case GET -> "get " + request.getGet().getKey().toStringUtf8();
            case PUT -> "put " + request.getPut().getKey().toStringUtf8();
            case DELETE -> "delete " + request.getDelete().getKey().toStringUtf8();
            default -> request.getOpCase().name();
        };
        switch (request.getOpCase()) {
            case GET -> reply.getGetBuilder().getReadBuilder().setSessionToken(TOKEN);
            case PUT, DELETE -> reply.getWriteBuilder().setApplied(true).setVersion(++lastNumber);
            case OPEN_SESSION -> reply.getOpenSessionBuilder();
            default -> reply.getBatchBuilder().getTransactionBuilder().setApplied(true);
        }
        received.add(name);
        if (heldOperations.contains(name.split(" ")[0])) {
            heldReplies
                    .computeIfAbsent(stream, same -> PipelineReply.newBuilder())
                    .addReplies(reply);
        } else {
            stream.onNext(PipelineReply.newBuilder().addReplies(reply).build());
        }
    }

    private synchronized void answer(LeaseRequest request, StreamObserver<LeaseReply> stream) {
        String name = request.getId() == 0 ? "grant" : "renew";
        if (request.getRevoke()) {
            name = "revoke";
            revokeSeconds = Context.current().getDeadline().timeRemaining(TimeUnit.SECONDS);
        }
        received.add(name);
        if (!heldOperations.contains(name)) {
            long id = request.getId() == 0 ? ++lastNumber : request.getId();
            reply(stream, LeaseReply.newBuilder().setId(id).setTtlMs(1000).build());
        }
    }

    private static <T> void reply(StreamObserver<T> stream, T message) {
        ignoreCancellation(stream);
        stream.onNext(message);
        stream.onCompleted();
    }

    /** Without a handler, an answer to a cancelled call throws. */
    private static void ignoreCancellation(StreamObserver<?> stream) {
        ((ServerCallStreamObserver<?>) stream).setOnCancelHandler(() -> {});
    }

    private final class Topology extends TopologyGrpc.TopologyImplBase {
        @Override
        public void listEndpoints(ListEndpointsRequest request, StreamObserver<ListEndpointsReply> stream) {
            var greeting =
                    ListEndpointsReply.newBuilder().setClusterId(clusterId).setFeatureLevel(9);
            reply(stream, greeting.setMessageBytesMax(1 << 20).build());
        }
    }

    private final class Kv extends KvGrpc.KvImplBase {
        @Override
        public void lease(LeaseRequest request, StreamObserver<LeaseReply> stream) {
            answer(request, stream);
        }

        @Override
        public StreamObserver<PipelineRequest> pipeline(StreamObserver<PipelineReply> stream) {
            ignoreCancellation(stream);
            return new StreamObserver<>() {
                @Override
                public void onNext(PipelineRequest message) {
                    message.getRequestsList().forEach(request -> answer(request, stream));
                }

                @Override
                public void onError(Throwable thrown) {}

                @Override
                public void onCompleted() {}
            };
        }
    }

    @Override
    public void close() {
        server.shutdownNow();
    }
}
