import { Failure } from '../errors.js';
import type { Dialer } from './dialer.js';
import type { Home } from './home.js';
import type { Leaders } from './leaders.js';
import type { Link } from './link.js';

/** The pause after a survey doubles. The first survey is often disturbed by the start of the program. */
const SURVEY_PAUSE_MIN_MS = 10_000;
const SURVEY_PAUSE_MAX_MS = 60_000;
/** The most addresses that one survey dials. */
const SURVEYED_MAX = 32;
/** The time for a dial or a ping. */
const PROBE_MS = 2000;
/** A node gets between `PINGS_MIN` and `PINGS_MAX` pings, as many as fit into `PINGING_MS`. */
const PINGS_MIN = 4;
const PINGS_MAX = 16;
const PINGING_MS = 500;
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

const isAsNear = (one: Distance, other: Distance): boolean =>
  one.leastMs <= other.leastMs + Math.max(EQUAL_WITHIN_MS, other.leastMs / 10);

async function measure(link: Link): Promise<Distance | undefined> {
  const times: number[] = [];
  const end = performance.now() + PINGING_MS;
  while (times.length < PINGS_MIN || (times.length < PINGS_MAX && performance.now() < end)) {
    const began = performance.now();
    if ((await link.ping(PROBE_MS)) instanceof Failure) return undefined;
    times.push(performance.now() - began);
  }
  times.sort((a, b) => a - b);
  return { address: link.address, target: link.target, leastMs: times[0]!, medianMs: times[times.length >> 1]! };
}

/** Puts the nearest node first. If several are as near, a random one comes first, which spreads many clients. */
function rank(nodes: Distance[]): Distance[] {
  nodes.sort((a, b) => a.leastMs - b.leastMs);
  const equals = nodes.filter((one) => isAsNear(one, nodes[0]!)).length;
  const chosen = nodes.splice(Math.floor(Math.random() * equals), 1);
  return [...chosen, ...nodes];
}

/** Finds the node with the shortest round trip. No call waits for a survey of the nodes, or for a link. */
export class Nearest {
  #ranking: Distance[] = [];
  /** Infinity during a survey. */
  #nextSurveyAt = 0;
  #pauseMs = SURVEY_PAUSE_MIN_MS;

  constructor(
    private readonly home: Home,
    private readonly leaders: Leaders,
    private readonly dialer: Dialer,
  ) {}

  /** Surveys the nodes in the background, unless that has just happened. */
  refresh(): void {
    if (performance.now() >= this.#nextSurveyAt) void this.#survey();
  }

  /**
   * Returns the link to the nearest node that is up. Asking for the link to a failed node makes the client dial it, so
   * reads return there.
   */
  link(): Link | undefined {
    this.refresh();
    const home = this.#distanceOf(this.home.link);
    for (const node of this.#ranking) {
      if (home && isAsNear(home, node)) break;
      const link = this.leaders.linkTo(node.address);
      // A name with several IP addresses may have led to another node this time.
      if (link?.target === node.target) return link;
    }
    return this.home.link;
  }

  /** Returns the link to the nearest node if a linearizable get should go there, and not to this leader. */
  insteadOf(leader: Link): Link | undefined {
    this.refresh();
    const far = this.#distanceOf(leader);
    if (!far || far.leastMs <= SAVING_MIN_MS) return undefined;
    const link = this.link();
    const near = this.#distanceOf(link);
    // The median keeps the noise of a busy machine from looking like distance.
    return near && far.leastMs > near.medianMs + Math.max(SAVING_MIN_MS, near.leastMs) ? link : undefined;
  }

  #distanceOf(link: Link | undefined): Distance | undefined {
    return this.#ranking.find(({ target }) => target === link?.target);
  }

  async #survey(): Promise<void> {
    this.#nextSurveyAt = Infinity;
    const [first] = this.#ranking;
    const home = this.home.link;
    const dials = this.#candidates().map(async (address) =>
      address === home?.address ? home : this.dialer.dial(address, PROBE_MS),
    );
    const links = (await Promise.all(dials)).filter((link): link is Link => !(link instanceof Failure));
    // All nodes are pinged at the same time, so that the load of this process delays them alike.
    const found = (await Promise.all(links.map(measure))).filter((node) => node !== undefined);
    for (const link of links) if (link !== home) link.close('the round trip is measured');
    // The nearest node keeps its place while it is down.
    if (first && !found.some(({ address }) => address === first.address)) found.push(first);
    this.#ranking = rank(found);
    this.#nextSurveyAt = performance.now() + this.#pauseMs;
    this.#pauseMs = Math.min(2 * this.#pauseMs, SURVEY_PAUSE_MAX_MS);
  }

  /** Begins with the nearest node so far, because a node names only some of the others. */
  #candidates(): string[] {
    const nearest = this.#ranking.slice(0, 1).map(({ address }) => address);
    const all = new Set([...nearest, this.home.address, ...this.home.candidates(), ...this.leaders.addresses()]);
    return [...all].slice(0, SURVEYED_MAX);
  }
}
