package io.meridian.client;

import com.google.protobuf.ByteString;
import io.meridian.client.internal.PageStream;
import io.meridian.client.internal.Plan;
import io.meridian.client.internal.Reader;
import io.meridian.client.internal.routing.Bounds;
import io.meridian.client.internal.routing.Table.Part;
import io.meridian.client.internal.scans.Hold;
import io.meridian.v1.Consistency;
import io.meridian.v1.KeyRange;
import io.meridian.v1.Order;
import io.meridian.v1.ReadOptions;
import io.meridian.v1.ScanReply;
import io.meridian.v1.ScanRequest;
import java.util.concurrent.CompletableFuture;

/**
 * Reads the pages of one scan, one at a time.
 *
 * <p>A short scan names the partition of its first row, as a get does. Such an answer has no page token. If it is incomplete
 * at a strong level, the scanner drops it and lets a node read all partitions at one moment. At a weak level, it narrows the
 * request to the rest of the range, and sends it to the node that has those rows.
 */
final class Scanner {
    /** The highest limit of a scan that names its partition: one page. */
    private static final int SHORT_SCAN_ROWS = 1000;
    /** A scan asks this many partitions by itself. A node reads the rest, because it can do so in parallel. */
    private static final int ROUTED_PAGES_MAX = 3;

    final ScanRequest.Builder scan;
    private final Rows<?> rows;
    private Read read;
    private boolean hasMore = true;
    private int routedPages;
    /** Whether a page of the program has needed several answers. */
    private boolean isPieced;
    /** The key of the last row before the page token, or null. */
    private ByteString lastKey;
    /** Null unless several pages are read at one moment. */
    private volatile Hold hold;

    Scanner(Rows<?> rows, ScanRequest.Builder scan, Read read) {
        this.rows = rows;
        this.scan = scan.setKeyspace(rows.name()).setPacked(true);
        this.read = read;
    }

    boolean hasMore() {
        return hasMore;
    }

    /** Makes all pages one moment, at a level at which each page is one. Call {@link #close} at the end. */
    Scanner iterate() {
        scan.setIterator(Hold.newIterator());
        return this;
    }

    /** The same for a page of the program that needs several answers. */
    Scanner inPieces() {
        isPieced = true;
        read = read.pieced();
        return iterate();
    }

    void close() {
        Hold held = hold;
        if (held != null) {
            // The cursor of a snapshot can still be used.
            held.end(hasMore && !read.needsSnapshot());
        }
    }

    /** Reads a page, and moves the request on to the next one. */
    CompletableFuture<ScanPage> next(Plan plan) {
        return send(plan, request());
    }

    /** A stream of the remaining pages, each for {@link #accept}. Null if no link is up. */
    PageStream stream() {
        return PageStream.of(rows.calls(), request(), lastKey);
    }

    /** {@code named} is the partition that the request has named, or null. */
    ScanPage accept(ScanReply reply, Part named) {
        return accept(ScanPage.of(reply), named);
    }

    private ScanPage accept(ScanPage page, Part named) {
        ScanReply reply = page.reply();
        if (isCutShort(page) && !isPieced) {
            isPieced = true;
            read = read.pieced();
        }

        reply.getReadsList().forEach(info -> rows.observe(read, info, named));
        scan.setPageToken(reply.getNextPageToken());
        hasMore = !scan.getPageToken().isEmpty();
        if (hasMore && !page.rows().isEmpty()) {
            lastKey = page.rows().get(page.rows().size() - 1).key();
        }

        if (hold != null) {
            hold.advance(scan.getPageToken());
        } else if (hasMore && scan.getIterator() != 0) {
            keepMoment(Hold.momentOf(reply));
        }
        return page;
    }

    /** Takes the moment from the first page of an iterator. A weak or degraded page has none. */
    private void keepMoment(long moment) {
        scan.setMoment(moment);
        if (moment == 0) {
            scan.clearIterator();
        } else {
            hold = Hold.of(rows.calls(), request());
        }
    }

    /** Whether an answer has fewer rows than were asked for, although more follow. */
    private boolean isCutShort(ScanPage page) {
        return !page.reply().getNextPageToken().isEmpty() && page.rows().size() < scan.getPageRows();
    }

    /** Whether a page of the program needs several answers, which are not one moment yet. */
    private boolean needsIterator(ScanPage page, ReadOptions options) {
        boolean isFirst = !isPieced && scan.getIterator() == 0 && Hold.momentOf(page.reply()) == 0;
        return isFirst && isCutShort(page) && needsOneAnswer(options) && options.getAt() == 0;
    }

    private ScanRequest request() {
        return scan.setOptions(rows.options(read)).build();
    }

    private CompletableFuture<ScanPage> send(Plan plan, ScanRequest request) {
        long mapVersion = isShort() ? rows.mapVersion() : Reader.UNROUTED;
        return rows.calls().reader.scan(plan, request, lastKey, mapVersion).thenCompose(answer -> {
            ScanPage page = ScanPage.of(answer.reply().getScan());

            boolean mayHaveRest = answer.named() != null && page.rows().size() < scan.getLimit();
            KeyRange rest = mayHaveRest ? unanswered(page) : null;
            if (rest != null && needsOneAnswer(request.getOptions())) {
                routedPages = ROUTED_PAGES_MAX;
                return send(plan, request);
            }
            if (needsIterator(page, request.getOptions())) {
                return inPieces().next(plan);
            }

            accept(page, answer.named());
            if (rest != null) {
                narrow(page, rest);
            }
            return CompletableFuture.completedFuture(page);
        });
    }

    /** Whether a node must read all partitions, because only it can make them one moment. */
    static boolean needsOneAnswer(ReadOptions options) {
        return options.getConsistencyValue() <= Consistency.CONSISTENCY_LEASE_VALUE && !options.getSeparateMoments();
    }

    private boolean isShort() {
        boolean isPlain = scan.getPageRows() == 0
                && scan.getPageToken().isEmpty()
                && scan.getDelimiter().isEmpty()
                && !scan.getWithChecks();
        return isPlain && scan.hasLimit() && scan.getLimit() <= SHORT_SCAN_ROWS && routedPages < ROUTED_PAGES_MAX;
    }

    /** The keys that a named partition has left for others, or null. The replica has checked that it owns the near end. */
    private KeyRange unanswered(ScanPage page) {
        KeyRange covered = page.reply().getCovered().getRange();
        return scan.getOrder() == Order.ORDER_DESCENDING
                ? Bounds.restBelow(covered, scan.getRange())
                : Bounds.restAbove(covered, scan.getRange());
    }

    /** Takes the answered part out of the request. */
    private void narrow(ScanPage page, KeyRange rest) {
        hasMore = true;
        routedPages++;
        scan.setRange(rest);
        scan.setLimit(scan.getLimit() - page.rows().size());
        scan.setOffset(scan.getOffset() - page.reply().getSkipped());
    }
}
