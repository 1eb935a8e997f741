"""A server process and the actors that load it, over as many kills and restarts as a test needs.

scenario = Scenario(server)
scenario.add(Sender(scenario.history, 1, "box", window=32))
await scenario.connect()
await scenario.acknowledged(1000)
restart_s = await scenario.crash()       # kill -9, start on the same directory, reconnect all actors
await scenario.finish()                  # the actors finish their work
"""

import asyncio
import signal
import time
from collections.abc import Callable
from typing import Any, Final

from tests.chaos.actors import Actor
from tests.chaos.connection import ClientConnection
from tests.chaos.history import History
from tests.chaos.readback import Call
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

PATIENCE_S: Final = 60.0


class Scenario:
    """One server, its actors, and the history of their requests."""

    def __init__(self, server: ServerProcess, history: History | None = None) -> None:
        self.server = server
        self.history = history or History()
        self.actors: list[Actor] = []
        self.connections: list[ClientConnection] = []
        self._progress = asyncio.Event()

    def add(self, *actors: Actor) -> None:
        for actor in actors:
            actor.on_progress = self._progress.set
        self.actors += actors

    async def connect(self) -> None:
        """Open a connection for every actor."""
        self.connections = [await ClientConnection.dial(self.server.port) for _ in self.actors]
        for actor, connection in zip(self.actors, self.connections, strict=True):
            actor.on_connected(connection)

    async def until(self, condition: Callable[[], bool], patience_s: float = PATIENCE_S) -> None:
        """Return when `condition` is true. It is evaluated after each progress of an actor."""
        async with asyncio.timeout(patience_s):
            while not condition():
                self._progress.clear()
                await self._progress.wait()

    async def acknowledged(self, more: int) -> None:
        """Return when the server has acknowledged this many more SENDs."""
        target = self.history.acknowledged + more
        await self.until(lambda: self.history.acknowledged >= target)

    async def crash(self) -> float:
        """Kill the server, start it on the same data, and reconnect all actors. Returns the duration of the
        start in seconds."""
        self.server.kill()
        await self.disconnected()  # the actors first read everything that the server had sent
        began_s = time.monotonic()
        self.server.start()
        duration_s = time.monotonic() - began_s
        await self.connect()
        return duration_s

    async def drain(self) -> tuple[float, int]:
        """Stop the server with SIGTERM under load, start it again, and reconnect all actors.

        Returns the duration of the stop in seconds, and the exit code.
        """
        began_s = time.monotonic()
        self.server.process.signal(signal.SIGTERM)
        await self.disconnected()
        code = await asyncio.to_thread(self.server.process.wait)
        duration_s = time.monotonic() - began_s
        self.server.start()
        await self.connect()
        return duration_s, code

    async def disconnected(self) -> None:
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(*(connection.closed for connection in self.connections))

    async def finish(self) -> None:
        """Let the actors finish their work, and disconnect them."""
        for actor in self.actors:
            actor.stopping = True
        await self.until(lambda: all(actor.idle for actor in self.actors))
        for connection in self.connections:
            connection.close()
        await self.disconnected()


def caller(client: RawClient) -> Call:
    """The function that `read_back` needs, for a running server."""

    def call(command: str, body: Any, headers: dict[str, str] | None) -> dict[str, Any]:
        return client.call(b"$mq9.AI." + command.encode(), body, headers=headers)

    return call


def create_mailboxes(server: ServerProcess, *mailboxes: str) -> None:
    client = server.raw()
    for mailbox in mailboxes:
        reply = client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": mailbox})
        assert not reply["error"], reply
