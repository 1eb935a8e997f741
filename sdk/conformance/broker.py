"""A broker that answers as a test says: a subscriber of all mq9 subjects behind a plain NATS server."""

import asyncio
import base64
import json
import re
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import nats
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import ConnectionClosedError

from tests.client.releases import OF_0_11, is_probe
from tests.support.nats_py import wait_until_processed
from tests.support.nats_server import NatsServer

GENERATED_ID = re.compile(r"[0-9a-f]{31}")
EMPTY_FETCH_S = 0.05
NO_MESSAGES = {"error": "", "messages": []}


class ScriptedBroker:
    """`replies` are the next replies: text, a JSON value, `{"stream": [...]}`, or None for no reply. Without one, a request
    succeeds. `answer` replaces `replies` if the order of the requests is not known: it gets a request, and returns the reply."""

    def __init__(self) -> None:
        self.replies: deque[Any] = deque()
        self.answer: Callable[[dict[str, Any]], Any] | None = None
        self.requests: list[dict[str, Any]] = []
        self.received = asyncio.Event()
        self.ids: list[str] = []  # the idempotency keys of the requests
        self.request_ids: list[str] = []  # of each request; empty if it has none
        self.reply_subjects: list[str] = []  # of the requests
        # the subject and the payload of each WAIT.END
        self.ended_waits: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self.connection: Client

    async def on_request(self, msg: Msg) -> None:
        if msg.subject.startswith("$mq9.AI.WAIT.END."):  # it has no reply
            self.ended_waits.put_nowait((msg.subject, msg.data.decode()))
            return
        if (fixed_reply := _fixed_reply(msg)) is not None:
            await msg.respond(json.dumps(fixed_reply).encode())
            return
        if b'"window"' in msg.data and ".MSG.FETCH." in msg.subject:
            await self._stream(msg, {"stream": []})  # this ends it, and the client fetches
            return
        await self._answer(msg)

    async def _answer(self, msg: Msg) -> None:
        headers = dict(msg.headers or {})
        self.request_ids.append(headers.pop("mq9-request-id", ""))
        if "mq9-msg-id" in headers:
            self.ids.append(headers["mq9-msg-id"])
            if GENERATED_ID.fullmatch(headers["mq9-msg-id"]):
                headers["mq9-msg-id"] = "(generated)"
        is_stream = True
        try:
            body = json.loads(msg.data or b"{}")
            # each SDK selects the form of the reply
            is_stream = body.get("config", {}).pop("stream", True)
            # these and the traceback describe the program
            for name in ("worker", "agent", "version", "journal"):
                body.get("config", {}).pop(name, None)
            body.pop("traceback", None)
        except ValueError, AttributeError:
            body = msg.data.decode("latin-1")
        self.reply_subjects.append(msg.reply)
        self.requests.append({"subject": msg.subject, "headers": headers, "body": body})
        self.received.set()
        reply = self.replies.popleft() if self.replies else {"error": ""}
        if self.answer is not None:
            reply = self.answer(self.requests[-1])
            if reply == NO_MESSAGES:
                self._reply_later(msg, reply)
                return
        if isinstance(reply, dict) and "stream" in reply and not is_stream:
            reply = {
                "error": "",
                "messages": [json_message(message) for message in reply["stream"]],
                **({"last_msg_id": reply["last_msg_id"]} if "last_msg_id" in reply else {}),
            }
        if isinstance(reply, dict) and "stream" in reply:
            await self._stream(msg, reply)
        elif reply is not None:
            await msg.respond(
                reply.encode() if isinstance(reply, str) else json.dumps(reply).encode()
            )

    async def respond(self, reply_subject: str, reply: dict[str, Any]) -> None:
        """Answer a request that has got no reply yet."""
        await self.connection.publish(reply_subject, json.dumps(reply).encode())

    def _reply_later(self, msg: Msg, reply: dict[str, Any]) -> None:
        """A FETCH waits before its empty reply, while the broker answers other requests. Otherwise a worker would never pause."""

        async def respond() -> None:
            with suppress(ConnectionClosedError):  # the test has ended meanwhile
                await msg.respond(json.dumps(reply).encode())

        def begin() -> None:
            if msg._client.is_connected:
                self._responding = asyncio.ensure_future(respond())

        asyncio.get_running_loop().call_later(EMPTY_FETCH_S, begin)

    async def _stream(self, msg: Msg, reply: dict[str, Any]) -> None:
        for message in reply["stream"]:
            await msg._client.publish(
                msg.reply, message["payload"].encode(), headers=message["headers"]
            )
        lines = f"mq9-count: {reply.get('count', len(reply['stream']))}\r\n"
        if "last_msg_id" in reply:
            lines += f"mq9-last-msg-id: {reply['last_msg_id']}\r\n"
        # nats-py cannot publish a status line.
        status = f"NATS/1.0 204\r\n{lines}\r\n".encode()
        await msg._client._send_command(
            b"HPUB %s %d %d\r\n%s\r\n" % (msg.reply.encode(), len(status), len(status), status)
        )
        await msg._client.flush()  # otherwise the command waits for the next publication or PING


def _fixed_reply(msg: Msg) -> dict[str, Any] | None:
    """The reply to a request that no test scripts or records."""
    if is_probe(msg.subject.encode(), msg.data):  # a NATS server names no level in INFO
        return OF_0_11
    if msg.subject == "$mq9.AI.AGENT.RESOLVE":  # each SDK decides when it asks
        return {"error": "", "mail_address": json.loads(msg.data)["name"]}
    return None


def stored_message(request: dict[str, Any]) -> dict[str, Any]:
    """The message of a SEND whose payload is not JSON, as it is in a JSON reply."""
    return {
        "msg_id": 1,
        "headers": request["headers"],
        "payload": base64.b64encode(request["body"].encode("latin-1")).decode(),
    }


def json_message(message: dict[str, Any]) -> dict[str, Any]:
    """A message of a stream reply as it is in a JSON reply."""
    headers = dict(message["headers"])
    numbers = {
        "msg_id": "msg-id",
        "create_time_ms": "create-time",
        "deliveries": "deliveries",
        "expires_at": "expires-at",
    }
    fields = {
        field: int(headers[f"mq9-{name}"])
        for field, name in numbers.items()
        if f"mq9-{name}" in headers
    }
    texts = {
        name: headers[f"mq9-{name}"]
        for name in ("priority", "key", "fence", "task")
        if f"mq9-{name}" in headers
    }
    tags = [tag.strip() for tag in headers.get("mq9-tags", "").split(",") if tag.strip()]
    payload = base64.b64encode(message["payload"].encode()).decode()
    return {**fields, **texts, "tags": tags, "headers": headers, "payload": payload}


@asynccontextmanager
async def scripted_broker(server: NatsServer) -> AsyncIterator[ScriptedBroker]:
    broker = ScriptedBroker()
    async with await nats.connect(server.url) as connection:
        broker.connection = connection
        await connection.subscribe("$mq9.AI.>", cb=broker.on_request)
        await wait_until_processed(connection)
        yield broker
