package mq9

// Dials several servers with staggered starts, so that a dead address delays no other one.

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	dialStagger     = 250 * time.Millisecond // between the first dials of two servers, as in Happy Eyeballs (RFC 8305)
	tlsFirstWait    = 250 * time.Millisecond // a server that is silent for so long may wait for the TLS handshake
	greetingPercent = 40                     // of the timeout; then a new dial lets a load balancer select another broker
)

// A server waits only 2 s for the login, so a token that takes longer than this needs a new socket.
const slowCredentials = time.Second

var (
	// A load balancer does this when it gives up the broker that it has selected.
	errClosedEarly = errors.New("the server has closed the connection")
	errBypass      = errors.New("the announced address would bypass the configured one")
)

type dialer struct {
	paths       *paths
	settings    []nats.Option
	credentials *credentials
	onError     func(error) // of a link that stays open
	inboxPrefix string
	isTLSFirst  bool
	timeout     time.Duration
	pause       time.Duration // between two attempts to reconnect to one server
	attempts    int           // for each server; unlimited if negative
	tlsFirstAt  sync.Map      // the addresses where this has worked
}

func newDialer(
	urls []string,
	options ConnectOptions,
	inboxPrefix string,
	onError func(error),
) (*dialer, error) {
	known, err := newPaths(urls, options)
	if err != nil {
		return nil, err
	}
	source, err := newCredentials(options)
	if err != nil {
		return nil, err
	}
	timeout := orDefault(options.ConnectTimeout, defaultConnectTimeout)
	name := orDefault(options.Name, "mq9-go")
	return &dialer{
		paths:       known,
		settings:    []nats.Option{nats.Name(name), nats.Timeout(timeout)},
		credentials: source,
		onError:     onError,
		inboxPrefix: inboxPrefix,
		isTLSFirst:  options.TLSFirst,
		timeout:     timeout,
		pause:       orDefault(options.ReconnectDelay, defaultReconnectDelay),
		attempts:    orDefault(options.ReconnectAttempts, defaultReconnectAttempts),
	}, nil
}

// connect tries each server until its first failure.
func (d *dialer) connect(ctx context.Context, servers ...server) (*link, error) {
	ctx, cancel := context.WithTimeout(ctx, d.timeout)
	defer cancel()
	search := &race{
		dialer:          d,
		rounds:          1,
		greetingTimeout: d.timeout,
		redial:          d.timeout / 100 * greetingPercent,
	}
	return search.run(ctx, servers)
}

// reconnect tries all servers until one accepts a login, and reports each failed attempt.
func (d *dialer) reconnect(ctx context.Context, onFailure func(server, error)) (*link, error) {
	search := &race{
		onFailure:       onFailure,
		dialer:          d,
		rounds:          d.attempts,
		greetingTimeout: d.timeout / 100 * greetingPercent,
	}
	return search.run(ctx, d.paths.inOrder())
}

// greet returns a socket whose server may get credentials.
func (d *dialer) greet(ctx context.Context, target server, mayBeginWithTLS bool) (*socket, error) {
	s, err := openSocket(ctx, target)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, s.abort)()
	if err = d.shakeHands(ctx, s, mayBeginWithTLS); err == nil {
		return s, nil
	}
	s.abort()
	if errors.Is(err, errNotTLSFirst) && !d.mustBeginWithTLS(target) { // the server was only slow
		d.tlsFirstAt.Delete(target.address())
		target.dials.Add(^uint32(0)) // one less: the same IP address again
		return d.greet(ctx, target, false)
	}
	isOfServer := ctx.Err() == nil && !errors.As(err, new(*Error))
	if isOfServer && s.tcp.receivedBytes.Load() == 0 {
		return nil, fmt.Errorf("%w: %w", errClosedEarly, err)
	}
	return nil, err
}

func (d *dialer) mustBeginWithTLS(target server) bool {
	return d.isTLSFirst || target.needsTLS && target.isWebSocket()
}

func (d *dialer) shakeHands(ctx context.Context, s *socket, mayBeginWithTLS bool) error {
	target := s.server
	_, hasWorked := d.tlsFirstAt.Load(target.address())
	if mayBeginWithTLS && (hasWorked || d.mustBeginWithTLS(target) || s.isSilentFor(tlsFirstWait)) {
		if err := s.startTLS(ctx, d.credentials); err != nil {
			return err
		}
		d.tlsFirstAt.Store(target.address(), true)
	}
	if target.isWebSocket() {
		if err := s.startWebSocket(); err != nil {
			return err
		}
	}
	if err := s.readGreeting(ctx); err != nil {
		return err
	}
	switch {
	case !target.accepts(s.info):
		return errors.New("the announced address belongs to another cluster")
	case s.hasTLS || target.isWebSocket():
		return nil
	case s.info.TLSRequired || target.needsTLS && s.info.TLSAvailable:
		return s.startTLS(ctx, d.credentials)
	case target.needsTLS:
		return errors.New("the server has no TLS")
	}
	return nil
}

