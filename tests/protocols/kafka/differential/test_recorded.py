"""mq9 gives the results that Kafka 4.4 has given. `python -m tests.protocols.kafka.differential` shows a difference."""

from pathlib import Path

import pytest

from tests.protocols.amqp.differential.recordings import digest_of
from tests.protocols.kafka.differential.administration import administer
from tests.protocols.kafka.differential.recordings import (
    RECORDED,
    RECORDED_ADMINISTRATION,
    TOPIC,
    own_broker,
)
from tests.protocols.kafka.differential.sequence import Sequence


@pytest.mark.slow
def test_results_equal_those_of_kafka(tmp_path: Path) -> None:
    with own_broker(tmp_path) as client:
        for seed, digest in enumerate(RECORDED.read_text().split(), 1):
            lines = Sequence(client, TOPIC, seed).run()
            assert digest_of(lines) == digest, "\n".join([f"seed {seed}", *lines])
        lines = administer(client, TOPIC)
        assert digest_of(lines) == RECORDED_ADMINISTRATION.read_text().strip(), "\n".join(lines)
