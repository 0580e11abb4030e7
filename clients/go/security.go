package meridian

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// A token is mrd1.ID.SECRET.PIN. PIN is the SHA-256 of the public key of the CA, and may be missing.
var tokenForm = regexp.MustCompile(`^mrd1\.[[:alnum:]]+\.[[:alnum:]]+(?:\.([[:xdigit:]]{64})(?:\.[[:graph:]]*)?)?$`)

// The limit for a file with a token or with certificates. A wrong path must not fill the memory.
const fileBytesMax = 16 << 20

// readText reads a file of ASCII text. Editors may have saved it with a byte order mark, or as UTF-16.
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
	return string(slices.DeleteFunc(text, func(b byte) bool { return b == 0 || b > 0x7f })), nil
}

// secure returns the credentials and the token for a new connection.
func (s *settings) secure(address string) (_ credentials.TransportCredentials, token string, err *Error) {
	token, pin := s.token, ""
	if s.tokenFile != "" {
		if token, err = readText("token", s.tokenFile); err != nil {
			return nil, "", err
		}
	}
	if s.token != "" || s.tokenFile != "" {
		parts := tokenForm.FindStringSubmatch(strings.TrimSpace(token))
		if parts == nil {
			return nil, "", invalid("token", "this is no token: it must have the form mrd1.ID.SECRET.PIN")
		}
		token, pin = parts[0], parts[1]
	}
	config := &tls.Config{ServerName: s.tlsName}
	switch host, _, _ := net.SplitHostPort(address); {
	case s.caFile != "":
		text, err := readText("ca_file", s.caFile)
		if err != nil {
			return nil, "", err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(bytes.TrimSpace([]byte(text))) {
			return nil, "", invalid("ca_file", s.caFile+" has no certificate in PEM format")
		}
	case pin != "":
		// The standard check needs the CA in advance. checkPin makes the same check with the CA from the handshake.
		config.InsecureSkipVerify = true
		config.VerifyConnection = func(state tls.ConnectionState) error { return checkPin(state, pin, s.tlsName) }
	case token != "" && !strings.EqualFold(host, "localhost") && !net.ParseIP(host).IsLoopback():
		return nil, "", invalid("token", "the token is not sent to "+address+" on a plain connection: name the CA file")
	default:
		return insecure.NewCredentials(), token, nil
	}
	return credentials.NewTLS(config), token, nil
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
