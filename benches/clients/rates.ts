// Prints the puts and linearizable gets per second of the TypeScript library. See benches/figures/steps.py.
import { connect } from 'meridian-kv';

const KEYS = 100_000;
const CALLERS = 256;
const ROUNDS = 3;
const ROUND_MS = 2000;
const VALUE = Buffer.alloc(256, 'v');

using client = await connect(process.argv[2].split(','));
const rows = client.keyspace('rates');

async function round(call: (key: string) => Promise<unknown>): Promise<number> {
  const began = performance.now();
  let done = 0;
  const caller = async (): Promise<void> => {
    for (; performance.now() - began < ROUND_MS; done++) {
      await call(`k${Math.floor(Math.random() * KEYS)}`);
    }
  };
  await Promise.all(Array.from({ length: CALLERS }, caller));
  return (1000 * done) / (performance.now() - began);
}

async function rate(call: (key: string) => Promise<unknown>): Promise<number> {
  await round(call); // warms up the compiler
  const rates: number[] = [];
  while (rates.length < ROUNDS) rates.push(await round(call));
  return rates.sort((a, b) => a - b)[ROUNDS >> 1];
}

const put = await rate((key) => rows.put(key, VALUE));
const get = await rate(async (key) => {
  if (!(await rows.get(key))) throw new Error('a row is missing');
});
console.log(JSON.stringify({ put, get }));
