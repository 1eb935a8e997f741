"""No shortcut of the fetcher leaves a request waiting that could get a message."""

import random
from typing import Any

import pytest

from mq9.testing.broker import header_block
from tests.mailbox.reading.tagged import TaggedBox, box
from tests.mailbox.reading.workers import Worker

__all__ = ["box"]

OPTIONS: list[dict[str, Any]] = [
    {},
    {"priority": "urgent"},
    {"key": "k"},
    {"ttl": 2},
    {"delay": 1},
    {"fair_key": "k"},
    {"task": "new"},
]
LIMITS = [{"key_limit": 1}, {"rate_limit": 2}, *[{"key_limit": 0, "rate_limit": 0}] * 3]


class Crowd:
    """Random events for the windows of three groups."""

    def __init__(self, box: TaggedBox, seed: int) -> None:
        self.box, self.chance = box, random.Random(seed)
        self.workers = [self.new_worker() for _ in range(12)]
        self.held: list[tuple[Worker, int]] = []

    def new_worker(self) -> Worker:
        choice = self.chance.choice
        group, tags = choice("ggghi"), choice(("", "a", "b", "a,b"))
        return Worker(self.box.broker, choice((1, 2, 5)), group, tags, ack_wait_ms=8000)

    def send(self) -> None:
        choice = self.chance.choice
        tags = choice(({}, {"tags": "a"}, {"tags": "b"}, {"tags": "a,b"}))
        header = header_block(**choice(OPTIONS), **tags)
        run = [(header, self.chance.randbytes(1)) for _ in range(choice((1, 1, 2)))]
        self.box.client.send_run("box", run)

    def report(self) -> None:
        if self.held:
            worker, msg_id = self.held.pop(self.chance.randrange(len(self.held)))
            worker.report(msg_id, self.chance.choice((b"", b"", b"", b"-NAK")))

    def wait(self) -> None:
        self.box.broker.advance(1.01)

    def revive(self) -> None:
        self.chance.choice(self.workers).client.presence.on_life()

    def update(self) -> None:
        self.box.command("MAILBOX.UPDATE.box", **self.chance.choice(LIMITS))

    def step(self) -> None:
        events = self.send, self.report, self.wait, self.revive, self.update
        self.chance.choices(events, (6, 24, 3, 3, 1))[0]()

    def take(self) -> list[tuple[Worker, int]]:
        self.box.broker.loop.run()
        return [(worker, msg_id) for worker in self.workers for msg_id in worker.ids()]


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.slow)
        for seed in range(20)
    ],
)
def test_another_attempt_finds_nothing(box: TaggedBox, seed: int) -> None:
    crowd, partition = Crowd(box, seed), box.broker.broker.partition
    for _ in range(250):
        crowd.step()
        crowd.held += crowd.take()
        for poll in list(partition.mailboxes.active[b"box"].waiters.long_polls):
            partition.fetcher._retry(poll)
        assert not crowd.take()
