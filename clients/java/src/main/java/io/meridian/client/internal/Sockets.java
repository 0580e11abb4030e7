package io.meridian.client.internal;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.LoadBalancerProvider;
import io.grpc.LoadBalancerRegistry;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.buffer.ByteBuf;
import io.grpc.netty.shaded.io.netty.channel.EventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.socket.nio.NioSocketChannel;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import io.meridian.client.internal.security.Security;
import io.meridian.client.internal.security.Tokens.Token;
import io.meridian.client.internal.threads.Threads;
import java.time.Duration;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Makes the gRPC channels of one client. It uses Netty directly, because gRPC does not tell when bytes arrive.
 *
 * <p>The windows of flow control need no setting: they begin at 1 MiB, and gRPC raises them on a long link.
 */
final class Sockets {
    /** The largest answer is a batch of gets. */
    private static final int ANSWER_BYTES_MAX = 64 << 20;
    /** The time for channels to close before their threads end. */
    private static final long CLOSE_AFTER = Duration.ofSeconds(1).toNanos();

    static {
        // gRPC finds these by service files. A shaded jar keeps only one file of each name, unless it merges them.
        NameResolverRegistry resolvers = NameResolverRegistry.getDefaultRegistry();
        if (resolvers.getProviderForScheme("dns") == null) {
            resolvers.register(create("io.grpc.internal.DnsNameResolverProvider", NameResolverProvider.class));
        }
        LoadBalancerRegistry balancers = LoadBalancerRegistry.getDefaultRegistry();
        if (balancers.getProvider("pick_first") == null) {
            balancers.register(create("io.grpc.internal.PickFirstLoadBalancerProvider", LoadBalancerProvider.class));
        }
    }

    private final Security security;

    /** Its successor is missing in Netty 4.1, which a program gets with an older release of gRPC. */
    @SuppressWarnings("deprecation")
    private final EventLoopGroup loops =
            new NioEventLoopGroup(Threads.CORES / 2, new DefaultThreadFactory("meridian-socket", true));

    Sockets(Security security) {
        this.security = security;
    }

    private static <T> T create(String className, Class<T> type) {
        try {
            return Class.forName(className).asSubclass(type).getConstructor().newInstance();
        } catch (ReflectiveOperationException missing) {
            throw new IllegalStateException("a class of gRPC is missing", missing);
        }
    }

    /** Prepares a channel to {@code target}, one IP address of {@code address}. It counts the bytes that arrive. */
    ManagedChannelBuilder<?> open(String address, String target, Token token, AtomicLong received) {
        ChannelCredentials credentials = security.credentials(address, token);
        // gRPC reads the target as a URI, whose path needs escapes for an IPv6 address.
        String path = target.replace("%", "%25").replace("[", "%5B").replace("]", "%5D");
        var channel = NettyChannelBuilder.forTarget("dns:///" + path, credentials);
        if (!target.equals(address)) {
            // The hosts that need no proxy may have the name, and not its IP addresses.
            channel.proxyDetector(any -> null);
        }
        return channel.eventLoopGroup(loops)
                .channelFactory(() -> new CountingSocket(received))
                .overrideAuthority(credentials instanceof InsecureChannelCredentials ? address : security.tlsName())
                .executor(Threads.EVENTS)
                .disableRetry()
                .disableServiceConfigLookUp()
                .maxInboundMessageSize(ANSWER_BYTES_MAX);
    }

    void close() {
        Threads.after(CLOSE_AFTER, () -> loops.shutdownGracefully(0, 1, TimeUnit.SECONDS));
    }

    private static final class CountingSocket extends NioSocketChannel {
        private final AtomicLong received;

        CountingSocket(AtomicLong received) {
            this.received = received;
        }

        @Override
        protected int doReadBytes(ByteBuf buffer) throws Exception {
            int count = super.doReadBytes(buffer);
            received.addAndGet(Math.max(count, 0));
            return count;
        }
    }
}
