"""A real server on real sockets, in a thread of this process, so that a test can move its clock.

hosted = Hosted(ping_interval_s=10)
client = hosted.raw()
hosted.pass_time(11)                # the server has checked all deadlines when this returns
hosted.on_loop(lambda: len(hosted.server.clients.sessions))
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from broker_node.clients.connection import Timing
from broker_node.dispatch.broker import Broker
from broker_node.installed import FullBroker
from broker_node.process.server import Server
from mq9.common.config import limits
from mq9.common.process.event_loop import new_event_loop
from mq9.testing.clock import ManualClock
from mq9.testing.server import MemoryServer
from tests.support.raw import RawClient

HOST = "127.0.0.1"
TIMEOUT_S = 20.0

LAME_DUCK_DEFAULTS = {
    "lame_duck_grace_s": limits.LAME_DUCK_GRACE_S,
    "lame_duck_close_s": limits.LAME_DUCK_CLOSE_S,
}

LOOPS = {"uvloop": new_event_loop, "asyncio": asyncio.new_event_loop}


class Hosted(MemoryServer):
    """One server, whose connections also use the clock of the test. `values` are settings. The other parameters replace parts of
    a normal server process."""

    def __init__(
        self,
        *,
        timing: Timing | None = None,
        make_broker: Callable[..., Broker] = FullBroker,
        loop_factory: Callable[[], asyncio.AbstractEventLoop] = new_event_loop,
        **values: Any,
    ) -> None:
        # The timer of the server never fires: the test decides when the server checks its deadlines.
        self.timing = timing or Timing(tick_s=1e6)
        self._clients: list[RawClient] = []
        self._make_broker = make_broker
        self._loop_factory = loop_factory
        super().__init__(**values)

    def _new_event_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop_factory()

    def _new_server(self) -> Server:
        self.clock = ManualClock()
        return Server(self.settings, self.clock, self._make_broker, timing=self.timing)

    @property
    def monitor_url(self) -> str:
        return f"http://{HOST}:{self.server.monitor_port}"

    def pass_time(self, seconds: float) -> None:
        """Move the clock, and let the server check its deadlines."""

        def sweep() -> None:
            self.clock.advance(seconds)
            self.server.clients.sweep()

        self.on_loop(sweep)

    def dial(self, **options: Any) -> RawClient:
        """A client that has read INFO and sent nothing."""
        client = RawClient(HOST, self.port, **options)
        self._clients.append(client)
        return client

    def raw(self, **options: Any) -> RawClient:
        """A client that has sent CONNECT with these options."""
        client = self.dial()
        client.connect(**options)
        return client

    def begin_drain(self) -> None:
        self.on_loop(self.server.stop)

    def stop(self) -> None:
        """Stop the server, if the test has not done so."""
        for client in self._clients:
            client.close()
        # the event loop has closed: the server has stopped by itself without its clients
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self.server.stop)
        self.wait_stopped()
