"""A mailbox and a stream behind one interface, for nats-py. In a stream, a tag is a subject."""

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig

from bench.workloads.servers import PATIENCE_S, Server

PAYLOAD: Final = b"x" * 256
_ACK_WAIT_S: Final = 600
_UNCONFIRMED_MAX: Final = 200  # While a backlog is stored.

Headers = dict[str, str] | None


class Queue(ABC):
    """Each tag has a consumer group of its own."""

    def __init__(self, client: Client) -> None:
        self.client = client
        # For each message that a worker has received, a function that finishes it.
        self.arrivals: asyncio.Queue[Callable[[], Awaitable[object]]] = asyncio.Queue()

    @staticmethod
    async def create(server: Server) -> Queue:
        client = await server.connect_nats()
        queue = Mailbox(client) if server.is_mq9 else Stream(client)
        await queue.declare()
        return queue

    async def send(self, tag: str = "", payload: bytes = PAYLOAD, headers: Headers = None) -> None:
        subject, tag_headers = self._target(tag)
        await self._ask(subject, payload, headers or tag_headers)

    async def fill(self, count: int, tag: str = "") -> None:
        """Store a backlog quickly."""
        subject, headers = self._target(tag)
        for left in reversed(range(count)):
            if left % _UNCONFIRMED_MAX:
                await self.client.publish(subject, PAYLOAD, headers=headers)
            else:
                await self.send(tag)

    async def take(self, count: int, tag: str = "", batch: int = 20) -> None:
        """Fetch and acknowledge stored messages."""
        while count:
            count -= await self._take_batch(min(count, batch), tag)

    async def _ask(self, subject: str, body: object, headers: Headers = None) -> Any:
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        message = await self.client.request(subject, payload, PATIENCE_S, headers=headers)
        reply = json.loads(message.data)
        if reply.get("error"):
            raise RuntimeError(f"{subject}: {reply}")
        return reply

    @abstractmethod
    async def declare(self) -> None: ...

    @abstractmethod
    async def add_worker(self, client: Client, tag: str = "") -> None:
        """Start a worker with capacity for one message."""

    @abstractmethod
    def _target(self, tag: str) -> tuple[str, Headers]:
        """Return the subject and the headers of a message."""

    @abstractmethod
    async def _take_batch(self, count: int, tag: str) -> int: ...


class Mailbox(Queue):
    async def declare(self) -> None:
        await self._ask("$mq9.AI.MAILBOX.CREATE", {"name": "box", "ack_wait": _ACK_WAIT_S})

    async def add_worker(self, client: Client, tag: str = "") -> None:
        async def on_message(message: Msg) -> None:
            self.arrivals.put_nowait(partial(client.request, message.reply, b"", PATIENCE_S))

        inbox = client.new_inbox()
        await client.subscribe(inbox, cb=on_message)
        body: object = {"group_name": f"g{tag}", "tags": tag or [], "config": {"window": 1}}
        await client.publish("$mq9.AI.MSG.FETCH.box", json.dumps(body).encode(), reply=inbox)
        await client.flush(PATIENCE_S)

    def _target(self, tag: str) -> tuple[str, Headers]:
        return "$mq9.AI.MSG.SEND.box", {"mq9-tags": tag} if tag else None

    async def _take_batch(self, count: int, tag: str) -> int:
        group = {"group_name": f"g{tag}"}
        body: dict[str, object] = {**group, "tags": tag or [], "config": {"num_msgs": count}}
        messages = (await self._ask("$mq9.AI.MSG.FETCH.box", body))["messages"]
        await self._ask("$mq9.AI.MSG.ACK.box", {**group, "msg_id": messages[-1]["msg_id"]})
        return len(messages)


class Stream(Queue):
    def __init__(self, client: Client) -> None:
        super().__init__(client)
        self._api = client.jetstream(timeout=PATIENCE_S)
        self._pulls: dict[str, JetStreamContext.PullSubscription] = {}

    async def declare(self) -> None:
        await self._api.add_stream(name="box", subjects=["box.*"])

    async def add_worker(self, client: Client, tag: str = "") -> None:
        inbox = client.new_inbox()
        pull = partial(client.publish, f"$JS.API.CONSUMER.MSG.NEXT.box.g{tag}", b"1", reply=inbox)

        async def finish(message: Msg) -> None:
            await client.request(message.reply, b"", PATIENCE_S)
            await pull()

        async def on_message(message: Msg) -> None:
            self.arrivals.put_nowait(partial(finish, message))

        await client.subscribe(inbox, cb=on_message)
        await self._api.add_consumer(
            "box",
            durable_name=f"g{tag}",
            filter_subject=f"box.t{tag}",
            ack_wait=_ACK_WAIT_S,
            max_waiting=10_000,
            max_ack_pending=-1,
        )
        await pull()
        await client.flush(PATIENCE_S)

    def _target(self, tag: str) -> tuple[str, Headers]:
        return f"box.t{tag}", None

    async def _take_batch(self, count: int, tag: str) -> int:
        if tag not in self._pulls:
            config = ConsumerConfig(ack_policy=AckPolicy.ALL)
            self._pulls[tag] = await self._api.pull_subscribe(
                f"box.t{tag}", f"g{tag}", "box", config
            )
        messages = await self._pulls[tag].fetch(count, PATIENCE_S)
        await messages[-1].ack_sync(PATIENCE_S)
        return len(messages)
