"""mq9 gives the results that RabbitMQ 3.10 has given. `python -m tests.protocols.amqp.differential` shows a difference."""

from contextlib import closing

import pytest

from tests.protocols.amqp.differential.peers import InProcess
from tests.protocols.amqp.differential.recordings import RECORDED, digest_of
from tests.protocols.amqp.differential.sequence import Sequence
from tests.protocols.amqp.simulated import Port
from tests.support.later import open_scene

PARTS, SEEDS = 10, 20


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
