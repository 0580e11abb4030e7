package io.meridian.client;

import io.meridian.client.internal.PageStream;
import io.meridian.client.internal.Plan;
import io.meridian.v1.ScanReply;
import io.meridian.v1.ScanRequest;
import java.time.Duration;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;

/**
 * The rows of one scan. It asks for the first page singly. The others come from a {@link PageStream}, where the node reads
 * partitions in parallel, as far ahead as flow control allows. Each page has its own timeout.
 *
 * <p>A stream has no retries and reports no errors. If it fails, the scan continues at its token with single pages, which
 * have both. Their number doubles with each short stream, so a slow reader wastes little.
 */
final class ReadAhead implements Iterator<io.meridian.v1.Row>, AutoCloseable {
    /** A stream with this many pages was worth the rows that are lost at its end. */
    private static final int STREAM_PAGES_MIN = 100;

    private final Rows<?> rows;
    private final ScanRequest.Builder scan;
    private final Read read;
    /** Null before the first page. */
    private Iterator<io.meridian.v1.Row> unread;
    /** Null while pages come singly. */
    private volatile PageStream stream;

    private long streamedPages;
    /** The single pages since the last stream. */
    private long singles;
    /** The single pages that must precede the next stream. */
    private long singlesNeeded = 1;

    ReadAhead(Rows<?> rows, Range<?> range, Read read) {
        this.rows = rows;
        this.scan = range.scan();
        this.read = read;
    }

    @Override
    public boolean hasNext() {
        while (unread == null || !unread.hasNext() && !scan.getPageToken().isEmpty()) {
            ScanReply page = rows.await("scan", this::nextPage);
            unread = page.getRowsList().iterator();
            if (scan.getPageToken().isEmpty()) {
                close();
            }
        }
        return unread.hasNext();
    }

    @Override
    public io.meridian.v1.Row next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return unread.next();
    }

    @Override
    public void close() {
        PageStream open = stream;
        if (open != null) {
            open.close();
        }
    }

    private CompletableFuture<ScanReply> nextPage(Plan plan) {
        if (rows.calls().isCancelled(plan)) {
            fallBack();
        } else if (stream == null && singles >= singlesNeeded) {
            // In a stream, plain rows cost the node less.
            stream = PageStream.of(rows.calls(), rows.complete(scan.setPacked(false), read));
        }
        if (stream == null) {
            return nextSingle(plan);
        }
        // The other half of the time is for a single page.
        return stream.next(plan.step(Duration.ofNanos(plan.left() / 2))).thenCompose(page -> {
            if (page == null) {
                fallBack();
                return nextSingle(plan);
            }
            streamedPages++;
            return CompletableFuture.completedFuture(accept(page));
        });
    }

    private ScanReply accept(ScanReply page) {
        try {
            return rows.acceptPage(scan, read, page);
        } catch (RuntimeException ofListener) {
            // The stream must not go on behind a page that was dropped.
            fallBack();
            throw ofListener;
        }
    }

    private CompletableFuture<ScanReply> nextSingle(Plan plan) {
        long limit = plan.left();
        return rows.nextPage(plan, scan, read).thenApply(page -> {
            // Over a thin link, half of the time would be too short for a page.
            if (plan.left() > limit - limit / 4) {
                singles++;
            }
            return page;
        });
    }

    private void fallBack() {
        close();
        stream = null;
        singles = 0;
        singlesNeeded = streamedPages >= STREAM_PAGES_MIN ? 1 : 2 * singlesNeeded;
        streamedPages = 0;
    }
}
