package mq9

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

const ackIDsMax = 1000 // in one request

const modelWaits = 3 // a broker may first load its language model, so REGISTER and DISCOVER wait this many more deadlines

// commands has one method per mq9 command.
//
// Every call has a deadline: that of its context, or else the Timeout of the client. Until then, the client retries a
// request that the broker cannot serve at the moment. If the broker rejects a request, the call returns an *Error.
type commands struct {
	connection *connection
	congestion *congestion // that of the connection
	tracer     Tracer      // nil without tracing
	timeout    time.Duration
	ids        *idSource
	ackIDs     ackIDs
	outage     outage
	isClosing  atomic.Bool
	logger     *slog.Logger
	own        *ownAgents
	keys       *keyring
	names      names
	// sendingFiles has a reader for each call that sends a file, so that Drain can wait for all requests of these calls.
	sendingFiles sync.RWMutex
	standIn      *standIn      // replaces the connection in a simulation
	partTurns    chan struct{} // has an item for each request for a part of an object
}

func (c *commands) attempts(ctx context.Context, wait time.Duration) (*attempts, error) {
	if c.isClosing.Load() {
		return nil, invalidRequest("the client is closed")
	}
	timeout, isReplaced := ctx.Value(timeoutKey{}).(time.Duration)
	if !isReplaced {
		timeout = c.timeout
	}
	return newAttempts(ctx, timeout+wait, c.congestion), nil
}

// payloadMax returns the setting max_payload of the broker.
func (c *commands) payloadMax() int {
	if c.standIn != nil {
		return standInPayloadMax
	}
	return c.connection.payloadMax()
}

// send sends a request and decodes the reply.
func (c *commands) send(
	a *attempts,
	subject string,
	payload []byte,
	headers map[string]string,
	into any,
) error {
	if c.standIn != nil {
		defer a.cancel()
		return c.standIn.request(a.ctx, subject, payload, headers, into)
	}
	_, err := run(a, func() (struct{}, error) {
		if a.isRetry && a.nextPayload != nil {
			payload = a.nextPayload()
		}
		msg, _, err := c.connection.request(a, subject, payload, headers)
		if err != nil {
			return struct{}{}, err
		}
		return struct{}{}, decode(msg.Data, into)
	})
	return err
}

// openWithKey tries the agent key for a mailbox: it may belong to an agent that another program of this user runs. It reports
// whether the client has learned the complete address.
func (c *commands) openWithKey(ctx context.Context, address string) bool {
	key := knownKey()
	if key == "" || strings.Contains(address, "~") || c.own.complete(address) != address {
		return false
	}
	for _, complete := range derivedAddresses(key, address) {
		if _, err := c.exactMailboxInfo(ctx, complete); err == nil {
			c.own.open(complete)
			return true
		}
	}
	return false
}

// call sends a command. wait is added to the default deadline.
func (c *commands) call(
	ctx context.Context,
	wait time.Duration,
	msgID string,
	body fields,
	into any,
	command string,
	tokens ...string,
) error {
	return c.callWith(ctx, wait, idHeader(msgID), body, into, command, tokens...)
}

func idHeader(msgID string) map[string]string {
	if msgID == "" {
		return nil
	}
	return map[string]string{"mq9-msg-id": msgID}
}

// callWith sends a command with any headers.
func (c *commands) callWith(
	ctx context.Context,
	wait time.Duration,
	headers map[string]string,
	body fields,
	into any,
	command string,
	tokens ...string,
) error {
	if len(tokens) == 0 {
		return c.callOnce(ctx, wait, headers, body, into, command)
	}
	return c.atMailbox(ctx, tokens[0], func(address string) error {
		return c.callOnce(
			ctx,
			wait,
			headers,
			body,
			into,
			command,
			append([]string{address}, tokens[1:]...)...)
	})
}

