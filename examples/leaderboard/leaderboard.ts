// A leaderboard. Start a cluster with `meridian dev`, compile, and run `node leaderboard.js 127.0.0.1:7170 Ann 42`.
import { Int, connect, key, parts } from 'meridian-kv';

const [address = '', name = '', score] = process.argv.slice(2);
const negated = Int(-Number(score));
using client = await connect(address);
const rows = client.keyspace('default');

// The row of a player holds the key of that player's entry. Negated scores sort the best entry first.
await client.transaction(async (t) => {
  const old = await t.get(rows, key('player', name));
  if (old) t.delete(rows, old.value);
  t.put(rows, key('player', name), key('board', negated, name));
  t.put(rows, key('board', negated, name), '');
});

console.log(`rank ${1 + (await rows.count({ prefix: key('board'), to: key('board', negated) }))}`);
for await (const row of rows.scan({ prefix: key('board'), limit: 3 })) {
  const [, points, player] = parts(row.key, String, Int, String);
  console.log(`${-points} ${player}`);
}
