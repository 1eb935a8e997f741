package mq9

// nats.go on one socket of the client. It learns no address, so it cannot dial or reconnect by itself.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

// noPingTimeout: nats.go needs a limit, but only the watcher decides when a link is dead.
const noPingTimeout = 24 * time.Hour

var (
	errSocketEnded  = errors.New("the connection ended")
	errLoginExpired = errors.New("User Authentication Expired") // the text of the server
)

// link is a connection after its login.
type link struct {
	*nats.Conn
	socket *socket
	queue  *writeQueue
	lost   *event
	// reason is why the link ends. nats.go would remember only that the socket has ended.
	reason atomic.Pointer[error]
}

// logIn sends the credentials. onError gets the errors of the server that nats.go survives.
func logIn(s *socket, settings []nats.Option, onError func(error)) (*link, error) {
	// After a failed login, nats.go would try these addresses, and report only its last error.
	delete(s.fields, "connect_urls")
	document, _ := json.Marshal(s.fields) // it comes from JSON
	l := &link{socket: s, queue: newWriteQueue(s.writer), lost: newEvent()}
	lent := &lentSocket{Conn: s.tcp, link: l, greeting: fmt.Appendf(nil, "INFO %s\r\n", document)}
	settings = append(
		slices.Clone(settings),
		nats.SetCustomDialer(lent),
		nats.FlusherTimeout(0), // it would set a deadline on the socket
		nats.SkipHostLookup(),
		nats.NoReconnect(),
		nats.IgnoreAuthErrorAbort(),
		nats.ClosedHandler(func(*nats.Conn) {
			l.queue.closed.set()
			l.lost.set()
		}),
		nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) {
			l.noteRejectedLogin(err)
			onError(err)
		}),
		func(options *nats.Options) error {
			options.Servers = []string{
				(&url.URL{Scheme: "nats", User: s.server.given.User, Host: "mq9.invalid"}).String(),
			}
			return nil
		},
	)
	conn, err := nats.Connect("", settings...)
	if err != nil {
		l.queue.closed.set()
		return nil, err
	}
	l.Conn = conn
	lent.borrower.Store(conn)
	return l, nil
}

// request sends one request on a link that is not in use yet.
func (l *link) request(
	ctx context.Context,
	subject, inbox string,
	payload []byte,
) (*nats.Msg, error) {
	replies, err := l.SubscribeSync(inbox)
	if err != nil {
		return nil, err
	}
	defer replies.Unsubscribe() // it fails only if the link is lost
	if err := l.PublishRequest(subject, inbox, payload); err != nil {
		return nil, err
	}
	// If the server rejects the subject or the inbox, its error arrives before the PONG.
	if err := l.FlushWithContext(ctx); err != nil {
		return nil, err
	}
	if err := l.LastError(); err != nil {
		return nil, err
	}
	return replies.NextMsgWithContext(ctx)
}

// noteRejectedLogin keeps an error after which the server closes the connection.
func (l *link) noteRejectedLogin(err error) {
	switch err {
	case nats.ErrAuthExpired:
		l.reason.CompareAndSwap(nil, &errLoginExpired)
	case nats.ErrAuthorization, nats.ErrAuthRevoked, nats.ErrAccountAuthExpired:
		l.reason.CompareAndSwap(nil, &err)
	}
}

// abort ends the link for this reason.
func (l *link) abort(reason error) {
	l.reason.CompareAndSwap(nil, &reason)
	l.socket.abort()
}

// cause returns why the link was lost.
func (l *link) cause() error {
	if reason := l.reason.Load(); reason != nil {
		return *reason
	}
	return orDefault(l.LastError(), errSocketEnded)
}

// ping sends a PING behind all requests, also those that wait for capacity. The channel gets nil for
// the PONG, or an error when the link is lost.
func (l *link) ping() <-chan error {
	pong := make(chan error, 1)
	go func() {
		const sizeBytes = len("PING\r\n")
		err := l.queue.reserve(context.Background(), sizeBytes)
		if err == nil {
			l.queue.release(sizeBytes)
			err = l.FlushTimeout(noPingTimeout)
		}
		pong <- err
	}()
	return pong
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
	link     *link
	greeting []byte // the part that nats.go has not read yet
	borrower atomic.Pointer[nats.Conn]
}

func (l *lentSocket) Dial(_, _ string) (net.Conn, error) { return l, nil }

func (l *lentSocket) SkipTLSHandshake() bool { return true }

func (l *lentSocket) Write(data []byte) (int, error) { return l.link.queue.Write(data) }

func (l *lentSocket) Read(buffer []byte) (int, error) {
	if count := copy(buffer, l.greeting); count > 0 {
		l.greeting = l.greeting[count:]
		return count, nil
	}
	count, err := l.link.socket.reader.Read(buffer)
	if count > 0 || err == nil {
		return count, nil
	}
	l.link.socket.abort() // ends a blocked write
	// After the error, nats.go discards the replies that it has read and not delivered yet.
	delivered := newEvent()
	if conn := l.borrower.Load(); conn != nil && conn.Barrier(delivered.set) == nil {
		<-delivered.done()
	}
	return 0, fmt.Errorf("%w: %w", errSocketEnded, err)
}
