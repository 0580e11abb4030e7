import { Failure, isBrief } from '../errors.js';
import { ListLeadersReply, ListPartitionsReply } from '../generated/meridian/v1/topology.js';
import { sleep } from '../signals.js';
import { DIAL_MS, type Dialer } from './dialer.js';
import type { Home } from './home.js';
import type { Link } from './link.js';
import { LIST_LEADERS, LIST_PARTITIONS } from './methods.js';
import { type Part, Table } from './table.js';

export const LINKS_MAX = 256;
const KEYSPACES_MAX = 1024;
/** A link is closed after this time without use. */
const IDLE_MS = 60_000;
/** The pause after a fetch or a failed link. It doubles with each further failure. */
const PAUSE_MS = 1000;
const PAUSE_MAX_MS = 60_000;
const FETCH_MS = 10_000;

/** The table of one keyspace, and when it may be fetched again. */
interface List {
  keyspace: string;
  table: Table | undefined;
  /** Infinity during a fetch. */
  nextFetchAt: number;
  pauseMs: number;
}

/** A node that has some rows, or is near. */
interface Peer {
  link: Link | undefined;
  usedAt: number;
  failedAt: number;
  /** Infinity during a dial, and while there is a link. */
  nextDialAt: number;
  pauseMs: number;
}

/**
 * Knows which nodes have a key, and keeps links to those nodes. That saves a hop, and is only a hint: every node answers
 * every request. So no call waits for anything here.
 */
export class Leaders {
  readonly #lists = new Map<string, List>();
  readonly #peers = new Map<string, Peer>();

  constructor(
    private readonly home: Home,
    private readonly dialer: Dialer,
  ) {}

  /** Undefined until the first fetch has ended. */
  table(keyspace: string): Table | undefined {
    const list = this.#lists.get(keyspace) ?? this.#addList(keyspace);
    if (!list.table?.parts.length) this.#refresh(list);
    return list.table;
  }

  /** Returns the link to the leader if it is ready. Otherwise prepares it for later calls. */
  linkToLeader({ leaderAddress, table }: Part): Link | undefined {
    if (!leaderAddress) return void table.refresh();
    const link = this.linkTo(leaderAddress);
    // A node whose link has failed may lead no more.
    if (!link && (this.#peers.get(leaderAddress)?.failedAt ?? 0) > table.fetchedAt) table.refresh();
    return link;
  }

  /** Returns the link to a node if it is up. Otherwise dials in the background. */
  linkTo(address: string): Link | undefined {
    if (this.#isHome(address)) return this.home.link;
    const now = performance.now();
    const peer = this.#peers.get(address) ?? this.#addPeer(address, now);
    if (!peer) return undefined;
    peer.usedAt = now;
    if (peer.link?.isUsable) return peer.link;
    if (now >= peer.nextDialAt) void this.#keepLink(address, peer);
    return undefined;
  }

  /** Returns the link to a node if it is up, and dials nothing. */
  openLink(address: string): Link | undefined {
    const link = this.#isHome(address) ? this.home.link : this.#peers.get(address)?.link;
    return link?.isUsable ? link : undefined;
  }

  #isHome(address: string): boolean {
    const home = this.home.link;
    return home?.address === address || home?.target === address;
  }

  #addList(keyspace: string): List {
    const [oldest] = this.#lists.keys();
    if (this.#lists.size >= KEYSPACES_MAX) this.#lists.delete(oldest!);
    const list = { keyspace, table: undefined, nextFetchAt: 0, pauseMs: PAUSE_MS };
    this.#lists.set(keyspace, list);
    return list;
  }

  #refresh(list: List): void {
    if (performance.now() >= list.nextFetchAt) void this.#replaceTable(list);
  }

  async #replaceTable(list: List): Promise<void> {
    list.nextFetchAt = Infinity;
    const refresh = (): void => this.#refresh(list);
    const table = await this.#fetch(list.keyspace, refresh);
    const now = performance.now();
    if (table instanceof Failure) {
      if (!isBrief(table)) list.table = new Table(ListLeadersReply.create(), ListPartitionsReply.create(), refresh);
      list.nextFetchAt = now + list.pauseMs;
      list.pauseMs = Math.min(2 * list.pauseMs, PAUSE_MAX_MS);
    } else {
      list.table = table;
      list.nextFetchAt = now + PAUSE_MS;
      list.pauseMs = PAUSE_MS;
    }
  }

  async #fetch(keyspace: string, refresh: () => void): Promise<Table | Failure> {
    // While all calls go to leaders, nothing else replaces a lost home link.
    const link = this.home.link ?? (await this.home.search());
    if (link instanceof Failure) return link;
    const [leaders, partitions] = await Promise.all([
      link.unary(LIST_LEADERS, { keyspace }, FETCH_MS),
      // For this method, no name would mean all keyspaces.
      link.unary(LIST_PARTITIONS, { keyspace: keyspace || 'default' }, FETCH_MS),
    ]);
    if (leaders instanceof Failure) return leaders;
    return partitions instanceof Failure ? partitions : new Table(leaders, partitions, refresh);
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
