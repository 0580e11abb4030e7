package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.v1.ListEndpointsReply;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import java.util.stream.Stream;

/** Chooses the node that gets all requests. */
public final class Nodes {
    /** A search asks the next node when the last one has not answered for this long. */
    private static final long NEXT_NODE_AFTER = Duration.ofMillis(250).toNanos();
    /** The time for a node to accept a connection and to answer. */
    private static final long DIAL_MAX = Duration.ofSeconds(5).toNanos();
    /** A link that works is kept for this long. Otherwise a partition without a quorum would cause a storm of connections. */
    private static final long LINK_AGE_MIN = Duration.ofSeconds(1).toNanos();
    /** A watch is silent for seconds, so only pings show that its node is frozen. */
    private static final long PING_EVERY = Duration.ofSeconds(1).toNanos();
    /** Without watches, one of this many pings is sent. */
    private static final int IDLE_PINGS = 30;

    public final Identity identity;
    /** The highest version in any answer. Later writes get higher ones. */
    private final AtomicLong seen = new AtomicLong();

    private final Set<Link> open = ConcurrentHashMap.newKeySet();
    private final List<String> seeds;
    private final Security security;
    private volatile List<String> learned = List.of();
    private volatile Link current;
    /** The work of finding a node. All calls share it. */
    private volatile CompletableFuture<Link> search;

    private volatile boolean isClosed;

    Nodes(List<String> seeds, Identity identity, Security security) {
        this.seeds = new ArrayList<>(seeds);
        this.identity = identity;
        this.security = security;
        // Spreads many clients over the nodes.
        Collections.shuffle(this.seeds);
    }

    public void see(long version) {
        if (version > seen.get()) {
            seen.accumulateAndGet(version, Math::max);
        }
    }

    /** The link to use at once, or null. A retry waits for a search that is under way. */
    Link ready(boolean isRetry) {
        Link link = isRetry && search != null ? null : current;
        return link == null || link.end.isDone() ? null : link;
    }

    /** Looks for another node, unless that has happened already. */
    synchronized void leave(Link link) {
        if (link == current && System.nanoTime() - link.opened > LINK_AGE_MIN) {
            search();
        }
    }

    synchronized CompletableFuture<Link> search() {
        if (search == null) {
            search = CompletableFuture.supplyAsync(() -> race(candidates(), this::dialName), Threads.WORKERS)
                    .handleAsync(this::use, Threads.CALLBACKS);
        }
        return search;
    }

    private synchronized Link use(Link found, Throwable failure) {
        Link old = ready(false);
        if (found != null) {
            if (old != null) {
                old.retire();
            }
            current = found;
            learn(found.greeting);
            Threads.WORKERS.execute(() -> monitor(found));
        }
        search = null;
        if (found == null && old == null) {
            throw Errors.unwrap(failure);
        }
        return current;
    }

    /** Keeps the known addresses if the node reaches no other. */
    private void learn(ListEndpointsReply reply) {
        if (reply.getAddressesCount() > 0) {
            learned = reply.getAddressesList();
        }
    }

    /**
     * The addresses in a ring that begins after the current one. Seeds come before learned addresses, which may be
     * unreachable behind a port forward.
     */
    private List<String> candidates() {
        var all = new ArrayList<>(
                Stream.concat(seeds.stream(), learned.stream()).distinct().toList());
        if (current != null && all.contains(current.address)) {
            Collections.rotate(all, -1 - all.indexOf(current.address));
        } else if (current != null) {
            all.add(current.address);
        }
        return all;
    }

    /** Races the IP addresses of a name, in a ring that begins after the current one. */
    private Link dialName(String address) {
        var targets = new ArrayList<>(Names.resolve(address));
        if (current != null) {
            Collections.rotate(targets, -1 - targets.indexOf(current.target));
        }
        return race(targets, target -> dial(address, target));
    }

    /** Returns when the node has proved its cluster. */
    private Link dial(String address, String target) {
        Link link = new Link(address, target, identity, security, seen);
        open.add(link);
        link.end.thenRun(() -> open.remove(link));
        if (isClosed) {
            link.close();
        }
        try {
            link.greeting = link.ping(DIAL_MAX).join();
            identity.check(link, DIAL_MAX);
            return link;
        } catch (RuntimeException failure) {
            link.close();
            throw Errors.unwrap(failure);
        }
    }

    /** Returns the first node that serves. If none does, one that has answered can still serve eventual reads. */
    private static Link race(List<String> candidates, Function<String, Link> open) {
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
            Threads.sleep(
                    isLast && best == null ? DIAL_MAX : NEXT_NODE_AFTER,
                    CompletableFuture.anyOf(waiting.toArray(CompletableFuture<?>[]::new)));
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
                    best.close();
                }
                best = found;
            } catch (CompletionException thrown) {
                MeridianException error = Errors.unwrap(thrown);
                // A refusal says more than silence.
                if (failure == null
                        || Errors.isBrief(failure) && (!Errors.isBrief(error) || Errors.isMismatch(error))) {
                    failure = error;
                }
            }
        }
        waiting.forEach(late -> late.thenAccept(Link::close));
        if (best == null) {
            throw failure;
        }
        return best;
    }

    /** Leaves a node that does not answer pings, and keeps the learned addresses up to date. */
    private void monitor(Link link) {
        for (long count = 1; Threads.sleep(PING_EVERY, link.end); count++) {
            if (link.watches.get() == 0 && count % IDLE_PINGS != 0) {
                continue;
            }
            var reply =
                    link.ping(Plan.ATTEMPT_FIRST).exceptionally(failure -> null).join();
            if (reply != null) {
                learn(reply);
            }
            if ((reply == null || !reply.getTrouble().isEmpty()) && !link.end.isDone()) {
                leave(link);
            }
        }
    }

    void close() {
        isClosed = true;
        open.forEach(Link::close);
    }
}
