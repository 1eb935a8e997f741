"""A port on 127.0.0.1 for a broker with the test clock, so that the real client and the commands of `mq9` can use it."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from broker_node.clients.parser import Parser
from mq9.nats import encoder
from mq9.nats.frames import Ping, Publish, Subscribe
from mq9.testing.broker import InProcessBroker

PAYLOAD_MAX: Final = 16_384  # so that a small file has several parts
_INFO: Final = {
    "server_id": "test",
    "version": "2.10.0",
    "proto": 1,
    "headers": True,
    "max_payload": PAYLOAD_MAX,
}


class Bridge:
    """`run` lets all brokers work after a request. A connection outlives a restart, and is a new client of the broker then."""

    def __init__(self, node: InProcessBroker, run: Callable[[], None]) -> None:
        self.url = ""
        self.before_send: Callable[[Publish], Awaitable[None]] | None = None
        self._node = node
        self._run = run
        self._server: asyncio.Server

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"nats://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def close(self) -> None:
        """Call this after the clients have closed."""
        self._server.close()
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        parser, broker, client, sid = Parser(1 << 20), self._node.broker, self._node.client(), b""
        writer.write(encoder.info(json.dumps(_INFO).encode()))
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if broker is not self._node.broker:
                    broker, client = self._node.broker, self._node.client()
                for frame in parser.feed(data):
                    if isinstance(frame, Ping):
                        writer.write(encoder.PONG)
                    elif isinstance(frame, Subscribe):
                        # a client that only sends requests has one subscription
                        sid = frame.sid
                    elif isinstance(frame, Publish):
                        await self._announce(frame)
                        broker.on_command(
                            client, frame.subject, frame.reply, frame.header, frame.payload
                        )
                self._run()
                for subject, header, payload in client.received:
                    writer.write(
                        encoder.hmsg(subject, sid, b"", header, payload)
                        if header
                        else encoder.msg(subject, sid, b"", payload)
                    )
                client.received.clear()
        if broker is self._node.broker:
            client.close()
        writer.close()

    async def _announce(self, frame: Publish) -> None:
        if self.before_send is not None and b".MSG.SEND." in frame.subject:
            await self.before_send(frame)