func (c *commands) callOnce(
	ctx context.Context,
	wait time.Duration,
	headers map[string]string,
	body fields,
	into any,
	command string,
	tokens ...string,
) error {
	if len(tokens) > 0 {
		tokens = append([]string{c.own.complete(tokens[0])}, tokens[1:]...)
	}
	target, err := subject(command, tokens...)
	if err != nil {
		return err
	}
	a, err := c.attempts(ctx, wait)
	if err != nil {
		return err
	}
	payload, err := body.body()
	if err != nil {
		return err
	}
	if waitMs, isLongPoll := body["max_wait_ms"].(int64); isLongPoll {
		a.nextPayload = func() []byte {
			shorter := maps.Clone(body)
			shorter["max_wait_ms"] = a.restOf(time.Duration(waitMs) * time.Millisecond).
				Milliseconds()
			payload, _ := shorter.body() // it has been encoded once
			return payload
		}
	}
	err = c.send(a, target, payload, withRequestID(command, headers), into)
	if a.responsesLost > 0 && isRemoved(command, err) {
		if len(tokens) > 0 && withCode(err, "MAILBOX_NOT_FOUND") != nil &&
			c.openWithKey(ctx, tokens[0]) { // no attempt had the token
			return c.callOnce(ctx, wait, headers, body, into, command, tokens...)
		}
		return nil
	}
	if existing := (*Error)(
		nil,
	); a.responsesLost > 0 && errors.Is(err, ErrAlreadyExists) &&
		errors.As(err, &existing) {
		existing.Text += "; the response of an earlier attempt was lost, and that attempt may have created the mailbox"
	}
	return err
}

// isRemoved reports whether a command has not found the object that it removes. After a lost response, this means that the
// earlier attempt has removed it. For an object in a mailbox, a missing mailbox does not count: the address can be wrong.
func isRemoved(command string, err error) bool {
	isRemoval := strings.HasSuffix(command, ".REMOVE") || command == "MSG.DELETE" ||
		command == "AGENT.UNREGISTER"
	missing := (*Error)(nil)
	return isRemoval && errors.Is(err, ErrNotFound) && errors.As(err, &missing) &&
		(missing.Code != "MAILBOX_NOT_FOUND" || command == "MAILBOX.REMOVE")
}

// Command sends a command that has no method of its own, for example Command(ctx, "TASK.SIGNALS", nil, address, id). It
// returns the fields of the reply.
func (c *commands) Command(
	ctx context.Context,
	name string,
	body map[string]any,
	tokens ...string,
) (map[string]any, error) {
	reply := map[string]any{}
	return reply, c.call(ctx, 0, "", body, &reply, name, tokens...)
}

// --- Mailboxes ------------------------------------------------------------------------------------------------------

// MailboxOptions are the options of a CREATE, as in docs/protocol/mailboxes.md.
type MailboxOptions struct {
	// TTL is the lifetime of the mailbox and its messages; unlimited by default.
	TTL    time.Duration
	Desc   string
	Public bool
	// Private: only clients that know the complete address can read the mailbox. A mailbox without a name is always private.
	Private bool
	// ExistOK: return the mailbox if it exists. A given option that differs is an error, except TTL
	// and Desc.
	ExistOK bool
	// Storage "memory": the mailbox disappears when the broker stops.
	Storage string
	// MaxDeliver is the maximum number of deliveries of a message to a group.
	MaxDeliver int
	// DeadLetter is the mailbox for messages that were delivered too often.
	DeadLetter string
	AckWait    time.Duration
	// RetryDelay contains the pause before the second delivery of a message, the third, and so on.
	RetryDelay []time.Duration
	// TaskKeep says how long a finished task stays. By default 7 days, or until the broker needs its space.
	TaskKeep time.Duration
	// Retention says how long messages stay that all groups have acknowledged: until_full, until_acked or forever.
	Retention string
	// GroupKeep is the time after which the broker removes a group that no client uses.
	GroupKeep time.Duration
	// Agent is the name of the agent that the mailbox belongs to.
	Agent string
	// KeyLimit is the number of messages with one SendOptions.FairKey that a group processes at the same time. With 1, they are
	// strictly in order.
	KeyLimit int
	// RateLimit is the number of deliveries per second to each group. It can be below 1.
	RateLimit float64
	// OvertakeLimit: after this many more urgent messages, a less urgent one that waits is delivered.
	OvertakeLimit int
	// AttemptTimeout is the time limit of one attempt.
	AttemptTimeout time.Duration
	// HoldKey: a task keeps its place of KeyLimit through all of its waits and questions.
	HoldKey bool
}

// MailboxCreate creates a mailbox.
//
// Without a name, the mailbox is private: only clients that know the complete address can read it. Give SendAddress to
// clients that may only send. The error is ErrAlreadyExists if the mailbox exists, except with ExistOK or Public.
func (c *commands) MailboxCreate(
	ctx context.Context,
	name string,
	options MailboxOptions,
) (*Mailbox, error) {
	return c.createMailbox(ctx, name, options, options.ExistOK || options.Public)
}

