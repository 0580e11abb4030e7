package meridian

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"
)

// A look-up takes 5 seconds for each name server that is silent.
const lookUpMax = 30 * time.Second

// resolve returns the IP addresses of host:port, each with the port. A name that a proxy looks up stays as it is.
func resolve(ctx context.Context, address string) ([]string, *Error) {
	host, port, _ := net.SplitHostPort(address)
	if _, err := netip.ParseAddr(host); err == nil || host == "" || hasProxy(address) {
		return []string{address}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookUpMax)
	defer cancel()
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return nil, &Error{Kind: ErrUnreachable, Message: address + ": " + err.Error()}
	}
	var targets []string
	for _, ip := range ips {
		// gRPC reads a target as a URL, so the zone of an IPv6 address needs an escape.
		targets = append(targets, net.JoinHostPort(strings.ReplaceAll(ip, "%", "%25"), port))
	}
	return targets, nil
}

// hasProxy reports whether HTTPS_PROXY applies to an address, by the rule that gRPC uses.
func hasProxy(address string) bool {
	proxy, err := http.ProxyFromEnvironment(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	return proxy != nil || err != nil
}
