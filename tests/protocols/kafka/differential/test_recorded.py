"""mq9 gives the results that Kafka 4.4 has given. `python -m tests.protocols.kafka.differential` shows a difference."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.protocols.amqp.differential.test_recorded import digest_of
from tests.protocols.kafka.differential.sequence import BYTES_MAX, Sequence
from tests.protocols.kafka.raw import RawKafka
from tests.support.server import ServerProcess

RECORDED = Path(__file__).with_name("recorded.txt")  # line n has the digest for the seed n
TOPIC = "compared"


@contextmanager
def own_broker(directory: Path) -> Iterator[RawKafka]:
    """A client of a new mq9 server that has the topic."""
    server = ServerProcess(directory, kafka_port=0, embedding="none", max_payload=BYTES_MAX).start()
    try:
        assert not server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": TOPIC})["error"]
        with RawKafka(server.kafka_address) as client:
            yield client
    finally:
        server.close_clients()
        server.stop()


@pytest.mark.slow
def test_results_equal_those_of_kafka(tmp_path: Path) -> None:
    with own_broker(tmp_path) as client:
        for seed, digest in enumerate(RECORDED.read_text().split(), 1):
            lines = Sequence(client, TOPIC, seed).run()
            assert digest_of(lines) == digest, "\n".join([f"seed {seed}", *lines])
