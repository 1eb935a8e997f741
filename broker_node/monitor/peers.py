"""The monitoring pages of the other brokers of a cluster.

Brokers ask each other over their links, because they do not know the monitoring ports of the
others, and workers have none.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from broker_node.base.coroutines import wait
from broker_node.commands.forwardable import InternalRequest
from broker_node.monitor.pages import Page, Query, Server, completed
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import MONITOR_CONNECTIONS_MAX
from mq9.errors import Mq9Error, error

READ_PAGE: Final = b"$mq9.IN.MONITOR.PAGE"

Reader = Callable[[Query], Page]
Done = Callable[[Mq9Error | None, bytes], None]


class PeerPages:
    """Asks the other brokers for a page, and replies to their requests.

    Outside a cluster, there are no others.
    """

    def __init__(self, server: Server, readers: Mapping[str, Reader]) -> None:
        """Create the pages. `readers` has the pages that other brokers may read, by path."""
        self._node = server.node
        self._readers = readers
        self._is_closed = False
        self._replies: set[asyncio.Task[None]] = set()
        if self._node is not None:
            self._node.router.internal_handlers[READ_PAGE] = self._on_request

    async def read(self, path: str, query: Query, wait_s: float) -> dict[str, Page | None]:
        """The page of each other broker, by name.

        None: the broker does not reply.
        """
        node = self._node
        if node is None:
            return {}
        body = msgspec.msgpack.encode((path, dict(query)))
        others = {
            name: broker for name, broker in node.session.brokers.items() if name != node.node
        }
        return dict(
            zip(
                others,
                await asyncio.gather(*(self._ask(each, body, wait_s) for each in others.values())),
                strict=True,
            )
        )

    async def _ask(self, broker: meta.Broker, body: bytes, wait_s: float) -> Page | None:
        assert self._node is not None
        if broker.state == meta.FENCED:
            return None
        forwarder = self._node.router.forwarder

        def ask(done: Callable[[Page | None], None]) -> None:
            def on_reply(failure: Mq9Error | None, payload: bytes) -> None:
                done(msgspec.msgpack.decode(payload) if failure is None else None)

            forwarder.send_to_node(broker.id, InternalRequest(READ_PAGE, body, on_reply))

        try:
            page: Page | None = await asyncio.wait_for(wait(ask), wait_s)
        except TimeoutError:
            return None
        return page

    def _on_request(self, _slot: int, body: bytes, done: Done) -> None:
        if self._is_closed:
            raise error("UNAVAILABLE", reason="the broker stops")
        path, query = msgspec.msgpack.decode(body)
        # the samples have no parameters, and take no time
        if query and len(self._replies) >= MONITOR_CONNECTIONS_MAX:
            raise error("LIMIT_EXCEEDED", reason="monitoring pages for other brokers")
        task = asyncio.create_task(self._reply(path, query, done))
        self._replies.add(task)
        task.add_done_callback(self._replies.discard)

    async def _reply(self, path: str, query: Query, done: Done) -> None:
        try:
            page = await completed(self._readers[path](query))
        except KeyError, ValueError, Mq9Error:
            # a page or a parameter of a later release, or a slot that has moved
            done(error("UNAVAILABLE", reason="this broker cannot read the page"), b"")
        else:
            done(None, msgspec.msgpack.encode(page))

    def close(self) -> None:
        """Stop the replies, which read the store."""
        self._is_closed = True
        for task in self._replies:
            task.cancel()
