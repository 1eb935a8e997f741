"""A real connection, session, router and broker in memory. The transport records what is written."""

import asyncio
import logging
import ssl
from typing import Any

from broker_node.clients.connection import Connection, Timing
from broker_node.clients.manager import ConnectionManager
from broker_node.installed import FullBroker
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock, ManualLoop


class Wire(asyncio.Transport):
    """A socket that accepts everything, or nothing while `is_full`."""

    def __init__(self, protocol: Connection, address: str = "192.0.2.1") -> None:
        super().__init__({"peername": (address, 1234)})
        self.protocol = protocol
        self.flushed = bytearray()
        self.unsent = bytearray()
        self.is_full = False
        self.is_reading = lambda: True  # type: ignore[method-assign]
        self.is_closed = False
        self.writes = 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high in {0, 1}

    def get_write_buffer_size(self) -> int:
        return len(self.unsent)

    def write(self, data: Any) -> None:
        assert not self.is_closed
        self.writes += 1
        if not self.is_full:
            self.flushed += data
            return
        was_empty = not self.unsent
        self.unsent += data
        if was_empty and data:
            self.protocol.pause_writing()

    def accept_all(self) -> None:
        """The socket accepts everything again."""
        self.is_full = False
        if self.unsent:
            self.flushed += self.unsent
            self.unsent.clear()
            self.protocol.resume_writing()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True

    def abort(self) -> None:
        self.is_closed = True
        self.unsent.clear()

    def pause_reading(self) -> None:
        return None

    def resume_reading(self) -> None:
        return None


class ErrorLog(logging.Handler):
    """The log lines with level ERROR."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(self.format(record))


class SocketlessConnection:
    """One broker and one connection to it, without a socket. `values` are settings."""

    def __init__(
        self, tls: ssl.SSLContext | None = None, clock: ManualClock | None = None, **values: Any
    ) -> None:
        self.errors = ErrorLog()
        logging.getLogger("mq9").addHandler(self.errors)
        self.clock = clock or ManualClock()
        self.loop = ManualLoop(self.clock)
        settings = Settings(
            **{"storage": "memory", "max_payload": 8192, "max_pending": 65_536, **values}
        )
        self.broker = FullBroker(settings, self.clock, self.loop)
        self.manager = ConnectionManager(
            settings, self.clock, self.broker, self.loop, self, timing=Timing()
        )
        self.manager.info = {"server_id": "N"}
        self.connection = Connection(self.manager, tls)
        self.wire = Wire(self.connection)
        self.connection.connection_made(self.wire)
        self.loop.run()

    def start_tls(
        self, connection: Connection, transport: asyncio.Transport, context: ssl.SSLContext
    ) -> None:
        """The handshake never ends."""

    def on_empty(self) -> None:
        """No test waits for this event."""

    def open(self, address: str) -> Wire:
        """Open another connection, from this address."""
        connection = Connection(self.manager)
        wire = Wire(connection, address)
        connection.connection_made(wire)
        return wire

    def feed(self, data: bytes) -> None:
        if not self.wire.is_closed:
            self.connection.data_received(data)

    def finish(self) -> bytes:
        """Close the connection, and return all bytes that it has sent."""
        self.wire.accept_all()
        self.loop.run()
        self.connection.connection_lost(None)
        self.loop.run()
        assert not self.manager.sessions
        assert not self.manager.unauthenticated
        assert not self.broker.intake.waiting
        assert not self.manager._unauthenticated_by_network
        assert len(self.broker.core.sublist) == 0
        self.broker.close()
        logging.getLogger("mq9").removeHandler(self.errors)
        return bytes(self.wire.flushed)
