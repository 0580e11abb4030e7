package io.meridian.client.internal.routing;

import io.meridian.client.internal.Errors;
import java.net.InetAddress;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.List;
import java.util.stream.Stream;

/** Looks up the names of nodes. */
public final class Names {
    private Names() {}

    /** The IP addresses of host:port, each with the port. A name that a proxy looks up stays as it is. */
    public static List<String> resolve(String address) {
        if (hasProxy(address)) {
            return List.of(address);
        }
        int colon = address.lastIndexOf(':');
        try {
            return Stream.of(InetAddress.getAllByName(address.substring(0, colon)))
                    .map(InetAddress::getHostAddress)
                    .map(ip -> (ip.contains(":") ? "[" + ip + "]" : ip) + address.substring(colon))
                    .toList();
        } catch (UnknownHostException error) {
            throw Errors.of("UNREACHABLE", address + ": the look-up has failed: " + error.getMessage());
        }
    }

    /** Whether the JVM has a proxy for an address, by the rule that gRPC uses. */
    private static boolean hasProxy(String address) {
        ProxySelector proxies = ProxySelector.getDefault();
        URI uri = URI.create("https://" + address);
        return proxies != null
                && uri.getHost() != null
                && proxies.select(uri).stream().anyMatch(proxy -> proxy.type() != Proxy.Type.DIRECT);
    }
}