// createMailbox sends a CREATE. With mustMatch, an existing mailbox must have the given options.
func (c *commands) createMailbox(
	ctx context.Context,
	name string,
	options MailboxOptions,
	mustMatch bool,
) (*Mailbox, error) {
	body := fields{
		"name": optional(
			name,
		),
		"ttl":    wholeSeconds(options.TTL),
		"desc":   optional(options.Desc),
		"public": optional(options.Public),
		"private": optional(
			options.Private,
		),
		"exist_ok":    optional(options.ExistOK),
		"must_match":  optional(mustMatch),
		"storage":     optional(options.Storage),
		"max_deliver": optional(options.MaxDeliver),
		"dead_letter": optional(options.DeadLetter),
		"ack_wait":    inSeconds(options.AckWait),
		"retry_delay": optionalList(
			secondsList(options.RetryDelay),
		),
		"task_keep": inSeconds(options.TaskKeep),
		"retention": optional(
			options.Retention,
		),
		"group_keep": inSeconds(options.GroupKeep),
		"agent":      optional(options.Agent),
		"key_limit": optional(
			options.KeyLimit,
		),
		"hold_key":   optional(options.HoldKey),
		"rate_limit": optional(options.RateLimit),
		"overtake_limit": optional(
			options.OvertakeLimit,
		),
		"attempt_timeout": inSeconds(options.AttemptTimeout),
	}
	reply := struct {
		MailAddress string `json:"mail_address"`
		IsNew       bool   `json:"is_new"`
		TTL         int64  `json:"ttl"`
		ExpiresAt   int64  `json:"expires_at"`
		IsAgentName bool   `json:"is_agent_name"`
	}{IsNew: true}
	if err := c.call(ctx, 0, "", body, &reply, "MAILBOX.CREATE"); err != nil {
		return nil, err
	}
	address := reply.MailAddress
	if reply.IsAgentName && c.names.isUnknown(address) {
		c.names.set(address, address)
	}
	ttl := time.Duration(reply.TTL) * time.Second
	return &Mailbox{address, publicAddress(address), reply.IsNew, ttl, moment(reply.ExpiresAt)}, nil
}

// MailboxListOptions are the options of MailboxList.
type MailboxListOptions struct {
	Prefix string
	Limit  int
	After  string
}

type wireMailbox struct {
	MailAddress  string      `json:"mail_address"`
	TTL          int64       `json:"ttl"`
	ExpiresAt    int64       `json:"expires_at"`
	CreatedAt    int64       `json:"created_at"`
	Desc         string      `json:"desc"`
	Public       bool        `json:"public"`
	Storage      string      `json:"storage"`
	MaxDeliver   int         `json:"max_deliver"`
	DeadLetter   string      `json:"dead_letter"`
	Messages     int         `json:"messages"`
	Delayed      int         `json:"delayed"`
	Bytes        int64       `json:"bytes"`
	LastMsgID    int64       `json:"last_msg_id"`
	Groups       []wireGroup `json:"groups"`
	RemovedMsgID int64       `json:"removed_msg_id"`
	Retention    string      `json:"retention"`
	GroupKeep    int64       `json:"group_keep"`
	Agent        string      `json:"agent"`

	KeyLimit       int       `json:"key_limit"`
	RateLimit      float64   `json:"rate_limit"`
	OvertakeLimit  int       `json:"overtake_limit"`
	AttemptTimeout float64   `json:"attempt_timeout"`
	AckWait        float64   `json:"ack_wait"`
	RetryDelay     []float64 `json:"retry_delay"`
	TaskKeep       float64   `json:"task_keep"`
	HoldKey        bool      `json:"hold_key"`

	DeliveryPause *wireDeliveryPause `json:"delivery_pause"`
}

type wireGroup struct {
	GroupInfo
	UsedAt int64 `json:"used_at"`
}

