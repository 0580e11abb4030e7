import { type Plan, timeLeft } from '../calls.js';
import { SCAN_STREAM } from '../connection/methods.js';
import { ReplyStream } from '../connection/stream.js';
import { Failure } from '../errors.js';
import type { ScanReply, ScanRequest } from '../generated/meridian/v1/kv.js';
import { within } from '../signals.js';
import type { ScanPage, Scanner } from './scanner.js';

/** A stream ends when no page was taken for this long, because it holds memory of its node. */
const STREAM_IDLE_MS = 5000;
/** A stream with this many pages was worth the rows that are lost at its end. */
const STREAM_PAGES_MIN = 100;
/** Above this many single pages between streams, handovers have not helped: the other nodes may be unreachable. */
const HANDOVER_SINGLES_MAX = 4;

/**
 * The pages of one scan. It asks for the first page singly. The others come from `Kv.ScanStream`, where the node reads
 * partitions in parallel, as far ahead as flow control allows.
 *
 * A stream has no retries and reports no errors. If it fails, the scan continues at its token with single pages, which have
 * both. Their number doubles with each short stream, so a slow reader wastes little.
 *
 * A node hands a stream over, by ending it, where the rows are on other nodes. The scan then continues at one of them.
 */
export class ReadAhead {
  #stream: ReplyStream<ScanRequest, ScanReply> | undefined;
  #idleTimer: NodeJS.Timeout | undefined;
  #streamedPages = 0;
  /** The nodes that have read the first and the latest rows of the stream. */
  #firstSource: bigint | undefined;
  #lastSource: bigint | undefined;
  /** The single pages since the last stream, and how many must precede the next one. */
  #singles = 0;
  #singlesNeeded = 1;

  constructor(private readonly scanner: Scanner) {}

  get hasMore(): boolean {
    return this.scanner.hasMore;
  }

  /** Reads a page, and moves the request on to the next one. */
  async next(plan: Plan): Promise<ScanPage> {
    const limitMs = timeLeft(plan);
    if (this.#singles >= this.#singlesNeeded) {
      // The other half of the time is for a single page.
      const page = await this.#nextStreamed(plan, limitMs / 2);
      if (page) return this.scanner.accept(page);
      this.#fallBack();
    }
    const page = await this.scanner.next(plan);
    // Over a thin link, half of the time would be too short for a page.
    if (this.scanner.request.pageToken.length > 0 && timeLeft(plan) > 0.75 * limitMs) this.#singles++;
    return page;
  }

  close(): void {
    clearTimeout(this.#idleTimer);
    this.#stream?.close();
    this.#stream = undefined;
  }

  async #nextStreamed({ signal, trace }: Plan, limitMs: number): Promise<ScanReply | undefined> {
    clearTimeout(this.#idleTimer);
    const link = this.#stream?.link ?? this.scanner.route()?.link ?? this.scanner.reading.calls.home.link;
    if (!link) return undefined;
    this.scanner.request.handsOver = this.#singlesNeeded <= HANDOVER_SINGLES_MAX;
    this.#stream ??= new ReplyStream(link, SCAN_STREAM, this.scanner.request, signal, trace);
    if (trace) {
      trace.attempts++;
      trace.address = link.address;
    }
    const page = await within(this.#stream.next(), limitMs, signal, link.signal);
    if (!page || page instanceof Failure) return undefined;
    this.#streamedPages++;
    this.#firstSource ??= page.reads[0]?.node;
    this.#lastSource = page.reads.at(-1)?.node ?? this.#lastSource;
    this.#idleTimer = setTimeout(() => this.#fallBack(), STREAM_IDLE_MS).unref();
    return page;
  }

  #fallBack(): void {
    this.close();
    this.#singles = 0;
    const wasUseful = this.#streamedPages >= STREAM_PAGES_MIN || this.#firstSource !== this.#lastSource;
    this.#singlesNeeded = wasUseful ? 1 : 2 * this.#singlesNeeded;
    this.#firstSource = undefined;
    this.#lastSource = undefined;
    this.#streamedPages = 0;
  }
}
