package mq9

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	defaultURL        = "nats://127.0.0.1:4222"
	statusHeader      = "Status"
	noRespondersReply = "503"
	streamEnd         = "204"
	subjectBytesMax   = 1024                   // four times the longest address
	headersBytesMax   = 16 * 1024              // the broker rejects a command with more
	lateReplies       = 10 * time.Second       // in a cluster, a message of a window can follow its last reply
	endPause          = 250 * time.Millisecond // between two attempts to end a FETCH: it may not wait yet, or be repeated
)

// The defaults of ConnectOptions.
const (
	defaultTimeout           = 5 * time.Second
	defaultConnectTimeout    = 5 * time.Second
	defaultReconnectAttempts = -1 // unlimited
	defaultReconnectDelay    = 250 * time.Millisecond
	defaultSilence           = 2 * time.Second
)

// waits matches the subjects of the requests that can wait, and their address.
var waits = regexp.MustCompile(
	`^\$mq9\.AI\.(?:MSG\.FETCH\.(.+)|(?:TASK\.GET|TASK\.STREAM|TASKGROUP\.GET)\.(.+)\.[^.]+)$`,
)

// ConnectOptions say how to connect. All zero values mean the defaults.
type ConnectOptions struct {
	// Timeout is the deadline of calls whose context has none: 5 s. The time in which the link is
	// congested does not count.
	Timeout time.Duration
	// ConnectTimeout is the deadline for the first connection: 5 s.
	ConnectTimeout time.Duration
	// ReconnectAttempts is the number of attempts for each server after the connection is lost; unlimited by default.
	ReconnectAttempts int
	// ReconnectDelay is the pause between attempts: 250 ms.
	ReconnectDelay time.Duration
	// Silence: if calls wait and no data arrives for this time, the client checks whether the broker still responds: 2 s.
	Silence  time.Duration
	User     string
	Password string
	Token    string
	// PasswordFile and TokenFile contain the secret. The client reads all files for each dial.
	PasswordFile string
	TokenFile    string
	// TokenSource is asked for each login. TokenFunc makes one from a function.
	TokenSource TokenSource
	// Credentials is a .creds file of a NATS user, or a file with the seed of an nkey. With only a seed, nats.go connects only to
	// servers that know nkeys.
	Credentials string
	// TLS: with it, or with a tls URL, the client sends nothing to a server without TLS.
	TLS *tls.Config
	// TLSCA, TLSCert and TLSKey are PEM files: the authorities that the client trusts, its own
	// certificate, and its key, unless that is in TLSCert. They require TLS.
	TLSCA, TLSCert, TLSKey string
	// TLSFirst requires TLS, and begins the handshake at once. Without it, the client detects a server that expects this.
	TLSFirst bool
	// AnnouncedServers is the variable MQ9_ANNOUNCED_SERVERS by default, or else AnnouncedAuto.
	AnnouncedServers AnnouncedServers
	// Name is the name of the connection in the monitoring: "mq9-go".
	Name string
	// InboxPrefix is "_INBOX" by default.
	InboxPrefix string
	// Tenant: the broker adds this prefix to all addresses and names: MQ9_TENANT by default. It replaces InboxPrefix.
	Tenant string
	// Logger gets what no call can return, for example that a consumer retries; slog.Default() by default.
	Logger *slog.Logger
	// Key is the key file of this program for sealed messages, or its content; the variable MQ9_KEY by default.
	Key string
	// Agents is the file with the public keys of other agents, or its content; the variable MQ9_AGENTS by default.
	Agents string
	// OnConnection learns of each change of Client.Health. HealthFunc makes one from a function.
	OnConnection HealthListener
	// Tracer records spans. The module mq9/sdk/go/mq9otel has one for OpenTelemetry.
	Tracer Tracer
}

func orDefault[T comparable](value, preset T) T {
	var zero T
	if value == zero {
		return preset
	}
	return value
}

