package mq9

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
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

// waits matches the subjects of the requests that can wait, and their address.
var waits = regexp.MustCompile(`^\$mq9\.AI\.(?:MSG\.FETCH\.(.+)|(?:TASK\.GET|TASK\.STREAM|TASKGROUP\.GET)\.(.+)\.[^.]+)$`)

// ConnectOptions say how to connect. All zero values mean the defaults.
type ConnectOptions struct {
	// Timeout is the deadline of calls whose context has none: 5 s.
	Timeout time.Duration
	// ConnectTimeout is the deadline for the first connection: 5 s.
	ConnectTimeout time.Duration
	// ReconnectAttempts is the number of attempts after the connection is lost; unlimited by default.
	ReconnectAttempts int
	// ReconnectDelay is the pause between attempts: 250 ms.
	ReconnectDelay time.Duration
	// Silence: if calls wait and no data arrives for this time, the client checks whether the broker still responds: 2 s.
	Silence  time.Duration
	User     string
	Password string
	Token    string
	// Credentials is a .creds file of a NATS user, or a file with the seed of an nkey. With only a seed, nats.go connects only to
	// servers that know nkeys.
	Credentials string
	// TLS: with it, or with a tls URL, the client sends nothing to a server without TLS.
	TLS *tls.Config
	// Name is the name of the connection in the monitoring: "mq9-go".
	Name string
	// InboxPrefix is "_INBOX" by default.
	InboxPrefix string
	// Tenant: the broker adds this prefix to all addresses and names: MQ9_TENANT by default. It replaces InboxPrefix.
	Tenant string
	// Logger gets what no call can return, for example that a consumer retries; slog.Default() by default.
	Logger *slog.Logger
	// Key is the key file of this program for sealed messages, or its content; the variable MQ9_KEY by default. It needs Go 1.26.
	Key string
	// Agents is the file with the public keys of other agents, or its content; the variable MQ9_AGENTS by default.
	Agents string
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

// dialer opens the sockets of nats.go, which has no method to close one at once.
type dialer struct {
	timeout time.Duration
	mu      sync.Mutex
	latest  net.Conn
	only    string // while the connection moves: the IP address and port of its next broker
}

// Dial opens a socket. nats.go calls it.
func (d *dialer) Dial(network, address string) (net.Conn, error) {
	if !d.permits(address) {
		return nil, errors.New("the connection moves to another broker")
	}
	socket, err := net.DialTimeout(network, address, d.timeout)
	d.mu.Lock()
	defer d.mu.Unlock()
	d.latest = socket
	return socket, err
}

// abort closes the latest socket and discards the buffered data.
func (d *dialer) abort() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.latest != nil {
		_ = d.latest.Close() // it fails if the socket is closed already
	}
}

// pendingRequest is a request that waits for its reply.
type pendingRequest struct {
	subject  string
	isStream bool        // whether the reply can be a stream
	parts    []*nats.Msg // the messages of a stream reply, which come before its end
	reply    chan *nats.Msg
	failed   chan error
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
// breaks, every waiting request fails at once, and nats.go reconnects.
//
// A server closes the connection after some errors, for example if a request exceeds a limit that the client does not know.
// nats.go then ends for ever, so the client opens another connection. All requests that were waiting are repeated, one of them
// for ever the wrong one. So the client sends each of these *suspects* alone, with a PING. If the server closes the connection
// again before its PONG, only this request fails.
type connection struct {
	dial      func() (*nats.Conn, error)
	reopening time.Duration // the pause between attempts
	attempts  int           // how often to try it; unlimited if negative
	checking  chan struct{} // contains an item while a suspect is being checked
	sockets   *dialer
	urls      []string
	login     []nats.Option // the settings that each connection needs
	nextMove  time.Time     // only the goroutine for replies uses it
	inbox     string
	where     string // the servers, for messages
	silence   time.Duration
	replies   atomic.Int64
	logger    *slog.Logger
	connected *event // also set when the connection is closed
	closing   *event // the program closes the client
	ended     *event

	mu          sync.Mutex
	latest      *nats.Conn
	generations int // the number of connections so far
	pending     map[string]*pendingRequest
	opened      map[string]*openRequest
	openCount   int // those that have not ended
	idle        *event
}

func openConnection(servers string, options ConnectOptions, logger *slog.Logger) (*connection, error) {
	urls, err := serverList(servers)
	if err != nil {
		return nil, err
	}
	c := &connection{
		attempts: orDefault(options.ReconnectAttempts, -1), checking: make(chan struct{}, 1), closing: newEvent(),
		silence: orDefault(options.Silence, 2*time.Second), logger: logger, connected: newEvent(), ended: newEvent(),
		pending: map[string]*pendingRequest{}, opened: map[string]*openRequest{}, idle: newEvent(), generations: 1,
		sockets: &dialer{timeout: orDefault(options.ConnectTimeout, 5*time.Second)},
		inbox:   orDefault(options.InboxPrefix, "_INBOX") + "." + randomHex(11) + "-" + suggestion + ".",
	}
	names := make([]string, len(urls))
	for index, server := range urls {
		names[index] = redacted(server)
	}
	c.where = strings.Join(names, ", ")
	// Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
	delay := time.Duration(float64(orDefault(options.ReconnectDelay, 250*time.Millisecond)) * (0.9 + 0.2*rand.Float64()))
	c.reopening = delay
	c.urls = urls
	if c.login, err = loginSettings(options); err != nil {
		return nil, err
	}
	settings := []nats.Option{
		nats.MaxReconnects(orDefault(options.ReconnectAttempts, -1)), nats.ReconnectWait(delay), nats.ReconnectJitter(0, 0),
		nats.IgnoreAuthErrorAbort(), nats.ReconnectBufSize(-1), nats.SetCustomDialer(c.sockets),
		nats.DisconnectErrHandler(func(link *nats.Conn, _ error) { c.onDisconnected(link) }),
		nats.ReconnectHandler(func(*nats.Conn) { c.onReconnected() }),
		nats.ClosedHandler(c.onClosed),
		nats.ErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) { c.onError(err) }),
	}
	settings = append(settings, c.login...)
	c.dial = func() (*nats.Conn, error) {
		link, err := nats.Connect(strings.Join(urls, ","), settings...)
		if err != nil {
			return nil, err
		}
		subscription, err := link.Subscribe(c.inbox+"*", c.onReply)
		if err == nil {
			// No limits: only requested data arrives, and a dropped reply would only cause a timeout.
			err = subscription.SetPendingLimits(-1, -1)
		}
		return link, err
	}
	if c.latest, err = c.dial(); err != nil {
		return nil, c.connectError(err)
	}
	c.connected.set()
	go c.watch()
	return c, nil
}