func (w wireMailbox) info() MailboxInfo {
	groups := make([]GroupInfo, len(w.Groups))
	for index, group := range w.Groups {
		groups[index] = group.GroupInfo
		groups[index].UsedAt = moment(group.UsedAt)
	}
	var pauses []time.Duration
	for _, pause := range w.RetryDelay {
		pauses = append(pauses, fromSeconds(pause))
	}
	return MailboxInfo{
		w.MailAddress,
		time.Duration(w.TTL) * time.Second,
		moment(w.ExpiresAt),
		moment(w.CreatedAt),
		w.Desc,
		w.Public,
		w.Storage,
		w.MaxDeliver,
		w.DeadLetter,
		w.Messages,
		w.Delayed,
		w.Bytes,
		w.LastMsgID,
		groups,
		w.RemovedMsgID,
		w.Retention,
		time.Duration(
			w.GroupKeep,
		) * time.Second,
		w.Agent,
		w.KeyLimit,
		w.RateLimit,
		w.OvertakeLimit,
		fromSeconds(w.AttemptTimeout),
		fromSeconds(w.AckWait),
		pauses,
		fromSeconds(w.TaskKeep),
		w.HoldKey,
		w.DeliveryPause.pause(),
	}
}

// MailboxList returns mailboxes whose address begins with Prefix, sorted: the public ones, or all if the server allows it.
func (c *commands) MailboxList(
	ctx context.Context,
	options MailboxListOptions,
) (*MailboxPage, error) {
	var reply struct {
		Mailboxes []wireMailbox `json:"mailboxes"`
		Next      string        `json:"next"`
	}
	body := fields{
		"prefix": optional(options.Prefix),
		"limit":  optional(options.Limit),
		"after":  optional(options.After),
	}
	if err := c.call(ctx, 0, "", body, &reply, "MAILBOX.LS"); err != nil {
		return nil, err
	}
	page := &MailboxPage{Next: reply.Next}
	for _, mailbox := range reply.Mailboxes {
		page.Mailboxes = append(page.Mailboxes, mailbox.info())
	}
	return page, nil
}

// MailboxInfo returns the settings, sizes and consumer groups of one mailbox.
func (c *commands) MailboxInfo(
	ctx context.Context,
	mailAddress string,
) (info *MailboxInfo, err error) {
	err = c.atMailbox(ctx, mailAddress, func(address string) (err error) {
		info, err = c.exactMailboxInfo(ctx, address)
		return err
	})
	return info, err
}

// exactMailboxInfo does the same without the agent key.
func (c *commands) exactMailboxInfo(ctx context.Context, mailAddress string) (*MailboxInfo, error) {
	var reply wireMailbox
	if err := c.callOnce(ctx, 0, nil, nil, &reply, "MAILBOX.INFO", mailAddress); err != nil {
		return nil, err
	}
	info := reply.info()
	return &info, nil
}

// MailboxRemove removes a mailbox and all its messages.
func (c *commands) MailboxRemove(ctx context.Context, mailAddress string) error {
	err := c.call(ctx, 0, "", nil, &struct{}{}, "MAILBOX.REMOVE", mailAddress)
	if err == nil {
		c.own.onMailboxRemoved(c.names.known(mailAddress))
	}
	return err
}

// GroupRemove removes an unused consumer group. The mailbox then stores no messages for it any more.
func (c *commands) GroupRemove(ctx context.Context, mailAddress, groupName string) error {
	return c.call(
		ctx,
		0,
		"",
		fields{"group_name": groupName},
		&struct{}{},
		"GROUP.REMOVE",
		mailAddress,
	)
}

// --- Messages -------------------------------------------------------------------------------------------------------

// Send stores a message and returns its id once it is durable. The payload is bytes, text, a File, or a value that is sent as
// JSON.
//
// Retries within the call are safe, because every attempt has the same mq9-msg-id. To make retries safe across calls and
// processes, pass your own MsgID.
func (c *commands) Send(
	ctx context.Context,
	mailAddress string,
	payload any,
	options SendOptions,
) (*Receipt, error) {
	reply, err := c.postAny(ctx, mailAddress, payload, options, postOptions{})
	if err != nil {
		return nil, err
	}
	receipt := &Receipt{
		MsgID:       reply.MsgID,
		Duplicate:   reply.Duplicate,
		Quarantined: reply.Quarantined,
		DelayID:     reply.DelayID,
	}
	receipt.Delayed = reply.MsgID < 0 && !reply.Quarantined
	if isCapability(mailAddress) {
		receipt.MailAddress = reply.MailAddress
	}
	return receipt, nil
}

type sentReply struct {
	MsgID       int64  `json:"msg_id"`
	Duplicate   bool   `json:"duplicate"`
	Task        string `json:"task"`
	MailAddress string `json:"mail_address"`
	Quarantined bool   `json:"quarantined"`
	DelayID     string `json:"delay_id"`
	Node        string `json:"node"` // of a subtask
	sealedID    string // the id in the head
	sentTo      string // the address, also if the program has used a name
}

