import { Failure } from '../errors.js';
import type { Dialer } from './dialer.js';
import type { Home } from './home.js';
import { LINKS_MAX, type Leaders } from './leaders.js';
import type { Link } from './link.js';

/** The pause after a survey doubles. The first survey is often disturbed by the start of the program. */
const SURVEY_PAUSE_MIN_MS = 10_000;
const SURVEY_PAUSE_MAX_MS = 60_000;
/** The pause ends after this time if a read needs the distance of a new node. */
const NEW_NODE_PAUSE_MS = 200;
/** The time for a dial or a ping. */
const PROBE_MS = 2000;
/** A node gets between `PINGS_MIN` and `PINGS_MAX` pings, as many as fit into `PINGING_MS`. */
const PINGS_MIN = 4;
const PINGS_MAX = 16;
const PINGING_MS = 50;
/** Round trips that differ by less than this, or by a tenth, count as equal. */
const EQUAL_WITHIN_MS = 0.3;
/** A linearizable get leaves the leader only if that saves this time, and half of the round trip. */
const SAVING_MIN_MS = 1;

/** The round trips to one node. */
interface Distance {
  address: string;
  target: string;
  leastMs: number;
  medianMs: number;
}

/** The nodes that can serve a read, the nearest first. */
interface Ranking {
  nodes: Distance[];
  /** This many are equally near. They are sorted by address, so partitions with the same members share their messages. */
  equals: number;
}

/** The addresses between which a read chooses. Undefined: all known nodes. */
type Members = string[] | undefined;

async function measure(address: string, link: Link): Promise<Distance | undefined> {
  const times: number[] = [];
  const end = performance.now() + PINGING_MS;
  while (times.length < PINGS_MIN || (times.length < PINGS_MAX && performance.now() < end)) {
    const began = performance.now();
    if ((await link.ping(PROBE_MS)) instanceof Failure) return undefined;
    times.push(performance.now() - began);
  }
  times.sort((a, b) => a - b);
  // Earlier pings count, too. Otherwise a node would seem far because this client keeps it busy.
  return { address, target: link.target, leastMs: link.health.roundTripMs, medianMs: times[times.length >> 1]! };
}

function rank(nodes: Distance[]): Ranking {
  // The median keeps the noise of a busy machine from looking like distance.
  const bestMs = Math.min(...nodes.map(({ medianMs }) => medianMs));
  const limitMs = bestMs + Math.max(EQUAL_WITHIN_MS, bestMs / 10);
  const near = nodes.filter(({ leastMs }) => leastMs <= limitMs).sort((a, b) => (a.address < b.address ? -1 : 1));
  const far = nodes.filter(({ leastMs }) => leastMs > limitMs).sort((a, b) => a.leastMs - b.leastMs);
  return { nodes: [...near, ...far], equals: near.length };
}

/**
 * Finds the nodes with the shortest round trip. It measures only nodes between which a read has to choose. No call waits
 * for a survey, or for a link.
 */
export class Nearest {
  /** A node that has never answered has no distance. */
  readonly #distances = new Map<string, Distance | undefined>();
  /** By list of members, since the last survey. The key for all known nodes is `home`. */
  #rankings = new WeakMap<object, Ranking>();
  /** The addresses for the next survey. */
  readonly #wanted = new Set<string>();
  #wantsNewNode = false;
  /** Infinity during a survey. */
  #surveyedAt = -Infinity;
  #pauseMs = 0;

  constructor(
    private readonly home: Home,
    private readonly leaders: Leaders,
    private readonly dialer: Dialer,
  ) {}

  /**
   * Returns the link to the nearest node that is up. Asking for the link to a failed node makes the client dial it, so
   * reads return there.
   */
  link(members: Members, accepts?: (node: Distance) => boolean): Link | undefined {
    const { nodes, equals } = this.#rankingOf(members);
    const turn = this.dialer.turns.of(equals);
    for (let at = 0; at < nodes.length; at++) {
      const node = nodes[at < equals ? (turn + at) % equals : at]!;
      if (accepts && !accepts(node)) continue;
      const link = this.leaders.linkTo(node.address);
      // A name with several IP addresses may have led to another node this time.
      if (link?.target === node.target) return link;
    }
    return undefined;
  }

  /** Returns the link to a near node if a linearizable read should go there, and not to this leader. */
  insteadOf(leader: Link, members: Members): Link | undefined {
    const farMs = leader.health.roundTripMs;
    if (farMs <= SAVING_MIN_MS) return undefined;
    const saves = (near: Distance): boolean => farMs > near.medianMs + Math.max(SAVING_MIN_MS, near.leastMs);
    return this.link(members, (near) => near.target !== leader.target && saves(near));
  }

  /** Whether no member is nearer than this one. */
  isNear(address: string | undefined, members: Members): boolean {
    const { nodes, equals } = this.#rankingOf(members);
    return nodes.some((node, at) => at < equals && node.address === address);
  }

  #rankingOf(members: Members): Ranking {
    let ranking = this.#rankings.get(members ?? this.home);
    if (!ranking) {
      const addresses = members ?? [...new Set([this.home.address, ...this.home.candidates()])];
      for (const address of addresses) this.#want(address);
      ranking = rank(addresses.flatMap((address) => this.#distances.get(address) ?? []));
      this.#rankings.set(members ?? this.home, ranking);
    }
    const pauseMs = this.#wantsNewNode ? NEW_NODE_PAUSE_MS : this.#pauseMs;
    if (performance.now() >= this.#surveyedAt + pauseMs) void this.#survey();
    return ranking;
  }

  #want(address: string): void {
    if (this.#wanted.size >= LINKS_MAX) return;
    this.#wanted.add(address);
    this.#wantsNewNode ||= !this.#distances.has(address);
  }

  async #survey(): Promise<void> {
    this.#surveyedAt = Infinity;
    const dials = [...this.#wanted].map(async (address) => {
      const shared = this.leaders.openLink(address);
      return { address, shared, link: shared ?? (await this.dialer.dial(address, PROBE_MS)) };
    });
    if (this.#distances.size > 4 * LINKS_MAX) this.#distances.clear();
    const knownBefore = this.#distances.size;
    // All nodes are pinged at the same time, so that the load of this process delays them alike.
    const pings = (await Promise.all(dials)).map(async ({ address, shared, link }) => {
      const distance = link instanceof Failure ? undefined : await measure(address, link);
      if (!shared && !(link instanceof Failure)) link.close('the round trip is measured');
      // A node keeps its distance while it is down.
      this.#distances.set(address, distance ?? this.#distances.get(address));
    });
    await Promise.all(pings);
    this.#rankings = new WeakMap();
    this.#wanted.clear();
    const { nodes, equals } = rank([...this.#distances.values()].filter((node) => node !== undefined));
    // A new node may seem far only because this client keeps it busy. Reads leave it now, so a second survey tells.
    this.#wantsNewNode = this.#distances.size > knownBefore && equals < nodes.length;
    this.#surveyedAt = performance.now();
    this.#pauseMs = Math.min(Math.max(2 * this.#pauseMs, SURVEY_PAUSE_MIN_MS), SURVEY_PAUSE_MAX_MS);
  }
}
