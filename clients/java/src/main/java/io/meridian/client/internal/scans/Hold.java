package io.meridian.client.internal.scans;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.Calls;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Reader;
import io.meridian.client.internal.threads.Threads;
import io.meridian.v1.HoldAction;
import io.meridian.v1.ScanReply;
import io.meridian.v1.ScanRequest;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Makes partitions keep the rows of one moment, while several answers are read at it.
 *
 * <p>A program can forget a stream without closing it. So the timer has only a weak reference, and the hold then expires.
 */
public final class Hold {
    /** Partitions keep the rows of a moment for five times as long. */
    private static final Duration RENEW_EVERY = Duration.ofMinutes(1);

    private final Calls calls;
    /** Has the iterator, the moment, and the token of the next page. */
    private ScanRequest scan;
    /** Null once the hold has ended. */
    private Future<?> renewal;

    private Hold(Calls calls, ScanRequest scan) {
        this.calls = calls;
        this.scan = scan;
    }

    /** Renews the hold of a scan until {@link #end} is called. */
    public static Hold of(Calls calls, ScanRequest scan) {
        var hold = new Hold(calls, scan);
        hold.renewLater();
        return hold;
    }

    /** A number for {@code ScanRequest.iterator}. */
    public static long newIterator() {
        return ThreadLocalRandom.current().nextLong() | 1;
    }

    /** The time of all pages of a scan, or 0. */
    public static long momentOf(ScanReply page) {
        return page.getReadsCount() == 0 ? 0 : page.getReads(0).getMoment();
    }

    /** Notes the token of the next page, so that only the rows behind it are renewed. */
    public synchronized void advance(ByteString token) {
        scan = scan.toBuilder().setPageToken(token).build();
    }

    /** Stops the renewals. The last page of a scan releases its hold by itself. */
    public void end(boolean releases) {
        Future<?> pending;
        synchronized (this) {
            pending = renewal;
            renewal = null;
        }
        if (pending != null) {
            pending.cancel(false);
            if (releases) {
                calls.cleanUps.add(send(HoldAction.HOLD_ACTION_RELEASE));
            }
        }
    }

    private synchronized void renewLater() {
        var used = new WeakReference<>(this);
        renewal = Threads.after(RENEW_EVERY.toNanos(), () -> {
            Hold hold = used.get();
            if (hold != null && hold.goesOn()) {
                hold.send(HoldAction.HOLD_ACTION_RENEW);
            }
        });
    }

    private synchronized boolean goesOn() {
        boolean isUsed = renewal != null && !calls.isCancelled(new Plan(calls.timeout));
        if (isUsed) {
            renewLater();
        }
        return isUsed;
    }

    /** Ignores errors: a hold expires by itself, and a page that lacks it fails. */
    private CompletableFuture<?> send(HoldAction action) {
        ScanRequest request;
        synchronized (this) {
            request = scan.toBuilder().setHold(action).build();
        }
        return calls.reader.scan(new Plan(calls.timeout), request, null, Reader.UNROUTED);
    }
}
