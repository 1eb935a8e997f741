"""A broker with the test clock opens the real port of a protocol, for the visit of one client."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import pytest

from mq9.testing.broker import InProcessBroker
from tests.cluster.load import pause
from tests.protocols.speakers import SPEAKERS, RawKafka
from tests.support.nats_in_process import Listener

_POLL_S: Final = 0.001


class _Server:
    """What an extension needs of its server."""

    node = None
    is_draining = False

    def __init__(self, host: InProcessBroker, **settings: Any) -> None:
        self.broker, self.settings, self.clients = (
            host.broker,
            replace(host.settings, **settings),
            Listener(host).manager,
        )
        self.clients._last_id = 1_000_000  # after the other clients of the test

    async def listen(
        self, make_connection: Callable[[], asyncio.Protocol], host: str, _: str
    ) -> int:
        self.listener = await asyncio.get_running_loop().create_server(make_connection, host, 0)
        self.port: int = self.listener.sockets[0].getsockname()[1]
        return self.port

    def tls(self) -> None:
        """No client uses TLS."""


async def visit(host: InProcessBroker, protocol: str, work: Callable[[Any], object]) -> None:
    """`work` gets a speaker without credentials, in another thread. The clock stands still."""
    kind = pytest.importorskip(f"broker_node.protocols.{protocol}.extension").EXTENSION
    extension: Any = next(each for each in host.broker.extensions if type(each) is kind)
    server = _Server(host, **{f"{protocol}_port": 0})
    await extension.listen(server)
    extension.on_joined(server)
    speaker = (RawKafka if protocol == "kafka" else SPEAKERS[protocol])(server.port)
    working = asyncio.ensure_future(asyncio.to_thread(work, speaker))
    while not working.done() or not server.clients.is_empty:
        await pause(_POLL_S)  # nothing wakes asyncio when the loop of the broker has work
        host.loop.run()
    server.listener.close()
    await extension.close_connections(0)
    host.loop.run()
    await working
