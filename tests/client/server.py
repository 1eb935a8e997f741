"""A NATS server that a test controls. It answers each request with an empty success."""

import asyncio
import json
from contextlib import closing, suppress
from types import TracebackType
from typing import Any, Self

from broker_node.clients.parser import Parser
from mq9.common.config.features import FEATURE_LEVEL
from mq9.nats import encoder
from mq9.nats.frames import Connect, Ping, Publish

REPLY = b'{"error":"","mailboxes":[],"msg_id":1}'
TOO_MANY_WAIT = b'{"error":"limit exceeded: requests waiting for messages","code":"LIMIT_EXCEEDED"}'
MESSAGE = b'{"error":"","messages":[{"msg_id":1,"payload":"YQ==","priority":"normal","fence":"1"}]}'

# With these fields, a client sends no probe. The Rust client sees only the second one.
LEVEL = {"mq9_level": FEATURE_LEVEL, "go": f"mq9 level {FEATURE_LEVEL}"}


class ScriptedServer:
    """`rejected` is a subject after which the server sends an error, and closes the connection. `replies` come first."""

    def __init__(self, *, rejected: str = "", **info: Any) -> None:
        self.rejected = rejected.encode()
        self.info = {"max_payload": 1000, "headers": True, **LEVEL, **info}
        self.connects: list[dict[str, Any]] = []
        self.subjects: list[str] = []
        self.replies: list[bytes] = []
        self.received = asyncio.Event()  # set by each request
        self.is_silent = False  # no request gets a reply until one is rejected
        self._writers: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._server is not None
        self._server.close()
        self.end()

    @property
    def address(self) -> str:
        assert self._server is not None
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def send(self, data: bytes) -> None:
        """Send to all clients."""
        for writer in self._writers:
            writer.write(data)

    def end(self, error: str = "") -> None:
        """Close all connections, after an error if there is one."""
        for writer in self._writers:
            if error:
                writer.write(encoder.error(error))
            writer.close()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        writer.write(encoder.info(json.dumps(self.info).encode()))
        parser = Parser(1 << 20)
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65536):
                for frame in parser.feed(data):
                    # it has no reply
                    if not (
                        isinstance(frame, Publish)
                        and frame.subject.startswith(b"$mq9.AI.WAIT.END.")
                    ):
                        self._answer(frame, writer)
        self._writers.discard(writer)

    def _answer(self, frame: object, writer: asyncio.StreamWriter) -> None:
        if writer.is_closing():
            return
        match frame:
            case Connect():
                self.connects.append(json.loads(frame.body))
            case Ping():
                writer.write(encoder.PONG)
            case Publish():
                self.subjects.append(frame.subject.decode())
                self.received.set()
                if self.rejected and frame.subject.endswith(self.rejected):
                    writer.write(encoder.error("Strange Violation"))
                    writer.close()
                    self.is_silent = False
                elif not self.is_silent:
                    writer.write(
                        encoder.msg(
                            frame.reply, b"1", b"", self.replies.pop(0) if self.replies else REPLY
                        )
                    )
