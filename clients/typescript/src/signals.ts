const listeners = new WeakMap<AbortSignal, Set<() => void>>();
const nothing = (): void => {};

/** Calls a function when a signal aborts, or at once if it has. Thousands of calls can share a signal. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return nothing;
  let all = listeners.get(signal);
  if (!all) {
    const added = (all = new Set());
    listeners.set(signal, added);
    signal.addEventListener('abort', () => added.forEach((call) => call()), { once: true });
  }
  all.add(listener);
  return () => all.delete(listener);
}

/** A controller that also aborts with any of these signals. Abort it to release it. */
export function controllerOf(...signals: (AbortSignal | undefined)[]): AbortController {
  const controller = new AbortController();
  for (const signal of signals) {
    const stop = onAbort(signal, () => controller.abort(signal?.reason));
    onAbort(controller.signal, stop);
  }
  return controller;
}

/** Waits for a promise. The result is undefined if the time has passed before, or if a signal has aborted. */
export async function within<T>(
  promise: Promise<T> | undefined,
  ms: number,
  ...signals: (AbortSignal | undefined)[]
): Promise<T | undefined> {
  let timer: NodeJS.Timeout | undefined;
  let stops: (() => void)[] = [];
  try {
    return await new Promise((resolve, reject) => {
      promise?.then(resolve, reject);
      // Node.js takes a longer time for 1 ms.
      timer = setTimeout(() => resolve(undefined), Math.min(Math.max(Math.ceil(ms), 0), 2 ** 31 - 1));
      stops = signals.map((signal) => onAbort(signal, () => resolve(undefined)));
    });
  } finally {
    clearTimeout(timer);
    stops.forEach((stop) => stop());
  }
}

/** Returns false as soon as a signal has aborted. */
export async function sleep(ms: number, ...signals: (AbortSignal | undefined)[]): Promise<boolean> {
  await within(undefined, ms, ...signals);
  return !signals.some((signal) => signal?.aborted);
}