// serverList returns the URLs in servers, separated by commas. Errors do not contain the credentials.
func serverList(servers string) ([]string, error) {
	var urls []string
	for _, part := range strings.Split(servers, ",") {
		part = strings.TrimSpace(part)
		if part == "" {
			continue
		}
		if !strings.Contains(part, "://") {
			part = "nats://" + part
		}
		parsed, err := url.Parse(part)
		isValid := err == nil && parsed.Hostname() != "" && parsed.Port() != "0"
		if !isValid || !strings.Contains(" nats tls ws wss ", " "+parsed.Scheme+" ") {
			return nil, invalidRequest("not a server URL: %s", redacted(part))
		}
		urls = append(urls, part)
	}
	if len(urls) == 0 {
		return nil, invalidRequest("no server URL")
	}
	return urls, nil
}

func redacted(server string) string {
	scheme, rest, _ := strings.Cut(server, "://")
	return scheme + "://" + rest[strings.LastIndex(rest, "@")+1:]
}

// pendingRequest is a request that waits for its reply.
type pendingRequest struct {
	subject  string
	isStream bool        // whether the reply can be a stream
	parts    []*nats.Msg // the messages of a stream reply, which come before its end
	reply    chan *nats.Msg
	failed   chan error

	hasSeenTick bool // of the watcher. The lock of the connection protects it
}

func (r *pendingRequest) fail(err error) {
	select {
	case r.failed <- err:
	default: // it has failed already
	}
}

// connection is one NATS connection: requests, their replies, and what happens to them when the connection breaks.
//
// All replies arrive in one wildcard inbox; a random token in the subject identifies the request. When the connection
// breaks, every waiting request fails at once, and the client reconnects.
//
// A server closes the connection after some errors, for example if a request exceeds a limit that the client does not know.
// All requests that were waiting are repeated, one of them for ever the wrong one. So the client sends each of these *suspects*
// alone, with a PING. If the server closes the connection again before its PONG, only this request fails.
type connection struct {
	dialer      *dialer
	checking    chan struct{} // contains an item while a suspect is being checked
	suggestions chan string   // the address of a better broker
	nextMove    time.Time     // only the goroutine of keepConnected uses it
	inbox       string
	where       string // the servers, for messages
	silence     time.Duration
	congestion  *congestion
	health      *healthTracker
	logger      *slog.Logger
	connected   *event          // also set when the connection is closed
	lifetime    context.Context // until the program closes the client
	stop        context.CancelFunc
	ended       *event

	mu          sync.Mutex
	latest      *link
	generations int // the number of connections so far
	pending     map[string]*pendingRequest
	opened      map[string]*openRequest
	openCount   int // those that have not ended
	idle        *event
}

func openConnection(
	ctx context.Context,
	servers string,
	options ConnectOptions,
	logger *slog.Logger,
) (*connection, error) {
	urls, err := serverList(servers)
	if err != nil {
		return nil, err
	}
	inboxPrefix := orDefault(options.InboxPrefix, "_INBOX")
	c := &connection{
		checking:    make(chan struct{}, 1),
		suggestions: make(chan string, 1),
		silence:     orDefault(options.Silence, defaultSilence),
		congestion:  &congestion{},
		health:      &healthTracker{logger: logger, listener: options.OnConnection},
		logger:      logger,
		connected:   newEvent(),
		ended:       newEvent(),
		pending:     map[string]*pendingRequest{},
		opened:      map[string]*openRequest{},
		idle:        newEvent(),
		inbox:       inboxPrefix + "." + randomHex(11) + inboxEnd + ".",
	}
	names := make([]string, len(urls))
	for index, server := range urls {
		names[index] = redacted(server)
	}
	c.where = strings.Join(names, ", ")
	if c.dialer, err = newDialer(urls, options, inboxPrefix, c.onError); err != nil {
		return nil, err
	}
	first, err := c.dialer.connect(ctx, c.dialer.paths.inOrder()...)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return nil, ctx.Err()
	}
	if err != nil {
		failure := c.connectError(err)
		if ctx.Err() != nil {
			failure.Cause = errors.Join(failure.Cause, ctx.Err())
		}
		return nil, failure
	}
	c.lifetime, c.stop = context.WithCancel(context.Background())
	c.use(first)
	go c.keepConnected()
	return c, nil
}

