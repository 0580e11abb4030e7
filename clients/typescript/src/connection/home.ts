import { Failure, blamesNode, isMismatch } from '../errors.js';
import { sleep } from '../signals.js';
import { DIAL_MS, type Dialer, race } from './dialer.js';
import { type Link, RETIRE_MS } from './link.js';

/** The time for a dial doubles up to this while searches only time out. The nodes may be far, or the link slow. */
const DIAL_MAX_MS = 20_000;
/** The least time between two searches: without a link; with a silent or troubled one; after errors of a partition. */
const PAUSE_WITHOUT_LINK_MS = 50;
const PAUSE_AFTER_ALARM_MS = 1000;
const PAUSE_AFTER_ERRORS_MS = 10_000;
/** These errors say that the node serves no request. */
const KINDS_OF_TROUBLE = ['STOPPING', 'NOT_INITIALIZED', 'NODE_REMOVED'];

/** Chooses the node that gets all retries, and all requests that do not go to a leader or to the nearest node. */
export class Home {
  readonly #seeds: string[];
  #learned: string[] = [];
  #link: Link | undefined;
  /** The work of finding a node. All calls share it. */
  #search: Promise<Link | Failure> | undefined;
  /** When the last search ended. */
  #searchedAt = -Infinity;
  /** When errors of a partition last began a search. */
  #doubtedAt = -Infinity;
  #dialMs = DIAL_MS;

  constructor(
    seeds: readonly string[],
    private readonly dialer: Dialer,
  ) {
    // Spreads many clients over the nodes.
    const first = Math.floor(Math.random() * seeds.length);
    this.#seeds = [...seeds.slice(first), ...seeds.slice(0, first)];
  }

  /** The address of the node, also while its link is down. */
  get address(): string {
    return this.#link?.address ?? '';
  }

  /** The round trip to the node, also while its link is down. */
  get roundTripMs(): number {
    return this.#link?.health.roundTripMs ?? 0;
  }

  /** The link to use at once, if any. */
  get link(): Link | undefined {
    return this.#link?.isUsable ? this.#link : undefined;
  }

  /** Reacts to an error on any link. */
  blame(link: Link, failure: Failure): void {
    if (!blamesNode(failure) || !link.isUsable) return;
    if (KINDS_OF_TROUBLE.includes(failure.kind) || isMismatch(failure)) return link.noteTrouble(failure.kind);
    link.pingSoon();
    // Probably a partition is lost for all nodes. But this node alone may be disconnected from it.
    const isFromNode = failure.metadata !== undefined;
    const now = performance.now();
    if (!isFromNode || link !== this.#link || now - this.#doubtedAt < PAUSE_AFTER_ERRORS_MS) return;
    this.#doubtedAt = now;
    void this.search();
  }

  /** Looks for a node. Returns the link to use afterwards, which may be the same. */
  search(): Promise<Link | Failure> {
    return (this.#search ??= this.#find().then((found) => {
      this.#search = undefined;
      this.#searchedAt = performance.now();
      if (found instanceof Failure) return this.link ?? found;
      if (this.#isBetter(found)) this.#moveTo(found);
      else found.close('the node is no better than the current one');
      return this.#link!;
    }));
  }

  async #find(): Promise<Link | Failure> {
    const pause = this.#searchedAt + PAUSE_WITHOUT_LINK_MS - performance.now();
    if (pause > 0) await sleep(pause, this.dialer.signal);
    const ms = this.#dialMs;
    let onlyTimeouts = true;
    const found = await race(this.candidates(), async (address) => {
      const began = performance.now();
      const link = await this.dialer.dial(address, ms, this.#link?.target);
      if (performance.now() - began < 0.9 * ms) onlyTimeouts = false;
      return link;
    });
    this.#dialMs = found instanceof Failure && onlyTimeouts ? Math.min(2 * ms, DIAL_MAX_MS) : DIAL_MS;
    return found;
  }

  /**
   * The addresses in a ring that begins after the current one. Seeds come before learned addresses, which may be
   * unreachable behind a port forward.
   */
  candidates(): string[] {
    if (!this.#link) return [...new Set(this.#seeds)];
    const { address, neighbours } = this.#link;
    // A node that reaches no other names none.
    if (neighbours.length > 0) this.#learned = neighbours;
    const all = [...new Set([...this.#seeds, ...this.#learned])];
    const at = all.indexOf(address);
    return [...all.slice(at + 1), ...all.slice(0, Math.max(at, 0)), address];
  }

  #isBetter(found: Link): boolean {
    const old = this.link;
    if (!old || old.isSilent) return true;
    return !found.trouble && (old.trouble !== '' || found.target !== old.target);
  }

  #moveTo(found: Link): void {
    const old = this.#link;
    this.#link = found;
    found.onAlarm = () => {
      if (found === this.#link && performance.now() - this.#searchedAt >= PAUSE_AFTER_ALARM_MS) void this.search();
    };
    if (!old) return;
    old.onAlarm = () => old.retire(RETIRE_MS);
    if (old.isSilent) old.close('the node is silent');
    else old.retire(old.trouble ? RETIRE_MS : Infinity);
  }
}
