import type { Wire } from './wire.js';

/** The period of the timer that calls `tick`. */
export const TICK_MS = 50;
/** A link is silent after this time and three round trips. Nodes send a heartbeat every 250 ms. */
const SILENT_MS = 1500;
const ROUND_TRIP_MAX_MS = 2000;
/** The time for a large answer on a thin link, if only whole messages can be seen. */
const DOWNLOAD_MS = 10_000;

/** Measures for how long a link has expected a byte in vain. The timeouts of callers play no part in it. */
export class Health {
  silenceMs = 0;
  /** The lowest time of a ping. */
  roundTripMs = ROUND_TRIP_MAX_MS;
  /** Something was sent, and no byte has arrived since. */
  isOwed = false;
  #received = 0;
  #tickedAt = 0;

  constructor(private readonly wire: Wire) {}

  get isSilent(): boolean {
    const downloadMs = this.wire.countsBytes ? 0 : DOWNLOAD_MS;
    return this.silenceMs >= SILENT_MS + 3 * this.roundTripMs + downloadMs;
  }

  noteSend(): void {
    this.#hasHeard();
    this.isOwed = true;
  }

  notePing(ms: number): void {
    this.roundTripMs = Math.min(this.roundTripMs, ms);
  }

  tick(now: number, hasAttempts: boolean): void {
    // A late tick means that this process was paused or blocked. That says nothing about the node.
    const elapsed = Math.min(now - this.#tickedAt, 2 * TICK_MS);
    this.#tickedAt = now;
    if (!this.#hasHeard() && (this.isOwed || hasAttempts)) this.silenceMs += elapsed;
  }

  /** Whether bytes have arrived since the last call. They end the silence. */
  #hasHeard(): boolean {
    const { received } = this.wire;
    if (received === this.#received) return false;
    this.#received = received;
    this.silenceMs = 0;
    this.isOwed = false;
    return true;
  }
}
