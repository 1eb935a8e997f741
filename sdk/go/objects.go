package mq9

// Content that is too large for one message. docs/build/web.md has the rules.
//
// The client stores it in parts, as an object of the mailbox, and the message or the result contains only a reference. The id of
// an object is the permission to read it, so no error and no log contains it.

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"regexp"
	"strconv"
	"sync/atomic"
	"time"
)

const (
	objectHeader        = "mq9-object"
	objectField         = "$object"      // the only key of a reference
	objectBytesMax      = int64(4 << 30) // the limit of the broker
	objectPartBytesMax  = 512 << 10      // as base64, it fits into a reply with the default max_payload
	objectKeyBytes      = 32
	partsInFlight       = 4 // of one object
	clientPartsInFlight = 8 // of all objects, so that no request waits behind many parts, for example the renewal of a lease
)

var objectID = regexp.MustCompile(`^[0-9a-f]{32}$`)

// reference says where an object is, and what it contains. Size and SHA256 are those of the plain content.
type reference struct {
	ID      string `json:"id"`
	Mailbox string `json:"mailbox"`
	Size    int64  `json:"size"`
	Parts   int    `json:"parts"`
	SHA256  string `json:"sha256"`
	Type    string `json:"type,omitempty"` // of a result: what its bytes mean
	Key     []byte `json:"key,omitempty"`  // of sealed content: the key of its parts
	// Only a file in a value has a name and a media type.
	Name      string `json:"name,omitempty"`
	MediaType string `json:"media_type,omitempty"`
}

// value returns what the message or the result contains.
func (r *reference) value() any { return map[string]*reference{objectField: r} }

// headers returns the header that ties the object to a message or a result.
func (r *reference) headers() map[string]string {
	return map[string]string{objectHeader: r.ID + " " + strconv.Itoa(r.Parts)}
}

// parseReference is the inverse of value.
func parseReference(data []byte) (*reference, error) {
	var value map[string]*reference
	if json.Unmarshal(data, &value) == nil {
		if found := value[objectField]; found != nil && found.isValid() {
			return found, nil
		}
	}
	return nil, corrupted("its reference is invalid")
}

func (r *reference) isValid() bool {
	return objectID.MatchString(r.ID) && r.Size >= 0 && r.Parts >= 1 &&
		(r.Key == nil || len(r.Key) == objectKeyBytes)
}

// cipher returns nil for plain content.
func (r *reference) cipher() (cipher.AEAD, error) {
	if r.Key == nil {
		return nil, nil
	}
	block, err := aes.NewCipher(r.Key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// nonceOf: each object has its own key, so the number of a part is a unique nonce. It also fixes the order of the parts.
func nonceOf(number int) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4), uint64(number))
}

func corrupted(format string, values ...any) *Error {
	return &Error{
		Kind: ErrStorage,
		Code: "DATA_DAMAGED",
		Text: "the content is damaged: " + fmt.Sprintf(format, values...),
	}
}

// inTurn makes a request for a part when few others are in flight. The Timeout of the client begins then.
func (c *commands) inTurn(ctx context.Context, request func() error) error {
	select {
	case c.partTurns <- struct{}{}:
		defer func() { <-c.partTurns }()
	case <-ctx.Done(): // the request returns the usual error for this
	}
	return request()
}

// transferPace decides how many parts of one transfer are in flight. On a slow link it is one,
// because the renewal of a lease waits behind all of them.
type transferPace struct {
	congestion *congestion
	isQuick    atomic.Bool // the latest part was answered within a tick of the watcher
}

func (p *transferPace) partsMax() int {
	if p.isQuick.Load() && !p.congestion.isCongested.Load() {
		return partsInFlight
	}
	return 1
}

// measure makes the request for a part.
func (p *transferPace) measure(request func() error) error {
	start := time.Now()
	err := request()
	p.isQuick.Store(time.Since(start) < watchTick)
	return err
}

// --- Uploading ------------------------------------------------------------------------------------------------------

// putFunc stores one part, with these headers.
type putFunc func(ctx context.Context, data []byte, headers map[string]string) error

// inlineBytesMax is the size up to which a file is an ordinary message. The other half is for headers and encodings.
func (c *commands) inlineBytesMax() int { return max(1, c.payloadMax()/2) }

// putPart sends an OBJECT.PUT.
func (c *commands) putPart(
	ctx context.Context,
	address string,
	data []byte,
	headers map[string]string,
) error {
	return c.atAddress(ctx, address, func(address string) error {
		target, err := subject("OBJECT.PUT", c.own.complete(address))
		if err != nil {
			return err
		}
		return c.inTurn(ctx, func() error {
			a, err := c.attempts(ctx, 0)
			if err != nil {
				return err
			}
			return c.send(a, target, data, headers, &struct{}{})
		})
	})
}

