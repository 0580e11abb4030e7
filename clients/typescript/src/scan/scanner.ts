import type { Plan } from '../calls.js';
import type { Route } from '../connection/routes.js';
import { Order, type ScanReply, type ScanRequest } from '../generated/meridian/v1/kv.js';
import type { KeyRange } from '../generated/meridian/v1/types.js';
import { type Reading, Row } from '../reads.js';
import { restAbove, restBelow } from './covered.js';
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

  /** It changes the request. */
  constructor(
    readonly reading: Reading,
    readonly request: ScanRequest,
  ) {
    request.keyspace = reading.keyspace;
    request.options = reading.options;
    request.packed = true;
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
    this.reading.isPieced ||= nextPageToken.length > 0 && rows.length < this.request.pageRows;
    reads.forEach(this.reading.observe);
    this.request.pageToken = nextPageToken;
    this.hasMore = nextPageToken.length > 0;
    if (this.hasMore) this.#lastKey = rows.at(-1)?.key ?? this.#lastKey;
    return { rows, reads, checks };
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
