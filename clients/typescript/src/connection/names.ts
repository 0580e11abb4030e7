import { lookup } from 'node:dns/promises';
import { Failure } from '../errors.js';
import { within } from '../signals.js';

/** A look-up takes 5 seconds for each name server that is silent. */
const LOOK_UP_MS = 30_000;

/** The parts of `host:port`. An IPv6 address loses its brackets. */
export function partsOf(address: string): { host: string; port: number } {
  const [, host = '', port] = /^\[?(.*?)\]?:(\d+)$/.exec(address) ?? [];
  return { host, port: Number(port) };
}

/** The IP addresses of `host:port`, each with the port. */
export async function resolve(address: string, signal: AbortSignal): Promise<string[] | Failure> {
  const { host, port } = partsOf(address);
  const failed = (why: string): Failure => new Failure('UNREACHABLE', `${address}: the look-up has failed: ${why}`);
  const targets = lookup(host, { all: true }).then(
    (all) => all.map(({ address: ip, family }) => (family === 6 ? `[${ip}]:${port}` : `${ip}:${port}`)),
    (error: Error) => failed(error.message),
  );
  return (await within(targets, LOOK_UP_MS, signal)) ?? failed('no answer');
}
