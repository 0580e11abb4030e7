import { Failure, isBrief, isMismatch } from './errors.js';
import type { Identity } from './identity.js';
import { Link } from './link.js';
import { resolve } from './names.js';
import { type SecurityOptions, secure } from './security.js';
import { sleep, within } from './signals.js';

/** A search asks the next node when the last one has not answered for this long. */
const NEXT_NODE_MS = 250;
/** The time for a node to accept a connection and to answer. */
const DIAL_MS = 5000;
/** A link that works is kept for this long. Otherwise a partition without a quorum would cause a storm of connections. */
const LINK_AGE_MIN_MS = 1000;
/** A watch is silent for seconds, so only pings show that its node is frozen. Without watches, every 30th is sent. */
const [PING_EVERY_MS, PING_MS, IDLE_PINGS] = [1000, 2000, 30];

/** Chooses the node that gets all requests. */
export class Nodes {
  /** The highest version in any answer. Later writes get higher ones. */
  #seen = 0n;
  readonly #seeds: string[];
  #learned: string[] = [];
  #current: Link | undefined;
  /** The work of finding a node. All calls share it. */
  #search: Promise<Link | Failure> | undefined;

  constructor(
    seeds: readonly string[],
    readonly identity: Identity,
    private readonly security: SecurityOptions,
    private readonly signal: AbortSignal,
  ) {
    // Spreads many clients over the nodes.
    const first = Math.floor(Math.random() * seeds.length);
    this.#seeds = [...seeds.slice(first), ...seeds.slice(0, first)];
  }

  see(version: bigint): void {
    if (version > this.#seen) this.#seen = version;
  }

  /** The link to use at once, if any. A retry waits for a search that is under way. */
  ready(isRetry: boolean): Link | undefined {
    return !this.#current?.isUsable || (isRetry && this.#search) ? undefined : this.#current;
  }

  /** Looks for another node, unless that has happened already. */
  leave(link: Link | undefined): void {
    if (link && link === this.#current && performance.now() - link.opened > LINK_AGE_MIN_MS) void this.search();
  }

  search(): Promise<Link | Failure> {
    return (this.#search ??= this.#race(this.#candidates(), this.#dialName).then((found) => {
      this.#search = undefined;
      if (found instanceof Failure) return this.ready(false) ?? found;
      this.#current?.retire();
      this.#learn(found.greeting.addresses);
      void this.#monitor(found);
      return (this.#current = found);
    }));
  }

  /** Keeps the known addresses if the node reaches no other. */
  #learn(addresses: string[]): void {
    if (addresses.length > 0) this.#learned = addresses;
  }

  /**
   * The addresses in a ring that begins after the current one. Seeds come before learned addresses, which may be
   * unreachable behind a port forward.
   */
  #candidates(): string[] {
    const all = [...new Set([...this.#seeds, ...this.#learned])];
    if (!this.#current) return all;
    const at = all.indexOf(this.#current.address);
    return [...all.slice(at + 1), ...all.slice(0, Math.max(at, 0)), this.#current.address];
  }

  /** Races the IP addresses of a name, in a ring that begins after the current one. */
  readonly #dialName = async (address: string): Promise<Link | Failure> => {
    const targets = await resolve(address, this.signal);
    if (targets instanceof Failure) return targets;
    const next = targets.findIndex((target) => target === this.#current?.target) + 1;
    return this.#race([...targets.slice(next), ...targets.slice(0, next)], (target) => this.#dial(address, target));
  };

  async #dial(address: string, target: string): Promise<Link | Failure> {
    const security = await secure(address, target, this.security, DIAL_MS, this.signal);
    if (security instanceof Failure) return security;
    const link = new Link(address, target, security, this.signal, () => this.#seen);
    const failure = await this.identity.greet(link, DIAL_MS);
    if (failure) link.close();
    return failure ?? link;
  }

  /** Returns the first node that serves. If none does, one that has answered can still serve eventual reads. */
  async #race(addresses: string[], open: (address: string) => Promise<Link | Failure>): Promise<Link | Failure> {
    const waiting = new Set<Promise<Link | Failure>>();
    let best: Link | undefined, failure: Failure | undefined;
    while (best?.greeting.trouble !== '' && addresses.length + waiting.size > 0) {
      const address = addresses.shift();
      if (address) waiting.add(open(address));
      const first = Promise.race([...waiting].map(async (dial) => [dial, await dial] as const));
      const answered = await (address || best ? within(first, NEXT_NODE_MS) : first);
      if (!answered && !address) break;
      if (!answered) continue;
      const [dial, found] = answered;
      waiting.delete(dial);
      if (found instanceof Failure) {
        // A refusal says more than silence.
        if (!failure || !isBrief(found) || (isBrief(failure) && isMismatch(found))) failure = found;
      } else {
        best?.close();
        best = found;
      }
    }
    for (const dial of waiting) void dial.then((late) => late instanceof Link && late.close());
    return best ?? failure!;
  }

  /** Leaves a node that does not answer pings, and keeps the learned addresses up to date. */
  async #monitor(link: Link): Promise<void> {
    for (let count = 1; await sleep(PING_EVERY_MS, link.signal); count++) {
      if (link.watches === 0 && count % IDLE_PINGS !== 0) continue;
      const reply = await link.ping(PING_MS);
      if (!(reply instanceof Failure)) this.#learn(reply.addresses);
      if ((reply instanceof Failure || reply.trouble) && !link.signal.aborted) this.leave(link);
    }
  }
}
