"""How a connection has reached the broker, and how its first bytes are read without a transport.

See docs/design/deployment.md#load-balancers.
"""

import asyncio
import logging
import math
import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, cast

from mq9.common.base.clock import Clock
from mq9.common.net.dual_stack import unmapped
from mq9.common.net.proxy_header import Peer, has_signature, parse_header

log = logging.getLogger("mq9.clients")

# Clients get these texts too.
NO_HEADER: Final = (
    "no PROXY header from an address in --proxy-networks: turn on the PROXY protocol in the load "
    "balancer"
)
UNEXPECTED_HEADER: Final = "a PROXY header from an address that is not in --proxy-networks"
SECOND_HEADER: Final = (
    "two PROXY headers: each load balancer after the first must accept the header that it gets"
)

WITHOUT_TLS: Final = "TLS handshake failed: the client does not use TLS"
TLS_HELLO: Final = b"\x16\x03"  # the start of a handshake record
_PEEK_BYTES: Final = 4096
# The time between two warnings with the same cause. Clients retry several times a second.
_WARNING_S: Final = 10.0


class MismatchLog:
    """Logs that clients or load balancers do not fit the settings of the broker."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due_s: dict[str, float] = {}  # by cause: when it may be a warning again

    def report(self, address: str, cause: str, detail: object = "") -> None:
        """Log a mismatch: as a warning, or at debug level if its cause had one recently.

        `cause` must be a constant, because each cause is remembered for ever.
        """
        now_s = self._clock.monotonic_s()
        level = logging.DEBUG
        if now_s >= self._due_s.get(cause, -math.inf):
            level = logging.WARNING
            self._due_s[cause] = now_s + _WARNING_S
        log.log(
            level,
            "a connection from %s does not fit this port: %s%s",
            address,
            cause,
            f" ({detail})" if detail else "",
        )


class Greeting(NamedTuple):
    """The values in an INFO that was sent before the session existed (early_greeting.py)."""

    client_id: int
    nonce: str  # the text that a client with an nkey signs


@dataclass(slots=True)
class Arrival:
    """What happened on a socket before its session began. All its protocol layers share one."""

    proxied: Peer | None = None  # the address of the client, if a PROXY header has named it
    refusal: str = ""  # after a missing or unexpected PROXY header, the login fails with this text
    greeting: Greeting | None = None  # set if the client has got its INFO before the PROXY header

    def peer(self, transport: asyncio.BaseTransport) -> Peer:
        """Return the address and the port of the client; empty if the socket was reset."""
        address, port, *_ = self.proxied or transport.get_extra_info("peername") or ("", 0)
        return unmapped(address), port

    def check_start(self, data: bytes, address: str, mismatches: MismatchLog) -> int:
        """Detect a PROXY header where the client's own protocol should begin.

        Such a header is never trusted, and makes the login fail. Returns its size, so that the
        caller can skip it, and the client can be told the reason.
        """
        if not has_signature(data):
            return 0
        if not self.refusal:
            self.refusal = SECOND_HEADER if self.proxied else UNEXPECTED_HEADER
            mismatches.report(address, self.refusal)
        header = None
        with suppress(ValueError):  # the protocol of the port rejects these bytes
            header = parse_header(data)
        return header.size_bytes if header else 0

    async def peek_start(
        self, plain: socket.socket, address: str, mismatches: MismatchLog
    ) -> bytes:
        """Apply `check_start` to a socket, and `peek` at the first bytes of the client."""
        start = await peek(plain)
        if skipped := self.check_start(start, address, mismatches):
            plain.recv(skipped)
            return await peek(plain)
        return start


class _HasArrival(Protocol):
    arrival: Arrival


def with_arrival(protocol: asyncio.Protocol, arrival: Arrival) -> asyncio.Protocol:
    """Give a protocol its `Arrival`, and return the protocol.

    Each protocol of a client port has this attribute, and reads it from `connection_made` on.
    """
    cast(_HasArrival, protocol).arrival = arrival
    return protocol


def copy_socket(transport: asyncio.BaseTransport) -> socket.socket:
    """Return a second, non-blocking descriptor for the socket of a transport."""
    plain = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
    plain.setblocking(False)
    return plain


async def peek(plain: socket.socket) -> bytes:
    """Wait for input and return it, but leave it in the socket.

    Raises EOFError if the client has gone, as after a health check.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    while not (data := _peek_now(plain)):
        loop.add_reader(plain.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(plain.fileno())
        readable.clear()
    return data


async def peek_within(plain: socket.socket, timeout_s: float) -> bytes:
    """Return the result of `peek`, or nothing if the client is silent for `timeout_s`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await peek(plain)
    # A busy event loop runs its timers first, so input may have arrived in time after all.
    return _peek_now(plain)


def _peek_now(plain: socket.socket) -> bytes:
    try:
        data = plain.recv(_PEEK_BYTES, socket.MSG_PEEK)
    except BlockingIOError:
        return b""
    except ConnectionError:
        raise EOFError from None
    if not data:
        raise EOFError
    return data
