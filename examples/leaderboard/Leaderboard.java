import static io.meridian.client.keys.Keys.key;
import static io.meridian.client.keys.Keys.parts;

import io.meridian.client.Meridian;
import io.meridian.client.Range;

/** A leaderboard. Start a cluster with {@code meridian dev}, then run this with {@code 127.0.0.1:7170 Ann 42}. */
public class Leaderboard {
    public static void main(String[] arguments) {
        String name = arguments[1];
        long score = Long.parseLong(arguments[2]);
        try (var client = Meridian.connect(arguments[0])) {
            var rows = client.keyspace("default");

            // The row of a player holds the key of that player's entry. Negated scores sort the best entry first.
            String entry = key("board", -score, name);
            client.transact(t -> {
                t.get(rows, key("player", name)).ifPresent(old -> t.delete(rows, old.text()));
                t.put(rows, key("player", name), entry);
                t.put(rows, entry, "");
            });

            var board = Range.prefix(key("board"));
            System.out.println("rank " + (rows.count(board.to(key("board", -score))) + 1));
            rows.scan(board.limit(3)).forEach(row -> {
                var found = parts(row.key(), String.class, Long.class, String.class);
                System.out.println(-(long) found.get(1) + " " + found.get(2));
            });
        }
    }
}
