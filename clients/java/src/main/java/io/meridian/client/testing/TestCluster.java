package io.meridian.client.testing;

import io.meridian.client.Keyspace;
import io.meridian.client.Meridian;
import io.meridian.client.internal.threads.Threads;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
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
    /** Runs a command until its own input is closed. The system closes that when the tests end, however they do. */
    private static final String KEEPER = "\"$@\" </dev/null & exec >&- 2>&-; read -r _; kill $!; wait";

    private final Process keeper;
    private final List<String> addresses;
    private final Meridian client;

    /** Starts a cluster. The arguments are further ones of {@code meridian dev}. */
    public TestCluster(String... arguments) {
        keeper = start(List.of("sh", "-c", KEEPER, "sh", PROGRAM, "-o", "json", "dev", "--base-port=0"), arguments);
        try {
            String line = CompletableFuture.supplyAsync(
                            () -> keeper.inputReader().lines().findFirst().orElse(""), Threads.WORKERS)
                    .completeOnTimeout("", PATIENCE.toSeconds(), TimeUnit.SECONDS)
                    .join();
            Matcher endpoints = Pattern.compile("\"endpoints\":\\[\"(.*?)\"]").matcher(line);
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

    private static Process start(List<String> fixed, String... more) {
        try {
            var command = Stream.concat(fixed.stream(), Stream.of(more)).toList();
            return new ProcessBuilder(command)
                    .redirectError(ProcessBuilder.Redirect.INHERIT)
                    .start();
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
        if (start(fixed, arguments).onExit().join().exitValue() != 0) {
            throw new IllegalStateException("the keyspace " + name + " was not created");
        }
        return client.keyspace(name);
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
