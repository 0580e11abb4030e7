package meridian

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// The limit for a file with a token or with certificates. A wrong path must not fill the memory.
const fileBytesMax = 16 << 20

// readText reads a file of ASCII text.
func readText(field, path string) (string, *Error) {
	file, err := os.Open(path)
	if err != nil {
		return "", invalid(field, err.Error())
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, fileBytesMax+1))
	if err != nil {
		return "", invalid(field, err.Error())
	}
	if len(text) > fileBytesMax {
		return "", invalid(field, fmt.Sprintf("%s is larger than %d MiB", path, fileBytesMax>>20))
	}
	return ascii(text), nil
}

// ascii drops the bytes that an editor adds when it saves ASCII text with a byte order mark, or as UTF-16.
func ascii(text []byte) string {
	return string(slices.DeleteFunc(slices.Clone(text), func(b byte) bool { return b == 0 || b > 0x7f }))
}

// secure returns the credentials for a new connection with this token.
func (s *settings) secure(address, token string) (credentials.TransportCredentials, *Error) {
	var pin string
	if token != "" {
		pin = tokenForm.FindStringSubmatch(token)[1]
	}
	config := &tls.Config{ServerName: s.tlsName}
	switch host, _, _ := net.SplitHostPort(address); {
	case s.authorities != nil:
		var err *Error
		if config.RootCAs, err = s.authorities(); err != nil {
			return nil, err
		}
	case pin != "":
		// The standard check needs the CA in advance. checkPin makes the same check with the CA from the handshake.
		config.InsecureSkipVerify = true
		config.VerifyConnection = func(state tls.ConnectionState) error { return checkPin(state, pin, s.tlsName) }
	case token != "" && !strings.EqualFold(host, "localhost") && !net.ParseIP(host).IsLoopback():
		return nil, invalid("token", "the token is not sent to "+address+" on a plain connection: name the CA file")
	default:
		return insecure.NewCredentials(), nil
	}
	return credentials.NewTLS(config), nil
}

// certificates parses PEM text. `field` and `origin` name it in an error.
func certificates(field, origin, text string) (*x509.CertPool, *Error) {
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM([]byte(strings.TrimSpace(text))) {
		return nil, invalid(field, origin+" has no certificate in PEM format")
	}
	return pool, nil
}

// checkPin takes the certificates behind the first in any order.
func checkPin(state tls.ConnectionState, pin, name string) error {
	issuers := state.PeerCertificates[1:]
	at := slices.IndexFunc(issuers, func(issuer *x509.Certificate) bool {
		return strings.EqualFold(fmt.Sprintf("%x", sha256.Sum256(issuer.RawSubjectPublicKeyInfo)), pin)
	})
	if at < 0 {
		return errors.New("the certificate was not issued by the CA that the token names")
	}
	options := x509.VerifyOptions{DNSName: name, Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	options.Roots.AddCert(issuers[at])
	for _, issuer := range issuers {
		options.Intermediates.AddCert(issuer)
	}
	_, err := state.PeerCertificates[0].Verify(options)
	return err
}
