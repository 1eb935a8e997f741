"""A proxy that makes a broker look like one of an earlier release, as far as the probe can tell."""

import asyncio
import json
from typing import Any, cast

from broker_node.clients.parser import Parser
from mq9.nats import encoder
from mq9.nats.frames import Publish, Subscribe
from tests.client.proxy import Proxy

PROBE = {"answerable": True, "tags": ["probe"], "limit": 1}

# The replies of real brokers to the probe.
OF_0_11 = {
    "error": "invalid request: answerable permits no other filter than id",
    "code": "INVALID_REQUEST",
}
OF_0_10 = {"error": "", "tasks": []}
OF_0_10_WITHOUT_GRANT = {"error": "forbidden: anna may not manage $mailboxes", "code": "FORBIDDEN"}
OF_FOREIGN_TENANT = {  # in each release
    "error": "forbidden: anna may not use the tenant shop; see MQ9_TENANT",
    "code": "FORBIDDEN",
}
OF_0_6 = {"error": "unknown command: TASK.FIND", "code": "UNKNOWN_COMMAND"}
OF_MIXED_CLUSTER = {
    "error": "unavailable: answerable needs the newest release on all brokers",
    "code": "UNAVAILABLE",
}


def is_probe(subject: bytes, payload: bytes) -> bool:
    return subject == b"$mq9.AI.TASK.FIND" and json.loads(payload or b"{}") == PROBE


class EarlierRelease(Proxy):
    """Hides the level in INFO, and answers the probe with `reply`, or not at all for None."""

    def __init__(self, port: int, reply: dict[str, Any] | None) -> None:
        super().__init__(port)
        self.reply = reply
        self.changed_replies = {b'"mq9_level":': b'"no_level_":', b'"go":"mq9': b'"go":"not'}
        self.probes: list[Publish] = []
        self.requests: list[Publish] = []  # all others

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await super()._accepted(
            cast("asyncio.StreamReader", _FromClient(self, reader, writer)), writer
        )


class _FromClient:
    def __init__(
        self, proxy: EarlierRelease, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._proxy, self._reader, self._writer = proxy, reader, writer
        self._parser = Parser(1 << 20)
        self._sids: dict[bytes, bytes] = {}  # by the subject, without its wildcard

    async def read(self, size: int) -> bytes:
        """Return the next line of the client with its payload, unless that is the probe."""
        while data := await self._reader.readline():
            if data.upper().startswith((b"PUB ", b"HPUB ")):
                data += await self._reader.readexactly(int(data.split()[-1]) + 2)
            (frame,) = self._parser.feed(data)
            if isinstance(frame, Subscribe):
                self._sids[frame.subject.rstrip(b"*>")] = frame.sid
            if not isinstance(frame, Publish):
                break
            if not is_probe(frame.subject, frame.payload):
                self._proxy.requests.append(frame)
                break
            self._proxy.probes.append(frame)
            self._answer(frame)
        return data

    def _answer(self, probe: Publish) -> None:
        if self._proxy.reply is not None:
            sid = next(sid for start, sid in self._sids.items() if probe.reply.startswith(start))
            payload = json.dumps(self._proxy.reply).encode()
            self._writer.write(encoder.msg(probe.reply, sid, b"", payload))