// postOptions are what tasks add to a SEND.
type postOptions struct {
	headers     map[string]string
	head        *sealedHead // with SealFor, it replaces that of an ordinary message
	onPublished func()      // see attempts
	corrects    string      // the task whose input the payload replaces
}

// post sends a message, and returns the reply.
func (c *commands) post(
	ctx context.Context, mailAddress string, payload any, options SendOptions, extra postOptions,
) (*sentReply, error) {
	var span *activeSpan
	options.Headers, span = c.startSend(ctx, mailAddress, options.Headers)
	reply, err := c.postUntraced(ctx, mailAddress, payload, options, extra)
	span.endSend(reply, err)
	return reply, err
}

func (c *commands) postUntraced(
	ctx context.Context, mailAddress string, payload any, options SendOptions, extra postOptions,
) (reply *sentReply, err error) {
	err = c.atAddresses(
		ctx,
		mailAddress,
		options.Session,
		func(address, session string) (err error) {
			options.Session = session
			reply, err = c.postOnce(ctx, address, payload, options, extra)
			return err
		},
	)
	return reply, err
}

func (c *commands) postOnce(
	ctx context.Context, mailAddress string, payload any, options SendOptions, extra postOptions,
) (*sentReply, error) {
	headers, err := sendHeaders(options, c.ids.next())
	if err != nil {
		return nil, err
	}
	for name, value := range extra.headers {
		headers[name] = value
	}
	var target string
	var wait time.Duration
	if isCapability(mailAddress) {
		target, wait = prefix+"AGENT.SEND", modelWaits*c.timeout
		err = addCapability(headers, mailAddress, options)
	} else if extra.corrects != "" {
		target, err = subject("TASK.CORRECT", c.own.complete(mailAddress), extra.corrects)
	} else {
		target, err = subject("MSG.SEND", mailAddress)
	}
	if err != nil {
		return nil, err
	}
	data, err := encodeMessage(payload, headers)
	if err != nil {
		return nil, err
	}
	reply := &sentReply{sentTo: mailAddress}
	if options.SealFor != "" { // once for all attempts
		head := newHead("message", mailAddress, envelopeID(options.MsgID), "")
		head = *orDefault(extra.head, &head)
		if data, err = c.keys.sealMessage(options.SealFor, head, data, headers); err != nil {
			return nil, err
		}
		reply.sealedID = head.ID
	}
	a, err := c.attempts(ctx, wait)
	if err != nil {
		return nil, err
	}
	a.onPublished = extra.onPublished
	return reply, c.send(a, target, data, headers, reply)
}

const (
	defaultFetchMessages = 100
	defaultFetchWait     = 500 * time.Millisecond
)

// FetchOptions are the options of a FETCH.
type FetchOptions struct {
	StartOptions
	// GroupName: the broker leases the messages to this group. Without it, the broker records nothing.
	GroupName string
	// NumMsgs is the maximum number of messages: 100.
	NumMsgs int
	// MaxWait says how long the broker waits for the first message: 500 ms. Now means that it does not wait.
	MaxWait time.Duration
	// ForceDeliver: the group starts again.
	ForceDeliver bool
	// FixedTags: Tags apply to the whole group. Other messages count neither for lag nor retention.
	FixedTags bool
	// AckWait: another member of the group gets the messages after this time: 30 s.
	AckWait time.Duration
	// Hold omits messages that are already leased to this connection.
	Hold bool
	// Fence: each message gets a fencing token.
	Fence bool

	worker, version string
}

// Fetch returns messages, the most urgent first. It waits up to MaxWait for the first message; this time is added to the
// default deadline.
//
// With a group, the broker leases the messages to this connection until the client acknowledges them (Ack), returns
// them (Nack), or AckWait passes.
func (c *commands) Fetch(
	ctx context.Context,
	mailAddress string,
	options FetchOptions,
) ([]*Message, error) {
	span := c.startCall(ctx, "receive", mailAddress, options.GroupName)
	fetched, err := c.fetchLeased(ctx, mailAddress, options)
	span.end(err)
	return fetched.messages, err
}

// fetched are the messages of a FETCH, and the length of their lease, if the broker says it.
type fetched struct {
	messages []*Message
	lease    time.Duration
	// isComplete says that no matching message before the newest one is missing.
	isComplete bool
}

