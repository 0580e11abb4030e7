import { Failure, isBehind, isBrief, isMismatch } from '../errors.js';
import { type Hooks, report } from '../hooks.js';
import { onAbort, within } from '../signals.js';
import { Identity } from './identity.js';
import { Link, type LinkContext } from './link.js';
import { resolve } from './names.js';
import { type SecurityOptions, type Token, secure } from './security.js';
import { TokenSource } from './tokens.js';
import { Turns } from './turns.js';

/** A race asks the next node when the last one has not answered for this long. */
const NEXT_NODE_MS = 250;
/** The time for a node to accept a connection and to answer. */
export const DIAL_MS = 5000;

/** Makes the links of a client, and replaces them when its token changes. */
export class Dialer {
  readonly identity: Identity;
  readonly turns = new Turns();
  /** The highest version in any answer. Later writes get higher ones. */
  #seen = 0n;
  readonly #tokens: TokenSource;
  readonly #context: LinkContext;
  readonly #links = new Set<Link>();

  constructor(
    private readonly settings: SecurityOptions & Hooks & { clusterId?: string },
    readonly signal: AbortSignal,
  ) {
    this.identity = new Identity(settings.clusterId);
    this.#tokens = new TokenSource(settings, signal);
    this.#context = {
      signal,
      hooks: settings,
      turns: this.turns,
      seen: () => this.#seen,
      onRefusal: (link) => void this.renewToken(link),
    };
  }

  see(version: bigint): void {
    if (version > this.#seen) this.#seen = version;
  }

  /** Connects to one of the IP addresses of a name. It tries them in a ring that begins after the target `last`. */
  async dial(address: string, ms: number, last?: string): Promise<Link | Failure> {
    const targets = await resolve(address, this.signal);
    if (targets instanceof Failure) return this.#failed(address, targets);
    const next = targets.findIndex((target) => target === last) + 1;
    return race([...targets.slice(next), ...targets.slice(0, next)], async (target) => {
      const link = await this.#dialTarget(address, target, ms);
      return link instanceof Failure ? this.#failed(address, link) : link;
    });
  }

  /** Reads the token again after the node of a link has refused it. Returns whether another attempt can succeed. */
  async renewToken(refused: Link): Promise<boolean> {
    if (!refused.isUsable) return true;
    const token = await this.#tokens.read();
    if (token instanceof Failure) return isBrief(token);
    if (token?.text === refused.token) return false;
    for (const link of this.#links) if (link.token !== token?.text) link.drain('the token has changed');
    return true;
  }

  #failed(address: string, failure: Failure): Failure {
    if (!this.signal.aborted) report(this.settings, 'failed', address, `${failure.kind}: ${failure.message}`);
    return failure;
  }

  async #dialTarget(address: string, target: string, ms: number): Promise<Link | Failure> {
    const token = await this.#tokens.read();
    if (token instanceof Failure) return token;
    const link = await this.#open(address, target, token, ms);
    if (!(link instanceof Failure) || link.kind !== 'UNAUTHENTICATED') return link;
    const newer = await this.#tokens.read();
    return newer instanceof Failure || newer?.text === token?.text ? link : this.#open(address, target, newer, ms);
  }

  async #open(address: string, target: string, token: Token | undefined, ms: number): Promise<Link | Failure> {
    const security = await secure(address, target, token, this.settings, ms, this.signal);
    if (security instanceof Failure) return security;
    const link = new Link(address, target, security, this.#context);
    const failure = await this.identity.greet(link, ms);
    if (failure) {
      link.close(failure.message);
      return failure;
    }
    this.#links.add(link);
    onAbort(link.signal, () => this.#links.delete(link));
    link.start();
    return link;
  }
}

/** Returns the first node that serves. If none does, one that has answered can still serve eventual reads. */
export async function race(
  addresses: string[],
  open: (address: string) => Promise<Link | Failure>,
): Promise<Link | Failure> {
  const lost = 'another node was chosen';
  const waiting = new Set<Promise<Link | Failure>>();
  let best: Link | undefined;
  let failure: Failure | undefined;
  while (best?.trouble !== '' && addresses.length + waiting.size > 0) {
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
      const isRefusal = isMismatch(found) || isBehind(found);
      if (!failure || !isBrief(found) || (isBrief(failure) && isRefusal)) failure = found;
    } else {
      best?.close(lost);
      best = found;
    }
  }
  for (const dial of waiting) void dial.then((late) => late instanceof Link && late.close(lost));
  return best ?? failure!;
}
