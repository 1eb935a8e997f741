"""Passes the socket of a NATS client, and its session, to another worker on this machine.

See docs/design/cluster.md#socket-passing.
"""

import asyncio
import logging
import shutil
import socket
import tempfile
from array import array
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import msgspec

from broker_node.clients.connection import Connection
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.session import Session
from broker_node.clients.session_state import SessionState, continue_session

log = logging.getLogger("mq9.clients")

STATE_BYTES_MAX: Final = 128 * 1024  # Linux permits 208 KiB in one datagram by default


class SocketPasser(Protocol):
    """Sends client sockets to other workers, and receives theirs."""

    def own_path(self) -> str:
        """Return the path at which this worker receives sockets; empty if it cannot."""

    def can_reach(self, path: str) -> bool:
        """Return whether the worker with this path is on this machine."""

    def send(self, path: str, connection: Connection, state: SessionState) -> bool:
        """Pass a connection on, and return whether that has succeeded.

        If so, this worker must neither read from the socket nor write to it.
        """

    def close(self) -> None: ...


class PassedConnection(Connection):
    """A connection that another worker has accepted."""

    __slots__ = ("_state",)

    def __init__(self, manager: ConnectionManager, state: SessionState) -> None:
        super().__init__(manager)
        self.arrival.proxied = state.proxied
        self._state = state

    def _greet(self) -> None:
        assert isinstance(self._session, Session)
        continue_session(self._session, self._state)
        del self._state


class UnixSockets:
    """Passes each connection in one Unix datagram, so that it arrives whole or not at all."""

    def __init__(self, manager: ConnectionManager) -> None:
        self._manager = manager
        self._directory = ""
        self._receiver: socket.socket | None = None
        # The event loop keeps only weak references to tasks.
        self._opening: set[asyncio.Task[object]] = set()

    def own_path(self) -> str:
        if self._receiver is None:
            try:
                self._listen()
            except OSError as failure:
                log.warning("other workers cannot pass connections to this one: %s", failure)
                self.close()
                return ""
        return f"{self._directory}/sockets"

    def _listen(self) -> None:
        # Only this user can open the directory. That matters, because a datagram states the
        # identity of its client, and the receiver believes it.
        self._directory = tempfile.mkdtemp(prefix="mq9-worker-")
        self._receiver = _new_socket()
        self._receiver.bind(f"{self._directory}/sockets")
        asyncio.get_running_loop().add_reader(self._receiver, self._receive, self._receiver)

    def can_reach(self, path: str) -> bool:
        with suppress(OSError), _new_socket() as sender:
            sender.connect(path)
            return True
        return False

    def send(self, path: str, connection: Connection, state: SessionState) -> bool:
        data = msgspec.msgpack.encode(state)
        if len(data) > STATE_BYTES_MAX:
            return False
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [connection.descriptor])
        try:
            with _new_socket() as sender:
                sender.sendmsg([data], [rights], 0, path)
        except OSError as failure:  # also if too many datagrams wait there
            log.debug("cannot pass a connection to %s: %s", path, failure)
            return False
        return True

    def _receive(self, receiver: socket.socket) -> None:
        try:
            data, descriptors, _, _ = socket.recv_fds(receiver, STATE_BYTES_MAX, 1)
        except BlockingIOError:
            return
        # There is no descriptor if this process has too many open files. The client then
        # reconnects.
        for descriptor in descriptors:
            passed = socket.socket(fileno=descriptor)
            state = msgspec.msgpack.decode(data, type=SessionState)
            make = partial(PassedConnection, self._manager, state)
            opening = asyncio.get_running_loop().connect_accepted_socket(make, passed)
            task = asyncio.create_task(opening)
            self._opening.add(task)
            task.add_done_callback(self._opening.discard)

    def close(self) -> None:
        if self._receiver is not None:
            asyncio.get_running_loop().remove_reader(self._receiver)
            self._receiver.close()
        if self._directory:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._receiver, self._directory = None, ""


def _new_socket() -> socket.socket:
    created = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    created.setblocking(False)
    return created
