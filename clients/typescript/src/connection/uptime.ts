import { uptime } from 'node:os';

/** A smaller step between the wall clock and the monotonic one is noise. */
const STEP_MS_MIN = 50;

/** How far two other clocks were ahead of `performance.now()` at the last step. */
let ahead: { wall: number; boot: number } | undefined;
let sleptMs = 0;

function bootAhead(): number {
  try {
    return uptime() * 1000 - performance.now();
  } catch {
    // A sandbox has refused.
    return NaN;
  }
}

/**
 * As `performance.now()`, but goes on while the machine is suspended.
 *
 * A suspension makes the wall clock jump, and so does setting it. The uptime of the system tells the two apart. It is read
 * only then, because that opens a file.
 */
export function uptimeMs(): number {
  const wall = Date.now() - performance.now();
  ahead ??= { wall, boot: bootAhead() };
  if (Math.abs(wall - ahead.wall) > STEP_MS_MIN) {
    const boot = bootAhead();
    const step = boot - ahead.boot;
    // On macOS the uptime has whole seconds, so a step can seem to go back.
    sleptMs += Math.max(0, Number.isNaN(step) ? wall - ahead.wall : step);
    ahead = { wall, boot };
  }
  return performance.now() + sleptMs;
}
