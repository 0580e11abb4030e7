/**
 * Clusters for tests. They run the program that `MERIDIAN_PROGRAM` names, else that of the package
 * `meridian-kv-server`, else `meridian` from the path.
 *
 * @module
 */
import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { createRequire } from 'node:module';
import { resolve } from 'node:path';
import { createInterface } from 'node:readline';
import { promisify } from 'node:util';
import { type Client, type Keyspace, connect } from './index.js';
import { type Key, keyOf } from './options.js';
import { within } from './signals.js';

/** Machines that run tests are often busy. */
const PATIENCE_MS = 60_000;
/** Passes its input to a command, and stops that when the input is closed. The system closes it when the tests end. */
const KEEPER = `trap 'kill $!' USR1; exec 3<&0; { cat <&3; kill -USR1 $$; } 2>&- | "$@" & exec >&- 2>&-; wait; wait`;

/** Three nodes on free ports, with all their data in memory. */
export interface Cluster extends AsyncDisposable {
  readonly addresses: string[];
  /** A client that is connected to them. */
  readonly client: Client;
  /** Creates a keyspace. The arguments are further ones of `meridian keyspace create`. */
  createKeyspace(name: string, ...args: string[]): Promise<Keyspace>;
  /** Ends a node as a crash would. `node` is an index of `addresses`. */
  kill(node: number): Promise<void>;
  /** Starts a killed node. If all nodes run then, waits until the cluster is healthy. */
  start(node: number): Promise<void>;
  /** Splits the partition that has a key, as the cluster does when a keyspace grows. The key begins the new partition. */
  split(keyspace: string, at: Key): Promise<void>;
  /** Closes the client, and waits until the nodes have ended. */
  stop(): Promise<void>;
}

function installedProgram(): string {
  try {
    return require.resolve('meridian-kv-server/meridian');
  } catch {
    return programBesideBundle();
  }
}

/** A bundle that is an ES module has no `require`. It is the script of the process. */
function programBesideBundle(): string {
  try {
    return createRequire(resolve(process.argv[1] ?? 'script')).resolve('meridian-kv-server/meridian');
  } catch {
    return 'meridian';
  }
}

/** Starts a cluster. The arguments are further ones of `meridian dev`. */
export async function startCluster(...args: string[]): Promise<Cluster> {
  const program = process.env['MERIDIAN_PROGRAM'] || installedProgram();
  const env = { ...process.env, MERIDIAN_DEV_COMMANDS: '1' };
  const keeper = spawn('sh', ['-c', KEEPER, 'sh', program, '-o', 'json', 'dev', '--base-port=0', ...args], { env });
  const closed = once(keeper, 'close');
  let [said, client]: [string, Client?] = [''];
  keeper.stderr.on('data', (text: Buffer) => (said = (said + text.toString()).slice(-4096)));
  const stop = async (): Promise<void> => {
    client?.close();
    keeper.stdin.end();
    await closed;
  };

  const lines = createInterface(keeper.stdout)[Symbol.asyncIterator]();
  const nextLine = async () => (await within(lines.next(), PATIENCE_MS))?.value;
  // After a failed write, no answer comes.
  keeper.stdin.on('error', () => {});
  const ask = async (command: string): Promise<void> => {
    keeper.stdin.write(`${command}\n`);
    const answer = await nextLine();
    if (answer !== 'ok') throw new Error(answer ?? 'the cluster does not answer');
  };
  const kill = (node: number) => ask(`kill ${node}`);
  const start = (node: number) => ask(`start ${node}`);
  const split = async (keyspace: string, at: Key) =>
    ask(`split ${Buffer.from(keyspace).toString('hex')} ${keyOf(at).toString('hex')}`);

  const line = await nextLine();
  try {
    if (!line) throw new Error('is `meridian` on the path, in MERIDIAN_PROGRAM, or in the package meridian-kv-server?');
    const { endpoints } = JSON.parse(line) as { endpoints: string[] };
    const connected = (client = await connect(endpoints, { timeoutMs: PATIENCE_MS }));
    const createKeyspace = async (name: string, ...more: string[]): Promise<Keyspace> => {
      const fixed = ['--endpoints', endpoints.join(), '--deadline', '1m', 'keyspace', 'create', name];
      await promisify(execFile)(program, [...fixed, ...more]);
      return connected.keyspace(name);
    };
    return { addresses: endpoints, client, createKeyspace, kill, start, split, stop, [Symbol.asyncDispose]: stop };
  } catch (cause) {
    await stop();
    throw new Error(`the cluster did not start: ${(cause as Error).message} ${said}`, { cause });
  }
}
