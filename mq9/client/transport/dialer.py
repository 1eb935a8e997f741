"""Opens the next link of a connection: selects the server and the kind of TLS, and logs in.

An attempt has two stages. The *greeting* opens the socket and waits for INFO; race.py runs this
stage for several servers at once. The *login* reads the credentials and sends CONNECT, under a
lock, for one server at a time. Credentials are read only after a greeting, which spares an identity
provider while no broker is reachable. The login ends with the check of release_check.py.

The first connection and a reconnect treat failures differently. `connect` has a deadline, and gives
up at once if the credentials or the certificate are rejected, or if the broker is too old. In
`reconnect`, every failure is only a failed dial, because the next dial may find a renewed file.

Only failures at configured addresses are reported, so that an announced address never hides why the
program's own addresses fail. See docs/design/clients.md#paths and #reconnects.
"""

import asyncio
import logging
import math
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from os import PathLike
from typing import Any, Final, NamedTuple, TypedDict
from weakref import WeakValueDictionary

from mq9.client.transport.credentials import (
    LinkToken,
    TokenFunction,
    call_token_function,
    read_password,
    read_token,
    signed_fields,
)
from mq9.client.transport.link import Link, LinkEvents, NotTlsFirst, Rejected, Unauthorized
from mq9.client.transport.monitoring.health import HealthMonitor, Listener
from mq9.client.transport.paths import Servers
from mq9.client.transport.race import Race
from mq9.client.transport.release_check import (
    PROBE_BODY,
    PROBE_SUBJECT,
    check_probe_reply,
    needs_probe,
)
from mq9.client.transport.servers import Server, redacted
from mq9.common.net.certificates import Files, Renewed, client_tls
from mq9.errors import Forbidden, Mq9Error, error
from mq9.nats.frames import CONTROL_LINE_TOO_LONG
from mq9.nats.tls_first import GREETING_WAIT_S, NO_GREETING

log = logging.getLogger("mq9.client")

CONNECT_TIMEOUT_S: Final = 5.0
RECONNECT_DELAY_S: Final = 0.25
RECONNECT_ATTEMPTS: Final = -1  # no limit
# A greeting may take this share of `connect_timeout_s`. Then the client dials again, so that a load
# balancer can select another broker.
GREETING_SHARE: Final = 0.4
# So many connections begin at the same time. Their handshakes take a twentieth of a second of
# processor time, and servers wait for 2 s.
AT_ONCE: Final = 32

_semaphores: Final[
    WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Semaphore]
] = WeakValueDictionary()


def connecting(url: str = "") -> asyncio.Semaphore:
    """Return the semaphore to hold while a connection begins.

    Without it, thousands of agents would open all their sockets first, and answer no server in
    time. Each `url` has its own semaphore, so that a dead address delays no other one.
    """
    return _semaphores.setdefault((asyncio.get_running_loop(), url), asyncio.Semaphore(AT_ONCE))


class ConnectOptions(TypedDict, total=False):
    """How to connect. Times are in seconds.

    The client reads every credential again for each login, so it can change: `token` can be a
    function, with or without `async`, and `token_file` and `password_file` name files.
    `on_connection` gets `client.health` at the first connection, and whenever its state or its last
    error changes. Without `async`, both functions run in a thread.

    `credentials` is a `.creds` file, or a file with the seed of an nkey; it needs the package
    cryptography. `reconnect_attempts` below 0 (the default) means no limit. `tls_ca`, `tls_cert`
    and `tls_key` are PEM files; the client reads them again when it reconnects, because
    certificates are renewed. `tls` is an SSLContext, which replaces them. Without all of these, the
    client trusts the certificates of the operating system if the server requires TLS. When requests
    wait and no data arrives for `silence_s`, the client sends a PING. If the PONG takes longer than
    `silence_s` again, the client reconnects.

    With TLS, the client detects a server that expects the handshake first, such as a load balancer
    that terminates TLS. `tls_first` saves the quarter of a second that this takes.
    `announced_servers` (or MQ9_ANNOUNCED_SERVERS) says whether the client uses the addresses that
    brokers announce: "follow", "ignore", or "auto", only if it has dialed a broker directly.

    `key` is the key file of this program for sealed messages, and `agents` the list of public keys;
    each is a file or its content. Without them, the client uses the variables MQ9_KEY and
    MQ9_AGENTS.
    """

    name: str
    user: str | None
    password: str | None
    password_file: str | PathLike[str] | None
    token: str | TokenFunction | LinkToken | None
    token_file: str | PathLike[str] | None
    credentials: str | None
    tls: ssl.SSLContext | None
    tls_ca: str | None
    tls_cert: str | None
    tls_key: str | None
    tls_hostname: str | None
    tls_first: bool
    announced_servers: str | None
    connect_timeout_s: float
    reconnect_attempts: int
    reconnect_delay_s: float
    silence_s: float
    on_connection: Listener | None
    inbox_prefix: str
    tenant: str | None
    key: str | PathLike[str] | None
    agents: str | PathLike[str] | None


