import type { Plan } from '../calls.js';
import type { Route } from '../connection/routes.js';
import { Order, type ScanReply, type ScanRequest } from '../generated/meridian/v1/kv.js';
import type { KeyRange } from '../generated/meridian/v1/types.js';
import { randomOwner, type Reading, Row } from '../reads.js';
import { restAbove, restBelow } from './covered.js';
import { Hold } from './hold.js';
import { unpack } from './packed.js';

/** The highest limit of a scan that names its partition: one page. */
const SHORT_SCAN_ROWS = 1000n;
/** A scan asks this many partitions by itself. A node reads the rest, because it can do so in parallel. */
const ROUTED_PAGES_MAX = 3;

export interface ScanPage extends Pick<ScanReply, 'reads' | 'checks'> {
  rows: Row[];
}

const rowsOf = ({ rows, packedRows }: ScanReply): Row[] =>
  packedRows.length > 0 ? unpack(packedRows) : rows.map((row) => new Row(row));

/**
 * Reads the pages of one scan.
 *
 * A short scan names the partition of its first row, as a get does. Such an answer has no page token. If it is incomplete
 * at a strong level, the scanner drops it and lets a node read all partitions at one moment. At a weak level, it narrows the
 * request to the rest of the range, and sends it to the node that has those rows.
 */
export class Scanner {
  hasMore = true;
  #routedPages = 0;
  #lastKey: Buffer | undefined;
  #hold: Hold | undefined;

  /** It changes the request. */
  constructor(
    readonly reading: Reading,
    readonly request: ScanRequest,
  ) {
    request.keyspace = reading.keyspace;
    request.options = reading.options;
    request.packed = true;
  }

  /** Makes all pages one moment, at a level at which each page is one. Call {@link close} at the end. */
  iterate(): this {
    this.request.iterator = randomOwner();
    return this;
  }

  close(): void {
    // The cursor of a snapshot can still be used.
    this.#hold?.end(this.hasMore && !this.reading.options.snapshot);
    this.#hold = undefined;
  }

  /** Reads a page, and moves the request on to the next one. */
  async next(plan: Plan): Promise<ScanPage> {
    const { reading, request } = this;
    const route = this.route();
    if (this.#isShort()) reading.nameRange(route, request.range!, request.offset > 0n);
    const { scan } = await reading.calls.send(plan, { scan: request }, route);

    const rows = rowsOf(scan!);
    const rest = route?.namesPartition && rows.length < request.limit! ? this.#unanswered(scan!) : undefined;
    if (rest && reading.needsOneAnswer) {
      this.#routedPages = ROUTED_PAGES_MAX;
      return this.next(plan);
    }
    if (this.#needsIterator(scan!, rows.length)) {
      reading.isPieced = true;
      return this.iterate().next(plan);
    }

    reading.observeRoute(route, scan!.reads[0]);
    const page = this.accept(scan!, rows);
    if (rest) this.#narrow(rest, scan!.skipped, rows.length);
    return page;
  }

  /** The way for the next page. */
  route(): Route | undefined {
    const { keyspace, range, order, pageToken } = this.request;
    const first = order === Order.ORDER_DESCENDING ? 'upper' : 'lower';
    const edge = pageToken.length > 0 ? 'unknown' : first;
    return this.reading.route({ keyspace, range: range!, edge, lastKey: this.#lastKey });
  }

  accept(reply: ScanReply, rows = rowsOf(reply)): ScanPage {
    const { reads, checks, nextPageToken } = reply;
    this.reading.isPieced ||= this.#isCutShort(reply, rows.length);
    reads.forEach(this.reading.observe);
    this.request.pageToken = nextPageToken;
    this.hasMore = nextPageToken.length > 0;
    if (this.hasMore) this.#lastKey = rows.at(-1)?.key ?? this.#lastKey;
    if (this.hasMore && this.request.iterator && !this.#hold) this.#keepMoment(reads[0]?.moment ?? 0n);
    return { rows, reads, checks };
  }

  /** Takes the moment from the first page of an iterator. A weak or degraded page has none. */
  #keepMoment(moment: bigint): void {
    this.request.moment = moment;
    if (moment) this.#hold = new Hold(this.reading.calls, this.request);
    else this.request.iterator = 0n;
  }

  /** Whether an answer has fewer rows than were asked for, although more follow. */
  #isCutShort({ nextPageToken }: ScanReply, rows: number): boolean {
    return nextPageToken.length > 0 && rows < this.request.pageRows;
  }

  /** Whether a page of the program needs several answers, which are not one moment yet. */
  #needsIterator(reply: ScanReply, rows: number): boolean {
    const isFirst = !this.reading.isPieced && !this.request.iterator && !reply.reads[0]?.moment;
    return isFirst && this.#isCutShort(reply, rows) && this.reading.needsOneAnswer;
  }

  #isShort(): boolean {
    const { pageRows, pageToken, delimiter, withChecks, limit } = this.request;
    const isPlain = pageRows === 0 && pageToken.length === 0 && delimiter.length === 0 && !withChecks;
    return isPlain && limit !== undefined && limit <= SHORT_SCAN_ROWS && this.#routedPages < ROUTED_PAGES_MAX;
  }

  /** The keys that a named partition has left for others. The replica has checked that it owns the near end of the range. */
  #unanswered({ covered }: ScanReply): KeyRange | undefined {
    const restOf = this.request.order === Order.ORDER_DESCENDING ? restBelow : restAbove;
    return restOf(covered?.range, this.request.range!);
  }

  /** Takes the answered part out of the request. */
  #narrow(rest: KeyRange, skipped: bigint, rows: number): void {
    const { request } = this;
    this.hasMore = true;
    this.#routedPages++;
    request.range = rest;
    request.limit = request.limit! - BigInt(rows);
    request.offset -= skipped;
  }
}
