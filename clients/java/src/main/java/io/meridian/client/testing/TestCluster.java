package io.meridian.client.testing;

import com.google.protobuf.ByteString;
import io.meridian.client.Keyspace;
import io.meridian.client.Meridian;
import io.meridian.client.internal.threads.Threads;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * A cluster for tests: three nodes on free ports, with all their data in memory. It runs the command {@code meridian}
 * from the path, or the one that {@code MERIDIAN_PROGRAM} names.
 */
public final class TestCluster implements AutoCloseable {
    private static final String PROGRAM = System.getenv().getOrDefault("MERIDIAN_PROGRAM", "meridian");
    /** Machines that run tests are often busy. */
    private static final Duration PATIENCE = Duration.ofMinutes(1);
    /** Passes its input to a command, and stops that when the input is closed. The system closes it when the tests end. */
    private static final String KEEPER =
            "trap 'kill $!' USR1; exec 3<&0; { cat <&3; kill -USR1 $$; } 2>&- | \"$@\" & exec >&- 2>&-; wait; wait";

    private final Process keeper;
    private final List<String> addresses;
    private final Meridian client;

    /** Starts a cluster. The arguments are further ones of {@code meridian dev}. */
    public TestCluster(String... arguments) {
        keeper = spawn(List.of("sh", "-c", KEEPER, "sh", PROGRAM, "-o", "json", "dev", "--base-port=0"), arguments);
        try {
            Matcher endpoints = Pattern.compile("\"endpoints\":\\[\"(.*?)\"]").matcher(nextLine());
            if (!endpoints.find()) {
                throw new IllegalStateException(
                        "the cluster did not start; is `meridian` on the path, or in MERIDIAN_PROGRAM?");
            }
            addresses = List.of(endpoints.group(1).split("\",\""));
            client = Meridian.builder(addresses).timeout(PATIENCE).connect();
        } catch (RuntimeException error) {
            stop();
            throw error;
        }
    }

    /** Empty if the cluster has ended, or takes too long. */
    private String nextLine() {
        return CompletableFuture.supplyAsync(
                        () -> keeper.inputReader().lines().findFirst().orElse(""), Threads.WORKERS)
                .completeOnTimeout("", PATIENCE.toSeconds(), TimeUnit.SECONDS)
                .join();
    }

    private static Process spawn(List<String> fixed, String... more) {
        try {
            var command = Stream.concat(fixed.stream(), Stream.of(more)).toList();
            var builder = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT);
            builder.environment().put("MERIDIAN_DEV_COMMANDS", "1");
            return builder.start();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** The addresses of the nodes. */
    public List<String> addresses() {
        return addresses;
    }

    /** A client that is connected to them. */
    public Meridian client() {
        return client;
    }

    /** Creates a keyspace. The arguments are further ones of {@code meridian keyspace create}. */
    public Keyspace<String> createKeyspace(String name, String... arguments) {
        var fixed = List.of(
                PROGRAM, "--endpoints", String.join(",", addresses), "--deadline", "1m", "keyspace", "create", name);
        if (spawn(fixed, arguments).onExit().join().exitValue() != 0) {
            throw new IllegalStateException("the keyspace " + name + " was not created");
        }
        return client.keyspace(name);
    }

    /** Ends a node as a crash would. {@code node} is an index of {@link #addresses}. */
    public void kill(int node) {
        ask("kill " + node);
    }

    /** Starts a killed node. If all nodes run then, waits until the cluster is healthy. */
    public void start(int node) {
        ask("start " + node);
    }

    /** Splits the partition that has a key, as the cluster does when a keyspace grows. The key begins the new partition. */
    public void split(String keyspace, ByteString at) {
        ask("split " + hex(ByteString.copyFromUtf8(keyspace)) + " " + hex(at));
    }

    /** The same for a key that is text. */
    public void split(String keyspace, String at) {
        split(keyspace, ByteString.copyFromUtf8(at));
    }

    /** The same for a keyspace of integers. */
    public void split(String keyspace, long at) {
        split(keyspace, ByteString.fromHex(HexFormat.of().toHexDigits(at)));
    }

    private static String hex(ByteString bytes) {
        return HexFormat.of().formatHex(bytes.toByteArray());
    }

    private synchronized void ask(String command) {
        try {
            keeper.outputWriter().append(command).append('\n').flush();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }

        String answer = nextLine();
        if (!answer.equals("ok")) {
            throw new IllegalStateException(answer.isEmpty() ? "the cluster does not answer" : answer);
        }
    }

    private void stop() {
        try {
            keeper.getOutputStream().close();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        keeper.onExit().join();
    }

    /** Closes the client, and waits until the nodes have ended. */
    @Override
    public void close() {
        client.close();
        stop();
    }
}
