import com.google.protobuf.ByteString;
import io.meridian.client.Keyspace;
import io.meridian.client.Range;
import io.meridian.client.internal.routing.TextKeys;
import io.meridian.client.keys.Keys;
import io.meridian.client.testing.TestCluster;
import java.util.List;

/** The operations that need no client. */
final class Local {
    private static volatile TestCluster cluster;

    private Local() {}

    static String keyOf(List<String> parts) {
        double number = Double.longBitsToDouble(Long.parseUnsignedLong(parts.get(2)));
        try {
            return Keys.key(parts.get(0), Long.parseLong(parts.get(1)), number, parts.get(3));
        } catch (IllegalArgumentException refused) {
            return null;
        }
    }

    static String endOf(List<String> parts) {
        return Keys.endOf(parts.get(0), Long.parseLong(parts.get(1)));
    }

    /** Null if the text is refused. */
    static Long countText(Keyspace<String> rows, String role, String text) {
        try {
            return rows.count(role.equals("prefix") ? Range.prefix(text) : Range.only(text));
        } catch (IllegalArgumentException refused) {
            return null;
        }
    }

    static List<Object> partsOf(ByteString key) {
        try {
            var parts = Keys.parts(TextKeys.decode(key), String.class, Long.class, Double.class, String.class);
            String bits = Long.toUnsignedString(Double.doubleToLongBits((double) parts.get(2)));
            return List.of(parts.get(0), parts.get(1).toString(), bits, parts.get(3));
        } catch (IllegalArgumentException refused) {
            return null;
        }
    }

    static List<String> useTestCluster(String verb, int node, String key) {
        switch (verb) {
            case "kill" -> cluster.kill(node);
            case "start" -> cluster.start(node);
            case "split" -> cluster.split("default", key);
            case "stop" -> cluster.close();
            default -> cluster = new TestCluster();
        }
        return cluster.addresses();
    }
}