func (c *commands) fetchLeased(
	ctx context.Context,
	mailAddress string,
	options FetchOptions,
) (result fetched, err error) {
	err = c.atMailbox(ctx, mailAddress, func(address string) (err error) {
		result, err = c.fetchOnce(ctx, address, options)
		return err
	})
	return result, err
}

func (c *commands) fetchOnce(
	ctx context.Context,
	mailAddress string,
	options FetchOptions,
) (fetched, error) {
	target, err := subject("MSG.FETCH", c.own.complete(mailAddress))
	if err != nil {
		return fetched{}, err
	}
	a, err := c.attempts(ctx, options.wait())
	if err != nil {
		return fetched{}, err
	}
	result, err := run(a, func() (fetched, error) {
		config := map[string]any{"stream": true}
		// A lost response may have leased messages to this connection. Without `hold`, the reply contains them again.
		// With a fence, the reply subject finds them, and `hold` protects the leases just renewed.
		if options.Hold {
			config["hold"] = options.Fence || a.responsesLost == 0
		}
		attempt := options
		attempt.MaxWait = orDefault(a.restOf(options.wait()), Now)
		body, err := fetchBody(attempt, config)
		if err != nil {
			return fetched{}, err
		}
		last, parts, err := c.connection.request(a, target, body, nil)
		if err != nil {
			return fetched{}, err
		}
		messages, err := fetchedMessages(last, parts)
		length := options.AckWait
		if values := last.Header["mq9-ack-wait"]; length <= 0 && len(values) > 0 {
			length = time.Duration(integer(values[0])) * time.Millisecond
		}
		return fetched{messages, length, len(last.Header["mq9-last-msg-id"]) > 0}, err
	})
	c.received(result.messages, mailAddress, options.GroupName != "")
	return result, err
}

func (o FetchOptions) wait() time.Duration { return max(0, orDefault(o.MaxWait, defaultFetchWait)) }

// fetchBody returns the body of a FETCH. It adds the options to config.
func fetchBody(options FetchOptions, config map[string]any) ([]byte, error) {
	config["num_msgs"] = orDefault(options.NumMsgs, defaultFetchMessages)
	config["max_wait_ms"] = wholeMs(options.wait()).Milliseconds()
	if options.AckWait > 0 {
		config["ack_wait_ms"] = wholeMs(options.AckWait).Milliseconds()
	}
	if options.worker != "" {
		config["worker"], config["version"], config["journal"] = options.worker, options.version, journalFormat
	}
	if options.Fence {
		config["fence"] = true
	}
	var tags any = optionalList(options.Tags)
	if options.FixedTags {
		tags = map[string]any{"fixed": append([]string{}, options.Tags...)}
	}
	return fields{
		"group_name": optional(
			options.GroupName,
		),
		"deliver":       orDefault(options.Deliver, "earliest"),
		"force_deliver": options.ForceDeliver,
		"from_id": optional(
			options.FromID,
		),
		"from_time": unixMs(options.FromTime),
		"tags":      tags,
		"encoding":  "base64",
		"config":    config,
	}.body()
}

// received prepares fetched messages for the program: opened, and with the complete ids of their tasks.
func (c *commands) received(messages []*Message, mailAddress string, hasGroup bool) {
	for _, message := range messages {
		message.client, message.MailAddress = c, publicAddress(mailAddress)
		c.keys.openMessage(message, mailAddress, hasGroup)
		if message.Task != "" {
			message.Task = message.MailAddress + "/" + message.Task
		}
	}
}

// fetchedMessages returns the messages of a FETCH reply. last is the end marker of a stream, or a single JSON reply, such
// as an error.
func fetchedMessages(last *nats.Msg, parts []*nats.Msg) ([]*Message, error) {
	if last.Header.Get(statusHeader) != streamEnd {
		return jsonMessages(last.Data)
	}
	if count := last.Header["mq9-count"]; len(count) > 0 && count[0] != strconv.Itoa(len(parts)) {
		return nil, unavailable(ErrUnavailable, "messages of a stream reply are missing")
	}
	messages := make([]*Message, len(parts))
	for index, part := range parts {
		messages[index] = streamedMessage(part.Header, part.Data)
	}
	return messages, nil
}

