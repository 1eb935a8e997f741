package mq9

// Which servers a client may dial: those of the program, and announced ones unless this bypasses its path.

import (
	"cmp"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// AnnouncedServers says whether failover and moves use the addresses that brokers announce.
type AnnouncedServers string

// The values of ConnectOptions.AnnouncedServers.
const (
	AnnouncedAuto   AnnouncedServers = "auto"   // only if the client has dialed a broker directly
	AnnouncedFollow AnnouncedServers = "follow" // also behind a load balancer or a tunnel
	AnnouncedIgnore AnnouncedServers = "ignore" // never
)

// orEnvironment returns the mode that the option or else the environment sets.
func (option AnnouncedServers) orEnvironment() (AnnouncedServers, error) {
	name, given := "AnnouncedServers", strings.TrimSpace(string(option))
	if given == "" {
		name = "MQ9_ANNOUNCED_SERVERS"
		given = strings.TrimSpace(os.Getenv(name))
	}
	mode := cmp.Or(AnnouncedServers(strings.ToLower(given)), AnnouncedAuto)
	if mode != AnnouncedAuto && mode != AnnouncedFollow && mode != AnnouncedIgnore {
		return "", invalidRequest("%s must be auto, follow or ignore, not %q", name, given)
	}
	return mode, nil
}

// server is an address that the client can dial.
type server struct {
	given       *url.URL // the configured URL that has led to it, with its transport and credentials
	host, port  string
	tlsName     string // what its certificate must contain
	needsTLS    bool
	dials       *atomic.Uint32 // each one begins with the next IP address of the host, so that a hung one hides no other
	isAnnounced bool
	cluster     string // the id that an announced server must show
}

// at returns the same kind of server at this address.
func (s server) at(host, port string) server {
	s.host, s.port, s.dials = host, port, new(atomic.Uint32)
	s.dials.Store(rand.Uint32())
	return s
}

func (s server) address() string { return net.JoinHostPort(s.host, s.port) }

// url contains no credentials.
func (s server) url() string {
	if s.isAnnounced {
		return s.given.Scheme + "://" + s.address()
	}
	return redacted(s.given.String())
}

func (s server) isWebSocket() bool { return strings.HasPrefix(s.given.Scheme, "ws") }

func (s server) hasAddressOf(other server) bool { return s.address() == other.address() }

// accepts reports whether the server with this greeting may get credentials.
func (s server) accepts(info greeting) bool {
	return !s.isAnnounced || info.Cluster != "" && info.Cluster == s.cluster
}

// entrance is what a login at a configured address has shown.
type entrance struct {
	socket   *socket
	isDirect atomic.Bool
}

// announcedAt returns the server at an announced address. It is never less secure than the configured one.
func (e *entrance) announcedAt(address string) (server, error) {
	host, port, err := net.SplitHostPort(strings.ToLower(address))
	other := e.socket.server.at(host, port)
	other.isAnnounced = true
	other.needsTLS, other.cluster = e.socket.hasTLS, e.socket.info.Cluster
	if net.ParseIP(host) == nil { // a certificate rarely contains an IP address
		other.tlsName = host
	}
	return other, err
}

// compare finds out whether an announced server is the configured one. It resolves a name now, in the background, because
// that of a failed broker can disappear.
func (e *entrance) compare(other server) {
	remote := e.socket.remote().IP
	switch {
	case e.isDirect.Load() || other.port != e.socket.server.port:
	case other.host == e.socket.server.host || remote.Equal(net.ParseIP(other.host)):
		e.isDirect.Store(true)
	default:
		go func() {
			if found, _ := net.LookupIP(other.host); slices.ContainsFunc(found, remote.Equal) {
				e.isDirect.Store(true)
			}
		}()
	}
}

// paths has all known servers.
type paths struct {
	mode       AnnouncedServers
	configured []server

	mu        sync.Mutex
	current   *socket
	entrance  *entrance // the latest one
	announced []server
}

func newPaths(urls []string, options ConnectOptions) (*paths, error) {
	mode, err := options.AnnouncedServers.orEnvironment()
	if err != nil {
		return nil, err
	}
	isSecure := func(each string) bool {
		scheme, _, _ := strings.Cut(strings.ToLower(each), ":")
		return scheme == "tls" || scheme == "wss"
	}
	hasTLSOption := options.TLS != nil || options.TLSCA != "" || options.TLSCert != ""
	needsTLS := hasTLSOption || options.TLSFirst || slices.ContainsFunc(urls, isSecure)
	p := &paths{mode: mode}
	for _, each := range urls {
		given, _ := url.Parse(each) // serverList has checked it
		host, port := strings.ToLower(
			given.Hostname(),
		), cmp.Or(
			given.Port(),
			defaultPorts[given.Scheme],
		)
		p.configured = append(
			p.configured,
			server{given: given, tlsName: host, needsTLS: needsTLS}.at(host, port),
		)
	}
	return p, nil
}

// onLogin: the client uses this socket now.
func (p *paths) onLogin(s *socket) {
	p.mu.Lock()
	p.current = s
	if !s.server.isAnnounced {
		p.entrance, p.announced = &entrance{socket: s}, nil
		p.entrance.isDirect.Store(s.isUnrelayed())
	}
	p.mu.Unlock()
	p.onAnnounced(s, s.info.ConnectURLs)
}

// onAnnounced replaces the announced addresses, if they come from the socket in use.
func (p *paths) onAnnounced(s *socket, addresses []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s != p.current || len(addresses) == 0 || p.mode == AnnouncedIgnore {
		return
	}
	p.announced = nil
	for _, address := range addresses {
		if other, err := p.entrance.announcedAt(
			strings.TrimPrefix(address, "nats://"),
		); err == nil {
			p.announced = append(p.announced, other)
			p.entrance.compare(other)
		}
	}
}

// permits reports whether the client may dial a known server. A running name lookup can make this true later.
func (p *paths) permits(target server) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !target.isAnnounced || p.mode == AnnouncedFollow || p.entrance.isDirect.Load()
}

// find returns the announced server with this address.
func (p *paths) find(address string) (server, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, each := range p.announced {
		if strings.EqualFold(each.address(), address) {
			return each, true
		}
	}
	return server{}, false
}

// inOrder returns the configured servers, and then the other announced ones. In each group, the latest one is last.
func (p *paths) inOrder() []server {
	p.mu.Lock()
	defer p.mu.Unlock()
	isConfigured := func(each server) bool { return slices.ContainsFunc(p.configured, each.hasAddressOf) }
	groups := [][]server{
		shuffled(p.configured),
		slices.DeleteFunc(shuffled(p.announced), isConfigured),
	}
	if p.current != nil {
		for _, group := range groups {
			if index, last := slices.IndexFunc(
				group,
				p.current.server.hasAddressOf,
			), len(
				group,
			)-1; index >= 0 {
				group[index], group[last] = group[last], group[index]
			}
		}
	}
	return slices.Concat(groups...)
}

// shuffled returns addresses in a random order, so that many clients use them evenly.
func shuffled[T any](items []T) []T {
	items = slices.Clone(items)
	rand.Shuffle(
		len(items),
		func(one, other int) { items[one], items[other] = items[other], items[one] },
	)
	return items
}
