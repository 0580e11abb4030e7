import { setImmediate as nextTurn } from 'node:timers/promises';
import v8 from 'node:v8';

const nothing = (): void => {};

/** Keeps Node.js from ending the process if the promise is rejected and nobody waits for it. */
const markHandled = (promise: Promise<unknown>): void => void Promise.prototype.then.call(promise, nothing, nothing);

/**
 * Marks as handled the promises that are settled by the current microtasks. Call it at the start of a turn of the event
 * loop, so that these are only the consequences of what the caller does next.
 */
function markConsequencesHandled(): void {
  const settled: Promise<unknown>[] = [];
  try {
    const stop = v8.promiseHooks.onSettled((promise) => settled.push(promise)) as () => void;
    // Node.js runs this after the microtasks, and before it looks for unhandled rejections.
    process.nextTick(() => {
      stop();
      settled.forEach(markHandled);
    });
  } catch {
    // Other runtimes have no promise hooks. The promises of the reads themselves are marked all the same.
  }
}

/**
 * The reads of a run that have not ended for its function.
 *
 * After `const a = load(t), b = load(t); await a; await b`, a conflict rejects both promises, and the function never gets
 * to `b`. Node.js would end the process for that. The transaction reports or retries each error of a read itself, so all
 * promises that the error rejects are marked as handled.
 */
export class OpenReads {
  /** Each read with the function that rejects it. */
  readonly #open = new Map<Promise<unknown>, (error: unknown) => void>();

  /** Returns the promise for the function. */
  add<T>(result: Promise<T>): Promise<T> {
    let resolve: (value: T) => void = nothing;
    let reject: (error: unknown) => void = nothing;
    const read = new Promise<T>((...settlers) => ([resolve, reject] = settlers));
    markHandled(read);
    this.#open.set(read, reject);
    const succeed = (value: T): void => {
      this.#open.delete(read);
      resolve(value);
    };
    result.then(succeed, (error: unknown) => this.#failAll(error));
    return read;
  }

  /** Reads run one after the other, and all fail after the first error. */
  async #failAll(error: unknown): Promise<void> {
    await nextTurn();
    if (this.#open.size === 0) return;
    markConsequencesHandled();
    for (const reject of this.#open.values()) reject(error);
    this.#open.clear();
  }
}