// AckOptions say what happened to the messages of an ACK, as in docs/protocol/messages.md.
type AckOptions struct {
	// Outcome is "done" (the default), "retry", "release", "dead" or "working".
	Outcome string
	Reason  string
	// Delay is the pause before the next delivery. Now means at once.
	Delay time.Duration
	Fence string
	// AckWait is the new time of the lease, for the outcome "working".
	AckWait time.Duration
	// Sends are messages that the broker stores in the same commit.
	Sends []SendItem
	// At replaces Delay by the time of the next delivery.
	At time.Time

	raised    *bool // whether the Reason of a release has the text of an error
	traceback string
}

// Ack acknowledges messages of a group, or reports another outcome. It returns once this is durable.
//
// One id without options acknowledges that message and all messages before it in the same FETCH. In all other cases,
// the acknowledgement is for exactly these messages. The error is ErrDeliveryLost if the broker delivers some of the
// messages again. Without Fence, it has acknowledged the others.
func (c *commands) Ack(
	ctx context.Context,
	mailAddress, groupName string,
	msgIDs []int64,
	options AckOptions,
) error {
	span := c.startCall(ctx, "ack", mailAddress, groupName)
	options.Sends = slices.Clone(options.Sends)
	for index, item := range options.Sends {
		options.Sends[index].Headers = c.passTrace(ctx, item.Headers)
	}
	err := c.sendAck(ctx, mailAddress, groupName, msgIDs, options)
	span.end(err)
	return err
}

// sendAck is Ack without a span, for the client's own acknowledgements.
func (c *commands) sendAck(
	ctx context.Context,
	mailAddress, groupName string,
	msgIDs []int64,
	options AckOptions,
) error {
	var raised any
	if options.raised != nil {
		raised = *options.raised
	}
	body := fields{
		"group_name": groupName,
		"traceback":  optional(options.traceback),
		"raised":     raised,
		"reason":     optional(shortReason(options.Reason)),
		"delay":      inSeconds(options.Delay),
		"at":         unixSeconds(options.At),
		"fence": optional(
			options.Fence,
		),
		"ack_wait_ms": inMs(options.AckWait),
		"sends":       optionalList(options.Sends),
	}
	if options.Outcome != "" && options.Outcome != "done" {
		body["outcome"] = options.Outcome
		body["nack"] = optional(
			options.Outcome != "working",
		) // for brokers that do not know `outcome`
	}
	if len(options.Sends) > 0 &&
		(len(msgIDs) == 0 || len(msgIDs) > ackIDsMax) { // they belong to exactly one request
		return invalidRequest("an ACK with sends needs 1 to %d ids", ackIDsMax)
	}
	send := func(msgID string) error {
		return c.atMailbox(ctx, mailAddress, func(address string) error {
			body["mail_address"] = address
			return c.callOnce(ctx, 0, idHeader(msgID), body, &struct{}{}, "MSG.ACK", address)
		})
	}
	isCumulative := len(msgIDs) == 1 && options.isZero()
	var lost error
	for first := 0; first < len(msgIDs); first += ackIDsMax {
		batch := msgIDs[first:min(first+ackIDsMax, len(msgIDs))]
		body["mail_address"] = mailAddress   // the idempotency key depends on it
		body["msg_id"] = batch[len(batch)-1] // the broker's fast path needs it also in a batch
		if !isCumulative {
			body["msg_ids"], body["mode"] = batch, "single"
		}
		var err error
		if options.Fence != "" && options.Outcome != "working" {
			err = c.ackIDs.withID(body, c.ids.next(), send)
		} else {
			err = send("")
		}
		if errors.Is(err, ErrDeliveryLost) {
			lost = err // the remaining requests may contain ids that the broker can acknowledge
		} else if err != nil {
			return err
		}
	}
	return lost
}

func (o AckOptions) isZero() bool {
	return o.Outcome == "" && o.Reason == "" && o.Delay == 0 && o.Fence == "" && o.AckWait == 0 &&
		len(o.Sends) == 0 &&
		o.At.IsZero()
}

// Nack returns messages to a group: the broker delivers them again, at once or after the delay.
func (c *commands) Nack(
	ctx context.Context,
	mailAddress, groupName string,
	msgIDs []int64,
	delay time.Duration,
) error {
	return c.Ack(
		ctx,
		mailAddress,
		groupName,
		msgIDs,
		AckOptions{Outcome: "retry", Delay: orDefault(delay, Now)},
	)
}

// Delete deletes one message.
func (c *commands) Delete(ctx context.Context, mailAddress string, msgID int64) error {
	return c.call(
		ctx,
		0,
		"",
		nil,
		&struct{}{},
		"MSG.DELETE",
		mailAddress,
		strconv.FormatInt(msgID, 10),
	)
}

