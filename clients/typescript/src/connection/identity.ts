import { Failure, type Outcome, errorOf } from '../errors.js';
import { PAUSE_MAX_MS } from '../pauses.js';
import type { Link } from './link.js';

/** The lowest feature level of a cluster that this library can use. Below it, nodes would ignore parts of requests. */
const LEVEL_MIN = 9;

/** A keyspace or a lease. */
export interface Owned {
  readonly clusterId: string | undefined;
}

/** The cluster that a client belongs to. */
export class Identity {
  /** Without an `id`, the first node that answers sets it. It never changes afterwards. */
  constructor(public id: string | undefined) {}

  /** Gets the greeting of a new link. Fails unless it names the cluster, and a feature level that this library can use. */
  async greet(link: Link, ms: number): Promise<Failure | undefined> {
    if (this.id) link.expect(this.id);
    const greeting = await link.ping(ms);
    if (greeting instanceof Failure) return greeting;

    const { clusterId: theirs, featureLevel: level } = greeting;
    if (level < LEVEL_MIN) {
      const advice = 'upgrade all nodes, then run `meridian cluster upgrade`';
      const message = `${link.address} has feature level ${level}, and this library needs ${LEVEL_MIN}: ${advice}`;
      return new Failure('VERSION_MISMATCH', message, { retryAfterMs: PAUSE_MAX_MS });
    }

    this.id ??= theirs;
    if (theirs !== this.id) {
      return new Failure('CLUSTER_MISMATCH', `${link.address} belongs to cluster ${theirs}, not to ${this.id}`);
    }
    link.expect(this.id);
    return undefined;
  }

  /** Refuses a keyspace, a lease or a lock of another cluster. */
  checkOwner(what: string, owned: Owned | undefined, outcome?: Outcome): void {
    const theirs = owned?.clusterId;
    if (theirs === undefined || theirs === this.id) return;
    throw errorOf('CLUSTER_MISMATCH', `the ${what} belongs to cluster ${theirs}, not to ${this.id}`, { outcome });
  }
}
