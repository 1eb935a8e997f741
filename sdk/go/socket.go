package mq9

// One connection to a server before the login: TCP, TLS, and the greeting.

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const greetingBytesMax = 64 * 1024 // enough for a thousand announced addresses

var errNotTLSFirst = errors.New("the server does not expect TLS first")

// greeting is the first INFO of a connection.
type greeting struct {
	Cluster      string   `json:"cluster"`
	ConnectURLs  []string `json:"connect_urls"`
	TLSRequired  bool     `json:"tls_required"`
	TLSAvailable bool     `json:"tls_available"`
	ClientPort   int      `json:"client_port"`
	ServerIP     string   `json:"server_ip"`
	Port         int      `json:"port"`
	Level        *int     `json:"mq9_level"`
}

// countedConn counts bytes below TLS and all framing, so that an incomplete frame shows progress.
type countedConn struct {
	net.Conn
	receivedBytes atomic.Int64
}

func (c *countedConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	c.receivedBytes.Add(int64(count))
	return count, err
}

type socket struct {
	server server
	tcp    *countedConn
	writer io.Writer     // the top layer: TCP, TLS or WebSocket
	reader *bufio.Reader // of the same layer
	hasTLS bool
	info   greeting
	fields map[string]json.RawMessage // all of the greeting
}

// openSocket resolves the name of a server, and connects. Its IP addresses share the time until the deadline of ctx.
func openSocket(ctx context.Context, target server) (*socket, error) {
	hosts, err := net.DefaultResolver.LookupHost(ctx, target.host)
	deadline, _ := ctx.Deadline()
	slices.Sort(hosts)
	first := target.dials.Add(1)
	for index := range hosts {
		host := hosts[(first+uint32(index))%uint32(len(hosts))]
		tcp := net.Dialer{Timeout: time.Until(deadline) / time.Duration(len(hosts)-index)}
		var conn net.Conn
		if conn, err = tcp.DialContext(
			ctx,
			"tcp",
			net.JoinHostPort(host, target.port),
		); err == nil {
			s := &socket{server: target, tcp: &countedConn{Conn: conn}}
			s.setLayer(s.tcp)
			return s, nil
		}
	}
	return nil, err
}

func (s *socket) setLayer(layer io.ReadWriter) {
	s.writer, s.reader = layer, bufio.NewReaderSize(layer, greetingBytesMax)
}

// abort closes the socket and discards the buffered data.
func (s *socket) abort() {
	_ = s.tcp.Close() // it fails if the socket is closed already
}

func (s *socket) remote() *net.TCPAddr { return s.tcp.RemoteAddr().(*net.TCPAddr) }

// isUnrelayed reports whether the server sees the same two ends of the connection as the client.
func (s *socket) isUnrelayed() bool {
	isSameServer := s.remote().IP.Equal(net.ParseIP(s.info.ServerIP)) &&
		s.remote().Port == s.info.Port
	return isSameServer && s.tcp.LocalAddr().(*net.TCPAddr).Port == s.info.ClientPort
}

// isSilentFor reports whether nothing arrives in this time.
func (s *socket) isSilentFor(wait time.Duration) bool {
	_ = s.tcp.SetReadDeadline(time.Now().Add(wait)) // if it fails, so does the next read
	_, err := s.reader.Peek(1)
	_ = s.tcp.SetReadDeadline(time.Time{})
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func (s *socket) startTLS(ctx context.Context, source *credentials) error {
	config, err := source.tlsConfig()
	if err != nil {
		return err
	}
	config.ServerName = cmp.Or(config.ServerName, s.server.tlsName)
	secure := tls.Client(s.tcp, config)
	err = secure.HandshakeContext(ctx)
	if errors.As(err, &tls.RecordHeaderError{}) && s.fields == nil {
		return errNotTLSFirst
	}
	if err != nil {
		return fmt.Errorf("the TLS handshake failed: %w", err)
	}
	s.hasTLS = true
	s.setLayer(secure)
	return nil
}

func (s *socket) readGreeting(ctx context.Context) error {
	line, err := s.reader.ReadSlice('\n')
	switch {
	case err == nil:
	case ctx.Err() == nil:
		return fmt.Errorf("the connection ended before the greeting: %w", err)
	case s.server.needsTLS:
		return errors.New("the server sent no greeting")
	default:
		return errors.New(
			"the server sent no greeting: if it expects TLS first, use tls://; if this is its monitoring port, use its NATS port (4222 by default)",
		)
	}
	if err := rejection(line); err != nil {
		return err
	}
	document, isInfo := strings.CutPrefix(string(line), "INFO")
	if !isInfo || json.Unmarshal([]byte(document), &s.info) != nil ||
		json.Unmarshal([]byte(document), &s.fields) != nil {
		return fmt.Errorf("the server does not speak NATS: %.40q", line)
	}
	following, _ := s.reader.Peek(s.reader.Buffered()) // it cannot fail
	return rejection(following)
}

// rejection returns the error of the server with which the data begins, or nil.
func rejection(data []byte) error {
	if text, isError := strings.CutPrefix(string(data), "-ERR"); isError {
		return errors.New(strings.Trim(text, " '\r\n"))
	}
	return nil
}
