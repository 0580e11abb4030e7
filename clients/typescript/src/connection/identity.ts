import type { ServiceError } from '@grpc/grpc-js';
import { Failure, type Outcome, errorOf, failureOfStatus } from '../errors.js';
import type { TopologyUpdate } from '../generated/meridian/v1/topology.js';
import { within } from '../signals.js';
import type { Link } from './link.js';
import { WATCH_MAP } from './methods.js';

/** A keyspace or a lease. */
export interface Owned {
  readonly clusterId: string | undefined;
}

/** The cluster that a client belongs to. */
export class Identity {
  /** Without an `id`, the first node that answers sets it. It never changes afterwards. */
  constructor(public id: string | undefined) {}

  /** Gets the greeting of a new link. Fails unless its node belongs to the cluster. */
  async greet(link: Link, ms: number): Promise<Failure | undefined> {
    if (this.id) link.expect(this.id);
    const greeting = await link.ping(ms);
    if (greeting instanceof Failure) return greeting;
    const theirs = greeting.clusterId || (await idInMap(link, ms));
    if (theirs instanceof Failure) return theirs;
    this.id ??= theirs;
    if (theirs !== this.id) {
      return new Failure('CLUSTER_MISMATCH', `${link.address} belongs to cluster ${theirs}, not to ${this.id}`);
    }
    link.expect(this.id);
    return undefined;
  }

  /** Refuses a keyspace, a lease or a lock of another cluster. A cluster whose nodes have named no id counts as the same. */
  checkOwner(what: string, owned: Owned | undefined, outcome?: Outcome): void {
    const theirs = owned?.clusterId;
    if (!theirs || !this.id || theirs === this.id) return;
    throw errorOf('CLUSTER_MISMATCH', `the ${what} belongs to cluster ${theirs}, not to ${this.id}`, { outcome });
  }
}

/** A node of release 0.4 names its cluster only in the map. */
async function idInMap(link: Link, ms: number): Promise<string | Failure> {
  const silence = new Failure('UNREACHABLE', `${link.address} has not named its cluster`);
  if (!link.isUsable) return silence;
  const updates = link.stream(WATCH_MAP, { parts: true });
  const first = new Promise<string | Failure>((resolve) => {
    updates.once('data', ({ clusterId }: TopologyUpdate) => resolve(clusterId));
    updates.on('error', (error: ServiceError) => resolve(failureOfStatus(link.address, error)));
  });
  const id = await within(first, ms, link.signal);
  updates.cancel();
  return id ?? silence;
}
