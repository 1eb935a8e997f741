package mq9

// nats.go on one socket of the client. It learns no address, so it cannot dial or reconnect by itself.

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"sync/atomic"

	"github.com/nats-io/nats.go"
)

var errSocketEnded = errors.New("the connection ended")

// link is a connection after its login.
type link struct {
	*nats.Conn
	socket *socket
	lost   *event
}

func logIn(s *socket, settings []nats.Option) (*link, error) {
	// After a failed login, nats.go would try these addresses, and report only its last error.
	delete(s.fields, "connect_urls")
	document, _ := json.Marshal(s.fields) // it comes from JSON
	lent := &lentSocket{Conn: s.tcp, socket: s, greeting: fmt.Appendf(nil, "INFO %s\r\n", document)}
	lost := newEvent()
	settings = append(
		slices.Clone(settings),
		nats.SetCustomDialer(
			lent,
		),
		nats.SkipHostLookup(),
		nats.NoReconnect(),
		nats.IgnoreAuthErrorAbort(),
		nats.ClosedHandler(func(*nats.Conn) { lost.set() }),
		func(options *nats.Options) error {
			options.Servers = []string{
				(&url.URL{Scheme: "nats", User: s.server.given.User, Host: "mq9.invalid"}).String(),
			}
			return nil
		},
	)
	conn, err := nats.Connect("", settings...)
	if err != nil {
		return nil, err
	}
	lent.borrower.Store(conn)
	return &link{Conn: conn, socket: s, lost: lost}, nil
}

// failure returns the error for the requests that were waiting when the link was lost.
func (l *link) failure() error {
	reason := l.LastError()
	if reason == nil || errors.Is(reason, errSocketEnded) ||
		errors.Is(reason, nats.ErrStaleConnection) {
		return unavailable(errResponseLost, "the connection broke")
	}
	return unavailable(errLinkRejected, "the connection broke: %v", reason)
}

// lentSocket is the dialer of nats.go, and the only connection that it gets.
type lentSocket struct {
	net.Conn
	socket   *socket
	greeting []byte // the part that nats.go has not read yet
	borrower atomic.Pointer[nats.Conn]
}

func (l *lentSocket) Dial(_, _ string) (net.Conn, error) { return l, nil }

func (l *lentSocket) SkipTLSHandshake() bool { return true }

func (l *lentSocket) Write(data []byte) (int, error) { return l.socket.writer.Write(data) }

func (l *lentSocket) Read(buffer []byte) (int, error) {
	if count := copy(buffer, l.greeting); count > 0 {
		l.greeting = l.greeting[count:]
		return count, nil
	}
	count, err := l.socket.reader.Read(buffer)
	if count > 0 || err == nil {
		return count, nil
	}
	l.socket.abort() // a blocked write holds the lock of nats.go
	// After the error, nats.go discards the replies that it has read and not delivered yet.
	delivered := newEvent()
	if conn := l.borrower.Load(); conn != nil && conn.Barrier(delivered.set) == nil {
		<-delivered.done()
	}
	return 0, fmt.Errorf("%w: %w", errSocketEnded, err)
}
