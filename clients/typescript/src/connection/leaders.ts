import { createHash } from 'node:crypto';
import { Failure, isBrief } from '../errors.js';
import type { Reply } from '../generated/meridian/v1/kv.js';
import type { LeaderRange, ListLeadersReply } from '../generated/meridian/v1/topology.js';
import { type KeyRange, Role } from '../generated/meridian/v1/types.js';
import { sleep } from '../signals.js';
import { DIAL_MS, type Dialer } from './dialer.js';
import type { Home } from './home.js';
import type { Link } from './link.js';
import { LIST_LEADERS } from './methods.js';

const LINKS_MAX = 64;
const KEYSPACES_MAX = 1024;
/** A link is closed after this time without use. */
const IDLE_MS = 60_000;
/** The pause after a fetch or a failed link. It doubles with each further failure. */
const PAUSE_MS = 1000;
const PAUSE_MAX_MS = 60_000;
const FETCH_MS = 10_000;

/** The row by which a request finds its leader. */
export interface Place {
  keyspace: string;
  key: Buffer;
}

/** The keys by which a scan or a count finds its leader. */
export interface RangePlace {
  keyspace: string;
  range: KeyRange;
  /** Where the read begins. Only nodes know that for a page token. */
  edge: 'lower' | 'upper' | 'unknown';
}

/** The leaders of one keyspace. */
interface Table {
  keyspace: string;
  leaders: ListLeadersReply | undefined;
  fetchedAt: number;
  /** Infinity during a fetch. */
  nextFetchAt: number;
  pauseMs: number;
}

/** A node that leads some partitions, or is near. */
interface Peer {
  link: Link | undefined;
  usedAt: number;
  failedAt: number;
  /** Infinity during a dial, and while there is a link. */
  nextDialAt: number;
  pauseMs: number;
}

/** Where the first attempt of a request goes. */
export interface Route {
  link: Link;
  node: bigint;
  table: Table;
}

/** The last range that begins within an upper bound. */
function lastWithin(ranges: LeaderRange[], key: Buffer, inclusive: boolean): LeaderRange | undefined {
  let low = 0;
  let high = ranges.length - 1;
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if (ranges[middle]!.start.compare(key) < Number(inclusive)) low = middle;
    else high = middle - 1;
  }
  return ranges[low];
}

/** Undefined if the first rows of a read may have several leaders. */
function leaderOf({ ranges, hashed }: ListLeadersReply, place: Place | RangePlace): LeaderRange | undefined {
  if (ranges.length <= 1) return ranges[0];
  if ('key' in place) {
    const position = hashed ? createHash('sha256').update(place.key).digest().subarray(0, 8) : place.key;
    return lastWithin(ranges, position, true);
  }
  if (hashed) return undefined;
  const { lower, upper } = place.range;
  const lowest = lower ? lastWithin(ranges, lower.key, true) : ranges[0];
  if (place.edge === 'lower') return lowest;
  const highest = upper ? lastWithin(ranges, upper.key, upper.inclusive) : ranges.at(-1);
  return place.edge === 'upper' || highest === lowest ? highest : undefined;
}

/** Whether an answer says that another node has led the request. */
function namesOtherNode({ get, write, batch, scan, count }: Reply, node: bigint): boolean {
  if (batch?.items.length) return !batch.items.some((item) => item.write?.info?.node === node);
  // A former leader answers as a follower.
  if (get?.read?.role === Role.ROLE_FOLLOWER) return true;
  const reads = (scan ?? count)?.reads;
  if (reads?.length) return !reads.some((read) => read.node === node && read.role !== Role.ROLE_FOLLOWER);
  const named = (get?.read ?? write?.info ?? batch?.transaction?.info)?.node;
  return Boolean(named) && named !== node;
}

/**
 * Knows which node leads a key, and keeps links to those nodes. That saves a hop, and is only a hint: every node answers
 * every request. So no call waits for anything here.
 */
export class Leaders {
  readonly #tables = new Map<string, Table>();
  readonly #peers = new Map<string, Peer>();

  constructor(
    private readonly home: Home,
    private readonly dialer: Dialer,
  ) {}

