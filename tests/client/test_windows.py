"""Windows of consumers: messages arrive without requests, and none is lost or repeated if the broker or the connection fails."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any, cast

import pytest

import mq9
from broker_node.commands.windows import END
from mq9.client.consumers.window import BEYOND_WORKERS, Window
from mq9.nats import encoder
from mq9.nats.frames import Publish
from mq9.nats.replies import header_block
from tests.client.proxy import Proxy
from tests.client.server import ScriptedServer
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


class Reader:
    """Counts the messages of a mailbox, and tells when some have arrived."""

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._changed = asyncio.Condition()

    async def __call__(self, message: mq9.Message) -> None:
        async with self._changed:
            self.seen[message.text] += 1
            self._changed.notify_all()

    async def until(self, is_reached: Callable[[Counter[str]], bool]) -> None:
        async with asyncio.timeout(60), self._changed:
            await self._changed.wait_for(lambda: is_reached(self.seen))


async def send_one_by_one(client: mq9.Client, box: str, reader: Reader, numbers: range) -> None:
    """Send the next message when the last one has arrived, so that the consumer uses a window."""
    for number in numbers:
        await client.send(box, str(number))
        await reader.until(lambda seen, number=number: str(number) in seen)  # type: ignore[misc]


async def test_the_end_of_a_consumer_acknowledges_its_window(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    reader = Reader()
    async with client.work(box, reader, group_name="g"):
        await send_one_by_one(client, box, reader, range(20))
    [group] = (await client.mailbox_info(box)).groups
    assert (group.lag, group.unacked) == (0, 0)


async def test_a_lost_connection_repeats_no_message(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    reader = Reader()
    async with (
        Proxy(shared_server.port) as proxy,
        mq9.connect(proxy.url) as worker,
        worker.work(box, reader, group_name="g", ack_wait_s=5),
    ):
        for start in range(0, 30, 10):
            await send_one_by_one(client, box, reader, range(start, start + 10))
            proxy.cut()
        await send_one_by_one(client, box, reader, range(30, 40))
    assert reader.seen == Counter(map(str, range(40)))
    [group] = (await client.mailbox_info(box)).groups
    assert group.lag == 0


async def test_late_request_of_a_lost_connection(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    """A slow broker reads the request for a window only after the client has reconnected, and has repeated it."""
    reader = Reader()
    async with Proxy(shared_server.port) as proxy, mq9.connect(proxy.url) as worker:
        proxy.lose_requests_from = (b'"window"',)
        async with worker.work(box, reader, group_name="g", max_wait_s=0.01):
            await proxy.has_dropped.wait()
            proxy.lose_requests = False
            proxy.cut()
            await send_one_by_one(client, box, reader, range(5))
            replies, requests = await asyncio.open_connection("127.0.0.1", shared_server.port)
            requests.write(
                b'CONNECT {"verbose":false,"headers":true}\r\n' + proxy.dropped + b"PING\r\n"
            )
            await replies.readuntil(b"PONG")
            # A message that the broker sent before it saw the end would wait for its lease.
            requests.write_eof()
            await replies.read()
            requests.close()
            await send_one_by_one(client, box, reader, range(5, 10))
    assert reader.seen == Counter(map(str, range(10)))


class EndingBroker(ScriptedServer):
    """A broker that ends the first window by itself, and has a message for the second one."""

    windows = 0

    def _answer(self, frame: object, writer: asyncio.StreamWriter) -> None:
        if not (isinstance(frame, Publish) and b'"window"' in frame.payload):
            super()._answer(frame, writer)
            return
        self.windows += 1
        if self.windows == 2:
            header = header_block(
                {
                    "mq9-msg-id": "1",
                    "mq9-priority": "normal",
                    "mq9-fence": "1",
                    "mq9-create-time": "1",
                    "mq9-deliveries": "1",
                }
            )
            writer.write(encoder.hmsg(frame.reply, b"1", b"ack", header, b"a"))
        else:
            writer.write(encoder.hmsg(frame.reply, b"1", b"", END, b""))


async def test_a_window_that_the_broker_ends_opens_again() -> None:
    reader = Reader()
    async with (
        EndingBroker() as broker,
        mq9.connect(f"nats://{broker.address}") as client,
        client.work("box", reader),
    ):
        await reader.until(lambda seen: "a" in seen)


@pytest.mark.slow
async def test_a_killed_broker_loses_no_message(server: ServerProcess) -> None:
    """Every message arrives and is acknowledged. Those in the second before the crash can come again, as after any FETCH."""
    reader = Reader()
    async with mq9.connect(server.url, timeout_s=30) as client:
        await client.mailbox_create("box")
        async with client.work("box", reader, group_name="g", ack_wait_s=5):
            for start in range(0, 30, 10):
                await send_one_by_one(client, "box", reader, range(start, start + 10))
                server.kill()
                server.start()
            await send_one_by_one(client, "box", reader, range(30, 40))
            async with asyncio.timeout(60):
                while (await client.mailbox_info("box")).groups[0].lag:
                    # if a crash has lost an acknowledgement, the message may come again only after
                    # its lease
                    pass
        [group] = (await client.mailbox_info("box")).groups
        assert (group.lag, set(reader.seen)) == (0, set(map(str, range(40))))
        assert max(reader.seen.values()) <= 2


async def test_slow_work_leaves_messages_for_others(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The window of a busy worker holds nothing that another one could begin."""
    has_begun, may_end, other = asyncio.Event(), asyncio.Event(), Reader()

    async def block(_: mq9.Message) -> None:
        has_begun.set()
        await may_end.wait()

    async with client.work(box, block, group_name="g"):
        await client.send(box, "0")
        await has_begun.wait()
        async with client.work(box, other, group_name="g"):
            await send_one_by_one(client, box, other, range(1, 6))
        may_end.set()


class Sizes(list[int]):
    """The sizes that a window has requested from its client."""

    generation = 1

    @property
    def channel(self):
        return self

    def set_window(self, token: bytes, _address: str, _group: str, size: int, *_: object) -> bytes:
        self.append(size)
        return token


async def test_a_full_window_grows_until_it_closes_for_batches() -> None:
    sizes = Sizes()
    window = Window(cast("Any", sizes), "box", "g", 30, 1, print)
    window.open(1, 0)
    for soon in (2, 4, 8, 16, 100, 100):
        window.fit(sizes[-1], soon, 0)
    assert sizes == [1, 2, 4, 8, 16, 1 + BEYOND_WORKERS, 0]


async def test_window_is_forgotten_before_any_connection() -> None:
    """A consumer can stop before its background connection has made its first request."""
    client = mq9.connect("nats://127.0.0.1:1")
    window = Window(client, "box", "group", 30, 1, lambda _: None)
    window.forget()
    assert client.channel.connection.loop is None
