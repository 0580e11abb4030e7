import type { Link } from '../connection/link.js';

/** Nodes send a reply at least every 10 s. */
export const PATIENCE_S = 30;
/** If the link has received this much meanwhile, a large part may be on its way, and the wait begins again. */
const BUSY_BYTES = 256 << 10;
const EXTENSIONS_MAX = 4;

/** Limits a wait for the progress of a watch. It counts ticks, so that a paused process does not use up the time. */
export class Patience implements Disposable {
  isOver = false;
  readonly #timer = setInterval(() => this.#tick(), 1000);
  #seconds = 0;
  #extensions = 0;
  #link: Link | undefined;
  #received = 0;

  constructor(private readonly onOver: () => void) {}

  /** Names the link on which the replies arrive. */
  listenTo(link: Link | undefined): void {
    this.#link = link;
    this.#received = link?.wire.received ?? 0;
  }

  noteProgress(): void {
    this.#extensions = 0;
    this.#beginAgain();
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer);
  }

  #beginAgain(): void {
    this.#seconds = 0;
    this.listenTo(this.#link);
  }

  #tick(): void {
    if (++this.#seconds < PATIENCE_S) return;
    const isBusy = (this.#link?.wire.received ?? 0) - this.#received >= BUSY_BYTES;
    if (isBusy && this.#extensions++ < EXTENSIONS_MAX) return this.#beginAgain();
    this.isOver = true;
    this.onOver();
  }
}