  /** Returns the way to the leader if it is ready. Otherwise prepares it for later calls. */
  route(place: Place | RangePlace): Route | undefined {
    const { keyspace } = place;
    const table = this.#tables.get(keyspace) ?? this.#addTable(keyspace);
    const range = table.leaders && leaderOf(table.leaders, place);
    if (!range && table.leaders?.ranges.length) return undefined;
    const address = range && table.leaders!.addresses.get(range.node);
    if (!address) return void this.#refresh(table);
    const home = this.home.link;
    const link = home?.address === address || home?.target === address ? home : this.linkTo(address);
    if (link) return { link, node: range.node, table };
    // A node whose link has failed may lead no more.
    if ((this.#peers.get(address)?.failedAt ?? 0) > table.fetchedAt) this.#refresh(table);
    return undefined;
  }

  /** Returns the link to a peer if it is up. Otherwise dials in the background. */
  linkTo(address: string): Link | undefined {
    const now = performance.now();
    const peer = this.#peers.get(address) ?? this.#addPeer(address, now);
    if (!peer) return undefined;
    peer.usedAt = now;
    if (peer.link?.isUsable) return peer.link;
    if (now >= peer.nextDialAt) void this.#keepLink(address, peer);
    return undefined;
  }

  /** The addresses of the peers. */
  addresses(): Iterable<string> {
    return this.#peers.keys();
  }

  /** Fetches the leaders again if an answer shows that they have changed. */
  check({ node, table }: Route, reply: Reply): void {
    if (namesOtherNode(reply, node)) this.#refresh(table);
  }

  #addTable(keyspace: string): Table {
    const [oldest] = this.#tables.keys();
    if (this.#tables.size >= KEYSPACES_MAX) this.#tables.delete(oldest!);
    const table = { keyspace, leaders: undefined, fetchedAt: 0, nextFetchAt: 0, pauseMs: PAUSE_MS };
    this.#tables.set(keyspace, table);
    return table;
  }

  #refresh(table: Table): void {
    if (performance.now() >= table.nextFetchAt) void this.#fetch(table);
  }

  async #fetch(table: Table): Promise<void> {
    table.nextFetchAt = Infinity;
    // While all calls go to leaders, nothing else replaces a lost home link.
    const link = this.home.link ?? (await this.home.search());
    const request = { keyspace: table.keyspace };
    const reply = link instanceof Failure ? link : await link.unary(LIST_LEADERS, request, FETCH_MS);
    const now = performance.now();
    if (reply instanceof Failure) {
      if (!isBrief(reply)) table.leaders = undefined;
      table.nextFetchAt = now + table.pauseMs;
      table.pauseMs = Math.min(2 * table.pauseMs, PAUSE_MAX_MS);
    } else {
      table.leaders = reply;
      table.fetchedAt = now;
      table.nextFetchAt = now + PAUSE_MS;
      table.pauseMs = PAUSE_MS;
    }
  }

  #addPeer(address: string, now: number): Peer | undefined {
    for (const [known, { usedAt, nextDialAt }] of this.#peers) {
      if (nextDialAt < Infinity && now - usedAt >= IDLE_MS) this.#peers.delete(known);
    }
    if (this.#peers.size >= LINKS_MAX) return undefined;
    const peer = { link: undefined, usedAt: now, failedAt: 0, nextDialAt: 0, pauseMs: PAUSE_MS };
    this.#peers.set(address, peer);
    return peer;
  }

  /** Dials a peer, and keeps its link until it fails or is not used any more. */
  async #keepLink(address: string, peer: Peer): Promise<void> {
    peer.nextDialAt = Infinity;
    const link = await this.dialer.dial(address, DIAL_MS);
    if (!(link instanceof Failure)) {
      link.onAlarm = (cause) => link.close(cause);
      if (link.trouble) link.close(link.trouble);
      else peer.pauseMs = PAUSE_MS;
      peer.link = link;
      while (await sleep(peer.usedAt + IDLE_MS - performance.now(), link.signal)) {
        if (performance.now() - peer.usedAt < IDLE_MS) continue;
        link.retire(Infinity);
        this.#peers.delete(address);
        return;
      }
    }
    peer.link = undefined;
    peer.failedAt = performance.now();
    peer.nextDialAt = peer.failedAt + peer.pauseMs;
    peer.pauseMs = Math.min(2 * peer.pauseMs, PAUSE_MAX_MS);
  }
}
