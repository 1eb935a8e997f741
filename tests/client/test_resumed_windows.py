"""After a reconnect, idle consumers open their windows again without a FETCH, if that is safe."""

import asyncio
import json
from collections import Counter

import pytest

import mq9
from broker_node.commands.windows import END
from mq9.client.requests.limiter import AT_ONCE
from mq9.nats import encoder
from mq9.nats.frames import Publish
from tests.client.server import ScriptedServer

pytestmark = pytest.mark.anyio

CONSUMERS = AT_ONCE + 8


class EmptyBroker(ScriptedServer):
    """A broker without messages, which counts the FETCH requests and the windows."""

    def __init__(self):
        super().__init__()
        self.counts = Counter()
        self.has_all_windows = asyncio.Event()
        self.reading_link = None

    def _answer(self, frame, writer):
        if not isinstance(frame, Publish) or b".MSG.FETCH." not in frame.subject:
            super()._answer(frame, writer)
            return
        self.reading_link = writer
        size = json.loads(frame.payload)["config"].get("window")
        if size:
            self.counts["windows"] += 1
            if self.counts["windows"] == CONSUMERS:
                self.has_all_windows.set()
            return
        if size == 0:
            writer.write(encoder.hmsg(frame.reply, b"1", b"", END, b""))
            return
        self.counts["fetches"] += 1
        writer.write(encoder.msg(frame.reply, b"1", b"", b'{"error": "", "messages": []}'))


async def ignore(message):
    """No message arrives."""


@pytest.mark.parametrize("options", [{}, {"deliver": "latest"}, {"from_id": 7}])
async def test_only_a_chosen_start_needs_every_fetch(options):
    async with EmptyBroker() as broker, mq9.connect(f"nats://{broker.address}") as client:
        for number in range(CONSUMERS):
            client.work(f"box{number}", ignore, **options).start()
        await broker.has_all_windows.wait()
        assert broker.counts["fetches"] == CONSUMERS

        broker.counts.clear()
        broker.has_all_windows.clear()
        broker.reading_link.transport.abort()
        await broker.has_all_windows.wait()
        if options:
            assert broker.counts["fetches"] == CONSUMERS
        else:  # Those that had a permit while the link was down have waited for it with a FETCH.
            assert broker.counts["fetches"] <= AT_ONCE
