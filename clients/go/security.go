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

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// The limit for a file with a token or with certificates. A wrong path must not fill the memory.
const fileBytesMax = 16 << 20

// readText reads a file with a token or with certificates.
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
	return decodeText(field, text)
}

// decodeText reads UTF-8, or UTF-16 with a byte-order mark. Invalid bytes become U+FFFD, which no token or certificate has.
func decodeText(field string, encoded []byte) (string, *Error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(unicode.UTF8.NewDecoder()), encoded)
	if err != nil {
		return "", invalid(field, err.Error())
	}
	return string(text), nil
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
		return nil, invalid(field, origin+" has no certificate in PEM format; save it as UTF-8")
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
