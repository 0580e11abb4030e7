package io.meridian.client.internal.security;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.TlsChannelCredentials;
import io.meridian.client.internal.Errors;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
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
import java.util.regex.Pattern;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/** How connections are encrypted. The CA comes from PEM text, a file or the token; the first two may be null. */
public record Security(String caPem, Path caFile, String tlsName) {
    private static final Pattern LOOPBACK = Pattern.compile("(?i)(localhost|127\\.\\d+\\.\\d+\\.\\d+|\\[::1]):\\d+");

    /** The credentials for a connection that sends this token. */
    public ChannelCredentials credentials(String address, Tokens.Token token) {
        if (caPem != null) {
            return trustingPem("ca_pem", "the text of the CA", caPem);
        } else if (caFile != null) {
            return trustingPem("ca_file", caFile.toString(), Tokens.readText("ca_file", caFile));
        } else if (token.pin() != null) {
            return TlsChannelCredentials.newBuilder()
                    .trustManager(new PinCheck(token.pin()))
                    .build();
        } else if (token.text() != null && !LOOPBACK.matcher(address).matches()) {
            throw Errors.invalid(
                    "token", "the token is not sent to " + address + " on a plain connection: name the CA file");
        }
        return InsecureChannelCredentials.create();
    }

    private static ChannelCredentials trustingPem(String field, String source, String text) {
        try {
            var pem = new ByteArrayInputStream(Tokens.strip(text).getBytes(StandardCharsets.UTF_8));
            var authorities =
                    java.security.cert.CertificateFactory.getInstance("X.509").generateCertificates(pem);
            if (!authorities.isEmpty()) {
                return TlsChannelCredentials.newBuilder()
                        .trustManager(trusting(authorities))
                        .build();
            }
            throw new CertificateException("it is empty");
        } catch (CertificateException error) {
            throw Errors.invalid(
                    field, source + " has no certificate in PEM format; save it as UTF-8: " + error.getMessage());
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