func (c *connection) connectError(err error) *Error {
	// A credential cannot be read, or the broker is too old.
	if known, isKnown := errors.AsType[*Error](err); isKnown {
		return known
	}
	text := strings.ToLower(err.Error())
	if strings.Contains(text, "authorization") || strings.Contains(text, "authentication") {
		return &Error{
			Kind:  ErrForbidden,
			Code:  "FORBIDDEN",
			Text:  "not allowed: the server rejected these credentials",
			Cause: err,
		}
	}
	reasons := slices.Compact(strings.Split(err.Error(), "\n"))
	failure := unavailable(
		ErrUnavailable,
		"cannot connect to %s: %s",
		c.where,
		strings.Join(reasons, "; "),
	)
	failure.Cause = err
	return failure
}

// link returns the latest connection.
func (c *connection) link() *link {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.latest
}

// payloadMax returns the setting max_payload of the server.
func (c *connection) payloadMax() int { return int(c.link().MaxPayload()) }

// generation returns the number of connections so far.
func (c *connection) generation() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.generations
}

// waitIdle waits until every running request has its reply.
func (c *connection) waitIdle() {
	for {
		c.mu.Lock()
		if len(c.pending) == 0 {
			c.mu.Unlock()
			return
		}
		c.idle.clear()
		for token, request := range c.pending {
			if request.isStream { // a FETCH waits for no more messages
				go c.endWait(token, request.subject) // without the lock
			}
		}
		c.mu.Unlock()
		c.idle.waitFor(endPause)
	}
}

// endWait: if this request waits at the broker, it gets its reply at once, and its place there is free.
func (c *connection) endWait(token, subject string) {
	if found := waits.FindStringSubmatch(subject); found != nil {
		_ = c.publish(
			prefix+"WAIT.END."+found[1]+found[2],
			"",
			[]byte(c.inbox+token),
		) // it also ends with the connection
	}
}

// close closes now. Waiting requests fail. Further calls have no effect.
func (c *connection) close() {
	c.stop()
	c.link().socket.abort() // otherwise buffered data would block a connection to a server that does not read
	c.link().Close()
	<-c.ended.done()
}

// --- Links and their events -----------------------------------------------------------------------------------------

// use sends all further requests over this link.
func (c *connection) use(next *link) {
	c.dialer.paths.onLogin(next.socket)
	next.SetDiscoveredServersHandler(func(*nats.Conn) { c.learnAddresses(next) })
	// Both calls fail only if the link is lost already.
	if subscription, err := next.Subscribe(c.inbox+"*", c.onReply); err == nil {
		// No limits: only requested data arrives, and a dropped reply would only cause a timeout.
		_ = subscription.SetPendingLimits(-1, -1)
	}
	c.mu.Lock()
	c.latest = next
	c.generations++
	c.mu.Unlock()
	c.health.onConnected(next.socket.server.url())
	c.connected.set()
	go c.watch(next)
	if c.lifetime.Err() != nil {
		next.socket.abort()
	}
}

// learnAddresses reads what the server has announced after its greeting. nats.go has no event for a removed address.
func (c *connection) learnAddresses(from *link) {
	c.dialer.paths.onAnnounced(from.socket, from.DiscoveredServers())
}

// keepConnected replaces each lost link, until the client closes or has no attempts left.
func (c *connection) keepConnected() {
	defer c.end()
	for {
		current := c.link()
		paused := time.After(
			min(c.dialer.pause, dialStagger),
		) // a server that drops each client must not cause a busy loop
		next := c.followSuggestions(current)
		c.connected.clear()
		if c.lifetime.Err() == nil {
			c.failAll(current.failure())
		}
		if next == nil {
			if c.lifetime.Err() != nil {
				return
			}
			c.health.onLost(current.socket.server.url(), current.cause())
			select {
			case <-paused:
			case <-c.lifetime.Done():
				return
			}
			c.learnAddresses(current)
			var err error
			if next, err = c.dialer.reconnect(c.lifetime, c.health.onDialFailed); err != nil {
				return
			}
		}
		c.use(next)
	}
}

func (c *connection) end() {
	c.stop()
	c.health.onClosed()
	c.connected.set() // wakes the callers that wait for a connection
	c.failAll(c.closedError())
	c.ended.set()
}

