"""A proxy that records the requests of a client."""

import asyncio
import json
from collections.abc import Callable
from typing import Any, cast

from broker_node.clients.parser import Parser
from mq9.nats.frames import Publish
from sdk.conformance.driver import DEADLINE_S
from tests.client.proxy import Proxy


class Tap(Proxy):
    """A proxy that records what the client publishes. The data waits here while `is_passing` is not set."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.published: list[Publish] = []
        self.changed = asyncio.Event()
        self.is_passing = asyncio.Event()
        self.is_passing.set()
        # Of the latest connection. With these, a test adds frames for the broker, or for the client.
        self.from_client: asyncio.StreamReader
        self.to_client: asyncio.StreamWriter

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.from_client, self.to_client = reader, writer
        await super()._accepted(cast("asyncio.StreamReader", _TappedReader(self, reader)), writer)

    def requests(self, command: str) -> list[Publish]:
        return [each for each in self.published if f".MSG.{command}.".encode() in each.subject]

    def bodies(self, command: str) -> list[Any]:
        return [json.loads(each.payload or b"{}") for each in self.requests(command)]

    def windows(self) -> list[int | None]:
        """The size of the window in each FETCH; None for an ordinary one."""
        return [body["config"].get("window") for body in self.bodies("FETCH")]

    def has_window(self) -> bool:
        return any(self.windows()[-1:])

    def open_windows(self) -> list[int]:
        """The sizes of the windows that no request has closed."""
        latest = {
            request.reply: size
            for request, size in zip(self.requests("FETCH"), self.windows(), strict=True)
        }
        return [size for size in latest.values() if size]

    def acknowledged(self) -> set[int]:
        """The messages in ordinary ACKs, whose replies say that they are durable."""
        acks = [body for body in self.bodies("ACK") if body.get("outcome", "done") == "done"]
        return {msg_id for body in acks for msg_id in body.get("msg_ids") or [body["msg_id"]]}

    async def until(self, is_reached: Callable[[], object]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not is_reached():
                self.changed.clear()
                await self.changed.wait()


class _TappedReader:
    def __init__(self, tap: Tap, reader: asyncio.StreamReader) -> None:
        self._tap = tap
        self._reader = reader
        self._parser = Parser(1 << 20)

    async def read(self, size: int) -> bytes:
        data = await self._reader.read(size)
        self._tap.published += [
            frame for frame in self._parser.feed(data) if isinstance(frame, Publish)
        ]
        self._tap.changed.set()
        await self._tap.is_passing.wait()
        return data