// --- Agents and access control --------------------------------------------------------------------------------------

// AgentRegister registers or replaces an agent. The card contains `name` or `mailbox`, and any fields that describe the
// agent. Without `mailbox`, the broker makes the address from the name; AgentDiscover returns it.
func (c *commands) AgentRegister(ctx context.Context, agentCard map[string]any) error {
	return c.call(
		ctx,
		modelWaits*c.timeout,
		"",
		c.withOwner(ctx, agentCard),
		&struct{}{},
		"AGENT.REGISTER",
	)
}

// AgentReport updates the status of an agent, selected by its `name` or `mailbox`. This also renews its TTL.
func (c *commands) AgentReport(ctx context.Context, report map[string]any) error {
	return c.call(ctx, 0, "", c.withOwner(ctx, report), &struct{}{}, "AGENT.REPORT")
}

// AgentUnregister removes an agent, selected by its mailbox or its name, from the registry.
func (c *commands) AgentUnregister(ctx context.Context, mailbox, name string) error {
	selection := c.withOwner(ctx, fields{"mailbox": optional(mailbox), "name": optional(name)})
	return c.call(ctx, 0, "", selection, &struct{}{}, "AGENT.UNREGISTER")
}

// withOwner returns the body of a command about an agent. The agent key gives the token of a forgotten one.
func (c *commands) withOwner(ctx context.Context, body map[string]any) map[string]any {
	if body = c.own.withOwner(body); !c.own.hasForgotten.Load() {
		return body
	}
	address, _ := body["mailbox"].(string)
	if name, _ := body["name"].(string); address == "" && canBeName(name) {
		address, _ = c.lookUp(ctx, name) // the command reports a broker that does not respond
	}
	isLocal := address != "" && clusterOf(address) == ""
	if isLocal && (c.openWithKey(ctx, address) || c.own.has(address)) {
		body = maps.Clone(body)
		body["mailbox"] = c.own.complete(address)
	}
	return body
}

// DiscoverOptions are the options of AgentDiscover.
type DiscoverOptions struct {
	// Keywords: compare only words, and not the meaning.
	Keywords bool
	// Limit is 20 by default.
	Limit    int
	Page     int
	Tags     []string
	Status   string
	MinScore float64
	// Explain: each agent has `match`: the skill, the sentence and the words that match.
	Explain bool
	// Clusters: also the agents of other clusters.
	Clusters bool
	// Owner: only agents that this user has registered.
	Owner string
	// Verified: only agents whose card has a signature that the broker trusts.
	Verified bool
}

// AgentDiscover returns agents that can do what the query describes, the best match first. Without a query: all agents,
// newest first.
func (c *commands) AgentDiscover(
	ctx context.Context,
	query string,
	options DiscoverOptions,
) (*Agents, error) {
	kind := "semantic"
	if options.Keywords {
		kind = "text"
	}
	body := fields{
		kind: optional(
			query,
		),
		"limit": orDefault(options.Limit, 20),
		"page":  orDefault(options.Page, 1),
		"tags":  optionalList(options.Tags),
		"status": optional(
			options.Status,
		),
		"min_score": optional(options.MinScore),
		"explain":   optional(options.Explain),
		"clusters": optional(
			options.Clusters,
		),
		"owner":    optional(options.Owner),
		"verified": optional(options.Verified),
	}
	var reply Agents
	err := c.call(ctx, modelWaits*c.timeout, "", body, &reply, "AGENT.DISCOVER")
	return &reply, err
}

// AccessGet returns the access document: the users and the grants, one in each line.
func (c *commands) AccessGet(ctx context.Context) (string, error) {
	var reply struct {
		Document string `json:"document"`
	}
	err := c.call(ctx, 0, "", nil, &reply, "ACCESS.GET")
	return reply.Document, err
}

// AccessSet replaces the access document. previous is the document that AccessGet returned before the change.
//
// The error is ErrUnavailable if somebody else has changed the document meanwhile. Then read it and repeat the change.
func (c *commands) AccessSet(ctx context.Context, document, previous string) error {
	a, err := c.attempts(ctx, 0)
	if err != nil {
		return err
	}
	a.final = ErrUnavailable // the same request would fail again
	body, err := fields{"document": document, "previous": previous}.body()
	if err != nil {
		return err
	}
	return c.send(a, prefix+"ACCESS.SET", body, nil, &struct{}{})
}
