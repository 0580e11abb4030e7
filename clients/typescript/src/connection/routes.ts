import type { Reply } from '../generated/meridian/v1/kv.js';
import { type ReadInfo, Role } from '../generated/meridian/v1/types.js';
import type { Dialer } from './dialer.js';
import type { Home } from './home.js';
import { Leaders } from './leaders.js';
import type { Link } from './link.js';
import { Nearest } from './nearest.js';
import type { Part, Place, RangePlace } from './table.js';

/** After a replica has failed a weak read, its node chooses the replicas for this long. It knows which ones lag. */
const SUSPECT_MS = 5000;

/** Which replica should answer. */
export type Serve = 'leader' | 'leader or nearer' | 'nearest';

/** The way of the first attempt of a request. */
export class Route {
  /** Whether the request names its partition, which saves the node much work. A failure resets it. */
  namesPartition = false;

  constructor(
    /** Undefined: the home link. */
    readonly link: Link | undefined,
    /** The partition of the first row. */
    readonly part: Part | undefined,
    /** Which replica the node has. With `unknown`, it chooses one itself. */
    readonly replica: 'leader' | 'member' | 'unknown',
  ) {}

  /** Fetches the table again if an answer shows that it has changed. */
  check(reply: Reply): void {
    if (this.part && !this.#expects(this.part, reply)) this.part.table.refresh();
  }

  /** The named partition has not answered. It may have been split or moved. */
  fail(): void {
    this.namesPartition = false;
    this.part?.table.refresh();
    if (this.link && this.replica === 'member') this.link.suspectUntil = performance.now() + SUSPECT_MS;
  }

  #expects(part: Part, { get, batchGet, write, batch, scan, count }: Reply): boolean {
    const read = (get ?? batchGet?.items[0])?.read;
    if (read) return this.#expectsRead(part, read);
    const reads = (scan ?? count)?.reads;
    if (reads?.length) return reads.some((one) => this.#expectsRead(part, one));
    if (batch?.items.length) return batch.items.some((item) => item.write?.info?.node === part.led?.node);
    const named = (write ?? batch?.transaction)?.info?.node;
    return !named || named === part.led?.node;
  }

  #expectsRead(part: Part, { node, role, partition, epoch }: ReadInfo): boolean {
    // A former leader answers as a follower.
    if (this.replica === 'leader') return node === part.led?.node && role !== Role.ROLE_FOLLOWER;
    if (role === Role.ROLE_LEADER && node !== part.led?.node) return false;
    return partition === part.id && (epoch?.members ?? 0n) <= (part.epoch?.members ?? 0n);
  }
}

/** Decides between the leader of a partition and its nearest members. A request without a route goes home. */
export class Routes {
  readonly #leaders: Leaders;
  readonly #nearest: Nearest;

  constructor(home: Home, dialer: Dialer) {
    this.#leaders = new Leaders(home, dialer);
    this.#nearest = new Nearest(home, this.#leaders, dialer);
  }

  choose(place: Place | RangePlace, serve: Serve): Route | undefined {
    const table = this.#leaders.table(place.keyspace);
    const part = table?.partOf(place);
    if (!table || serve === 'leader' || part?.replicas.length === 1) return part && this.#toLeader(part);
    if (!part || serve === 'nearest') return this.#toNear(this.#nearest.link(part?.members), part);
    const route = this.#toLeader(part);
    const near = route?.link && this.#nearest.insteadOf(route.link, part.members);
    // A follower gets only a read index from the leader, so the rows cross one link.
    return near ? this.#toNear(near, part) : route;
  }

  /** Allows for absent rows. A follower may only lag, so its node must confirm an eventual get that finds none. */
  chooseForEventualGet(place: Place): Route | undefined {
    const route = this.choose(place, 'nearest');
    if (route?.replica !== 'member' || !route.part?.table.waryGets) return route;
    const { link, part } = route;
    part.table.waryGets--;
    return this.#nearest.isNear(part.leaderAddress, part.members)
      ? this.#toLeader(part)
      : new Route(link, part, 'unknown');
  }

  #toLeader(part: Part): Route | undefined {
    const link = this.#leaders.linkToLeader(part);
    return link && new Route(link, part, 'leader');
  }

  #toNear(link: Link | undefined, part: Part | undefined): Route {
    if (!link) return new Route(undefined, part, 'unknown');
    const isSuspect = link.suspectUntil > 0 && link.suspectUntil > performance.now();
    return new Route(link, part, part?.members && !isSuspect ? 'member' : 'unknown');
  }
}
