package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.PageStream;
import io.meridian.client.internal.Plan;
import io.meridian.v1.ScanReply;
import java.time.Duration;
import java.util.Collections;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;

/**
 * The rows of one scan. It asks for the first page singly. The others come from a {@link PageStream}, where the node reads
 * partitions in parallel, as far ahead as flow control allows. Each page has its own timeout.
 *
 * <p>A stream has no retries and reports no errors. If it fails, the scan continues at its token with single pages, which
 * have both. Their number doubles with each short stream, so a slow reader wastes little.
 *
 * <p>A node hands a stream over, by ending it, where the rows are on other nodes. The scan then continues at one of them.
 */
final class ReadAhead implements Iterator<Row<ByteString>>, AutoCloseable {
    /** A stream with this many pages was worth the rows that are lost at its end. */
    private static final int STREAM_PAGES_MIN = 100;
    /** Above this many single pages between streams, handovers have not helped: the other nodes may be unreachable. */
    private static final int HANDOVER_SINGLES_MAX = 4;

    private final Rows<?> rows;
    private final Scanner scanner;
    private Iterator<Row<ByteString>> unread = Collections.emptyIterator();
    /** Null while pages come singly. */
    private volatile PageStream stream;

    private long streamedPages;
    /** The node that has read the first rows of the stream, or 0. */
    private long firstSource;
    /** Whether another node has read its latest rows. */
    private boolean hasChangedSource;
    /** The single pages since the last stream. */
    private long singles;
    /** The single pages that must precede the next stream. */
    private long singlesNeeded = 1;

    ReadAhead(Rows<?> rows, Range<?> range, Read read) {
        this.rows = rows;
        scanner = new Scanner(rows, range.scan(), read).iterate();
    }

    @Override
    public boolean hasNext() {
        while (!unread.hasNext() && scanner.hasMore()) {
            ScanPage page = rows.await("scan", this::nextPage);
            unread = page.rows().iterator();
            if (!scanner.hasMore()) {
                close();
            }
        }
        return unread.hasNext();
    }

    @Override
    public Row<ByteString> next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return unread.next();
    }

    @Override
    public void close() {
        closeStream();
        scanner.close();
    }

    private void closeStream() {
        PageStream open = stream;
        if (open != null) {
            open.close();
        }
    }

    private CompletableFuture<ScanPage> nextPage(Plan plan) {
        if (rows.calls().isCancelled(plan)) {
            fallBack();
        } else if (stream == null && singles >= singlesNeeded) {
            scanner.scan.setHandsOver(singlesNeeded <= HANDOVER_SINGLES_MAX);
            stream = scanner.stream();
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

    private ScanPage accept(ScanReply page) {
        for (var read : page.getReadsList()) {
            firstSource = firstSource == 0 ? read.getNode() : firstSource;
            hasChangedSource = read.getNode() != firstSource;
        }

        try {
            return scanner.accept(page, null);
        } catch (RuntimeException ofListener) {
            // The stream must not go on behind a page that was dropped.
            fallBack();
            throw ofListener;
        }
    }

    private CompletableFuture<ScanPage> nextSingle(Plan plan) {
        long limit = plan.left();
        return scanner.next(plan).thenApply(page -> {
            // Over a thin link, half of the time would be too short for a page.
            if (!scanner.scan.getPageToken().isEmpty() && plan.left() > limit - limit / 4) {
                singles++;
            }
            return page;
        });
    }

    private void fallBack() {
        closeStream();
        stream = null;
        singles = 0;
        singlesNeeded = streamedPages >= STREAM_PAGES_MIN || hasChangedSource ? 1 : 2 * singlesNeeded;
        firstSource = 0;
        hasChangedSource = false;
        streamedPages = 0;
    }
}
