"""Runs real transports of the Raft port, and records their events."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

from meta_service.frames import Message
from meta_service.transport import Identity, NodeInfo, Transport


class Node:
    """A transport that records its events. It implements TransportEvents."""

    def __init__(
        self, identity: Identity, peers: dict[str, int], port: int = 0, *, feature_level: int = 1
    ) -> None:
        """`peers`: the port of each peer."""
        self.identity = identity
        self.port = port
        self.received: list[tuple[str, Message]] = []
        self.connected: set[str] = set()
        self.hellos: list[tuple[str, NodeInfo]] = []
        self.rejection = ""
        self._info = NodeInfo(True, b"", feature_level, members=frozenset({identity.node, *peers}))
        self.transport = Transport(
            identity, {peer: ("127.0.0.1", port) for peer, port in peers.items()}, self
        )

    def node_info(self) -> NodeInfo:
        return self._info

    def on_hello(self, peer: str, info: NodeInfo) -> str:
        self.hellos.append((peer, info))
        return self.rejection

    def on_stranger(self, sender: str, info: NodeInfo) -> None:
        return

    def on_connected(self, peer: str) -> None:
        self.connected.add(peer)

    def on_disconnected(self, peer: str) -> None:
        self.connected.discard(peer)

    def on_message(self, peer: str, message: Message) -> None:
        self.received.append((peer, message))


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    """Run the transports of these nodes during the block."""
    async with anyio.create_task_group() as tasks:
        for node in nodes:
            node.port = await tasks.start(node.transport.run, "127.0.0.1", node.port)
        yield
        tasks.cancel_scope.cancel()