// onError fails the requests that the server has rejected. If it rejects the inbox, no reply can arrive.
func (c *connection) onError(err error) {
	if !errors.Is(err, nats.ErrPermissionViolation) {
		return
	}
	text := strings.ToLower(err.Error())
	isForInbox := strings.Contains(text, strings.ToLower(c.inbox))
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, request := range c.pending {
		if isForInbox || strings.Contains(text, `"`+strings.ToLower(request.subject)+`"`) {
			reason := "not allowed: permissions violation for " + request.subject
			request.fail(&Error{Kind: ErrForbidden, Code: "FORBIDDEN", Text: reason, Cause: err})
		}
	}
	if isForInbox {
		for _, request := range c.opened {
			go request.onLost(err) // without the lock
		}
	}
}

func (c *connection) onReply(msg *nats.Msg) {
	c.mu.Lock()
	token := msg.Subject[len(c.inbox):]
	request, open := c.pending[token], c.opened[token]
	c.mu.Unlock()
	if token == suggestion {
		select {
		case c.suggestions <- string(msg.Data):
		default: // another one waits already
		}
	}
	if open != nil {
		open.onReply(msg)
	}
	if request == nil {
		return
	}
	if _, isPart := msg.Header["mq9-msg-id"]; isPart && request.isStream {
		request.parts = append(request.parts, msg)
		return
	}
	select {
	case request.reply <- msg:
	default: // there is a reply already
	}
}

func (c *connection) failAll(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, request := range c.pending {
		request.fail(err)
	}
	for _, request := range c.opened {
		go request.onLost(err) // without the lock
	}
}

func (c *connection) closedError() *Error {
	if cause := c.health.get().LastError; cause != "" {
		const text = "the connection to %s is closed; its last error was: %s"
		return unavailable(errClosed, text, c.where, cause)
	}
	return unavailable(errClosed, "the connection to %s is closed", c.where)
}

// whyNotConnected returns the text for a call that has waited for a connection in vain.
func (c *connection) whyNotConnected() string {
	cause := "the client moves to another broker"
	if health := c.health.get(); health.LastError != "" && !health.IsConnected {
		cause = health.LastError
	}
	return "not connected to " + c.where + ": " + cause
}

// --- Requests -------------------------------------------------------------------------------------------------------

// waitConnected waits until the connection is established.
func (c *connection) waitConnected(a *attempts) error {
	if !c.connected.happened() {
		select {
		case <-c.connected.done():
		case <-a.ctx.Done():
			a.blockedBy = c.whyNotConnected()
			return a.ctx.Err()
		}
	}
	if c.lifetime.Err() != nil {
		return c.closedError()
	}
	return nil
}

// request publishes a request and waits for the reply. It also returns the messages of a stream reply.
func (c *connection) request(
	a *attempts, subject string, payload []byte, headers map[string]string,
) (*nats.Msg, []*nats.Msg, error) {
	isAlone, endCheck := a.isSuspect, func() {}
	if isAlone {
		select {
		case c.checking <- struct{}{}:
			endCheck = sync.OnceFunc(func() { <-c.checking })
			defer endCheck()
		case <-a.ctx.Done():
			return nil, nil, a.ctx.Err()
		}
	}
	if err := c.waitConnected(a); err != nil {
		return nil, nil, err
	}
	link := c.link()
	if err := checkSizes(subject, payload, headers, int(link.MaxPayload())); err != nil {
		return nil, nil, err
	}
	request := &pendingRequest{
		subject: subject,
		reply:   make(chan *nats.Msg, 1),
		failed:  make(chan error, 1),
	}
	request.isStream = strings.HasPrefix(subject, prefix+"MSG.FETCH.")
	c.mu.Lock()
	c.pending[a.token] = request
	c.mu.Unlock()
	defer c.forget(a.token)
	if err := c.sendInTurn(a, link, subject, payload, headers); err != nil {
		return nil, nil, err
	}
	if a.onPublished != nil {
		a.onPublished()
	}
	if isAlone {
		select {
		case err := <-link.ping():
			if isAlone = err != nil; !isAlone {
				endCheck()
			}
		case <-a.ctx.Done():
		}
	}
	select {
	case reply := <-request.reply:
		if reply.Header.Get(statusHeader) == noRespondersReply && len(reply.Data) == 0 {
			return nil, nil, unavailable(
				ErrUnavailable,
				"%s has no mq9 broker that answers on %s",
				c.where,
				subject,
			)
		}
		return reply, request.parts, nil
	case err := <-request.failed:
		if isAlone && errors.Is(err, errLinkRejected) {
			return nil, nil, invalidRequest(
				"the server has closed the connection because of it: %v",
				err,
			)
		}
		return nil, nil, err
	case <-a.ctx.Done():
		c.endWait(a.token, subject)
		return nil, nil, a.ctx.Err()
	}
}

