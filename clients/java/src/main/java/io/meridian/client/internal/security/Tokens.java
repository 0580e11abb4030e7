package io.meridian.client.internal.security;

import io.meridian.client.MeridianException;
import io.meridian.client.internal.Errors;
import io.meridian.client.internal.threads.Threads;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The source of a client's token: a text, a file or a function. */
public final class Tokens {
    /** A token is mrd1.ID.SECRET.PIN. PIN is the SHA-256 of the public key of the CA, and may be missing. */
    private static final Pattern TOKEN =
            Pattern.compile("mrd1\\.\\p{Alnum}+\\.\\p{Alnum}+(?:\\.(\\p{XDigit}{64})(?:\\.\\p{Graph}*)?)?");
    /** The limit for a file with a token or with certificates. A wrong path must not fill the memory. */
    private static final int FILE_BYTES_MAX = 16 << 20;

    /** The pin is null if the token has none. Both are null for a client without a token. */
    public record Token(String text, String pin) {
        @Override
        public String toString() {
            return "Token";
        }
    }

    private final Supplier<String> source;
    private CompletableFuture<Token> reading;

    /** Uses the first source that is not null. */
    public Tokens(Callable<String> function, Path file, String text) {
        if (function != null) {
            source = () -> call(function);
        } else if (file != null) {
            source = () -> readText("token", file);
        } else {
            source = () -> text;
        }
    }

    /** Reads the source, or joins a read that is under way. */
    public synchronized CompletableFuture<Token> read() {
        if (reading == null || reading.isDone()) {
            reading = CompletableFuture.supplyAsync(() -> parse(source.get()), Threads.WORKERS);
        }
        return reading;
    }

    private static String call(Callable<String> function) {
        try {
            return String.valueOf(function.call());
        } catch (Exception thrown) {
            // The message of the program's exception may have a secret.
            MeridianException error = Errors.passing(
                    "UNAUTHENTICATED",
                    "the source of the token has thrown " + thrown.getClass().getName());
            error.initCause(thrown);
            throw error;
        }
    }

    private static Token parse(String text) {
        if (text == null) {
            return new Token(null, null);
        }
        Matcher parts = TOKEN.matcher(strip(text));
        if (!parts.matches()) {
            throw Errors.invalid(
                    "token", "this is no token: it must have the form mrd1.ID.SECRET.PIN; save a file as UTF-8");
        }
        return new Token(parts.group(), parts.group(1));
    }

    /** Removes the white space around a token or PEM text. Java's decoders leave a byte-order mark in the text. */
    static String strip(String text) {
        return text.replaceFirst("^\uFEFF", "").strip();
    }

    /** Reads a file of UTF-8. Invalid bytes become U+FFFD, which no token or certificate has. */
    static String readText(String field, Path path) {
        try (var file = Files.newInputStream(path)) {
            byte[] bytes = file.readNBytes(FILE_BYTES_MAX + 1);
            if (bytes.length > FILE_BYTES_MAX) {
                throw Errors.invalid(field, path + " is larger than " + (FILE_BYTES_MAX >> 20) + " MiB");
            }
            return new String(bytes, StandardCharsets.UTF_8);
        } catch (IOException error) {
            throw Errors.invalid(field, error.toString());
        }
    }
}
