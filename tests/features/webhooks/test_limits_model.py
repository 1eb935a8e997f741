"""Random events in a mailbox with limits: work waits exactly when a FETCH gets a message, and no key exceeds its limit."""

import random
from typing import Any

import pytest

from broker_node.partitions.waiting_work import find_work
from tests.mailbox.reading.attempts import fetch, report
from tests.mailbox.reading.workers import Box


def is_waiting(box: Box) -> bool:
    partition = box.broker.broker.partition
    return bool(find_work(partition, partition.mailboxes.find(b"box", None)).waiting)


@pytest.mark.parametrize(
    "seed", [*range(4), *[pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 12)]]
)
def test_work_waits_when_a_fetch_gets_it(seed: int) -> None:
    chance, box = random.Random(seed), Box()
    box.update(key_limit=1 + seed % 2, rate_limit=(0, 0, 0.5)[seed % 3], ack_wait=3600)
    running: list[dict[str, Any]] = []
    for step in range(300):
        event = chance.random()
        if event < 0.3:
            key = chance.choice("abc")
            options: list[dict[str, Any]] = [
                {},
                {"key": key},
                {"key": key, "delay": 2},
                {"priority": "low"},
            ]
            box.client.send("box", b"%d" % step, fair_key=key, **chance.choice(options))
        elif event < 0.55 and running:
            outcomes: list[dict[str, Any]] = [
                {},
                {},
                {"outcome": "retry", "delay": chance.choice((0, 3))},
            ]
            assert (
                report(
                    box.client,
                    running.pop(chance.randrange(len(running))),
                    mode="single",
                    **chance.choice(outcomes),
                )
                == ""
            )
        elif event < 0.65:
            box.broker.advance(0.7)
        elif event < 0.68:
            box.crash()
        else:
            expected = is_waiting(box)
            running += (messages := fetch(box.client, num_msgs=chance.choice((1, 3))))
            assert bool(messages) == expected, step
            keys = [each["headers"]["mq9-fair-key"] for each in running]
            assert max(map(keys.count, "abc")) <= 1 + seed % 2
    box.broker.close()
