package meridian

import (
	"context"
	"crypto/x509"
	"log/slog"
	"time"
)

type settings struct {
	timeout         time.Duration
	pendingBytesMax int64
	tokens          tokenSource
	// Returns the certificates to trust. Nil: the CA that the token names.
	authorities     func() (*x509.CertPool, *Error)
	tlsName         string
	cluster         identity
	isOneConnection bool
	logger          *slog.Logger
	onCall          CallHook
	onConnection    func(ConnectionEvent)
}

// Option is a setting of [Connect].
type Option func(*settings)

// Timeout limits calls whose context has no deadline, with all their retries. The default is 10 seconds.
func Timeout(timeout time.Duration) Option { return func(s *settings) { s.timeout = timeout } }

// PendingBytesMax limits the size of all calls that wait for their answers. Each counts at least 1 KiB. Further calls
// fail with [ErrOverloaded]. The default is 256 MiB.
func PendingBytesMax(bytes int64) Option { return func(s *settings) { s.pendingBytesMax = bytes } }

// OneConnection sends all requests to the home node. By default, the client also connects to up to 256 leaders and near
// nodes. A client that reaches only one address works without this option, too.
func OneConnection() Option { return func(s *settings) { s.isOneConnection = true } }

func tokenFrom(isSet bool, fetch func(context.Context) (string, *Error)) Option {
	if !isSet {
		fetch = nil
	}
	return func(s *settings) { s.tokens.fetch = fetch }
}

// Token is the token of a user. If it names the CA of the nodes, connections are encrypted.
func Token(token string) Option {
	return tokenFrom(token != "", func(context.Context) (string, *Error) { return token, nil })
}

// TokenFile is a file with a [Token]. It is read for each new connection, and when a node refuses the token. So the
// token can be replaced without a failed call.
func TokenFile(path string) Option {
	return tokenFrom(path != "", func(context.Context) (string, *Error) { return readText("token", path) })
}

// TokenFunc is a function that returns a [Token]. It is called whenever a [TokenFile] would be read, never twice at the
// same time, and with a context that ends after 30 seconds. While it fails, calls that need a new connection retry
// until their deadlines, and then return [ErrUnauthenticated], which wraps its error.
func TokenFunc(fetch func(context.Context) (string, error)) Option {
	return tokenFrom(fetch != nil, func(ctx context.Context) (string, *Error) {
		token, err := fetch(ctx)
		if err != nil {
			return "", &Error{Kind: ErrUnauthenticated, Message: "the token function has failed: " + err.Error(), cause: err, isLocal: true}
		}
		return token, nil
	})
}

func authoritiesFrom(isSet bool, read func() (*x509.CertPool, *Error)) Option {
	if !isSet {
		read = nil
	}
	return func(s *settings) { s.authorities = read }
}

// CAFile encrypts connections, and trusts the CA certificates in this PEM file instead of the CA that the token names.
func CAFile(path string) Option {
	return authoritiesFrom(path != "", func() (*x509.CertPool, *Error) {
		text, err := readText("ca_file", path)
		if err != nil {
			return nil, err
		}
		return certificates("ca_file", path, text)
	})
}

// CA is as [CAFile], with the content of the file.
func CA(pem []byte) Option {
	text, err := decodeText("ca", pem)
	return authoritiesFrom(true, func() (*x509.CertPool, *Error) {
		if err != nil {
			return nil, err
		}
		return certificates("ca", "the text of the CA", text)
	})
}

// TLSName is the name that the certificates of nodes must have. The default is "node.meridian".
func TLSName(name string) Option { return func(s *settings) { s.tlsName = name } }

// ClusterID is the id of the cluster to use, as `meridian cluster status` shows it. By default, it is that of the first
// node that answers. Nodes of other clusters get no request; if only they answer, calls fail with [ErrClusterMismatch].
func ClusterID(id string) Option { return func(s *settings) { s.cluster.id.Store(&id) } }

// Logger gets the log of the client instead of [slog.Default]. Connections and retries have the level debug. Leaving a
// silent node, a lost lease or lock, and a failing mirror are warnings. No key, value or token is logged.
func Logger(logger *slog.Logger) Option { return func(s *settings) { s.logger = logger } }

// OnCall sets the hook that sees each call.
func OnCall(hook CallHook) Option { return func(s *settings) { s.onCall = hook } }

// OnConnection sets the hook that sees the events of connections. Several goroutines call it, and it must not block.
func OnConnection(hook func(ConnectionEvent)) Option {
	return func(s *settings) { s.onConnection = hook }
}
