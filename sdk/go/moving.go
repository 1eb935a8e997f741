package mq9

// A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
// requests wait, the broker closes the connection after its last reply, and nats.go reconnects to the suggested one.

import (
	"crypto/tls"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	suggestion   = "move" // the token of the subject that gets the address of a better broker, and the end of the inbox's name
	leaveSubject = prefix + "CONNECTION.MOVE"
	movePause    = time.Minute     // between two suggestions that the client follows
	leaveTimeout = 2 * time.Second // a broker closes the connection one second after leaveSubject at the latest
)

func (c *connection) onSuggestion(address string) {
	if time.Now().After(c.nextMove) {
		c.nextMove = time.Now().Add(movePause)
		go c.move(address)
	}
}

func (c *connection) move(address string) {
	link, generation := c.link(), c.generation()
	// Other clients can publish to the inbox too.
	if !slices.ContainsFunc(link.Servers(), func(server string) bool { return strings.HasSuffix(server, "://"+address) }) {
		return
	}
	other, err := c.dialOnce(link, address)
	if err != nil {
		c.logger.Debug("mq9: cannot move to the suggested broker", "address", address, "error", err)
		return
	}
	target, isSameCluster := other.ConnectedAddr(), other.ConnectedClusterName() == link.ConnectedClusterName()
	other.Close()
	if !isSameCluster || generation != c.generation() || c.closing.happened() {
		return
	}
	c.sockets.permitOnly(target)
	c.connected.clear()
	_ = link.Publish(leaveSubject, nil) // it fails if the connection has ended already
	c.ended.waitFor(leaveTimeout)
	if c.sockets.permitOnly("") != "" {
		c.sockets.abort()
	}
	if c.ended.happened() {
		c.connected.set() // wakes the callers that wait for a connection
	}
}

// dialOnce logs in at an announced address, as nats.go would after a reconnect.
func (c *connection) dialOnce(link *nats.Conn, address string) (*nats.Conn, error) {
	server, err := url.Parse(link.ConnectedUrl())
	if err != nil {
		return nil, err
	}
	server.Host = address
	given, _ := url.Parse(c.urls[0]) // serverList has checked it
	useGivenName := func(options *nats.Options) error {
		// A certificate rarely contains an IP address.
		if net.ParseIP(server.Hostname()) != nil && net.ParseIP(given.Hostname()) == nil {
			options.TLSConfig = orDefault(options.TLSConfig.Clone(), &tls.Config{MinVersion: tls.VersionTLS12})
			options.TLSConfig.ServerName = orDefault(options.TLSConfig.ServerName, given.Hostname())
		}
		return nil
	}
	return nats.Connect(server.String(), append(slices.Clone(c.login), nats.NoReconnect(), useGivenName)...)
}

// permitOnly makes the dialer refuse all other addresses until nats.go has tried this one. The client needs this because it
// does not select the next server of nats.go. permitOnly returns the previous permitted address.
func (d *dialer) permitOnly(address string) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	former := d.only
	d.only = address
	return former
}

func (d *dialer) permits(address string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.only == address {
		d.only = ""
	}
	return d.only == ""
}
