"""The batches of live output, when a thread emits a part at the worst moment."""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from mq9.client.runs.live_output import PartSender, SentPart

pytestmark = pytest.mark.anyio


class InterruptedSender(PartSender):
    """Gets a second part just before it takes its lock after the first request."""

    def __init__(self) -> None:
        super().__init__(None, asyncio.get_running_loop(), "task", lambda: None, batch_s=3600)
        self.requests: list[list[bytes]] = []
        self.interrupted = asyncio.Event()

    async def _send(self, batch: dict[str, Any]) -> None:
        self.requests.append([bytes(part) for part in batch["parts"]])
        if len(self.requests) == 1:
            self._lock = self._after_another_part(self._lock)

    @contextmanager
    def _after_another_part(self, lock: Any) -> Iterator[None]:
        self._lock = lock
        self.add(SentPart(b"2"))
        self.interrupted.set()
        with lock:
            yield


async def test_part_at_the_end_of_a_request_joins_a_batch() -> None:
    sender = InterruptedSender()
    sender.add(SentPart(b"1"))
    await sender.interrupted.wait()
    sender.add(SentPart(b"3"))
    await sender.flush(math.inf)
    assert sender.requests == [[b"1"], [b"2", b"3"]]
