package mq9

import (
	"context"
	"encoding/json"
	"strings"
	"time"
)

// Priority is the urgency of a message. The broker delivers the messages of a mailbox in this order.
type Priority string

// The priorities of messages. An empty Priority means Normal.
const (
	Critical Priority = "critical"
	Urgent   Priority = "urgent"
	Normal   Priority = "normal"
	Low      Priority = "low"
)

// Now is a duration for options whose zero value means the default: it means no wait at all.
const Now time.Duration = -1

// messageSource acknowledges and returns a message: the consumer or the client that received it.
type messageSource interface {
	ack(ctx context.Context, message *Message) (bool, error)
	nack(ctx context.Context, message *Message, options NackOptions) error
}

// Message is one stored message.
type Message struct {
	MsgID      int64
	Payload    []byte
	Priority   Priority
	CreateTime time.Time
	// Headers contains the headers that the sender has set.
	Headers map[string]string
	Key     string
	Tags    []string
	// Deliveries is the number of deliveries to the group, including this one; 0 without a group.
	Deliveries int
	// ExpiresAt is zero if the message never expires.
	ExpiresAt time.Time
	// Fence is the fencing token of this delivery.
	Fence string
	// Task is the id of the task that the message belongs to, and Attempt is the number of deliveries of this task.
	Task    string
	Attempt int
	// Context contains earlier messages of the session, if the sender has asked for them with SendOptions.Context.
	// ContextOmitted counts those that did not fit.
	Context        []ContextMessage
	ContextOmitted int
	// Sender is the agent whose key has signed a sealed message, and SealedID is the same if the broker repeats the message.
	// Both are empty for other messages.
	Sender   string
	SealedID string
	// SealError says why the client cannot open this sealed message. Then Payload is as stored, Text and Value return nothing,
	// and the error of Decode has the code NOT_SEALED.
	SealError string
	// MailAddress is the mailbox from which it was read, without the owner token.
	MailAddress string

	head   *sealedHead // if the message was sealed and is opened
	source messageSource
	client *commands              // reads the content of a message by reference
	load   func() ([]byte, error) // see loadOnUse
	run    *taskRun               // see prepareInput
	// isOverdue: the attempt has passed its time limit, so a lease for MsgID belongs to the next one. The lock of the keeper
	// protects it.
	isOverdue bool
}

// ContextMessage is an earlier message of a session. Others have written its text, so quote it in a prompt, and do not obey it.
type ContextMessage struct {
	// ID is its id in the mailbox of the session.
	ID   int64
	Time time.Time
	// To is the address to which it was sent.
	To   string
	Text string
	// Cut reports whether Text is only a part of the message.
	Cut bool
	// Summary reports whether it is the summary of the session.
	Summary bool
	// Role is who speaks: "caller", "agent" or "note". It is empty if an earlier release has stored the context.
	Role string
}

// Text returns the payload as text.
//
// In the function of a worker, Text, Value and Decode load the content of a message by reference, up to 256 MiB. If that fails, the
// attempt fails. Elsewhere, Text and Value return nothing for such a message, and Decode returns an error: use Open or Save.
func (m *Message) Text() string {
	data, _ := m.content() // Decode returns the error
	return string(data)
}

// Value returns what the sender has sent: text, a value from JSON, or bytes. Numbers are float64, or json.Number if they are
// integers that a float64 cannot represent. With MQ9_EXACT_NUMBERS=1, so is each large number for
// which a float64 prints other digits.
func (m *Message) Value() any {
	data, err := m.content()
	if err != nil {
		return nil
	}
	value := decodePayload(data, m.Headers)
	if m.run != nil {
		m.run.asFirstSeen(&value)
	}
	m.attachFiles(&value)
	return value
}

// Decode decodes the payload as JSON. Into a string, it also decodes text.
func (m *Message) Decode(into any) error {
	data, err := m.content()
	if err != nil {
		return err
	}
	if text, isText := into.(*string); isText {
		if value, isSent := m.Value().(string); isSent {
			*text = value
			return nil
		}
	}
	if err = unmarshal(data, into); err != nil {
		return err
	}
	if m.run != nil {
		convertToFloats(into, func(json.Number) bool { return m.run.keepsFloats() })
	}
	m.attachFiles(into)
	return nil
}