func loginSettings(options ConnectOptions) ([]nats.Option, error) {
	settings := []nats.Option{
		nats.Name(orDefault(options.Name, "mq9-go")), nats.Timeout(orDefault(options.ConnectTimeout, 5*time.Second)),
	}
	if options.User != "" {
		settings = append(settings, nats.UserInfo(options.User, options.Password))
	}
	if options.Token != "" {
		settings = append(settings, nats.Token(options.Token))
	}
	if options.Credentials != "" {
		credentials, err := credentialsOption(options.Credentials)
		if err != nil {
			return nil, err
		}
		settings = append(settings, credentials)
	}
	if options.TLS != nil {
		settings = append(settings, nats.Secure(options.TLS))
	}
	return settings, nil
}

func (c *connection) connectError(err error) *Error {
	text := strings.ToLower(err.Error())
	if strings.Contains(text, "authorization") || strings.Contains(text, "authentication") {
		return &Error{Kind: ErrForbidden, Code: "FORBIDDEN", Text: "not allowed: the server rejected these credentials", Cause: err}
	}
	failure := unavailable(ErrUnavailable, "cannot connect to %s: %v", c.where, err)
	failure.Cause = err
	return failure
}

// link returns the latest connection.
func (c *connection) link() *nats.Conn {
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
				go c.endWait(token, request.subject)
			}
		}
		c.mu.Unlock()
		c.idle.waitFor(endPause)
	}
}

// endWait: if this request waits at the broker, it gets its reply at once, and its place there is free.
func (c *connection) endWait(token, subject string) {
	if found := waits.FindStringSubmatch(subject); found != nil {
		_ = c.publish(prefix+"WAIT.END."+found[1]+found[2], "", []byte(c.inbox+token)) // it also ends with the connection
	}
}

// close closes now. Waiting requests fail. Further calls have no effect.
func (c *connection) close() {
	c.closing.set()
	c.sockets.abort() // otherwise buffered data would block a connection to a server that does not read
	c.link().Close()
	<-c.ended.done()
}

// --- Events of nats.go ----------------------------------------------------------------------------------------------

func (c *connection) onDisconnected(link *nats.Conn) {
	if !link.IsClosed() {
		c.connected.clear()
		c.failAll(unavailable(errResponseLost, "the connection broke"))
	} // otherwise, onClosed follows
}

func (c *connection) onReconnected() {
	c.mu.Lock()
	c.generations++
	c.mu.Unlock()
	c.connected.set()
}

// onClosed: nats.go does not reconnect any more.
func (c *connection) onClosed(link *nats.Conn) {
	reason := link.LastError()
	if !c.closing.happened() && reason != nil && !errors.Is(reason, nats.ErrNoServers) {
		c.connected.clear()
		c.failAll(unavailable(errLinkRejected, "the connection broke: %v", reason))
		go c.reopen()
		return
	}
	c.end()
}

// reopen opens another connection.
func (c *connection) reopen() {
	for attempt := 0; attempt != c.attempts && !c.closing.happened(); attempt++ {
		link, err := c.dial()
		if err != nil {
			c.closing.waitFor(c.reopening)
			continue
		}
		c.mu.Lock()
		c.latest = link
		c.mu.Unlock()
		c.onReconnected()
		if c.closing.happened() {
			link.Close()
		}
		return
	}
	c.end()
}

