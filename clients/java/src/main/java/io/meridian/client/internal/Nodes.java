package io.meridian.client.internal;

import io.meridian.client.MeridianException;
import io.meridian.client.internal.routing.Turns;
import io.meridian.client.internal.security.Security;
import io.meridian.client.internal.security.Tokens;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.ListEndpointsReply;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;

/** Chooses the home node, which gets all requests that do not go straight to a leader or to the nearest node. */
public final class Nodes {
    /** The time for a node to accept a connection and to answer. It doubles after a search that only timed out. */
    private static final Duration DIAL_FIRST = Duration.ofSeconds(5);

    private static final Duration DIAL_MAX = Duration.ofSeconds(20);
    /** The pause after a search that has found nothing, for a client without a home. */
    private static final long PAUSE_WITHOUT_HOME = Duration.ofMillis(100).toNanos();
    /** The pause between searches while the home node is silent or has trouble. */
    private static final long PAUSE_IN_TROUBLE = Duration.ofSeconds(1).toNanos();
    /** The pause between searches while a partition fails. Another node seldom does better. */
    private static final long PAUSE_IN_DOUBT = Duration.ofSeconds(10).toNanos();

    public final Identity identity;
    public final Hooks hooks;
    /** The highest version in any answer. Later writes get higher ones. */
    final AtomicLong seen = new AtomicLong();

    final Turns turns = new Turns();

    private final List<String> seeds;
    private final Tokens tokens;
    private final Dialer dialer;
    private volatile List<String> learned = List.of();
    private volatile Duration patience = DIAL_FIRST;
    private volatile Link home;
    /** The work of finding a node. All calls share it. */
    private CompletableFuture<Link> search;
    /** When the last search ended. */
    private long searched = System.nanoTime();

    private volatile boolean hasFailed;

    public Nodes(List<String> seeds, Identity identity, Tokens tokens, Security security, Hooks hooks) {
        this.seeds = new ArrayList<>(seeds);
        this.identity = identity;
        this.tokens = tokens;
        this.hooks = hooks;
        dialer = new Dialer(this, tokens, security);
        // Spreads many clients over the nodes.
        Collections.shuffle(this.seeds);
    }

    public void see(long version) {
        if (version > seen.get()) {
            seen.accumulateAndGet(version, Math::max);
        }
    }

    /** The address of the latest home. */
    public String address() {
        return home.address;
    }

    /** Null if there is no link that works. */
    Link home() {
        Link link = home;
        return link == null || link.end.isDone() ? null : link;
    }

    /** Notes the error of an attempt. */
    void onError(Link link, MeridianException error) {
        if (link.end.isDone() || !Errors.blamesNode(error)) {
            return;
        }
        if (Errors.isTrouble(error)) {
            onTrouble(link);
            return;
        }
        link.pingSoon();
        if (link == home) {
            searchUnlessWithin(PAUSE_IN_DOUBT);
        }
    }

    void onTrouble(Link link) {
        if (link.end.isDone()) {
            return;
        }
        link.hasTrouble = true;
        if (link == home) {
            searchUnlessWithin(PAUSE_IN_TROUBLE);
        } else if (!isSearching()) {
            // A search may still need the link: without a better node, it becomes the home.
            link.retire();
        }
    }

    void onSilent(Link link) {
        if (link == home) {
            searchUnlessWithin(PAUSE_IN_TROUBLE);
        } else {
            leaveSilent(link);
        }
    }

    private static void leaveSilent(Link link) {
        if (link.close("is silent")) {
            Hooks.LOG.log(Level.WARNING, () -> "leaving the node " + link.address + ", which is silent");
        }
    }

    /** Reads the token again after a node has refused it. If it has changed, closes its links and returns true. */
    CompletableFuture<Boolean> replaceToken(Link link) {
        return tokens.read().thenApply(token -> {
            if (token.equals(link.token)) {
                return false;
            }
            dialer.closeAllWith(link.token);
            return true;
        });
    }

    private synchronized boolean isSearching() {
        return search != null;
    }

    private synchronized void searchUnlessWithin(long pause) {
        if (System.nanoTime() - searched >= pause) {
            search();
        }
    }

    /** Looks for a new home. The result is the old one if that works and there is no better one. */
    synchronized CompletableFuture<Link> search() {
        if (search == null) {
            search = CompletableFuture.supplyAsync(this::find, Threads.WORKERS).handleAsync(this::use, Threads.EVENTS);
        }
        return search;
    }

    /** Returns the home, and searches only if there is none. */
    synchronized CompletableFuture<Link> awaitHome() {
        Link link = home();
        return link == null ? search() : CompletableFuture.completedFuture(link);
    }

    private Link find() {
        if (hasFailed) {
            Threads.sleep(PAUSE_WITHOUT_HOME, new CompletableFuture<>());
        }
        return dialer.dial(candidates(), home == null ? null : home.target, patience);
    }

    /** Makes a link that is not the home. It blocks. */
    Link dial(String address) {
        return dial(address, patience);
    }

    Link dial(String address, Duration limit) {
        return dialer.dial(List.of(address), null, limit);
    }

    private Link use(Link found, Throwable failure) {
        boolean isLate = found == null && Errors.isTimeout(Errors.unwrap(failure));
        patience = isLate ? Collections.min(List.of(patience.multipliedBy(2), DIAL_MAX)) : DIAL_FIRST;
        hasFailed = found == null;
        Link old = home();
        boolean wasSilent = old != null && old.health.isSilent();
        boolean moves = found != null
                && (old == null || wasSilent || found.greeting.getTrouble().isEmpty());
        synchronized (this) {
            home = moves ? found : home;
            search = null;
            searched = System.nanoTime();
        }
        if (found == null && old == null) {
            throw Errors.unwrap(failure);
        } else if (!moves) {
            if (found != null) {
                Dialer.close(found);
            }
            return old;
        }
        learn(found);
        if (wasSilent) {
            leaveSilent(old);
        } else if (old != null && old.hasTrouble) {
            old.retire();
        } else if (old != null) {
            old.drain();
        }
        return found;
    }

    /** Takes the addresses that the home names. Keeps the known ones if that reaches no other node. */
    void learn(Link link) {
        ListEndpointsReply reply = link.greeting;
        if (link == home && reply.getAddressesCount() > 0) {
            learned = reply.getAddressesList();
        }
    }

    /**
     * The addresses in a ring that begins after the home. Seeds come before learned addresses, which may be unreachable
     * behind a port forward.
     */
    List<String> candidates() {
        var all = new ArrayList<>(
                Stream.concat(seeds.stream(), learned.stream()).distinct().toList());
        Link last = home;
        if (last != null && all.contains(last.address)) {
            Collections.rotate(all, -1 - all.indexOf(last.address));
        } else if (last != null) {
            all.add(last.address);
        }
        return all;
    }

    void close() {
        dialer.close();
    }
}