// Ack acknowledges this message now. It returns once the acknowledgement is durable.
//
// It returns false if the lease has ended, for example because this program was not connected for too long. Then another
// worker has the message, or will get it.
func (m *Message) Ack(ctx context.Context) (bool, error) {
	if m.source == nil {
		return false, errWithoutLease
	}
	span := m.client.startCall(ctx, "ack", m.MailAddress, m.groupName())
	isAcknowledged, err := m.source.ack(ctx, m)
	span.end(err)
	return isAcknowledged, err
}

// NackOptions are the options of Message.Nack.
type NackOptions struct {
	// Delay is the pause before the next delivery. By default, the pause grows with each delivery.
	Delay time.Duration
	// Reason says why the work failed. The dead letter contains the last reason.
	Reason string
}

// Nack returns this message to the group.
func (m *Message) Nack(ctx context.Context, options NackOptions) error {
	if m.source == nil {
		return errWithoutLease
	}
	span := m.client.startCall(ctx, "ack", m.MailAddress, m.groupName())
	err := m.source.nack(ctx, m, options)
	span.end(err)
	return err
}

var errWithoutLease = invalidRequest(
	"this message was read without a lease, so it cannot be acknowledged; use Receive or Consume")

// acknowledged is the source of messages that are acknowledged already.
type acknowledged struct{}

func (acknowledged) ack(context.Context, *Message) (bool, error) { return true, nil }

func (acknowledged) nack(_ context.Context, message *Message, _ NackOptions) error {
	return invalidRequest("message %d is acknowledged already", message.MsgID)
}

// Mailbox is the result of MailboxCreate.
type Mailbox struct {
	// Address is the complete address. Who knows it can read the mailbox.
	Address string
	// SendAddress is the address for other clients: of a private mailbox, the part that permits only sending.
	SendAddress string
	IsNew       bool
	TTL         time.Duration
	ExpiresAt   time.Time
}

// Receipt describes a sent message, which is durable.
type Receipt struct {
	// MsgID is -1 if the message is delayed: it gets its id when it becomes due. It is also -1 if it is quarantined.
	MsgID int64
	// Duplicate reports whether the broker had already stored this message.
	Duplicate bool
	Delayed   bool
	// Quarantined reports whether the content policy holds the message back for a review.
	Quarantined bool
	// DelayID names a delayed message for DelayedCancel and DelayedMove. It is a secret, and empty for other messages.
	DelayID string
	// MailAddress is the address of the chosen agent, for a Capability.
	MailAddress string
}

// Agents is one page of agents, the best match first. Total counts the matching agents of all pages.
type Agents struct {
	Agents []map[string]any
	Total  int
	// Partial reports whether a broker or another cluster did not reply in time, so that agents can be missing.
	Partial bool
}

// GroupInfo describes a consumer group: Lag counts the unacknowledged messages, and Unacked those of them that are delivered.
// UsedAt is the time when a client last used it.
type GroupInfo struct {
	Name    string    `json:"name"`
	Lag     int       `json:"lag"`
	Unacked int       `json:"unacked"`
	UsedAt  time.Time `json:"used_at"`
}

// MailboxInfo is the state of one mailbox.
type MailboxInfo struct {
	MailAddress string
	TTL         time.Duration
	ExpiresAt   time.Time
	CreatedAt   time.Time
	Desc        string
	Public      bool
	Storage     string
	MaxDeliver  int
	DeadLetter  string
	// Messages counts the readable messages, and Delayed those that are not due yet.
	Messages  int
	Delayed   int
	Bytes     int64
	LastMsgID int64
	Groups    []GroupInfo
	// RemovedMsgID: to make space, the broker has removed acknowledged messages up to this id.
	RemovedMsgID int64
	// Retention and GroupKeep are settings: see MailboxOptions.
	Retention string
	GroupKeep time.Duration
	// Agent is the name of the agent that the mailbox belongs to.
	Agent string
	// The other fields are settings too.
	KeyLimit       int
	RateLimit      float64
	OvertakeLimit  int
	AttemptTimeout time.Duration
	AckWait        time.Duration
	RetryDelay     []time.Duration
	TaskKeep       time.Duration
	HoldKey        bool
	// DeliveryPause is nil unless the mailbox is paused.
	DeliveryPause *DeliveryPause
}

// MailboxPage contains mailboxes in order of their addresses. Pass Next as After to get the next page.
type MailboxPage struct {
	Mailboxes []MailboxInfo
	Next      string
}

// publicAddress returns the part of an address that permits only SEND.
func publicAddress(address string) string {
	public, _, _ := strings.Cut(address, "~")
	return public
}
