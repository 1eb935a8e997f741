"""The measured clients: a sender and a reader, which use different servers of a cluster."""

import asyncio
import random
import uuid
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final, Protocol

import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext

import mq9
from bench.broker import LoadFailed
from bench.jetstream_cluster import JetStreamCluster, add_stream
from bench.latency.neighbours import OLD_MESSAGES, WORDS
from bench.latency.servers import TOKEN, Servers
from bench.workloads.servers import PATIENCE_S, run_together

_MAILBOXES: Final = ("timed", "jobs", "old", "documents")
_OLD_PAYLOAD: Final = b"x" * 256
_POLICY: Final = "check documents card=tag iban=tag secret=tag\n"
_SKILLS_PER_CARD: Final = 4

OnMessage = Callable[[bytes], None]


class Clients(Protocol):
    """What the benchmark times."""

    async def send(self, payload: bytes) -> None:
        """Store a message with an idempotency id. The reader gets it, and acknowledges it."""

    async def double(self, number: int) -> int:
        """Run a task on the reader, and return its result."""


async def open_clients(servers: Servers, stack: AsyncExitStack, on_message: OnMessage) -> Clients:
    """Create the mailboxes or streams, and connect the clients, which the stack closes."""
    if servers.is_mq9:
        return await Mq9Clients.open(servers, stack, on_message)
    return await JetStreamClients.open(servers, stack, on_message)


class Mq9Clients:
    """The Python client of mq9."""

    def __init__(self, sender: mq9.Client) -> None:
        self._sender = sender

    @classmethod
    async def open(cls, servers: Servers, stack: AsyncExitStack, on_message: OnMessage) -> Clients:
        sender, reader = [
            await stack.enter_async_context(
                mq9.connect(servers.url(number), token=TOKEN, timeout_s=PATIENCE_S)
            )
            for number in range(2)
        ]
        for name in _MAILBOXES:
            await sender.mailbox_create(name)

        async def consume() -> None:
            async for message in reader.consume("timed"):
                on_message(message.payload)

        async def double(number: int) -> int:
            return 2 * number

        stack.callback(asyncio.create_task(consume()).cancel)
        reader.work("jobs", double).start()
        await run_together(sender.send("old", _OLD_PAYLOAD) for _ in range(OLD_MESSAGES))
        return cls(sender)

    async def send(self, payload: bytes) -> None:
        await self._sender.send("timed", payload)

    async def double(self, number: int) -> int:
        task = await self._sender.submit("jobs", number)
        return int(await task.result())

    async def set_policy(self) -> None:
        """Let the brokers search the neighbour's photos for cards, IBANs and secrets."""
        await self._sender.access_set(_POLICY, await self._sender.access_get())

    async def register_cards(self, count: int) -> None:
        """Fill the registry that the neighbour searches."""
        chance = random.Random(1)  # Every run gets the same cards.

        def text(words: int) -> str:
            return " ".join(chance.choices(WORDS, k=words))

        def card(number: int) -> dict[str, object]:
            names = chance.sample(WORDS, _SKILLS_PER_CARD)
            skills = [{"name": name, "description": text(30)} for name in names]
            return {"name": f"agent{number}", "description": text(20), "skills": skills}

        await run_together(self._sender.agent_register(card(number)) for number in range(count))


class JetStreamClients:
    """nats-py. A task is one stored and acknowledged message in each direction."""

    def __init__(self, sender: JetStreamContext, results: asyncio.Queue[Msg]) -> None:
        self._sender = sender
        self._results = results

    @classmethod
    async def open(cls, servers: Servers, stack: AsyncExitStack, on_message: OnMessage) -> Clients:
        for name in (*_MAILBOXES, "results"):
            await asyncio.to_thread(add_stream, servers.ports, name, name)
        connections = [
            await stack.enter_async_context(await nats.connect(servers.url(number)))
            for number in range(2)
        ]
        sender, reader = (each.jetstream(timeout=PATIENCE_S) for each in connections)
        results: asyncio.Queue[Msg] = asyncio.Queue()

        async def on_timed(message: Msg) -> None:
            on_message(message.data)

        async def on_job(message: Msg) -> None:
            await _publish(reader, "results", b"%d" % (2 * int(message.data)))

        # nats-py acknowledges a message after its callback.
        await reader.subscribe("timed", durable="timed", cb=on_timed)
        await reader.subscribe("jobs", durable="jobs", cb=on_job)
        await sender.subscribe("results", durable="results", cb=results.put)
        await run_together(sender.publish("old", _OLD_PAYLOAD) for _ in range(OLD_MESSAGES))
        return cls(sender, results)

    async def send(self, payload: bytes) -> None:
        await _publish(self._sender, "timed", payload)

    async def double(self, number: int) -> int:
        await _publish(self._sender, "jobs", b"%d" % number)
        try:
            result = await asyncio.wait_for(self._results.get(), PATIENCE_S)
        except TimeoutError:
            raise LoadFailed(f"JetStream has delivered no result in {PATIENCE_S} s") from None
        return int(result.data)


async def _publish(stream: JetStreamContext, subject: str, payload: bytes) -> None:
    await stream.publish(subject, payload, headers={JetStreamCluster.id_header: uuid.uuid4().hex})