func (c *connection) end() {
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
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, request := range c.pending {
		if strings.Contains(text, `"`+strings.ToLower(request.subject)+`"`) || strings.Contains(text, strings.ToLower(c.inbox)) {
			reason := "not allowed: permissions violation for " + request.subject
			request.fail(&Error{Kind: ErrForbidden, Code: "FORBIDDEN", Text: reason, Cause: err})
		}
	}
}

func (c *connection) onReply(msg *nats.Msg) {
	c.replies.Add(1)
	c.mu.Lock()
	token := msg.Subject[len(c.inbox):]
	request, open := c.pending[token], c.opened[token]
	c.mu.Unlock()
	if token == suggestion {
		c.onSuggestion(string(msg.Data))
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
	return unavailable(errClosed, "the connection to %s is closed", c.where)
}

// watch detects a broker that disappeared without closing the connection, which TCP reports only after minutes.
//
// While requests wait and no data arrives, it sends a PING. Without a PONG, it aborts the connection: nats.go
// reconnects, and the client retries the requests.
func (c *connection) watch() {
	var before int64
	for !c.ended.happened() {
		c.ended.waitFor(c.silence)
		messages := c.replies.Load() // a method of nats.go would block while it cannot write
		isSilent := messages == before
		before = messages
		c.mu.Lock()
		isWaiting := len(c.pending) > 0 || c.openCount > 0
		c.mu.Unlock()
		if !isSilent || !isWaiting || !c.connected.happened() {
			continue
		}
		abort := time.AfterFunc(c.silence, func() {
			c.logger.Warn("mq9: no response; reconnecting", "servers", c.where)
			c.sockets.abort()
		})
		_ = c.link().FlushTimeout(2 * c.silence) // it fails if the connection breaks
		abort.Stop()
	}
}

// --- Requests -------------------------------------------------------------------------------------------------------

// waitConnected waits until the connection is established.
func (c *connection) waitConnected(a *attempts) error {
	if !c.connected.happened() {
		a.blockedBy = "not connected to " + c.where
		select {
		case <-c.connected.done():
			a.blockedBy = ""
		case <-a.ctx.Done():
			return a.ctx.Err()
		}
	}
	if c.ended.happened() || c.closing.happened() {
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
	request := &pendingRequest{subject: subject, reply: make(chan *nats.Msg, 1), failed: make(chan error, 1)}
	request.isStream = strings.HasPrefix(subject, prefix+"MSG.FETCH.")
	c.mu.Lock()
	c.pending[a.token] = request
	c.mu.Unlock()
	defer c.forget(a.token)
	msg := &nats.Msg{Subject: subject, Reply: c.inbox + a.token, Data: payload}
	if len(headers) > 0 {
		msg.Header = nats.Header{}
		for name, value := range headers {
			msg.Header[name] = []string{value}
		}
	}
	if err := link.PublishMsg(msg); err != nil {
		return nil, nil, unavailable(errResponseLost, "%v", err)
	}
	if a.onPublished != nil {
		a.onPublished()
	}
	if isAlone && link.FlushWithContext(a.ctx) == nil {
		isAlone = false
		endCheck()
	}
	select {
	case reply := <-request.reply:
		if reply.Header.Get(statusHeader) == noRespondersReply && len(reply.Data) == 0 {
			return nil, nil, unavailable(ErrUnavailable, "%s has no mq9 broker that answers on %s", c.where, subject)
		}
		return reply, request.parts, nil
	case err := <-request.failed:
		if isAlone && errors.Is(err, errLinkRejected) {
			return nil, nil, invalidRequest("the server has closed the connection because of it: %v", err)
		}
		return nil, nil, err
	case <-a.ctx.Done():
		go c.endWait(a.token, subject) // a server that does not read must not block the caller
		return nil, nil, a.ctx.Err()
	}
}

// publish sends a message, and waits for no reply.
func (c *connection) publish(subject, reply string, payload []byte) error {
	if !c.connected.happened() {
		return unavailable(errResponseLost, "the connection broke")
	}
	if err := c.link().PublishMsg(&nats.Msg{Subject: subject, Reply: reply, Data: payload}); err != nil {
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
func (c *connection) open(subject string, onReply func(*nats.Msg), onLost func(error)) *openRequest {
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
	time.AfterFunc(lateReplies, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.opened, r.token)
	})
}

// checkSizes: a server closes the connection of a client that exceeds its limits, so the client must know them.
func checkSizes(subject string, payload []byte, headers map[string]string, payloadMax int) error {
	if len(subject) > subjectBytesMax {
		text := fmt.Sprintf("invalid mail_address: the subject has %d bytes, and the limit is %d", len(subject), subjectBytesMax)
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
		return invalidHeader(longest, fmt.Sprintf("all headers together have %d bytes, and the limit is %d", size, headersBytesMax))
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