// sendInTurn publishes a request when the write queue has capacity. If the call ends before, the
// request is never sent.
func (c *connection) sendInTurn(
	a *attempts, link *link, subject string, payload []byte, headers map[string]string,
) error {
	msg := &nats.Msg{Subject: subject, Reply: c.inbox + a.token, Data: payload}
	sizeBytes := len(subject) + len(msg.Reply) + len(payload)
	if len(headers) > 0 {
		msg.Header = nats.Header{}
		for name, value := range headers {
			msg.Header[name] = []string{value}
			sizeBytes += len(name) + len(value)
		}
	}
	if err := link.queue.reserve(a.ctx, sizeBytes); err != nil {
		if a.ctx.Err() != nil && a.responsesLost == 0 {
			a.blockedBy = "not sent, because the connection to " + c.where + " is congested"
		}
		return err
	}
	defer link.queue.release(sizeBytes)
	if err := link.PublishMsg(msg); err != nil {
		return unavailable(errResponseLost, "%v", err)
	}
	return nil
}

// publish sends a small message without waiting for capacity, and waits for no reply.
func (c *connection) publish(subject, reply string, payload []byte) error {
	if !c.connected.happened() {
		return unavailable(errResponseLost, "the connection broke")
	}
	if err := c.link().
		PublishMsg(&nats.Msg{Subject: subject, Reply: reply, Data: payload}); err != nil {
		return unavailable(errResponseLost, "%v", err)
	}
	return nil
}

// openRequest is a request that gets any number of replies. It is not repeated if the connection breaks.
type openRequest struct {
	connection *connection
	subject    string
	token      string
	generation int
	onReply    func(*nats.Msg) // it must not wait for another reply
	onLost     func(error)
}

// open returns a request that is not sent yet. The caller must end it.
func (c *connection) open(
	subject string,
	onReply func(*nats.Msg),
	onLost func(error),
) *openRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	request := &openRequest{c, subject, randomHex(16), c.generations, onReply, onLost}
	c.opened[request.token] = request
	c.openCount++
	return request
}

// send sends the request, or replaces it.
func (r *openRequest) send(payload []byte) error {
	if r.connection.generation() != r.generation {
		return unavailable(errResponseLost, "the connection broke")
	}
	return r.connection.publish(r.subject, r.connection.inbox+r.token, payload)
}

// end: the caller expects no more replies. It still gets those that arrive within lateReplies.
func (r *openRequest) end() {
	c := r.connection
	c.mu.Lock()
	defer c.mu.Unlock()
	c.openCount--
	c.congestion.afterFunc(lateReplies, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.opened, r.token)
	})
}

// checkSizes: a server closes the connection of a client that exceeds its limits, so the client must know them.
func checkSizes(subject string, payload []byte, headers map[string]string, payloadMax int) error {
	if len(subject) > subjectBytesMax {
		text := fmt.Sprintf(
			"invalid mail_address: the subject has %d bytes, and the limit is %d",
			len(subject),
			subjectBytesMax,
		)
		return &Error{Kind: ErrRequest, Code: "INVALID_ADDRESS", Text: text}
	}
	size, longest := 0, ""
	for name, value := range headers {
		size += len(name) + len(value) + len(": \r\n")
		if len(value) >= len(headers[longest]) {
			longest = name
		}
	}
	if size > 0 {
		size += len("NATS/1.0\r\n\r\n")
	}
	if size > headersBytesMax {
		return invalidHeader(
			longest,
			fmt.Sprintf(
				"all headers together have %d bytes, and the limit is %d",
				size,
				headersBytesMax,
			),
		)
	}
	if len(payload)+size > payloadMax {
		return tooLarge("%d bytes with its headers, limit %d", len(payload)+size, payloadMax)
	}
	return nil
}

func (c *connection) forget(token string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.pending, token)
	if len(c.pending) == 0 {
		c.idle.set()
	}
}
