package mq9

// WebSocket (RFC 6455) as a stream of bytes. That of nats.go would hide the greeting until the credentials are sent.

import (
	"bufio"
	"crypto/rand"
	"crypto/sha1"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"net/http"
)

const (
	webSocketGUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

	frameBinary = 2
	frameClose  = 8 // this and all higher opcodes are control frames
	framePing   = 9
	framePong   = 10

	finalBit = 0x80
	maskBit  = 0x80
	size16   = 126 // the size of the frame follows in two bytes
	size64   = 127 // or in eight
)

func (s *socket) startWebSocket() error {
	key := base64.StdEncoding.EncodeToString([]byte(randomHex(8)))
	request := &http.Request{URL: s.server.given, Host: s.server.address(), Header: http.Header{
		"Upgrade": {
			"websocket",
		},
		"Connection":            {"Upgrade"},
		"Sec-WebSocket-Key":     {key},
		"Sec-WebSocket-Version": {"13"},
	}}
	if err := request.Write(s.writer); err != nil {
		return err
	}
	response, err := http.ReadResponse(s.reader, request)
	if err != nil {
		return fmt.Errorf("the WebSocket handshake failed: %w", err)
	}
	proof := sha1.Sum([]byte(key + webSocketGUID))
	if response.Header.Get("Sec-WebSocket-Accept") != base64.StdEncoding.EncodeToString(proof[:]) {
		return fmt.Errorf("the WebSocket handshake failed: %s", response.Status)
	}
	s.setLayer(&webSocket{reader: s.reader, writer: s.writer})
	return nil
}

type webSocket struct {
	reader *bufio.Reader
	writer io.Writer
	unread uint64 // bytes of the current data frame
}

func (w *webSocket) Read(buffer []byte) (int, error) {
	for w.unread == 0 {
		if err := w.nextFrame(); err != nil {
			return 0, err
		}
	}
	count, err := w.reader.Read(buffer[:min(uint64(len(buffer)), w.unread)])
	w.unread -= uint64(count)
	return count, err
}

// nextFrame reads the header of a data frame, or handles a whole control frame.
func (w *webSocket) nextFrame() error {
	frameHeader, err := w.readNumber(2)
	opcode, size := frameHeader>>8&0x0f, frameHeader&0x7f
	switch {
	case err != nil:
	case opcode == frameClose:
		err = io.EOF
	case opcode > frameClose:
		payload := make([]byte, size)
		if _, err = io.ReadFull(w.reader, payload); err == nil && opcode == framePing {
			err = w.writeFrame(framePong, payload)
		}
	case size == size16:
		w.unread, err = w.readNumber(2)
	case size == size64:
		w.unread, err = w.readNumber(8)
	default:
		w.unread = size
	}
	return err
}

func (w *webSocket) readNumber(sizeBytes int) (uint64, error) {
	var number [8]byte
	_, err := io.ReadFull(w.reader, number[8-sizeBytes:])
	return binary.BigEndian.Uint64(number[:]), err
}

func (w *webSocket) Write(data []byte) (int, error) {
	if err := w.writeFrame(frameBinary, data); err != nil {
		return 0, err
	}
	return len(data), nil
}

// writeFrame writes once, so that the frames of two goroutines do not mix.
func (w *webSocket) writeFrame(opcode byte, payload []byte) error {
	frame := []byte{finalBit | opcode}
	switch size := len(payload); {
	case size < size16:
		frame = append(frame, maskBit|byte(size))
	case size <= math.MaxUint16:
		frame = binary.BigEndian.AppendUint16(append(frame, maskBit|size16), uint16(size))
	default:
		frame = binary.BigEndian.AppendUint64(append(frame, maskBit|size64), uint64(size))
	}
	var mask [4]byte
	if _, err := rand.Read(mask[:]); err != nil {
		return err
	}
	frame = append(frame, mask[:]...)
	frame = append(frame, payload...)
	masked := frame[len(frame)-len(payload):]
	for index := range masked {
		masked[index] ^= mask[index%len(mask)]
	}
	_, err := w.writer.Write(frame)
	return err
}
