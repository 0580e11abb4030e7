/** A lone caller cannot use two replicas at once. So its turn at one lasts for this many messages on average. */
const LONE_TURN_MESSAGES = 1024;

/** Chooses among equally near replicas. The choice changes only between messages, so that bundles stay large. */
export class Turns {
  #fraction = Math.random();

  /** An index below `count`. */
  of(count: number): number {
    return Math.floor(this.#fraction * count);
  }

  noteMessage(isLone: boolean): void {
    if (!isLone || Math.random() * LONE_TURN_MESSAGES < 1) this.#fraction = Math.random();
  }
}