class Login(NamedTuple):
    """The user with its password, or the token, for one CONNECT."""

    user: str | None = None
    password: str | None = None
    token: str | None = None


class CredentialsRejected(Forbidden):
    """The server has refused the login."""


class _ClosedBeforeGreeting(Rejected):
    """The socket was closed before INFO, as by a load balancer that gives up its broker."""


class Dialer:
    """Opens the links of one connection, and remembers why its dials have failed."""

    def __init__(
        self,
        urls: list[str],
        options: ConnectOptions,
        events: LinkEvents,
        monitor: HealthMonitor,
        new_inbox: Callable[[], str],
    ) -> None:
        for secret in ("token", "password"):
            if options.get(secret) is not None and options.get(f"{secret}_file") is not None:
                reason = f"`{secret}_file` replaces `{secret}`: use only one of both"
                raise error("INVALID_REQUEST", reason=reason)
        if options.get("tls_first") and any(url.lower().startswith("ws://") for url in urls):
            raise error(
                "INVALID_REQUEST", reason="`tls_first` needs TLS: write wss:// instead of ws://"
            )
        self.servers = Servers(urls, options.get("announced_servers"))
        self.last_failure: OSError | None = None  # at a configured address
        # Why each configured address has failed during the current reconnect.
        self._causes: dict[Server, str] = {}
        self._on_cause: Callable[[str], None] | None = None
        self._monitor = monitor
        self._urls = urls
        self._options = options
        self._events = events
        self._new_inbox = new_inbox
        self._timeout_s = options.get("connect_timeout_s", CONNECT_TIMEOUT_S)
        self._pause_s = options.get("reconnect_delay_s", RECONNECT_DELAY_S)
        self.certificates: Renewed[ssl.SSLContext] | None = None
        self._was_connected = False
        self._dials: Counter[Server] = Counter()

    def read_certificates(self) -> None:
        """Load the TLS files of the options once. Raises INVALID_REQUEST if one is unusable."""
        self.certificates = self.certificates or _read_certificates(self._options)

    async def connect(self) -> Link:
        """Open the first link. Raises UNAVAILABLE, FORBIDDEN or BROKER_TOO_OLD.

        By default each address gets one round, so that a wrong address fails soon.
        """
        rounds = max(1, self._options.get("reconnect_attempts", 1))
        race = Race(
            self._try_first, rounds, self._pause_s, hedge_s=GREETING_SHARE * self._timeout_s
        )
        try:
            async with connecting(), asyncio.timeout(self._timeout_s):
                link = await race.run(self.servers.configured)
                if link is None:
                    # A broker that rejects new clients may have announced others: see `_open`.
                    fallback = Race(self.try_server, 1, self._pause_s)
                    link = await fallback.run(self.servers.announced)
        except TimeoutError as failure:
            raise self._connect_error(self.last_failure or failure) from failure
        if link is None:
            assert self.last_failure is not None
            raise self._connect_error(self.last_failure) from self.last_failure
        return link

    async def reconnect(self, on_cause: Callable[[str], None]) -> Link | None:
        """Open the next link. Returns None if `reconnect_attempts` are used up.

        After each failure at a configured address, `on_cause` learns why these addresses fail.
        """
        self.last_failure, self._causes, self._on_cause = None, {}, on_cause
        attempts = self._options.get("reconnect_attempts", RECONNECT_ATTEMPTS)
        is_unlimited = attempts < 0
        race = Race(self.try_server, math.inf if is_unlimited else attempts, self._pause_s)
        try:
            return await race.run(self.servers.configured + self.servers.announced)
        finally:
            self._on_cause = None

    async def _try_first(self, server: Server, login: asyncio.Lock) -> Link | None:
        """Make one attempt of the first connection. Returns None if another one may succeed.

        If the socket closes before its greeting, dial once more: a load balancer does this while it
        marks a broker as down.
        """
        try:
            with suppress(_ClosedBeforeGreeting):
                return await self._open(server, login, greeting_s=None)
            return await self._open(server, login, greeting_s=None)
        except OSError as failure:
            self._on_failure(server, failure)
            if isinstance(failure, Unauthorized | ssl.SSLError):
                # A retry cannot help, and servers delay the answer to each wrong password.
                raise self._connect_error(failure) from failure
            return None

    async def try_server(self, server: Server, login: asyncio.Lock) -> Link | None:
        """Make one attempt of a reconnect or a move. Returns None after any failure."""
        if server.is_announced and not self.servers.may_follow:
            return None
        try:
            async with connecting(server.url):
                return await self._open(server, login, greeting_s=GREETING_SHARE * self._timeout_s)
        except OSError as failure:  # TimeoutError and SSLError too
            self._on_failure(server, failure)
        except Mq9Error as failure:  # The next attempt may find a credential, or a newer broker.
            self._on_failure(server, ConnectionError(failure.text))
        return None

    def _on_failure(self, server: Server, failure: OSError) -> None:
        log.debug("cannot connect to %s: %r", server.url, failure)
        if server.is_announced:
            return
        # A timeout has no text. It must not hide the cause that the attempt reported as it ended.
        if str(failure) or self.last_failure is None:
            self.last_failure = failure
        if str(failure) or server not in self._causes:
            self._causes[server] = _cause_of(failure)
        if self._on_cause is not None:
            self._on_cause("; ".join(dict.fromkeys(self._causes.values())))

    async def _open(self, server: Server, login: asyncio.Lock, greeting_s: float | None) -> Link:
        """Greet and log in. `greeting_s` limits the greeting, and `login` is the race's lock."""
        tls = self.tls_context(server)
        async with asyncio.timeout(greeting_s):
            link = await self._greet(server, tls)
        try:
            async with login:
                self.servers.check(server, link.info)
                was_open = not link.lost.done()
                credentials = await self.read_login(server)
                async with asyncio.timeout(self._timeout_s / len(self._urls)):
                    if was_open and link.lost.done():
                        # A server waits only 2 s for a login, and a token function can take longer.
                        link = await self._greet(server, tls)
                    credentials = credentials if any(credentials) else self._login_for(link)
                    fields = self.connect_fields(server, link.info, credentials)
                    await link.log_in(tls, self._tls_name(server), fields)
                    await self._check_release(link)
        except BaseException:  # also after a cancellation, the socket must close
            link.discard()
            # A broker in lame duck mode rejects new clients, but its greeting names the others.
            # A client that has never been connected has no other way to learn them.
            is_lame_duck = link.info.get("ldm")
            if is_lame_duck and not self._was_connected and not server.is_announced:
                self.servers.on_link(link)
            raise
        self._was_connected = True
        if link.is_tls_first:
            self.servers.tls_first.add(server)
        return link

    async def _check_release(self, link: Link) -> None:
        """Raise BROKER_TOO_OLD, or OSError if the broker does not show its release."""
        if not needs_probe(link.info):
            return
        inbox = f"{self._new_inbox()}.probe".encode()
        try:
            reply = await link.request(PROBE_SUBJECT, inbox, PROBE_BODY)
        except asyncio.CancelledError:  # the time is over
            self._on_failure(link.server, TimeoutError("the broker has not answered a request"))
            raise
        check_probe_reply(reply, link.server)

    async def _greet(self, server: Server, tls: ssl.SSLContext | None) -> Link:
        """Return a link that has received INFO, before or after the TLS handshake."""
        if self._options.get("tls_first"):
            return await self._dial(server, tls, tls_after_s=0)
        tls_after_s = 0 if server in self.servers.tls_first else GREETING_WAIT_S
        try:
            return await self._dial(server, tls, tls_after_s=tls_after_s)
        except NotTlsFirst:
            self.servers.tls_first.discard(server)
        # The server does not expect TLS first. Dial again, and wait for its greeting.
        return await self._dial(server, tls, tls_after_s=None)

    async def _dial(
        self, server: Server, tls: ssl.SSLContext | None, tls_after_s: float | None
    ) -> Link:
        link = Link(server, self._events, attempt=self._dials[server])
        self._dials[server] += 1
        try:
            await link.greet(tls, self._tls_name(server), tls_after_s)
        except (Rejected, ConnectionResetError, BrokenPipeError, ssl.SSLEOFError) as failure:
            if not link.received:
                reason = str(failure) or "the server closed the connection"
                raise _ClosedBeforeGreeting(reason) from failure
            raise
        except asyncio.CancelledError:  # the time is over
            is_socket_open = link.local_port != 0
            if is_socket_open and not link.received:
                may_need_tls = tls is None and not server.is_websocket
                reason = NO_GREETING if may_need_tls else "the server sent no greeting"
                self._on_failure(server, ConnectionError(reason))
            raise
        return link

    def tls_context(self, server: Server) -> ssl.SSLContext | None:
        """Return the TLS context for a server, or None if the client does not require TLS.

        The certificate files are read again, because they may have been renewed.
        """
        options = self._options
        if self.certificates is not None:
            self.certificates.reload()
            if not issubclass(type(self.certificates.latest()), ssl.SSLContext):
                # Monkey patching has replaced the class since the context was created.
                self.certificates = _read_certificates(options)
        tls = options.get("tls") if self.certificates is None else self.certificates.latest()
        if tls is not None:
            return tls
        has_tls_url = any(each.scheme in ("tls", "wss") for each in self.servers.configured)
        if has_tls_url or options.get("tls_first") or self.servers.needs_tls(server):
            return ssl.create_default_context()
        return None

    def _tls_name(self, server: Server) -> str:
        return self._options.get("tls_hostname") or server.tls_name or server.host

    async def read_login(self, server: Server) -> Login:
        """Read the present credentials. Raises INVALID_REQUEST if one cannot be read.

        The first of these is used: the user and password of the options, those of the URL, the
        token of the options, and the token of the URL.
        """
        options = self._options
        user = options.get("user")
        password = options.get("password")
        password_file = options.get("password_file")
        if user is not None and password_file is not None:
            password = read_password(password_file)
        if user is not None and password is not None:
            return Login(user, password)
        if server.password is not None:
            return Login(server.user, server.password)
        token = await self._read_token(server)
        if server.user is not None and not token:
            return Login(token=server.user)  # The URL has the form `nats://TOKEN@host`.
        return Login(token=token)

    def _login_for(self, link: Link) -> Login:
        token = self._options.get("token")
        if isinstance(token, LinkToken):
            return Login(token=token.make(link.info, link.remote))
        return Login()

    async def _read_token(self, server: Server) -> str | None:
        token, file = self._options.get("token"), self._options.get("token_file")
        if file is not None:
            return read_token(file)
        if isinstance(token, LinkToken):
            return None
        if not callable(token):
            return token
        async with asyncio.timeout(self._timeout_s):
            try:
                return await call_token_function(token, self._monitor.program)
            except asyncio.CancelledError:  # the time is over, perhaps that of `connect`
                self._on_failure(server, TimeoutError("the token function has not returned"))
                raise

    def connect_fields(
        self, server: Server, info: Mapping[str, Any], login: Login
    ) -> dict[str, object]:
        """Return the fields of CONNECT.

        Credentials are sent also to a server without `auth_required`, because it may give more
        permissions to known users.

        Raises ConnectionError if this INFO is not from the cluster that has announced the server.
        """
        self.servers.check(server, info)
        options = self._options
        # The package `mq9` imports the client, so the client cannot import it.
        version = sys.modules["mq9"].__version__
        fields: dict[str, object] = {
            "verbose": False,
            "pedantic": False,
            "echo": True,
            "headers": True,
            "no_responders": True,
            "protocol": 1,
            "lang": "python3",
            "version": version,
            "name": options.get("name", "mq9-python"),
        }
        file = options.get("credentials")
        if file and info.get("nonce"):  # A server that sends no nonce knows no nkeys.
            fields.update(signed_fields(file, str(info["nonce"])))
        if login.token is not None:
            fields["auth_token"] = login.token
        elif login.user is not None:
            fields |= {"user": login.user, "pass": login.password}
        return fields

    def _connect_error(self, cause: Exception) -> Mq9Error:
        """Return the error that `connect` raises for a failed dial."""
        if isinstance(cause, Unauthorized):
            reason = "the server rejected these credentials"
            names = ("token", "token_file", "user", "credentials", "tls_cert", "tls")
            given = filter(None, map(self._options.get, names))
            is_login_in_options = any(not isinstance(each, LinkToken) for each in given)
            is_login_in_url = any("@" in url for url in self._urls)
            if not is_login_in_options and not is_login_in_url:
                advice = "pass some, or set MQ9_TOKEN and name this server in MQ9_URL"
                reason = f"the server needs credentials, and the client has sent none: {advice}"
            refusal = error("FORBIDDEN", reason=reason)
            return CredentialsRejected(refusal.code, refusal.text, status=refusal.status)
        if isinstance(cause, ConnectionRefusedError):
            return error(
                "UNAVAILABLE", reason=f"no server at {self.where}: start one with `mq9 server`"
            )
        reason = f"cannot connect to {self.where}: {str(cause) or type(cause).__name__}"
        # Only the server knows its limit: that of a nats-server is a setting.
        if CONTROL_LINE_TOO_LONG in str(cause).lower():
            reason += f"; {self._describe_credentials()} may be too long for this server"
        return error("UNAVAILABLE", reason=reason)

    def _describe_credentials(self) -> str:
        files = map(self._options.get, ("token_file", "password_file", "credentials"))
        names = " and ".join(str(file) for file in files if file)
        return f"the credentials in {names}" if names else "the credentials"

    @property
    def where(self) -> str:
        """The configured URLs without credentials, for errors and logs."""
        return ", ".join(map(redacted, self._urls))


def _cause_of(failure: OSError) -> str:
    """Describe a failed dial for the health report."""
    if isinstance(failure, ConnectionRefusedError):
        return "connection refused"
    if isinstance(failure, socket.gaierror):
        return f"name not found: {failure.strerror}"
    return str(failure) or "the server has not answered in time"


def _read_certificates(options: ConnectOptions) -> Renewed[ssl.SSLContext] | None:
    """Load the TLS files of the options, if any. Raises INVALID_REQUEST if one is unusable."""
    files = Files(
        options.get("tls_cert") or "", options.get("tls_key") or "", options.get("tls_ca") or ""
    )
    if not any(files):
        return None
    if options.get("tls") is not None:
        raise error(
            "INVALID_REQUEST",
            reason="`tls` replaces `tls_ca`, `tls_cert` and `tls_key`: use only one of both",
        )
    if files.key and not files.cert:
        raise error("INVALID_REQUEST", reason="`tls_key` needs `tls_cert`")
    return Renewed(files, client_tls)
