// Gets of the client and plain gRPC calls take turns at one node. Both use the same generated code. See gets.sh.
import { Client, credentials } from '@grpc/grpc-js';
import { connect } from 'meridian-kv';
import { GetReply, GetRequest } from './node_modules/meridian-kv/dist/generated/meridian/v1/kv.js';

const [KEYS, CALLERS, ROUNDS, ROUND_MS] = [100_000, 256, 3, 3000];
const address = process.argv[2];
using client = await connect([address]);
const [rows, channel] = [client.keyspace('default'), new Client(address, credentials.createInsecure())];

const plainGet = (key: string): Promise<unknown> =>
  new Promise((resolve, reject) =>
    channel.makeUnaryRequest(
      '/meridian.v1.Kv/Get',
      (request: GetRequest) => Buffer.from(GetRequest.encode(request).finish()),
      (bytes) => GetReply.decode(bytes),
      GetRequest.create({ key: Buffer.from(key) }),
      { deadline: Date.now() + 10_000 },
      (error, reply) => (error ? reject(error) : resolve(reply?.row)),
    ),
  );

async function round(get: (key: string) => Promise<unknown>): Promise<{ rate: number; micros: number }> {
  const [began, cpu] = [performance.now(), process.cpuUsage()];
  let done = 0;
  const caller = async (): Promise<void> => {
    for (; performance.now() - began < ROUND_MS; done++) {
      if (!(await get(`k${Math.floor(Math.random() * KEYS)}`))) throw new Error('a row is missing');
    }
  };
  await Promise.all(Array.from({ length: CALLERS }, caller));
  const { user, system } = process.cpuUsage(cpu);
  return { rate: (1000 * done) / (performance.now() - began), micros: (user + system) / done };
}

for (let first = 0; first < KEYS; first += 100) {
  await rows.batch(Array.from({ length: 100 }, (_, at) => ({ put: `k${first + at}`, value: 'v'.repeat(256) })));
}
const rounds = [];
for (let count = 0; count <= ROUNDS; count++) {
  rounds.push({ client: await round((key) => rows.get(key)), 'plain gRPC': await round(plainGet) });
}
// The first round only warms up the compiler.
rounds.shift();
for (const side of ['client', 'plain gRPC'] as const) {
  const { rate, micros } = rounds.map((one) => one[side]).sort((a, b) => a.rate - b.rate)[ROUNDS >> 1];
  console.log(`  ${side}: ${rate.toFixed()} gets per second, ${micros.toFixed(1)} us of this process for each`);
}
channel.close();
