// The operations that need no client.
import { Float, Int, endOf, key, parts } from 'meridian-kv';
import { type Cluster, startCluster } from 'meridian-kv/testing';

function unlessRefused<T>(call: () => T): T | null {
  try {
    return call();
  } catch (error) {
    if (error instanceof TypeError) return null;
    throw error;
  }
}

export function keyOf([first, integer, bits, last]: string[]) {
  const [float] = new Float64Array(BigUint64Array.of(BigInt(bits)).buffer);
  return unlessRefused(() => key(first, Int(BigInt(integer)), Float(float), last));
}

export const boundAfter = ([first, integer]: string[]) => endOf(first, Int(BigInt(integer)));

export function partsOf(whole: Buffer) {
  return unlessRefused(() => {
    const [first, integer, float, last] = parts(whole, String, Int, Float, String);
    return [first, integer, new BigUint64Array(Float64Array.of(float).buffer)[0], last];
  });
}

let cluster: Cluster;

export async function useTestCluster(verb: string, node: number, key: string) {
  if (verb === 'new') cluster = await startCluster();
  if (verb === 'kill') await cluster.kill(node);
  if (verb === 'start') await cluster.start(node);
  if (verb === 'split') await cluster.split('default', key);
  if (verb === 'stop') await cluster.stop();
  return cluster.addresses;
}
