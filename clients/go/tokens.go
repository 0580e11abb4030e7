package meridian

import (
	"context"
	"regexp"
	"strings"
	"sync"
	"time"
)

// A token is mrd1.ID.SECRET.PIN. PIN is the SHA-256 of the public key of the CA, and may be missing.
var tokenForm = regexp.MustCompile(`^mrd1\.[[:alnum:]]+\.[[:alnum:]]+(?:\.([[:xdigit:]]{64})(?:\.[[:graph:]]*)?)?$`)

const tokenReadMax = 30 * time.Second

// tokenSource is a text, a file or a function of the user. It may be slow, so concurrent readers share one read.
type tokenSource struct {
	// Nil without a token.
	fetch func(context.Context) (string, *Error)

	mu      sync.Mutex
	current *tokenRead
}

type tokenRead struct {
	done  chan struct{}
	token string
	err   *Error
}

// read returns a token that matches tokenForm, or an empty one if there is no source.
func (t *tokenSource) read(c *call) (string, *Error) {
	if t.fetch == nil {
		return "", nil
	}
	t.mu.Lock()
	if t.current == nil {
		t.current = &tokenRead{done: make(chan struct{})}
		go t.run(c.client.ctx, t.current)
	}
	read := t.current
	t.mu.Unlock()
	if !c.await(read.done, time.Until(c.deadline)) {
		return "", &Error{Kind: ErrUnauthenticated, Message: "the token has not been read in time", isLocal: true}
	}
	return read.token, read.err
}

func (t *tokenSource) run(ctx context.Context, read *tokenRead) {
	defer close(read.done)
	ctx, cancel := context.WithTimeout(ctx, tokenReadMax)
	defer cancel()
	read.token, read.err = t.fetch(ctx)
	read.token = strings.TrimSpace(read.token)
	if read.err == nil && !tokenForm.MatchString(read.token) {
		read.err = invalid("token", "this is no token: it must have the form mrd1.ID.SECRET.PIN; save a file as UTF-8")
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.current = nil
}