// upload stores the content as a new object of the mailbox. It disappears after an hour if no message or result refers to it.
func (c *commands) upload(
	ctx context.Context,
	address string,
	content io.Reader,
	isSealed bool,
	put putFunc,
) (*reference, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // after an error, this ends the other requests
	object := &reference{ID: randomHex(16)}
	if isSealed {
		object.Key = make([]byte, objectKeyBytes)
		_, _ = rand.Read(object.Key) // it never fails
	}
	sealer, err := object.cipher()
	if err != nil {
		return nil, err
	}
	digest, partBytes := sha256.New(), min(objectPartBytesMax, c.inlineBytesMax())
	replies, running := make(chan error, partsInFlight), 0
	pace := &transferPace{congestion: c.congestion}
	for isLast := false; !isLast; {
		part, err := readUpTo(content, partBytes)
		if err != nil {
			return nil, err
		}
		if isLast = len(part) < partBytes; len(part) == 0 && object.Parts > 0 {
			break
		}
		if object.Size += int64(len(part)); object.Size > objectBytesMax {
			return nil, tooLarge("a file can have up to %d bytes", objectBytesMax)
		}
		digest.Write(part)
		if sealer != nil {
			part = sealer.Seal(part[:0], nonceOf(object.Parts), part, nil)
		}
		for ; running >= pace.partsMax(); running-- {
			if err := <-replies; err != nil {
				return nil, err
			}
		}
		running++
		headers := map[string]string{
			objectHeader: object.ID,
			"mq9-part":   strconv.Itoa(object.Parts),
		}
		if sealer != nil {
			headers[sealedHeader] = "part"
		}
		go func() { replies <- pace.measure(func() error { return put(ctx, part, headers) }) }()
		object.Parts++
	}
	for range running {
		if err := <-replies; err != nil {
			return nil, err
		}
	}
	object.Mailbox, object.SHA256 = publicAddress(
		c.names.known(address),
	), hex.EncodeToString(
		digest.Sum(nil),
	)
	return object, nil
}

// readUpTo returns fewer bytes only at the end of the content. With io.ReadFull, the io.ErrUnexpectedEOF of a source that was cut
// off would look like this end.
func readUpTo(content io.Reader, size int) ([]byte, error) {
	data := make([]byte, size, size+aes.BlockSize) // with space for the tag of a sealed part
	for filled := 0; filled < size; {
		count, err := content.Read(data[filled:])
		if filled += count; err == io.EOF {
			return data[:filled], nil
		} else if err != nil {
			return nil, fmt.Errorf("cannot read the file: %w", err)
		}
	}
	return data, nil
}

// --- Downloading ----------------------------------------------------------------------------------------------------

// objectReader reads an object. If the content differs from the reference, it returns DATA_DAMAGED, at the latest instead of io.EOF.
type objectReader struct {
	client  *commands
	ctx     context.Context
	cancel  context.CancelCauseFunc
	object  *reference
	opener  cipher.AEAD // nil for plain content
	digest  hash.Hash
	pace    transferPace
	running []chan storedPart // the requests for the next parts
	number  int               // of the next part
	size    int64             // of the earlier parts
	unread  []byte
	err     error
}

type storedPart struct {
	Data []byte `json:"data"`
	err  error
}

func (c *commands) openObject(ctx context.Context, object *reference) (io.ReadCloser, error) {
	opener, err := object.cipher()
	if err != nil {
		return nil, err
	}
	if task := CurrentTask(ctx); task != nil {
		ctx = task.patient(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	return &objectReader{
		client: c,
		ctx:    ctx,
		cancel: cancel,
		object: object,
		opener: opener,
		digest: sha256.New(),
		pace:   transferPace{congestion: c.congestion},
	}, nil
}

func (r *objectReader) Read(into []byte) (int, error) {
	if context.Cause(r.ctx) == fs.ErrClosed {
		return 0, fs.ErrClosed
	}
	for len(r.unread) == 0 && r.err == nil {
		r.unread, r.err = r.nextPart()
	}
	if r.err != nil {
		r.cancel(nil)
		return 0, r.err
	}
	count := copy(into, r.unread)
	r.unread = r.unread[count:]
	return count, nil
}

func (r *objectReader) Close() error {
	r.cancel(fs.ErrClosed)
	return nil
}

func (r *objectReader) nextPart() ([]byte, error) {
	if r.number == r.object.Parts {
		return nil, r.end()
	}
	for len(r.running) < min(r.pace.partsMax(), r.object.Parts-r.number) {
		r.running = append(r.running, r.request(r.number+len(r.running)))
	}
	part := <-r.running[0]
	if part.err != nil {
		return nil, part.err
	}
	if r.opener != nil {
		if part.Data, part.err = r.opener.Open(
			part.Data[:0],
			nonceOf(r.number),
			part.Data,
			nil,
		); part.err != nil {
			return nil, corrupted("part %d is altered", r.number)
		}
	}
	r.running, r.number, r.size = r.running[1:], r.number+1, r.size+int64(len(part.Data))
	if r.size > r.object.Size {
		return nil, corrupted("it has more than the %d bytes of its reference", r.object.Size)
	}
	r.digest.Write(part.Data)
	return part.Data, nil
}

// request starts an OBJECT.GET.
func (r *objectReader) request(number int) chan storedPart {
	reply := make(chan storedPart, 1)
	go func() {
		var part storedPart
		body := fields{"id": r.object.ID, "part": number}
		get := func() error {
			return r.client.callOnce(r.ctx, 0, nil, body, &part, "OBJECT.GET", r.object.Mailbox)
		}
		part.err = r.pace.measure(func() error { return r.client.inTurn(r.ctx, get) })
		reply <- part
	}()
	return reply
}

// end returns io.EOF if the content is that of the reference.
func (r *objectReader) end() error {
	if r.size < r.object.Size {
		return corrupted("it has %d bytes, and its reference says %d", r.size, r.object.Size)
	}
	if hex.EncodeToString(r.digest.Sum(nil)) != r.object.SHA256 {
		return corrupted("its SHA-256 differs from that of its reference")
	}
	return io.EOF
}
