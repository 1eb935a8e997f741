"""mq9 gives the results that RabbitMQ 3.10 has given. `python -m tests.protocols.amqp.differential` shows a difference."""

from __future__ import annotations

from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from tests.protocols.amqp.differential.peers import InProcess
from tests.protocols.amqp.differential.sequence import Sequence
from tests.protocols.amqp.simulated import Port
from tests.support.later import open_scene

RECORDED = Path(__file__).with_name("recorded.txt")  # line n has the digest for the seed n
PARTS, SEEDS = 10, 20


def digest_of(lines: list[str]) -> str:
    return sha256("\n".join(lines).encode()).hexdigest()[:12]


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("host", ["server", "a"])
def test_results_equal_those_of_rabbitmq(host: str, part: int) -> None:
    digests = RECORDED.read_text().split()
    with open_scene(host) as scene:
        port = Port(scene)
        for seed in range(1 + part * SEEDS, 1 + (part + 1) * SEEDS):
            with closing(InProcess(port)) as peer:
                lines = Sequence(peer, seed).run()
            assert digest_of(lines) == digests[seed - 1], "\n".join([f"seed {seed}", *lines])
