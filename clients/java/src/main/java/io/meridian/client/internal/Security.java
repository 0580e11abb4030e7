package io.meridian.client.internal;

import io.grpc.ChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.MessageDigest;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.Collection;
import java.util.HexFormat;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/** How connections are encrypted, and who sends the requests. All but the name may be null. */
public record Security(String token, Path tokenFile, Path caFile, String tlsName) {
    /** A token is mrd1.ID.SECRET.PIN. PIN is the SHA-256 of the public key of the CA, and may be missing. */
    private static final Pattern TOKEN =
            Pattern.compile("mrd1\\.\\p{Alnum}+\\.\\p{Alnum}+(?:\\.(\\p{XDigit}{64})(?:\\.\\p{Graph}*)?)?");

    private static final Pattern LOOPBACK = Pattern.compile("(?i)(localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]):\\d+");

    /** The limit for a file with a token or with certificates. A wrong path must not fill the memory. */
    private static final int FILE_BYTES_MAX = 16 << 20;

    /** Reads a file of ASCII text. Editors may have saved it with a byte order mark, or as UTF-16. */
    private static String readText(String field, Path path) {
        try (var file = Files.newInputStream(path)) {
            byte[] bytes = file.readNBytes(FILE_BYTES_MAX + 1);
            if (bytes.length > FILE_BYTES_MAX) {
                throw Errors.invalid(field, path + " is larger than " + (FILE_BYTES_MAX >> 20) + " MiB");
            }
            return new String(bytes, StandardCharsets.ISO_8859_1).replaceAll("[^\\x01-\\x7f]", "");
        } catch (IOException error) {
            throw Errors.invalid(field, error.toString());
        }
    }

    /** Prepares a channel to {@code target}, one IP address of {@code address}, and adds the token to the headers. */
    ManagedChannelBuilder<?> open(String address, String target, Metadata headers) {
        String text = tokenFile == null ? token : readText("token", tokenFile);
        String pin = null;
        if (text != null) {
            Matcher parts = TOKEN.matcher(text.strip());
            if (!parts.matches()) {
                throw Errors.invalid("token", "this is no token: it must have the form mrd1.ID.SECRET.PIN");
            }
            headers.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER), "Bearer " + parts.group());
            pin = parts.group(1);
        }
        boolean isPlain = caFile == null && pin == null;
        if (isPlain && text != null && !LOOPBACK.matcher(address).matches()) {
            throw Errors.invalid(
                    "token", "the token is not sent to " + address + " on a plain connection: name the CA file");
        }
        // gRPC reads the target as a URI, whose path needs escapes for an IPv6 address.
        String path = target.replace("%", "%25").replace("[", "%5B").replace("]", "%5D");
        var channel =
                Grpc.newChannelBuilder("dns:///" + path, isPlain ? InsecureChannelCredentials.create() : tls(pin));
        if (!target.equals(address)) {
            // The hosts that need no proxy may have the name, and not its IP addresses.
            channel.proxyDetector(any -> null);
        }
        return channel.overrideAuthority(isPlain ? address : tlsName)
                .executor(Threads.CALLBACKS)
                .disableRetry()
                .disableServiceConfigLookUp()
                .maxInboundMessageSize(Link.ANSWER_BYTES_MAX);
    }

    private ChannelCredentials tls(String pin) {
        if (caFile == null) {
            return TlsChannelCredentials.newBuilder()
                    .trustManager(new PinCheck(pin))
                    .build();
        }
        try {
            var pem = new ByteArrayInputStream(readText("ca_file", caFile).getBytes(StandardCharsets.US_ASCII));
            var authorities =
                    java.security.cert.CertificateFactory.getInstance("X.509").generateCertificates(pem);
            if (!authorities.isEmpty()) {
                return TlsChannelCredentials.newBuilder()
                        .trustManager(trusting(authorities))
                        .build();
            }
            throw new CertificateException("it is empty");
        } catch (CertificateException error) {
            throw Errors.invalid("ca_file", caFile + " has no certificate in PEM format: " + error.getMessage());
        }
    }

    private static X509ExtendedTrustManager trusting(Collection<? extends java.security.cert.Certificate> authorities)
            throws CertificateException {
        try {
            KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
            store.load(null, null);
            for (var authority : authorities) {
                store.setCertificateEntry("ca" + store.size(), authority);
            }
            var factory = TrustManagerFactory.getInstance("PKIX");
            factory.init(store);
            return (X509ExtendedTrustManager) factory.getTrustManagers()[0];
        } catch (GeneralSecurityException | IOException error) {
            throw new CertificateException(error);
        }
    }

    @Override
    public String toString() {
        return "Security";
    } // never the token

    /** Finds the CA with the pinned key in the handshake, and then checks the node as if that had come from a file. */
    private static final class PinCheck extends X509ExtendedTrustManager {
        private final byte[] pin;

        PinCheck(String pin) {
            this.pin = HexFormat.of().parseHex(pin);
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            for (int at = 1; at < chain.length; at++) {
                if (Arrays.equals(pin, sha256(chain[at].getPublicKey().getEncoded()))) {
                    trusting(List.of(chain[at])).checkServerTrusted(chain, type, engine);
                    return;
                }
            }
            throw new CertificateException("the certificate was not issued by the CA that the token names");
        }

        private static byte[] sha256(byte[] bytes) throws CertificateException {
            try {
                return MessageDigest.getInstance("SHA-256").digest(bytes);
            } catch (GeneralSecurityException error) {
                throw new CertificateException(error);
            }
        }

        @Override
        public X509Certificate[] getAcceptedIssuers() {
            return new X509Certificate[0];
        }

        // Netty calls none of the other checks.

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            throw new CertificateException();
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
            throw new CertificateException();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            throw new CertificateException();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            throw new CertificateException();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
            throw new CertificateException();
        }
    }
}
