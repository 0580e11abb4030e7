package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.hooks.ConnectionEvent.Kind;
import io.meridian.client.internal.routing.Names;
import io.meridian.client.internal.security.Security;
import io.meridian.client.internal.security.Tokens;
import io.meridian.client.internal.security.Tokens.Token;
import io.meridian.client.internal.threads.Threads;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/** Makes links. Its methods block. */
final class Dialer {
    /** A race asks the next node when the last one has not answered for this long. */
    private static final long NEXT_NODE_AFTER = Duration.ofMillis(250).toNanos();

    private final Nodes nodes;
    private final Tokens tokens;
    private final Sockets sockets;
    private final Set<Link> open = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosed;

    Dialer(Nodes nodes, Tokens tokens, Security security) {
        this.nodes = nodes;
        this.tokens = tokens;
        sockets = new Sockets(security);
    }

    /** Returns a link to one of the nodes, each of which has this time to answer. It tries {@code lastTarget} last. */
    Link dial(List<String> addresses, String lastTarget, Duration patience) {
        return race(addresses, address -> {
            var targets = new ArrayList<>(telling(address, Names::resolve));
            Collections.rotate(targets, -1 - targets.indexOf(lastTarget));
            return race(targets, target -> telling(address, same -> dialTarget(address, target, patience)));
        });
    }

    /** Runs a step of a dial, and tells the hook if it fails. */
    private <T> T telling(String address, Function<String, T> step) {
        try {
            return step.apply(address);
        } catch (RuntimeException thrown) {
            MeridianException error = Errors.unwrap(thrown);
            if (!isClosed) {
                nodes.hooks.tell(Kind.FAILED, address, error);
            }
            throw error;
        }
    }

    private Link dialTarget(String address, String target, Duration patience) {
        Token token = readToken(patience);
        try {
            return greet(address, target, token, patience);
        } catch (MeridianException error) {
            Token next = Errors.refusesToken(error) ? readToken(patience) : token;
            if (next.equals(token)) {
                throw error;
            }
            return greet(address, target, next, patience);
        }
    }

    private Token readToken(Duration patience) {
        CompletableFuture<Token> token = tokens.read();
        if (Threads.sleep(patience.toNanos(), token)) {
            throw Errors.of("DEADLINE_EXCEEDED", "the source of the token has not answered in time");
        }
        return token.join();
    }

    /** Returns when the node has proved its cluster. */
    private Link greet(String address, String target, Token token, Duration patience) {
        if (isClosed) {
            throw Errors.cancelled();
        }
        Link link = new Link(nodes, sockets, address, target, token);
        open.add(link);
        link.end.thenRun(() -> open.remove(link));
        if (isClosed) {
            close(link);
        }
        try {
            nodes.identity.check(address, link.ping(patience).join());
        } catch (RuntimeException failure) {
            close(link);
            throw Errors.unwrap(failure);
        }
        nodes.hooks.tell(Kind.CONNECTED, address, null);
        link.end.thenAccept(reason -> nodes.hooks.tell(Kind.CLOSED, address, reason));
        link.begin();
        return link;
    }

    /** Returns the first node that serves. If none does, one that has answered can still serve eventual reads. */
    private static Link race(List<String> candidates, Function<String, Link> open) {
        if (candidates.size() == 1) {
            return open.apply(candidates.get(0));
        }
        var addresses = new ArrayDeque<>(candidates);
        List<CompletableFuture<Link>> waiting = new ArrayList<>();
        Link best = null;
        MeridianException failure = null;
        while ((best == null || !best.greeting.getTrouble().isEmpty()) && addresses.size() + waiting.size() > 0) {
            boolean isLast = addresses.isEmpty();
            if (!isLast) {
                String address = addresses.remove();
                waiting.add(CompletableFuture.supplyAsync(() -> open.apply(address), Threads.WORKERS));
            }
            Threads.sleep(NEXT_NODE_AFTER, CompletableFuture.anyOf(waiting.toArray(CompletableFuture<?>[]::new)));
            var answered = waiting.stream().filter(CompletableFuture::isDone).findFirst();
            if (answered.isEmpty() && isLast && best != null) {
                break;
            }
            if (answered.isEmpty()) {
                continue;
            }
            waiting.remove(answered.get());
            try {
                Link found = answered.get().join();
                if (best != null) {
                    close(best);
                }
                best = found;
            } catch (CompletionException thrown) {
                MeridianException error = Errors.unwrap(thrown);
                failure = failure == null || weight(error) > weight(failure) ? error : failure;
            }
        }
        waiting.forEach(late -> late.thenAccept(Dialer::close));
        if (best == null) {
            throw failure;
        }
        return best;
    }

    /** How much an error tells. A refusal says more than silence. */
    private static int weight(MeridianException error) {
        if (!Errors.isBrief(error)) {
            return 3;
        } else if (Errors.isMismatch(error) || Errors.isBehind(error)) {
            return 2;
        }
        return Errors.isTimeout(error) ? 0 : 1;
    }

    static void close(Link link) {
        link.close("was closed");
    }

    void closeAllWith(Token token) {
        open.stream().filter(link -> link.token.equals(token)).forEach(link -> link.close("has an old token"));
    }

    void close() {
        isClosed = true;
        open.forEach(Dialer::close);
        sockets.close();
    }
}