// open logs in, and returns the link if its broker is new enough.
func (d *dialer) open(ctx context.Context, s *socket, login []nats.Option) (*link, error) {
	opened, err := logIn(s, slices.Concat(d.settings, login), d.onError)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, d.timeout)
	defer cancel()
	if err := checkRelease(ctx, opened, d.inboxPrefix); err != nil {
		return nil, err
	}
	return opened, nil
}

// race is one search for a link.
type race struct {
	dialer          *dialer
	rounds          int // attempts for each server; unlimited if negative
	greetingTimeout time.Duration
	redial          time.Duration // unless 0, a server that takes so long gets a further attempt beside the running one
	finish          context.CancelFunc

	onFailure func(server, error) // can be nil

	login  sync.Mutex // one at a time
	winner *link
}

// run returns the first link that is ready, or the last error of each server.
func (r *race) run(ctx context.Context, servers []server) (*link, error) {
	ctx, r.finish = context.WithCancel(ctx)
	defer r.finish()
	failures := make([]error, len(servers))
	var loops sync.WaitGroup
	for index, target := range servers {
		tried := newEvent()
		loops.Add(1)
		go func() {
			defer loops.Done()
			failures[index] = r.loop(ctx, target, tried)
		}()
		tried.waitFor(dialStagger)
	}
	loops.Wait()
	if r.winner == nil {
		return nil, errors.Join(failures...)
	}
	return r.winner, nil
}

func (r *race) loop(ctx context.Context, target server, tried *event) error {
	for round := 1; ; round++ {
		err := r.attemptWithRedials(ctx, target)
		tried.set()
		isFailure := err != nil && err != errBypass && ctx.Err() == nil
		if isFailure && r.onFailure != nil {
			r.onFailure(target, err)
		}
		if err == nil || round == r.rounds {
			return err
		}
		// Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
		select {
		case <-time.After(time.Duration(float64(r.dialer.pause) * (0.9 + 0.2*rand.Float64()))):
		case <-ctx.Done():
			return err
		}
	}
}

func (r *race) attemptWithRedials(ctx context.Context, target server) error {
	if r.redial == 0 {
		return r.attempt(ctx, target)
	}
	later := make(chan error, 1)
	timer := time.AfterFunc(r.redial, func() { later <- r.attemptWithRedials(ctx, target) })
	err := r.attempt(ctx, target)
	if errors.Is(err, errClosedEarly) {
		err = r.attempt(ctx, target)
	}
	if timer.Stop() {
		return err
	}
	return errors.Join(err, <-later)
}

func (r *race) attempt(ctx context.Context, target server) error {
	if !r.dialer.paths.permits(target) {
		return errBypass
	}
	r.login.Lock() // a running login will probably succeed, and then no further socket is needed
	err := ctx.Err()
	r.login.Unlock()
	if err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(ctx, r.greetingTimeout)
	defer cancel()
	s, err := r.dialer.greet(limited, target, target.needsTLS)
	if err != nil {
		return err
	}
	return r.logIn(ctx, s)
}

// logIn closes the socket unless it succeeds.
func (r *race) logIn(ctx context.Context, s *socket) (err error) {
	r.login.Lock()
	defer r.login.Unlock()
	defer func() {
		if err != nil {
			s.abort()
		}
	}()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	limited, cancel := context.WithTimeout(ctx, r.dialer.timeout)
	defer cancel()
	asked := time.Now()
	login, err := r.dialer.credentials.login(limited)
	if err != nil {
		return err
	}
	if time.Since(asked) > slowCredentials {
		s.abort()
		again, err := r.dialer.greet(limited, s.server, s.server.needsTLS)
		if err != nil {
			return err
		}
		s = again
	}
	keep := context.AfterFunc(ctx, s.abort)
	r.winner, err = r.dialer.open(ctx, s, login)
	if !keep() {
		r.winner, err = nil, errors.New("the server did not answer the login")
	}
	if err == nil {
		r.finish()
	}
	return err
}
